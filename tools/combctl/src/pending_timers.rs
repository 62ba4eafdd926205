//! The delayed messages and timers that `replay` copies after the stored messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb::broker::state::State;
use comb::format::entry::Entry;
use comb::format::row::Space;
use comb::format::timer::Timer;
use comb::http::wire_time;
use comb::types::{Offset, WallTime};
use serde_json::{Value, json};

use crate::destination::Item;
use crate::export::{Message, Selection, with_raw};
use crate::failure::Failure;
use crate::headers;
use crate::live::{Client, Route};

/// The start of the key of a delayed push.
const PUSH_PREFIX: &str = "push:";

/// What makes an item a timer.
pub(crate) struct Delay {
    key: String,
    at: WallTime,
    is_client_encrypted: bool,
}

impl Delay {
    /// The transaction id of the target's timer that `operation` would replace. A delayed push replaces none.
    pub(crate) fn replaced(&self, target: &Client, queue: &str) -> Result<Option<String>, Failure> {
        if self.key.starts_with(PUSH_PREFIX) {
            return Ok(None);
        }
        let timer: Value = target.get(&Route::api(&["timers", queue, &self.key]))?;
        let is_found = timer.get("found").is_some_and(|found| found == true);
        Ok(is_found.then(|| timer.get("txn").and_then(Value::as_str).unwrap_or_default().to_owned()))
    }

    /// The operation that creates the timer.
    pub(crate) fn operation(&self, item: &Item) -> String {
        let mut operation = json!({"queue": item.queue, "txn": item.transaction_id});
        headers::add(&mut operation, &item.headers);
        let mut set = |name: &str, value| crate::inspect::add(&mut operation, name, value);
        let delay_us = i64::try_from(self.at.0).unwrap_or(i64::MAX) - jiff::Timestamp::now().as_microsecond();
        let is_push = self.key.starts_with(PUSH_PREFIX);
        // The key of a push without a partition ends in the colon.
        if !is_push || !self.key.ends_with(':') {
            set("partition", item.partition.as_str().into());
        }
        match is_push && delay_us > 0 {
            true => set("at", wire_time(self.at).into()),
            false => set("delayMs", delay_us.max(0).unsigned_abs().div_ceil(1000).into()),
        }
        if is_push {
            set("op", "push".into());
            return with_raw(&operation, "data", &item.payload);
        }
        set("op", "schedule".into());
        set("timerKey", self.key.as_str().into());
        set("payload", STANDARD.encode(&item.payload).into());
        set("encrypted", self.is_client_encrypted.into());
        operation.to_string()
    }
}

/// The selected timers, each with the line of its message. They have no offset or seq, so a selection by these has none.
pub(crate) fn selected<'a>(
    state: &'a State,
    selection: &'a Selection,
) -> impl Iterator<Item = Result<(String, Delay), Failure>> {
    let Selection { queue, partition, offsets, since, before, seq, .. } = selection;
    let has_timers = seq.is_none() && (offsets.first, offsets.last) == (0, u64::MAX);
    let prefix = comb::unstable::timer_prefix(queue);
    let rows = state.rows(Space::Timers).scan(&prefix, None).filter(|row| {
        let set = WallTime(row.version());
        has_timers && since.is_none_or(|since| set >= since) && before.is_none_or(|before| set < before)
    });
    rows.collect::<Vec<_>>().into_iter().filter_map(move |row| {
        let decoded = Timer::decode(row.key(), row.value())
            .and_then(|timer| Ok((timer, Entry::decode(timer.entry)?.0)));
        let (timer, entry) = match decoded {
            Ok(decoded) => decoded,
            Err(error) => {
                return Some(Err(Failure::Plain(format!("a timer of queue {queue:?} is corrupt: {error}"))));
            }
        };
        let (offset, created) = (Offset(0), timer.created);
        let message =
            Message { queue, partition: timer.partition, offset, created, entry: &entry, is_repeat: false };
        let delay = Delay {
            key: timer.key.to_owned(),
            at: timer.deliver_at,
            is_client_encrypted: timer.client_encrypted,
        };
        partition.as_ref().is_none_or(|only| only == timer.partition).then(|| Ok((message.line(), delay)))
    })
}
