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
use std::sync::{Arc, mpsc};

use crate::engine::EngineSettings;
use crate::engine::commit::{Parts, RETRY_US};
use crate::engine::headroom::Headroom;
use crate::engine::lane::Lane;
use crate::engine::machine::{Machine, Snapshot};
use crate::engine::maintenance::Job;
use crate::engine::reasons::Reasons;
use crate::engine::reasons::copy::{Copied, Copier};
use crate::engine::reasons::read::ReasonRead;
use crate::format::checkpoint::{CheckpointInfo, Encoder, Ending};
use crate::format::record::Record;
use crate::format::table::manifest::{EncodedManifest, SpanList, TableFile};
use crate::io::{AlignedBuf, BLOCK_BYTES, Clock, Fs, FsFile, OpenMode, remove_if_there};
use crate::log::files::Layout;
use crate::meters::debts::Debt;
use crate::types::{Epoch, FileNumber, LogId, Seq, WallTime};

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
pub(super) struct Checkpointer<File> {
    jobs: mpsc::Sender<Job<File>>,
    /// The bytes of cursor frames since the newest checkpoint began.
    cursor_bytes: u64,
    /// The bytes of message frames since the newest checkpoint began.
    message_bytes: u64,
    /// The size of the newest checkpoint.
    file_bytes: u64,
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
    retry_at_us: u64,
    headroom: Arc<Headroom>,
    /// The list of partition tables, with which the next checkpoint begins.
    manifest: EncodedManifest,
    renewal: Renewal,
}

