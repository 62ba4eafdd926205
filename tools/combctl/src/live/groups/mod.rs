//! `combctl groups`

pub(crate) mod controls;
pub(crate) mod seek;
pub(crate) mod subscriptions;

use std::collections::HashMap;

use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};

use self::seek::Seek;
use self::subscriptions::Selection;
use super::confirm::{Confirm, Plan, preview};
use super::input::name;
use super::print::{self, Column, count, number, plain, rows, seconds, text};
use super::{Client, Route, Session, contracts, queues};
use crate::failure::{Failure, bail};
use crate::output::{Output, warn};

pub(super) const LIST: &[Column] = &[
    ("GROUP", "/name", plain),
    ("QUEUE", "/queueName", plain),
    (">LAG", "/totalLag", plain),
    (">PARTITIONS BEHIND", "/partitionsWithLag", plain),
    (">OLDEST UNREAD", "/maxTimeLag", seconds),
    (">WAITING", "/waitingWorkers", plain),
    ("LAST POP", "/lastPopAt", plain),
    ("CONTROLS", "", controls::describe),
];

pub(super) const LAG: &[Column] = &[
    ("QUEUE", "/queue", plain),
    ("PARTITION", "/partition", plain),
    (">NEXT OFFSET", "/nextOffset", plain),
    (">LAG", "/lag", plain),
    (">OLDEST UNREAD", "/lagSeconds", seconds),
    ("LEASED", "/leased", plain),
    ("REASON", "/reason", plain),
    (">ATTEMPTS", "/attempts", plain),
    ("DETAIL", "", detail),
];

const PARTITION_LAG: &[Column] = &[
    ("GROUP", "/group", plain),
    (">NEXT OFFSET", "/nextOffset", plain),
    (">LAG", "/lag", plain),
    (">OLDEST UNREAD", "/lagSeconds", seconds),
    ("REASON", "/reason", plain),
    (">ATTEMPTS", "/attempts", plain),
    (">WAITING", "/waitingWorkers", plain),
    ("DETAIL", "", detail),
];

/// The parts of a partition's diagnosis that apply.
fn detail(row: &Value) -> String {
    const PARTS: &[Column] = &[
        ("retry at", "nextRetryAt", plain),
        ("held by", "leaseHolder", holder),
        ("until", "leaseExpiresAt", plain),
        ("operation", "operationId", plain),
        ("error:", "lastError", plain),
    ];
    let parts = PARTS.iter().filter(|(_, name, _)| !row[name].is_null());
    let parts: Vec<_> =
        parts.map(|(label, name, format)| format!("{label} {}", format(&row[name]))).collect();
    if parts.is_empty() { "-".into() } else { parts.join(", ") }
}

/// Prints stuck partitions first, and then the workers of each queue on standard error.
fn print_lag(output: Output, mut partitions: Vec<Value>) -> Result<bool, Failure> {
    let mut workers = Vec::new();
    if !output.is_json {
        workers.extend(partitions.iter().map(|row| {
            let waiting = count(number(&row["waitingWorkers"]), "waiting worker");
            let last = row["lastPopAt"].as_str().unwrap_or("unknown");
            format!("queue {:?}: {waiting}, last pop {last}", text(&row["queue"]))
        }));
        workers.dedup();
        partitions.sort_by_key(|row| (row["stuck"] != true, row["reason"] == "caught_up"));
    }
    print::list(output, "partitions", LAG, &partitions)?;
    workers.iter().for_each(|line| warn(line));
    Ok(true)
}

fn holder(holder: &Value) -> String {
    match (&holder["subject"], &holder["address"]) {
        (Value::Null, Value::Null) => plain(&holder["leaseId"]),
        (Value::Null, known) | (known, Value::Null) => plain(known),
        (subject, address) => format!("{} at {}", plain(subject), plain(address)),
    }
}

const FORMER: &[Column] = &[
    ("OLD NAME", "/consumerGroup", plain),
    ("RENAMED TO", "/renamedTo", plain),
    ("QUEUE", "/queue", |queue| if queue.is_null() { "(all)".into() } else { plain(queue) }),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List consumer groups with their lag in each queue.
    #[command(alias = "ls")]
    List {
        /// Only the groups of this queue.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
    },
    /// Show a group's lag in each partition, and what it is waiting for.
    ///
    /// It covers at most `limits.list_rows` partitions, and warns if there are more.
    #[command(
        alias = "show",
        after_help = "\
Examples:
  combctl groups lag billing --queue orders
  combctl groups lag --queue orders --partition alice"
    )]
    Lag {
        /// Consumer group. Without it, shows the total lag of every group.
        #[arg(value_parser = name)]
        group: Option<String>,
        /// Only this queue.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
        /// Only this partition of --queue, with a row for each group, or for the given one.
        #[arg(short, long, value_parser = name, requires = "queue")]
        partition: Option<String>,
    },
    #[command(flatten)]
    Control(controls::Command),
    /// Move a group's cursors, to skip messages or to receive them again.
    ///
    /// Ends the group's leases in the affected partitions.
    ///
    /// The preview covers at most `limits.list_rows` partitions, and warns if there are more.
    #[command(after_help = "\
