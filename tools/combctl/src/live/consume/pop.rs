//! `combctl pop` and `ack`. A receipt carries what an ack needs from one command to the other.
//!
//! A pop takes one message. An ack completes all earlier messages of its partition, so a batch would let a script skip some.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use comb::telemetry::escape;
use hyper::{Method, StatusCode};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::input::{self, duration, name};
use super::print::{self, text};
use super::{Client, Connection, Route, Session, connection, contracts, groups, queues};
use crate::failure::Failure;
use crate::output::{Lines, warn};

const QUEUE_MODE: &str = "__QUEUE_MODE__";

/// The daemon rejects a `subscriptionMode` that it does not know, unless the group exists. Such a pop never creates one.
const EXISTING_GROUP: &str = "existing";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
    #[arg(long, value_enum, ignore_case = true, requires = "group", conflicts_with = "partition")]
    start: Option<Start>,
    /// Pop only from this partition.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Wait up to this long for a message.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// The time that you have for the ack [default: the queue's leaseTime].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    lease: Option<Duration>,
    /// Acknowledge the message once it is printed.
    #[arg(long)]
    ack: bool,
    /// Print only the payload.
    #[arg(long)]
    raw: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Status {
    /// Complete the message.
    #[value(aliases = ["ok", "success"])]
    Completed,
    /// Deliver it again. If no retry is left, make it a dead letter, or drop it in a queue without those.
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
    ///
    /// A message there can have the fields status, error and retryAfterMs, as in an ack over HTTP.
    receipts: Vec<String>,
    /// The outcome [default: the `status` that you have added to the message, or completed].
    #[arg(long, value_enum, ignore_case = true)]
    status: Option<Status>,
    /// The cause of a failure, which a dead letter keeps.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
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

    fn decode(word: &str) -> Result<Receipt, Failure> {
        let bytes = URL_SAFE_NO_PAD.decode(word.trim_matches('"')).unwrap_or_default();
        let (shard, group, partition_id, lease_id, transaction_id) =
            serde_json::from_slice(&bytes).map_err(|_| no_receipt(word))?;
        Ok(Receipt { shard, group, partition_id, lease_id, transaction_id })
    }

    /// Sends the ack, and reports a rejection. Returns its result.
    fn send(
        &self,
        client: &Client,
        Outcome { status, error, retry_after_ms }: &Outcome,
    ) -> Result<Value, Failure> {
        let Receipt { shard, group, partition_id, lease_id, transaction_id } = self;
        let shards = client.shards(None, None)?;
        let only = shards.first().filter(|_| shards.len() == 1);
        let client = shards.iter().find(|client| client.number() == *shard).or(only).ok_or_else(|| {
            Failure::Plain(
                "this receipt names no shard of this deployment; use the --url and --shard of its pop".into(),
            )
        })?;
        let body = json!({
            "consumerGroup": group, "transactionId": transaction_id, "partitionId": partition_id, "leaseId": lease_id,
            "status": status, "error": error, "retryAfterMs": retry_after_ms,
        });
        let result = client.change(Method::POST, &Route::api(&["ack"]), body)?.get_mut(0).map(Value::take);
        let result =
            result.ok_or_else(|| Failure::Unavailable("the response to the ack has no result".into()))?;
        result["warning"].as_str().into_iter().for_each(warn);
        if !has_succeeded(&result) {
            warn(&format!("the ack of {transaction_id:?} was rejected: {}", text(&result["error"])));
        }
        Ok(result)
    }
}

/// What an ack says about its message.
struct Outcome {
    status: Status,
    error: Option<String>,
    retry_after_ms: Value,
}

impl Outcome {
    const COMPLETED: Outcome =
        Outcome { status: Status::Completed, error: None, retry_after_ms: Value::Null };
}

/// A receipt, with the fields that a script can add to a message, as for an ack over HTTP.
#[derive(Default, Deserialize)]
struct Input {
    receipt: String,
    status: Option<String>,
    error: Option<String>,
    #[serde(default, rename = "retryAfterMs")]
    retry_after_ms: Value,
    /// A field that is ignored although it seems to describe the outcome.
    #[serde(skip)]
    misspelled: Option<String>,
}

/// Names by which a script may try to report a failure, in lower case and without separators.
const OUTCOME_NAMES: &str = "status state outcome result success ok failed failure nack dlq deadletter retry error \
    errormessage err reason retryafter retryafterms delay delayms";

