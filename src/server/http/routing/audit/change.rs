//! Describes a requested change. Only names that the route documents are copied, and text only from listed fields, so
//! that payloads, tokens and free text stay out of the log.

use std::collections::BTreeMap;

use comb_broker::config::parse;
use comb_broker::delivery::CursorPosition;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::http::codec::query::Query;
use crate::http::routing::{Request, Route};
use crate::service::error::clip;
use crate::service::json::{Members, parse_borrowed, tree};

/// Longer than any valid name.
const MAX_TEXT_BYTES: usize = 512;

const OMITTED: &str = "[omitted]";

/// Fields that name what is changed.
const TARGETS: &[&str] = &["queue", "partition", "consumerGroup", "transactionId", "name", "address"];

/// Other fields that are logged with their text.
const PLAIN: &[&str] = &[
    "namespace",
    "task",
    "mode",
    "scope",
    "outcome",
    "from",
    "to",
    "timestamp",
    "until",
    "subscriptionTimestamp",
    "offset",
    "skip",
    "force",
    "erase",
    "deleteMetadata",
    "dryRun",
    "limit",
    "errorHash",
    "id",
    "retryScope",
    "policy",
    "retentionSinkHold",
    "localCommit",
    "failureStep",
    "route",
    "start",
    "bytes",
    "owner",
    "order",
    "attempt",
    "commitBoundary",
    "source_queue",
    "sink_queue",
    "config_hash",
    "autoPartitions",
    "cron",
    "timezone",
    "everySeconds",
    "catchUp",
];

#[derive(Default)]
pub(super) struct Change {
    pub(super) action: String,
    pub(super) target: Map<String, Value>,
    pub(super) parameters: Map<String, Value>,
    /// The stored values that changed.
    pub(super) values: Option<Value>,
    /// The index in the request's `steps`.
    pub(super) step: Option<usize>,
}

pub(super) fn text(text: &str) -> Value {
    clip(text, MAX_TEXT_BYTES).into()
}

impl Change {
    /// Reads the path and the query.
    pub(super) fn of_head(action: &str, route: &Route, request: &Request) -> Change {
        let mut change = Change { action: action.to_owned(), ..Change::default() };
        for name in route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
            let name = name.trim_start_matches('*');
            change
                .target
                .insert(name.to_owned(), request.param(name).map_or(Value::Null, |value| text(&value)));
        }
        let (query, known) = (
            request.query().unwrap_or_default(),
            Query::parse(Some(route.example_query)).unwrap_or_default(),
        );
        for (name, value) in known.pairs().filter_map(|(name, _)| Some((name, query.get(name)?))) {
            let fields = if TARGETS.contains(&name) { &mut change.target } else { &mut change.parameters };
            fields.entry(name).or_insert(redact(name, &value.into(), &Value::Null));
        }
        change
    }

    pub(super) fn of_step(index: usize, step: &str, operation: &str, outcome: Option<&str>) -> Change {
        Change {
            action: format!("operation.{}", clip(step, 32)),
            target: Map::from_iter([("id".to_owned(), clip(operation, 64).into())]),
            parameters: outcome
                .iter()
                .map(|outcome| ("outcome".to_owned(), clip(outcome, 32).into()))
                .collect(),
            step: Some(index),
            values: None,
        }
    }

    /// One change per queue and consumer group.
    pub(super) fn of_positions(positions: &[CursorPosition]) -> impl Iterator<Item = Change> {
        let mut counts: BTreeMap<_, usize> = BTreeMap::new();
        positions
            .iter()
            .for_each(|position| *counts.entry((&position.queue, &position.group)).or_default() += 1);
        counts.into_iter().map(|((queue, group), count)| Change {
            action: "group.seek".to_owned(),
            target: Map::from_iter([("queue".to_owned(), text(queue)), ("group".to_owned(), text(group))]),
            parameters: Map::from_iter([("positions".to_owned(), count.into())]),
            step: None,
            values: None,
        })
    }

    /// The body names the target only if the head does not: in a replay, its `queue` is the destination.
    pub(super) fn add_body(&mut self, route: &Route, body: &[u8], depth: u32) {
        let Ok(Members(fields)) = parse_borrowed(body, depth, "request") else { return };
        let example: Value = serde_json::from_str(route.example_body).unwrap_or_default();
        let needs_target = self.target.is_empty();
        for (name, value) in fields {
            let name = name.as_str();
            // `configure` also accepts options at the top level.
            let known = example.get(name).or_else(|| example.get("options")?.get(name));
            if known.is_some() || PLAIN.contains(&name) {
                let value = redact_json(name, value, known.unwrap_or(&Value::Null));
                let is_target = needs_target && TARGETS.contains(&name);
                if is_target { &mut self.target } else { &mut self.parameters }
                    .insert(name.to_owned(), value);
            }
        }
    }
}

/// Parses only the parts of a value that can be logged.
fn redact_json(name: &str, value: &RawValue, example: &Value) -> Value {
    let redacted = match (value.get().as_bytes().first(), example) {
        (Some(b'{'), Value::Object(known)) => {
            serde_json::from_str(value.get()).ok().map(|fields: Members<'_>| {
                let redact = |(name, example): (&String, _)| {
                    Some((name.clone(), redact_json(name, fields.get(name)?, example)))
                };
                known.iter().filter_map(redact).collect()
            })
        }
        (Some(b'{' | b'['), _) => None,
        (Some(b'"'), _) if !is_plain(name) && value.get().len() > MAX_TEXT_BYTES => None,
        _ => tree(value).ok().map(|value| redact(name, &value, example)),
    };
    redacted.unwrap_or_else(|| OMITTED.into())
}

/// Whether a text is a duration or a size with units.
fn is_quantity(text: &str) -> bool {
    text.contains(char::is_alphabetic) && (parse::duration(text).is_ok() || parse::size(text).is_ok())
}

fn is_plain(name: &str) -> bool {
    PLAIN.contains(&name) || TARGETS.contains(&name)
}

fn redact(name: &str, value: &Value, example: &Value) -> Value {
    let is_plain = is_plain(name);
    match (value, example) {
        (Value::Null | Value::Bool(_), _) | (Value::Number(_), Value::Number(_)) => value.clone(),
        (Value::Number(_), _) if is_plain => value.clone(),
        (Value::String(value), _) if is_plain => text(value),
        (Value::String(value), Value::Number(_)) if is_quantity(value) => text(value),
        (Value::Number(_), Value::String(example)) if is_quantity(example) => value.clone(),
        (Value::String(value), Value::String(example)) if is_quantity(example) && is_quantity(value) => {
            text(value)
        }
        _ => OMITTED.into(),
    }
}
