//! The thread that appends commits to the archive's log, and that detects other writers.

use std::time::Duration;

use bytes::Bytes;
use comb_broker::evidence::ArchiveLoss;
use comb_broker::runtime::origin::ArchiveComparison;
use comb_storage::engine::export::Pin;
use comb_storage::format::file_header::FileKind;
use comb_storage::io::background::write_hint;
use comb_storage::io::entropy;
use comb_storage::meters::Problem;
use comb_storage::problems::Code;
use comb_storage::types::{Seq, WallTime};
use xxhash_rust::xxh3::xxh3_64;

use super::ArchiveError;
use super::archiver::{RETRY_PAUSE, Shared, Task};
use super::home::Home;
use super::object::{self, Entry, PROBE, fingerprint};
use super::snapshots::readable;
use super::store::Store;
use super::tail::{LogFiles, Position, is_lost};

/// How often the end of the archive is compared with this writer's last object.
const CHECK_INTERVAL_US: u64 = 10_000_000;

/// For this long after the archive was found empty, no segment is offloaded to it.
const EMPTIED_US: u64 = 300_000_000;

const NEW_PREFIX: &str = "use a new prefix for this daemon's archive and keep the old one, which may hold the only copy of old messages";

enum Failure {
    Archive(ArchiveError),
    /// The archive has commits that this node does not have yet.
    Ahead(u64),
    /// The archive holds another history. This is final.
    Diverged(String),
}

impl<E: Into<ArchiveError>> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure::Archive(error.into())
    }
}

pub(super) struct Shipper<'a> {
    shared: &'a Shared,
    files: LogFiles,
    pin: Pin,
    writer: u64,
    /// The last log object and the place after its last commit.
    end: Option<(Entry, Position)>,
    /// The place after the empty commits that follow `end`.
    covered: Option<Position>,
    next_check_us: u64,
    /// The wall time at which this writer started.
    started_us: u64,
    /// A watermark and the boot time at which it was current. The lag counts from the latest one that is archived.
    milestone: (Seq, u64),
}

impl<'a> Shipper<'a> {
    pub(super) fn new(shared: &'a Shared, files: LogFiles, pin: Pin) -> Shipper<'a> {
        let milestone = (shared.watermark(), shared.clock.boot_us());
        Shipper {
            shared,
            files,
            pin,
            writer: entropy::random_u64(),
            end: None,
            covered: None,
            next_check_us: 0,
            started_us: shared.clock.wall_us(),
            milestone,
        }
    }

    pub(super) fn run(mut self) {
        let (shared, mut store) = (self.shared, None);
        let mut control = shared.control();
        while !control.is_stopped {
            let began_us = shared.clock.boot_us();
            let result = self.connect(&mut store).and_then(|store| self.step(store));
            let is_unread = self.end.is_none() && matches!(result, Err(Failure::Archive(_)));
            self.note_comparison(if is_unread {
                ArchiveComparison::Failed
            } else {
                ArchiveComparison::NoLoss
            });
            self.note_progress();
            let pause = match result {
                Ok(has_more) => {
                    shared.report(Task::Commits, None);
                    if control.is_finishing && !has_more {
                        break;
                    }
                    let elapsed = Duration::from_micros(shared.clock.boot_us() - began_us);
                    if has_more {
                        Duration::ZERO
                    } else {
                        shared.options.limits.interval.saturating_sub(elapsed)
                    }
                }
                Err(failure) => match self.handle(failure) {
                    Some(pause) if !control.is_finishing => pause,
                    _ => break,
                },
            };
            control = shared.wait(pause, |now| now.is_finishing || now.wanted_seq != control.wanted_seq);
        }
        shared.update(|control| control.is_shipped = true);
    }

    /// Reports a failure. Returns the pause before the next attempt, or `None` if there is none.
    fn handle(&mut self, failure: Failure) -> Option<Duration> {
        self.next_check_us = 0;
        self.shared.update(|control| control.head = None);
        let (problem, pause) = match failure {
            Failure::Archive(error) => (Problem::failure(error.to_string()), Some(RETRY_PAUSE)),
            Failure::Ahead(seq) => {
                let text =
                    format!("the archive reaches seq {seq}, which this node has not committed; {NEW_PREFIX}");
                (Problem::conflict(text), Some(RETRY_PAUSE))
            }
            Failure::Diverged(cause) => {
                self.set_conflict_hint(true);
                (Problem::conflict(format!("{cause}; {NEW_PREFIX}")), None)
            }
        };
        self.shared.report(Task::Commits, Some(problem));
        pause
    }

    fn home(&self) -> Home<'_> {
        Home { options: &self.shared.options, status: &self.shared.status, files: &self.files }
    }

