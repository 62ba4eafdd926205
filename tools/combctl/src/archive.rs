//! The `--from URL` forms of `inspect`, `verify`, `restore`, `salvage`, `export` and `replay`.
//!
//! A state is downloaded into a work directory, and the command then treats that like any other data directory.

use std::fmt::Write as _;
use std::fs::{self, File, TryLockError};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use comb_cluster::archive::{Archive, ArchiveError, Downloaded, Location, Point, Tolerance};
use comb_server::http::wire_time;
use comb_storage::engine::Layout;
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{Clock, Fs as _, IdSource, OsFs};
use comb_storage::types::{Epoch, Seq, WallTime};
use serde_json::{Value, json};

use crate::backup::lost_work::LostWork;
use crate::backup::{self as copy, Moment};
use crate::directory::partitions::has_replacement;
use crate::directory::remote::{Offloaded, Store};
use crate::directory::{Directory, MadeUp};
use crate::failure::{Failure, bail, failure};
use crate::keys::KeySource;
use crate::output::progress::Progress;
use crate::output::table::{self, Table};
use crate::output::{Output, warn};
use crate::salvage::{self, Download};

/// The archive to read instead of a data directory.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Archive")]
pub(crate) struct Source {
    /// Read this archive instead of --data: s3://BUCKET/PREFIX or a directory, as given to `combd --archive`.
    #[arg(long, value_name = "URL")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    store: Store,
    /// Where to put the temporary download [default: the target of a restore or salvage, otherwise TMPDIR].
    #[arg(long, value_name = "DIR", requires = "from", value_parser = crate::arguments::path())]
    work_dir: Option<PathBuf>,
}

/// The same, for commands that read messages.
#[derive(Clone, Debug, Args)]
pub(crate) struct MessageSource {
    #[command(flatten)]
    pub(crate) source: Source,
    /// Read the archive's state at this time, which includes messages that were deleted since.
    #[arg(long, value_name = "TIME", requires = "from", help_heading = "Archive", value_parser = crate::arguments::time)]
    as_of: Option<WallTime>,
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        Failure::Plain(error.to_string())
    }
}

/// The directory of a download. It is deleted with everything in it, unless it is kept.
struct WorkDir {
    path: PathBuf,
    is_kept: bool,
    /// If it is not in the target: an empty directory there, which keeps a daemon from starting on the target.
    marker: Option<PathBuf>,
    _lock: File,
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        self.marker.iter().filter(|_| !self.is_kept).for_each(|marker| drop(fs::remove_dir(marker)));
        if !self.is_kept
            && let Err(error) = fs::remove_dir_all(&self.path)
            && self.path.exists()
        {
            warn(&format!("cannot delete {}: {error}", self.path.display()));
        }
    }
}

impl Source {
    /// `None` without `--from`.
    pub(crate) fn open(&self) -> Result<Option<Remote<'_>>, Failure> {
        self.store.select(self.from.as_ref());
        let Some(url) = &self.from else { return Ok(None) };
        let location = Location::new(url, &self.store.access()?)?;
        Ok(Some(Remote { archive: Archive::open(&location)?, url: location.to_string(), source: self }))
    }
}

impl MessageSource {
    /// Runs a command on the archive's state, or without `--from` on the data directory.
    pub(crate) fn read(
        &self,
        data: &Path,
        selection: &crate::export::Selection,
        command: impl FnOnce(&mut Directory) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let command = |directory: &mut Directory| {
            let gaps = crate::directory::gaps::Gaps::read(directory.layout.root());
            gaps.texts().for_each(|gap| crate::output::warn(&gap));
            let has_lost_rows = !(directory.lost_rows.is_empty() && gaps.lost_rows.is_empty());
            let is_renamed = has_lost_rows && has_replacement(&directory.state, &selection.queue);
            let has_end = directory.missing_end.is_none() && gaps.missing_end.is_empty();
            // One partition that still has its name is complete.
            let is_whole = (!is_renamed || selection.partition.is_some()) && has_end;
            Ok(command(directory)? && is_whole)
        };
        let Some(remote) = self.source.open()? else {
            return command(&mut selection.loading().during(|| Directory::open_confirmed(data))?);
        };
        let work = remote.temporary_dir()?;
        let point = self.as_of.map_or(Point::Latest, Point::Time);
        let mut downloaded = remote.download(point, &work, Tolerance::Files)?;
        let mut directory = Remote::recover(point, &work, &mut downloaded)?;
        if let Some(obstacle) = &downloaded.obstacle {
            warn(&format!("{obstacle}; messages after seq {} are not included", downloaded.seq));
        } else if matches!(point, Point::Latest) {
            warn(&archive_end(&downloaded));
        }
        Ok(command(&mut directory)? && downloaded.obstacle.is_none())
    }
}

