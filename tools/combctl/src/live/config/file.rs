//! The configuration file: reads it, and exports it from a daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use comb_server::telemetry::escape;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::failure::{Failure, bail};
use crate::live::input::edits::UniqueKeys;
use crate::live::print::{flatten, number, rows, text};
use crate::live::queues::inventory::{count_schedules, is_paused};
use crate::live::schedules::definition::{self, PAYLOAD_JSON};
use crate::live::{Client, Route, Session, contracts, deployment, input, policies, queues, schedules};
use crate::output::warn;

/// Options that are exported only if they differ from their defaults, because few queues use them.
const RARE: [&str; 7] = [
    "minPopWaitTime",
    "priority",
    "retryDelay",
    "ttl",
    "maxSize",
    "retentionSinkHold",
    "retentionSinkHoldMaxSeconds",
];

pub(super) type Table = Map<String, Value>;
/// By queue, then by consumer group or schedule name.
pub(super) type ByGroup = BTreeMap<String, BTreeMap<String, Table>>;

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    pub(super) policies: BTreeMap<String, Table>,
    pub(super) queues: BTreeMap<String, Table>,
    pub(super) contracts: ByGroup,
    pub(super) limits: ByGroup,
    /// Left out if empty.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) schedules: ByGroup,
    /// Of a daemon: the queues in which a policy forces an option.
    #[serde(skip)]
    pub(super) forced: BTreeSet<String>,
    /// Of a daemon: the options of a new queue, without any policy.
    #[serde(skip)]
    pub(super) defaults: Value,
}

/// An object without nulls and empty objects, which both stand for defaults.
fn trimmed(object: &Value) -> Table {
    let members = object.as_object().into_iter().flatten().filter_map(|(key, value)| {
        let value = if value.is_object() { trimmed(value).into() } else { value.clone() };
        (!value.is_null() && value != json!({})).then(|| (key.clone(), value))
    });
    members.collect()
}

/// A `retryDelay` in a file is enforced unless the file says otherwise.
fn export_retry_delay(options: &mut Table, own: &Value) {
    const FLAG: &str = "retryDelayEnforced";
    let delay = &own["retryDelay"];
    if delay.as_i64() <= Some(0) {
        return;
    }
    if own[FLAG] == true {
        options.remove(FLAG);
        options.insert("retryDelay".into(), delay.clone());
    } else if options.contains_key("retryDelay") {
        options.insert(FLAG.into(), false.into());
    }
}

/// A queue's table, from an element of `ownOptions`. A forced option is listed only if the queue has a value of its own for it.
fn own_options(shown: &Value, defaults: &Value) -> Table {
    let own = &shown["own"];
    let is_forced = |key: &str| rows(&shown["forced"]).iter().any(|name| name == key);
    let mut options = trimmed(own);
    // Without its value, an option that is switched off would get the daemon's default.
    for (key, off) in queues::optional_options() {
        if !defaults[key].is_null() {
            options.entry(key).or_insert(off);
        }
    }
    let has_age_limit = own["retentionSeconds"] != 0 || own["completedRetentionSeconds"] != 0;
    options.retain(|key, value| match key.as_str() {
        "encryptionEnabled" => !is_forced(key),
        // Without it, a policy that enables retention would activate these limits.
        "retentionEnabled" if has_age_limit && *value == false => true,
        key => !(is_forced(key) || RARE.contains(&key)) || defaults[key] != *value,
    });
    export_retry_delay(&mut options, own);
    options
}

/// Turns a schedule's payload from JSON text into a value, if TOML can hold it exactly.
fn export_payload(schedule: &mut Table) {
    let Some(Value::String(json)) = schedule.get(PAYLOAD_JSON) else { return };
    let Ok(payload) = serde_json::from_str(json) else { return };
    let reread = toml::from_str::<Table>(&format!("payload = {}", literal(&payload)));
    let exact = Table::from_iter([(PAYLOAD_JSON.to_owned(), json!(json))]);
    if reread.is_ok_and(|table| definition::of_file(table) == Ok(exact)) {
        schedule.remove(PAYLOAD_JSON);
        schedule.insert("payload".into(), payload);
    }
}

