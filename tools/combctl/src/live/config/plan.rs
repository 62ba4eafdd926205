//! Compares a configuration file with a daemon. The daemon validates and normalises the values.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::batch::Batch;
use super::file::{ByGroup, Config, Table};
use super::{warn_once, warnings_about};
use crate::failure::{Code, Failure, bail, failure};
use crate::live::deployment::{self, differences};
use crate::live::input::edits;
use crate::live::print::record::Record;
use crate::live::print::{count, number, rows, text};
use crate::live::schedules::{self, definition};
use crate::live::{Client, Route, Session, contracts, policies, queues};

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
    #[serde(skip)]
    pub(super) phase: Phase,
    /// Whether it can change which messages are discarded.
    #[serde(skip)]
    pub(super) affects_discarding: bool,
    /// The daemon's count of the messages that it expires.
    #[serde(skip_serializing_if = "Value::is_null")]
    expiring: Value,
}

/// The order in which changes are applied. What keeps messages comes before what can expire them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Contracts that begin to hold the messages of an existing queue.
    Hold,
    Policy,
    ExistingQueue,
    NewQueue,
    Group,
    /// Contracts that stop holding messages.
    Release,
}

/// What applying a file does.
pub(super) struct Planned {
    pub(super) changes: Vec<Change>,
    pub(super) warnings: Vec<String>,
    /// The joint effect of the policies and queues, if they change in one request.
    pub(super) effect: Option<Value>,
}

impl Planned {
    /// The items and values that change, without the counts, which grow with time.
    pub(super) fn differences(&self) -> Value {
        self.changes.iter().map(|change| json!([change.item, change.action, change.values])).collect()
    }

    /// The messages that all changes expire; null if the daemon does not count them.
    pub(super) fn expiring(&self) -> Value {
        let counted = || {
            self.changes
                .iter()
                .filter(|change| change.phase == Phase::Policy || change.phase == Phase::ExistingQueue)
        };
        match &self.effect {
            Some(effect) => effect["expiring"].clone(),
            None => json!({
                "messages": counted().map(|change| number(&change.expiring["messages"])).sum::<u64>(),
                "unread": counted().map(|change| number(&change.expiring["unread"])).sum::<u64>(),
                "complete": counted().all(|change| change.expiring["complete"] == true),
            }),
        }
    }
}

/// Whether an option decides which messages expire or are dropped.
fn discards(option: &str) -> bool {
    option.to_lowercase().contains("retention")
        || matches!(option, "maxWaitTimeSeconds" | "deadLetterQueue" | "dlqAfterMaxRetries")
}

#[derive(Clone, PartialEq, Serialize)]
struct Item {
    kind: &'static str,
    /// Of a policy or queue.
    name: String,
    group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schedule: Option<String>,
}

impl std::fmt::Display for Item {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Item { kind, name, group, schedule } = self;
        match (group, schedule) {
            (_, Some(schedule)) => write!(formatter, "schedule {schedule:?} of queue {name:?}"),
            (Some(group), _) => write!(formatter, "the {kind} of group {group:?} in queue {name:?}"),
            _ => write!(formatter, "{kind} {name:?}"),
        }
    }
}

/// The items that differ between shards.
type Uneven = BTreeMap<differences::Item, String>;

impl Item {
    fn is_in(&self, uneven: &Uneven) -> bool {
        uneven.contains_key(&(self.kind, self.name.clone(), self.group.clone()))
    }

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
            phase: Phase::Group,
            affects_discarding: false,
            expiring: Value::Null,
        }
    }
}

impl Change {
    pub(super) fn add_to(&self, batch: &mut Batch) {
        let (name, (_, _, body)) = (self.item.name.clone(), self.request.clone());
        match self.phase {
            Phase::Policy => _ = batch.policies.insert(name, body),
            _ => batch.queues.push(body),
        }
    }

    pub(super) fn text(&self) -> String {
        let table = if self.phase == Phase::Policy { policies::table } else { edits::table };
        format!("{}\n{}", self.summary, table(&self.values))
    }

