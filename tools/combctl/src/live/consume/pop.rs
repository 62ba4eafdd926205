//! `combctl pop`.
//!
//! A pop takes one message. An ack completes all earlier messages of its partition, so a batch would let a script skip some.
//!
//! The command works in rounds until it has a message or its wait ends. Each round makes sure that the group is registered
//! on all shards of the queue, and then pops with `subscriptionMode=existing`, which never creates a group. Once the group
//! has been found, no later round creates it, so a deletion ends the command and does not start the group again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use comb::telemetry::escape;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::receipt::{Outcome, Receipt, Status, has_succeeded};
use crate::failure::Failure;
use crate::live::input::{duration, name};
use crate::live::print::{self, text};
use crate::live::{Client, Connection, Route, Session, connection, contracts, groups, queues};
use crate::output::{Lines, warn};

const QUEUE_MODE: &str = "__QUEUE_MODE__";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout of the checks in each round after the first, so that a daemon that hangs does not hold up the wait.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Wait up to this long for a message, also while the daemon is unavailable.
    #[arg(long, value_name = "DURATION", value_parser = wait)]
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

fn wait(text: &str) -> Result<Duration, &'static str> {
    if ["0", "0s", "0ms"].contains(&text) { Ok(Duration::ZERO) } else { duration(text) }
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

/// What the earlier rounds have found.
#[derive(Default)]
struct Seen {
    missing_queue: bool,
    /// The shards on which the group was registered.
    registered: BTreeSet<Option<u8>>,
    outage: bool,
}

impl Seen {
    fn group(&self) -> bool {
        !self.registered.is_empty()
    }
}

/// Why a round has ended early.
enum Stop {
    NoQueue(Failure),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

/// A message in JSON, and the shard that has delivered it.
type Popped = (Option<u8>, Box<RawValue>);

impl Pop {
    pub(in crate::live) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (began, mut seen, mut checks) = (Instant::now(), Seen::default(), session.client.clone());
        let left = || self.wait.unwrap_or_default().saturating_sub(began.elapsed());
        loop {
            let result = self.round(&checks, session.client.timeout, &mut seen);
            let left = left();
            match result {
                Ok(Some((shard, message))) => return self.deliver(session, shard, message.get()),
                Ok(None) if left.is_zero() => {
                    warn(
                        "no message is ready; one that is leased returns when its lease ends. `combctl groups lag GROUP` shows why others wait",
                    );
                    return Ok(false);
                }
                Ok(None) => {}
                // The first push, or a delayed one that becomes due, creates the queue.
                Err(Stop::NoQueue(_)) if !left.is_zero() && !seen.group() => {
                    if !std::mem::replace(&mut seen.missing_queue, true) {
                        warn(&format!("waiting for queue {:?}, which does not exist yet", self.queue));
                    }
                }
                Err(Stop::Failed(Failure::Unavailable(cause))) if !left.is_zero() => {
                    if !std::mem::replace(&mut seen.outage, true) {
                        warn(&format!("still waiting, despite this failure: {cause}"));
                    }
                }
                Err(Stop::NoQueue(failure) | Stop::Failed(failure)) => return Err(failure),
            }
            checks.timeout = checks.timeout.min(CHECK_TIMEOUT);
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
    }

    fn group(&self) -> &str {
        self.group.as_deref().unwrap_or(QUEUE_MODE)
    }

    /// Pops from each shard in turn. One that fails does not hide the messages of the others.
    fn round(&self, checks: &Client, timeout: Duration, seen: &mut Seen) -> Result<Option<Popped>, Stop> {
        let wanted = checks.shards(Some(&self.queue), self.partition.as_deref())?;
        let mut shards = self.register(checks, seen)?;
        shards.retain(|(shard, _)| wanted.iter().any(|it| it.number() == shard.number()));
        // No shard may always come first.
        let first = uuid::Uuid::new_v4().as_fields().0 as usize % shards.len().max(1);
        shards.rotate_left(first);
        let mut failure = None;
        let (ready, failed): (Vec<_>, Vec<_>) =
            shards.into_iter().partition(|(_, failure)| failure.is_none());
        for (mut shard, cause) in failed.into_iter().chain(ready) {
            // A pop that is abandoned early can leave its message leased.
            shard.timeout = timeout;
            match cause
                .map_or_else(|| self.pop(&shard).map_err(|it| it.reword(|text| shard.label(text))), Err)
            {
                Ok(Some(message)) => {
                    failure.filter(|_| !seen.outage).inspect(|it: &Failure| warn(&it.to_string()));
                    return Ok(Some((shard.number(), message)));
                }
                result => failure = failure.or(result.err()),
            }
        }
        failure.map_or(Ok(None), |failure| Err(failure.into()))
    }

