//! `combctl ack`.

use std::collections::BTreeMap;
use std::io::{BufRead, Cursor};
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum as _};
use comb_server::telemetry::escape;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use super::receipt::{Outcome, Receipt, Status, has_succeeded};
use crate::failure::{Failure, bail, failure};
use crate::live::{Session, input};
use crate::output::warn;

/// No ack is sent to a shard for this long after it has failed, so that its timeouts do not add up.
const SHARD_REST: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct Ack {
    /// Receipts from `combctl pop`. Without one, or with -, the output of `combctl pop --json` is read from standard input, and each message is acknowledged when it arrives.
    ///
    /// A message there can have the fields status, error and retryAfterMs, as in an ack over HTTP. With any other added field, it needs a status.
    receipts: Vec<String>,
    /// The outcome [default: the `status` that you have added to the message, or completed].
    #[arg(long, value_enum, ignore_case = true)]
    status: Option<Status>,
    /// The cause of a failure, which a dead letter keeps.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    error: Option<String>,
}

/// A receipt, with the fields that a script can add to a message, as for an ack over HTTP.
#[derive(Default, Deserialize)]
struct Input {
    receipt: String,
    status: Option<String>,
    error: Option<String>,
    #[serde(default, rename = "retryAfterMs")]
    retry_after_ms: Value,
    /// A field that has no effect.
    #[serde(skip)]
    unknown: Option<String>,
}

/// The fields that a pop prints, and those that an ack reads beside the status. Any other may be meant to report a failure.
const KNOWN_FIELDS: &str = "receipt id transactionId originalTransactionId traceId data headers producerSub createdAt \
    partitionId partition leaseId consumerGroup deliveryAttempt offset operation error retryAfterMs";

impl Input {
    /// It reads the message twice, because `serde(flatten)` would reject a payload with very large numbers.
    fn parse(message: &RawValue) -> serde_json::Result<Input> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(message.get())?;
        let input: Input = serde_json::from_str(message.get())?;
        // A script gets a status of null from a mistyped path.
        let is_ignored = |name: &String| match name.as_str() {
            "status" => input.status.is_none(),
            name => !KNOWN_FIELDS.split_whitespace().any(|known| known == name),
        };
        Ok(Input { unknown: fields.into_keys().find(is_ignored), ..input })
    }

    /// Reads receipts, or the messages of `combctl pop --json` in any layout. Each is returned as soon as it has arrived,
    /// because the pop that follows it may wait for its ack.
    fn all_in(mut reader: Box<dyn BufRead>) -> Result<Inputs, Failure> {
        let first = loop {
            match reader.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => reader.consume(1),
                first => break first,
            }
        };
        let parse = |message: serde_json::Result<Box<RawValue>>| Input::parse(&message?);
        Ok(match first {
            Some(b'{') => {
                let messages = serde_json::Deserializer::from_reader(reader).into_iter();
                Box::new(messages.map(move |message| parse(message).map_err(no_message)))
            }
            Some(b'[') => {
                let messages: Vec<_> = serde_json::from_reader(reader).map_err(no_message)?;
                Box::new(messages.into_iter().map(move |message| parse(Ok(message)).map_err(no_message)))
            }
            _ => Box::new(reader.lines().flat_map(|line| {
                match line {
                    // A word after a receipt may be meant as its status, so a whole line is checked before its first ack.
                    Ok(line) => {
                        match line.split_whitespace().try_for_each(|word| Receipt::decode(word).map(drop)) {
                            Ok(()) => line
                                .split_whitespace()
                                .map(|word| Ok(Input { receipt: word.into(), ..Input::default() }))
                                .collect(),
                            Err(failure) => vec![Err(failure)],
                        }
                    }
                    Err(error) => vec![Err(error.into())],
                }
            })),
        })
    }
}

type Inputs = Box<dyn Iterator<Item = Result<Input, Failure>>>;

fn no_message(error: impl std::fmt::Display) -> Failure {
    failure!("the input is not a receipt from `combctl pop --json` ({error})")
}

fn standard_input() -> Result<Box<dyn BufRead>, Failure> {
    // Only a byte order mark begins with such a byte. That text is converted as a whole.
    let has_mark = std::io::stdin().lock().fill_buf()?.first().is_some_and(|byte| !byte.is_ascii());
    Ok(match has_mark {
        true => Box::new(Cursor::new(input::read(Path::new("-"))?)),
        false => Box::new(std::io::stdin().lock()),
    })
}

