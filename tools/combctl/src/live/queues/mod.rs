//! `combctl queues`

pub(crate) mod inventory;

use clap::Subcommand;
use serde_json::{Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan, preview};
use super::input::edits::{self, Edits};
use super::input::name;
use super::print::{self, Column, count, number, plain, rows, size, text};
use super::{Client, Route, Session, contracts, groups, schedules};
use crate::failure::{Failure, bail};
use crate::output::warn;

const LIST: &[Column] = &[
    ("QUEUE", "/name", plain),
    (">PARTITIONS", "/partitions", plain),
    (">MESSAGES", "/messages/total", plain),
    (">PENDING", "/messages/pending", plain),
    (">LEASED", "/messages/processing", plain),
    (">DEAD LETTERS", "/messages/deadLetter", plain),
    (">SIZE", "/retainedBytes", size),
    (">CONSUMED", "/consumedBytes", size),
    (">EVIDENCE", "/evidenceBytes", size),
];

const SUMMARY: &[Column] = &[
    ("queue", "/name", plain),
    ("created", "/createdAt", plain),
    ("messages", "/totals/total", plain),
    ("pending", "/totals/pending", plain),
    ("leased", "/totals/processing", plain),
    ("dead letters", "/totals/deadLetter", plain),
    ("size", "/retainedBytes", size),
    ("size consumed", "/consumedBytes", size),
    ("size of dead letters", "/deadLetterBytes", size),
    ("evidence", "/evidenceBytes", size),
];

const PARTITIONS: &[Column] = &[
    ("PARTITION", "/name", plain),
    (">MESSAGES", "/stats/total", plain),
    (">PENDING", "/stats/pending", plain),
    (">LEASED", "/stats/processing", plain),
    ("OLDEST", "/oldestMessage", plain),
    ("NEWEST", "/newestMessage", plain),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List queues with their backlog and size.
    #[command(alias = "ls")]
    List {
        /// Only queues in this namespace.
        #[arg(long, value_parser = name)]
        namespace: Option<String>,
    },
    /// Show a queue's counts, the options that are in force, and its partitions.
    ///
    /// With --json, `options` has the options as they were set, and `effectiveOptions` those in force.
    ///
    /// It covers at most `limits.list_rows` partitions, and warns if there are more.
    Show {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        /// List more than the first 20 partitions.
        #[arg(long)]
        all: bool,
    },
    /// Create a queue or change its options.
    ///
    /// Other options keep their values. Changing the retention of a queue that has messages needs
    /// confirmation, as does --replace.
    ///
    /// With shards, `maxBacklog` is a total that is divided evenly; one that is too small to divide is rejected.
    #[command(
        alias = "create",
        after_help = "\
Examples:
  combctl queues configure orders leaseTime=30s retryBackoff.maxMs=5m maxBacklog.bytes=1GiB
  combctl queues show orders --json | combctl queues configure orders-copy --file -"
    )]
    Configure {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        #[command(flatten)]
        edits: Edits,
        /// Reset all other options to their defaults. A namespace and task that come from the name are kept.
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a queue with its messages, dead letters, cursors, contracts, timers and schedules.
    #[command(alias = "rm")]
    Delete {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        /// Terminate open operations instead of failing.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete one partition with its messages, dead letters, timers and traces.
    ///
    /// Deduplication and evidence stay. To remove the data from disk too, run `combctl compact --erase` afterwards.
    DeletePartition {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        /// Partition name.
        #[arg(value_parser = name)]
        partition: String,
        /// Terminate open operations, and skip messages without evidence, instead of failing.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        match self {
            Command::List { namespace } => {
                let response: Value = session.client.get(&Route::api(&["resources", "queues"]))?;
                let mut queues = rows(&response["queues"]).to_vec();
                queues.retain(|queue| {
                    namespace.as_ref().is_none_or(|namespace| queue["namespace"] == *namespace)
                });
                queues.sort_by(|a, b| text(&a["name"]).cmp(text(&b["name"])));
                let printed = print::list(session.output, "queues", LIST, &queues);
                queues.iter().filter_map(|queue| queue["warning"].as_str()).for_each(warn);
                printed
            }
            Command::Show { queue, all } => {
                let queue = get(&session.client, queue)?;
                let partitions = rows(&queue["partitions"]);
                let partitions = if *all {
                    print::table(PARTITIONS, partitions)
                } else {
                    preview(PARTITIONS, partitions, partitions.len())
                };
                let parts = [print::summary(SUMMARY, &queue), in_force(&queue), partitions];
                print::result(session.output, &queue, &parts)
            }
            Command::Configure { queue, edits, replace, confirm } => {
                configure(session, queue, edits, *replace, *confirm)
            }
            Command::Delete { queue, force, confirm } => delete(session, queue, *force, *confirm),
            Command::DeletePartition { queue, partition, force, confirm } => {
                delete_partition(session, queue, partition, *force, *confirm)
            }
        }
    }
}

