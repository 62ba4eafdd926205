//! The state of the continuous archive.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::Number;

#[derive(Debug, Default)]
pub struct ArchiveMeters {
    /// 1 while this node archives.
    pub running: Number,
    /// The last commit in the archive that is known to be this node's.
    pub archived_seq: Number,
    /// The commits after `archived_seq` up to this one are empty, so a restore loses nothing by lacking them.
    pub covered_seq: Number,
    /// The number of the log object with the latest gap; `u64::MAX` until the archive has been read.
    pub base_entry: Number,
    /// The number of the log object that follows the newest snapshot.
    pub snapshot_entry: Number,
    /// The wall time of the newest snapshot; 0 if there is none.
    pub snapshot_us: Number,
    /// The latest boot time whose commits are all archived, or when archiving started.
    current_us: Number,
    /// The same while there was a snapshot to apply them to.
    restorable_us: Number,
    /// The archive was found empty, and is not relied on before this boot time.
    pub emptied_until_us: Number,
    pub uploaded_bytes: Number,
    pub errors: Number,
    pub gaps: Number,
    pub commits_problem: ArcSwapOption<Problem>,
    pub snapshots_problem: ArcSwapOption<Problem>,
    pub retention_problem: ArcSwapOption<Problem>,
}

/// Why the last attempt failed.
#[derive(Debug)]
pub struct Problem {
    pub text: String,
    /// The archive holds the history of another writer.
    pub is_conflict: bool,
}

impl Problem {
    pub fn failure(text: String) -> Problem {
        Problem { text, is_conflict: false }
    }

    pub fn conflict(text: String) -> Problem {
        Problem { text, is_conflict: true }
    }
}

impl ArchiveMeters {
    pub fn start(&self, now_us: u64) {
        self.base_entry.set(u64::MAX);
        self.current_us.set(now_us);
        self.restorable_us.set(now_us);
        self.running.set(1);
    }

    pub fn stop(&self) {
        self.running.set(0);
        self.commits_problem.store(None);
        self.snapshots_problem.store(None);
        self.retention_problem.store(None);
    }

    /// Whether a snapshot follows the latest gap. Without one, the archived commits cannot be restored.
    pub fn has_base(&self) -> bool {
        self.snapshot_entry.get() > self.base_entry.get()
    }

    /// All commits up to this boot time are archived.
    pub fn note_current(&self, boot_us: u64) {
        self.current_us.raise(boot_us);
        if self.has_base() {
            self.restorable_us.raise(boot_us);
        }
    }

    /// An upper bound for the age of the oldest commit that a restore would lose.
    pub fn lag_us(&self, watermark: u64, now_us: u64) -> u64 {
        let since = match self.has_base() {
            true if self.covered_seq.get() >= watermark => return 0,
            true => &self.current_us,
            false => &self.restorable_us,
        };
        now_us.saturating_sub(since.get()).max(1)
    }

    pub fn problem(&self) -> Option<Arc<Problem>> {
        [&self.commits_problem, &self.snapshots_problem, &self.retention_problem]
            .into_iter()
            .find_map(|slot| slot.load_full())
    }
}
