//! `combctl policies`

use clap::Subcommand;
use serde_json::{Map, Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan};
use super::input::edits::{self, Edits};
use super::input::name;
use super::print::{self, Column, count, number, plain, rows, size};
use super::{Client, Route, Session};
use crate::failure::{Failure, bail};
use crate::output::warn;

const LIST: &[Column] = &[
    ("POLICY", "/name", plain),
    ("QUEUES", "/queues", |patterns| rows(patterns).iter().map(plain).collect::<Vec<_>>().join(", ")),
    (">PRIORITY", "/priority", plain),
    (">FORCED OPTIONS", "/options", |options| options.as_object().map_or(0, Map::len).to_string()),
    ("FULLEST QUOTA", "", fullest),
    (">REJECTIONS", "/rejections", plain),
];

const QUOTAS: &[Column] =
    &[("QUOTA", "/name", plain), (">USED", "/used", plain), (">LIMIT", "/limit", plain)];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List policies.
    #[command(alias = "ls")]
    List,
    /// Show a policy's forced options, quotas and usage.
    Show {
        /// Policy name.
        #[arg(value_parser = name)]
        policy: String,
    },
    /// Create or change a policy.
    ///
    /// --file replaces the whole policy, and KEY=VALUE changes one field. The quotas are storedBytes, partitions,
    /// queues, kvBytes, timerBytes and contracts. Changing the retention of existing queues needs confirmation.
    ///
    /// With shards, `maxBacklog` and the quotas for bytes and partitions are totals that are divided evenly; one that
    /// is too small to divide is rejected. The quotas `queues` and `contracts` apply to each shard in full.
    #[command(
        alias = "put",
        after_help = "\
Examples:
  combctl policies set billing --queues 'billing.*' quotas.storedBytes=10GiB options.encryptionEnabled=true
  combctl policies set billing options.maxBacklog.messages=100000 quotas.storedBytes=null"
    )]
    Set {
        /// Policy name.
        #[arg(value_parser = name)]
        policy: String,
        /// Comma-separated patterns of queue names, in which * matches any text.
        #[arg(short, long, alias = "queue", value_name = "PATTERNS", value_delimiter = ',', value_parser = name)]
        queues: Vec<String>,
        #[command(flatten)]
        edits: Edits,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a policy. Its queues get their own options back.
    #[command(alias = "rm")]
    Delete {
        /// Policy name.
        #[arg(value_parser = name)]
        policy: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

fn quotas(policy: &Value) -> Vec<Value> {
    let row = |(name, used): (String, &Value)| {
        let (limit, show) = (&policy["quotas"][&name], if name.ends_with("Bytes") { size } else { plain });
        let percent = limit.as_u64().and_then(|limit| number(used).saturating_mul(100).checked_div(limit));
        let used = if used.is_null() { plain(used) } else { show(used) };
        json!({"name": name, "used": used, "limit": show(limit), "percent": percent})
    };
    match policy["shared"] == true {
        true => {
            print::flatten(&policy["quotas"]).into_iter().map(|(name, _)| row((name, &Value::Null))).collect()
        }
        false => print::flatten(&policy["usage"]).into_iter().map(row).collect(),
    }
}

fn fullest(policy: &Value) -> String {
    if policy["shared"] == true {
        return "(shared)".into();
    }
    let limited = quotas(policy).into_iter().filter(|quota| quota["percent"].is_number());
    let fullest = limited.max_by_key(|quota| number(&quota["percent"]));
    fullest.map_or_else(|| "-".into(), |quota| format!("{} {}%", plain(&quota["name"]), quota["percent"]))
}

pub(super) fn route(policy: &str) -> Route {
    Route::api(&["policies", policy])
}

pub(super) fn all(client: &Client) -> Result<Vec<Value>, Failure> {
    Ok(rows(&client.get::<Value>(&Route::api(&["policies"]))?["policies"]).to_vec())
}

fn get(client: &Client, policy: &str) -> Result<Value, Failure> {
    found(client.get(&route(policy)))?.ok_or_else(|| {
        Failure::NotFound(format!("there is no policy {policy:?}; see `combctl policies list`"))
    })
}

/// A policy without the fields that only responses have.
pub(super) fn document(shown: &Value) -> Map<String, Value> {
    let mut policy = shown.as_object().cloned().unwrap_or_default();
    policy.retain(|key, _| !matches!(key.as_str(), "name" | "shared" | "usage" | "measuring" | "rejections"));
    policy
}

/// The end of a plan's sentence, from the response to a dry run.
pub(super) fn consequence(preview: &Value) -> String {
    match (number(&preview["queuesChanged"]), number(&preview["retentionChanged"])) {
        (0, _) => String::new(),
        (queues, 0) => format!(" and change the options of {}", count(queues, "queue")),
        (_, queues) => {
            format!(
                " and change the retention of {}{}",
                count(queues, "queue"),
                edits::expiry(&preview["expiring"])
            )
        }
    }
}

fn cell(value: &Value) -> String {
    if value.is_null() { "(not set)".into() } else { value.to_string() }
}

/// The changes of a policy.
pub(super) fn table(changes: &[Value]) -> String {
    print::table(&[("KEY", "/key", plain), ("FROM", "/from", cell), ("TO", "/to", cell)], changes)
}

/// The changes that policies make in queues.
pub(super) fn examples(effect: &Value) -> String {
    const COLUMNS: &[Column] = &[
        ("QUEUE", "/0", plain),
        ("OPTION", "/1/key", plain),
        ("FROM", "/1/from", cell),
        ("TO", "/1/to", cell),
    ];
    let Some(queues) = effect["examples"].as_object() else { return String::new() };
    let changes = queues
        .iter()
        .flat_map(|(queue, changes)| rows(changes).iter().map(move |change| json!([queue, change])));
    let table = print::table(COLUMNS, &changes.collect::<Vec<_>>());
    match number(&effect["queuesChanged"]).saturating_sub(queues.len() as u64) {
        0 => table,
        more => format!("{table}... and {}\n", count(more, "more queue")),
    }
}

fn plan(verb: &str, policy: &str, preview: Value, confirm: Confirm) -> Plan {
    if confirm.previews() {
        rows(&preview["warnings"]).iter().map(print::text).for_each(warn);
    }
    let action = format!("{verb} policy {policy:?}{}", consequence(&preview));
    Plan {
        action,
        details: print::sections(&[table(rows(&preview["changes"])), examples(&preview)]),
        affected: preview,
    }
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::List => print::list(*output, "policies", LIST, &all(client)?),
            Command::Show { policy } => {
                let policy = get(client, policy)?;
                if policy["measuring"] == true {
                    warn("the usage is still being counted");
                }
                if policy["shared"] == true {
                    warn(
                        "the policy also covers queues outside your token's scope, so its usage and their patterns are hidden",
                    );
                }
                let heading = print::table(LIST, std::slice::from_ref(&policy));
                let parts =
                    [heading, print::fields(&policy["options"]), print::table(QUOTAS, &quotas(&policy))];
                print::result(*output, &policy, &parts)
            }
            Command::Set { policy, queues, edits, confirm } => set(session, policy, queues, edits, *confirm),
            Command::Delete { policy, confirm } => {
                confirm.watch_route(client, &route(policy));
                get(client, policy)?;
                let preview = client.delete(&route(policy).with("dryRun", true))?;
                confirm.run(session, plan("delete", policy, preview, *confirm), || {
                    let response = client.delete(&route(policy))?;
                    print::result(
                        *output,
                        &response,
                        &[format!("Deleted policy {policy:?}."), examples(&response)],
                    )
                })
            }
        }
    }
}

