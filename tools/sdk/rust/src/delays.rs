//! Delayed messages, which the daemon keeps as timers until they are due.

use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::Timestamp;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::error::Error;
use crate::message::PushResult;
use crate::shards::Map;
use crate::transport::{Outgoing, Transport};

pub(crate) const TIMERS_PATH: &str = "/api/v1/timers";
pub(crate) const MAX_OPERATIONS: usize = 256;

#[derive(Deserialize)]
pub(crate) struct TimerResults {
    pub(crate) results: Vec<TimerResult>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerResult {
    status: String,
    txn: Option<String>,
    message_id: Option<String>,
    deliver_at: Option<String>,
}

impl From<TimerResult> for PushResult {
    fn from(TimerResult { status, txn, message_id, deliver_at }: TimerResult) -> PushResult {
        PushResult {
            message_id: message_id.unwrap_or_default(),
            transaction_id: txn.unwrap_or_default(),
            offset: u64::MAX,
            partition: String::new(),
            deliver_at: deliver_at.and_then(|time| time.parse::<Timestamp>().ok()?.try_into().ok()),
            payload_differs: false,
            status,
        }
    }
}

/// Recognizes a daemon without delays, and sets the code, which this route sends at the start of the text.
pub(crate) fn explain(error: Error) -> Error {
    let Error::Rejected { status, code, message } = &error else { return error };
    // An older daemon checks the timerKey, which these operations lack, before it checks their kind.
    let is_older = code == "no_such_route" || message.starts_with("timers_bad_request: timerKey must have");
    let (code, message) = match message.split_once(": ") {
        _ if is_older => ("delays_unsupported", "the daemon does not support delayed messages; upgrade it"),
        Some((name, detail)) if code.is_empty() && !name.contains(' ') => (name, detail),
        _ => return error,
    };
    Error::Rejected { status: *status, code: code.to_owned(), message: message.to_owned() }
}

pub(crate) async fn withdraw(
    transport: &Transport,
    budget: Duration,
    queue: &str,
    id: &str,
    partition: Option<&str>,
) -> Result<bool, Error> {
    let operation = json!({"op": "withdraw", "queue": queue, "txn": id, "partition": partition});
    let body = json!({"operations": [operation]}).to_string().into_bytes();
    let request = Outgoing::new(Method::POST, TIMERS_PATH, body, None);
    let shards = |map: &Map| match partition {
        Some(partition) => vec![map.owner_of_message(queue, partition, id)],
        None => map.shards_of(queue).to_vec(),
    };
    // The first round has no resends, so that a shard that is down does not delay a message that another one has.
    let mut failure = None;
    for retry_for in [Duration::ZERO, budget] {
        failure = None;
        for (_, response) in transport.ask_each(shards, &request, retry_for, |_| false).await {
            match response {
                Ok(TimerResults { results }) if results.iter().any(|each| each.status == "cancelled") => {
                    return Ok(true);
                }
                response => failure = failure.or(response.err()),
            }
        }
        if retry_for == budget || !failure.as_ref().is_some_and(|error| transport.may_resend(error)) {
            break;
        }
    }
    match failure {
        Some(error) => Err(explain(error)),
        None if request.is_in_doubt.load(Ordering::Relaxed) => Err(Error::Unavailable(format!(
            "{id:?} is not pending, but a request without a response may have cancelled it"
        ))),
        None => Ok(false),
    }
}
