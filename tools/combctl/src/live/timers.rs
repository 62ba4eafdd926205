//! `combctl timers`

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use comb_storage::format::timer::delayed_key;
use jiff::Timestamp;
use serde_json::{Value, json};
use uuid::Uuid;

use super::client::found;
use super::confirm::{Confirm, PREVIEW_ROWS, Plan, preview};
use super::deployment::shard_of;
use super::input::document::Document;
use super::input::{self, name};
use super::print::record;
use super::print::{self, Column, Paging, count, plain, rows, short, text};
use super::{Client, Route, Session};
use crate::arguments::headers::HeaderArgs;
use crate::failure::{Failure, bail};
use crate::output::warn;

pub(super) const OPERATIONS_PER_REQUEST: usize = 256;

const QUEUES: &[Column] = &[("QUEUE", "/queue", plain), (">TIMERS", "/timers", plain)];

const LIST: &[Column] = &[
    ("KEY", "/timerKey", plain),
    ("PARTITION", "/partition", plain),
    ("DUE", "/deliverAt", plain),
    ("TRANSACTION ID", "/txn", plain),
    ("LAST ERROR", "/lastError", short),
];

const SUMMARY: &[Column] = &[
    ("queue", "/queue", plain),
    ("key", "/timerKey", plain),
    ("partition", "/partition", plain),
    ("due", "/deliverAt", plain),
    ("transaction id", "/txn", plain),
    ("message id", "/messageId", plain),
    ("scheduled", "/updatedAt", plain),
    ("failed attempts", "/attempts", plain),
    ("last error", "/lastError", plain),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List a queue's pending timers, or the queues that have timers.
    #[command(alias = "ls")]
    List {
        /// Queue name. Without it, lists the queues.
        #[arg(value_parser = name)]
        queue: Option<String>,
        /// Only timers whose key starts with this text.
        #[arg(long, requires = "queue", value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show a timer with its payload.
    Show(Timer),
    /// Schedule a message. Replacing a timer needs confirmation.
    #[command(
        after_help = "Example:\n  combctl timers schedule reminders order-4711 '{\"order\": 4711}' --in 15m"
    )]
    Schedule(Schedule),
    /// Cancel a timer, or a delayed push.
    ///
    /// It exits with 3 if the timer has fired. Like `purge`, it acts on the previewed key even if that was
    /// rescheduled since.
    #[command(
        aliases = ["delete", "rm"],
        after_help = "Examples:\n  combctl timers cancel reminders order-4711\n  combctl timers cancel reminders --id remind-4711"
    )]
    Cancel {
        /// The queue that receives the message.
        #[arg(value_parser = name)]
        queue: String,
        /// Timer key.
        #[arg(required_unless_present = "id", value_parser = name)]
        key: Option<String>,
        /// Transaction id of a delayed push, instead of a key.
        #[arg(long, alias = "transaction-id", conflicts_with = "key", value_parser = name)]
        id: Option<String>,
        /// Partition of the delayed push, if several have its id.
        #[arg(short, long, conflicts_with = "key", value_parser = name)]
        partition: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Cancel a queue's timers.
    Purge {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        /// Only timers whose key starts with this text.
        #[arg(long, value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Timer {
    /// The queue that receives the message.
    #[arg(value_parser = name)]
    queue: String,
    /// Timer key.
    #[arg(value_parser = name)]
    key: String,
}

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    #[command(flatten)]
    timer: Timer,
    #[command(flatten)]
    payload: Document,
    #[command(flatten)]
    headers: HeaderArgs,
    /// Fire after this delay.
    #[arg(long = "in", alias = "delay", value_name = "DURATION", required_unless_present = "at", value_parser = input::duration)]
    delay: Option<Duration>,
    /// Fire at this time, by this machine's clock.
    #[arg(long, value_name = "TIME", conflicts_with = "delay", value_parser = input::future_time)]
    at: Option<Timestamp>,
    /// Partition name.
    #[arg(short, long, default_value = "Default", value_parser = name)]
    partition: String,
    /// Transaction id of the message [default: a new UUID]
    #[arg(long, alias = "id", value_name = "ID", value_parser = name)]
    transaction_id: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

/// A `delayMs`, rounded up.
pub(super) fn millis(delay: Duration) -> i64 {
    i64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        match self {
            Command::List { queue: None, paging, .. } => record::list(
                session,
                Route::api(&["resources", "timers"]),
                "queues with timers",
                QUEUES,
                paging,
            ),
            Command::List { queue: Some(queue), prefix, paging } => record::list(
                session,
                Route::api(&["timers", queue]).optional("prefix", prefix),
                "timers",
                LIST,
                paging,
            ),
            Command::Show(timer) => {
                let timer = timer.get(&session.client)?;
                let payload =
                    STANDARD.decode(text(&timer["payload"])).ok().filter(|_| timer["encrypted"] != true);
                let payload = payload.map_or("The payload is encrypted.".into(), |bytes| {
                    print::one_line(&String::from_utf8_lossy(&bytes))
                });
                print::result(session.output, &timer, &[print::summary(SUMMARY, &timer), payload])
            }
            Command::Schedule(schedule) => schedule.run(session),
            Command::Cancel { queue, id: Some(id), partition, confirm, .. } => {
                withdraw(session, queue, id, partition.as_deref(), *confirm)
            }
            Command::Cancel { queue, key, confirm, .. } => {
                let timer = Timer { queue: queue.clone(), key: key.clone().unwrap_or_default() };
                confirm.watch_route(&session.client, &timer.route());
                confirm.run(session, timer.plan("cancel", Some(timer.get(&session.client)?)), || {
                    let response = session.client.delete(&timer.route())?;
                    if response["ok"] != true {
                        return Err(timer.missing());
                    }
                    session.report(&response, format!("Cancelled {}.", timer.describe()))
                })
            }
            Command::Purge { queue, prefix, confirm } => purge(session, queue, prefix, *confirm),
        }
    }
}

