//! Takes checkpoints in small slices, so that commits never wait for one.
//!
//! A checkpoint begins when nothing is staged, after the last submitted commit K1. Each later step of the storage
//! thread encodes a bounded slice of the state's records, as they are at that moment. Full chunks go to the maintenance
//! thread, which appends them to a temporary file. K2 is the last commit that is staged when the last slice is taken.
//! The footer records K1 and K2. When all commits up to K2 are in their files, the checkpoint gets its footer, header
//! and name.
//!
//! The records therefore come from different moments. This is safe because every record holds an absolute value, so
//! replaying the commits from K1 + 1 to K2 over them gives the exact state as of K2. During that replay the state is
//! *catching up*, and tolerates inconsistencies such as a record for a queue that the checkpoint no longer has.
//! `broker/state/snapshot.rs` lists them.
//!
//! Invariants:
//! - A step of the storage thread takes at most one slice. Memory is bounded whatever the size of the state: one open
//!   chunk, and the chunks that `CHUNKS_IN_FLIGHT` slices have filled (one each, unless records have very long texts).
//! - The superblock names a checkpoint only when K2 is durable, so a log that ends before K2 is corrupt.
//! - A checkpoint that fails leaves the older ones unchanged.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::engine::commit::{Engine, Parts, RETRY_US};
use crate::engine::headroom::Headroom;
use crate::engine::lane::Lane;
use crate::engine::machine::{Machine, Snapshot};
use crate::engine::maintenance::{Job, Maintenance};
use crate::engine::reasons::Reasons;
use crate::engine::reasons::copy::{Copied, Copier};
use crate::engine::tables::work::TableJob;
use crate::format::checkpoint::{CheckpointInfo, Encoder, Ending};
use crate::format::record::Record;
use crate::format::table::manifest::{EncodedManifest, SpanList};
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, Ring, remove_if_there};
use crate::log::files::Layout;
use crate::meters::debts::Debt;
use crate::types::{FileNumber, Seq, WallTime};

/// The maximum number of records in a slice. Encoding one takes 100 to 200 ns, so a slice takes about 100 µs, which is
/// less than the sync of a commit on the fastest disks.
const SLICE_RECORDS: usize = 512;

/// A slice also ends at this size, because the time to encode records with long texts depends on their bytes.
const SLICE_BYTES: usize = 256 << 10;

/// The number of records between two checks of the slice's size.
const STRIDE: usize = 4;

/// No slice is taken while this many chunks wait for the maintenance thread.
const CHUNKS_IN_FLIGHT: usize = 4;

/// The storage thread's state for deciding when a checkpoint is due and for taking it.
#[derive(Debug, Default)]
pub(super) struct Checkpointing {
    /// The bytes of cursor frames since the newest checkpoint began.
    pub(super) cursor_bytes: u64,
    /// The bytes of message frames since the newest checkpoint began.
    pub(super) message_bytes: u64,
    /// The size of the newest checkpoint.
    pub(super) file_bytes: u64,
    /// The seq at which the newest checkpoint began. No second checkpoint is taken at the same seq.
    newest: Seq,
    requested: bool,
    /// The log has a single checkpoint, as after a restore, and may lack the commits from which to rebuild it.
    needs_second: bool,
    /// Set while the log has records that the state lacks, which a checkpoint would lose.
    is_suspended: bool,
    /// Whether the last checkpoint failed.
    has_failed: bool,
    chunks_in_flight: usize,
    stage: CheckpointStage,
    /// The locations of the long dead-letter reasons in the checkpoint that is being finished.
    copied: Copied,
    /// After a failure, no early checkpoint is requested before this boot time.
    pub(super) retry_at_us: u64,
    pub(super) headroom: Arc<Headroom>,
    /// The list of partition tables, with which the next checkpoint begins.
    manifest: EncodedManifest,
}

