//! The path and query parameters of an operation.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::Value;

use super::document::{forbid_empty, normalize};
use crate::http::codec::query::Query;
use crate::http::routing::{Route, Strictness};
use crate::service::json::properties::forbid_null;
use crate::service::json::schema::to_value;

#[derive(Serialize)]
struct Parameter<'a> {
    name: &'a str,
    #[serde(rename = "in")]
    location: &'static str,
    required: bool,
    description: Value,
    schema: Schema,
    #[serde(skip_serializing_if = "Option::is_none")]
    example: Option<Value>,
}

pub(super) fn of(route: &Route, generator: &mut SchemaGenerator) -> Vec<Value> {
    let segments = route.path.split('/');
    let in_path = segments.clone().zip(segments.skip(1)).filter_map(|(parent, segment)| {
        Some(to_value(&in_path(
            parent,
            segment.strip_prefix('{')?.strip_suffix('}')?.trim_start_matches('*'),
        )))
    });
    let in_query = route.signature.queries.iter().flat_map(|query| in_query(route, &query(generator)));
    let ignored = route.ignored_parameters.iter().map(|name| {
        to_value(&Parameter {
            name,
            location: "query",
            required: false,
            description: "Accepted for compatibility; has no effect.".into(),
            schema: json_schema!({"type": "string"}),
            example: None,
        })
    });
    let revision = route.target.map(|_| {
        to_value(&Parameter {
            name: "Comb-Revision",
            location: "header",
            required: false,
            description: "`?` asks a read or a dry run for the revision of its object. A revision makes the request conditional."
                .into(),
            schema: json_schema!({"type": "string"}),
            example: None,
        })
    });
    in_path.chain(in_query).chain(ignored).chain(revision).collect()
}

/// A path parameter's meaning follows from its name and the segment before it.
fn in_path<'a>(parent: &str, name: &'a str) -> Parameter<'a> {
    let text = json_schema!({"type": "string", "minLength": 1});
    let uuid = json_schema!({"type": "string", "format": "uuid"});
    let number = json_schema!({"type": "string", "pattern": "^(0|[1-9][0-9]{0,18})$"});
    let (description, schema, example) = match (parent, name) {
        (_, "queue") => ("The queue's name.", text, Some("orders")),
        (_, "group") => ("The consumer group's name.", text, Some("billing")),
        (_, "member") => ("The member's id or peer address.", text, Some("node4.example.com:6732")),
        ("messages" | "traces", "partition") => ("The partition's id.", number, Some("17")),
        (_, "partition") => ("The partition's name.", text, Some("eu")),
        (_, "transaction") => ("The message's transaction id.", text, Some("order-4711")),
        ("kv", "namespace") => {
            let name = json_schema!({"type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,63}$"});
            ("The key's namespace.", name, Some("orders"))
        }
        (_, "key" | "timerKey") => ("The key, which may contain slashes.", text, Some("order-4711")),
        ("streams", "name") => ("The query's name.", text, Some("totals")),
        ("policies", "name") => ("The policy's name.", text, Some("billing")),
        ("by-name", "name") => ("The trace name.", text, Some("customer-42")),
        ("{queue}", "name") => ("The schedule's name.", text, Some("nightly")),
        ("lease", "id") => ("The `leaseId` of a pop.", uuid, None),
        ("polls", "id") => ("The `pollId` of a pop.", uuid, None),
        ("dlq", "id") => ("The dead letter's id.", uuid, None),
        ("operations", "id") => ("The operation's id.", uuid, None),
        _ => ("", text, None),
    };
    Parameter {
        name,
        location: "path",
        required: true,
        description: description.into(),
        schema,
        example: example.map(Value::from),
    }
}

fn in_query(route: &Route, object: &Schema) -> Vec<Value> {
    let examples = Query::parse(Some(route.example_query)).unwrap_or_default();
    let required = object.get("required").and_then(Value::as_array);
    let fields = object.get("properties").and_then(Value::as_object).into_iter().flatten();
    let parameters = fields.map(|(name, schema)| {
        let mut schema = Schema::try_from(schema.clone()).unwrap_or_default();
        normalize(&mut schema);
        forbid_null(schema.ensure_object());
        if matches!(route.strictness, Strictness::Query | Strictness::QueryAndBody) {
            forbid_empty(schema.ensure_object());
        }
        let is_text = schema.get("type").is_some_and(|kind| kind == "string");
        let typed = |text: &str| text.parse().ok().filter(|_| !is_text).unwrap_or_else(|| Value::from(text));
        to_value(&Parameter {
            name,
            location: "query",
            required: route.signature.required_parameters.contains(&name.as_str())
                || required.into_iter().flatten().any(|required| required == name),
            description: schema.remove("description").unwrap_or_default(),
            schema,
            example: examples.get(name).map(typed),
        })
    });
    parameters.collect()
}