fn by_group(rows: &[Value], group: &str, part: &str) -> ByGroup {
    let mut all = ByGroup::new();
    for (row, table) in
        rows.iter().map(|row| (row, trimmed(&row[part]))).filter(|(_, table)| !table.is_empty())
    {
        all.entry(text(&row["queue"]).to_owned()).or_default().insert(text(&row[group]).to_owned(), table);
    }
    all
}

impl Config {
    pub(super) fn read(path: &Path) -> Result<Config, Failure> {
        let mut config = Config::parse(path)?;
        for (queue, schedules) in &mut config.schedules {
            for (name, table) in schedules {
                *table = definition::of_file(std::mem::take(table)).map_err(|cause| {
                    input::invalid(path, format!("schedule {name:?} of queue {queue:?}: {cause}"))
                })?;
            }
        }
        Ok(config)
    }

    fn parse(path: &Path) -> Result<Config, Failure> {
        let text = input::read(path)?;
        if text.trim().is_empty() {
            return Err(input::invalid(path, "it is empty; create one with `combctl config export`"));
        }
        if text.trim_start().starts_with('{') {
            let parsed =
                serde_json::from_str(&text).and_then(|config| UniqueKeys::check(&text).map(|()| config));
            return parsed.map_err(|error| input::invalid(path, error));
        }
        toml::from_str(&text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            input::invalid(
                path,
                format!(
                    "line {line}: {}; expected TOML as `combctl config export` prints it",
                    error.message()
                ),
            )
        })
    }

    /// The queues of a daemon or a deployment.
    fn stored_queues(client: &Client) -> Result<Config, Failure> {
        let (route, mut config) = (Route::api(&["resources", "queues"]).with("own", true), Config::default());
        let mut lists = Vec::new();
        for shard in client.shards(None, None)? {
            lists.push((shard.number().unwrap_or_default(), shard.get::<Value>(&route)?));
        }
        config.defaults = lists.first().map_or(Value::Null, |(_, list)| list["ownDefaults"].clone());
        let mut parts: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (shard, list) in &lists {
            for row in rows(&list["queues"]) {
                let index = number(&row["own"]) as usize;
                parts.entry(text(&row["name"])).or_default().push((
                    *shard,
                    row,
                    index,
                    &list["ownOptions"][index],
                ));
            }
        }
        let (map, mut tables) = (client.map(), BTreeMap::new());
        for (name, mut parts) in parts {
            // A shard can keep a queue that it no longer owns.
            let owns = |shard| map.as_ref().is_none_or(|map| map.shards_of(name).contains(&shard));
            if parts.iter().any(|(shard, ..)| owns(*shard)) {
                parts.retain(|(shard, ..)| owns(*shard));
            }
            let key = Vec::from_iter(parts.iter().map(|(shard, _, index, _)| (*shard, *index)));
            let (table, is_forced) = tables.entry(key).or_insert_with(|| {
                let shown = deployment::merge(&Vec::from_iter(parts.iter().map(|it| (it.0, it.3.clone()))));
                (own_options(&shown, &config.defaults), !rows(&shown["forced"]).is_empty())
            });
            let mut table = table.clone();
            table.extend(
                ["namespace", "task"].map(|label| (label.to_owned(), text(&parts[0].1[label]).into())),
            );
            config.forced.extend(is_forced.then(|| name.to_owned()));
            config.queues.insert(name.to_owned(), table);
        }
        Ok(config)
    }

    /// The daemon's configuration.
    pub(super) fn stored(session: &Session) -> Result<Config, Failure> {
        let client = &session.client;
        let name = |row: &Value| text(&row["name"]).to_owned();
        let policy = |row: &Value| {
            let mut table = trimmed(&policies::document(row).into());
            table.retain(|key, value| key != "priority" || *value != 0);
            (name(row), table)
        };
        let queues = Config::stored_queues(client)?;
        let controls: Value = client.get(&Route::api(&["group-controls"]))?;
        let mut schedules = ByGroup::new();
        for row in schedules::all(client, None)? {
            if row["payload"].is_null() {
                let (name, queue) = (&row["name"], &row["queue"]);
                warn(&format!("ignoring schedule {name} of queue {queue}, whose encryption key is missing"));
                continue;
            }
            let of_queue = schedules.entry(text(&row["queue"]).to_owned()).or_default();
            of_queue.insert(name(&row), definition::of_stored(&row));
        }
        Ok(Config {
            schedules,
            // A scoped token sees only a part of a shared policy.
            policies: policies::all(client)?.iter().filter(|row| row["shared"] != true).map(policy).collect(),
            contracts: by_group(&contracts::matching(client, None, None)?, "group", "contract"),
            limits: by_group(rows(&controls["groups"]), "consumerGroup", "limits"),
            ..queues
        })
    }

    pub(super) fn export(session: &Session) -> Result<Config, Failure> {
        if let Some(row) = schedules::all(&session.client, None)?.iter().find(|row| row["payload"].is_null())
        {
            bail!(
                "the file would lack schedule {} of queue {}, whose encryption key is missing; give the daemon that key, or \
                 delete the schedule",
                row["name"],
                row["queue"]
            );
        }
        let mut config = Config::stored(session)?;
        let controls: Value = session.client.get(&Route::api(&["group-controls"]))?;
        if let paused @ 1.. = rows(&controls["groups"]).iter().filter(|row| is_paused(row)).count() {
            warn(&format!(
                "the file does not record that groups are paused ({paused}); see `combctl groups list`"
            ));
        }
        if let paused @ 1.. = count_schedules(&session.client, None, is_paused)? {
            warn(&format!(
                "the file does not record that schedules are paused ({paused}), so they run where it creates them; see \
                 `combctl schedules list`"
            ));
        }
        config.schedules.values_mut().flat_map(BTreeMap::values_mut).for_each(export_payload);
        Ok(config)
    }

    pub(super) fn to_toml(&self) -> Result<String, Failure> {
        let mut text = String::from("# Apply with `combctl config apply`.\n");
        for (section, tables) in [("policies", &self.policies), ("queues", &self.queues)] {
            write_tables(&mut text, section, tables)?;
        }
        for (section, queues) in
            [("contracts", &self.contracts), ("limits", &self.limits), ("schedules", &self.schedules)]
        {
            for (queue, tables) in queues {
                write_tables(&mut text, &format!("{section}.{}", literal(&json!(queue))), tables)?;
            }
        }
        Ok(text)
    }
}