impl Ack {
    /// Combines the options with a message's own fields.
    fn resolve(&self, input: Input) -> Result<(Receipt, Outcome), Failure> {
        if let Some(name) = &input.unknown {
            if self.status.is_none() && input.status.is_none() {
                bail!(
                    "the field {name:?} has no effect, so the message would be completed; set its status, or pass --status"
                );
            }
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                warn(&format!(
                    "the field {name:?} has no effect; an ack reads status, error and retryAfterMs"
                ))
            });
        }
        let own = input.status.map(|text| {
            Status::from_str(&text, true)
                .map_err(|_| failure!("{text:?} is not a status; use completed, failed, retry or dlq"))
        });
        let status = match (self.status, own.transpose()?) {
            (Some(option), Some(own)) if option != own => {
                bail!("the message has another status than --status; remove one of them");
            }
            (option, own) => option.or(own).unwrap_or(Status::Completed),
        };
        if status == Status::Completed && !input.retry_after_ms.is_null() {
            bail!("retryAfterMs delays a retry; add --status failed or retry");
        }
        let error = match (status, input.error.or_else(|| self.error.clone()).filter(|it| !it.is_empty())) {
            (Status::Completed, Some(_)) => {
                bail!("an error describes a failure; add --status failed, retry or dlq");
            }
            (Status::Failed | Status::Dlq, None) => Some("failed with `combctl ack`".into()),
            (_, error) => error,
        };
        Ok((
            Receipt::decode(&input.receipt)?,
            Outcome { status, error, retry_after_ms: input.retry_after_ms },
        ))
    }

    pub(in crate::live) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        let inputs = Input::all_in(match &self.receipts[..] {
            [] if std::io::IsTerminal::is_terminal(&std::io::stdin()) => Box::new(std::io::empty()),
            [] => standard_input()?,
            [only] if only == "-" => standard_input()?,
            words => Box::new(Cursor::new(words.join(" "))),
        })?;
        let (mut sent, mut count, mut is_done, mut has_results) = (Ok(()), 0_u64, true, false);
        let (mut client, mut failed) = (client.clone(), BTreeMap::<_, Instant>::new());
        for input in inputs {
            let (receipt, outcome) = match input.and_then(|input| self.resolve(input)) {
                Ok(ack) => ack,
                Err(failure) => {
                    let note = if count == 0 { "nothing" } else { "neither this message nor a later one" };
                    sent = sent.and(Err(failure.note(format!("{note} was acknowledged"))));
                    break;
                }
            };
            count += 1;
            let mut must_stop = false;
            let is_resting = failed.get(&receipt.shard).is_some_and(|since| since.elapsed() < SHARD_REST);
            let result = match is_resting {
                true => Err(Failure::unavailable("its shard has just failed".into())),
                false => receipt.send(&mut client, &outcome),
            };
            let word = match result {
                Ok(result) => {
                    let word = describe(outcome.status, &result);
                    is_done &= has_succeeded(&result);
                    // The array is printed as it grows, because a pipe need never end.
                    if output.is_json {
                        let before = if std::mem::replace(&mut has_results, true) { ',' } else { '[' };
                        let _ = output.text(&format!("{before}{result}\n"));
                    }
                    word
                }
                Err(failure) => {
                    // One shard that is down must not cost the leases on the others. Any other failure ends the command, so
                    // that a pipe does not go on with messages that it cannot acknowledge.
                    must_stop = receipt.shard.is_none() || !matches!(failure, Failure::Unavailable { .. });
                    if !must_stop && !is_resting {
                        warn(&failure.to_string());
                        failed.insert(receipt.shard, Instant::now());
                    }
                    sent = sent.and(Err(if must_stop {
                        failure.note("no later message was acknowledged")
                    } else {
                        failure
                    }));
                    "no result"
                }
            };
            // A closed output must not turn a rejection into a success.
            if !output.is_json {
                let _ = output.text(&format!("{}: {word}\n", escape::text(&receipt.transaction_id)));
            }
            if must_stop {
                break;
            }
        }
        if count == 0 {
            sent?;
            warn("there is nothing to acknowledge; pass a receipt from `combctl pop`");
            return Ok(false);
        }
        if output.is_json {
            let _ = output.text(if has_results { "]\n" } else { "[]\n" });
        }
        sent.map(|()| is_done)
    }
}

fn describe(status: Status, result: &Value) -> &'static str {
    match status {
        _ if !has_succeeded(result) => "rejected",
        _ if result["dlq"] == true => "dead letter",
        _ if result["noop"] == true => "unchanged",
        Status::Completed => "completed",
        Status::Retry => "returned",
        Status::Failed | Status::Dlq => "failed",
    }
}