impl Input {
    /// It reads the message twice, because `serde(flatten)` would reject a payload with very large numbers.
    fn parse(message: &RawValue) -> serde_json::Result<Input> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(message.get())?;
        let misspelled = fields.into_keys().find(|name| {
            let plain = name.to_ascii_lowercase().replace(['_', '-'], "");
            !["status", "error", "retryAfterMs"].contains(&name.as_str())
                && OUTCOME_NAMES.split_whitespace().any(|known| known == plain)
        });
        Ok(Input { misspelled, ..serde_json::from_str(message.get())? })
    }

    /// Reads receipts, or the messages of `combctl pop --json` in any layout.
    fn all_in(input: &str) -> Result<Vec<Input>, Failure> {
        if !input.trim_start().starts_with('{') {
            return Ok(input
                .split_whitespace()
                .map(|word| Input { receipt: word.into(), ..Input::default() })
                .collect());
        }
        let messages = serde_json::Deserializer::from_str(input).into_iter::<&RawValue>();
        messages.map(|message| Input::parse(message?)).collect::<Result<_, _>>().map_err(|error| {
            Failure::Plain(format!(
                "the input is not a receipt from `combctl pop --json` ({error}); nothing was acknowledged"
            ))
        })
    }
}

fn no_receipt(text: &str) -> Failure {
    let start: String = text.chars().take(40).collect();
    Failure::Plain(format!(
        "{start:?} is not a receipt; pass the word that `combctl pop` has printed, or pipe `combctl pop --json` into this command"
    ))
}

fn has_succeeded(result: &Value) -> bool {
    result["success"] == true
}

