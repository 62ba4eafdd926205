//! Starts and stops the two archive threads, and holds what they share.

use std::path::PathBuf;
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::{ArchiveSettings, Config};
use comb_broker::runtime::Status;
use comb_storage::engine::export::Pin;
use comb_storage::engine::{Layout, superblock};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::background::read_hint;
use comb_storage::io::{Clock, OsFs};
use comb_storage::meters::{ArchiveMeters, Problem};
use comb_storage::sync::Mutex;
use comb_storage::types::Seq;
use serde::Serialize;

use super::object::{self, Entry};
use super::shipper::Shipper;
use super::snapshots::Snapshots;
use super::store::Store;
use super::tail::LogFiles;
use super::tiering::Connection;
use super::{Access, ArchiveError, Location, Result};

/// The pause after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The maximum time that a shutdown waits for the last uploads.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The validated `[archive]` settings.
#[derive(Clone)]
pub struct Options {
    pub location: Location,
    pub data: PathBuf,
    pub access: Access,
    /// Whether tiering is on.
    pub offloads: bool,
    pub compresses: bool,
    pub limits: comb_broker::config::ArchiveLimits,
}

impl Options {
    /// `None` if no archive is configured. It contacts no server.
    pub fn load(settings: &Config) -> Result<Option<Options>> {
        let Some(ArchiveSettings { url, access, limits }) = settings.archive() else { return Ok(None) };
        let (location, data) = (Location::new(&url, &access)?, std::path::absolute(&settings.data)?);
        if location.directory().is_some_and(|directory| directory.starts_with(&data)) {
            let problem = "the archive is inside the data directory; choose a directory on another disk";
            return Err(ArchiveError::Invalid(problem.to_owned()));
        }
        let (offloads, compresses) =
            (settings.tiering().is_enabled(), settings.text("log.compression") != "off");
        Ok(Some(Options { location, data, access, offloads, compresses, limits }))
    }

    pub(super) fn connection(&self) -> Connection {
        Connection { own: Some(self.location.clone()), access: self.access.clone(), is_command: false }
    }

    /// Remembers a conflict across restarts, when the commits that showed it may be gone.
    pub(super) fn conflict_hint(&self) -> PathBuf {
        self.data.join("ARCHIVE-CONFLICT")
    }

    pub(super) fn has_conflict_hint(&self) -> bool {
        read_hint(self.conflict_hint()).is_ok_and(|hint| hint == self.location.to_string().as_bytes())
    }

    /// Pins the files that may hold commits which are not archived. Take one before storage starts and keep it until
    /// [`start`] has returned, so that a restart causes no gap.
    pub fn pin(&self, status: &Status) -> Pin {
        let pin = status.pins().pin();
        pin.release(FileKind::Checkpoint);
        pin.set_budget(self.limits.backlog_bytes);
        pin
    }
}

/// A running archiver. Dropping it stops it without waiting; a request that is under way may still complete.
pub struct Archiver(Arc<Shared>);

/// Starts archiving the commits up to the watermark of `status`. Call it after recovery; in a cluster, each time the node
/// becomes the leader and has applied its log. Failures are reported in `/health`.
pub fn start(options: &Options, status: &Arc<Status>) -> Archiver {
    let shared = Arc::new(Shared {
        options: options.clone(),
        status: Arc::clone(status),
        clock: Clock::system(),
        control: Mutex::default(),
        changed: Condvar::new(),
    });
    shared.meters().start(shared.clock.boot_us());
    tracing::info!(archive = %options.location, "archiving");
    if let Err(error) = spawn(&shared, options.pin(status)) {
        shared.report(Task::Commits, Some(Problem::failure(format!("cannot start the archiver: {error}"))));
    }
    Archiver(shared)
}

fn spawn(shared: &Arc<Shared>, pin: Pin) -> std::io::Result<()> {
    let (fs, layout) = (OsFs::uncached(), Layout::new(&shared.options.data));
    let log = superblock::require(&fs, &layout)?.0.log;
    let files = LogFiles { fs, layout, log, pins: shared.status.pins().clone() };
    let (running, log_files) = (Running::new(shared), files.clone());
    comb_storage::io::spawn("archive", move || Shipper::new(&running.0, log_files, pin).run())?;
    let running = Running::new(shared);
    comb_storage::io::spawn("archive-files", move || Snapshots::new(&running.0, files).run())?;
    Ok(())
}

