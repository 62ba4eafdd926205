//! The background scrub: a thread that rereads the data directory to find corruption early (ADR 30).
//!
//! Invariants:
//! - It pins no file, and no other thread waits for it.
//! - A file is reported only if it fails twice at the same place and is still in use afterwards.
//!
//! Must not: change any file except `SCRUB`.

mod check;
mod files;
mod paced;
mod progress;

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::query::{FindSegment, LiveSegment};
use comb_broker::runtime::{Handle, Status};
use comb_storage::engine::{Layout, Suspect};
use comb_storage::io::background::sleep;
use comb_storage::io::{Clock, release_idle_memory};
use comb_storage::meters::{Finding, ScrubMeters};
use comb_storage::types::{FileNumber, LogId, Seq};

use self::check::{Position, check};
use self::files::{FileId, Files, FindLive, Kind, LiveFile};
use self::paced::PacedFile;
use self::progress::{CorruptFile, Pass, Progress};

/// The delay after startup, and between checks for work.
const TICK: Duration = Duration::from_secs(1);
const ERROR_PAUSE: Duration = Duration::from_secs(10);
/// No response waits for a no-op or seal frame, so this pause lets one complete before a failed check is repeated.
const CONFIRM_PAUSE: Duration = Duration::from_millis(250);
const SAVE_INTERVAL_US: u64 = 250_000;
/// How often corrupt files are checked for having been repaired or removed.
const RECHECK_INTERVAL_US: u64 = 600_000_000;
/// Further corrupt files are only logged.
const MAX_FINDINGS: usize = 100;

const MEMBER_REMEDY: &str =
    "this member repairs the file by itself; check the disk and `combctl cluster status`";

/// Starts the thread unless the scrub is disabled. It ends when the broker stops. Call it on a tokio runtime.
pub fn start(settings: &Config, broker: Handle) {
    let (log, status, runtime) =
        (broker.log(), Arc::clone(broker.status()), tokio::runtime::Handle::current());
    let find = move |from| runtime.block_on(broker.run(FindSegment(from))).map_err(io::Error::other);
    spawn(settings, log, status, Box::new(find));
}

/// Checks the local segments of a single node now, even if the scrub is disabled, and returns the corrupt ones.
pub async fn corrupt_segments(settings: &Config, broker: Handle) -> io::Result<Vec<FileNumber>> {
    let (log, status, runtime) =
        (broker.log(), Arc::clone(broker.status()), tokio::runtime::Handle::current());
    let find = move |from| runtime.block_on(broker.run(FindSegment(from))).map_err(io::Error::other);
    let files = Files { layout: Layout::new(&settings.data), log, status, find: Box::new(find) };
    let search = comb_broker::tasks::spawn_blocking(move || -> io::Result<_> {
        let (mut corrupt, mut number, last) = (Vec::new(), 0, files.last(Kind::Segment)?);
        while let Some(live) = files.first_from(FileId { kind: Kind::Segment, number })?
            && live.id.number <= last
        {
            let segment = FileNumber(live.id.number);
            let is_valid = match PacedFile::open(&live.id.path(&files.layout), NonZeroU64::MAX, &files.status)
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                file => check(file?, log, &live, Position::default(), |_| ()).is_ok(),
            };
            // The archive still has an offloaded segment.
            if !is_valid && files.get(live.id)?.is_some() && !files.status.tier.repair(segment) {
                corrupt.push(segment);
            }
            number = segment.0 + 1;
        }
        Ok(corrupt)
    });
    search.await.map_err(io::Error::other)?
}

/// Like `start`, for the open directory of a cluster member, in any role. `find` also returns the seq to wait for.
pub fn start_member(
    settings: &Config,
    status: Arc<Status>,
    find: impl Fn(FileNumber) -> Option<(Option<LiveSegment>, Seq)> + Send + 'static,
) {
    let (Some(&log), shared) = (status.member_log.get(), Arc::clone(&status)) else { return };
    let find = move |from| {
        let found = find(from);
        while shared.phase().serves()
            && let Some((_, seq)) = &found
            && shared.positions().1 < seq.0
        {
            sleep(Duration::from_millis(5));
        }
        let found = found.filter(|_| shared.phase().serves());
        found.map(|(segment, _)| segment).ok_or_else(|| io::Error::other("the data directory was closed"))
    };
    spawn(settings, log, status, Box::new(find));
}

