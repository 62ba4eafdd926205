//! Compares a configuration file with a daemon. The daemon validates and normalises the values.

use std::collections::BTreeSet;

use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::file::{ByGroup, Config, Table};
use crate::failure::Failure;
use crate::live::print::{count, rows, text};
use crate::live::{Client, Route, contracts, edits, policies, queues};
use crate::output::warn;

/// One request that brings the daemon closer to the file.
#[derive(Clone, Serialize)]
pub(super) struct Change {
    #[serde(flatten)]
    item: Item,
    action: &'static str,
    pub(super) summary: String,
    /// Whether it needs confirmation.
    pub(super) destructive: bool,
    values: Vec<Value>,
    #[serde(skip)]
    request: (Method, Route, Value),
}

#[derive(Clone, PartialEq, Serialize)]
struct Item {
    kind: &'static str,
    /// Of a policy or queue.
    name: String,
    group: Option<String>,
}

impl std::fmt::Display for Item {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Item { kind, name, group } = self;
        match group {
            Some(group) => write!(formatter, "the {kind} of group {group:?} in queue {name:?}"),
            None => write!(formatter, "{kind} {name:?}"),
        }
    }
}

impl Item {
    fn change(
        &self,
        (exists, is_wanted): (bool, bool),
        values: &[Value],
        request: (Method, Route, Value),
    ) -> Change {
        let action = match (exists, is_wanted) {
            (false, _) => "create",
            (_, true) => "update",
            (_, false) => "delete",
        };
        let summary = format!("{action} {self}");
        Change {
            item: self.clone(),
            action,
            summary,
            destructive: !is_wanted,
            values: values.to_vec(),
            request,
        }
    }
}

impl Change {
    pub(super) fn is_policy(&self) -> bool {
        self.item.kind == "policy"
    }

    /// Whether confirming this change confirms the other too.
    pub(super) fn covers(&self, other: &Change) -> bool {
        self.item == other.item && other.values.iter().all(|value| self.values.contains(value))
    }

    pub(super) fn text(&self) -> String {
        format!("{}\n{}", self.summary, edits::table(&self.values))
    }

    pub(super) fn apply(&self, client: &Client) -> Result<(), Failure> {
        let (method, route, body) = &self.request;
        let response = client.change(method.clone(), route, body).map_err(|failure| {
            failure.note(format!(
                "could not {}; earlier changes were made, so fix this and apply the file again",
                self.summary
            ))
        })?;
        rows(&response["warnings"])
            .iter()
            .for_each(|warning| warn(&format!("{}: {}", self.item, text(warning))));
        Ok(())
    }
}

pub(super) struct Planner<'a> {
    pub(super) client: &'a Client,
    pub(super) wanted: Config,
    pub(super) prune: bool,
}

/// An item with its table in the daemon and in the file.
type Pair<'a> = (Item, Option<&'a Table>, Option<&'a Table>);

/// All items of both, in the order in which they must be applied.
fn pairs<'a>(stored: &'a Config, wanted: &'a Config) -> Vec<Pair<'a>> {
    let mut all = Vec::new();
    for (kind, old, new) in
        [("policy", &stored.policies, &wanted.policies), ("queue", &stored.queues, &wanted.queues)]
    {
        // Removals come last, so that a renamed policy leaves no gap.
        let names = new.keys().chain(old.keys().filter(|name| !new.contains_key(*name)));
        all.extend(
            names.map(|name| (Item { kind, name: name.clone(), group: None }, old.get(name), new.get(name))),
        );
    }
    for (kind, old, new) in
        [("contract", &stored.contracts, &wanted.contracts), ("limits", &stored.limits, &wanted.limits)]
    {
        let keys =
            old.iter().chain(new).flat_map(|(queue, groups)| groups.keys().map(move |group| (queue, group)));
        for (queue, group) in keys.collect::<BTreeSet<_>>() {
            let table = |side: &'a ByGroup| side.get(queue)?.get(group);
            all.push((
                Item { kind, name: queue.clone(), group: Some(group.clone()) },
                table(old),
                table(new),
            ));
        }
    }
    all
}