    /// Opens the archive, and notices when it has been emptied or taken away.
    fn connect<'s>(&self, slot: &'s mut Option<Store>) -> Result<&'s Store, Failure> {
        let (location, now_us) = (&self.shared.options.location, self.shared.clock.boot_us());
        let has_probe = |store: &Store| readable(store.get(PROBE)).map(|found| found.is_some());
        if let Some(store) = slot.take()
            && (now_us < self.next_check_us || has_probe(&store)?)
        {
            return Ok(slot.insert(store));
        }
        let is_empty = !location.is_present() || {
            let store = Store::open(location)?;
            !has_probe(&store)? && store.snapshots()?.is_empty()
        };
        if is_empty && self.home().check_may_begin(self.end.is_none())? {
            let cause = format!(
                "{location} was found empty, so its restore points are lost; the archive begins again"
            );
            tracing::error!("{cause}");
            self.shared.meters().emptied_until_us.set(now_us + EMPTIED_US);
            self.shared.status.meters().problems.note(Code::ArchiveDamaged.because(cause));
        }
        let store = Store::begin(location)?;
        for _ in 0..2 {
            match store.create(PROBE, &object::encode(PROBE, &(), Vec::new())) {
                Err(ArchiveError::Exists(_)) => return Ok(slot.insert(store)),
                result => result?,
            }
        }
        let problem = "the store ignores If-None-Match, so a second writer would go unnoticed; use one with conditional writes";
        Err(ArchiveError::Store(problem.to_owned()).into())
    }

    /// Uploads one batch. Returns whether more commits are waiting.
    fn step(&mut self, store: &Store) -> Result<bool, Failure> {
        let result = self.ship(store);
        if !matches!(result, Err(Failure::Archive(ArchiveError::Exists(_)))) {
            return result;
        }
        // A former leader, or an earlier attempt whose response was lost, may have written the same history.
        self.next_check_us = 0;
        self.ship(store)
    }

    fn ship(&mut self, store: &Store) -> Result<bool, Failure> {
        let (head, position) = match self.end {
            Some(end) if self.shared.clock.boot_us() < self.next_check_us => end,
            _ => self.synchronize(store)?,
        };
        let (time_us, watermark) = (self.shared.clock.wall_us(), self.shared.watermark());
        if watermark <= position.seq || self.defer(position, watermark) {
            return Ok(false);
        }
        self.renew_pin();
        let (batch, after) = match self.files.read(position, watermark) {
            Err(error) if is_lost(&error) => {
                tracing::error!(%error, "commits after seq {} can no longer be archived", position.seq);
                self.write_gap(store, Some(&head), head.number + 1, head.lineage)?;
                return Ok(true);
            }
            read => read?,
        };
        let entry = Entry {
            number: head.number + 1,
            first_seq: head.last_seq + 1,
            watermark: watermark.0,
            time_us,
            log_bytes: head.log_bytes + batch.log_bytes,
            ..head
        };
        self.shared.update(|control| control.changed_seq = control.changed_seq.max(batch.changed.0));
        self.append(store, entry, after, batch.into_parts())?;
        Ok(after.seq < watermark)
    }

    /// Whether the waiting commits are all empty and can wait for the next upload. They wait only until their cursor file is
    /// full, because the next leader must find the last archived commit in its own files.
    fn defer(&mut self, archived: Position, watermark: Seq) -> bool {
        let control = self.shared.control();
        // A copy that has changed nothing must not take the archive when it stops.
        let is_writer = self.end.is_some_and(|(head, _)| head.writer == self.writer);
        if (control.is_finishing && is_writer) || control.wanted_seq > archived.seq.0 {
            return false;
        }
        let skipped = self.files.skip_empty(self.covered.unwrap_or(archived), watermark);
        skipped.inspect(|position| self.cover(*position)).is_some()
    }

    fn cover(&mut self, position: Position) {
        self.covered = Some(position);
        self.shared.publish(|meters| meters.covered_seq.set(position.seq.0));
    }

    /// Finds the end of the archive and checks that this node can continue it.
    fn synchronize(&mut self, store: &Store) -> Result<(Entry, Position), Failure> {
        let began_us = self.shared.clock.boot_us();
        let end = match self.end {
            Some((head, position)) if store.ends_with(head.number)? => self.adopt(head, position),
            _ => self.find_end(store)?,
        };
        self.note_comparison(ArchiveComparison::NoLoss);
        self.home().remember();
        self.next_check_us = began_us + CHECK_INTERVAL_US;
        Ok(end)
    }

    fn find_end(&mut self, store: &Store) -> Result<(Entry, Position), Failure> {
        let snapshot = store.snapshots()?.pop();
        let (head, next) = store.head(snapshot.as_ref())?;
        self.renew_pin();
        let Some(head) = head else {
            // A lifecycle rule can delete the log of an idle node. Its snapshots still say whose archive this is.
            let manifest = snapshot.map(|id| readable(store.manifest(&id))).transpose()?.flatten();
            if manifest.is_some_and(|(manifest, _)| manifest.log == fingerprint(self.files.log))
                && snapshot.is_some_and(|id| id.seq <= self.shared.watermark().0)
                && !self.shared.options.has_conflict_hint()
            {
                return self.write_gap(store, None, next, next);
            }
            if next > 1 {
                return Err(Failure::Diverged("the archive has no readable log object".to_owned()));
            }
            self.set_conflict_hint(false);
            // The archive may have been emptied while this node was writing to it.
            self.shared.publish(|meters| meters.snapshot_entry.set(0));
            self.shared.update(|control| control.resets += 1);
            return self.write_gap(store, None, 1, 1);
        };
        if head.log != fingerprint(self.files.log) {
            // A log that was created at this start has taken the place of that one, as it does if a mount is missing.
            self.note_loss(&head, self.shared.status.positions().0 > 1);
            let cause = "the archive belongs to another log, such as the source of a restore";
            return Err(Failure::Diverged(cause.to_owned()));
        }
        if head.last_seq > self.shared.status.positions().2 {
            self.note_loss(&head, false);
        }
        let is_ahead = || head.last_seq > self.shared.watermark().0;
        if is_ahead() {
            // A new leader may still be writing the last commits of its predecessor.
            self.shared.wait(RETRY_PAUSE, |control| control.is_finishing);
        }
        if is_ahead() {
            return Err(Failure::Ahead(head.last_seq));
        }
        let position = self.files.seek(Seq(head.last_seq))?;
        let is_own = head.writer == self.writer || self.end.is_some_and(|(known, _)| known == head);
        let is_same = position.digest.zip(head.digest).map(|(ours, theirs)| ours == theirs);
        let is_inherited = self.end.is_none() || head.time_us < self.started_us;
        let lineage = match is_same.or((is_own || head.last_seq == 0).then_some(true)) {
            Some(true) => {
                self.set_conflict_hint(false);
                head.lineage
            }
            // The node ran without the archive for so long that the histories cannot be compared.
            None if is_inherited && !self.shared.options.has_conflict_hint() => next,
            _ => {
                self.note_loss(&head, false);
                let cause =
                    format!("another daemon has archived a different history up to seq {}", head.last_seq);
                return Err(Failure::Diverged(cause));
            }
        };
        if lineage == head.lineage && next == head.number + 1 {
            self.shared.update(|control| control.changed_seq = head.last_seq);
            return Ok(self.adopt(head, position));
        }
        self.write_gap(store, Some(&head), next, lineage)
    }

    /// Reports that the archive has commits that the node lacks.
    ///
    /// If this node has continued the archive, those commits are from a copy that runs beside it, and the node has not gone back
    /// in time. If it has recorded the conflict before, either of the two can be the copy.
    fn note_loss(&self, head: &Entry, may_be_of_clone: bool) {
        if self.end.is_none() {
            self.note_comparison(ArchiveComparison::Loss(ArchiveLoss {
                url: xxh3_64(self.shared.options.location.to_string().as_bytes()) | 1,
                uploaded: WallTime(head.time_us),
                may_be_of_clone: may_be_of_clone || self.shared.options.has_conflict_hint(),
            }));
        }
    }

    /// Publishes a result, unless a loss has been found.
    fn note_comparison(&self, result: ArchiveComparison) {
        self.shared.status.archive_comparison.send_if_modified(|known| {
            !matches!(known, ArchiveComparison::Loss(_)) && std::mem::replace(known, result) != result
        });
    }

    /// Continues the log at the watermark, without the commits since `previous`.
    fn write_gap(
        &mut self,
        store: &Store,
        previous: Option<&Entry>,
        number: u64,
        lineage: u64,
    ) -> Result<(Entry, Position), Failure> {
        let (time_us, watermark) = (self.shared.clock.wall_us(), self.shared.watermark());
        let entry = Entry {
            number,
            log: fingerprint(self.files.log),
            writer: self.writer,
            epoch: 0,
            base: number,
            lineage,
            first_seq: previous.map_or(watermark.0, |previous| previous.last_seq) + 1,
            last_seq: watermark.0,
            digest: None,
            watermark: watermark.0,
            time_us,
            log_bytes: previous.map_or(0, |previous| previous.log_bytes),
        };
        let end = self.append(store, entry, self.files.seek(watermark)?, Vec::new())?;
        if let Some(previous) = previous {
            self.shared.publish(|meters| meters.gaps.add_shared(1));
            tracing::warn!(
                "the archive has a gap from seq {} to {watermark}; later commits can be restored after the next snapshot",
                previous.last_seq
            );
        }
        Ok(end)
    }

    fn append(
        &mut self,
        store: &Store,
        entry: Entry,
        after: Position,
        body: Vec<Bytes>,
    ) -> Result<(Entry, Position), Failure> {
        let (writer, epoch) = (self.writer, self.shared.status.positions().0);
        let entry = Entry { writer, epoch, last_seq: after.seq.0, digest: after.digest, ..entry };
        // The previous writer may be a copy of this node, which needs time to notice this object and to place its hold.
        if entry.number > 1 && self.end.is_none_or(|(head, _)| head.writer != writer) {
            let until_us = self.shared.clock.boot_us() + 2 * CHECK_INTERVAL_US;
            self.shared.update(|control| control.keeps_copies_until_us = until_us);
        }
        self.shared.upload(store, &Entry::name(entry.number), &entry, body)?;
        Ok(self.adopt(entry, after))
    }

    fn adopt(&mut self, head: Entry, position: Position) -> (Entry, Position) {
        // The last archived commit stays readable, so that the next start can compare it with the archive.
        self.pin.release_before(FileKind::Cursor, position.cursor_file);
        self.pin.release_dropped_through(position.seq);
        self.shared.publish(|meters| {
            meters.base_entry.set(head.base);
            meters.archived_seq.set(head.last_seq);
        });
        if self.end.is_none_or(|(known, _)| known != head) {
            self.cover(position);
        }
        self.shared.update(|control| control.head = Some(head));
        *self.end.insert((head, position))
    }

    /// Replaces a revoked pin. It is called only while the store responds, so an outage does not hold files twice.
    fn renew_pin(&mut self) {
        if self.pin.is_revoked() {
            self.pin = self.shared.options.pin(&self.shared.status);
        }
    }

    fn note_progress(&mut self) {
        let (now_us, watermark) = (self.shared.clock.boot_us(), self.shared.watermark());
        let Some(position) = self.covered.filter(|position| position.seq >= self.milestone.0) else {
            return;
        };
        let current_us = if position.seq >= watermark { now_us } else { self.milestone.1 };
        self.milestone = (watermark, now_us);
        self.shared.publish(|meters| meters.note_current(current_us));
    }

    fn set_conflict_hint(&self, is_set: bool) {
        let content = if is_set { self.shared.options.location.to_string() } else { String::new() };
        if is_set != self.shared.options.has_conflict_hint()
            && let Err(error) = write_hint(&self.shared.options.conflict_hint(), content.as_bytes())
        {
            tracing::warn!(%error, "cannot write {}", self.shared.options.conflict_hint().display());
        }
    }
}