impl Timer {
    fn describe(&self) -> String {
        format!("timer {:?} of queue {:?}", self.key, self.queue)
    }

    fn route(&self) -> Route {
        Route::api(&["timers", &self.queue, &self.key])
    }

    fn missing(&self) -> Failure {
        Failure::NotFound(format!(
            "there is no {}; it may have fired, or be a delayed message, which has an id instead of a key. See `combctl timers list`",
            self.describe()
        ))
    }

    fn get(&self, client: &Client) -> Result<Value, Failure> {
        let timer: Value = client.get(&self.route())?;
        if timer["found"] == true { Ok(timer) } else { Err(self.missing()) }
    }

    fn plan(&self, verb: &str, current: Option<Value>) -> Plan {
        Plan {
            action: format!("{verb} {}", self.describe()),
            details: print::table(LIST, current.as_slice()),
            affected: json!({"timer": current}),
        }
    }
}

impl Schedule {
    fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (timer, payload) = (&self.timer, self.payload.read()?);
        let current = found(timer.get(&session.client))?;
        let confirm = self.confirm.only_if(current.is_some());
        let seen = current.as_ref().map(|timer| timer["messageId"].clone());
        confirm.run(
            session,
            timer.plan(if current.is_some() { "replace" } else { "schedule" }, current),
            || {
                confirm.recheck(&seen, || {
                    Ok(found(timer.get(&session.client))?.map(|mut it| it["messageId"].take()))
                })?;
                let until = |at: Timestamp| Duration::try_from(at.duration_since(Timestamp::now())).ok();
                let delay = self.delay.or(self.at.and_then(until)).unwrap_or_default();
                let operation = json!({
                    "op": "schedule",
                    "queue": timer.queue,
                    "timerKey": timer.key,
                    "partition": self.partition,
                    "delayMs": millis(delay),
                    "txn": self.transaction_id.clone().unwrap_or_else(|| Uuid::now_v7().to_string()),
                    "payload": STANDARD.encode(payload),
                });
                let result =
                    &apply(&session.client, json!([self.headers.added_to(operation)]))?["results"][0];
                let description =
                    format!("Scheduled {} for {}.", timer.describe(), text(&result["deliverAt"]));
                session.report(result, description)
            },
        )
    }
}

fn apply(client: &Client, operations: Value) -> Result<Value, Failure> {
    client.post(&Route::api(&["timers"]), json!({"operations": operations}))
}