Examples:
  combctl groups seek billing --queue orders --to-time 2h --dry-run
  combctl groups seek billing --queue orders --partition eu --to-offset 3")]
    Seek(Seek),
    /// Rename a group, with its cursors, contracts, evidence and dead letters.
    ///
    /// The old name is rejected until `groups free` frees it. Stop the consumers first, so that they can acknowledge
    /// the messages that they hold.
    #[command(after_help = "\
Example:
  combctl groups rename billing payments --queue orders")]
    Rename(Rename),
    /// List the reserved old names of renamed groups.
    Renamed {
        /// Only this old name.
        #[arg(value_parser = name)]
        group: Option<String>,
    },
    /// Free the old name of a renamed group, so that a new group can take it.
    Free {
        /// The old name.
        #[arg(value_parser = name)]
        group: String,
        /// Free it only in this queue, after a rename with --queue.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a group's cursors, registration and contracts.
    #[command(alias = "rm")]
    Delete {
        /// Consumer group.
        #[arg(value_parser = name)]
        group: String,
        /// Delete it only from this queue, instead of all queues.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
        /// Terminate open operations instead of failing.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Count each group's subscriptions to queues that do not exist yet, or no longer exist.
    Subscriptions(Selection),
    /// Delete such subscriptions. Registrations and cursors stay.
    ///
    /// A group without a subscription starts in a new queue at its next pop.
    #[command(
        group(ArgGroup::new("selection").args(["group", "unused_since"]).multiple(true).required(true)),
        after_help = "\
Example:
  combctl groups unsubscribe --unused-since 3d --dry-run"
    )]
    Unsubscribe {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// Consumer group.
    #[arg(value_parser = name)]
    group: String,
    /// Its new name.
    #[arg(value_parser = name)]
    new_name: String,
    /// Rename it only in this queue, instead of all queues.
    #[arg(short, long, value_parser = name)]
    queue: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::Lag { group, queue: Some(queue), partition: Some(partition) } => {
                let groups = partition_lag(client, queue, partition, group.as_deref())?;
                print::list(*output, "consumer groups", PARTITION_LAG, &groups)
            }
            Command::List { queue } | Command::Lag { group: None, queue, .. } => {
                let groups = matching(client, queue.as_deref(), None)?;
                if let Some(queue) = queue.as_ref().filter(|_| groups.is_empty()) {
                    queues::require(client, queue)?;
                }
                print::list(*output, "consumer groups", LIST, &groups)
            }
            Command::Lag { group: Some(group), queue, .. } => {
                print_lag(*output, lag(client, queue.as_deref(), group)?)
            }
            Command::Control(command) => command.run(session),
            Command::Seek(seek) => seek.run(session),
            Command::Rename(rename) => rename.run(session),
            Command::Renamed { group } => {
                print::list(*output, "reserved names", FORMER, &former_names(client, group.as_deref())?)
            }
            Command::Free { group, queue, confirm } => free(session, queue.as_deref(), group, *confirm),
            Command::Delete { group, queue, force, confirm } => {
                delete(session, queue.as_deref(), group, *force, *confirm)
            }
            Command::Subscriptions(selection) => selection.list(session),
            Command::Unsubscribe { selection, confirm } => selection.delete(session, *confirm),
        }
    }
}

pub(super) fn missing(queue: Option<&str>, group: &str) -> Failure {
    let place = queue.map(|queue| format!(" in queue {queue:?}")).unwrap_or_default();
    Failure::NotFound(format!("there is no consumer group {group:?}{place}; see `combctl groups list`"))
}

/// One row per group and queue.
pub(super) fn matching(
    client: &Client,
    queue: Option<&str>,
    group: Option<&str>,
) -> Result<Vec<Value>, Failure> {
    let mut groups: Vec<Value> = client.get(&Route::api(&["consumer-groups"]).optional("queue", &queue))?;
    groups.retain(|row| group.is_none_or(|group| row["name"] == group));
    groups.sort_by_cached_key(|row| [&row["name"], &row["queueName"]].map(plain));
    Ok(groups)
}

