//! Chooses the segments that leave this node's disk, and replaces their files with stubs.
//!
//! A segment takes these steps. Only the last two change the directory, each with one atomic rename.
//! 1. The node that writes the archive uploads it. Every node reads the whole copy back.
//! 2. The storage thread directs new reads to the copy.
//! 3. When no request, snapshot or upload of commits needs the local file, a stub replaces it.
//! 4. When no deduplication window covers the segment, a stub replaces its index.
//!
//! Hours can pass between the steps, so the last two first confirm that the archive still has the file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use super::copies::{Local, Objects, Receipt, download, in_either, is_damage, read_chunks};
use super::{Tier, Wait, path_of};
use crate::engine::integrity::open_checkpoint;
use crate::engine::pins::{FileId, Pins};
use crate::engine::{Layout, index_file, superblock};
use crate::format::file_header::FileKind;
use crate::format::stub::{Half, RemoteCopy, Stub};
use crate::io::{AlignedBuf, Clock, Fs, OpenMode, write_new};
use crate::log::offloaded::{copy_of, read_stub};
use crate::log::sealed::Sealed;
use crate::types::{FileNumber, LogId, PartitionId, Seq};

/// The maximum number of segments that are uploaded but still local. One step also makes at most twice as many other
/// transfers.
const BATCH: usize = 4;

/// How long the offloading of a segment with little live data is postponed, so that it can be compacted or dropped
/// instead.
const COMPACTION_GRACE_US: u64 = 120_000_000;

/// The initial and the maximum delay before a failed step of a segment is retried.
const PAUSES_US: (u64, u64) = (500_000, 60_000_000);

/// The limits on size and age beyond which segments are offloaded. If both are 0, tiering is off.
#[derive(Clone, Copy, Default)]
pub struct OffloadPolicy {
    pub local_bytes: u64,
    pub local_seconds: u64,
    /// If the disk has less free space than this, segments are offloaded before they reach a limit.
    pub free_bytes: u64,
}

impl OffloadPolicy {
    pub fn is_enabled(&self) -> bool {
        self.local_bytes > 0 || self.local_seconds > 0
    }
}

/// How far the configured archive may be relied on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// No segments are offloaded to it.
    None,
    /// Segments are offloaded only to keep the disk from filling up.
    Low,
    Full,
}

/// A sealed and indexed segment, as the storage thread sees it.
pub struct SurveyedSegment {
    pub number: FileNumber,
    /// The age of the segment's newest message.
    pub age_seconds: u64,
    pub is_sparse: bool,
    /// Whether a request is still reading the segment's local file.
    pub is_read: bool,
}

impl SurveyedSegment {
    /// Whether a deduplication window can cover one of its messages.
    pub fn is_within(&self, window_seconds: u64) -> bool {
        window_seconds > 0 && self.age_seconds <= window_seconds
    }
}

pub struct SegmentSurvey {
    /// The sealed and indexed segments, oldest first.
    pub segments: Vec<SurveyedSegment>,
    /// The longest deduplication window of any queue.
    pub dedup_seconds: u64,
    /// The partitions of the cold ledger, which every new operation searches.
    pub ledger: BTreeSet<PartitionId>,
}

/// What the offloader remembers of a segment.
#[derive(Default)]
struct OffloadState {
    /// The receipt of the verified copy. It is set from the upload until the stub has replaced the segment.
    receipt: Option<Box<Receipt>>,
    /// Whether a remote segment has its full index file locally. It is `None` until the file has been examined.
    has_index: Option<bool>,
    has_ledger: bool,
    is_corrupt: bool,
    sparse_since_us: Option<u64>,
    retry_us: u64,
    pause_us: u64,
    failure: Option<String>,
}