#[derive(Debug, Default)]
enum CheckpointStage {
    #[default]
    Idle,
    Scanning(Box<Scanning>),
    /// All records are encoded, and the checkpoint waits until the commits up to `until` are in their files.
    Scanned {
        until: Seq,
        info: CheckpointInfo,
        ending: Box<Ending>,
    },
    /// The maintenance thread is finishing the file and renaming it.
    Ending,
}

#[derive(Debug)]
struct Scanning {
    info: CheckpointInfo,
    /// The list of partition tables and the index of its next record, until all are encoded. They precede the state.
    manifest: Option<(EncodedManifest, usize)>,
    cursor: Snapshot,
    encoder: Encoder,
    copier: Copier,
    /// Whether the scan has visited all records. The copier may still hold some of them.
    is_taken: bool,
}

impl Checkpointing {
    pub(super) fn new<File>(parts: &Parts<File>) -> Checkpointing {
        Checkpointing {
            cursor_bytes: parts.cursor_bytes,
            message_bytes: parts.message_bytes,
            file_bytes: parts.checkpoint_bytes,
            newest: parts.checkpoint,
            ..Checkpointing::default()
        }
    }

    /// The bytes of all frames since the newest checkpoint began.
    pub(super) fn bytes(&self) -> u64 {
        self.message_bytes + self.cursor_bytes
    }

    /// Handles the result of creating the temporary file.
    pub(super) fn begun(&mut self, result: io::Result<()>, now_us: u64) {
        if let Err(error) = result {
            self.abandon(&error, now_us);
        }
    }

    /// Handles the result of appending a chunk. The maintenance thread skips the chunks of a failed checkpoint.
    pub(super) fn chunk_taken(&mut self, result: io::Result<()>, now_us: u64) {
        self.chunks_in_flight = self.chunks_in_flight.saturating_sub(1);
        if let Err(error) = result {
            self.abandon(&error, now_us);
        }
    }

    /// Abandons the checkpoint. If its final job has already been sent, that job fails too, but does not know why.
    fn abandon(&mut self, error: &io::Error, now_us: u64) {
        if matches!(self.stage, CheckpointStage::Ending) {
            tracing::error!("a checkpoint is abandoned: {error}");
        } else {
            self.failed(error, now_us);
        }
    }

    /// Whether the next step can take a slice right away.
    pub(super) fn can_take_slice(&self) -> bool {
        matches!(&self.stage, CheckpointStage::Scanning(scanning) if !scanning.copier.is_reading())
            && self.chunks_in_flight < CHUNKS_IN_FLIGHT
    }

    /// Records that the checkpoint is durable and that the superblock names it.
    pub(super) fn ended(&mut self, seq: Seq, reasons: &mut Reasons) {
        reasons.note_checkpoint(seq, self.file_bytes, std::mem::take(&mut self.copied));
        (self.newest, self.has_failed) = (seq, false);
        self.stage = CheckpointStage::Idle;
    }

    /// Records that the checkpoint failed. The next one is due after the usual number of bytes.
    pub(super) fn failed(&mut self, error: &io::Error, now_us: u64) {
        tracing::error!(
            "cannot write a checkpoint: {error}; the previous one stays in use, so a restart takes longer. \
             Check the disk and its free space"
        );
        self.stage = CheckpointStage::Idle;
        self.copied = Copied::default();
        self.has_failed = true;
        self.retry_at_us = now_us + RETRY_US;
    }
}

/// Replaces all cursor files and checkpoints with new ones from the state in memory, for a repair or an erasure. The
/// engine begins a new cursor file and takes two checkpoints, which makes all earlier files obsolete.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    step: RenewalStep,
    /// The last commit before the cursor file that the current renewal began.
    rolled: Seq,
    /// The value of `rolled` in the last renewal that was completed.
    completed: Option<Seq>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RenewalStep {
    #[default]
    Idle,
    /// The next frame begins a new cursor file.
    Rolling,
    /// The renewal needs `left` more checkpoints that begin after the commit `after`.
    Checkpointing { after: Seq, left: u8 },
}