fn spawn(settings: &Config, log: LogId, status: Arc<Status>, find: Box<FindLive>) {
    let Some(bytes_per_second) = NonZeroU64::new(settings.number("log.scrub_bytes_per_second")) else {
        return;
    };
    let (root, interval_us) = (&settings.data, settings.number("log.scrub_interval_seconds") * 1_000_000);
    let scrub = Scrub {
        progress: Progress::load(root, log).unwrap_or_default(),
        files: Files { layout: Layout::new(root), log, status, find },
        bytes_per_second,
        interval_us,
        clock: Clock::system(),
        next_pass_us: 0,
        next_recheck_us: 0,
        next_save_us: 0,
        to_recheck: Vec::new(),
        cleared: 0,
        save_failed: false,
    };
    scrub.meters().enabled.set(1);
    scrub.publish();
    if let Err(error) = comb_storage::io::spawn("scrub", move || scrub.run()) {
        tracing::error!(%error, "cannot start the scrub thread; raise the thread limit and restart");
    }
}

struct Scrub {
    files: Files,
    progress: Progress,
    bytes_per_second: NonZeroU64,
    interval_us: u64,
    clock: Clock,
    next_pass_us: u64,
    next_recheck_us: u64,
    next_save_us: u64,
    to_recheck: Vec<(FileId, Position)>,
    /// How many suspects had been cleared at the last check.
    cleared: u64,
    save_failed: bool,
}

impl Scrub {
    fn meters(&self) -> &ScrubMeters {
        &self.files.status.meters().scrub
    }

    fn is_serving(&self) -> bool {
        self.files.status.phase().serves()
    }

    fn run(mut self) {
        sleep(TICK);
        while self.is_serving() {
            if let Err(error) = self.recheck_one().and_then(|()| self.continue_pass())
                && self.is_serving()
            {
                self.meters().errors.add(1);
                tracing::warn!(%error, "the scrub could not check a file");
                sleep(ERROR_PAUSE);
            }
        }
    }

    fn recheck_one(&mut self) -> io::Result<()> {
        // A member clears its suspects when it repairs them.
        if self.files.status.member_log.get().is_none() {
            for segment in self.files.status.suspects.segments() {
                if self.files.get(FileId { kind: Kind::Segment, number: segment.0 })?.is_none() {
                    self.files.status.suspects.clear(Suspect::Segment(segment));
                }
            }
        }
        let suspects = &self.files.status.suspects;
        if self.to_recheck.is_empty()
            && std::mem::replace(&mut self.cleared, suspects.cleared()) != self.cleared
        {
            // A repair can change the headers before the position of a finding.
            let files = self.progress.corrupt.iter().map(|known| known.file);
            let repaired =
                files.filter(|file| !suspects.contains(Suspect::of(&file.path(&self.files.layout))));
            self.to_recheck = repaired.map(|file| (file, Position::default())).collect();
        }
        if self.to_recheck.is_empty() && self.clock.boot_us() >= self.next_recheck_us {
            self.next_recheck_us = self.clock.boot_us() + RECHECK_INTERVAL_US.min(self.interval_us);
            self.to_recheck =
                self.progress.corrupt.iter().map(|known| (known.file, known.position)).collect();
        }
        if self.to_recheck.is_empty() {
            let replaced =
                self.progress.corrupt.iter().filter(|known| self.files.is_replaced_table(known.file));
            self.to_recheck = replaced.map(|known| (known.file, known.position)).collect();
        }
        self.to_recheck.pop().map_or(Ok(()), |(file, position)| self.verify(file, position, false))
    }

    /// Checks the next file, or waits for the next pass.
    fn continue_pass(&mut self) -> io::Result<()> {
        let Some(pass) = self.progress.pass else {
            if self.clock.boot_us() >= self.next_pass_us {
                return self.begin(Kind::Segment);
            }
            release_idle_memory();
            sleep(TICK);
            return Ok(());
        };
        let found = self.files.first_from(pass.file)?.filter(|live| live.id.number <= pass.last);
        let Some(LiveFile { id: file, .. }) = found else {
            match pass.file.kind.next() {
                Some(kind) => self.begin(kind)?,
                None => self.finish_pass(),
            }
            return Ok(());
        };
        let position = if file == pass.file { pass.position } else { Position::default() };
        let next =
            Pass { file: FileId { number: file.number + 1, ..file }, position: Position::default(), ..pass };
        // The check of a checkpoint cannot resume, so a restart skips it. Recovery verifies the one that it loads.
        self.progress.pass =
            Some(if file.kind == Kind::Checkpoint { next } else { Pass { file, position, ..pass } });
        self.save();
        let verified = self.verify(file, position, true);
        self.progress.pass = Some(next);
        verified
    }

    fn begin(&mut self, kind: Kind) -> io::Result<()> {
        self.progress.pass = Some(Pass {
            file: FileId { kind, number: 0 },
            position: Position::default(),
            last: self.files.last(kind)?,
        });
        Ok(())
    }