/// Writes a stub to a temporary file, and passes `rename` a function that moves it over the original. `rename` decides
/// whether to call that function.
pub fn write_stub(
    fs: &impl Fs,
    layout: &Layout,
    stub: &Stub,
    rename: impl FnOnce(&dyn Fn() -> io::Result<()>) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = layout.spare_dir().join("stub.tmp");
    write_new(fs, &temporary, &AlignedBuf::from(&stub.encode()[..]))?;
    rename(&|| fs.replace(&temporary, &path_of(layout, stub.header.copy.segment, stub.header.half)))?;
    fs.sync_dir(&layout.dir(FileKind::Segment))?;
    fs.sync_dir(&layout.spare_dir())
}

/// The data directory of a running node.
#[derive(Clone)]
pub struct TierNode<F> {
    pub fs: F,
    pub layout: Layout,
    pub log: LogId,
    pub pins: Pins,
    pub tier: Arc<Tier>,
    pub clock: Clock,
}

/// A callback that compresses a segment before its upload. It is `None` on nodes that do not write the archive.
pub type Uploader<'a> = Option<&'a dyn Fn(FileNumber)>;

pub struct Offloader<F> {
    node: TierNode<F>,
    policy: OffloadPolicy,
    known: BTreeMap<FileNumber, OffloadState>,
    /// The seq of the older retained checkpoint, and the segment in which its replay starts.
    replay: (Seq, FileNumber),
    /// The number of transfers that the current step may still make.
    budget: usize,
}

impl<F: Fs> Offloader<F> {
    pub fn new(node: TierNode<F>, policy: OffloadPolicy) -> Offloader<F> {
        Offloader { node, policy, known: BTreeMap::new(), replay: (Seq(0), FileNumber(0)), budget: 0 }
    }

    pub fn is_enabled(&self) -> bool {
        self.policy.is_enabled()
    }

    /// The number of sealed segments at the last step.
    pub fn segments(&self) -> usize {
        self.known.len()
    }

    /// Returns the last error of the first segment whose offloading is failing.
    pub fn failure(&self) -> Option<String> {
        self.known
            .iter()
            .find_map(|(number, known)| Some(format!("segment {number}: {}", known.failure.as_ref()?)))
    }

    /// Asks the storage thread for the survey that the next step needs.
    pub fn ask(&self) {
        let tier = &self.node.tier;
        if tier.exchange.lock().survey.is_none() {
            tier.wants_survey.store(true, SeqCst);
            tier.fetcher.waker.get().inspect(|waker| waker.wake());
        }
    }

    /// Advances a bounded number of segments by one step each. Returns whether to call it again soon.
    pub fn step(&mut self, objects: &dyn Objects, uploader: Uploader<'_>, trust: Trust) -> io::Result<bool> {
        let tier = Arc::clone(&self.node.tier);
        let survey = {
            let mut exchange = tier.exchange.lock();
            // Cancel any pending request, because the next survey must reflect the changes of this step.
            exchange.survey.take().inspect(|_| tier.wants_survey.store(false, SeqCst))
        };
        let Some(survey) = survey else { return Ok(true) };
        self.known
            .retain(|number, _| survey.segments.binary_search_by_key(number, |seen| seen.number).is_ok());
        for segment in std::mem::take(&mut tier.exchange.lock().corrupt) {
            self.known.entry(segment).or_default().is_corrupt = true;
        }
        self.budget = 2 * BATCH;
        for seen in &survey.segments {
            let is_leaving = self.known.entry(seen.number).or_default().receipt.is_some();
            assert!(
                !is_leaving || seen.number < self.replay.1,
                "a start would replay segment {}",
                seen.number
            );
            if let Some(reader) = tier.get(seen.number).filter(|_| !is_leaving || trust != Trust::None) {
                self.attempt(seen.number, |node, known| {
                    node.settle(objects, (&survey, seen), &reader.copy, known)
                });
            }
        }
        let has_changed = self.budget < 2 * BATCH;
        let Some(own) = objects.own().filter(|_| trust != Trust::None) else { return Ok(has_changed) };
        self.budget =
            BATCH.saturating_sub(self.known.values().filter(|known| known.receipt.is_some()).count());
        let budget = self.budget;
        for segment in self.due(&survey, trust)? {
            self.attempt(segment, |node, known| {
                if node.is_pinned(segment, Seq(0)) {
                    return Ok(OffloadStep::Idle);
                }
                let Some(receipt) = node.secure(objects, own, segment, uploader)? else {
                    return Ok(OffloadStep::Awaited);
                };
                tier.exchange.lock().verified.push(receipt.copy().clone());
                known.receipt = Some(Box::new(receipt));
                Ok(OffloadStep::Taken)
            });
        }
        for copy in tier.fetcher.copies().iter().filter(|copy| copy.archive != own && trust == Trust::Full) {
            self.attempt(copy.segment, |node, _| node.adopt(objects, own, copy, uploader.is_some()));
        }
        Ok(has_changed || self.budget < budget)
    }