impl Renewal {
    /// Returns whether the next frame must begin a new cursor file, and if so, advances to the checkpoints.
    pub(super) fn rolls_now<File>(&mut self, cursors: &Lane<File>, submitted: Seq) -> bool {
        let is_due = self.step == RenewalStep::Rolling
            && cursors.has_next()
            && cursors.active.position() > BLOCK_BYTES as u64;
        if is_due {
            (self.rolled, self.step) = (submitted, RenewalStep::Checkpointing { after: submitted, left: 2 });
        }
        is_due
    }
}

impl<R: Ring> Engine<R> {
    /// Uses the maintenance thread's measurements of the free disk space.
    pub(crate) fn watch_disk<F: Fs>(&mut self, maintenance: &Maintenance<F>) {
        self.checkpointing.headroom = Arc::clone(&maintenance.removal.headroom);
    }

    /// Requests a checkpoint as soon as one can begin, however little was written since the last one.
    pub fn request_checkpoint(&mut self) {
        self.checkpointing.requested = true;
    }

    /// Makes a checkpoint follow the next commit, so that damage to the only one does not cost the whole state.
    pub(crate) fn request_second_checkpoint(&mut self) {
        self.checkpointing.needs_second = true;
    }

    /// While this is set, no checkpoint begins, so every file since the kept checkpoints stays.
    #[inline]
    pub(crate) fn suspend_checkpoints(&mut self, is_suspended: bool) {
        self.checkpointing.is_suspended = is_suspended;
    }