    /// Registers the group on each shard that lacks it, because those would otherwise skip or delete its messages. It gets
    /// the start that it has on any other shard. Returns the queue's shards, each with its failure if it had one.
    fn register(&self, client: &Client, seen: &mut Seen) -> Result<Vec<(Client, Option<Failure>)>, Stop> {
        let route = Route::api(&["consumer-groups", self.group(), "queues", &self.queue, "register"]);
        let register = |shard: &Client, start: &Value| {
            shard.query::<Value>(&route, &json!({"start": start})).map(|mut it| it["start"].take())
        };
        let shards = client.shards(Some(&self.queue), None)?;
        let numbers: Vec<_> = shards.iter().map(|shard| shard.number().unwrap_or_default()).collect();
        let starts = client.on_each(&numbers, |_, shard| {
            let start = register(shard, &Value::Null)?;
            self.reject_contract(shard).map(|()| start)
        });
        let (mut known, mut lacking, mut states) = (None, Vec::<Client>::new(), Vec::new());
        for (shard, (_, start)) in shards.into_iter().zip(starts) {
            match start {
                Ok(Value::Null) => lacking.push(shard),
                Ok(start) => {
                    known = known.or(Some(start));
                    states.push((shard, None));
                }
                Err(failure @ Failure::Unavailable(_)) => states.push((shard, Some(failure))),
                Err(failure) => return Err(failure.into()),
            }
        }
        let mut start = match known {
            // A deletion reaches one shard after the other, so the group must not spread again from the last one.
            Some(_) if lacking.iter().any(|shard| seen.registered.contains(&shard.number())) => {
                return Err(self.deleted_group().into());
            }
            Some(start) => {
                if self.start.is_some() && !seen.group() {
                    warn("the group exists, so --start has no effect; `combctl groups seek` moves it");
                }
                start
            }
            None => match states.pop().and_then(|(_, failure)| failure) {
                Some(failure) if lacking.is_empty() || seen.group() => return Err(failure.into()),
                Some(failure) => {
                    return Err(failure.note("a new group needs all shards of its queue").into());
                }
                None => self.first_start(client, seen)?.into(),
            },
        };
        for shard in lacking {
            // The first shard turns `new` into a time, which the others then use.
            start = register(&shard, &start)?;
            states.push((shard, None));
        }
        seen.registered.extend(states.iter().filter(|it| it.1.is_none()).map(|it| it.0.number()));
        Ok(states)
    }

    fn reject_contract(&self, shard: &Client) -> Result<(), Failure> {
        if contracts::matching(shard, Some(&self.queue), Some(self.group()))?.is_empty() {
            return Ok(());
        }
        Err(Failure::Plain(format!(
            "group {:?} has a contract, so only a worker can record the evidence that an ack needs; look with \
             `combctl peek --group`, or decide with `combctl operations`",
            self.group()
        )))
    }

    /// The start of a group that no shard has. It is not created for a mistyped name, because an unused group keeps
    /// messages from expiring.
    fn first_start(&self, client: &Client, seen: &Seen) -> Result<&'static str, Stop> {
        let queue = &self.queue;
        match queues::require(client, queue) {
            Err(failure @ Failure::NotFound(_)) => return Err(Stop::NoQueue(failure)),
            result => result?,
        }
        match self.start {
            _ if seen.group() => return Err(self.deleted_group().into()),
            // All messages of a queue that was created during the wait are new.
            Some(Start::New) if !seen.missing_queue => return Ok("new"),
            Some(_) => return Ok("all"),
            None => {}
        }
        // The list includes groups that are only subscribed. For these, `new` is the time of their subscription.
        let listed = groups::matching(client, Some(queue), None)?;
        let is_subscribed = listed.iter().any(|row| row["name"] == self.group());
        let failure = match (&self.group, listed.first()) {
            (Some(_), _) if is_subscribed => return Ok("new"),
            (Some(group), _) => Failure::NotFound(format!(
                "queue {queue:?} has no consumer group {group:?}; to create it, add --start all or --start new"
            )),
            (None, Some(example)) if !is_subscribed => Failure::Plain(format!(
                "queue {queue:?} is read by consumer groups, such as {:?}; name one with --group, or only look with `combctl peek`",
                text(&example["name"])
            )),
            (None, _) => return Ok("all"),
        };
        Err(failure.into())
    }

    fn deleted_group(&self) -> Failure {
        Failure::NotFound(format!(
            "consumer group {:?} of queue {:?} was deleted or renamed during this command; see `combctl groups list`",
            self.group(),
            self.queue
        ))
    }

    fn pop(&self, client: &Client) -> Result<Option<Box<RawValue>>, Failure> {
        #[derive(Deserialize)]
        struct Response {
            messages: Vec<Box<RawValue>>,
        }
        let route = match &self.partition {
            Some(partition) => Route::api(&["pop", "queue", &self.queue, "partition", partition]),
            None => Route::api(&["pop", "queue", &self.queue]),
        };
        let route = route
            .optional("consumerGroup", &self.group)
            .with("subscriptionMode", "existing")
            .with("batch", 1)
            .optional("leaseSeconds", &self.lease.map(|lease| lease.as_millis().div_ceil(1000).max(1)));
        let response = client.send(&Method::GET, &route, Bytes::new())?;
        if response.status() == StatusCode::NO_CONTENT {
            return Ok(None);
        }
        if response.status() == StatusCode::BAD_REQUEST
            && String::from_utf8_lossy(response.body()).contains("subscriptionMode is")
        {
            return Err(self.deleted_group());
        }
        let popped = serde_json::from_slice::<Response>(response.body()).ok();
        let popped = popped.filter(|_| response.status().is_success());
        popped.map(|mut popped| popped.messages.pop()).ok_or_else(|| client.rejection(&response))
    }

    fn deliver(
        &self,
        Session { client, output }: &Session,
        shard: Option<u8>,
        json: &str,
    ) -> Result<bool, Failure> {
        let Message { transaction_id, partition, partition_id, lease_id, offset, data } =
            serde_json::from_str(json)
                .map_err(|error| Failure::Plain(format!("unexpected response to the pop: {error}")))?;
        let receipt =
            Receipt { shard, group: self.group().to_owned(), partition_id, lease_id, transaction_id };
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
