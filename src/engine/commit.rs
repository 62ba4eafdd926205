//! The engine while it runs: the open group, groups in flight, the watermark.
//!
//! stage → submit → commit → publish. The storage thread stages into the open group, `submit` hands it to the
//! kernel in one system call as soon as a pipeline slot is free, `poll` collects completions and raises the
//! watermark. Positions in the segment are assigned while a group is open, so a group that has messages stays in the
//! segment it began in.

pub(super) mod behind;
mod member_space;
mod memory;
mod outcomes;
mod renewal;
mod replicate;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashMap;

use self::behind::Behind;
use self::renewal::Renewal;
use crate::cursor;
use crate::engine::EngineSettings;
use crate::engine::buffers::FrameBuffers;
use crate::engine::checkpoint::Checkpointing;
use crate::engine::lane::Lane;
use crate::engine::lookup::{Answer, Lookups};
use crate::engine::maintenance::{Job, Outcome};
use crate::engine::preparation::FrameSizes;
use crate::engine::readers::Readers;
use crate::engine::reasons::Reasons;
use crate::engine::replicated::{Allowance, Replication};
use crate::engine::space::{Relief, SegmentNews};
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, MessageRef, frame_bytes};
use crate::index::Lookup;
use crate::index::tiers::Tiers;
use crate::io::{AlignedBuf, Clock, Completion, Ring, Waker, shared_bytes};
use crate::log::appender::{Frame, Stamp};
use crate::log::cache::TailCache;
use crate::meters::Meters;
use crate::types::{Epoch, FileNumber, LogId, LogTime, Seq};

/// A cursor frame takes no more records once its body has so many bytes.
pub(super) const CURSOR_GROUP_BYTES: u64 = 1 << 20;

/// How long the newest messages stay in memory at most, in microseconds: who reads later reads the disk, and a daemon at
/// rest takes little.
const TAIL_US: u64 = 10_000_000;

/// An idle engine removes expired messages from memory this late, so that it does not wake up once for each commit.
const TAIL_SLACK_US: u64 = 500_000;

/// While nothing happens, log time is written down after a second, whenever that long has doubled, and every hour: a start that
/// follows a crash goes on where the last frame left it, so it loses half of an idle time at most, and never more than that.
const TIME_US: (u64, u64) = (1_000_000, 3_600_000_000);

/// How long to wait before a file that could not be prepared is asked for again, or a checkpoint that could not be written.
pub(super) const AGAIN_US: u64 = 1_000_000;

/// Messages that may wait together while no group can go out, so that one wake-up serves them all. What is staged later than it
/// could have been delays the next group.
const PATIENCE: u32 = 32;

/// What a completion belongs to.
const WRITE: u64 = 0;
pub(super) const LOAD: u64 = 1;

/// The first failure of storage. Nothing is claimed after it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Poison(pub String);

#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) messages: Option<AlignedBuf>,
    pub(super) runs: u32,
    pub(super) cold_runs: u32,
    pub(super) deltas: Vec<u8>,
    pub(super) records: u32,
    /// In a cluster: it is committed even if nothing is staged.
    is_forced: bool,
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.runs == 0 && self.records == 0 && !self.is_forced
    }

    pub(super) fn message_bytes(&self) -> u64 {
        self.messages.as_ref().map_or(0, |data| data.len() as u64)
    }
}

/// A group, a noop or a seal on its way to the disk.
#[derive(Debug)]
pub(super) struct Flight {
    ticket: u64,
    seq: Seq,
    unfinished: u32,
    /// When a group was handed over.
    began_us: Option<u64>,
    /// The segment that this seals.
    seals: Option<FileNumber>,
    /// The message frame, by segment and position: a file does not have it before it is written.
    pub(super) messages: Option<(FileNumber, u64, Arc<AlignedBuf>)>,
}