/// One row per partition.
fn lag(client: &Client, queue: Option<&str>, group: &str) -> Result<Vec<Value>, Failure> {
    // The daemon does not filter this route by queue, but the parameter keeps it from needing unrelated shards.
    let is_sharded = queue.is_some() && client.discover()?.is_some();
    let route = Route::api(&["consumer-groups", group]).optional("queue", &queue.filter(|_| is_sharded));
    let mut queues: serde_json::Map<String, Value> = client.get(&route)?;
    queues.retain(|name, _| queue.is_none_or(|queue| queue == name));
    if queues.is_empty() {
        return Err(missing(queue, group));
    }
    let renamed = [
        ("totalConsumed", "nextOffset"),
        ("offsetLag", "lag"),
        ("timeLagSeconds", "lagSeconds"),
        ("leaseActive", "leased"),
    ];
    let mut partitions = Vec::new();
    for (queue, detail) in queues.iter_mut().filter(|(_, detail)| detail.is_object()) {
        detail["queue"] = queue.as_str().into();
        for mut row in rows(&detail["partitions"]).iter().filter_map(Value::as_object).cloned() {
            row.retain(|name, _| !["workerId", "lastConsumedAt"].contains(&name.as_str()));
            for (old, new) in renamed {
                let value = row.remove(old).unwrap_or_default();
                row.insert(new.into(), value);
            }
            row.extend(
                ["queue", "waitingWorkers", "lastPopAt"].map(|name| (name.into(), detail[name].clone())),
            );
            partitions.push(row.into());
        }
    }
    Ok(partitions)
}

/// One row per group, with the fields of `lag`.
fn partition_lag(
    client: &Client,
    queue: &str,
    partition: &str,
    group: Option<&str>,
) -> Result<Vec<Value>, Failure> {
    let route = Route::api(&["console", "queue"]).with("queue", queue).with("partition", partition);
    let detail: Value = client.get(&route.optional("group", &group))?;
    let mut cursors = rows(&detail["cursors"]).to_vec();
    if detail["truncated"] == true {
        warn(&format!("only {} groups are listed; name a group to see its lag", cursors.len()));
    }
    for row in &mut cursors {
        let group = rows(&detail["groups"]).iter().find(|group| group["name"] == row["group"]);
        for name in ["waitingWorkers", "lastPopAt"] {
            row[name] = group.map(|group| group["status"][name].clone()).into();
        }
        row["nextOffset"] = row.as_object_mut().and_then(|row| row.remove("offset")).into();
        row["lagSeconds"] = number(&row["lagSeconds"]).into();
        row["queue"] = queue.into();
    }
    Ok(cursors)
}

/// The group's next offset by partition name.
pub(super) fn cursors(client: &Client, queue: &str, group: &str) -> Result<HashMap<String, u64>, Failure> {
    let cursor = |row: &Value| (text(&row["partition"]).to_owned(), number(&row["nextOffset"]));
    Ok(lag(client, Some(queue), group)?.iter().map(cursor).collect())
}

/// A group in one queue or in all, as a change to it finds it.
struct Affected {
    groups: Vec<Value>,
    contracts: Vec<Value>,
    route: Route,
    /// The queue, or the number of queues, in words.
    place: String,
}

impl Affected {
    /// `action` ends the route.
    fn find(
        client: &Client,
        queue: Option<&str>,
        group: &str,
        action: Option<&str>,
    ) -> Result<Affected, Failure> {
        let groups = matching(client, queue, Some(group))?;
        if groups.is_empty() {
            return Err(missing(queue, group));
        }
        let contracts = contracts::matching(client, queue, Some(group))?;
        let (mut path, place) = match queue {
            Some(queue) => (vec!["consumer-groups", group, "queues", queue], format!("queue {queue:?}")),
            None => (vec!["consumer-groups", group], count(groups.len() as u64, "queue")),
        };
        path.extend(action);
        Ok(Affected { groups, contracts, route: Route::api(&path), place })
    }

    /// What tells these groups from others with the name.
    fn identity(&self) -> Value {
        let groups = self.groups.iter().map(|row| json!([row["queueName"], row["subscriptionCreatedAt"]]));
        groups.chain(self.contracts.iter().map(|row| row["contract"].clone())).collect()
    }
}

