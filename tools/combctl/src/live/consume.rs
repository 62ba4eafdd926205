//! `combctl pop` and `ack`. A receipt carries what an ack needs from one command to the other.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use comb::telemetry::escape;
use hyper::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::input::{self, duration, name};
use super::print::{self, rows, text};
use super::{Client, Route, Session, groups, queues};
use crate::failure::Failure;
use crate::output::{Lines, warn};

const QUEUE_MODE: &str = "__QUEUE_MODE__";

/// The length of one long poll. Shards are polled in turn.
const POLL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Start {
    /// At the oldest retained message.
    #[value(aliases = ["earliest", "beginning"])]
    All,
    /// After the newest message.
    #[value(aliases = ["latest", "now"])]
    New,
}

#[derive(Debug, Args)]
pub(crate) struct Pop {
    /// Queue name.
    #[arg(value_parser = name)]
    queue: String,
    /// Consumer group [default: the group of pops that name none].
    #[arg(short, long, value_parser = name)]
    group: Option<String>,
    /// Create the group if it does not exist, and start here.
    #[arg(long, value_enum, ignore_case = true, requires = "group")]
    start: Option<Start>,
    /// Pop only from this partition.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Pop up to N messages of one partition.
    #[arg(short = 'n', long, alias = "limit", value_name = "N", default_value = "1")]
    batch: NonZeroU32,
    /// Wait up to this long for a message.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// The time that you have for the ack [default: the queue's leaseTime].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    lease: Option<Duration>,
    /// Acknowledge the messages once they are printed.
    #[arg(long)]
    ack: bool,
    /// Print only the payloads.
    #[arg(long)]
    raw: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Status {
    /// Complete the message and all earlier ones of its partition.
    #[value(aliases = ["ok", "success"])]
    Completed,
    /// Deliver it again, or make it a dead letter if no retry is left.
    Failed,
    /// Deliver it again without using a retry.
    Retry,
    /// Make it a dead letter.
    #[value(alias = "dead-letter")]
    Dlq,
}

#[derive(Debug, Args)]
pub(crate) struct Ack {
    /// Receipts from `combctl pop`. Without one, or with -, the output of `combctl pop --json` is read from standard input.
    receipts: Vec<String>,
    /// The outcome.
    #[arg(long, value_enum, ignore_case = true, default_value = "completed")]
    status: Status,
    /// The cause of a failure, which a dead letter keeps.
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message<'a> {
    transaction_id: String,
    partition: String,
    partition_id: String,
    lease_id: String,
    offset: u64,
    #[serde(borrow)]
    data: &'a RawValue,
}

struct Receipt {
    shard: Option<u8>,
    group: String,
    partition_id: String,
    lease_id: String,
    transaction_id: String,
}

impl Receipt {
    /// One word that needs no quoting in a shell.
    fn encode(&self) -> String {
        let Receipt { shard, group, partition_id, lease_id, transaction_id } = self;
        URL_SAFE_NO_PAD.encode(json!([shard, group, partition_id, lease_id, transaction_id]).to_string())
    }

    /// Takes a receipt, or a line of `combctl pop --json`.
    fn decode(line: &str) -> Result<Receipt, Failure> {
        let message: Value = serde_json::from_str(line).unwrap_or_default();
        let bytes =
            URL_SAFE_NO_PAD.decode(message["receipt"].as_str().or(message.as_str()).unwrap_or(line.trim()));
        let (shard, group, partition_id, lease_id, transaction_id) =
            bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).ok_or_else(|| {
                let start: String = line.chars().take(40).collect();
                Failure::Plain(format!(
                    "{start:?} is not a receipt; pass the word that `combctl pop` has printed, or pipe `combctl pop --json` into this command"
                ))
            })?;
        Ok(Receipt { shard, group, partition_id, lease_id, transaction_id })
    }
}

