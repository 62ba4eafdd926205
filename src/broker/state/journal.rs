//! The interface through which the broker uses the engine: checking for space, staging records and messages in the open
//! group commit, locating the bytes of messages, and working on whole segments for compaction.

use std::sync::Arc;

pub(crate) use comb_storage::engine::Room as Fit;
use comb_storage::engine::extraction::{Extraction, SegmentNews};
use comb_storage::engine::{Engine, Tier};
use comb_storage::format::alike::Batch;
use comb_storage::format::attribute::AttributeRecord;
use comb_storage::format::delta::Delta;
use comb_storage::format::row::RowRecord;
use comb_storage::format::run::RunHeader;
use comb_storage::index::{Place, Run};
use comb_storage::io::Ring;
use comb_storage::meters::Meters;
use comb_storage::types::{FileNumber, LogTime, Seq};

use crate::protocol::pop::Source;

/// Declares or implements the methods of [`Journal`] that work on whole segments. Each forwards to the method of `Engine`
/// with the same name, where it is documented. Only the storage thread calls them, so the journals of unit tests, which
/// have no segments, keep the default bodies.
macro_rules! segment_methods {
    ($form:ident) => {
        segment_methods! { @$form
            reads {
                fn active_segment() -> FileNumber;
                fn compressed_bytes(segment: FileNumber) -> Option<u64>;
                fn file_bytes(segment: FileNumber) -> u64;
                fn has_open() -> bool;
                fn has_room_to_move(bytes: u64) -> bool;
                fn is_full() -> bool;
                fn keeps_last_segment() -> bool;
                fn log_time() -> LogTime;
                fn open_runs() -> (Seq, u64);
                fn renewal_needs_commit() -> bool;
                fn segment_bytes() -> u64;
                fn spare_bytes() -> u64;
                fn staged() -> Seq;
                fn tier() -> &Arc<Tier>;
            }
            changes {
                fn can_move(bytes: u64) -> bool;
                fn drop_segment(segment: FileNumber);
                fn extract(extraction: Extraction);
                fn hurry_removal() -> bool;
                fn list(segment: FileNumber);
                fn list_runs(segment: FileNumber);
                fn renew_after(seq: Seq) -> bool;
                fn roll_soon();
                fn take_segment_news() -> Option<SegmentNews>;
                fn want_relief();
            }
        }
    };
    (@declare
        reads { $(fn $read:ident($($input:ident: $input_type:ty),*) -> $output:ty;)* }
        changes { $(fn $change:ident($($argument:ident: $argument_type:ty),*) $(-> $result:ty)?;)* }
    ) => {
        $(fn $read(&self, $(_: $input_type),*) -> $output { no_segments() })*
        $(fn $change(&mut self, $(_: $argument_type),*) $(-> $result)? { no_segments() })*
    };
    (@forward
        reads { $(fn $read:ident($($input:ident: $input_type:ty),*) -> $output:ty;)* }
        changes { $(fn $change:ident($($argument:ident: $argument_type:ty),*) $(-> $result:ty)?;)* }
    ) => {
        $(fn $read(&self, $($input: $input_type),*) -> $output { Engine::$read(self, $($input),*) })*
        $(fn $change(&mut self, $($argument: $argument_type),*) $(-> $result)? { Engine::$change(self, $($argument),*) })*
    };
}

fn no_segments() -> ! {
    unreachable!("only the engine has segments")
}

/// The operations of the engine that the broker uses. Staging cannot fail or be undone, so callers check `fits` first.
pub(crate) trait Journal {
    /// Whether `run_bytes` bytes of runs, including their headers, and `delta_bytes` bytes of records can be staged now
    /// in one group commit.
    fn fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit;

    /// Stages one record in the open group commit.
    fn stage(&mut self, delta: &Delta<'_>);

    /// Stages the record of a batch of ledger operations in the open group commit.
    fn stage_batch(&mut self, batch: &Batch) {
        self.stage(&Delta::Ledger(batch.record()));
    }

    /// Stages an attribute record in the open group commit.
    fn stage_attribute(&mut self, record: &AttributeRecord);

    /// Stages a row record in the open group commit.
    fn stage_row(&mut self, record: &RowRecord<'_>);

    /// Stages one run in the open group commit and returns its location. `entries` are its encoded messages, which
    /// total `run.bytes` bytes.
    fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place;

    /// Says that the last staged run is unlikely to be read soon, and so need not be cached.
    fn note_cold_run(&mut self) {}

    /// Returns the memory or file range that holds the messages of a staged or stored run. A staged run is always in
    /// memory.
    fn source(&self, run: &Run) -> Source;

    /// The meters in which compaction counts its work.
    fn meters(&self) -> &Meters {
        no_segments()
    }

    segment_methods!(declare);
}

/// An upper bound of the encoded size of a record without its variable-length fields, for use with `Journal::fits`.
pub(crate) const DELTA_BYTES: u64 = 256;

impl<R: Ring> Journal for Engine<R> {
    segment_methods!(forward);

    fn meters(&self) -> &Meters {
        Engine::meters(self)
    }

    fn fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit {
        self.room(run_bytes, delta_bytes)
    }

    fn stage(&mut self, delta: &Delta<'_>) {
        Engine::stage(self, delta);
    }

    fn stage_batch(&mut self, batch: &Batch) {
        Engine::stage_batch(self, batch);
    }

    fn stage_attribute(&mut self, record: &AttributeRecord) {
        Engine::stage_attribute(self, record);
    }

    fn stage_row(&mut self, record: &RowRecord<'_>) {
        Engine::stage_row(self, record);
    }

    fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place {
        Engine::stage_run(self, run, entries)
    }

    fn note_cold_run(&mut self) {
        Engine::note_cold_run(self);
    }

    fn source(&self, run: &Run) -> Source {
        Engine::source(self, run)
    }
}