    /// Whether a checkpoint is being taken or written.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        !matches!(self.checkpointing.stage, CheckpointStage::Idle)
    }

    /// The size of the newest checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpointing.file_bytes
    }

    /// Whether nothing was staged since the newest checkpoint began.
    pub(crate) fn is_checkpoint_current(&self) -> bool {
        self.staged() == self.checkpointing.newest
    }

    /// Whether a checkpoint begins as soon as the open commit allows it.
    pub(crate) fn awaits_checkpoint(&self) -> bool {
        self.wants_checkpoint() && !self.is_checkpointing() && !self.is_checkpoint_current()
    }

    /// Whether the next call of `checkpoint` begins one.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        self.awaits_checkpoint() && self.pipeline.allows_checkpoint() && !self.reasons.is_moving()
    }

    pub(crate) fn is_taking_records(&self) -> bool {
        matches!(self.checkpointing.stage, CheckpointStage::Scanning(_))
    }

    /// Sets the list of partition tables for the next checkpoint. Call it just before a checkpoint that is due.
    pub(crate) fn set_manifest(&mut self, manifest: EncodedManifest) {
        self.checkpointing.manifest = manifest;
    }

    /// Compares the bytes that were written since the newest checkpoint began with the amount at which the next is due.
    pub(crate) fn checkpoint_debt(&self) -> Debt {
        let this = &self.checkpointing;
        let [cursors, messages] =
            [self.settings.checkpoint_cursor_bytes, self.settings.checkpoint_message_bytes]
                .map(|bytes| bytes.max(4 * this.file_bytes));
        let is_being_paid = !this.has_failed && (self.is_checkpointing() || self.awaits_checkpoint());
        Debt { amount: this.bytes(), allowed: cursors.saturating_add(messages), is_being_paid }
    }

    fn wants_checkpoint(&self) -> bool {
        let this = &self.checkpointing;
        // On a full disk, cursor files use up the reserve, so each one must become obsolete as early as possible.
        let cursor_bytes = match self.space.is_short() {
            true => self.settings.cursor_file_bytes,
            false if this.headroom.is_low(self.settings.reserve_bytes) => {
                self.settings.cursor_file_bytes.max(this.headroom.checkpoint_bytes() / 8)
            }
            false => self.settings.checkpoint_cursor_bytes.max(4 * this.file_bytes),
        };
        let is_due = this.requested
            || (this.needs_second && !self.is_checkpoint_current())
            || this.cursor_bytes > cursor_bytes
            || this.message_bytes > self.settings.checkpoint_message_bytes.max(4 * this.file_bytes);
        is_due && !this.is_suspended
    }

    /// Does a bounded amount of work: begins a checkpoint if one is due, takes its next slice, or finishes it.
    pub fn checkpoint<M: Machine>(&mut self, machine: &M, last_stamp: WallTime) {
        self.checkpointing.headroom.set_row_bytes(machine.row_bytes());
        match std::mem::replace(&mut self.checkpointing.stage, CheckpointStage::Idle) {
            CheckpointStage::Idle => self.begin_checkpoint(),
            CheckpointStage::Scanning(scanning) => {
                self.checkpointing.stage = self.take_slice(scanning, machine, last_stamp);
            }
            stage => self.checkpointing.stage = stage,
        }
        // A checkpoint is finished only when every commit that it includes is in the segments and cursor files.
        if let CheckpointStage::Scanned { until, .. } = &self.checkpointing.stage
            && *until <= self.written()
            && let CheckpointStage::Scanned { info, ending, .. } =
                std::mem::replace(&mut self.checkpointing.stage, CheckpointStage::Ending)
        {
            self.checkpointing.file_bytes = ending.file_bytes;
            let cursor_file = FileNumber(info.cursor_file);
            self.send_checkpoint(Job::CheckpointEnd { seq: info.seq, ending, cursor_file });
        }
    }

    fn begin_checkpoint(&mut self) {
        if !self.wants_checkpoint() || !self.pipeline.allows_checkpoint() || self.reasons.is_moving() {
            return;
        }
        self.checkpointing.requested = false;
        let seq = self.staged();
        if seq == self.checkpointing.newest {
            return;
        }
        let info = CheckpointInfo {
            seq,
            until: seq,
            log_time: self.frame_time(),
            last_stamp: WallTime(0),
            cursor_file: self.cursors.active.number().0,
            segment: self.segments.active.number(),
            segment_position: self.segments.active.position(),
            records: 0,
        };
        self.checkpointing.needs_second = false;
        self.checkpointing.cursor_bytes = 0;
        self.checkpointing.message_bytes = 0;
        let (encoder, manifest) =
            (Encoder::new(self.log, seq), std::mem::take(&mut self.checkpointing.manifest));
        let manifest = (!manifest.files.is_empty()).then(|| {
            self.send_table_job(TableJob::Listed(seq, manifest.files.clone()));
            (manifest, 0)
        });
        let copier = Copier::new(&self.reasons);
        let scanning =
            Scanning { info, manifest, cursor: Snapshot::default(), encoder, copier, is_taken: false };
        self.checkpointing.stage = CheckpointStage::Scanning(Box::new(scanning));
        self.send_checkpoint(Job::CheckpointBegin { seq });
    }

    fn take_slice<M: Machine>(
        &mut self,
        mut scanning: Box<Scanning>,
        machine: &M,
        last_stamp: WallTime,
    ) -> CheckpointStage {
        if self.checkpointing.chunks_in_flight >= CHUNKS_IN_FLIGHT || scanning.copier.is_reading() {
            return CheckpointStage::Scanning(scanning);
        }
        let Scanning { manifest, cursor, encoder, copier, is_taken, .. } = &mut *scanning;
        if let Err(error) = copier.release(encoder) {
            self.checkpointing.failed(&error, self.clock.boot_us());
            return CheckpointStage::Idle;
        }
        let full = encoder.bytes() + SLICE_BYTES;
        while encoder.bytes() < full
            && let Some((encoded, next)) = manifest.take()
            && let Some(record) = encoded.record(next)
        {
            encoder.push_record(&record);
            *manifest = Some((encoded, next + 1));
        }
        let mut records = 0;
        while !*is_taken && records < SLICE_RECORDS && encoder.bytes() + copier.held_bytes() < full {
            *is_taken = cursor.slice(machine, STRIDE, &mut |record| {
                assert!(
                    record.format_version() <= machine.format_version(),
                    "too new for the cluster: {record:?}"
                );
                copier.push(encoder, machine, record);
                // Each span can belong to another partition.
                if let Record::Attribute(attribute) = record
                    && let Some(SpanList(spans)) = attribute.value()
                {
                    records += spans.len() / 2;
                }
            });
            records += STRIDE;
        }
        let read = copier.end_slice();
        let done = *is_taken && read.is_none();
        if let Some(read) = read {
            self.read_reasons(read, None);
        }
        if let Some(bytes) = encoder.take_closed() {
            self.checkpointing.chunks_in_flight += 1;
            self.send_checkpoint(Job::CheckpointChunk { seq: scanning.info.seq, bytes });
        }
        if !done {
            return CheckpointStage::Scanning(scanning);
        }
        let Scanning { info, encoder, copier, .. } = *scanning;
        self.checkpointing.copied = copier.finish();
        let until = self.staged();
        self.write_behind.hurry(until);
        let info = CheckpointInfo { until, last_stamp, ..info };
        let ending = Box::new(encoder.finish(info, self.epoch()));
        CheckpointStage::Scanned { until, info, ending }
    }

    /// Sends a checkpoint job. If the maintenance thread has stopped, the checkpoint is abandoned and no file is
    /// deleted.
    fn send_checkpoint(&mut self, job: Job<R::File>) {
        if self.jobs.send(job).is_err() {
            self.checkpointing.stage = CheckpointStage::Idle;
        }
    }

    /// Requests a checkpoint if that frees enough disk space: if the dropped segments that wait for one, or the reasons
    /// of removed dead letters, are twice as large as a checkpoint, if tiering wants one, or if the disk is full.
    /// Returns whether the caller must stage a record first, because nothing was committed since the last checkpoint.
    pub fn hurry_removal(&mut self) -> bool {
        let is_wasteful =
            self.reasons.is_wasteful(self.settings.cursor_file_bytes) || self.tier().wants_checkpoint();
        let is_soon = self.clock.boot_us() < self.checkpointing.retry_at_us;
        let segments = self.space.pending_removals();
        if (segments == 0 && !is_wasteful) || self.is_checkpointing() || self.has_open() || is_soon {
            return false;
        }
        let pays = is_wasteful || segments * self.settings.segment_bytes >= 2 * self.checkpoint_bytes();
        if !pays && !self.is_full() {
            return false;
        }
        self.tier().note_checkpoint();
        self.request_checkpoint();
        self.is_checkpoint_current()
    }

    /// Begins or continues a [`Renewal`]. Returns whether it is complete.
    pub(crate) fn renew_state_files(&mut self) -> bool {
        let newest = self.checkpointing.newest;
        match self.renewal.step {
            RenewalStep::Idle => self.renewal.step = RenewalStep::Rolling,
            RenewalStep::Rolling => {}
            RenewalStep::Checkpointing { left: 0, .. } => {
                (self.renewal.step, self.renewal.completed) = (RenewalStep::Idle, Some(self.renewal.rolled));
            }
            RenewalStep::Checkpointing { after, left } if newest > after => {
                self.renewal.step = RenewalStep::Checkpointing { after: newest, left: left - 1 };
            }
            RenewalStep::Checkpointing { .. } => {
                if !self.is_checkpointing() && self.clock.boot_us() >= self.checkpointing.retry_at_us {
                    self.request_checkpoint();
                }
            }
        }
        self.renewal.step == RenewalStep::Idle
    }

    /// Whether a renewal has made the files with the commits up to `seq` obsolete. If not, this continues one.
    pub(crate) fn renew_after(&mut self, seq: Seq) -> bool {
        if self.renewal.completed < Some(seq) && self.pipeline.submitted() >= seq {
            self.renew_state_files();
        }
        self.renewal.completed >= Some(seq)
    }

    /// Whether a renewal waits for a commit, and no request has staged one.
    #[inline]
    pub(crate) fn renewal_needs_commit(&self) -> bool {
        self.renewal.step != RenewalStep::Idle && !self.has_open() && self.wants_commit()
    }

    /// Whether a renewal, or the deletion of files from a full disk, needs another commit. Both wait for checkpoints,
    /// and two checkpoints cannot have the same seq.
    pub(crate) fn wants_commit(&self) -> bool {
        match self.renewal.step {
            RenewalStep::Idle => {
                self.space.pending_removals() > 0 && self.is_full() && self.is_checkpoint_current()
            }
            RenewalStep::Rolling => self.cursors.has_next(),
            RenewalStep::Checkpointing { after, .. } => self.staged() == after,
        }
    }
}