/// Runtime parts that recovery hands over.
#[derive(Debug)]
pub struct Parts<File> {
    /// The log.
    pub log: LogId,
    /// This process start, durable.
    pub epoch: Epoch,
    /// Last durable seq.
    pub last_seq: Seq,
    /// Log time of the last frame.
    pub log_time: LogTime,
    /// Segments.
    pub segments: Lane<File>,
    /// Cursor files.
    pub cursors: Lane<File>,
    /// Every segment, for reads.
    pub readers: Readers<File>,
    /// The newest checkpoint; 0 for none.
    pub checkpoint: Seq,
    /// Bytes of the checkpoint that recovery began with.
    pub checkpoint_bytes: u64,
    /// Bytes of cursor frames since the newest checkpoint.
    pub cursor_bytes: u64,
    /// Bytes of message frames since the newest checkpoint.
    pub message_bytes: u64,
    /// Segments in front of the active one that have no index file.
    pub unindexed: Vec<FileNumber>,
    /// Segments that a record dropped, and whose files are there.
    pub dropped: Vec<FileNumber>,
}

/// Where an engine's slow work is done.
#[derive(Debug)]
pub struct Channels<File> {
    /// What maintenance is asked for.
    pub jobs: mpsc::Sender<Job<File>>,
    /// What came of it.
    pub outcomes: mpsc::Receiver<Outcome<File>>,
    /// Index lookups.
    pub lookups: Lookups,
}

/// The engine.
pub struct Engine<R: Ring> {
    pub(super) ring: R,
    waker: Waker,
    pub(super) clock: Clock,
    pub(super) settings: EngineSettings,
    pub(super) log: LogId,
    epoch: Epoch,
    pub(super) segments: Lane<R::File>,
    pub(super) cursors: Lane<R::File>,
    pub(super) readers: Readers<R::File>,
    pub(super) tier: super::tier::OwnedTier,
    pub(super) tail: TailCache,
    resident_bytes_max: u64,
    pub(super) open: Group,
    pub(super) flights: VecDeque<Flight>,
    pub(super) behind: Behind<R::File>,
    pub(super) next_ticket: u64,
    submitted: Seq,
    watermark: Seq,
    noop_at: Seq,
    /// Something ended or began because time passed, and no frame says so yet.
    time_passed: bool,
    /// When the last group was handed over.
    group_at_us: u64,
    log_time_base: u64,
    boot_base: u64,
    active_at_us: u64,
    pub(super) jobs: mpsc::Sender<Job<R::File>>,
    outcomes: mpsc::Receiver<Outcome<R::File>>,
    pub(super) full_free_bytes: Option<u64>,
    /// Bytes that were free when the next cursor file could not be prepared.
    no_cursor_file_bytes: Option<u64>,
    pub(super) relief: Relief,
    /// The last prepared segment is from the reserve, so pushes are rejected until an ordinary one follows it.
    pub(super) has_reserve_segment: bool,
    /// Until this boot time, a segment from the reserve is begun only when the active one is full.
    pub(super) fills_until_us: u64,
    pub(super) checkpointing: Checkpointing,
    pub(super) reasons: Reasons,
    close_sent: bool,
    closed: bool,
    pub(super) loads: HashMap<u64, u64>,
    pub(super) loaded: Vec<(u64, io::Result<Bytes>)>,
    pub(super) lookups: Lookups,
    /// Sealed segments that have no index file yet.
    sealed: Vec<FileNumber>,
    /// Segments whose index file is new.
    indexed: Vec<FileNumber>,
    /// Index files that are queued or being written.
    pub(crate) indexing: u64,
    pub(super) segment_news: Vec<SegmentNews>,
    /// Dropped segments whose files are there.
    pub(super) waiting: u64,
    pub(super) dropped: Vec<FileNumber>,
    /// The next submit moves on to the next segment, whatever room there is.
    pub(super) roll_asked: bool,
    /// Segments whose index file could not be written. Each success lets one of them try again.
    unindexed: Vec<FileNumber>,
    /// Filters that are new.
    filters: Option<Arc<Tiers>>,
    /// Steps of work on filters that maintenance has to do.
    filter_steps: usize,
    completions: Vec<Completion>,
    poison: Option<Poison>,
    /// Where group commits are counted.
    pub meters: Arc<Meters>,
    pub(super) compression: super::compression::Link,
    pub(super) frame_sizes: FrameSizes,
    pub(super) buffers: FrameBuffers,
    pub(crate) id_maps: Arc<super::id_maps::Link>,
    pub(crate) extractions: super::extraction::Extractions,
    pub(crate) table_queues: super::tables::work::TableQueues,
    /// Bytes of runs that did not fit the active segment; the next `submit` rolls for them.
    pub(super) wanted: std::cell::Cell<u64>,
    /// `None` on a single node.
    replication: Option<Box<Replication<R::File>>>,
    /// Unlimited, except on a leader.
    allowance: Allowance,
    renewal: Renewal,
    pub(super) purge: super::purge::Purge,
}

