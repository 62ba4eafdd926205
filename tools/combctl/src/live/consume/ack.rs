//! `combctl ack`.

use std::collections::BTreeMap;
use std::path::Path;

use clap::{Args, ValueEnum};
use comb::telemetry::escape;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::RawValue;

use super::receipt::{Outcome, Receipt, Status, has_succeeded};
use crate::failure::Failure;
use crate::live::{Session, input};
use crate::output::warn;

#[derive(Debug, Args)]
pub(crate) struct Ack {
    /// Receipts from `combctl pop`. Without one, or with -, the output of `combctl pop --json` is read from standard input.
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
    /// A field that is not in `KNOWN_FIELDS`.
    #[serde(skip)]
    unknown: Option<String>,
}

/// The fields that a pop prints, and those that an ack reads. Any other may be meant to report a failure.
const KNOWN_FIELDS: &str = "receipt id transactionId originalTransactionId traceId data headers producerSub createdAt \
    partitionId partition leaseId consumerGroup deliveryAttempt offset operation status error retryAfterMs";

impl Input {
    /// It reads the message twice, because `serde(flatten)` would reject a payload with very large numbers.
    fn parse(message: &RawValue) -> serde_json::Result<Input> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(message.get())?;
        let unknown =
            fields.into_keys().find(|name| !KNOWN_FIELDS.split_whitespace().any(|known| known == name));
        Ok(Input { unknown, ..serde_json::from_str(message.get())? })
    }

    /// Reads receipts, or the messages of `combctl pop --json` in any layout.
    fn all_in(input: &str) -> Result<Vec<Input>, Failure> {
        if !input.trim_start().starts_with(['{', '[']) {
            return Ok(input
                .split_whitespace()
                .map(|word| Input { receipt: word.into(), ..Input::default() })
                .collect());
        }
        let messages: serde_json::Result<Vec<&RawValue>> = match input.trim_start().starts_with('[') {
            true => serde_json::from_str(input),
            false => serde_json::Deserializer::from_str(input).into_iter().collect(),
        };
        messages.and_then(|messages| messages.into_iter().map(Input::parse).collect()).map_err(|error| {
            Failure::Plain(format!(
                "the input is not a receipt from `combctl pop --json` ({error}); nothing was acknowledged"
            ))
        })
    }
}

impl Ack {
    /// Combines the options with a message's own fields.
    fn resolve(&self, input: Input) -> Result<(Receipt, Outcome), Failure> {
        if let Some(name) = input.unknown.as_ref().filter(|_| self.status.is_none() && input.status.is_none())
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

    pub(in crate::live) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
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
