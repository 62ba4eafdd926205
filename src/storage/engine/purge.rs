//! Removes the obsolete files of this node that can still hold deleted data (`docs/adr/0099`).
//!
//! An erasure proceeds in numbered *rounds*. In each, the leader first compacts the segments, and then every node runs
//! this *purge*. The node rewrites its outdated tables, begins a new cursor file and takes two checkpoints, after which
//! the ordinary removal deletes all older files. It then has the Raft log start new files, and deletes the files that
//! are normally kept for reuse or inspection. Only after checking the directory does it record the round in the file
//! `ERASED`, so a purge that is interrupted at any point starts again.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use super::Layout;
use super::checkpoint::Checkpointer;
use super::maintenance::Job;
use super::removal::Removal;
use super::tier::Tier;
use crate::format::attribute::erasure::Erasure;
use crate::format::file_header::FileKind;
use crate::io::{AlignedBuf, BLOCK_BYTES, Clock, Fs, OpenMode, ReadAt, remove_if_there, write_new};
use crate::meters::Meters;
use crate::meters::erasure::Erased;
use crate::types::{FileNumber, Seq};

/// The interval at which a purge checks whether its current step is complete, in microseconds.
const POLL_US: u64 = 50_000;

/// The delay before another attempt if an obsolete file is still there, in microseconds.
const RETRY_US: u64 = 500_000;

/// Ends the name of a quarantined file with commits that a leader has replaced. Only the operator deletes such a file.
pub const SAVED_COMMITS_SUFFIX: &str = ".commits";

pub fn marker_path(layout: &Layout) -> PathBuf {
    layout.root().join("ERASED")
}

/// Reads the last finished round from the file `ERASED`. Returns `None` if the file is missing or invalid.
fn read_marker(fs: &impl Fs, layout: &Layout) -> Option<Erased> {
    let block = fs.open(&marker_path(layout), OpenMode::Read).ok()?.read_at(0, BLOCK_BYTES).ok()?;
    let (line, _) = std::str::from_utf8(&block).ok()?.split_once('\n')?;
    let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [round, covers_us, finished_us, history_until_us] = numbers.try_into().ok()?;
    Some(Erased { round, covers_us, finished_us, history_until_us })
}

fn write_marker(fs: &impl Fs, layout: &Layout, erased: Erased) -> io::Result<()> {
    let Erased { round, covers_us, finished_us, history_until_us } = erased;
    let mut block =
        AlignedBuf::from(format!("{round} {covers_us} {finished_us} {history_until_us}\n").as_bytes());
    block.pad_to_block();
    write_new(fs, &marker_path(layout), &block)?;
    fs.sync_dir(layout.root())
}

/// The last commit and the last cursor file that can hold deleted data.
#[derive(Clone, Copy, Debug)]
pub struct Boundary(pub(super) Seq, pub(super) FileNumber);

#[derive(Debug, Default)]
enum PurgeStep {
    #[default]
    Idle,
    Tables,
    Checkpoints(Boundary),
    RaftLog(Boundary),
    /// The maintenance thread deletes files. Its result is here once it has arrived.
    Files(Boundary, Option<io::Result<Erased>>),
}

/// The progress of this node's purge, as the storage thread tracks it.
pub(super) struct Purge<File> {
    jobs: mpsc::Sender<Job<File>>,
    meters: Arc<Meters>,
    step: PurgeStep,
    /// The round in progress, or else the last one.
    round: Erased,
    /// The boot time of the next step.
    due_us: Option<u64>,
}

/// What a step of a purge needs to know about the log.
pub(super) struct LogState {
    /// The last staged commit and the active cursor file.
    pub(super) end: Boundary,
    pub(super) submitted: Seq,
    pub(super) has_raft_log: bool,
}

impl<File> Purge<File> {
    /// Reads which round this directory has finished. `compacted` is the last round whose compaction is complete in the
    /// recovered state.
    pub(super) fn open(
        fs: &impl Fs,
        layout: &Layout,
        compacted: u64,
        jobs: &mpsc::Sender<Job<File>>,
        meters: &Arc<Meters>,
    ) -> Purge<File> {
        let marker = (compacted > 0).then(|| read_marker(fs, layout)).flatten();
        let round = marker.filter(|erased| erased.round <= compacted).unwrap_or_default();
        *meters.erasure.erased.lock() = round;
        Purge { jobs: jobs.clone(), meters: Arc::clone(meters), step: PurgeStep::Idle, round, due_us: None }
    }

    pub(super) fn due_us(&self) -> Option<u64> {
        self.due_us
    }

    /// Keeps the result of `Job::Purge` for the next step.
    pub(super) fn note_result(&mut self, result: io::Result<Erased>) {
        if let PurgeStep::Files(_, awaited) = &mut self.step {
            *awaited = Some(result);
        }
    }

    /// Whether this node has finished a round.
    fn has_purged(&self, round: u64) -> bool {
        matches!(self.step, PurgeStep::Idle) && self.round.round == round
    }