    pub(super) fn apply(&self, client: &Client) -> Result<(), Failure> {
        let (method, route, body) = &self.request;
        let response = if self.item.schedule.is_some() {
            let body = if body.is_null() { String::new() } else { definition::request(body) };
            // A record does not parse the payload, which can exceed the limits of a `Value`.
            client.change_as(method.clone(), route, body).map(|it: Record| it.fields)
        } else {
            client.change(method.clone(), route, body)
        };
        let response = response.map_err(|failure| {
            failure.note(format!(
                "could not {}; earlier changes were made, so fix this and apply the file again",
                self.summary
            ))
        })?;
        warnings_about(&self.item, &response).for_each(|warning| warn_once(&warning));
        Ok(())
    }
}

pub(super) struct Planner<'a> {
    pub(super) session: &'a Session,
    pub(super) wanted: Config,
    pub(super) prune: bool,
    /// Separate from `prune`, because a worker declares its schedules only when it starts.
    pub(super) prune_schedules: bool,
}

/// An item with its table in the daemon and in the file.
type Pair<'a> = (Item, Option<&'a Table>, Option<&'a Table>);

/// All items of both, in the order in which they are shown.
fn pairs<'a>(stored: &'a Config, wanted: &'a Config) -> Vec<Pair<'a>> {
    let mut all = Vec::new();
    for (kind, old, new) in
        [("policy", &stored.policies, &wanted.policies), ("queue", &stored.queues, &wanted.queues)]
    {
        // Removals come last, so that a renamed policy leaves no gap.
        let names = new.keys().chain(old.keys().filter(|name| !new.contains_key(*name)));
        all.extend(names.map(|name| {
            (Item { kind, name: name.clone(), group: None, schedule: None }, old.get(name), new.get(name))
        }));
    }
    for (kind, old, new) in [
        ("contract", &stored.contracts, &wanted.contracts),
        ("limits", &stored.limits, &wanted.limits),
        ("schedule", &stored.schedules, &wanted.schedules),
    ] {
        let keys =
            old.iter().chain(new).flat_map(|(queue, groups)| groups.keys().map(move |group| (queue, group)));
        for (queue, group) in keys.collect::<BTreeSet<_>>() {
            let table = |side: &'a ByGroup| side.get(queue)?.get(group);
            let named = |is_schedule: bool| (is_schedule == (kind == "schedule")).then(|| group.clone());
            all.push((
                Item { kind, name: queue.clone(), group: named(false), schedule: named(true) },
                table(old),
                table(new),
            ));
        }
    }
    all
}

fn differs(old: Option<&Table>, new: Option<&Table>) -> bool {
    old.is_none() || !edits::differences(&json!(old), &json!(new)).is_empty()
}

