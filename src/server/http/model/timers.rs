//! Responses of the timer routes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb_broker::encryption::KeyId;
use comb_broker::state::Row;
use comb_broker::timers::{Pending, TimerOutcome};
use comb_storage::format::entry::Entry;
use comb_storage::format::headers::split_headers;
use comb_storage::format::timer::Timer;
use comb_storage::types::WallTime;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::service::Error;
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::json::given;
use crate::service::json::schema::ExactTimestamp;
use crate::service::timers::TimerOperation;

fn decode(row: &Row) -> Result<(Timer<'_>, Entry<'_>), Error> {
    let decoded =
        Timer::decode(row.key(), row.value()).and_then(|timer| Ok((timer, Entry::decode(timer.entry)?.0)));
    decoded.map_err(|error| Error::internal(format!("a stored timer is invalid: {error}")))
}

/// The result of a timer operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerResult<'a> {
    /// False only for `absent`.
    ok: bool,
    /// `absent` means that the timer never existed, was cancelled, or has fired. `duplicate` means that a `push` changed
    /// nothing, because its id is pending or stored.
    #[cfg_attr(test, schemars(extend("enum" = ["scheduled", "rescheduled", "cancelled", "absent", "duplicate"])))]
    status: &'static str,
    queue: &'a str,
    timer_key: String,
    /// The timer's transaction id; for `absent`, that of the request.
    txn: Option<String>,
    /// The id that the message will have.
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at: Option<ExactTimestamp>,
    /// For `duplicate`: whether the original has another payload, or null if it is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_differs: Option<Option<bool>>,
}

impl<'a> TimerResult<'a> {
    pub(crate) fn new(
        sent: &'a TimerOperation<'_>,
        outcome: &TimerOutcome,
        payload_differs: Option<bool>,
    ) -> Result<TimerResult<'a>, Error> {
        let (status, stored) = match outcome {
            TimerOutcome::Scheduled(row) => ("scheduled", Some(decode(row)?)),
            TimerOutcome::Rescheduled(row) => ("rescheduled", Some(decode(row)?)),
            TimerOutcome::Cancelled(row) => ("cancelled", Some(decode(row)?)),
            TimerOutcome::Pending(row) => ("duplicate", Some(decode(row)?)),
            TimerOutcome::Stored(_) => ("duplicate", None),
            TimerOutcome::Absent => ("absent", None),
            TimerOutcome::OtherKind => {
                crate::service::ignored::hint(
                    "op",
                    "has not removed a pending timer that has this name as its key or txn; use withdraw and \"txn\" for a \
                     delayed push, and cancel and \"timerKey\" for a timer with a key",
                );
                ("absent", None)
            }
            TimerOutcome::Elsewhere => {
                crate::service::ignored::hint(
                    "partition",
                    "has no delayed message with this txn, but another partition has one, which is not withdrawn; name that one, or none",
                );
                ("absent", None)
            }
        };
        let pending = stored.as_ref().filter(|_| !matches!(outcome, TimerOutcome::Cancelled(_)));
        Ok(TimerResult {
            ok: !matches!(outcome, TimerOutcome::Absent | TimerOutcome::Elsewhere | TimerOutcome::OtherKind),
            status,
            queue: sent.queue(),
            timer_key: stored.as_ref().map_or(sent.key(), |(timer, _)| timer.key).to_owned(),
            txn: stored
                .as_ref()
                .map(|(_, entry)| &*entry.transaction_id)
                .or(given(&sent.txn))
                .map(str::to_owned),
            message_id: match outcome {
                TimerOutcome::Stored(verdict) => Some(verdict.id.text()),
                _ => pending.map(|(_, entry)| entry.id.text()),
            },
            deliver_at: pending.map(|(timer, _)| ExactTimestamp(timer.deliver_at)),
            payload_differs: (status == "duplicate").then_some(payload_differs),
        })
    }
}

/// One result per operation, in order.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TimerResults<'a> {
    pub(crate) results: Vec<TimerResult<'a>>,
}

/// A pending timer.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerRow<'a> {
    queue: &'a str,
    pub(crate) timer_key: &'a str,
    #[serde(flatten)]
    details: TimerDetails<'a>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct TimerDetails<'a> {
    partition: &'a str,
    deliver_at: ExactTimestamp,
    txn: String,
    message_id: String,
    /// Always false: payloads are decompressed when they are scheduled.
    payload_zstd: bool,
    /// The daemon or the client encrypted the payload.
    encrypted: bool,
    producer_sub: Option<&'a str>,
    /// For a due timer, the consecutive failed attempts to fire into its queue.
    attempts: u32,
    last_error: Option<&'a str>,
    /// Always false: firing is atomic.
    claimed: bool,
    created_at: ExactTimestamp,
    updated_at: ExactTimestamp,
    #[serde(skip)]
    payload: &'a [u8],
}

impl<'a> TimerRow<'a> {
    pub(crate) fn new(Pending { row, failure }: &'a Pending) -> Result<TimerRow<'a>, Error> {
        let (timer, entry) = decode(row)?;
        let details = TimerDetails {
            partition: timer.partition,
            deliver_at: ExactTimestamp(timer.deliver_at),
            txn: entry.transaction_id.to_string(),
            message_id: entry.id.text(),
            payload_zstd: false,
            encrypted: timer.client_encrypted || KeyId::of_payload(entry.payload).is_some(),
            producer_sub: entry.producer,
            attempts: failure.as_ref().map_or(0, |failure| failure.attempts),
            last_error: failure.as_ref().map(|failure| &*failure.error),
            claimed: false,
            created_at: ExactTimestamp(timer.created),
            updated_at: ExactTimestamp(WallTime(row.version())),
            payload: entry.payload,
        };
        Ok(TimerRow { queue: timer.queue, timer_key: timer.key, details })
    }
}

/// A timer with its payload, if it is pending.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerPeek<'a> {
    found: bool,
    queue: &'a str,
    timer_key: &'a str,
    /// The stored bytes in base64. For an encrypted queue they are ciphertext.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// For an encrypted queue they are a part of the ciphertext instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<Headers>"))]
    headers: Option<&'a RawValue>,
    #[serde(flatten)]
    details: Option<TimerDetails<'a>>,
}

impl<'a> TimerPeek<'a> {
    pub(crate) fn new(queue: &'a str, timer_key: &'a str, row: Option<TimerRow<'a>>) -> TimerPeek<'a> {
        let details = row.map(|row| row.details);
        let (headers, payload) = details.as_ref().map(|details| split_headers(details.payload)).unzip();
        let headers = headers.and_then(|json| serde_json::from_slice(json).ok());
        let payload = payload.map(|bytes| STANDARD.encode(bytes));
        TimerPeek { found: details.is_some(), queue, timer_key, payload, headers, details }
    }
}

/// A page of timers in key order, or with `mode=count` their number.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged, rename_all_fields = "camelCase")]
pub(crate) enum TimerList<'a> {
    Page {
        rows: Vec<TimerRow<'a>>,
        truncated: bool,
        /// The `after` of the next page; null on the last one.
        next_after: Option<&'a str>,
    },
    Count {
        count: usize,
    },
}

/// A page of the queues that have pending timers.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerQueues<'a> {
    pub(crate) queues: Vec<TimerQueue<'a>>,
    pub(crate) truncated: bool,
    /// The `after` of the next page; null on the last one.
    pub(crate) next_after: Option<&'a str>,
}

/// The number of pending timers of a queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TimerQueue<'a> {
    pub(crate) queue: &'a str,
    pub(crate) timers: usize,
}