/// A checkpoint file that the maintenance thread or a tool is writing under a temporary name.
#[derive(Debug)]
pub struct Writing<File> {
    pub(super) seq: Seq,
    file: File,
    temporary: PathBuf,
    /// The position in the file at which `rest` will be written.
    position: u64,
    /// Appended bytes that do not fill a block yet.
    rest: Vec<u8>,
}

impl<File: FsFile> Writing<File> {
    /// Creates the temporary file for the checkpoint that begins at `seq`.
    ///
    /// # Errors
    /// Returns the error of a failed file operation.
    pub fn begin<F: Fs<File = File>>(fs: &F, layout: &Layout, seq: Seq) -> io::Result<Writing<File>> {
        let temporary = layout.spare_dir().join(format!("{:016}.ckpt.tmp", seq.0));
        remove_if_there(fs, &temporary)?;
        let file = fs.open(&temporary, OpenMode::Create)?;
        Ok(Writing { seq, file, temporary, position: BLOCK_BYTES as u64, rest: Vec::new() })
    }

    /// Appends bytes. Only whole blocks are written, and the remainder is kept for the next call.
    ///
    /// # Errors
    /// Returns the error of a failed file operation.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let whole = (self.rest.len() + bytes.len()) / BLOCK_BYTES * BLOCK_BYTES;
        let (now, later) =
            bytes.split_at_checked(whole.saturating_sub(self.rest.len())).unwrap_or((&[], bytes));
        if whole > 0 {
            let mut data = AlignedBuf::with_capacity(whole);
            data.extend_from_slice(&self.rest);
            data.extend_from_slice(now);
            self.file.write_at(self.position, &data)?;
            self.position += data.len() as u64;
            self.rest.clear();
        }
        self.rest.extend_from_slice(later);
        Ok(())
    }

    /// Writes the footer and the header, syncs the file, and durably renames it to its final name.
    ///
    /// # Errors
    /// Returns the error of a failed file operation.
    pub fn end<F: Fs<File = File>>(mut self, fs: &F, layout: &Layout, ending: &Ending) -> io::Result<()> {
        let ended = self.append(&ending.bytes).and_then(|()| {
            let mut header = AlignedBuf::with_capacity(BLOCK_BYTES);
            header.extend_from_slice(&ending.header);
            self.file.write_at(0, &header)?;
            self.file.sync_data()
        });
        if let Err(error) = ended {
            self.abandon(fs);
            return Err(error);
        }
        fs.rename(&self.temporary, &layout.checkpoint(self.seq))?;
        fs.sync_dir(&layout.dir(crate::format::file_header::FileKind::Checkpoint))
    }

    /// Deletes the temporary file, so that it does not occupy space on a full disk.
    pub(super) fn abandon<F: Fs<File = File>>(self, fs: &F) {
        if let Err(error) = fs.remove(&self.temporary) {
            tracing::warn!("cannot remove {}: {error}", self.temporary.display());
        }
    }
}
