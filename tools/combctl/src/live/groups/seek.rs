//! `combctl groups seek`. The daemon counts what a seek skips and repeats.

use clap::{ArgGroup, Args};
use hyper::Method;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::failure::{Failure, bail};
use crate::live::client::found;
use crate::live::confirm::{Confirm, PREVIEW_ROWS, Plan, preview};
use crate::live::groups;
use crate::live::input::{name, time};
use crate::live::messages::partitions::Partitions;
use crate::live::print::{Column, count, number, plain, rows, text};
use crate::live::{Client, Route, Session, contracts, deployment, queues};
use crate::output::warn;

const MOVES: &[Column] =
    &[("PARTITION", "/partition", plain), (">FROM", "/from", plain), (">TO", "/to", plain)];

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true)))]
pub(crate) struct Seek {
    /// Consumer group, or `__QUEUE_MODE__` for pops without a group.
    #[arg(value_parser = name)]
    group: String,
    /// Queue name.
    #[arg(short, long, value_parser = name)]
    queue: String,
    /// Move only the cursor in this partition.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Seek to the oldest retained message.
    #[arg(long, group = "target")]
    to_start: bool,
    /// Skip all stored messages.
    #[arg(long, group = "target")]
    to_end: bool,
    /// Seek to the first message at or after a time, or an age such as 2h.
    #[arg(long, group = "target", value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    to_time: Option<Timestamp>,
    /// Deliver this offset of --partition next.
    #[arg(long, group = "target", value_name = "OFFSET", requires = "partition")]
    to_offset: Option<u64>,
    /// Under a contract, allow skipping unfinished messages; terminates their operations.
    #[arg(long)]
    skip: bool,
    /// Register the group if it does not read this queue yet.
    #[arg(long)]
    create: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Seek {
    pub(crate) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (Seek { group, queue, skip, confirm, .. }, client) = (self, &session.client);
        let shards = self.shards(client)?;
        let mut body = match (self.to_offset, self.to_time) {
            (Some(offset), _) => json!({"offset": offset, "skip": skip}),
            (_, Some(time)) => json!({"timestamp": time.to_string(), "skip": skip}),
            _ if self.to_end => json!({"toEnd": true, "skip": skip}),
            _ => json!({"timestamp": Timestamp::UNIX_EPOCH.to_string(), "skip": skip}),
        };
        let dry_run = |body: &Value| {
            let each = |shard: &Client| shard.dry_run(Method::POST, &self.route(), &body.to_string());
            shards.iter().map(each).collect::<Result<Vec<Value>, _>>()
        };
        // Messages that arrive during the prompt are not skipped.
        if self.to_end && confirm.may_ask() {
            body =
                json!({"timestamp": dry_run(&body)?.iter().map(|it| text(&it["now"])).min(), "skip": skip});
        }
        let previews = confirm.watching(client, || dry_run(&body))?;
        confirm.run(session, self.plan(client, &previews)?, || {
            let response = client.post(&self.route(), body)?;
            let moved = count(response["partitionsUpdated"].as_u64().unwrap_or(1), "partition");
            session.report(&response, format!("Moved group {group:?} in {moved} of queue {queue:?}."))
        })
    }

    fn route(&self) -> Route {
        let Seek { group, queue, .. } = self;
        match &self.partition {
            Some(name) => {
                Route::api(&["consumer-groups", group, "queues", queue, "partitions", name, "seek"])
            }
            None => Route::api(&["consumer-groups", group, "queues", queue, "seek"]),
        }
    }

    /// The daemons on which cursors move. It fails for an unknown group, which is probably misspelled.
    fn shards(&self, client: &Client) -> Result<Vec<Client>, Failure> {
        let (Seek { group, queue, .. }, only) = (self, self.partition.as_deref());
        queues::require(client, queue)?;
        if !self.create
            && found(groups::matching(client, Some(queue), Some(group)))?.is_none_or(|it| it.is_empty())
        {
            return Err(groups::missing(Some(queue), group).note("to register it, add --create"));
        }
        if only.is_some() && client.shards(Some(queue), only)?.len() > 1 {
            return Err(deployment::needs_one_shard("each shard has an automatic partition with this name"));
        }
        Partitions { client, queue, only }.shards()
    }

    fn plan(&self, client: &Client, previews: &[Value]) -> Result<Plan, Failure> {
        let Seek { group, queue, .. } = self;
        let [total, skipped, repeated, unfinished] = ["partitions", "skipped", "redelivered", "unfinished"]
            .map(|key| previews.iter().map(|preview| number(&preview[key])).sum::<u64>());
        let moves: Vec<_> =
            previews.iter().flat_map(|it| rows(&it["sample"])).take(PREVIEW_ROWS).cloned().collect();
        let mut action = format!(
            "move group {group:?} in queue {queue:?}, skipping {} and redelivering {repeated}",
            count(skipped, "message")
        );
        if unfinished > 0 {
            warn(&format!(
                "this skips at least {} that no other group has finished either. If the group {group:?} takes over from \
                 another one, let that finish them first, or they are never handled",
                count(unfinished, "message")
            ));
        }
        if skipped > 0 && !contracts::matching(client, Some(queue), Some(group))?.is_empty() {
            action += ", and terminate the operations of the skipped messages";
            if !self.skip {
                bail!("the group has a contract; add --skip to {action}");
            }
        }
        Ok(Plan {
            action,
            details: preview(MOVES, &moves, total as usize),
            affected: json!({"partitions": total, "skipped": skipped, "redelivered": repeated, "sample": moves}),
        })
    }
}