/// What no archive can rule out.
fn archive_end(downloaded: &Downloaded) -> String {
    format!(
        "the archive ends with seq {}, uploaded at {}; it lacks the messages and the acks that its daemon confirmed after that",
        downloaded.seq,
        wire_time(downloaded.archived_time)
    )
}

/// Makes the fences, key versions and lock tokens of a state exceed those of the archive's last commit, even if this
/// machine's clock is behind.
pub(crate) fn pass_later_commits(directory: &mut Directory, time: WallTime, epoch: Epoch) {
    directory.epoch = Epoch(directory.epoch.max(epoch).0 + copy::EPOCH_MARGIN);
    directory.state.note_stamp(time);
}

/// An open archive.
pub(crate) struct Remote<'a> {
    archive: Archive,
    url: String,
    source: &'a Source,
}

impl Remote<'_> {
    fn temporary_dir(&self) -> Result<WorkDir, Failure> {
        self.work_dir(&std::env::temp_dir(), IdSource::system(Clock::system()).random_u128())
    }

    /// Creates a work directory, or takes over the one that an earlier attempt left.
    fn work_dir(&self, default: &Path, id: u128) -> Result<WorkDir, Failure> {
        let path = self
            .source
            .work_dir
            .as_deref()
            .unwrap_or(default)
            .join(format!("{}{id:032x}", copy::WORK_DIR_PREFIX));
        OsFs::buffered().create_dir(&path)?;
        let (lock, found) = (File::open(&path)?, path.symlink_metadata()?);
        let is_shared =
            path.parent().and_then(|parent| parent.metadata().ok()).is_some_and(|it| it.mode() & 0o1000 != 0);
        // In a directory like /tmp, another user could have created it.
        let is_foreign =
            found.is_symlink() || (is_shared && found.uid() != rustix::process::geteuid().as_raw());
        if is_foreign || matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            bail!("another restore or user has {}; name another target", path.display());
        }
        let superblock = Layout::new(&path).superblock();
        if superblock.exists() {
            fs::remove_file(superblock)?;
        }
        Ok(WorkDir { path, is_kept: false, marker: None, _lock: lock })
    }

    /// Also returns the damaged objects whose remains it has used.
    fn download(
        &self,
        point: Point,
        work: &WorkDir,
        tolerance: Tolerance,
    ) -> Result<Downloaded, ArchiveError> {
        let progress = Progress::new("downloading");
        self.archive.download(point, &work.path, tolerance, &|done, all| progress.set(done, all))
    }

    /// Runs `salvage`.
    pub(crate) fn salvage(&self, target: &Path, keys: &KeySource, output: &Output) -> Result<bool, Failure> {
        let work = self.work_dir_in(target)?;
        let downloaded = self.download(Point::Latest, &work, Tolerance::Commits)?;
        downloaded.skipped.iter().for_each(|error| warn(&format!("{error}; using an older snapshot")));
        let named =
            |error: &ArchiveError| (error.damaged_object().unwrap_or("log/").to_owned(), error.to_string());
        let download = Download {
            damaged: downloaded.damaged.iter().chain(&downloaded.obstacle).map(named).collect(),
            end: Some((downloaded.archived_seq, downloaded.archived_time, downloaded.epoch)),
        };
        salvage::run((&work.path, &download), target, keys, output)
    }

    /// Creates the work directory for a target, and removes what an interrupted run has written after its download.
    fn work_dir_in(&self, target: &Path) -> Result<WorkDir, Failure> {
        comb_storage::io::create_data_dir(target)?;
        let (mut id, layout) = (DefaultHasher::new(), Layout::new(target));
        target.canonicalize()?.hash(&mut id);
        let inside = target.join(format!("{}{:032x}", copy::WORK_DIR_PREFIX, id.finish()));
        // A daemon that has run on the result has left its lock file.
        if !inside.is_dir() || target.join("LOCK").exists() {
            copy::require_empty(target)?;
        }
        let mut work = self.work_dir(target, id.finish().into())?;
        let folders =
            [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint].map(|kind| layout.dir(kind));
        let others = [layout.spare_dir(), layout.quarantine_dir(), target.join("ORIGIN")];
        for path in [layout.superblock()].into_iter().chain(folders).chain(others) {
            let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
        }
        work.is_kept = true;
        copy::require_empty(target)?;
        OsFs::buffered().create_dir(&inside)?;
        (work.is_kept, work.marker) = (false, Some(inside).filter(|inside| *inside != work.path));
        Ok(work)
    }

    /// Recovers a downloaded state. An obstacle remains in the result only if it kept that state from being reached.
    fn recover(point: Point, work: &WorkDir, downloaded: &mut Downloaded) -> Result<Directory, Failure> {
        for error in &downloaded.damaged {
            warn(&format!("{error}; using what is left of its file"));
        }
        for error in &downloaded.skipped {
            warn(&format!("{error}; using an older snapshot"));
        }
        let directory = match point {
            Point::Time(time) => crate::directory::timeline::open_at(&work.path, time),
            _ => Directory::open(&work.path),
        };
        let directory = directory.map_err(|failure| match failure {
            Failure::Refused { why, .. } => {
                failure!("the archived files are damaged, so use `combctl salvage --from`: {why}")
            }
            other => other,
        })?;
        downloaded.obstacle.take_if(|_| directory.last_seq < downloaded.seq);
        Ok(directory)
    }

    /// Runs `restore`.
    pub(crate) fn restore(
        &self,
        target: &Path,
        moment: &Moment,
        offloaded: Offloaded,
        output: &Output,
    ) -> Result<bool, Failure> {
        let point = match (moment.to_seq, moment.to_time) {
            (Some(seq), _) => Point::Seq(Seq(seq)),
            (None, time) => time.map_or(Point::Latest, Point::Time),
        };
        let mut work = self.work_dir_in(target)?;
        let mut downloaded = self.download(point, &work, Tolerance::Files).map_err(|error| {
            work.is_kept =
                matches!(error, ArchiveError::Store(_)) && copy::contents(&work.path).next().is_some();
            let advice = format!("; repeat the command to resume the download in {}", work.path.display());
            failure!("{error}{}", if work.is_kept { &advice } else { "" })
        })?;
        let mut directory = Remote::recover(point, &work, &mut downloaded)?;
        let Downloaded { seq, archived_seq, archived_time, .. } = downloaded;
        if let Some(obstacle) = &downloaded.obstacle {
            bail!(
                "{obstacle}; --to-seq {seq} restores the commits before that{}",
                if obstacle.damaged_object().is_some() {
                    ", and `combctl salvage --from` also those after it"
                } else {
                    ""
                }
            );
        }
        if let Some(wanted) = moment.to_seq.filter(|wanted| *wanted > seq.0) {
            bail!("seq {wanted} is not in the archive, which ends with seq {seq}");
        }
        if seq < archived_seq && !directory.state.ledger().contracts.is_empty() {
            warn(&format!(
                "evidence after seq {seq} was not downloaded, so the work that it confirms is indeterminate"
            ));
        }
        let lost = LostWork::mark(&mut directory, &MadeUp::new())?;
        pass_later_commits(&mut directory, archived_time, downloaded.epoch);
        directory.ends_archive = matches!(point, Point::Latest);
        let is_whole = copy::write_restored(&mut directory, &lost, target, offloaded, output)?;
        if !is_whole && matches!(point, Point::Latest) {
            warn(
                "`combctl salvage --from` can save more, because it also looks for lost messages in older snapshots",
            );
        }
        Ok(is_whole)
    }

    /// Runs `inspect`. The result is whether the last commit can be restored.
    pub(crate) fn inspect(&self, output: &Output) -> Result<bool, Failure> {
        let contents = self.archive.contents()?;
        let missing = crate::directory::remote::segments()?.unlisted_in(&self.archive);
        let is_restorable = contents.is_current && missing.as_ref().is_ok_and(Vec::is_empty);
        let snapshots = contents.snapshots.iter();
        let snapshots: Vec<Value> = snapshots
            .map(|it| json!({"seq": it.seq.0, "time": wire_time(it.time), "object": it.name}))
            .collect();
        let oldest = contents.snapshots.first();
        let holds: Vec<Value> =
            contents.holds.iter().map(|(name, copy)| json!({"object": name, "copy": copy})).collect();
        let document = json!({
            "url": self.url,
            "restorableFromSeq": oldest.map(|snapshot| snapshot.seq.0),
            // Times are printed in milliseconds, and the printed time must be restorable.
            "restorableFromTime": oldest.map(|snapshot| wire_time(WallTime(snapshot.time.0 + 1000))),
            "lastSeq": contents.last.map(|(seq, _)| seq.0),
            "lastUploadTime": contents.last.map(|(_, time)| wire_time(time)),
            "lastSeqIsRestorable": is_restorable,
            "missingObjects": missing.as_ref().ok(),
            "objects": contents.objects,
            "sizeBytes": contents.bytes,
            "snapshots": snapshots,
            "holds": holds,
        });
        let range = ["url", "restorableFromSeq", "restorableFromTime", "lastSeq", "lastUploadTime"];
        let fields = [&range[..], &["lastSeqIsRestorable", "objects", "sizeBytes"]].concat();
        let mut text = table::lines(&fields, &document);
        let _ = write!(text, "\nSnapshots\n{}", Table::of(&["seq", "time", "object"], &snapshots).text());
        if !holds.is_empty() {
            let _ = write!(text, "\nHolds\n{}", Table::of(&["object", "copy"], &holds).text());
        }
        text += &crate::inspect::missing_objects(&document);
        text +=
            "\nThis is from the list of objects; `combctl verify --from` also finds corrupt ones and gaps.\n";
        output.print(&document, &text)?;
        Ok(missing.map(|_| is_restorable)?)
    }

    /// Runs `verify`: checks every object, then rebuilds the latest state and checks that too.
    pub(crate) fn verify(&self, output: &Output) -> Result<bool, Failure> {
        let progress = Progress::new("checking objects");
        let mut audit = self.archive.audit(&|done, total| progress.set(done, total))?;
        drop(progress);
        // A restore may rebuild a segment from the log, but the node that offloaded it needs its copy.
        for name in crate::directory::remote::segments()?.unlisted_in(&self.archive)? {
            if audit.damaged.iter().all(|(error, _)| error.damaged_object() != Some(&name)) {
                audit.damaged.push((
                    ArchiveError::Missing(name),
                    "reads of this segment after it was offloaded".to_owned(),
                ));
            }
        }
        let work = self.temporary_dir()?;
        let downloaded = self.download(Point::Latest, &work, Tolerance::Files).map(|mut downloaded| {
            for error in downloaded.damaged.drain(..).chain(downloaded.skipped.drain(..)) {
                if audit.damaged.iter().all(|(known, _)| known.damaged_object() != error.damaged_object()) {
                    audit.damaged.push((error, "what the check of the latest state names".to_owned()));
                }
            }
            downloaded
        });
        let (mut text, mut findings) = (String::new(), Vec::new());
        for (error, cost) in &audit.damaged {
            let _ = writeln!(text, "DAMAGED   {error}\n          lost: {cost}");
            findings.push(json!({"object": error.damaged_object(), "what": error.to_string(), "cost": cost}));
        }
        for (before, last) in &audit.gaps {
            let _ = writeln!(text, "gap       commits after seq {before} up to seq {last} were not archived");
        }
        let size = table::size(audit.bytes);
        let _ =
            writeln!(text, "{} valid objects, {size}; {} missing or corrupt", audit.objects, findings.len());
        text += "With tiering, also verify the node's directory: only it knows all segments that it has offloaded.\n";
        let (latest, is_restorable) = match downloaded {
            Ok(downloaded @ Downloaded { obstacle: None, seq, .. }) => {
                let mut report = crate::verify::examine(&work.path)?;
                crate::inspect::add(&mut report.document, "lostMessagesIsMinimum", true.into());
                let _ = writeln!(text, "{}", archive_end(&downloaded));
                let _ = write!(text, "\nThe latest state, at seq {seq}:\n{}", report.text);
                (json!({"seq": seq.0, "check": report.document}), report.is_whole)
            }
            Err(error @ (ArchiveError::Store(_) | ArchiveError::Local(_))) => return Err(error.into()),
            Ok(Downloaded { obstacle: Some(error), .. }) | Err(error) => {
                let _ = writeln!(text, "\nThe latest state cannot be restored: {error}");
                (json!({"error": error.to_string()}), false)
            }
        };
        let is_whole = is_restorable && findings.is_empty();
        let gaps: Value = audit
            .gaps
            .iter()
            .map(|(before, last)| json!({"afterSeq": before.0, "lastSeq": last.0}))
            .collect();
        let document = json!({
            "whole": is_whole,
            "findings": findings,
            "gaps": gaps,
            "objects": audit.objects,
            "bytes": audit.bytes,
            "latest": latest,
        });
        output.print(&document, &text)?;
        Ok(is_whole)
    }
}