impl Pop {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (group, began) = (self.group.as_deref().unwrap_or(QUEUE_MODE), Instant::now());
        let (mut start, mut is_queue_new) = (self.start, false);
        // A long poll could create the queue or the group again after a deletion, so each round checks them.
        loop {
            let responding = session.client.skipping();
            let left = || self.wait.unwrap_or_default().saturating_sub(began.elapsed());
            // The first push, or a delayed one that becomes due, creates the queue.
            if !left().is_zero()
                && matches!(queues::require(&responding, &self.queue), Err(Failure::NotFound(_)))
            {
                if !std::mem::replace(&mut is_queue_new, true) {
                    warn(&format!("waiting for queue {:?}, which does not exist yet", self.queue));
                }
                std::thread::sleep(left().min(POLL_INTERVAL));
                continue;
            }
            self.check_group(&responding, group, start).map_err(|failure| match responding.skipped() {
                Some(missing) => missing.note(format!("on the other shards, {failure}")),
                None => failure,
            })?;
            let mode = match start {
                None => EXISTING_GROUP,
                // All messages of a queue that was created during the wait are new.
                Some(Start::New) if !is_queue_new => "new",
                Some(_) => "all",
            };
            match self.group {
                None => self.register_on_all_shards(&responding, group, "all")?,
                Some(_) if start.is_some() => self.register_on_all_shards(&responding, group, mode)?,
                Some(_) => {}
            }
            let mut shards = session.client.shards(Some(&self.queue), self.partition.as_deref())?;
            // No shard may always come first, and one that is down must not hide the messages of the others.
            let first = uuid::Uuid::new_v4().as_fields().0 as usize % shards.len().max(1);
            shards.rotate_left(first);
            let mut outcome = Ok(());
            for client in &shards {
                match self.pop(client, mode) {
                    Ok(Some(message)) => {
                        responding.skipped().inspect(|missing| warn(&missing.to_string()));
                        return self.deliver(session, client.number(), group, message.get());
                    }
                    result => {
                        outcome =
                            outcome.and(result.map(drop).map_err(|it| it.reword(|text| client.label(text))))
                    }
                }
            }
            outcome?;
            start = None;
            if left().is_zero() {
                warn(
                    "no message is ready; one that is leased returns when its lease ends. `combctl groups lag GROUP` shows why others wait",
                );
                return Ok(false);
            }
            std::thread::sleep(left().min(POLL_INTERVAL));
        }
    }

    /// A pop would create a mistyped queue or group, and an unused group keeps messages from expiring.
    fn check_group(&self, client: &Client, group: &str, start: Option<Start>) -> Result<(), Failure> {
        let (queue, known) = (&self.queue, groups::matching(client, Some(&self.queue), None)?);
        if known.is_empty() {
            queues::require(client, queue)?;
        }
        if !contracts::matching(client, Some(queue), Some(group))?.is_empty() {
            return Err(Failure::Plain(format!(
                "group {group:?} has a contract, so only a worker can record the evidence that an ack needs; look with \
                 `combctl peek --group`, or decide with `combctl operations`"
            )));
        }
        match known.first().map(|row| text(&row["name"])) {
            _ if known.iter().any(|row| row["name"] == group) => {
                if start.is_some() {
                    warn("the group exists, so --start has no effect; `combctl groups seek` moves it");
                }
                Ok(())
            }
            _ if start.is_some() => Ok(()),
            _ if self.group.is_some() => Err(self.missing_group(group)),
            Some(example) => Err(Failure::Plain(format!(
                "queue {queue:?} is read by consumer groups, such as {example:?}; name one with --group, or only look with `combctl peek`"
            ))),
            None => Ok(()),
        }
    }

    fn missing_group(&self, group: &str) -> Failure {
        Failure::NotFound(format!(
            "queue {:?} has no consumer group {group:?}; to create it, add --start all or --start new",
            self.queue
        ))
    }

    /// A pop creates a group only on its own shard, and the others would then skip or delete the group's messages. So the
    /// group is created on all of them first, with the start that it has on any shard, or else with `mode`.
    fn register_on_all_shards(&self, client: &Client, group: &str, mode: &str) -> Result<(), Failure> {
        let shards = client.shards(Some(&self.queue), None)?;
        if shards.len() < 2 {
            return Ok(());
        }
        let route = Route::api(&["consumer-groups", group, "queues", &self.queue, "register"]);
        let register = |shard: &Client, start: &Value| {
            let response = shard.query::<Value>(&route, &json!({"start": start}));
            response.map(|mut it| it["start"].take()).map_err(|it| it.reword(|text| shard.label(text)))
        };
        let starts: Vec<_> = shards.iter().map(|shard| register(shard, &Value::Null)).collect();
        let known = starts.iter().flatten().find(|start| !start.is_null()).cloned();
        let (is_new, mut start) = (known.is_none(), known.unwrap_or_else(|| mode.into()));
        let mut lacking = Vec::new();
        for (shard, own) in shards.iter().zip(starts) {
            match own {
                Ok(Value::Null) => lacking.push(shard),
                Err(failure) if is_new && self.group.is_some() => {
                    return Err(failure.note("a new group needs all shards of its queue"));
                }
                // The pop itself reports a shard that does not respond. The default group has only one possible start.
                _ => {}
            }
        }
        // The first shard turns `new` into a time, which the others then use.
        lacking.into_iter().try_for_each(|shard| register(shard, &start).map(|chosen| start = chosen))
    }

    fn pop(&self, client: &Client, mode: &str) -> Result<Option<Box<RawValue>>, Failure> {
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
            .with("subscriptionMode", mode)
            .with("batch", 1)
            .optional("leaseSeconds", &self.lease.map(|lease| lease.as_millis().div_ceil(1000).max(1)));
        let response = client.send(&Method::GET, &route, Bytes::new())?;
        if response.status() == StatusCode::NO_CONTENT {
            return Ok(None);
        }
        if let Some(group) = self.group.as_ref().filter(|_| response.status() == StatusCode::BAD_REQUEST)
            && String::from_utf8_lossy(response.body()).contains("subscriptionMode is")
        {
            return Err(self.missing_group(group));
        }
        let popped = serde_json::from_slice::<Popped>(response.body()).ok();
        let popped = popped.filter(|_| response.status().is_success());
        popped.map(|mut popped| popped.messages.pop()).ok_or_else(|| client.rejection(&response))
    }

    fn deliver(
        &self,
        Session { client, output }: &Session,
        shard: Option<u8>,
        group: &str,
        json: &str,
    ) -> Result<bool, Failure> {
        let Message { transaction_id, partition, partition_id, lease_id, offset, data } =
            serde_json::from_str(json)
                .map_err(|error| Failure::Plain(format!("unexpected response to the pop: {error}")))?;
        let receipt = Receipt { shard, group: group.to_owned(), partition_id, lease_id, transaction_id };
        let line = match json.strip_prefix('{').filter(|_| output.is_json) {
            _ if self.raw => print::one_line(data.get()),
            Some(fields) => print::one_line(&format!("{{\"receipt\":\"{}\",{fields}", receipt.encode())),
            None => {
                format!("{partition}:{offset}  {}  {}", receipt.transaction_id, print::one_line(data.get()))
            }
        };
        let mut lines = Lines::new();
        // Other commands succeed if nothing reads their output, but a pop has then delivered nothing.
        if let Err(error) = lines.put(&escape::text(&line)).and_then(|()| lines.end()) {
            // With a delay, the return does not count towards maxDeliveries.
            receipt
                .send(client, &Outcome { status: Status::Retry, error: None, retry_after_ms: 1.into() })?;
            return Err(Failure::Plain(format!(
                "cannot print the message: {error}; it will be delivered again"
            )));
        }
        if self.ack && !has_succeeded(&receipt.send(client, &Outcome::COMPLETED)?) {
            return Err(Failure::Plain(
                "the message was printed but not completed, so it will be delivered again".into(),
            ));
        }
        if !self.ack && (self.raw || !output.is_json) {
            let is_usual = connection::base_urls(&Connection::default().live_url())
                .is_ok_and(|urls| urls.contains(&client.url));
            let url = if is_usual { String::new() } else { format!("--url {} ", client.url) };
            warn(&format!("to acknowledge it, run: combctl {url}ack {}", receipt.encode()));
        }
        Ok(true)
    }
}