    fn attempt(
        &mut self,
        segment: FileNumber,
        work: impl FnOnce(&TierNode<F>, &mut OffloadState) -> io::Result<OffloadStep>,
    ) {
        let (node, known) = (&self.node, self.known.entry(segment).or_default());
        if self.budget == 0 || node.clock.boot_us() < known.retry_us {
            return;
        }
        let (is_repeated, result) = (known.pause_us > 0, work(node, known));
        known.pause_us = match result {
            Ok(OffloadStep::Idle) => return,
            Ok(OffloadStep::Taken) => 0,
            Ok(OffloadStep::Awaited) => (known.pause_us * 2).clamp(PAUSES_US.0, PAUSES_US.1 / 10),
            Err(_) => (known.pause_us * 2).clamp(PAUSES_US.0, PAUSES_US.1),
        };
        known.retry_us = node.clock.boot_us() + known.pause_us;
        // Ignore a first `NotFound`, because compaction may have removed the segment since the survey.
        known.failure = result
            .err()
            .filter(|error| is_repeated || error.kind() != io::ErrorKind::NotFound)
            .map(|error| error.to_string());
        self.budget -= 1;
    }

    /// Returns the local segments that should be offloaded and that recovery would not replay, oldest first.
    fn due(&mut self, survey: &SegmentSurvey, trust: Trust) -> io::Result<Vec<FileNumber>> {
        let (TierNode { fs, layout, tier, clock, .. }, policy) = (&self.node, self.policy);
        if !policy.is_enabled() {
            return Ok(Vec::new());
        }
        let policy = if trust == Trust::Full {
            policy
        } else {
            OffloadPolicy { local_bytes: 0, local_seconds: 0, ..policy }
        };
        let directory = layout.dir(FileKind::Segment);
        let sizes: BTreeMap<_, _> =
            fs.list(&directory)?.into_iter().map(|it| (directory.join(it.name), it.bytes)).collect();
        let size = |seen: &SurveyedSegment, half| {
            sizes.get(&path_of(layout, seen.number, half)).copied().unwrap_or(0)
        };
        let total: u64 =
            survey.segments.iter().flat_map(|seen| Half::BOTH.map(|half| size(seen, half))).sum();
        let over_limit = if policy.local_bytes > 0 { total.saturating_sub(policy.local_bytes) } else { 0 };
        let mut excess = over_limit.max(policy.free_bytes.saturating_sub(fs.free_bytes(layout.root())?));
        let (mut due, now_us) = (Vec::new(), clock.boot_us());
        for seen in &survey.segments {
            let (known, is_remote) =
                (self.known.entry(seen.number).or_default(), tier.is_remote(seen.number));
            let is_due = excess > 0 || (1..=seen.age_seconds).contains(&policy.local_seconds);
            if is_remote && known.receipt.is_none() {
                continue;
            }
            excess = excess.saturating_sub(size(seen, Half::Messages));
            let waits =
                seen.is_sparse && now_us < *known.sparse_since_us.get_or_insert(now_us) + COMPACTION_GRACE_US;
            if is_due && waits {
                tier.overdue.fetch_max(seen.number.0, SeqCst);
            }
            match is_due && !waits {
                _ if is_remote => {}
                true => due.push(seen.number),
                false => known.failure = None,
            }
        }
        let mut is_held_back = false;
        if let Some(&last) = due.last().filter(|last| **last >= self.replay.1) {
            let seq = superblock::require(fs, layout)?.0.previous_checkpoint;
            // If the checkpoint was just removed or is corrupt, keep the old value; a later checkpoint will update
            // it.
            if seq != self.replay.0
                && let Ok(checkpoint) = open_checkpoint(fs, layout, self.node.log, seq)
            {
                self.replay = (seq, checkpoint.info().segment.max(self.replay.1));
            }
            is_held_back = last >= self.replay.1;
        }
        tier.wants_checkpoint.store(is_held_back, SeqCst);
        due.retain(|segment| *segment < self.replay.1);
        Ok(due)
    }
}