/// A line for each option, or for each field of one.
fn in_force(queue: &Value) -> String {
    let mut lines = Vec::new();
    for (name, option) in queue["effectiveOptions"].as_object().into_iter().flatten() {
        let note = match option["note"].as_str() {
            Some(_) if option["applies"] == false => format!(" (no effect: {})", plain(&option["note"])),
            Some(_) => format!(" ({})", plain(&option["note"])),
            None => String::new(),
        };
        let option = json!({name: option["value"]});
        lines.extend(print::flatten(&option).into_iter().map(|(key, value)| (key, plain(value) + &note)));
    }
    crate::output::table::pairs(lines)
}

pub(super) fn missing(queue: &str) -> Failure {
    Failure::NotFound(format!("there is no queue {queue:?}; see `combctl queues list`"))
}

fn route(queue: &str) -> Route {
    Route::api(&["resources", "queues", queue])
}

pub(super) fn get(client: &Client, queue: &str) -> Result<Value, Failure> {
    found(client.get(&route(queue)))?.ok_or_else(|| missing(queue))
}

/// Fails if the queue does not exist, so that a typo is not mistaken for an empty result.
pub(super) fn require(client: &Client, queue: &str) -> Result<(), Failure> {
    let response: Value = client.get(&Route::api(&["status", "queues"]).with("queue", queue))?;
    if rows(&response["queues"]).is_empty() { Err(missing(queue)) } else { Ok(()) }
}

pub(super) fn preview_route() -> Route {
    Route::api(&["configure", "preview"])
}

