//! `combctl pop`.
//!
//! A pop takes one message. An ack completes all earlier messages of its partition, so a batch would let a script skip some.
//!
//! The command works in rounds until it has a message or its wait ends. Each round finds or creates the consumer group
//! (`group`), and then pops with `subscriptionMode=existing`, which never creates one.

mod group;

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use comb_server::telemetry::escape;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::value::RawValue;

use self::group::{Seen, Stop};
use super::receipt::{Outcome, Receipt, Status, has_succeeded};
use crate::failure::{Code, Failure, bail, failure};
use crate::live::client::connection;
use crate::live::input::{duration, name};
use crate::live::{Client, Connection, Route, Session, print};
use crate::output::{buffered, warn};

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
    /// Create the group if it does not exist, and start here. It cannot be combined with --partition.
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

/// The Rust runtime replaces a closed descriptor with /dev/null, which it opens for reading too. A shell does not.
fn is_output_closed() -> bool {
    const LINK: &str = "/proc/self/fd/1";
    std::fs::read_link(LINK).is_ok_and(|target| target.as_os_str() == "/dev/null")
        && std::fs::symlink_metadata(LINK).is_ok_and(|link| link.mode() & 0o400 != 0)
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

/// A message in JSON, and the shard that has delivered it.
type Popped = (Option<u8>, Box<RawValue>);

impl Pop {
    pub(in crate::live) fn run(&self, session: &Session) -> Result<bool, Failure> {
        if self.ack && is_output_closed() {
            bail!(
                "standard output is closed, so the message would be lost; to discard it, redirect with > /dev/null"
            );
        }
        let (began, mut seen, mut checks) = (Instant::now(), Seen::default(), session.client.clone());
        let left = || self.wait.unwrap_or_default().saturating_sub(began.elapsed());
        loop {
            let result = self.round(&checks, session.client.timeout, &mut seen);
            let left = left();
            let may_create = self.start == Some(Start::New) && self.wait.is_some() && !seen.missing_queue;
            match result {
                Ok(Some((shard, message))) => {
                    checks.timeout = session.client.timeout;
                    return self.deliver(
                        Session { client: checks, output: session.output },
                        shard,
                        message.get(),
                    );
                }
                Ok(None) if left.is_zero() => {
                    warn(
                        "no message is ready; one that is leased returns when its lease ends. `combctl groups lag GROUP` shows why others wait",
                    );
                    return Ok(false);
                }
                Ok(None) => {}
                // The first push, or a delayed one that becomes due, creates the queue.
                Err(Stop::NoQueue(_)) if (!left.is_zero() || may_create) && !seen.group() => {
                    if !std::mem::replace(&mut seen.missing_queue, true) {
                        warn(&format!("waiting for queue {:?}, which does not exist yet", self.queue));
                        if self.creates_queue(&seen) {
                            warn("--start new creates it now, so that the group receives its first message");
                            continue;
                        }
                    }
                }
                // While a group with `--start new` waited to be created, it would miss messages unnoticed.
                Err(Stop::Failed(Failure::Unavailable { text: cause, .. }))
                    if !left.is_zero() && (seen.group() || self.start != Some(Start::New)) =>
                {
                    if !std::mem::replace(&mut seen.outage, true) {
                        warn(&format!("still waiting, despite this failure: {cause}"));
                    }
                    checks = checks.reconnect().unwrap_or(checks);
                }
                Err(Stop::NoQueue(failure) | Stop::Failed(failure @ Failure::Unavailable { .. }))
                    if self.start == Some(Start::New) && !seen.group() =>
                {
                    return Err(failure.note(
                        "if the group is new, it will skip messages that arrive before your next pop; to receive them, \
                         use --start all",
                    ));
                }
                Err(Stop::NoQueue(failure) | Stop::Failed(failure)) => return Err(failure),
            }
            checks.timeout = checks.timeout.min(CHECK_TIMEOUT);
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
    }

    fn group(&self) -> &str {
        self.group.as_deref().unwrap_or(comb_storage::types::QUEUE_MODE_GROUP)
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
        let popped = serde_json::from_slice::<Response>(response.body()).ok();
        let popped = popped.filter(|_| response.status().is_success());
        popped.map(|mut popped| popped.messages.pop()).ok_or_else(|| match client.rejection(&response) {
            // The start `existing` registers no group.
            failure if failure.code() == Code::InvalidStart => self.deleted_group(),
            failure => failure,
        })
    }

    fn deliver(
        &self,
        Session { mut client, output }: Session,
        shard: Option<u8>,
        json: &str,
    ) -> Result<bool, Failure> {
        let Message { transaction_id, partition, partition_id, lease_id, offset, data } =
            serde_json::from_str(json)
                .map_err(|error| failure!("unexpected response to the pop: {error}"))?;
        let receipt =
            Receipt { shard, group: self.group().to_owned(), partition_id, lease_id, transaction_id };
        let line = match json.strip_prefix('{').filter(|_| output.is_json) {
            _ if self.raw => print::one_line(data.get()),
            Some(fields) => print::one_line(&format!("{{\"receipt\":\"{}\",{fields}", receipt.encode())),
            None => {
                format!("{partition}:{offset}  {}  {}", receipt.transaction_id, print::one_line(data.get()))
            }
        };
        let mut lines = buffered();
        // Other commands succeed if nothing reads their output, but a pop has then delivered nothing.
        if let Err(error) = writeln!(lines, "{}", escape::text(&line)).and_then(|()| lines.flush()) {
            // With a delay, the return does not count towards maxDeliveries.
            receipt.send(
                &mut client,
                &Outcome { status: Status::Retry, error: None, retry_after_ms: 1.into() },
            )?;
            bail!("cannot print the message: {error}; it will be delivered again");
        }
        let unconfirmed = |failure: Failure| {
            failure.note(format!(
                "the message was printed; unless `combctl ack {}` succeeds, it may be delivered again",
                receipt.encode()
            ))
        };
        if self.ack && !has_succeeded(&receipt.send(&mut client, &Outcome::COMPLETED).map_err(unconfirmed)?) {
            bail!("the message was printed but not completed, so it will be delivered again");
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
