//! The timers and delayed messages that `salvage` can read in later commits, but cannot restore.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use comb_broker::state::State;
use comb_server::http::wire_time;
use comb_storage::format::record::Record;
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::timer::Timer;
use comb_storage::types::Seq;
use serde_json::{Value, json};

/// How many the text names.
const NAMED_MAX: usize = 20;

/// By row key. A timer that has fired or was cancelled in a later readable commit is not among them.
#[derive(Default)]
pub(crate) struct LostTimers(BTreeMap<Vec<u8>, Lost>);

struct Lost {
    queue: String,
    key: String,
    deliver_at: String,
    seq: Seq,
}

impl LostTimers {
    /// Call it, in order, for the records of the commits after the restored state.
    pub(crate) fn note(&mut self, seq: Seq, record: &Record<'_>, restored: Option<&State>) {
        let Record::Row(RowRecord { space: Space::Timers, key, value, .. }) = *record else { return };
        let timer = value.and_then(|value| Timer::decode(key, value).ok());
        // A schedule has another prefix. Of a restored timer, only the change is lost.
        let timer = timer.filter(|timer| {
            key.starts_with(&comb_broker::state::timer_prefix(timer.queue))
                && restored.is_none_or(|state| state.rows(Space::Timers).get(key).is_none())
        });
        match timer {
            Some(Timer { queue, key: name, deliver_at, .. }) => {
                let lost =
                    Lost { queue: queue.into(), key: name.into(), deliver_at: wire_time(deliver_at), seq };
                self.0.insert(key.to_vec(), lost)
            }
            None => self.0.remove(key),
        };
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn rows(&self) -> Value {
        let row = |it: &Lost| json!({"queue": it.queue, "timerKey": it.key, "deliverAt": it.deliver_at, "seq": it.seq.0});
        self.0.values().map(row).collect()
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for Lost { queue, key, deliver_at, seq } in self.0.values().take(NAMED_MAX) {
            let _ =
                writeln!(text, "lost: timer {key:?} of queue {queue:?}, due {deliver_at}, set in seq {seq}");
        }
        if !self.0.is_empty() {
            let _ = writeln!(
                text,
                "lost timers and delayed messages: at least {}; --json lists all. Have their producers send them again",
                self.count()
            );
        }
        text
    }
}
