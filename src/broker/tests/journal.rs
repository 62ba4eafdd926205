//! A journal in memory whose capacity a test controls.

use crate::broker::protocol::pop::Source;
use crate::broker::state::journal::memory::MemoryJournal;
use crate::broker::state::journal::{Fit, Journal};
use crate::format::attribute::AttributeRecord;
use crate::format::delta::Delta;
use crate::format::record::Record;
use crate::format::row::RowRecord;
use crate::format::run::RunHeader;
use crate::index::runs::{Place, Run};
use crate::types::PartitionId;
use std::cell::Cell;

#[derive(Default)]
pub(in crate::broker) struct Script {
    pub(in crate::broker) inner: MemoryJournal,
    /// Records that still fit; no limit if unset.
    pub(in crate::broker) room: Option<usize>,
    /// Every nth call of `fits` finds the open commit full.
    pub(in crate::broker) full_every: Option<u64>,
    /// Calls of `fits` that still succeed; no limit if unset.
    pub(in crate::broker) now_left: Cell<Option<u32>>,
    /// Maximum bytes of runs in one commit.
    pub(in crate::broker) limit: Option<u64>,
    /// The arguments of the last call of `fits`.
    pub(in crate::broker) asked: Cell<(u64, u64)>,
    /// Whether a record may be staged without a reservation.
    pub(super) allows_unreserved: bool,
    calls: Cell<u64>,
    /// The largest reservation before the current records, less the bytes that they have used.
    promised: Cell<u64>,
    is_staging: Cell<bool>,
}

impl Script {
    fn use_room(&mut self, record: &Record<'_>) {
        if let Some(room) = &mut self.room {
            *room = room.checked_sub(1).expect("staged without room");
        }
        if self.allows_unreserved {
            return;
        }
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let left = self.promised.get().checked_sub(bytes.len() as u64);
        self.promised.set(left.unwrap_or_else(|| panic!("no room was asked for {record:?}")));
        self.is_staging.set(true);
    }
}

impl Journal for Script {
    fn fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit {
        self.asked.set((run_bytes, delta_bytes));
        if let Some(limit) = self.limit.filter(|limit| run_bytes > *limit) {
            return Fit::TooLarge { limit };
        }
        self.calls.set(self.calls.get() + 1);
        if self.full_every.is_some_and(|every| self.calls.get().is_multiple_of(every)) {
            return Fit::Later;
        }
        let before = if self.is_staging.take() { 0 } else { self.promised.get() };
        self.promised.set(before.max(delta_bytes));
        let left = self.now_left.replace(self.now_left.get().map(|left| left.saturating_sub(1)));
        if self.room == Some(0) || left == Some(0) {
            Fit::Later
        } else {
            self.inner.fits(run_bytes, delta_bytes)
        }
    }

    fn stage(&mut self, delta: &Delta<'_>) {
        self.use_room(&Record::Delta(delta.clone()));
        self.inner.stage(delta);
    }

    fn stage_attribute(&mut self, record: &AttributeRecord) {
        self.use_room(&Record::Attribute(record.clone()));
        self.inner.stage_attribute(record);
    }

    fn stage_row(&mut self, record: &RowRecord<'_>) {
        self.use_room(&Record::Row(*record));
        self.inner.stage_row(record);
    }

    fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place {
        self.inner.stage_run(run, entries)
    }

    fn source(&self, partition: PartitionId, run: &Run) -> Source {
        self.inner.source(partition, run)
    }
}