impl Planner<'_> {
    /// The changes, and warnings.
    pub(super) fn plan(&self) -> Result<(Vec<Change>, Vec<String>), Failure> {
        let stored = Config::outline(self.client)?;
        let (mut changes, mut warnings, mut unlisted) = (Vec::new(), Vec::new(), Vec::new());
        for (item, old, new) in pairs(&stored, &self.wanted) {
            if new.is_none() && (item.kind == "queue" || !self.prune) {
                unlisted.push(item);
                continue;
            }
            // Without a change, a read-only token is enough.
            if item.kind != "queue"
                && edits::differences(&json!(old), &json!(new)).is_empty()
                && old.is_some()
            {
                continue;
            }
            let has_queue = [&stored, &self.wanted].iter().any(|side| side.queues.contains_key(&item.name));
            let change = match (item.kind, item.group.as_deref()) {
                ("policy", _) => self.policy(&item, old, new),
                (_, None) => self.queue(&item, json!(new), &mut warnings),
                _ if !has_queue => {
                    Err(Failure::Plain("the queue neither exists nor is in the file's queues".into()))
                }
                ("contract", Some(group)) => self.contract(&item, group, old, new),
                (_, Some(group)) => limits(&item, group, old, new),
            };
            let change = change
                .map_err(|failure| failure.note(format!("check {item}{}", quoting_hint(&item, new))))?;
            if !change.values.is_empty() || (item.kind == "queue" && change.action == "create") {
                changes.push(change);
            }
        }
        if let Some(first) = unlisted.first() {
            warnings.push(format!(
                "keeping {} that the file lacks, such as {first}",
                count(unlisted.len() as u64, "item")
            ));
        }
        let is_released = |value: &Value| {
            text(&value["key"]) == "queues"
                || (text(&value["key"]).starts_with("options.") && value["to"].is_null())
        };
        if changes
            .iter()
            .any(|it| it.is_policy() && it.action != "create" && it.values.iter().any(is_released))
        {
            warnings.push("options that a policy stops forcing get their values from the file or their defaults; these changes are listed once the policy is applied".into());
        }
        Ok((changes, warnings))
    }

    fn policy(&self, item: &Item, old: Option<&Table>, new: Option<&Table>) -> Result<Change, Failure> {
        let (method, route) =
            (if new.is_some() { Method::PUT } else { Method::DELETE }, policies::route(&item.name));
        let preview = self.client.change(method.clone(), &route.with("dryRun", true), json!(new))?;
        let mut change = item.change(
            (old.is_some(), new.is_some()),
            rows(&preview["changes"]),
            (method, route, json!(new)),
        );
        change.summary += &policies::consequence(&preview);
        change.destructive |= preview["retentionChanged"] != 0;
        Ok(change)
    }

    fn queue(&self, item: &Item, mut options: Value, warnings: &mut Vec<String>) -> Result<Change, Failure> {
        let stored: Value = self.client.query(&queues::preview_route(), &json!({"queue": item.name}))?;
        let exists = stored["exists"] == true;
        queues::keep_inferred_labels(&item.name, &stored["current"], &mut options);
        // Only an explicit `false` turns encryption off.
        if options["encryptionEnabled"].is_null() && stored["options"]["encryptionEnabled"] == true {
            options["encryptionEnabled"] = true.into();
        }
        let body = json!({"queue": item.name, "options": options, "mode": "replace"});
        let preview: Value = self.client.query(&queues::preview_route(), &body)?;
        warnings.extend(
            queues::overridden(&preview)
                .map(|cause| format!("{item}: {cause}, so the file's value is ignored")),
        );
        let mut change = item.change(
            (exists, true),
            rows(&preview["changes"]),
            (Method::POST, Route::api(&["configure"]), body),
        );
        if exists && queues::changes_retention(&change.values) {
            change.summary += " and change its retention, which can expire messages";
            change.destructive = true;
        }
        if stored["options"]["encryptionEnabled"] == true && preview["options"]["encryptionEnabled"] == false
        {
            change.summary += " and turn its encryption off";
            change.destructive = true;
        }
        Ok(change)
    }

    fn contract(
        &self,
        item: &Item,
        group: &str,
        old: Option<&Table>,
        new: Option<&Table>,
    ) -> Result<Change, Failure> {
        let (method, normalised) = match new {
            Some(new) => (Method::PUT, contracts::normalised(self.client, &item.name, group, &json!(new))?),
            None => (Method::DELETE, Value::Null),
        };
        let request = (method, Route::api(&["contracts", &item.name, group]), json!(new));
        let change = item.change(
            (old.is_some(), new.is_some()),
            &edits::differences(&json!(old), &normalised),
            request,
        );
        Ok(Change { destructive: old.is_some(), ..change })
    }
}

fn limits(item: &Item, group: &str, old: Option<&Table>, new: Option<&Table>) -> Result<Change, Failure> {
    let mut body = json!({});
    for (key, value) in new.into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let rate = value.as_f64().filter(|rate| (0.01..=1e6).contains(rate));
        body[key] = match (key.as_str(), rate) {
            ("ratePerSecond" | "concurrency", Some(_)) if value.is_u64() => value.clone(),
            // The daemon keeps three decimals.
            ("ratePerSecond", Some(rate)) => ((rate * 1000.0).round() / 1000.0).into(),
            _ => {
                return Err(Failure::Plain(format!(
                    "{key} = {value} is invalid; expected ratePerSecond from 0.01 or a whole concurrency from 1, each up to 1000000"
                )));
            }
        };
    }
    let route = Route::api(&["consumer-groups", group, "queues", &item.name, "limits"]);
    Ok(item.change(
        (old.is_some(), new.is_some()),
        &edits::differences(&json!(old), &body),
        (Method::PUT, route, body),
    ))
}

/// TOML reads `[queues.shop.orders]` as a table `orders` inside a queue `shop`.
fn quoting_hint(item: &Item, table: Option<&Table>) -> &'static str {
    let is_nested = table.is_some_and(|table| !table.is_empty() && table.values().all(Value::is_object));
    if is_nested && !item.name.contains('.') {
        ", and quote names that have dots: [queues.\"shop.orders\"]"
    } else {
        ""
    }
}