/// The options that the daemon shows only while they are in use, with the values that their absence stands for.
pub(super) fn optional_options() -> [(&'static str, Value); 7] {
    [
        ("completedRetentionBytes", 0.into()),
        ("retryBackoff", false.into()),
        ("maxBacklog", false.into()),
        ("partitionIdleSeconds", "30d".into()),
        ("autoPartitions", 0.into()),
        ("windowBufferMax", 0.into()),
        ("retryDelayEnforced", false.into()),
    ]
}

/// Warns about each option that `defaults` turn on and `options` lack, because an export omits the options that are off.
pub(super) fn inherited_options(options: &Value, defaults: &Value) -> impl Iterator<Item = String> {
    // A `retryDelay` in a file is enforced unless the file says otherwise.
    let is_set = |key: &str| {
        !options[key].is_null() || (key == "retryDelayEnforced" && !options["retryDelay"].is_null())
    };
    let unset = optional_options().into_iter().filter(move |(key, _)| !is_set(key));
    unset.filter(|(key, off)| !defaults[key].is_null() && defaults[key] != *off).map(|(key, off)| {
        format!(
            "new queues get {key} = {} from the daemon's queues.defaults unless the file sets it; if they had no such option \
             where the file was exported, add {key} = {off}",
            defaults[key]
        )
    })
}

/// Adds the labels that a push infers from the dotted name, unless the queue has others. Resetting them would hide the
/// queue from pops by namespace or task.
pub(super) fn keep_inferred_labels(queue: &str, current: &Value, options: &mut Value) {
    for (label, inferred) in ["namespace", "task"].into_iter().zip(queue.split('.')) {
        if options.get(label).is_none() && (current.is_null() || current[label] == inferred) {
            options[label] = inferred.into();
        }
    }
}

/// Describes each option of a preview that a policy overrides.
fn overridden(preview: &Value) -> impl Iterator<Item = String> {
    rows(&preview["ignored"])
        .iter()
        .map(text)
        .map(|key| format!("{key} is forced by policy {}", preview["forced"][key]))
}

pub(super) fn changes_retention(changes: &[Value]) -> bool {
    let mut keys = changes.iter().map(|change| text(&change["key"]));
    keys.any(|key| key.to_lowercase().contains("retention") || key == "maxWaitTimeSeconds")
}

fn configure(
    session: &Session,
    queue: &str,
    edits: &Edits,
    replace: bool,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let file = edits.file("options")?.unwrap_or_default();
    confirm.watch(&session.client, || session.client.query(&preview_route(), &json!({"queue": queue})));
    let current = found(get(&session.client, queue))?.unwrap_or_default();
    let (old, is_new) = (&current["options"], current.is_null());
    let mut options = edits.apply(file, if replace { &Value::Null } else { old });
    if replace && !is_new {
        keep_inferred_labels(queue, old, &mut options);
    }
    let body = json!({"queue": queue, "options": options, "mode": if replace { "replace" } else { "merge" }});
    let checked: Value = session.client.query(&preview_route(), &body)?;
    if is_new {
        edits.check_name("queue", queue, &checked["options"])?;
    }
    if let Some(cause) = overridden(&checked).next() {
        bail!("{cause}; leave it out, or ask an admin to change the policy; nothing was changed");
    }
    if confirm.is_dry_run() {
        rows(&checked["warnings"]).iter().map(text).for_each(warn);
    }
    let changes = rows(&checked["changes"]);
    let messages = number(&current["totals"]["total"]);
    let may_expire = messages > 0 && changes_retention(changes);
    let plan = Plan {
        action: match (is_new, may_expire) {
            (true, _) => format!("create queue {queue:?}"),
            (_, true) => format!(
                "change the retention of queue {queue:?} with {}{}",
                count(messages, "message"),
                edits::expiry(&checked["expiring"])
            ),
            (_, false) => format!("set {} of queue {queue:?}", count(changes.len() as u64, "option")),
        },
        details: edits::table(changes),
        affected: json!({"queue": queue, "changes": changes, "expiring": checked["expiring"]}),
    };
    confirm.only_if(may_expire || (replace && !is_new && !changes.is_empty())).run(session, plan, || {
        let response = session.client.post(&Route::api(&["configure"]), body)?;
        // The daemon accepts null for any name, even a misspelled one.
        for (key, value) in options.as_object().into_iter().flatten() {
            if value.is_null() && old.get(key).or(response["options"].get(key)).is_none() {
                warn(&format!("{key:?} was not set, or is not an option"));
            }
        }
        let parts = match edits::differences(old, &response["options"]) {
            _ if is_new => vec![format!("Created queue {queue:?}.")],
            changes if changes.is_empty() => vec![format!("Queue {queue:?} is unchanged.")],
            changes => vec![format!("Updated queue {queue:?}."), edits::table(&changes)],
        };
        print::result(session.output, &response, &parts)
    })
}

fn delete(session: &Session, queue: &str, force: bool, confirm: Confirm) -> Result<bool, Failure> {
    let client = &session.client;
    confirm.watch_route(client, &route(queue));
    let contracts = contracts::matching(client, Some(queue), None);
    let timers: Option<Value> = client.get(&Route::api(&["timers", queue]).with("limit", 1)).ok();
    let has_timers = timers.is_some_and(|page| !rows(&page["rows"]).is_empty());
    // Deleting a queue is the remedy for its lost partitions, so the preview must not depend on reading them.
    let (current, groups) =
        match get(client, queue).and_then(|it| Ok((it, groups::matching(client, Some(queue), None)?))) {
            Err(Failure::Unavailable { text: cause, .. }) if contracts.is_ok() => {
                warn(&format!("cannot count what the queue holds: {cause}"));
                (Value::Null, Vec::new())
            }
            // A timer creates its queue only when it fires.
            Err(Failure::NotFound(_)) if has_timers => (json!({"name": queue}), Vec::new()),
            read => read?,
        };
    let contracts = contracts?;
    let counted = |total: &str, noun: &str| match current.is_null() {
        true => format!("an unknown number of {noun}s"),
        false => count(number(&current["totals"][total]), noun),
    };
    let recurring = schedules::all(&session.client, Some(queue))?;
    let with_schedules = match recurring.len() as u64 {
        0 => String::new(),
        total => format!(", {}", count(total, "schedule")),
    };
    let with_timers = if has_timers { ", its pending timers" } else { "" };
    // After the deletion, the daemon reports the same.
    if confirm.previews() {
        warn_about_recreation(client, queue)?;
    }
    let plan = Plan {
        action: format!(
            "delete queue {queue:?} with {}{with_timers}{with_schedules} and {}{}",
            counted("total", "message"),
            counted("deadLetter", "dead letter"),
            contracts::effect_of_deletion(&contracts, force)?
        ),
        details: print::sections(&[
            if current.is_null() { String::new() } else { print::summary(SUMMARY, &current) },
            preview(groups::LIST, &groups, groups.len()),
            preview(schedules::LIST, &recurring, recurring.len()),
        ]),
        affected: json!({
            "queue": queue, "messages": current["totals"], "groups": groups, "contracts": contracts, "schedules": recurring,
        }),
    };
    confirm.delete(session, plan, &route(queue).with("force", force), format!("Deleted queue {queue:?}."))
}

fn delete_partition(
    session: &Session,
    queue: &str,
    name: &str,
    force: bool,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let route = Route::api(&["resources", "queues", queue, "partitions", name]);
    confirm.watch_route(&session.client, &route);
    let current: Value = session.client.get(&route)?;
    if current["existed"] == false {
        return Err(Failure::NotFound(format!(
            "queue {queue:?} has no partition {name:?}; see `combctl queues show`"
        )));
    }
    let describe = |found: &Value| {
        let kinds = [
            ("messages", "message"),
            ("deadLetters", "dead letter"),
            ("timers", "timer"),
            ("traces", "trace"),
        ];
        let counts = kinds.map(|(key, noun)| count(number(&found[key]), noun));
        format!("partition {name:?} of queue {queue:?} with {}", counts.join(", "))
    };
    let (open, unproven) = (number(&current["openOperations"]), number(&current["unprovenMessages"]));
    let work =
        format!("{} and {} without evidence", count(open, "open operation"), count(unproven, "message"));
    let ending = match open + unproven {
        0 => String::new(),
        _ if force => format!(", and terminate {work}"),
        _ => {
            bail!("the partition has {work}; let its consumers finish, or add --force");
        }
    };
    let details = rows(&current["warnings"]).iter().map(text).collect();
    let plan = Plan { action: format!("delete {}{ending}", describe(&current)), details, affected: current };
    confirm.run(session, plan, || {
        let response = session.client.delete(&route.with("force", force))?;
        if let open @ 1.. = number(&response["openOperations"]) {
            warn(&format!(
                "terminated {}; an attempt may still have had its effect, so check `combctl operations list --verdict indeterminate`",
                count(open, "open operation")
            ));
        }
        session.report(&response, format!("Deleted {}.", describe(&response)))
    })
}

fn warn_about_recreation(client: &Client, queue: &str) -> Result<(), Failure> {
    const EFFECT: &str =
        "will create the queue again, without its contracts and its options other than encryption";
    let page: Option<Value> = client.get(&Route::api(&["streams"]).with("limit", print::PAGE_ROWS)).ok();
    for stream in page.iter().flat_map(|page| rows(&page["streams"])) {
        if stream["sourceQueue"] == queue || stream["sinkQueue"] == queue {
            warn(&format!("the stream {} {EFFECT}; stop its runners first", stream["name"]));
        }
    }
    Ok(())
}