impl<R: Ring> Engine<R> {
    /// An engine that goes on where recovery ended.
    pub fn new(
        ring: R,
        clock: Clock,
        settings: EngineSettings,
        parts: Parts<R::File>,
        channels: Channels<R::File>,
    ) -> Engine<R> {
        let boot_base = clock.boot_us();
        let checkpointing = Checkpointing::new(&parts);
        Engine {
            waker: ring.waker(),
            ring,
            clock,
            log: parts.log,
            epoch: parts.epoch,
            segments: parts.segments,
            cursors: parts.cursors,
            readers: parts.readers,
            tier: Default::default(),
            tail: TailCache::new(settings.tail_cache_bytes),
            resident_bytes_max: settings.resident_index_bytes,
            behind: Behind::new(&settings),
            settings,
            open: Group::default(),
            flights: VecDeque::new(),
            next_ticket: 0,
            submitted: parts.last_seq,
            watermark: parts.last_seq,
            // Whatever the last life left unvouched is vouched for by a noop of this one, even if nothing else comes: until then
            // damage to its last groups would pass for a torn write.
            noop_at: Seq(0),
            time_passed: false,
            group_at_us: boot_base,
            log_time_base: parts.log_time.0,
            boot_base,
            active_at_us: boot_base,
            jobs: channels.jobs,
            outcomes: channels.outcomes,
            full_free_bytes: None,
            no_cursor_file_bytes: None,
            relief: Relief::None,
            has_reserve_segment: false,
            fills_until_us: 0,
            checkpointing,
            reasons: Reasons::default(),
            close_sent: false,
            closed: false,
            loads: HashMap::new(),
            loaded: Vec::new(),
            lookups: channels.lookups,
            sealed: parts.unindexed,
            indexed: Vec::new(),
            indexing: 0,
            segment_news: Vec::new(),
            waiting: 0,
            dropped: parts.dropped,
            roll_asked: false,
            filters: None,
            filter_steps: 0,
            completions: Vec::new(),
            poison: None,
            meters: Arc::default(),
            compression: Default::default(),
            frame_sizes: FrameSizes::default(),
            buffers: FrameBuffers::default(),
            id_maps: Arc::default(),
            unindexed: Vec::new(),
            extractions: Default::default(),
            table_queues: Default::default(),
            wanted: std::cell::Cell::new(0),
            replication: None,
            allowance: Allowance::UNLIMITED,
            renewal: Renewal::default(),
            purge: Default::default(),
        }
    }

    /// Log time: resumes from the last frame and advances by elapsed boot time.
    #[must_use]
    pub fn log_time(&self) -> LogTime {
        LogTime(self.log_time_base + self.clock.boot_us().saturating_sub(self.boot_base))
    }

    /// Highest seq such that every group up to it is durable.
    #[must_use]
    pub fn watermark(&self) -> Seq {
        self.watermark
    }

    /// Last seq that anything was staged for: what an answer that is decided now has to wait for.
    #[must_use]
    pub fn staged(&self) -> Seq {
        if self.open.is_empty() { self.submitted } else { self.submitted.next() }
    }

    /// This process start.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The first failure, if there was one.
    #[must_use]
    pub fn poison(&self) -> Option<&Poison> {
        self.poison.as_ref()
    }

