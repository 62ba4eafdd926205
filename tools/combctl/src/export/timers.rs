//! The lines of timers and delayed messages, which follow those of the stored messages.

use comb_broker::encryption::Keyring;
use comb_broker::state::State;
use comb_server::http::wire_time;
use comb_storage::format::entry::Entry;
use comb_storage::format::row::Space;
use comb_storage::format::timer::Timer;
use comb_storage::types::WallTime;
use serde::Serialize;
use serde_json::json;

use super::{Position, Selection, with_raw};
use crate::arguments::headers::{self, Headers};
use crate::failure::Failure;
use crate::keys::encrypted_field;

/// The fields of a timer's line other than its payload.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerHead<'a> {
    /// When the timer was last set.
    pub(crate) created_at: String,
    pub(crate) deliver_at: String,
    pub(crate) message_id: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) producer_sub: Option<&'a str>,
    pub(crate) queue: &'a str,
    pub(crate) timer_key: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) client_encrypted: bool,
    pub(crate) transaction_id: &'a str,
    #[serde(skip_serializing_if = "Headers::is_empty")]
    pub(crate) headers: Headers,
}

impl TimerHead<'_> {
    /// A payload that the daemon has encrypted stays so.
    pub(crate) fn line(&self, payload: &[u8]) -> String {
        match encrypted_field(payload) {
            Some(field) => with_raw(&json!(self), "encryptedPayload", &field.to_string()),
            None => super::with_payload(self, &String::from_utf8_lossy(payload)),
        }
    }
}

impl Selection {
    /// Whether a timer that was set at this time is selected. It has no offset or seq, so a selection by these has none.
    pub(crate) fn has_timer(&self, partition: &str, set: WallTime) -> bool {
        self.seq.is_none()
            && (self.offsets.first, self.offsets.last) == (0, u64::MAX)
            && self.partition.as_ref().is_none_or(|only| only == partition)
            && self.since.is_none_or(|since| set >= since)
            && self.before.is_none_or(|before| set < before)
    }
}

/// The selected timers of a data directory in the order in which they fire, each with its position.
pub(crate) fn stored_timers<'a>(
    state: &'a State,
    selection: &Selection,
) -> Result<Vec<(Position, Timer<'a>)>, Failure> {
    let mut timers = Vec::new();
    for row in state.rows(Space::Timers).scan(&comb_broker::state::timer_prefix(&selection.queue), None) {
        let (timer, time) = (Timer::decode(row.key(), row.value())?, WallTime(row.version()));
        if selection.has_timer(timer.partition, time) {
            // No partition id has the highest bit.
            timers.push((Position { order: (1 << 63 | timer.due_us, time.0), time }, timer));
        }
    }
    timers.sort_by_key(|(position, _)| position.order);
    Ok(timers)
}

pub(super) fn line_of(timer: &Timer<'_>, set: WallTime, keys: &Keyring) -> Result<String, Failure> {
    let (entry, mut decryptor) = (Entry::decode(timer.entry)?.0, keys.decryptor());
    let (headers, payload) = headers::split(decryptor.payload(entry.id, entry.payload)?);
    let head = TimerHead {
        created_at: wire_time(set),
        deliver_at: exact_time(timer.deliver_at),
        message_id: &entry.id.text(),
        partition: timer.partition,
        producer_sub: entry.producer,
        queue: timer.queue,
        timer_key: timer.key,
        client_encrypted: timer.client_encrypted,
        transaction_id: &entry.transaction_id,
        headers,
    };
    Ok(head.line(payload))
}

/// With microseconds, so that timers keep their order.
fn exact_time(time: WallTime) -> String {
    let time = jiff::Timestamp::from_microsecond(time.0.try_into().unwrap_or(i64::MAX));
    format!("{:.6}", time.unwrap_or(jiff::Timestamp::MAX))
}
