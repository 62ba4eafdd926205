//! The storage engine: group commits, checkpoints and recovery.
//!
//! The engine makes the messages and records that the broker stages durable, in order, and restores them at startup. It
//! does not decide what a request does. Start reading at `commit/mod.rs`, which explains the write path. `checkpoint.rs`
//! bounds the work of [`recovery`], and `maintenance.rs` performs the slow file operations on a thread of its own.
//! [`start`] builds all of them from a recovered directory.
//!
//! Three rules hold everywhere:
//! - A commit is durable when its frames have been written in full and their data syncs have succeeded. A frame that
//!   has a durable copy in the cursor frame or in the Raft log may be written later.
//! - The *watermark* is the highest seq up to which every commit is durable. It also waits for earlier no-op frames.
//! - After the first failed write or sync, the engine is *poisoned* and confirms no further commit.

mod buffers;
pub(crate) mod checkpoint;
pub(crate) mod commit;
pub mod compression;
pub mod export;
pub mod extraction;
mod headroom;
pub mod history;
pub(crate) mod id_maps;
pub mod index_file;
mod indexing;
pub(crate) mod integrity;
mod job_stream;
pub(crate) mod lane;
pub(crate) mod lookup;
pub(crate) mod machine;
pub(crate) mod maintenance;
pub(crate) mod overlay;
mod pins;
mod preparation;
pub(crate) mod purge;
mod read_error;
pub(crate) mod readers;
mod reads;
pub(crate) mod reasons;
pub mod rebuild;
pub mod recovery;
mod removal;
pub mod replicated;
mod space;
pub(crate) mod staging;
pub mod start;
pub mod superblock;
pub mod tables;
pub(crate) mod tier;

pub use self::checkpoint::Writing;
pub use self::commit::Engine;
pub use self::compression::Mode as Compression;
pub use self::id_maps::{Needs, Slow};
pub use self::integrity::{
    Excerpt, Flaw, FrameId, Mend, MendStep, Suspect, Suspects, ValidPrefix, indexed_runs, is_valid_stub,
    open_checkpoint, open_index,
};
pub use self::lookup::{Answer, Ask, LookedUp, LookupWorker};
pub use self::machine::{Impossible, Machine, Snapshot, SnapshotCursor};
pub use self::maintenance::{Job, Maintenance, Outcome};
pub use self::overlay::{Horizon, Retired, View, ViewFile};
pub use self::purge::{SAVED_COMMITS_SUFFIX, marker_path};
pub use self::read_error::ReadError;
pub use self::reasons::read::{ReasonRead, is_lost};
pub use self::reasons::{LongReasons, ReasonPlace, ReasonTotals, StoredReason};
pub use self::recovery::bounded::{MemoryGuard, WithoutIndex, read_only};
pub use self::recovery::confirmed::{
    KnownCommits, LossMarker, last_confirmed, mark_lost_commit, may_have_lost_power,
};
pub use self::recovery::redo::Redo;
pub use self::recovery::substitute::substitute_for;
pub use self::staging::{Room, Source};
pub use self::tables::expand::{Remnant, Remnants};
pub use self::tables::fetch::{Fetched, TableHits, TableQuery};
pub use self::tables::read::{Table, check_copy};
pub use self::tables::rows::Rows;
pub use self::tables::work::{TableJob, TableNews};
pub use self::tables::write::{TableWriter, Written};
pub use self::tier::check::{ArchiveCheck, ArchiveFaults, Spot};
pub use self::tier::copies::{Local, Objects, Receipt, in_either, is_damage};
pub use self::tier::offload::{
    OffloadPolicy, Offloader, SegmentSurvey, SurveyedSegment, TierNode, Trust, Uploader, write_stub,
};
pub use self::tier::{FetchLimits, Fetcher, HeldChunks, Need, STUB_BYTES_MAX, Tier, Wait, path_of, stubs_in};
pub use crate::log::content::Content;
pub use crate::log::files::Layout;

use crate::format::file_header::{FileHeader, FileKind};
use crate::types::{BLOCK_BYTES, Epoch, FileNumber, LogId, Seq};

/// How sealed index files are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexReads {
    /// Through memory mappings, where the file system supports them.
    Mapped,
    /// With positional reads.
    Positional,
}