    /// Whether pushes are refused for want of space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lacks_segment() || self.no_cursor_file().is_some()
    }

    /// Whether there is no segment behind the active one for want of space, or that one is for what moves only.
    pub(super) fn lacks_segment(&self) -> bool {
        self.shortage().is_some() && (self.is_in_reserve() || !self.has_next_segment())
    }

    /// Bytes free, if there is no space for a cursor file behind the active one. What is left of that is for pops, acks and
    /// deletes: nothing at all is committed once it is full. Likewise if checkpoints of the rows would not fit.
    pub(super) fn no_cursor_file(&self) -> Option<u64> {
        let exhausted = self.checkpointing.headroom.exhausted(self.settings.reserve_bytes);
        self.no_cursor_file_bytes.filter(|_| !self.cursors.has_next()).or(exhausted)
    }

    /// When the oldest group was handed over that did not come back yet, in microseconds of boot time.
    #[must_use]
    pub fn oldest_commit_us(&self) -> Option<u64> {
        let flight = self.flights.iter().find_map(|flight| flight.began_us);
        flight.into_iter().chain(self.behind.writing_since_us()).min()
    }

    /// Whether the open group takes more work, or should go out first.
    #[must_use]
    pub fn takes_more(&self) -> bool {
        self.open.message_bytes() < self.settings.group_bytes
            && (self.open.deltas.len() as u64) < CURSOR_GROUP_BYTES
    }

    /// Whether something is staged that was not submitted.
    #[must_use]
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    fn stamp(&self) -> Stamp {
        Stamp { log: self.log, epoch: self.epoch, watermark: self.written(), log_time: self.frame_time() }
    }

    fn write(&mut self, file: &Arc<R::File>, frame: &Frame, ticket: u64) {
        self.ring.write_sync(file, frame.position, Arc::clone(&frame.data), ticket << 1 | WRITE);
    }

    /// A write is durable, or its flight no longer waits for it.
    fn finish_write(&mut self, ticket: u64) {
        match self.flights.iter_mut().find(|flight| flight.ticket == ticket) {
            Some(flight) => flight.unfinished -= 1,
            None => self.finish_batch(ticket),
        }
    }

    /// Raises the watermark over the leading flights that wait for nothing.
    fn land_flights(&mut self) {
        while self.poison.is_none() && self.flights.front().is_some_and(|flight| flight.unfinished == 0) {
            if let Some(flight) = self.flights.pop_front() {
                self.watermark = self.watermark.max(flight.seq);
                self.sealed.extend(flight.seals);
                if let Some(began_us) = flight.began_us {
                    self.meters.commits.sync_us.note(self.clock.boot_us().saturating_sub(began_us));
                }
            }
        }
    }

    /// Whether everything that was staged is in its file.
    fn is_written(&self) -> bool {
        self.open.is_empty() && self.flights.is_empty() && self.behind.is_empty()
    }

    fn begin_flight(&mut self, seq: Seq, unfinished: u32) -> u64 {
        self.next_ticket += 1;
        self.flights.push_back(Flight {
            ticket: self.next_ticket,
            seq,
            unfinished,
            began_us: None,
            seals: None,
            messages: None,
        });
        self.active_at_us = self.clock.boot_us();
        self.time_passed = false;
        self.next_ticket
    }

    fn slot_is_free(&self) -> bool {
        // A file that is older than the settings was promised fewer groups in flight, perhaps.
        let depth = (self.settings.pipeline_depth as usize)
            .min(self.segments.active.depth())
            .min(self.cursors.active.depth());
        self.flights.len() < depth && !self.is_far_behind()
    }

    /// Hands the open group to the kernel if a pipeline slot is free and its cursor frame has room; likewise a noop
    /// after idleness, and seals that are due. One system call for all of it. Says whether there is more room than
    /// before, so that work that waited for it should be tried again.
    pub fn submit(&mut self) -> bool {
        if self.poison.is_some() {
            return false;
        }
        self.ask_for_files();
        let now_us = self.clock.boot_us();
        self.tail.forget_before(now_us.saturating_sub(TAIL_US));
        let mut made_room = false;
        if !self.open.is_empty() && self.slot_is_free() && self.cursor_file_has_room() {
            self.submit_group();
            made_room = true;
        }
        made_room |= self.roll_if_wanted();
        if self.noop_due_us().is_some_and(|due_us| due_us <= now_us)
            && self.slot_is_free()
            && self.cursor_file_has_room()
        {
            self.submit_noop();
        }
        if self.segments.awaits_seal() || self.cursors.awaits_seal() {
            self.behind.hurry(self.submitted);
            self.submit_seals();
        }
        self.submit_batches(now_us);
        if let Err(error) = self.ring.submit() {
            self.poisoned(format!("cannot submit writes to the kernel: {error}"));
        }
        made_room
    }

    fn cursor_file_has_room(&mut self) -> bool {
        let bytes = frame_bytes(self.open.deltas.len() + FRAME_HEADER_BYTES);
        if !self.renews_cursor_file() && self.cursors.active.takes(bytes) {
            return true;
        }
        match self.cursors.roll() {
            Some(number) => {
                tracing::debug!(cursor_file = number.0, "rolled to the next cursor file");
                self.ask_for_files();
                let takes = self.cursors.active.takes(bytes);
                if !takes {
                    // Written all the same, the next start could not read it.
                    self.poisoned(format!(
                        "a commit of {bytes} bytes does not fit in a cursor file; raise log.cursor_file_bytes"
                    ));
                }
                takes
            }
            None => false,
        }
    }

    /// Whether a noop finds a place. It does not when no cursor file could be prepared; waiting for it is in vain
    /// then, and maintenance wakes when there is one.
    fn noop_has_room(&self) -> bool {
        self.cursors.active.takes(frame_bytes(FRAME_HEADER_BYTES)) || self.cursors.has_next()
    }

    fn submit_group(&mut self) {
        let mut group = std::mem::take(&mut self.open);
        let written = self.checkpointing.bytes();
        let seq = self.submitted.next();
        self.submitted = seq;
        self.advance_frame_time();
        let stamp = self.stamp();
        let mut proposal = self.begin_proposal(&group);
        let files = 1 + u32::from(group.runs > 0);
        let ticket = self.begin_flight(seq, files);
        let mut body = self.buffers.take(FRAME_HEADER_BYTES + MessageRef::BYTES + group.deltas.len());
        if let Some(data) = group.messages.take() {
            let frame = self.segments.active.commit(seq, group.runs, stamp, data);
            self.checkpointing.message_bytes += frame.data.len() as u64;
            self.frame_sizes.note(frame.data.len() as u64);
            let segment = self.segments.active.number();
            let used = FRAME_HEADER_BYTES + frame.body_bytes as usize;
            if !self.follows() && group.cold_runs < group.runs {
                self.tail.insert_prefix((segment, frame.position), &frame.data, used, self.active_at_us);
            }
            if let Some(proposal) = &mut proposal {
                proposal.messages = shared_bytes(&frame.data).slice(FRAME_HEADER_BYTES..used);
            }
            if let Some(flight) = self.flights.back_mut() {
                flight.messages = Some((segment, frame.position, Arc::clone(&frame.data)));
            }
            let Frame { position, body_bytes, body_hash, .. } = frame;
            let copy = frame.data.as_slice().get(..used).filter(|_| self.copies(&frame, group.deltas.len()));
            let (reference, is_copied) =
                (MessageRef { segment, position, body_bytes, body_hash }, copy.is_some());
            cursor::write_parts(&mut body, Some(&reference), copy.unwrap_or_default(), &group.deltas);
            self.write_frame(FileKind::Segment, frame, ticket, is_copied);
        } else {
            cursor::write_body(&mut body, None, &group.deltas);
        }
        let stamp = Stamp { watermark: self.recoverable(), ..stamp };
        let frame = self.cursors.active.commit(seq, group.records, stamp, body);
        self.checkpointing.cursor_bytes += frame.data.len() as u64;
        self.reasons.note_frame(seq, self.cursors.active.number(), &frame, &group.deltas);
        self.write_frame(FileKind::Cursor, frame, ticket, false);
        if let Some((replication, proposal)) = self.replication.as_mut().zip(proposal) {
            replication.propose(proposal);
        }
        self.group_at_us = self.active_at_us;
        match self.flights.back_mut().filter(|flight| flight.unfinished > 0) {
            Some(flight) => flight.began_us = Some(self.active_at_us),
            None => self.land_flights(),
        }
        self.meters.commits.entries.note(u64::from(group.runs + group.records));
        self.meters.commits.bytes.note(self.checkpointing.bytes() - written);
        // The buffer of records is used again.
        group.deltas.clear();
        self.open.deltas = group.deltas;
    }

    /// Something can be seen to have ended, or begun, because time passed. It is written down as soon as a watermark would be, so
    /// that no start behind that takes it back.
    pub fn time_passed(&mut self) {
        // A leader commits the time before a response that depends on it.
        self.time_passed = self.replication.is_none();
    }

    /// Whether nothing that was committed waits for a noop that vouches for it.
    fn is_vouched(&self) -> bool {
        self.noop_at == self.submitted
    }

    /// Whether a start after a crash in this moment finds all that there is to know.
    fn is_told(&self) -> bool {
        self.submitted == Seq(0) || (self.is_vouched() && !self.time_passed)
    }

    /// When a noop is due, if nothing happens before.
    fn noop_due_us(&self) -> Option<u64> {
        let idle = self.is_written() && self.submitted > Seq(0) && !self.close_sent;
        let rested_us = self.active_at_us.saturating_sub(self.group_at_us);
        let wait_us = match self.is_told() {
            false => self.settings.noop_idle_us,
            true if self.replication.is_some() => return None,
            true => self.settings.noop_idle_us.max(rested_us.clamp(TIME_US.0, TIME_US.1)),
        };
        idle.then(|| self.active_at_us + wait_us)
    }

    /// Carries the watermark into both files, and log time into the cursor file. A noop holds a pipeline slot like a group,
    /// so that nothing after it is published while it may still be torn in front of it.
    fn submit_noop(&mut self) {
        let stamp = self.stamp();
        let seq = self.submitted;
        // The last block of a file is its seal's.
        // In a cluster, frames have the same positions in a segment on every node, so it takes no noops.
        let vouches = !self.is_vouched() && self.replication.is_none();
        let in_segment = vouches && self.segments.active.room() > 0;
        // Nothing in a full segment may vouch for its last groups yet: the seal does, once there is a next one.
        self.roll_asked |= vouches && !in_segment;
        let ticket = self.begin_flight(seq, 1 + u32::from(in_segment));
        if in_segment {
            let frame = self.segments.active.noop(stamp, seq);
            let file = Arc::clone(self.segments.active.slot(0));
            self.write(&file, &frame, ticket);
        }
        let frame = self.cursors.active.noop(stamp, seq);
        self.checkpointing.cursor_bytes += frame.data.len() as u64;
        let file = Arc::clone(self.cursors.active.slot(0));
        self.write(&file, &frame, ticket);
        self.noop_at = seq;
    }

    fn submit_seals(&mut self) {
        let stamp = self.stamp();
        for segment in [true, false] {
            if segment && !self.is_roll_durable() {
                continue;
            }
            let lane = if segment { &mut self.segments } else { &mut self.cursors };
            if let Some((number, file, frame)) = lane.seal(stamp) {
                let ticket = self.begin_flight(self.submitted, 1);
                if let Some(flight) = self.flights.back_mut() {
                    flight.seals = segment.then_some(number);
                }
                self.write(&file, &frame, ticket);
            }
        }
    }

    fn ask_for_files(&mut self) {
        if self.close_sent {
            return;
        }
        let follows = self.follows();
        for lane in [&mut self.segments, &mut self.cursors] {
            if (lane.again_at_us == 0 || self.clock.boot_us() >= lane.again_at_us)
                && let Some(number) = lane.request(self.settings.prepared_files.max(1))
            {
                let relief = lane.kind == FileKind::Segment && self.relief == Relief::Wanted;
                if relief {
                    self.relief = Relief::Asked;
                }
                let keep_free = match lane.kind {
                    // A follower needs every segment that its leader has begun.
                    FileKind::Segment if relief && follows => self.settings.reserve_bytes / 4,
                    FileKind::Segment if relief => self.settings.reserve_bytes / 2,
                    FileKind::Segment => self.settings.reserve_bytes + self.checkpointing.file_bytes,
                    // The Raft log must stay writable.
                    FileKind::Cursor if self.replication.is_some() => self.settings.reserve_bytes / 32,
                    FileKind::Cursor | FileKind::Checkpoint => 0,
                };
                let job = Job::Prepare { kind: lane.kind, number, after: self.submitted, keep_free, relief };
                if self.jobs.send(job).is_err() {
                    lane.refuse();
                }
            }
        }
    }

    fn poisoned(&mut self, cause: String) {
        if self.poison.is_none() {
            tracing::error!(
                "storage failed, so no further writes are acknowledged: {cause}; check the disk, then restart the daemon"
            );
            self.poison = Some(Poison(cause));
        }
    }

    /// Waits for completions, messages or the waker, at most `timeout`, and takes them in. The watermark may be
    /// higher afterwards.
    pub fn poll(&mut self, timeout: Option<Duration>) {
        // With every slot taken, a completion comes, and nothing can be answered before that.
        self.waker.set_patience(if self.slot_is_free() { 0 } else { PATIENCE });
        let mut completions = std::mem::take(&mut self.completions);
        if let Err(error) = self.ring.wait(timeout, &mut completions) {
            self.poisoned(format!("cannot collect I/O completions: {error}"));
        }
        for completion in completions.drain(..) {
            let ticket = completion.token >> 1;
            if completion.token & 1 == LOAD {
                if let Some(key) = self.loads.remove(&ticket) {
                    self.loaded.push((key, completion.result.map(Option::unwrap_or_default)));
                }
                continue;
            }
            match completion.result {
                Ok(_) => self.finish_write(ticket),
                Err(error) => self.poisoned(error.to_string()),
            }
        }
        self.completions = completions;
        self.land_flights();
        self.take_outcomes();
    }

    /// Whether nothing is open, and what is submitted says where a checkpoint's replay goes on.
    pub(super) fn can_begin_checkpoint(&self) -> bool {
        // A noop of the same seq may still be in flight; the checkpoint would promise its place in the segment.
        self.open.is_empty() && (self.flights.is_empty() || self.submitted > self.watermark)
    }

    /// How long `poll` may wait when nothing else is to be done.
    #[must_use]
    pub fn idle_timeout(&self) -> Option<Duration> {
        if self.checkpointing.can_go_on() || self.reasons.is_due(self.recoverable()) {
            return Some(Duration::ZERO);
        }
        let now = self.clock.boot_us();
        let noop = self.noop_due_us().filter(|_| self.noop_has_room());
        let again = [self.segments.again_at_us, self.cursors.again_at_us, self.checkpointing.hurries_at_us];
        let again = again.into_iter().filter(|again_us| *again_us > now);
        let tail = self.tail.oldest_us().map(|came_us| came_us + TAIL_US + TAIL_SLACK_US);
        let due = noop
            .into_iter()
            .chain(again)
            .chain(tail)
            .chain(self.batch_due_us())
            .chain(self.purge.due_us)
            .min()?;
        Some(Duration::from_micros(due.saturating_sub(now)))
    }

    /// Whether anything staged, in flight or being loaded is unfinished.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.flights.is_empty() && self.loads.is_empty() && self.lookups.is_idle()
    }

    /// Whether no work in progress needs `submit` or a checkpoint step after the last commit.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.is_idle()
            && self.poison.is_none()
            && !self.is_checkpointing()
            && !(self.roll_asked || self.segments.awaits_seal() || self.cursors.awaits_seal())
    }

    /// Ends, step by step between calls of `submit` and `poll`: everything staged is made durable, a noop carries the
    /// watermark to both files, and the superblock names the last group. Whether that is done; storage may fail before.
    pub fn close(&mut self) -> bool {
        if !self.is_told() {
            self.active_at_us = 0; // the noop is due now
            self.behind.hurry(self.submitted);
        }
        // Without room for it the superblock alone vouches for the last groups.
        let is_quiet = self.is_written() && (self.is_told() || !self.noop_has_room());
        if is_quiet && !self.close_sent {
            self.close_sent = true;
            // Without maintenance there is nobody to write it: then the noops alone do.
            self.closed |= self.jobs.send(Job::Close { seq: self.submitted }).is_err();
        }
        self.closed
    }

    /// Asks the index files; the answers come through `take_looked_up` under `key`.
    pub fn look_up(&mut self, key: u64, lookups: Vec<Lookup>) {
        self.lookups.ask(key, lookups);
    }

    /// Finished lookups: key and answers.
    pub fn take_looked_up(&mut self) -> Vec<(u64, Vec<Answer>)> {
        self.lookups.take_indexes()
    }

    /// Bytes of rows that may stay in memory once index files know them.
    #[must_use]
    pub fn resident_bytes_max(&self) -> u64 {
        self.resident_bytes_max
    }

    /// Name of the io back end.
    #[must_use]
    pub fn backend(&self) -> &'static str {
        self.ring.name()
    }
}
