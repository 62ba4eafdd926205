//! What recovery knows about confirmed commits from outside the log, and how it remembers that it has lost one.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use crate::engine::{Layout, superblock};
use crate::io::durable_end::DurableEnd;
use crate::io::{Fs, FsFile as _, OpenMode, ReadAt as _};
use crate::types::{LogId, Seq};

/// The most that is logged of a marker.
const TEXT_BYTES: u64 = 16 << 10;

/// The commits that are known to have existed, whatever the files of the log show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownCommits {
    /// The commits that a cluster member can apply again from its Raft log.
    pub replayable: Range<Seq>,
    /// The result of [`last_confirmed`].
    pub confirmed: Seq,
}

pub(crate) fn durable_end(log: LogId, seq: Seq) -> DurableEnd {
    DurableEnd { owner: log.0 as u64, file: 0, position: seq.0 }
}

/// The last commit that a single node is known to have made durable, or 0.
#[must_use]
pub fn last_confirmed(fs: &impl Fs, layout: &Layout) -> Seq {
    let (block, end) = (superblock::read(fs, layout).ok().flatten(), DurableEnd::read(fs, layout.root()));
    let is_own = |end: &DurableEnd| block.is_some_and(|(block, _)| end.owner == block.log.0 as u64);
    Seq(end.filter(is_own).map_or(0, |end| end.position))
}

/// Whether the previous run may have ended in a power cut, after which an erased last write leaves no trace. Call it before
/// recovery, which changes the superblock.
pub fn may_have_lost_power(fs: &impl Fs, layout: &Layout) -> bool {
    let was_stopped =
        superblock::read(fs, layout).ok().flatten().is_some_and(|(it, _)| it.clean_seq > Seq(0));
    LossMarker::PowerCut.exists(fs, layout) || (!was_stopped && !DurableEnd::is_exact(fs, layout.root()))
}

/// A file that keeps a possible loss known across restarts, once a start has removed its other signs.
#[derive(Clone, Copy)]
pub enum LossMarker {
    /// It exists from before a corrupt last commit is erased until the ledger has recorded that loss.
    Commit,
    /// It exists from a start after a power cut until the ledger has recorded that, or a member has caught up.
    PowerCut,
    /// It exists from when a member hears of a vote without all voters after a power cut, until no voter is in doubt.
    EarlyVote,
    /// `combctl backup` writes it if the copy is incomplete. It exists until the ledger has recorded that.
    Backup,
}

impl LossMarker {
    fn path(self, layout: &Layout) -> PathBuf {
        layout.root().join(match self {
            LossMarker::Commit => "LOST-COMMIT",
            LossMarker::PowerCut => "POWER-CUT",
            LossMarker::EarlyVote => "EARLY-VOTE",
            LossMarker::Backup => "INCOMPLETE",
        })
    }

    pub fn exists(self, fs: &impl Fs, layout: &Layout) -> bool {
        fs.links(&self.path(layout)).is_ok()
    }

    /// The start of its content, or why that cannot be read.
    pub fn text(self, fs: &impl Fs, layout: &Layout) -> String {
        fs.open(&self.path(layout), OpenMode::Read)
            .and_then(|file| file.read_at(0, file.bytes()?.min(TEXT_BYTES) as usize))
            .map_or_else(|error| error.to_string(), |bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    pub fn create(self, fs: &impl Fs, layout: &Layout) -> io::Result<()> {
        match fs.open(&self.path(layout), OpenMode::Create) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(
                    "{error}; if this start is interrupted, run `combctl contracts declare-restore`"
                );
                Ok(())
            }
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => fs.sync_dir(layout.root()),
        }
    }

    /// A failure is only logged, because a marker that stays errs on the side of caution.
    pub fn remove(self, fs: &impl Fs, layout: &Layout) {
        if self.exists(fs, layout)
            && let Err(error) = fs.remove(&self.path(layout)).and_then(|()| fs.sync_dir(layout.root()))
        {
            tracing::warn!(%error, "the next start will report the same possible loss again");
        }
    }
}

/// Records in a copy that its source has lost a last commit.
///
/// # Errors
/// The file cannot be created.
pub fn mark_lost_commit(directory: &std::path::Path) -> std::io::Result<()> {
    LossMarker::Commit.create(&crate::io::OsFs::buffered(), &Layout::new(directory))
}