enum CheckpointStage {
    Idle,
    Scanning(Box<Scanning>),
    /// All records are encoded, and the checkpoint waits until the commits up to `info.until` are in their files.
    Scanned {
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

/// Replaces all cursor files and checkpoints with new ones from the state in memory, for a repair or an erasure. The
/// engine begins a new cursor file and takes two checkpoints, which makes all earlier files obsolete.
#[derive(Debug, Default)]
struct Renewal {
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

/// What the engine must do after a slice.
pub(super) enum AfterSlice {
    Nothing,
    /// Read these long reasons, which the next slice needs.
    Read(Arc<ReasonRead>),
    /// Call `finish_scan`, because all records are encoded.
    Finish,
}

impl<File> Checkpointer<File> {
    pub(super) fn new(
        parts: &Parts<File>,
        needs_second: bool,
        jobs: &mpsc::Sender<Job<File>>,
        headroom: Arc<Headroom>,
    ) -> Checkpointer<File> {
        Checkpointer {
            jobs: jobs.clone(),
            cursor_bytes: parts.cursor_bytes,
            message_bytes: parts.message_bytes,
            file_bytes: parts.checkpoint_bytes,
            newest: parts.checkpoint,
            requested: false,
            needs_second,
            is_suspended: false,
            has_failed: false,
            chunks_in_flight: 0,
            stage: CheckpointStage::Idle,
            copied: Copied::default(),
            retry_at_us: 0,
            headroom,
            manifest: EncodedManifest::default(),
            renewal: Renewal::default(),
        }
    }

    pub(super) fn note_message_frame(&mut self, bytes: usize) {
        self.message_bytes += bytes as u64;
    }

    pub(super) fn note_cursor_frame(&mut self, bytes: usize) {
        self.cursor_bytes += bytes as u64;
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub(super) fn newest(&self) -> Seq {
        self.newest
    }

    pub(super) fn retry_at_us(&self) -> u64 {
        self.retry_at_us
    }

    pub(super) fn headroom(&self) -> &Headroom {
        &self.headroom
    }

    pub(super) fn request(&mut self) {
        self.requested = true;
    }

    pub(super) fn suspend(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    pub(super) fn set_manifest(&mut self, manifest: EncodedManifest) {
        self.manifest = manifest;
    }

    pub(super) fn is_running(&self) -> bool {
        !matches!(self.stage, CheckpointStage::Idle)
    }

    pub(super) fn is_scanning(&self) -> bool {
        matches!(self.stage, CheckpointStage::Scanning(_))
    }

    /// Whether a checkpoint was requested, or enough was written for one. `is_short` means that the disk is full.
    pub(super) fn is_wanted(
        &self,
        settings: &EngineSettings,
        is_short: bool,
        staged: impl FnOnce() -> Seq,
    ) -> bool {
        // On a full disk, cursor files use up the reserve, so each one must become obsolete as early as possible.
        let cursor_bytes = match is_short {
            true => settings.cursor_file_bytes,
            false if self.headroom.is_low(settings.reserve_bytes) => {
                settings.cursor_file_bytes.max(self.headroom.checkpoint_bytes() / 8)
            }
            false => settings.checkpoint_cursor_bytes.max(4 * self.file_bytes),
        };
        let is_due = self.requested
            || (self.needs_second && staged() != self.newest)
            || self.cursor_bytes > cursor_bytes
            || self.message_bytes > settings.checkpoint_message_bytes.max(4 * self.file_bytes);
        is_due && !self.is_suspended
    }

    /// Compares the bytes that were written since the newest checkpoint began with the amount at which the next is due.
    pub(super) fn debt(&self, settings: &EngineSettings, is_awaited: bool) -> Debt {
        let [cursors, messages] = [settings.checkpoint_cursor_bytes, settings.checkpoint_message_bytes]
            .map(|bytes| bytes.max(4 * self.file_bytes));
        let is_being_paid = !self.has_failed && (self.is_running() || is_awaited);
        Debt { amount: self.bytes(), allowed: cursors.saturating_add(messages), is_being_paid }
    }

    /// Begins a checkpoint, unless the newest one has the same seq. It first passes the tables that the checkpoint needs
    /// to `keep_tables`.
    pub(super) fn begin(
        &mut self,
        log: LogId,
        info: CheckpointInfo,
        reasons: &Reasons,
        keep_tables: impl FnOnce(Vec<TableFile>),
    ) {
        self.requested = false;
        if info.seq == self.newest {
            return;
        }
        (self.needs_second, self.cursor_bytes, self.message_bytes) = (false, 0, 0);
        let manifest = std::mem::take(&mut self.manifest);
        let manifest = (!manifest.files.is_empty()).then(|| {
            keep_tables(manifest.files.clone());
            (manifest, 0)
        });
        let (encoder, copier) = (Encoder::new(log, info.seq), Copier::new(reasons));
        let scanning =
            Scanning { info, manifest, cursor: Snapshot::default(), encoder, copier, is_taken: false };
        self.stage = CheckpointStage::Scanning(Box::new(scanning));
        self.send(Job::CheckpointBegin { seq: info.seq });
    }

    /// Encodes the next records. Call it only if `can_take_slice`.
    pub(super) fn take_slice(&mut self, machine: &impl Machine, clock: &Clock) -> AfterSlice {
        let CheckpointStage::Scanning(scanning) = &mut self.stage else { return AfterSlice::Nothing };
        if let Err(error) = scanning.copier.release(&mut scanning.encoder) {
            self.failed(&error, clock.boot_us());
            return AfterSlice::Nothing;
        }
        let after = scanning.encode_slice(machine);
        if let Some(bytes) = scanning.encoder.take_closed() {
            let seq = scanning.info.seq;
            self.chunks_in_flight += 1;
            self.send(Job::CheckpointChunk { seq, bytes });
        }
        after
    }

    /// Encodes the footer after the last slice. `until` is the last commit that is staged.
    pub(super) fn finish_scan(&mut self, until: Seq, last_stamp: WallTime, epoch: Epoch) {
        if let CheckpointStage::Scanning(scanning) = std::mem::replace(&mut self.stage, CheckpointStage::Idle)
        {
            let Scanning { info, encoder, copier, .. } = *scanning;
            self.copied = copier.finish();
            let info = CheckpointInfo { until, last_stamp, ..info };
            self.stage = CheckpointStage::Scanned { info, ending: Box::new(encoder.finish(info, epoch)) };
        }
    }

    /// The commit that must be in the segments and cursor files before `end` may be called, once the scan is finished.
    pub(super) fn awaited_commit(&self) -> Option<Seq> {
        if let CheckpointStage::Scanned { info, .. } = &self.stage { Some(info.until) } else { None }
    }

    /// Has the maintenance thread complete the file and record it in the superblock.
    pub(super) fn end(&mut self) {
        let CheckpointStage::Scanned { info, ending } =
            std::mem::replace(&mut self.stage, CheckpointStage::Ending)
        else {
            unreachable!("only a checkpoint that is scanned can end")
        };
        self.file_bytes = ending.file_bytes;
        self.send(Job::CheckpointEnd { seq: info.seq, ending, cursor_file: FileNumber(info.cursor_file) });
    }

    /// Sends a job. If the maintenance thread has stopped, the checkpoint is abandoned and no file is deleted.
    fn send(&mut self, job: Job<File>) {
        if self.jobs.send(job).is_err() {
            self.stage = CheckpointStage::Idle;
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

    /// Begins or continues a [`Renewal`]. Returns whether it is complete.
    pub(super) fn renew(&mut self, clock: &Clock) -> bool {
        match self.renewal.step {
            RenewalStep::Idle => self.renewal.step = RenewalStep::Rolling,
            RenewalStep::Rolling => {}
            RenewalStep::Checkpointing { left: 0, .. } => {
                (self.renewal.step, self.renewal.completed) = (RenewalStep::Idle, Some(self.renewal.rolled));
            }
            RenewalStep::Checkpointing { after, left } if self.newest > after => {
                self.renewal.step = RenewalStep::Checkpointing { after: self.newest, left: left - 1 };
            }
            RenewalStep::Checkpointing { .. } => {
                self.requested |= !self.is_running() && clock.boot_us() >= self.retry_at_us;
            }
        }
        !self.is_renewing()
    }

    /// Whether a renewal has made the files with the commits up to `seq` obsolete. If not, this continues one.
    pub(super) fn renew_after(&mut self, seq: Seq, submitted: Seq, clock: &Clock) -> bool {
        if self.renewal.completed < Some(seq) && submitted >= seq {
            self.renew(clock);
        }
        self.renewal.completed >= Some(seq)
    }

    /// Forgets all renewals, so that the next one starts from the beginning.
    pub(super) fn reset_renewal(&mut self) {
        self.renewal = Renewal::default();
    }

    pub(super) fn is_renewing(&self) -> bool {
        self.renewal.step != RenewalStep::Idle
    }

    /// Whether a renewal can continue only after another commit.
    pub(super) fn renewal_wants_commit(&self, cursors: &Lane<File>, staged: Seq) -> bool {
        match self.renewal.step {
            RenewalStep::Idle => false,
            RenewalStep::Rolling => cursors.has_next(),
            RenewalStep::Checkpointing { after, .. } => staged == after,
        }
    }

    /// Returns whether a renewal needs the next frame to begin a new cursor file, and if so, advances to its checkpoints.
    pub(super) fn renewal_rolls_now(&mut self, cursors: &Lane<File>, submitted: Seq) -> bool {
        let is_due = self.renewal.step == RenewalStep::Rolling
            && cursors.has_next()
            && cursors.active.position() > BLOCK_BYTES as u64;
        if is_due {
            self.renewal.rolled = submitted;
            self.renewal.step = RenewalStep::Checkpointing { after: submitted, left: 2 };
        }
        is_due
    }
}

impl Scanning {
    fn encode_slice(&mut self, machine: &impl Machine) -> AfterSlice {
        let Scanning { manifest, cursor, encoder, copier, is_taken, .. } = self;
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
        match copier.end_slice() {
            Some(read) => AfterSlice::Read(read),
            None if *is_taken => AfterSlice::Finish,
            None => AfterSlice::Nothing,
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