    /// Takes the next step of the purge if one is due. `tables` advances the rewriting of the tables for a round, and
    /// returns whether that is complete.
    pub(super) fn advance(
        &mut self,
        erasure: &Erasure,
        log: &LogState,
        clock: &Clock,
        checkpoints: &mut Checkpointer<File>,
        tables: impl FnOnce(u64) -> bool,
    ) {
        let meters = &self.meters.erasure;
        meters.requested.set(erasure.requested);
        meters.purged.set(erasure.purged);
        meters.skipped.set(erasure.skipped);
        meters.enabled_us.set(erasure.enabled.unwrap_or_default().0);
        if self.has_purged(erasure.compacted) || self.due_us > Some(clock.boot_us()) {
            return;
        }
        let (round, mut pause_us) = (self.round, POLL_US);
        self.step = match std::mem::take(&mut self.step) {
            PurgeStep::Idle => {
                self.round =
                    Erased { round: erasure.compacted, covers_us: erasure.covers.0, ..Erased::default() };
                self.waits_for("partition tables are being rewritten");
                PurgeStep::Tables
            }
            PurgeStep::Tables => match tables(round.round) {
                true => {
                    checkpoints.reset_renewal();
                    PurgeStep::Checkpoints(log.end)
                }
                false => PurgeStep::Tables,
            },
            PurgeStep::Checkpoints(boundary) => {
                self.waits_for("a new cursor file and two checkpoints are being written");
                if checkpoints.renew_after(boundary.0, log.submitted, clock) {
                    PurgeStep::RaftLog(boundary)
                } else {
                    PurgeStep::Checkpoints(boundary)
                }
            }
            PurgeStep::RaftLog(boundary)
                if log.has_raft_log && self.meters.erasure.raft_erased.get() < round.round =>
            {
                self.meters.erasure.raft_wanted.set(round.round);
                self.waits_for("the Raft log is kept for a member that is catching up");
                PurgeStep::RaftLog(boundary)
            }
            PurgeStep::RaftLog(boundary) => {
                let erased = Erased { finished_us: clock.wall_us(), ..round };
                let _ = self.jobs.send(Job::Purge(boundary, erased));
                PurgeStep::Files(boundary, None)
            }
            PurgeStep::Files(boundary, result) => match result {
                None => PurgeStep::Files(boundary, None),
                Some(Err(error)) => {
                    let obstacle = error.to_string();
                    if self.meters.erasure.obstacle.lock().as_ref() != Some(&obstacle) {
                        tracing::info!("erasure waits: {obstacle}");
                    }
                    self.waits_for(&obstacle);
                    pause_us = RETRY_US;
                    PurgeStep::RaftLog(boundary)
                }
                Some(Ok(erased)) => {
                    tracing::info!(round = erased.round, "finished a round of erasure");
                    *self.meters.erasure.obstacle.lock() = None;
                    *self.meters.erasure.erased.lock() = erased;
                    PurgeStep::Idle
                }
            },
        };
        self.due_us = (!self.has_purged(erasure.compacted)).then(|| clock.boot_us() + pause_us);
    }

    fn waits_for(&self, obstacle: &str) {
        *self.meters.erasure.obstacle.lock() = Some(obstacle.to_owned());
    }
}

/// Deletes the files that are kept for reuse or inspection, and records the round. Fails while an obsolete file is left.
pub(super) fn delete_files<F: Fs>(
    fs: &F,
    layout: &Layout,
    removal: &mut Removal<F>,
    tier: &Tier,
    Boundary(seq, cursor_file): Boundary,
    erased: Erased,
) -> io::Result<Erased> {
    let has_up_to = |kind, last| io::Result::Ok(layout.numbers(fs, kind)?.0.iter().any(|it| *it <= last));
    if removal.keeps_files_of(seq)
        || has_up_to(FileKind::Cursor, cursor_file)?
        || has_up_to(FileKind::Checkpoint, FileNumber(seq.0))?
    {
        return Err(io::Error::other(match removal.pins().held_bytes() {
            0 => "obsolete files could not be removed",
            _ => "obsolete files are kept until the archive or a snapshot has read them",
        }));
    }
    removal.forget_recyclable();
    let segments = layout.numbers(fs, FileKind::Segment)?.0;
    for entry in fs.list(&layout.spare_dir())? {
        // Compression may still be writing a copy of a segment that is gone. It then discards its result.
        let copied = entry.name.split_once(".seg.").and_then(|(number, _)| number.parse().ok());
        if entry.name.ends_with(".dead.tmp") || copied.is_some_and(|it| !segments.contains(&FileNumber(it))) {
            remove_if_there(fs, &layout.spare_dir().join(entry.name))?;
        }
    }
    fs.create_dir(&layout.quarantine_dir())?;
    let quarantined = fs.list(&layout.quarantine_dir())?;
    if let Some(saved) = quarantined.iter().find(|entry| entry.name.ends_with(SAVED_COMMITS_SUFFIX)) {
        return Err(io::Error::other(format!(
            "quarantine/{} may have the only copy of confirmed writes; read it with `combctl salvage`, and delete it",
            saved.name
        )));
    }
    for entry in quarantined {
        let failed = |error: io::Error| {
            io::Error::other(format!("cannot delete quarantine/{}: {}", entry.name, error.kind()))
        };
        fs.remove(&layout.quarantine_dir().join(&entry.name)).map_err(failed)?;
        tracing::warn!(file = entry.name, "erasure deleted a file from quarantine/");
    }
    let kinds = [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint].map(|kind| layout.dir(kind));
    kinds.iter().chain(&[layout.spare_dir(), layout.quarantine_dir()]).try_for_each(|it| fs.sync_dir(it))?;
    tier.fetcher.evict_dropped();
    let erased = Erased { history_until_us: removal.history_end_us(), ..erased };
    write_marker(fs, layout, erased).map(|()| erased)
}