impl Ack {
    /// Combines the options with a message's own fields.
    fn resolve(&self, input: Input) -> Result<(Receipt, Outcome), Failure> {
        if let Some(name) =
            input.misspelled.as_ref().filter(|_| self.status.is_none() && input.status.is_none())
        {
            return Err(Failure::Plain(format!(
                "the field {name:?} has no effect, so the message would be completed; set its status, or pass --status"
            )));
        }
        let own = input.status.map(|text| {
            Status::from_str(&text, true).map_err(|_| {
                Failure::Plain(format!("{text:?} is not a status; use completed, failed, retry or dlq"))
            })
        });
        let status = match (self.status, own.transpose()?) {
            (Some(option), Some(own)) if option != own => {
                return Err(Failure::Plain(
                    "the message has another status than --status; remove one of them".into(),
                ));
            }
            (option, own) => option.or(own).unwrap_or(Status::Completed),
        };
        if status == Status::Completed && !input.retry_after_ms.is_null() {
            return Err(Failure::Plain("retryAfterMs delays a retry; add --status failed or retry".into()));
        }
        let error = match (status, input.error.or_else(|| self.error.clone()).filter(|it| !it.is_empty())) {
            (Status::Completed, Some(_)) => {
                return Err(Failure::Plain(
                    "an error describes a failure; add --status failed, retry or dlq".into(),
                ));
            }
            (Status::Failed | Status::Dlq, None) => Some("failed with `combctl ack`".into()),
            (_, error) => error,
        };
        Ok((
            Receipt::decode(&input.receipt)?,
            Outcome { status, error, retry_after_ms: input.retry_after_ms },
        ))
    }

    pub(super) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        let inputs = Input::all_in(&match &self.receipts[..] {
            [] if std::io::IsTerminal::is_terminal(&std::io::stdin()) => String::new(),
            [] => input::read(Path::new("-"))?,
            [only] if only == "-" => input::read(Path::new("-"))?,
            words => words.join("\n"),
        })?;
        let acks: Vec<_> = inputs.into_iter().map(|input| self.resolve(input)).collect::<Result<_, _>>()?;
        if acks.is_empty() {
            warn("there is nothing to acknowledge; pass a receipt from `combctl pop`");
            return Ok(false);
        }
        let (mut results, mut lines, mut sent) = (Vec::new(), String::new(), Ok(()));
        for (receipt, outcome) in &acks {
            // One shard that is down must not cost the leases on the others.
            let result = match receipt.send(client, outcome) {
                Ok(result) => result,
                Err(failure) => {
                    lines += &format!("{}: no result\n", escape::text(&receipt.transaction_id));
                    sent = sent.and(Err(failure));
                    continue;
                }
            };
            let outcome = match outcome.status {
                _ if !has_succeeded(&result) => "rejected",
                _ if result["dlq"] == true => "dead letter",
                _ if result["noop"] == true => "unchanged",
                Status::Completed => "completed",
                Status::Retry => "returned",
                Status::Failed | Status::Dlq => "failed",
            };
            lines += &format!("{}: {outcome}\n", escape::text(&receipt.transaction_id));
            results.push(result);
        }
        let is_done = results.iter().all(has_succeeded);
        // A closed output must not turn a rejection into a success.
        let _ = if output.is_json { output.json(&results.into()) } else { output.text(&lines) };
        sent.map(|()| is_done)
    }
}