enum OffloadStep {
    Idle,
    Taken,
    /// The step waits for another node to upload the segment.
    Awaited,
}

impl<F: Fs> TierNode<F> {
    pub(super) fn open(&self, segment: FileNumber, half: Half) -> io::Result<F::File> {
        self.fs.open(&path_of(&self.layout, segment, half), OpenMode::Cached)
    }

    fn file_id(segment: FileNumber, last_seq: Seq) -> FileId {
        FileId { kind: FileKind::Segment, number: segment, dropped: Some(last_seq.next()) }
    }

    /// Returns whether a pin holds the segment: a snapshot is copying it, or the commits up to `last_seq` are not
    /// archived yet.
    fn is_pinned(&self, segment: FileNumber, last_seq: Seq) -> bool {
        self.pins.lock().holds(Self::file_id(segment, last_seq))
    }

    /// Verifies the archived copy of a segment, uploading it first if this node writes the archive. Returns `None` if
    /// there is no copy yet.
    fn secure(
        &self,
        objects: &dyn Objects,
        own: &str,
        segment: FileNumber,
        uploader: Uploader<'_>,
    ) -> io::Result<Option<Receipt>> {
        let open = || Local::open(&self.fs, &self.layout, self.log, segment);
        // The index file can already be a stub if it came with another member's snapshot. It then names the copy.
        let name = match copy_of(&self.open(segment, Half::Index)?)? {
            Some(copy) => copy.name(),
            None => open()?.name(),
        };
        let upload = uploader.map(|compress| {
            move || {
                compress(segment);
                open()?.upload(objects, own)
            }
        });
        Receipt::secure(objects, own, &name, upload)
    }

    /// Makes the next change to a remote segment's local files: replaces the segment or its index with a stub, repairs
    /// corrupt stubs, or restores an index that deduplication needs again.
    fn settle(
        &self,
        objects: &dyn Objects,
        (survey, seen): (&SegmentSurvey, &SurveyedSegment),
        copy: &RemoteCopy,
        known: &mut OffloadState,
    ) -> io::Result<OffloadStep> {
        let (segment, needs_ids) = (seen.number, seen.is_within(survey.dedup_seconds));
        let is_pinned = || self.is_pinned(segment, copy.last_seq);
        let read_receipt =
            || in_either(objects, copy, |archive| Receipt::read(objects, archive, &copy.name()));
        let stub_index = |receipt: &Receipt| {
            let copy = receipt.copy();
            copy.index
                .objects()
                .try_for_each(|chunks| download(objects, copy, Half::Index, &chunks).map(drop))?;
            self.install(receipt.stub(Half::Index))
        };
        let has_index = match known.has_index {
            Some(has_index) => has_index,
            None => *known
                .has_index
                .insert(known.is_corrupt || copy_of(&self.open(segment, Half::Index)?)?.is_none()),
        };
        if let Some(receipt) = &known.receipt {
            if seen.is_read || is_pinned() {
                return Ok(OffloadStep::Idle);
            }
            assert!(
                receipt.copy() == copy && objects.own() == Some(&copy.archive),
                "segment {segment} has no verified copy"
            );
            objects.check_in_place(&copy.archive)?;
            for chunks in copy.messages.objects() {
                objects.read(&copy.archive, &copy.object_name(Half::Messages, chunks.start), Some(0..1))?;
            }
            if !self.install(receipt.stub(Half::Messages))? {
                return Ok(OffloadStep::Idle);
            }
            tracing::info!(%segment, bytes = copy.messages.bytes, "offloaded a segment");
            known.receipt = None;
        } else if known.is_corrupt && !is_pinned() {
            let receipt = read_receipt()?;
            known.has_index = None;
            known.is_corrupt = !(self.install(receipt.stub(Half::Messages))? && stub_index(&receipt)?);
        } else if has_index == (needs_ids || known.has_ledger) || is_pinned() {
            return Ok(OffloadStep::Idle);
        } else if has_index {
            let note = &mut |span: crate::format::index::SpanRow| {
                known.has_ledger |= survey.ledger.contains(&span.partition)
            };
            let index = Sealed::open(self.open(segment, Half::Index)?, self.log, segment);
            known.is_corrupt = index.and_then(|index| index.spans(note)).is_err();
            if !known.has_ledger {
                known.has_index = Some(!stub_index(&read_receipt()?)?);
            }
        } else {
            let index = Sealed::open(self.open(segment, Half::Index)?, self.log, segment)
                .map_err(io::Error::other)?;
            self.tier.attach(index.content(), Wait::Block);
            let builder = index_file::builder_from(&index, self.log, segment).map_err(io::Error::other)?;
            let restored =
                self.change(copy, || index_file::store(&self.fs, &self.layout, segment, builder))?;
            known.has_index = Some(restored);
        }
        Ok(OffloadStep::Taken)
    }