/// JSON scalars are valid TOML. Unlike TOML's literal strings, they can escape every unprintable character.
fn literal(value: &Value) -> String {
    let member = |(key, value): (&String, &Value)| format!("{} = {}", literal(&json!(key)), literal(value));
    match value {
        Value::Array(elements) => format!("[{}]", elements.iter().map(literal).collect::<Vec<_>>().join(",")),
        Value::Object(members) => {
            format!("{{{}}}", members.iter().map(member).collect::<Vec<_>>().join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        _ => escape::json(&value.to_string()).replace('\x7f', "\\u007f"),
    }
}

/// Writes each table under `parent`, with one line for each value.
fn write_tables(out: &mut String, parent: &str, tables: &BTreeMap<String, Table>) -> Result<(), Failure> {
    for (name, table) in tables {
        let (path, start) = (format!("{parent}.{}", literal(&json!(name))), out.len());
        out.extend(["\n[", &path, "]\n"]);
        for (key, value) in table {
            // The keys of payloads and headers need quotes, so those are written inline.
            if value.is_object() && !parent.starts_with("schedules.") {
                for (field, leaf) in flatten(value) {
                    out.extend([key, ".", &field, " = ", &literal(leaf), "\n"]);
                }
            } else {
                out.extend([key, " = ", &literal(value), "\n"]);
            }
        }
        let is_plain = |value: &Value| value.is_boolean() || value.is_i64() || value.is_string();
        if !table.values().all(is_plain)
            && let Err(error) = toml::from_str::<Value>(&out[start..])
        {
            bail!("{path} cannot be written as TOML: {}; use --json", error.message());
        }
    }
    Ok(())
}