fn set(
    session: &Session,
    policy: &str,
    queues: &[String],
    edits: &Edits,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let client = &session.client;
    // Unlike a GET, this has a revision for a policy that does not exist yet.
    confirm.watch(client, || client.delete(&route(policy).with("dryRun", true)));
    let base = match edits.file("policy")? {
        Some(file) => file.into(),
        None => found(get(client, policy))?.unwrap_or_default(),
    };
    let mut body = edits.apply(document(&base), &Value::Null);
    if !queues.is_empty() {
        body["queues"] = queues.iter().map(|pattern| pattern.trim()).collect();
    }
    if !body["queues"].is_array() {
        bail!("a policy needs a list of patterns; add --queues 'billing.*'");
    }
    let preview = client.put(&route(policy).with("dryRun", true), &body)?;
    let confirm = confirm.only_if(preview["retentionChanged"] != 0);
    confirm.run(session, plan("set", policy, preview, confirm), || {
        let response = client.put(&route(policy), &body)?;
        let matched = count(number(&get(client, policy)?["usage"]["queues"]), "queue");
        let text = match rows(&response["changes"]) {
            [] => format!("Policy {policy:?} is unchanged."),
            _ => format!("Set policy {policy:?}, which matches {matched}."),
        };
        print::result(session.output, &response, &[text, table(rows(&response["changes"]))])
    })
}
