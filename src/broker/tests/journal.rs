//! A journal in memory whose capacity a test controls.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::engine::Machine;
use comb_storage::format::attribute::AttributeRecord;
use comb_storage::format::delta::Delta;
use comb_storage::format::record::Record;
use comb_storage::format::row::RowRecord;
use comb_storage::format::run::{RunHeader, RunItem};
use comb_storage::index::{Found, Lookup, Place, Run, SegmentRows};
use comb_storage::types::{FileNumber, IdHash, MessageId};

use crate::protocol::pop::Source;
use crate::runtime::core::Core;
use crate::state::State;
use crate::state::journal::{Fit, Journal};

/// The number of runs per segment. It is small, so that nearly every test reads messages from sealed segments.
const RUNS_PER_SEGMENT: usize = 2;
/// Maximum number of sealed segments, so that tests with very many messages stay quick.
const SEGMENTS_MAX: usize = 32;

/// Simulates index files: it takes the rows of sealed segments out of the state, and serves lookups from them.
#[derive(Default)]
pub(crate) struct MemoryIndex {
    rows: BTreeMap<FileNumber, Arc<SegmentRows>>,
}

impl MemoryIndex {
    /// Seals all segments but the newest and drops their rows.
    pub(crate) fn seal(&mut self, core: &mut Core<Script>) {
        let mut number = self.rows.last_key_value().map_or(FileNumber(1), |(last, _)| last.next());
        while core.state.index().rows(number.next()).is_some() {
            if let Some(rows) = core.state.index().rows(number) {
                self.rows.insert(number, rows);
                core.state.index_mut().set_indexed(number);
            }
            number = number.next();
        }
        while core.state.evict_rows(0) {}
    }

    /// Runs the lookups and passes their results to the core.
    pub(crate) fn answer(&self, core: &mut Core<Script>, lookups: &[Lookup]) {
        for lookup in lookups {
            let segment = lookup.segment().expect("there are no id maps");
            let rows = self.rows.get(&segment).expect("only sealed segments are looked up");
            let mut runs = Vec::new();
            rows.each(segment, |partition, run, _, _| {
                if partition == lookup.partition() {
                    runs.push(run);
                }
            });
            let found = match *lookup {
                Lookup::Runs { from, .. } => {
                    Found::Runs(runs.into_iter().filter(|run| run.end() > from).collect())
                }
                Lookup::Created { time, end, .. } => {
                    let first = runs.iter().find(|run| run.created >= time);
                    Found::Created(first.map_or(end, |run| run.base))
                }
                Lookup::Find { partition, hash, .. } => Found::Ids(rows.find(partition, hash).collect()),
                Lookup::Map { .. } => Found::UnreadableMap,
            };
            core.answer_lookup(*lookup, found);
        }
    }
}

/// A record or run that was staged in a `Script`.
pub(crate) enum Staged {
    /// A record, encoded.
    Record(Vec<u8>),
    /// A run: its header, the transaction id hash and message id of each message, and its location.
    Run(RunHeader, Vec<(IdHash, MessageId)>, Place),
}

#[derive(Default)]
pub(crate) struct Script {
    runs: Vec<Vec<u8>>,
    /// Everything that was staged, in order.
    pub(crate) log: Vec<Staged>,
    /// Debug text of every staged record, in order.
    pub(crate) records: Vec<String>,
    /// If set, `fits` reports a full disk for runs of more than this many bytes.
    pub(crate) full_above: Option<u64>,
    /// If set, `fits` returns this instead of `Fit::Now`.
    pub(crate) fit: Option<Fit>,
    /// If set, `source` returns unreadable files instead of bytes, so that tests reach the code that loads runs.
    pub(crate) cold: bool,
    /// Records that still fit; no limit if unset.
    pub(crate) room: Option<usize>,
    /// Every nth call of `fits` finds the open commit full.
    pub(crate) full_every: Option<u64>,
    /// Calls of `fits` that still succeed; no limit if unset.
    pub(crate) now_left: Cell<Option<u32>>,
    /// Maximum bytes of runs in one commit.
    pub(crate) limit: Option<u64>,
    /// The arguments of the last call of `fits`.
    pub(crate) asked: Cell<(u64, u64)>,
    /// Whether a record may be staged without a reservation.
    pub(super) allows_unreserved: bool,
    calls: Cell<u64>,
    /// The largest reservation before the current records, less the bytes that they have used.
    promised: Cell<u64>,
    is_staging: Cell<bool>,
}

impl Script {
    /// The state that recovery would build from everything that was staged.
    pub(crate) fn replay(&self) -> State {
        let mut state = State::default();
        for staged in &self.log {
            let applied = match staged {
                Staged::Record(bytes) => {
                    state.apply_record(&Record::decode(&mut bytes.as_slice()).expect("a record"))
                }
                Staged::Run(run, ids, place) => state.apply_run(run, ids, *place),
            };
            applied.expect("what was staged applies");
            state.forget_notes();
        }
        state.verify().expect("nothing is missing");
        state
    }

    fn append(&mut self, record: &Record<'_>) {
        if let Some(room) = &mut self.room {
            *room = room.checked_sub(1).expect("staged without room");
        }
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        if !self.allows_unreserved {
            let left = self.promised.get().checked_sub(bytes.len() as u64);
            self.promised.set(left.unwrap_or_else(|| panic!("no room was asked for {record:?}")));
            self.is_staging.set(true);
        }
        self.log.push(Staged::Record(bytes));
    }
}

struct Unreadable;

impl comb_storage::io::ReadAt for Unreadable {
    fn read_at(&self, _: u64, _: usize) -> std::io::Result<bytes::Bytes> {
        Err(std::io::Error::other("unreadable"))
    }

    fn path(&self) -> &std::path::Path {
        std::path::Path::new("memory")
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
        } else if self.full_above.is_some_and(|most| run_bytes > most) {
            Fit::Full { free_bytes: 0, copies: true }
        } else {
            self.fit.unwrap_or(Fit::Now)
        }
    }

    fn stage(&mut self, delta: &Delta<'_>) {
        self.append(&Record::Delta(delta.clone()));
        self.records.push(format!("{delta:?}"));
    }

    fn stage_attribute(&mut self, record: &AttributeRecord) {
        self.append(&Record::Attribute(record.clone()));
        self.records.push(format!("{record:?}"));
    }

    fn stage_row(&mut self, record: &RowRecord<'_>) {
        self.append(&Record::Row(*record));
    }

    fn stage_run(&mut self, header: &RunHeader, entries: &[&[u8]]) -> Place {
        let bytes: Vec<u8> = entries.concat();
        assert_eq!(bytes.len(), header.bytes as usize);
        let run = self.runs.len();
        let segment = (run / RUNS_PER_SEGMENT).min(SEGMENTS_MAX);
        let place = Place { segment: FileNumber(segment as u64 + 1), position: run as u64 };
        let item = RunItem { header: *header, entries: &bytes, position: 0 };
        let mut ids = Vec::new();
        item.ids(&mut ids).expect("whole messages");
        self.log.push(Staged::Run(*header, ids, place));
        self.runs.push(bytes);
        place
    }

    fn source(&self, run: &Run) -> Source {
        if self.cold {
            return Source::File {
                file: Arc::new(Unreadable),
                position: run.place.position,
                bytes: run.bytes,
            };
        }
        let index = usize::try_from(run.place.position).expect("small");
        Source::Memory(self.runs.get(index).expect("staged").clone().into())
    }
}