/// The timers of a queue whose keys start with a prefix.
fn each(client: &Client, queue: &str, prefix: &str) -> impl Iterator<Item = Result<Value, Failure>> {
    record::each(
        client,
        Route::api(&["timers", queue]).optional("prefix", &Some(prefix).filter(|it| !it.is_empty())),
    )
}

/// Cancels a delayed push.
fn withdraw(
    session: &Session,
    queue: &str,
    id: &str,
    partition: Option<&str>,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let message = format!("delayed message {id:?} of queue {queue:?}");
    let missing = || {
        Failure::NotFound(format!(
            "there is no {message}; it may have fired, or be a timer, which is cancelled by its key. See `combctl timers list`"
        ))
    };
    let (prefix, responding) = (delayed_key(id, None), session.client.skipping());
    let is_elsewhere = |timer: &Value| partition.is_some_and(|name| timer["partition"] != name);
    let matching = each(&responding, queue, &prefix).filter(|timer| !timer.as_ref().is_ok_and(is_elsewhere));
    let pending: Vec<Value> = matching.take(2).collect::<Result<_, _>>()?;
    let skipped = responding.skipped();
    let timer = match pending.as_slice() {
        [] => {
            return Err(skipped.map_or_else(missing, |it| it.note(format!("no other shard has a {message}"))));
        }
        [timer] => {
            if let Some(skipped) = skipped.filter(|_| partition.is_none()) {
                warn(&format!(
                    "{skipped}; a message with the same id in one of its partitions is not cancelled"
                ));
            }
            timer
        }
        [first, second, ..] => {
            bail!(
                "several partitions have a {message}, such as {} and {}; choose one with --partition",
                first["partition"],
                second["partition"]
            );
        }
    };
    let plan = Plan {
        action: format!("cancel {message}"),
        details: print::table(LIST, &pending),
        affected: json!({"timer": timer}),
    };
    confirm.run(session, plan, || {
        let operation = json!({"op": "withdraw", "queue": queue, "txn": id, "partition": timer["partition"]});
        let result = &apply(&session.client.of(timer), json!([operation]))?["results"][0];
        if result["ok"] != true {
            return Err(missing());
        }
        session.report(result, format!("Cancelled {message}."))
    })
}

fn purge(session: &Session, queue: &str, prefix: &Option<String>, confirm: Confirm) -> Result<bool, Failure> {
    let (mut keys, mut sample, mut seen) = (Vec::new(), Vec::new(), HashMap::new());
    let pending = || each(&session.client, queue, prefix.as_deref().unwrap_or_default());
    for timer in pending() {
        let timer = timer?;
        seen.insert(text(&timer["timerKey"]).to_owned(), text(&timer["messageId"]).to_owned());
        keys.push((shard_of(&timer), text(&timer["timerKey"]).to_owned()));
        sample.extend((sample.len() < PREVIEW_ROWS).then_some(timer));
    }
    let total = keys.len() as u64;
    let plan = Plan {
        action: format!("cancel {} of queue {queue:?}", count(total, "timer")),
        details: preview(LIST, &sample, keys.len()),
        affected: json!({"timers": total, "sample": sample}),
    };
    let confirm = confirm.only_if(total > 0);
    confirm.run(session, plan, || {
        // Timers may fire and be added during the prompt, but a listed one must not have been replaced.
        let is_replaced =
            |timer: Value| seen.get(text(&timer["timerKey"])).is_some_and(|id| timer["messageId"] != *id);
        confirm.recheck(&false, || pending().try_fold(false, |any, timer| Ok(is_replaced(timer?) || any)))?;
        let mut cancelled = 0;
        for (client, batch) in session.client.batches(keys, OPERATIONS_PER_REQUEST) {
            let operations = batch.iter().map(|key| json!({"op": "cancel", "queue": queue, "timerKey": key}));
            let response = apply(&client, operations.collect())
                .map_err(|failure| failure.note(format!("{cancelled} of {total} timers are cancelled")))?;
            cancelled +=
                rows(&response["results"]).iter().filter(|result| result["ok"] == true).count() as u64;
        }
        let description = match total - cancelled {
            0 => format!("Cancelled {}.", count(cancelled, "timer")),
            absent => {
                format!("Cancelled {}; {absent} may have fired after the preview.", count(cancelled, "timer"))
            }
        };
        session.report(&json!({"cancelled": cancelled, "absent": total - cancelled}), description)
    })
}