/// The settings of the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSettings {
    /// The size of a new segment.
    pub segment_bytes: u64,
    /// The size of a new cursor file.
    pub cursor_file_bytes: u64,
    /// A commit accepts no more messages once its message frame has this size.
    pub group_bytes: u64,
    /// The maximum size of an atomic write. It is also limited to half a segment.
    pub atomic_group_bytes: u64,
    /// The largest message frame that a single node copies into the cursor frame, so that its commit needs one write.
    pub copied_frame_bytes: usize,
    /// The maximum number of commits in flight.
    pub pipeline_depth: u32,
    /// The idle time after which no-op frames mark the last commits as durable, in microseconds.
    pub noop_idle_us: u64,
    /// The maximum memory for caching the newest message frames.
    pub tail_cache_bytes: u64,
    /// The maximum memory for index rows that are also in index files.
    pub resident_index_bytes: u64,
    /// A checkpoint is due after this many bytes of cursor frames.
    pub checkpoint_cursor_bytes: u64,
    /// A checkpoint is also due after this many bytes of message frames, because recovery reads all of them.
    pub checkpoint_message_bytes: u64,
    /// The number of segments, and of cursor files, that are prepared in advance. At least one is.
    pub prepared_files: usize,
    /// The space that must stay free on the file system. Below it, no segment is prepared and pushes are rejected.
    pub reserve_bytes: u64,
    /// How sealed index files are read.
    pub index_reads: IndexReads,
    /// When sealed files are compressed.
    pub compression: Compression,
    /// How far back a point-in-time restore must at least be able to reach, in seconds.
    pub recovery_window_seconds: u64,
    /// The time within which deleted data is erased from the files, in seconds. With 0, there is no limit.
    pub erase_within_seconds: u64,
}

impl EngineSettings {
    /// The daemon's `copied_frame_bytes`. Copying a larger frame would cost more than a second sync.
    pub const COPIED_FRAME_BYTES: usize = 16 << 10;

    /// Settings for examples and tests, with segments of 1 MiB and no reserve. The daemon derives its own from its
    /// configuration.
    #[must_use]
    pub fn small() -> EngineSettings {
        EngineSettings {
            segment_bytes: 1 << 20,
            cursor_file_bytes: 256 << 10,
            group_bytes: 128 << 10,
            atomic_group_bytes: 256 << 10,
            copied_frame_bytes: Self::COPIED_FRAME_BYTES,
            pipeline_depth: 2,
            noop_idle_us: 50_000,
            tail_cache_bytes: 256 << 10,
            resident_index_bytes: 0,
            checkpoint_cursor_bytes: 1 << 20,
            checkpoint_message_bytes: 16 << 20,
            prepared_files: 1,
            reserve_bytes: 0,
            index_reads: IndexReads::Mapped,
            compression: Compression::Idle,
            recovery_window_seconds: 0,
            erase_within_seconds: 0,
        }
    }

    /// The maximum size of a frame in a segment: enough whole blocks for one atomic write, but at most half the file.
    #[must_use]
    pub fn message_frame_bytes_max(&self) -> u64 {
        let unit = (self.atomic_group_bytes + (64 << 10)).next_multiple_of(BLOCK_BYTES as u64);
        let half = self.segment_bytes / 2;
        unit.min(half - half % BLOCK_BYTES as u64)
    }

    /// The maximum size of a frame in a cursor file.
    #[must_use]
    pub(crate) fn cursor_frame_bytes_max(&self) -> u64 {
        (self.cursor_file_bytes / 4).next_multiple_of(BLOCK_BYTES as u64)
    }

    /// The number of file descriptors that the daemon may need apart from connections. It covers the segments and
    /// cursor files that are active, prepared or waiting for a seal, the files that are open for reading, and a margin
    /// for short-lived files.
    #[must_use]
    pub fn descriptors(&self) -> u64 {
        const WRITTEN_OR_LEFT: u64 = 3;
        const REST: u64 = 48;
        let written =
            (self.prepared_files.max(1) as u64 + WRITTEN_OR_LEFT) * u64::from(self.pipeline_depth.max(1) + 1);
        2 * written + 2 * crate::io::page_cache::open_files_max() as u64 + REST
    }

    /// Returns the header for a new file with these settings.
    #[must_use]
    pub fn header(
        &self,
        kind: FileKind,
        log: LogId,
        number: FileNumber,
        epoch: Epoch,
        after: Seq,
    ) -> FileHeader {
        let (file_bytes, max_frame_bytes) = match kind {
            FileKind::Segment => (self.segment_bytes, self.message_frame_bytes_max()),
            FileKind::Cursor | FileKind::Checkpoint => {
                (self.cursor_file_bytes, self.cursor_frame_bytes_max())
            }
        };
        FileHeader {
            kind,
            log,
            number,
            file_bytes,
            max_frame_bytes,
            pipeline_depth: self.pipeline_depth,
            epoch,
            after_seq: after,
        }
    }
}