impl Archiver {
    /// Uploads the remaining commits and stops. Call it when the watermark no longer advances.
    pub fn finish(self) {
        self.0.update(|control| control.is_finishing = true);
        self.0.wait(FINISH_TIMEOUT, |control| control.threads == 0);
        if self.0.meters().lag_us(self.0.watermark().0, self.0.clock.boot_us()) > 0 {
            tracing::warn!("the archive lacks the latest commits; the next start uploads them");
        }
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.0.update(|control| control.is_stopped = true);
        self.0.meters().stop();
    }
}

/// Counts a thread while it lives.
struct Running(Arc<Shared>);

impl Running {
    fn new(shared: &Arc<Shared>) -> Running {
        shared.update(|control| control.threads += 1);
        Running(Arc::clone(shared))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.update(|control| control.threads -= 1);
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Control {
    pub(super) is_stopped: bool,
    pub(super) is_finishing: bool,
    /// The shipper has ended.
    pub(super) is_shipped: bool,
    /// The last log object, while it is known to be in this node's history.
    pub(super) head: Option<Entry>,
    /// The archived commits after this one are empty.
    pub(super) changed_seq: u64,
    /// A snapshot needs the log up to this commit, even if it is empty.
    pub(super) wanted_seq: u64,
    /// How often the archive was found empty.
    pub(super) resets: u64,
    /// No copy of a segment is deleted before this boot time.
    pub(super) keeps_copies_until_us: u64,
    threads: u32,
}

/// The work that a problem belongs to.
#[derive(Clone, Copy)]
pub(super) enum Task {
    Commits,
    Snapshots,
    Retention,
}

pub(super) struct Shared {
    pub(super) options: Options,
    pub(super) status: Arc<Status>,
    pub(super) clock: Clock,
    control: Mutex<Control>,
    changed: Condvar,
}

impl Shared {
    pub(super) fn watermark(&self) -> Seq {
        Seq(self.status.positions().1)
    }

    pub(super) fn meters(&self) -> &ArchiveMeters {
        &self.status.meters().archive
    }

    /// Updates the meters, unless a newer archiver may be using them.
    pub(super) fn publish(&self, change: impl FnOnce(&ArchiveMeters)) {
        let control = self.control.lock();
        if !control.is_stopped {
            change(self.meters());
        }
    }

    /// Sets or clears the problem of a task. Only the start and the end of a series of failures are logged.
    pub(super) fn report(&self, task: Task, problem: Option<Problem>) {
        self.publish(|meters| {
            let slot = match task {
                Task::Commits => &meters.commits_problem,
                Task::Snapshots => &meters.snapshots_problem,
                Task::Retention => &meters.retention_problem,
            };
            meters.errors.add_shared(u64::from(problem.is_some()));
            let problem = problem.map(Arc::new);
            match (slot.swap(problem.clone()), problem) {
                (Some(_), None) => tracing::info!("archiving works again"),
                (old, Some(new)) if old.as_ref().is_none_or(|old| old.is_conflict != new.is_conflict) => {
                    tracing::error!(error = new.text, "archiving failed; requests are not affected");
                }
                _ => {}
            }
        });
    }

    /// Creates an object, unless the archiver is stopped.
    pub(super) fn upload(
        &self,
        store: &Store,
        name: &str,
        header: &impl Serialize,
        body: Vec<Bytes>,
    ) -> Result<()> {
        if self.control().is_stopped {
            return Err(ArchiveError::Store(
                "the archiver has stopped; see the earlier errors in the log, then restart the daemon"
                    .to_owned(),
            ));
        }
        let mut parts = object::encode(name, header, body);
        if name.starts_with(object::LOG) {
            super::block_sums::append(name, &mut parts);
        }
        store.create(name, &parts)?;
        self.status.meters().erasure.is_versioned.set(store.is_versioned().into());
        self.meters().uploaded_bytes.add_shared(parts.iter().map(|part| part.len() as u64).sum());
        Ok(())
    }

    pub(super) fn control(&self) -> Control {
        *self.control.lock()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Control)) {
        change(&mut self.control.lock());
        self.changed.notify_all();
    }

    /// Waits until a condition holds, the archiver is stopped or the time is over.
    pub(super) fn wait(&self, timeout: Duration, is_over: impl Fn(&Control) -> bool) -> Control {
        let waited = self.changed.wait_timeout_while(self.control.lock(), timeout, |control| {
            !control.is_stopped && !is_over(control)
        });
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}