impl Pop {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let group = self.group.as_deref().unwrap_or(QUEUE_MODE);
        self.check_group(&session.client, group)?;
        let shards = session.client.shards(Some(&self.queue), self.partition.as_deref())?;
        let began = Instant::now();
        loop {
            let left = self.wait.unwrap_or_default().saturating_sub(began.elapsed());
            // The first round waits nowhere, because any shard may have a message.
            for wait in [Duration::ZERO, left.min(POLL)].into_iter().take(1 + usize::from(!left.is_zero())) {
                for client in &shards {
                    let messages = self.pop(client, wait)?;
                    if !messages.is_empty() {
                        return self.deliver(session, client.number(), group, &messages);
                    }
                }
            }
            if left.is_zero() {
                warn(
                    "no message is ready; one that is leased returns when its lease ends. `combctl groups lag GROUP` shows why others wait",
                );
                return Ok(false);
            }
        }
    }

    /// A pop would create a mistyped queue or group, and an unused group keeps messages from expiring.
    fn check_group(&self, client: &Client, group: &str) -> Result<(), Failure> {
        let (queue, known) = (&self.queue, groups::matching(client, Some(&self.queue), None)?);
        if known.is_empty() {
            queues::require(client, queue)?;
        }
        let names: Vec<&str> = known.iter().map(|row| text(&row["name"])).collect();
        match names.first() {
            _ if self.start.is_some() || names.contains(&group) => Ok(()),
            _ if self.group.is_some() => Err(Failure::NotFound(format!(
                "queue {queue:?} has no consumer group {group:?}; to create it, add --start all or --start new"
            ))),
            Some(example) => Err(Failure::Plain(format!(
                "queue {queue:?} is read by consumer groups, such as {example:?}; name one with --group, or only look with `combctl peek`"
            ))),
            None => Ok(()),
        }
    }

    fn pop(&self, client: &Client, wait: Duration) -> Result<Vec<Box<RawValue>>, Failure> {
        #[derive(Deserialize)]
        struct Popped {
            messages: Vec<Box<RawValue>>,
        }
        let route = match &self.partition {
            Some(partition) => Route::api(&["pop", "queue", &self.queue, "partition", partition]),
            None => Route::api(&["pop", "queue", &self.queue]),
        };
        let route = route
            .optional("consumerGroup", &self.group)
            .with("subscriptionMode", if self.start == Some(Start::New) { "new" } else { "all" })
            .with("batch", self.batch)
            .with("wait", !wait.is_zero())
            .with("timeout", wait.as_millis().max(1))
            .optional("leaseSeconds", &self.lease.map(|lease| lease.as_millis().div_ceil(1000).max(1)));
        let response = client.send(&Method::GET, &route, Bytes::new())?;
        if response.status() == StatusCode::NO_CONTENT {
            return Ok(Vec::new());
        }
        let popped = serde_json::from_slice::<Popped>(response.body()).ok();
        let popped = popped.filter(|_| response.status().is_success());
        popped.map(|popped| popped.messages).ok_or_else(|| client.rejection(&response))
    }

    fn deliver(
        &self,
        session: &Session,
        shard: Option<u8>,
        group: &str,
        messages: &[Box<RawValue>],
    ) -> Result<bool, Failure> {
        let (mut lines, mut receipts) = (Lines::new(), Vec::new());
        for json in messages.iter().map(|message| message.get()) {
            let Message { transaction_id, partition, partition_id, lease_id, offset, data } =
                serde_json::from_str(json)
                    .map_err(|error| Failure::Plain(format!("unexpected response to the pop: {error}")))?;
            let receipt = Receipt { shard, group: group.to_owned(), partition_id, lease_id, transaction_id };
            let line = match json.strip_prefix('{').filter(|_| session.output.is_json) {
                _ if self.raw => print::one_line(data.get()),
                Some(fields) => print::one_line(&format!("{{\"receipt\":\"{}\",{fields}", receipt.encode())),
                None => format!(
                    "{partition}:{offset}  {}  {}",
                    receipt.transaction_id,
                    print::one_line(data.get())
                ),
            };
            lines.put(&escape::text(&line)).map_err(unprinted)?;
            receipts.push(receipt);
        }
        lines.end().map_err(unprinted)?;
        if self.ack {
            return Ok(acknowledge(&session.client, &receipts, Status::Completed, None)?
                .iter()
                .all(has_succeeded));
        }
        if let Some(last) = receipts.last().filter(|_| self.raw || !session.output.is_json) {
            let all = if receipts.len() == 1 { "it" } else { "them all" };
            warn(&format!("to acknowledge {all}, run: combctl ack {}", last.encode()));
        }
        Ok(true)
    }
}