    /// Copies a segment from another archive into this node's own, and then points the stubs at it.
    fn adopt(
        &self,
        objects: &dyn Objects,
        own: &str,
        copy: &RemoteCopy,
        may_upload: bool,
    ) -> io::Result<OffloadStep> {
        if self.is_pinned(copy.segment, copy.last_seq) {
            return Ok(OffloadStep::Idle);
        }
        let upload = || {
            let source = match Receipt::read(objects, &copy.archive, &copy.name()) {
                Err(error) if is_damage(&error) => {
                    Receipt::from_files(&self.fs, &self.layout, copy).ok_or(error)?
                }
                found => found?,
            };
            let read = |half, chunks: &_| read_chunks(objects, &copy.archive, source.copy(), half, chunks);
            source.clone().moved_to(own).upload(objects, read)
        };
        let Some(receipt) = Receipt::secure(objects, own, &copy.name(), may_upload.then_some(upload))? else {
            return Ok(OffloadStep::Awaited);
        };
        objects.check_in_place(own)?;
        // Replace the segment's stub last, because it tells the next start that the move is complete.
        let has_index = read_stub(&self.open(copy.segment, Half::Index)?)?.is_none();
        if (has_index || self.install(receipt.stub(Half::Index))?)
            && self.install(receipt.stub(Half::Messages))?
        {
            self.tier.exchange.lock().verified.push(receipt.copy().clone());
        }
        Ok(OffloadStep::Taken)
    }

    fn install(&self, stub: &Stub) -> io::Result<bool> {
        let mut is_replaced = false;
        write_stub(&self.fs, &self.layout, stub, |replace| {
            self.change(&stub.header.copy, replace).map(|is_done| is_replaced = is_done)
        })?;
        Ok(is_replaced)
    }

    /// Replaces a file, unless its segment was dropped or pinned, or the engine has ended. Returns whether it did.
    fn change(&self, copy: &RemoteCopy, replace: impl FnOnce() -> io::Result<()>) -> io::Result<bool> {
        let (is_closed, pins) = (self.tier.is_closed.lock(), self.pins.lock());
        let is_free = !*is_closed && !pins.holds(Self::file_id(copy.segment, copy.last_seq));
        let Some(reader) = self.tier.get(copy.segment).filter(|_| is_free) else { return Ok(false) };
        assert_eq!(
            reader.copy.digest, copy.digest,
            "the replacement of segment {} has other messages",
            copy.segment
        );
        replace()?;
        drop(pins);
        self.pins.replaced(copy.segment);
        Ok(true)
    }
}
