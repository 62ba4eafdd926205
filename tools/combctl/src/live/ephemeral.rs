//! `combctl ephemeral`

use std::time::Duration;

use clap::{Args, Subcommand};
use comb_broker::config::parse;
use serde_json::{Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan, preview};
use super::input::document::Document;
use super::input::edits::{self, Edits};
use super::input::name;
use super::print::record;
use super::print::{self, Column, Paging, count, number, plain, rows, size};
use super::{Route, Session};
use crate::arguments::headers::HeaderArgs;
use crate::export::with_raw;
use crate::failure::{Failure, failure};

const LIST: &[Column] = &[
    ("QUEUE", "/queue", plain),
    ("TIER", "/tier", plain),
    (">MESSAGES", "/depth", plain),
    (">SIZE", "/bytes", size),
    (">PARTITIONS", "/partitions", plain),
    (">GROUPS", "/groups", plain),
];

const SUMMARY: &[Column] = &[
    ("queue", "/queue", plain),
    ("tier", "/tier", plain),
    ("messages", "/depth", plain),
    ("size", "/bytes", size),
    ("dropped when full", "/drops/bounds", plain),
    ("dropped by age", "/drops/ttl", plain),
    ("dropped after retries", "/drops/retry", plain),
];

const GROUPS: &[Column] = &[
    ("GROUP", "/group", plain),
    (">PENDING", "/pending", plain),
    (">LEASED", "/leased", plain),
    (">SKIPPED", "/skipped", plain),
];

const PARTITIONS: &[Column] =
    &[("PARTITION", "/partition", plain), (">PENDING", "/pending", plain), (">SIZE", "/bytes", size)];

