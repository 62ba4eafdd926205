//! Delayed messages, which the daemon keeps as timers until they are due.

use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::Timestamp;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::error::Error;
use crate::message::{PushResult, PushStatus};
use crate::router::Target;
use crate::spread::Outcomes;
use crate::transport::{Outgoing, Transport, escape, segment};

pub(crate) const TIMERS_PATH: &str = "/api/v1/timers";
pub(crate) const MAX_OPERATIONS: usize = 256;
const AMBIGUOUS: &str = "several partitions have a delayed message with this txn";
const ELSEWHERE: &str =
    "a cancel has not withdrawn its message, which waits in another partition; name that one, or none";

/// The response to a count of timers, or to a cancellation.
#[derive(Deserialize)]
struct Found {
    #[serde(default)]
    count: u64,
    #[serde(default)]
    results: Vec<TimerResult>,
}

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
    payload_differs: Option<bool>,
}

impl From<TimerResult> for PushResult {
    fn from(TimerResult { status, txn, message_id, deliver_at, payload_differs }: TimerResult) -> PushResult {
        PushResult {
            message_id: message_id.unwrap_or_default(),
            transaction_id: txn.unwrap_or_default(),
            offset: u64::MAX,
            partition: String::new(),
            deliver_at: deliver_at.and_then(|time| time.parse::<Timestamp>().ok()?.try_into().ok()),
            payload_differs,
            status: if status == "duplicate" { PushStatus::Duplicate } else { PushStatus::Stored },
        }
    }
}

fn ambiguous(outcome: &str) -> Error {
    let message = format!("{AMBIGUOUS}, {outcome}; name the partition");
    Error::rejected(400, "timers_bad_request", message)
}

/// Returns the shards at which the request found a message, and an error. An outage is one only if there are none.
async fn find(
    transport: &Transport,
    budget: Duration,
    (shards, rules): (&[u8], usize),
    request: &Outgoing<'_>,
) -> (Vec<u8>, Option<Error>) {
    let ask = |shard| async move {
        let Found { count, results } = transport.send(Target::Routed(shard, rules), request, budget).await?;
        Ok(count > 0 || results.iter().any(|each| each.status == "cancelled"))
    };
    let is_found = |known: &Outcomes<bool>| known.values().flatten().any(|found| *found);
    let outcomes = transport.ask_shards(shards, ask, is_found).await;
    let found =
        Vec::from_iter(outcomes.iter().filter(|(_, it)| matches!(it, Ok(true))).map(|(shard, _)| *shard));
    let error =
        outcomes.into_values().filter_map(Result::err).min_by_key(|error| transport.may_resend(error));
    let error = error.filter(|error| found.is_empty() || !transport.may_resend(error));
    (found, error)
}

fn count_path(queue: &str, id: &str) -> String {
    let prefix = escape(&format!("push:{}:", id.replace('%', "%25").replace(':', "%3A")));
    format!("{TIMERS_PATH}/{}?mode=count&prefix={prefix}", segment(queue))
}

/// Looks at the other shards of a queue, which the daemon's own warning about a wrong partition cannot see.
async fn warn_if_elsewhere(transport: &Transport, (shards, rules): (&[u8], usize), queue: &str, id: &str) {
    let path = count_path(queue, id);
    let request = &Outgoing::new(Method::GET, &path, Vec::new(), None);
    let ask = |shard| transport.send::<Found>(Target::Routed(shard, rules), request, Duration::ZERO);
    if transport.ask_shards(shards, ask, |_| true).await.values().flatten().any(|found| found.count > 0) {
        transport.warn_once(&format!("queue {queue:?}: {ELSEWHERE}"));
    }
}

/// With several shards, it first reads which of them has the message. A token that may not read cancels on all.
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
    loop {
        let routes = transport.router.routes();
        let (map, rules) = (&routes.map, routes.map.rules.len());
        let mut shards = match partition {
            Some(partition) => vec![map.owner_of_message(queue, partition, id)],
            None => map.shards_of(queue).to_vec(),
        };
        if shards.len() > 1 {
            let path = count_path(queue, id);
            let count = Outgoing::new(Method::GET, &path, Vec::new(), None);
            match find(transport, budget, (&shards, rules), &count).await {
                (_, Some(error)) if error.is_rerouted() => continue,
                (_, Some(error)) if error.status() == Some(403) => {}
                (holders, _) if holders.len() > 1 => return Err(ambiguous("so none was cancelled")),
                (_, Some(error)) => return Err(error),
                (holders, None) => shards = holders,
            }
        }
        let (cancelled, error) = find(transport, budget, (&shards, rules), &request).await;
        return match (cancelled.first(), error) {
            (None, Some(error)) if error.is_rerouted() => continue,
            (Some(shard), Some(error)) if error.has_reason("ambiguous") => {
                Err(ambiguous(&format!("and only that on shard {shard} is known to be cancelled")))
            }
            (_, Some(error)) if !error.is_rerouted() => Err(error),
            (None, _) if request.is_in_doubt.load(Ordering::Relaxed) => Err(Error::Unavailable(format!(
                "{id:?} is not pending, but a request without a response may have cancelled it"
            ))),
            (None, _) if partition.is_some() => {
                let others =
                    Vec::from_iter(map.shards_of(queue).iter().copied().filter(|it| !shards.contains(it)));
                warn_if_elsewhere(transport, (&others, rules), queue, id).await;
                Ok(false)
            }
            (shard, _) => Ok(shard.is_some()),
        };
    }
}