    fn finish_pass(&mut self) {
        self.progress.pass = None;
        self.progress.completed_us = self.clock.wall_us();
        self.next_pass_us = self.clock.boot_us() + self.interval_us;
        self.save();
        self.publish();
        self.meters().passes.add(1);
        tracing::debug!(corrupt_files = self.progress.corrupt.len(), "the scrub completed a pass");
    }

    /// Checks a file, and adds or removes its finding.
    fn verify(&mut self, file: FileId, mut position: Position, is_pass: bool) -> io::Result<()> {
        let (mut earlier, mut latest) = (None, None::<String>);
        while let Some(live) = self.files.get(file)? {
            if earlier == Some(position)
                && let Some(problem) = latest
            {
                let is_lost =
                    live.table.as_ref().is_some_and(|it| it.check_complete().is_err() && it.is_lost());
                if let Some(table) = &live.table {
                    table.degrade(&problem);
                    // This wakes the storage thread, which starts the rewrite.
                    self.files.get(file)?;
                }
                self.report(file, position, problem, is_lost);
                return Ok(());
            }
            if latest.is_some() {
                earlier = Some(position);
                sleep(CONFIRM_PAUSE);
            }
            latest = self.read(&live, &mut position, is_pass)?;
            if latest.is_none() {
                break;
            }
        }
        if let Some(known) = self.take_finding(file) {
            tracing::info!(file = known.file, "a corrupt file is valid again or no longer in use");
            self.save();
            self.publish();
        }
        Ok(())
    }

    /// Returns what is wrong with a file. An error says nothing about its content.
    fn read(
        &mut self,
        live: &LiveFile,
        position: &mut Position,
        is_pass: bool,
    ) -> io::Result<Option<String>> {
        let (path, log) = (live.id.path(&self.files.layout), self.files.log);
        let file = match PacedFile::open(&path, self.bytes_per_second, &self.files.status) {
            // A missing index file is rebuilt on demand.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok((live.id.kind != Kind::Index).then(|| "the file is missing".to_owned()));
            }
            opened => opened?,
        };
        let checked = check(file, log, live, *position, |reached| {
            *position = reached;
            if is_pass && let Some(pass) = &mut self.progress.pass {
                pass.position = reached;
                if self.clock.boot_us() >= self.next_save_us {
                    self.save();
                }
            }
        });
        // `/health` is public, so it does not show where the data directory is.
        Ok(checked.err().map(|problem| problem.to_string().replace(&path.display().to_string(), "the file")))
    }

    fn take_finding(&mut self, file: FileId) -> Option<Finding> {
        let index = self.progress.corrupt.iter().position(|known| known.file == file)?;
        Some(self.progress.corrupt.remove(index).finding)
    }

    fn report(&mut self, file: FileId, position: Position, problem: String, is_table_lost: bool) {
        let is_remote = matches!(file.kind, Kind::Segment | Kind::Index)
            && self.files.status.tier.repair(FileNumber(file.number));
        let finding = Finding {
            file: file.path(&Layout::new("".as_ref())).display().to_string(),
            problem,
            remedy: if is_remote {
                "no message is lost, and the daemon fetches this file from the archive again; check the disk"
            } else if self.files.status.member_log.get().is_some() {
                MEMBER_REMEDY
            } else if is_table_lost {
                "both copies of this partition table are corrupt; check the disk, and run `combctl verify` before any restart (docs/RUNBOOKS.md#a-partition-table-is-damaged)"
            } else {
                file.kind.remedy()
            }
            .to_owned(),
            found_us: self.take_finding(file).map_or(self.clock.wall_us(), |known| known.found_us),
        };
        tracing::error!(
            file = finding.file,
            problem = finding.problem,
            remedy = finding.remedy,
            "the scrub found corruption"
        );
        if !is_remote && !file.kind.is_table() {
            self.files.status.suspects.note(Suspect::of(&file.path(&self.files.layout)));
        }
        self.progress.corrupt.push(CorruptFile { file, position, finding });
        self.progress.corrupt.sort_by_key(|known| known.finding.found_us);
        self.progress.corrupt.truncate(MAX_FINDINGS);
        self.save();
        self.publish();
    }

    fn publish(&self) {
        self.meters().completed_us.set(self.progress.completed_us);
        self.meters()
            .findings
            .store(Arc::new(self.progress.corrupt.iter().map(|known| known.finding.clone()).collect()));
    }

    fn save(&mut self) {
        // After a stop, the directory may belong to another process.
        if !self.is_serving() {
            return;
        }
        self.next_save_us = self.clock.boot_us() + SAVE_INTERVAL_US;
        let saved = self.progress.save(self.files.layout.root(), self.files.log);
        if !std::mem::replace(&mut self.save_failed, saved.is_err())
            && let Err(error) = saved
        {
            tracing::warn!(%error, "cannot write the SCRUB file; after a restart the scrub will repeat work");
        }
    }
}