impl Rename {
    fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (Rename { group, new_name, queue, confirm }, client) = (self, &session.client);
        let find = || Affected::find(client, queue.as_deref(), group, Some("rename"));
        let affected = find()?;
        let (seen, Affected { groups, contracts, route, place }) = (affected.identity(), affected);
        let plan = Plan {
            action: format!(
                "rename group {group:?} to {new_name:?} in {place}, with {}; its consumers must be stopped",
                count(contracts.len() as u64, "contract")
            ),
            details: preview(LIST, &groups, groups.len()),
            affected: json!({"groups": groups, "contracts": contracts}),
        };
        confirm.run(session, plan, || {
            confirm.recheck(&seen, || Ok(find()?.identity()))?;
            let response = client.post(&route, json!({"name": new_name}))?;
            let text = format!("Renamed group {group:?} to {new_name:?} in {place}.");
            session.report(&response, text)
        })
    }
}

fn former_names(client: &Client, group: Option<&str>) -> Result<Vec<Value>, Failure> {
    let response: Value =
        client.get(&Route::api(&["former-group-names"]).optional("consumerGroup", &group))?;
    if response["truncated"] == true {
        warn("more names are reserved than the daemon lists");
    }
    Ok(rows(&response["names"]).to_vec())
}

fn free(session: &Session, queue: Option<&str>, group: &str, confirm: Confirm) -> Result<bool, Failure> {
    let not_reserved =
        || Failure::NotFound(format!("found no such reservation of {group:?}; see `combctl groups renamed`"));
    let mut names = former_names(&session.client, Some(group))?;
    if names.is_empty() {
        return Err(not_reserved());
    }
    names.retain(|row| queue.is_none_or(|queue| row["queue"] == queue));
    if session.client.discover()?.is_some() {
        let is_reserved = |row: &&Value| {
            names.iter().any(|name| name["queue"].is_null() || name["queue"] == row["queueName"])
        };
        if let Some(row) = matching(&session.client, queue, Some(group))?.iter().find(is_reserved) {
            bail!(
                "the rename of group {group:?} has not reached all shards of queue {:?}; repeat it first",
                text(&row["queueName"])
            );
        }
    }
    let route = match queue {
        Some(queue) => Route::api(&["consumer-groups", group, "queues", queue, "former-name"]),
        None => Route::api(&["consumer-groups", group, "former-name"]),
    };
    let plan = Plan {
        action: format!(
            "free the name {group:?}, so that a consumer that still uses it can receive finished messages again"
        ),
        details: preview(FORMER, &names, names.len()),
        affected: json!({"names": names}),
    };
    confirm.run(session, plan, || match session.client.delete(&route)? {
        response if response["freed"] == 0 => Err(not_reserved()),
        response => session.report(&response, format!("Freed the name {group:?}.")),
    })
}

fn delete(
    session: &Session,
    queue: Option<&str>,
    group: &str,
    force: bool,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let client = &session.client;
    if let Some(queue) = queue {
        confirm.watch_route(client, &Route::api(&["consumer-groups", group, "queues", queue, "limits"]));
    }
    let affected = Affected::find(client, queue, group, None)?;
    let (seen, Affected { groups, contracts, route, place }) = (affected.identity(), affected);
    if groups.iter().any(|row| number(&row["waitingWorkers"]) > 0) {
        crate::output::warn(&format!(
            "group {group:?} has running workers, which register it again at once and can repeat all retained \
             messages; stop them before deleting it"
        ));
    } else if groups.iter().any(|row| number(&row["partitionCursors"]) > 0) {
        crate::output::warn(&format!(
            "group {group:?} loses its progress, so a group that takes its place can repeat all retained messages; \
             to keep the progress under another name, use `combctl groups rename`"
        ));
    }
    if let unfinished @ 1.. = groups.iter().map(|row| number(&row["totalLag"])).sum() {
        crate::output::warn(&format!(
            "group {group:?} has not finished {}; a worker that starts at new messages will skip them",
            count(unfinished, "message")
        ));
    }
    let plan = Plan {
        action: format!(
            "delete group {group:?} from {place}{}. Warning: a worker of this group that is still running, or returns, \
             handles all retained messages again, unless it is set to start at new messages",
            contracts::effect_of_deletion(&contracts, force)?
        ),
        details: preview(LIST, &groups, groups.len()),
        affected: json!({"groups": groups, "contracts": contracts}),
    };
    confirm.run(session, plan, || {
        confirm.recheck(&seen, || Ok(Affected::find(client, queue, group, None)?.identity()))?;
        session.report(
            &client.delete(&route.with("force", force))?,
            format!("Deleted group {group:?} from {place}."),
        )
    })
}