/// Other commands succeed if nothing reads their output, but a pop has then delivered nothing.
fn unprinted(error: std::io::Error) -> Failure {
    Failure::Plain(format!("cannot print the messages: {error}; they return when their lease ends"))
}

fn has_succeeded(result: &Value) -> bool {
    result["success"] == true
}

/// Sends one request per shard and group, and reports each rejection. Returns the results.
fn acknowledge(
    client: &Client,
    receipts: &[Receipt],
    status: Status,
    error: Option<&str>,
) -> Result<Vec<Value>, Failure> {
    let mut batches: BTreeMap<(Option<u8>, &str), Vec<Value>> = BTreeMap::new();
    for Receipt { shard, group, partition_id, lease_id, transaction_id } in receipts {
        batches.entry((*shard, group)).or_default().push(json!({
            "transactionId": transaction_id, "partitionId": partition_id, "leaseId": lease_id, "status": status, "error": error,
        }));
    }
    let (shards, mut results) = (client.shards(None, None)?, Vec::new());
    for ((shard, group), items) in batches {
        let only = shards.first().filter(|_| shards.len() == 1);
        let client = shards.iter().find(|client| client.number() == shard).or(only).ok_or_else(|| {
            Failure::Plain(
                "this receipt names no shard of this deployment; use the --url and --shard of its pop".into(),
            )
        })?;
        let body = json!({"consumerGroup": group, "acknowledgments": items});
        results.extend_from_slice(rows(&client.change(
            Method::POST,
            &Route::api(&["ack", "batch"]),
            body,
        )?));
    }
    for result in &results {
        result["warning"].as_str().into_iter().for_each(warn);
        if !has_succeeded(result) {
            warn(&format!("the ack of {} was rejected: {}", result["transactionId"], text(&result["error"])));
        }
    }
    Ok(results)
}

impl Ack {
    pub(super) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        if self.error.is_some() && self.status == Status::Completed {
            return Err(Failure::Plain(
                "--error describes a failure; add --status failed, retry or dlq".into(),
            ));
        }
        let input = match &self.receipts[..] {
            [] if std::io::IsTerminal::is_terminal(&std::io::stdin()) => String::new(),
            [] => input::read(Path::new("-"))?,
            [only] if only == "-" => input::read(Path::new("-"))?,
            words => words.join("\n"),
        };
        let lines = input.lines().filter(|line| !line.trim().is_empty());
        let receipts = lines.map(Receipt::decode).collect::<Result<Vec<_>, _>>()?;
        if receipts.is_empty() {
            return Err(Failure::Plain(
                "there is nothing to acknowledge; pass a receipt from `combctl pop`".into(),
            ));
        }
        let results = acknowledge(client, &receipts, self.status, self.error.as_deref())?;
        let outcome = |result: &Value| match self.status {
            _ if !has_succeeded(result) => "rejected",
            _ if result["dlq"] == true => "dead letter",
            _ if result["noop"] == true => "unchanged",
            Status::Completed if result["pending"] == true => "waits for an earlier message",
            Status::Completed => "completed",
            _ => "will be delivered again",
        };
        let line = |result: &Value| {
            format!("{}: {}\n", escape::text(text(&result["transactionId"])), outcome(result))
        };
        match output.is_json {
            true => output.json(&results.clone().into()),
            false => output.text(&results.iter().map(line).collect::<String>()),
        }?;
        Ok(results.iter().all(has_succeeded))
    }
}
