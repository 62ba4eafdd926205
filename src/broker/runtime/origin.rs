//! Detects that the data directory is a copy, has lost a corrupt last commit or is behind its archive, and reports that
//! to the ledger (`docs/adr/0103`). In each case, the log may lack operations that have already had their effects.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use comb_storage::engine::{Layout, LossMarker, superblock};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::OsFs;
use comb_storage::io::origin::{self, Origin};
use comb_storage::problems::Code;
use comb_storage::types::Seq;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::handle::Handle;
use super::status::Status;
use crate::evidence::lost_interval::period::{ArchiveLoss, Loss, LossCause, ReportLoss};
use crate::evidence::lost_interval::power_cut::ReportPowerCut;
use crate::evidence::lost_interval::report::ShowLoss;
use crate::protocol::BrokerError;
use crate::protocol::evidence::ContractQuery;
use crate::shards::membership::ChangeShard;
use crate::staging::task::Task;

fn superblock_of(directory: &Path) -> Option<Superblock> {
    Some(superblock::read(&OsFs::buffered(), &Layout::new(directory)).ok()??.0)
}

fn is_same_place(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// A data directory that is a copy.
#[derive(Clone, Copy)]
pub struct DirectoryCopy {
    /// The loss of commits that the ledger must assume.
    pub loss: Loss,
    /// Whether the original is known to have run after the copy was made.
    pub is_outdated: bool,
}

/// Returns `Some` if the directory is a copy. Call it before recovery, which changes the superblock.
pub fn inspect(directory: &Path) -> Option<DirectoryCopy> {
    let own = superblock_of(directory)?;
    let was_running = own.clean_seq == Seq(0);
    let source = match origin::read(directory) {
        // The copy has replaced its original, as in a typical restore, so there is no original to compare it with.
        Origin::CopyOf(source) if is_same_place(directory, &source) => {
            return Some(DirectoryCopy { loss: Loss::certain(LossCause::Copy), is_outdated: was_running });
        }
        Origin::CopyOf(source) => superblock_of(&source),
        // Backups made by older releases have no `ORIGIN` file. They are recognized by a superblock that was written
        // only once and already names a checkpoint.
        Origin::Unknown if own.generation == 1 && own.checkpoint > Seq(0) => None,
        Origin::Unknown | Origin::Original => return None,
    };
    // A backup (generation 1) already has the epoch that its source uses at its next start.
    let next_epoch = own.epoch.0 + u64::from(own.generation > 1);
    let has_continued = source.is_some_and(|source| source.log == own.log && source.epoch.0 >= next_epoch);
    let is_outdated = was_running || has_continued;
    Some(DirectoryCopy { loss: Loss { cause: LossCause::Copy, is_certain: is_outdated }, is_outdated })
}

/// Reports a corrupt last commit, a power cut and the result of `inspect` to the broker. Once the reports are durable, the
/// directory is marked as an original.
///
/// The reports are queued before this returns, so call it before anything else that can submit a task.
pub fn settle(handle: &Handle, directory: &Path, copy: Option<DirectoryCopy>) -> Queued {
    let is_corrupt = handle.status().has_corrupt_tail.swap(false, Ordering::AcqRel);
    let is_incomplete = note_incomplete_backup(handle, directory);
    let copied =
        if is_incomplete { Some(Loss::certain(LossCause::Copy)) } else { copy.map(|copy| copy.loss) };
    let losses = [is_corrupt.then_some(Loss::certain(LossCause::Corruption)), copied];
    let report = |loss| queue(handle, ReportLoss::new(loss));
    let mut reports: Vec<_> = losses.into_iter().flatten().map(report).collect();
    let change = copy.map(|copy| if copy.is_outdated { outdated(handle) } else { ChangeShard::Copied });
    reports.extend(change.map(|change| queue(handle, change)));
    reports.extend(report_power_cut(handle));
    finish_settling(handle.clone(), directory.to_owned(), reports, is_corrupt).boxed()
}

/// Logs and lists the losses of an incomplete backup. Returns whether the directory is one.
fn note_incomplete_backup(handle: &Handle, directory: &Path) -> bool {
    let (fs, layout) = (OsFs::buffered(), Layout::new(directory));
    let is_incomplete = LossMarker::Backup.exists(&fs, &layout);
    if is_incomplete {
        let losses = LossMarker::Backup.text(&fs, &layout);
        tracing::warn!(losses, "this directory is a backup that was incomplete when it was made");
        let problem =
            Code::Corrupt.because("the daemon has started on a backup that was incomplete when it was made");
        let remedy =
            "the log of this start names the losses; use a complete backup, or resend what is missing";
        handle.status().meters().problems.note_harm(problem.remedy(remedy));
    }
    is_incomplete
}

type Queued = BoxFuture<'static, Result<(), BrokerError>>;

/// Queues the report of a power cut, if there is one that has not been reported.
pub fn report_power_cut(handle: &Handle) -> Option<Queued> {
    handle.status().may_have_lost_power.swap(false, Ordering::AcqRel).then(|| queue(handle, ReportPowerCut))
}

/// Submits a task at once. `Handle::run` does so only when its future is first polled.
fn queue<T: Task>(handle: &Handle, task: T) -> Queued {
    let handle = handle.clone();
    let mut running = async move { handle.run(task).await.map(drop) }.boxed();
    running.as_mut().now_or_never().map_or(running, |result| std::future::ready(result).boxed())
}

async fn finish_settling(
    handle: Handle,
    directory: PathBuf,
    reports: Vec<Queued>,
    is_corrupt: bool,
) -> Result<(), BrokerError> {
    for report in reports {
        report.await?;
    }
    let (fs, layout) = (OsFs::buffered(), Layout::new(&directory));
    if is_corrupt {
        LossMarker::Commit.remove(&fs, &layout);
    }
    LossMarker::Backup.remove(&fs, &layout);
    // A member's Raft thread removes it.
    if layout.is_member(&fs).is_ok_and(|is_member| !is_member) {
        LossMarker::PowerCut.remove(&fs, &layout);
    }
    adopt(&directory);
    // A restart forgets the problem, perhaps before an operator has seen it.
    if is_corrupt || has_recent_corruption(&handle).await? {
        let problem = Code::Corrupt
            .because("a start has discarded a corrupt last commit, which may have been confirmed");
        let remedy = "check the disk, and resend what was confirmed just before the crash";
        handle.status().meters().problems.note_harm(problem.remedy(remedy));
    }
    Ok(())
}

/// Whether a corrupt last commit was discarded in the last day in which the daemon has run.
async fn has_recent_corruption(handle: &Handle) -> Result<bool, BrokerError> {
    // No group has an empty name, so no work is counted.
    let query = ContractQuery { queue: None, group: Some(String::new()) };
    let period = handle.run(ShowLoss::new(query, false)).await?.period;
    Ok(period.is_some_and(|period| period.cause == LossCause::Corruption && period.is_fresh))
}

/// The change that gives an outdated copy of a shard an id of its own.
pub fn outdated(handle: &Handle) -> ChangeShard {
    ChangeShard::Outdated(handle.ids().random_u64().max(1))
}

/// Records that the directory is an original. A full disk must not prevent a start, so a failure is only logged.
pub fn adopt(directory: &Path) {
    if superblock_of(directory).is_some()
        && let Err(error) = origin::write(directory, None)
    {
        tracing::warn!(%error, "a later start may not recognize whether this directory is a copy");
    }
}

/// If `source` is a copy, marks `target`, which was made from it, as a copy of the same original.
///
/// # Errors
/// The file that records this cannot be written.
pub fn pass_on(source: &Path, target: &Path) -> std::io::Result<()> {
    let Some(DirectoryCopy { loss, .. }) = inspect(source) else { return Ok(()) };
    let original = match origin::read(source) {
        // Naming the target as its own original makes `inspect` report a certain loss.
        _ if loss.is_certain => target.to_owned(),
        Origin::CopyOf(original) if original.exists() => original,
        _ => source.to_owned(),
    };
    origin::write(target, Some(&original))
}

/// The result of the first comparison of the log with its archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArchiveComparison {
    #[default]
    Pending,
    /// All attempts to read the archive have failed so far.
    Failed,
    NoLoss,
    /// The archive has commits that the log lacks.
    Loss(ArchiveLoss),
}

pub fn is_archive_compared(status: &Status) -> bool {
    !matches!(*status.archive_comparison.borrow(), ArchiveComparison::Pending | ArchiveComparison::Failed)
}

/// Waits until the log has been compared with the archive, and reports any loss to the ledger. Without `is_final`, it
/// also returns if the archive is unreachable; with it, it returns only after a loss.
pub async fn follow_archive(handle: &Handle, is_final: bool) {
    let mut changes = handle.status().archive_comparison.subscribe();
    let is_over = |now: &ArchiveComparison| match now {
        ArchiveComparison::Pending => false,
        ArchiveComparison::Failed | ArchiveComparison::NoLoss => !is_final,
        ArchiveComparison::Loss(_) => true,
    };
    let comparison = changes.wait_for(is_over).await.map(|now| *now);
    if let Ok(ArchiveComparison::Loss(archive)) = comparison
        && let Err(error) = handle.run(ReportLoss::in_archive(archive)).await
    {
        tracing::error!(%error, "the archive has commits that this log lacks; run `combctl contracts declare-restore`");
    }
}