impl Planner<'_> {
    pub(super) fn plan(&self) -> Result<Planned, Failure> {
        let stored = Config::stored(self.session)?;
        let uneven = &differences::find(&self.session.client)?;
        let (mut batch, mut bodies, mut inherited) = (Batch::default(), BTreeMap::new(), BTreeSet::new());
        for (item, old, new) in pairs(&stored, &self.wanted) {
            if item.kind == "policy"
                && (new.is_some() || self.prune)
                && (differs(old, new) || item.is_in(uneven))
            {
                batch.policies.insert(item.name, json!(new));
            } else if item.kind == "queue" && new.is_some() {
                let mut options = json!(new);
                if old.is_none() {
                    inherited.extend(queues::inherited_options(&options, &stored.defaults));
                }
                queues::keep_inferred_labels(&item.name, &json!(old), &mut options);
                bodies.insert(
                    item.name.clone(),
                    json!({"queue": item.name, "options": options, "mode": "replace"}),
                );
            }
        }
        batch.queues.extend(bodies.values().cloned());
        let mut planned = match batch.preview(&self.session.client) {
            Ok(effect) => self.compare(&stored, uneven, &bodies, effect),
            // Separate previews name the invalid item.
            Err(failure) => self.compare(&stored, uneven, &bodies, None).and(Err(failure)),
        }?;
        planned.warnings.extend(inherited);
        Ok(planned)
    }

    /// `bodies` has the request of each queue. Items that `effect` lacks are previewed separately.
    fn compare(
        &self,
        stored: &Config,
        uneven: &Uneven,
        bodies: &BTreeMap<String, Value>,
        effect: Option<Value>,
    ) -> Result<Planned, Failure> {
        let (mut changes, mut warnings, mut unlisted) =
            (Vec::new(), Vec::from_iter(uneven.values().cloned()), Vec::new());
        for (item, old, new) in pairs(stored, &self.wanted) {
            let is_pruned = match item.kind {
                "queue" => false,
                "schedule" => self.prune_schedules,
                _ => self.prune,
            };
            if new.is_none() && !is_pruned {
                unlisted.push(item);
                continue;
            }
            // Without a change, a read-only token is enough.
            let is_same = match item.kind {
                "queue" => old == new && effect.is_none() && !stored.forced.contains(&item.name),
                _ => !differs(old, new),
            };
            if is_same && !item.is_in(uneven) {
                continue;
            }
            let has_queue = [stored, &self.wanted].iter().any(|side| side.queues.contains_key(&item.name));
            let change = match (item.kind, item.group.as_deref().or(item.schedule.as_deref())) {
                ("policy", _) => self.policy(&item, old, new, effect.as_ref(), &mut warnings),
                (_, None) => self.queue(&item, json!(bodies.get(&item.name)), effect.as_ref(), &mut warnings),
                _ if !has_queue => Err(failure!("the queue neither exists nor is in the file's queues")),
                ("contract", Some(group)) => self.contract(&item, group, old, new, stored),
                ("schedule", Some(name)) => {
                    self.schedule(&item, name, old, new, effect.is_some(), &mut warnings)
                }
                (_, Some(group)) => limits(&self.session.client, &item, group, old, new),
            };
            let mut change = change
                .map_err(|failure| failure.note(format!("check {item}{}", quoting_hint(&item, new))))?;
            if item.is_in(uneven) {
                change.summary += ", which differs between the shards";
            }
            if !change.values.is_empty()
                || item.is_in(uneven)
                || (item.kind == "queue" && change.action == "create")
            {
                changes.push(change);
            }
        }
        if let Some(first) = unlisted.first() {
            warnings.push(format!(
                "keeping {} that the file lacks, such as {first}",
                count(unlisted.len() as u64, "item")
            ));
        }
        if let Some(first) = unlisted.iter().find(|item| self.prune && item.schedule.is_some()) {
            warnings.push(format!(
                "--prune keeps schedules, because workers declare them too; to remove those that the file lacks, such as {first}, add --prune-schedules"
            ));
        }
        warnings
            .extend(effect.iter().flat_map(|effect| rows(&effect["warnings"])).map(|it| text(it).to_owned()));
        Ok(Planned { changes, warnings, effect })
    }

    fn policy(
        &self,
        item: &Item,
        old: Option<&Table>,
        new: Option<&Table>,
        effect: Option<&Value>,
        warnings: &mut Vec<String>,
    ) -> Result<Change, Failure> {
        let (method, route) =
            (if new.is_some() { Method::PUT } else { Method::DELETE }, policies::route(&item.name));
        let preview = match effect {
            Some(effect) => effect["policies"][&item.name].clone(),
            None => self.session.client.change(method.clone(), &route.with("dryRun", true), json!(new))?,
        };
        let mut change = item.change(
            (old.is_some(), new.is_some()),
            rows(&preview["changes"]),
            (method, route, json!(new)),
        );
        warnings.extend(warnings_about(item, &preview));
        change.summary += &policies::consequence(&preview);
        change.destructive |= effect.unwrap_or(&preview)["retentionChanged"] != 0;
        let mut forced =
            old.into_iter().chain(new).filter_map(|table| table.get("options")?.as_object()).flatten();
        let affects_discarding = forced.any(|(option, _)| discards(option))
            && change.values.iter().any(|value| !text(&value["key"]).starts_with("quotas."));
        Ok(Change { phase: Phase::Policy, affects_discarding, ..change })
    }

    fn queue(
        &self,
        item: &Item,
        body: Value,
        effect: Option<&Value>,
        warnings: &mut Vec<String>,
    ) -> Result<Change, Failure> {
        let preview: Value = match effect {
            Some(effect) => effect["queues"][&item.name].clone(),
            None => self.session.client.query(&queues::preview_route(), &body)?,
        };
        let (exists, effective) = (preview["exists"] == true, rows(&preview["changes"]));
        let mut change = item.change(
            (exists, true),
            rows(&preview["ownChanges"]),
            (Method::POST, Route::api(&["configure"]), body),
        );
        // A policy can change the options of a queue whose own values stay.
        if !exists
            || !change.values.is_empty()
            || !effective.is_empty()
            || !rows(&preview["ignored"]).is_empty()
        {
            warnings.extend(warnings_about(item, &preview));
        }
        if exists && queues::changes_retention(effective) {
            change.summary += &format!(" and change its retention{}", edits::expiry(&preview["expiring"]));
            change.destructive = true;
        }
        if change.values.iter().any(|value| value["key"] == "encryptionEnabled" && value["to"] == false) {
            change.summary += " and turn its encryption off";
            change.destructive = true;
        }
        Ok(Change {
            phase: if exists { Phase::ExistingQueue } else { Phase::NewQueue },
            affects_discarding: exists && effective.iter().any(|value| discards(text(&value["key"]))),
            expiring: preview["expiring"].clone(),
            ..change
        })
    }

    fn contract(
        &self,
        item: &Item,
        group: &str,
        old: Option<&Table>,
        new: Option<&Table>,
        stored: &Config,
    ) -> Result<Change, Failure> {
        let (method, normalised) = match new {
            Some(new) => {
                (Method::PUT, contracts::normalised(&self.session.client, &item.name, group, &json!(new))?)
            }
            None => (Method::DELETE, Value::Null),
        };
        let request = (method, Route::api(&["contracts", &item.name, group]), json!(new));
        let mut change = item.change(
            (old.is_some(), new.is_some()),
            &edits::differences(&json!(old), &normalised),
            request,
        );
        // No contract holds the least, and one that retention cannot override holds the most.
        let [held, holds] = [&json!(old), &normalised]
            .map(|contract| contract.is_object().then(|| contract["retentionOverridesEvidence"] != true));
        if holds < held {
            change.summary += ", so that retention can also expire the messages that it holds";
            change.phase = Phase::Release;
        } else if holds > held && stored.queues.contains_key(&item.name) {
            change.phase = Phase::Hold;
        }
        Ok(Change { destructive: old.is_some(), ..change })
    }

    fn schedule(
        &self,
        item: &Item,
        name: &str,
        old: Option<&Table>,
        new: Option<&Table>,
        changes_policies: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Change, Failure> {
        let (route, body) = (schedules::route(&item.name, name), json!(new));
        let checked =
            new.map(|_| definition::check(&self.session.client, &route, &definition::request(&body)));
        let (method, normalised) = match checked {
            None => (Method::DELETE, Value::Null),
            // The definition is valid, and the file may raise the quota first.
            Some(Err(failure)) if changes_policies && failure.code() == Code::QuotaExceeded => {
                (Method::PUT, body.clone())
            }
            Some(checked) => {
                let checked = checked?;
                warnings.extend(warnings_about(item, &checked));
                (Method::PUT, definition::of_stored(&checked).into())
            }
        };
        let values = edits::differences(&json!(old), &normalised);
        let change = item.change((old.is_some(), new.is_some()), &values, (method, route, body));
        Ok(Change { destructive: old.is_some(), ..change })
    }
}

fn limits(
    client: &Client,
    item: &Item,
    group: &str,
    old: Option<&Table>,
    new: Option<&Table>,
) -> Result<Change, Failure> {
    let mut body = json!({});
    for (key, value) in new.into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let rate = value.as_f64().filter(|rate| (0.01..=1e6).contains(rate));
        body[key] = match (key.as_str(), rate) {
            ("ratePerSecond" | "concurrency", Some(_)) if value.is_u64() => value.clone(),
            // The daemon keeps three decimals.
            ("ratePerSecond", Some(rate)) => ((rate * 1000.0).round() / 1000.0).into(),
            _ => {
                bail!(
                    "{key} = {value} is invalid; expected ratePerSecond from 0.01 or a whole concurrency from 1, each up to 1000000"
                );
            }
        };
    }
    if let Some(map) = client.map() {
        deployment::limits::share(&map, Some(&item.name), &body, 0)?;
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