/// The options that accept a unit, with the unit of a duration.
const QUANTITIES: [(&str, Option<Duration>); 5] = [
    ("/maxBytes", None),
    ("/ttlSeconds", Some(Duration::from_secs(1))),
    ("/leaseSeconds", Some(Duration::from_secs(1))),
    ("/subscriptionIdleSeconds", Some(Duration::from_secs(1))),
    ("/windowBuffer/ms", Some(Duration::from_millis(1))),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List ephemeral queues with their size.
    #[command(alias = "ls")]
    List {
        /// Only queues whose name starts with this text.
        #[arg(long, value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show a queue's counts, options, groups and partitions.
    Show(Queue),
    /// Declare a queue or change its options.
    ///
    /// Other options keep their values. Changing the limits of a queue that has messages needs confirmation.
    #[command(
        alias = "create",
        after_help = "Example:\n  combctl ephemeral configure presence ttlSeconds=1m policy=dropOldest"
    )]
    Configure {
        #[command(flatten)]
        queue: Queue,
        #[command(flatten)]
        edits: Edits,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Push one message.
    Push {
        #[command(flatten)]
        queue: Queue,
        #[command(flatten)]
        payload: Document,
        #[command(flatten)]
        headers: HeaderArgs,
        /// Partition name.
        #[arg(short, long, default_value = "Default", value_parser = name)]
        partition: String,
    },
    /// Drop a queue's messages, and keep its options.
    #[command(alias = "purge")]
    Reset(Removal),
    /// Delete a queue with its messages and options.
    #[command(alias = "rm")]
    Delete(Removal),
    /// Delete a consumer group, and free the messages that only it still needs.
    Unsubscribe {
        #[command(flatten)]
        queue: Queue,
        /// Name of the consumer group.
        #[arg(value_parser = name)]
        group: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Queue {
    /// Name of the ephemeral queue.
    #[arg(value_name = "QUEUE", value_parser = name)]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct Removal {
    #[command(flatten)]
    queue: Queue,
    #[command(flatten)]
    confirm: Confirm,
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let client = &session.client;
        match self {
            Command::List { prefix, paging } => {
                let route = Route::api(&["ephemeral", "queues"]).optional("prefix", prefix);
                record::list(session, route, "ephemeral queues", LIST, paging)
            }
            Command::Show(queue) => queue.show(session),
            Command::Configure { queue, edits, confirm } => queue.configure(session, edits, *confirm),
            Command::Push { queue: Queue { name }, payload, headers, partition } => {
                let message = headers.added_to(json!({"headers": null}));
                let messages = format!("[{}]", with_raw(&message, "payload", &payload.read()?));
                let body = with_raw(&json!({"queue": name, "partition": partition}), "messages", &messages);
                let response = client.post(&Route::api(&["ephemeral", "push"]), body)?;
                session.report(&response, format!("Pushed 1 message to ephemeral queue {name:?}."))
            }
            Command::Reset(Removal { queue, confirm }) => {
                confirm.run(session, queue.plan(session, "reset", *confirm)?, || {
                    let response =
                        client.post(&Route::api(&["ephemeral", "reset"]), json!({"queue": queue.name}))?;
                    session.report(
                        &response,
                        format!("Dropped {}.", count(number(&response["dropped"]), "message")),
                    )
                })
            }
            Command::Unsubscribe { queue, group, confirm } => queue.unsubscribe(session, group, *confirm),
            Command::Delete(Removal { queue, confirm }) => confirm.delete(
                session,
                queue.plan(session, "delete", *confirm)?,
                &Route::api(&["ephemeral", "queue", &queue.name]),
                format!("Deleted ephemeral queue {:?}.", queue.name),
            ),
        }
    }
}

impl Queue {
    fn get(&self, session: &Session) -> Result<Value, Failure> {
        // A name sorts before all others that start with it.
        let route = Route::api(&["ephemeral", "queues"]).with("prefix", &self.name).with("limit", 1);
        let response: Value = session.client.get(&route)?;
        rows(&response["queues"]).iter().find(|row| row["queue"] == self.name).cloned().ok_or_else(|| {
            Failure::NotFound(format!(
                "there is no ephemeral queue {:?}; see `combctl ephemeral list`",
                self.name
            ))
        })
    }

    fn plan(&self, session: &Session, verb: &str, confirm: Confirm) -> Result<Plan, Failure> {
        confirm.watch_route(&session.client, &Route::api(&["ephemeral", "queues", &self.name, "depth"]));
        let queue = self.get(session)?;
        Ok(Plan {
            action: format!(
                "{verb} ephemeral queue {:?} and drop {}",
                self.name,
                count(number(&queue["depth"]), "message")
            ),
            details: print::summary(SUMMARY, &queue),
            affected: queue,
        })
    }

    fn unsubscribe(&self, session: &Session, group: &str, confirm: Confirm) -> Result<bool, Failure> {
        let name = &self.name;
        let depth: Value =
            session.client.get(&Route::api(&["ephemeral", "queues", name, "depth"]).with("limit", 1))?;
        let row = rows(&depth["groups"]).iter().find(|row| row["group"] == group).ok_or_else(|| {
            Failure::NotFound(format!(
                "ephemeral queue {name:?} has no group {group:?}; see `combctl ephemeral show`"
            ))
        })?;
        let plan = Plan {
            action: format!("delete group {group:?} of ephemeral queue {name:?}"),
            details: print::table(GROUPS, std::slice::from_ref(row)),
            affected: row.clone(),
        };
        let route = Route::api(&["ephemeral", "queue", name, "groups", group]);
        confirm.delete(session, plan, &route, format!("Deleted group {group:?}."))
    }

    fn show(&self, session: &Session) -> Result<bool, Failure> {
        let mut queue = self.get(session)?;
        let route = Route::api(&["ephemeral", "queues", &self.name, "depth"]);
        queue["groups"] = session.client.get::<Value>(&route.with("limit", 1))?["groups"].clone();
        let partitions = record::all(&session.client, route)?;
        let parts = [
            print::summary(SUMMARY, &queue),
            print::fields(&queue["options"]),
            print::table(GROUPS, rows(&queue["groups"])),
            preview(PARTITIONS, &partitions, partitions.len()),
        ];
        queue["partitions"] = partitions.into();
        print::result(session.output, &queue, &parts)
    }

    fn configure(&self, session: &Session, edits: &Edits, confirm: Confirm) -> Result<bool, Failure> {
        let current = found(self.get(session))?.unwrap_or_default();
        let old = &current["options"];
        // The route replaces all options, and takes only plain numbers.
        let mut options = old.as_object().cloned().unwrap_or_default();
        options.extend(edits.file("options")?.unwrap_or_default());
        let mut options = edits.apply(options, old);
        for (pointer, unit) in QUANTITIES {
            if let Some(value) = options.pointer_mut(pointer)
                && let Some(text) = value.as_str()
            {
                let parsed = unit.map_or_else(|| parse::size(text), |unit| parse::duration_in(text, unit));
                *value =
                    parsed.map_err(|error| failure!("{}: {error}", pointer.trim_start_matches('/')))?.into();
            }
        }
        let body = json!({"queue": self.name, "options": options});
        let mut checked: Value =
            session.client.query(&Route::api(&["ephemeral", "configure", "preview"]), &body)?;
        let options = checked["options"].take();
        if current.is_null() {
            edits.check_name("queue", &self.name, &options)?;
        }
        let is_limit_changed = ["maxBytes", "maxLength", "policy", "ttlSeconds", "subscriptionIdleSeconds"]
            .iter()
            .any(|key| old[key] != options[key]);
        let may_drop = is_limit_changed && number(&current["depth"]) > 0;
        let changes = edits::differences(old, &options);
        let consequence = if may_drop { ", which can drop its messages" } else { "" };
        let plan = Plan {
            action: format!("configure ephemeral queue {:?}{consequence}", self.name),
            details: edits::table(&changes),
            affected: json!({"queue": self.name, "changes": changes}),
        };
        confirm.only_if(may_drop).run(session, plan, || {
            let response = session.client.post(&Route::api(&["ephemeral", "configure"]), body)?;
            let parts =
                [format!("Configured ephemeral queue {:?}.", self.name), print::fields(&response["options"])];
            print::result(session.output, &response, &parts)
        })
    }
}
