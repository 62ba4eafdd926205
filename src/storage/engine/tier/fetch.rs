//! Decides which chunks are fetched from the archive, reads ahead of sequential readers, and fills the cache.
//!
//! A reader calls `Fetcher::hold`, which returns the cached chunks and queues requests for the missing ones. Fetch
//! threads call `Fetcher::fetch`, which downloads the most urgent request, verifies and caches it, and wakes the
//! readers. One mutex protects the queue and the cache, and it is never held during I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Condvar, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use super::cache::{ChunkCache, ChunkData, ChunkKey, ScratchSlots};
use super::check::{REQUESTS_MAX, Spot};
use super::copies::{Objects, download, is_damage};
use crate::format::stub::{CHUNK_BYTES, Chunk, Half, RemoteCopy};
use crate::io::remote::Scratch;
use crate::io::{Clock, Unavailable, Waker};
use crate::meters::Meters;
use crate::problems::Code;
use crate::sync::Mutex;
use crate::types::FileNumber;

/// Chunks are fetched in aligned groups of this size: one download gets the adjacent requested chunks of a group.
const GROUP_CHUNKS: usize = 8;

/// The number of preceding chunks that decide the read-ahead. Each one that was read, after the first, adds one group.
const LOOK_BACK_CHUNKS: usize = 16;

/// A chunk whose fetch failed is not requested again for this long.
const RETRY_US: u64 = 500_000;

/// Readers stop waiting when no fetch has succeeded for this long. The fetches continue.
const STALL_US: u64 = 5_000_000;

/// A segment counts as being read for this long after each read.
const READING_US: u64 = 150_000;

/// The maximum time for which read-ahead waits for slower readers, so that a very slow one does not hold back the
/// others.
const PACING_US: u64 = 1_000_000;

#[derive(Clone, Copy, Default)]
pub struct FetchLimits {
    pub cache_bytes: u64,
    /// The free disk space that the cache must leave. It shrinks if necessary.
    pub keep_free_bytes: u64,
    /// The memory for chunks that do not fit on the disk.
    pub memory_bytes: u64,
    /// Whether readers wait until a fetch fails, however long that takes, instead of giving up after `STALL_US`.
    pub waits_for_failure: bool,
}

/// What to do about a chunk that is not cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Fetch it before others, because a request waits for it.
    Now,
    /// Fetch it if the cache has capacity.
    Soon,
    IfCached,
}

/// References to cached chunks, which prevent their eviction until this is dropped.
#[derive(Default)]
pub struct HeldChunks(SmallVec<[(ChunkKey, Arc<ChunkData>); 3]>);

impl HeldChunks {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

struct ChunkRequest {
    copy: Arc<RemoteCopy>,
    /// The urgency and the order of arrival. The request with the lowest rank is fetched first.
    rank: (Need, u64),
    is_fetching: bool,
    /// A deadline and a range of segments. Until the deadline, the fetch is delayed while one of those segments is
    /// being read.
    pacing: Option<(u64, RangeInclusive<FileNumber>)>,
}

#[derive(Default)]
struct FetchState {
    clock: Clock,
    meters: Arc<Meters>,
    limits: FetchLimits,
    slots: Option<Arc<ScratchSlots>>,
    /// The disk space that the cache may currently use, given the free space.
    disk_limit: u64,
    copies: BTreeMap<FileNumber, Arc<RemoteCopy>>,
    stored_bytes: u64,
    cache: ChunkCache,
    wanted: BTreeMap<ChunkKey, ChunkRequest>,
    requests: u64,
    /// The segments that were read recently, each with the time until which it counts as being read.
    reading: BTreeMap<FileNumber, u64>,
    /// The chunks whose fetch failed recently, each with the time of the next attempt and the error.
    failed: BTreeMap<ChunkKey, (u64, Unavailable)>,
    /// Whether the last fetch could not reach the object store.
    is_down: bool,
    /// Segments with a missing or corrupt object.
    damaged: BTreeSet<FileNumber>,
    /// The chunks whose fetch has failed since the last archive check.
    suspects: BTreeSet<Spot>,
    /// The time of the last successful fetch, or of the first request after the queue was empty. It detects stalls.
    progress_us: u64,
    finished: u64,
    is_closed: bool,
}

fn stored_bytes(copy: &RemoteCopy) -> u64 {
    copy.messages.bytes + copy.index.bytes
}

fn serves(chunk: &Chunk, range: &Range<u64>) -> bool {
    chunk.serves.start < range.end && range.start < chunk.serves.end
}

/// Iterates over the chunks that a read of `range` needs. The flag is `false` for a chunk that is needed only to open
/// the file.
fn needed(copy: &RemoteCopy, half: Half, range: &Range<u64>) -> impl Iterator<Item = (ChunkKey, bool)> {
    let chunks = copy.file(half).chunks.iter().enumerate().filter(|(_, it)| it.opens || serves(it, range));
    chunks.map(move |(number, chunk)| ((half, copy.segment, number), serves(chunk, range)))
}

impl FetchState {
    fn capacity(&self) -> u64 {
        if self.disk_limit > 0 { self.disk_limit } else { self.limits.memory_bytes }
    }

    fn is_stalled(&self) -> bool {
        !self.limits.waits_for_failure
            && !self.wanted.is_empty()
            && self.clock.boot_us() >= self.progress_us + STALL_US
    }

    fn failure(&self, key: ChunkKey) -> Option<Unavailable> {
        let recent = self.failed.get(&key).filter(|(until_us, _)| self.clock.boot_us() < *until_us);
        recent.map(|(_, failure)| failure.clone())
    }

    /// Returns the error to report for a chunk that is not cached: `Pending`, or the reason why it will not arrive.
    fn obstacle(&self, key: ChunkKey) -> Unavailable {
        match self.failure(key) {
            Some(failure) => failure,
            None if self.is_closed => Unavailable::Failed("this node is stopping".to_owned()),
            None if self.is_stalled() => self.report("the archive does not respond".to_owned()),
            None => Unavailable::Pending,
        }
    }

    fn report(&self, cause: String) -> Unavailable {
        self.meters
            .problems
            .note(Code::RemoteUnavailable.because(format!("old messages cannot be read: {cause}")));
        Unavailable::Failed(cause)
    }

    /// Queues a fetch if `need` allows it, or raises the urgency of a queued one. Returns the request only if it is
    /// new.
    fn request(&mut self, copy: &Arc<RemoteCopy>, key: ChunkKey, need: Need) -> Option<&mut ChunkRequest> {
        if let Some(wanted) = self.wanted.get_mut(&key) {
            wanted.rank.0 = wanted.rank.0.min(need);
            return None;
        }
        let has_capacity = self.wanted.len() as u64 * CHUNK_BYTES < self.capacity() / 2;
        let is_allowed = need == Need::Now || (need == Need::Soon && has_capacity && !self.is_down);
        if !is_allowed || self.cache.contains(key) || self.failure(key).is_some() {
            return None;
        }
        if self.wanted.is_empty() {
            self.progress_us = self.clock.boot_us();
        }
        self.requests += 1;
        let wanted = ChunkRequest {
            copy: Arc::clone(copy),
            rank: (need, self.requests),
            is_fetching: false,
            pacing: None,
        };
        Some(self.wanted.entry(key).or_insert(wanted))
    }

    fn mean_bytes(&self) -> u64 {
        (self.stored_bytes / self.copies.len().max(1) as u64).max(1)
    }

    fn note_reading(&mut self, segment: FileNumber) {
        let now_us = self.clock.boot_us();
        if self.reading.insert(segment, now_us + READING_US).is_none() {
            self.reading.retain(|_, until_us| now_us < *until_us);
        }
    }

    /// Returns the delay for reading ahead into `segment`. Consumers that are further apart than the cache is large
    /// each fetch everything again. So read-ahead waits for the readers of the segments that it would evict or has just
    /// evicted.
    fn pacing(&self, segment: FileNumber) -> Option<(u64, RangeInclusive<FileNumber>)> {
        let cached = (self.capacity() / 8 * 7 / self.mean_bytes()).clamp(3, 1024) as usize;
        let mut behind = self.copies.range(..segment).rev().map(|(number, _)| *number).skip(cached - 1);
        // Offline commands need no pacing, because they read each segment once.
        let nearest = behind.next().filter(|_| !self.limits.waits_for_failure)?;
        Some((self.clock.boot_us() + PACING_US, behind.take(2 * cached).last().unwrap_or(nearest)..=nearest))
    }

    fn is_paced(&self, wanted: &ChunkRequest) -> bool {
        wanted.pacing.as_ref().filter(|_| !wanted.is_fetching).is_some_and(|(end_us, segments)| {
            let now_us = self.clock.boot_us();
            now_us < *end_us && self.reading.range(segments.clone()).any(|(_, until_us)| now_us < *until_us)
        })
    }

    /// Requests the chunks that follow a chunk which is read for the first time. The more of the preceding chunks were
    /// read, the further it reads ahead.
    fn read_ahead(&mut self, copy: &Arc<RemoteCopy>, (half, segment, chunk): ChunkKey) {
        let keys = |copy: &Arc<RemoteCopy>, end: usize| {
            let segment = copy.segment;
            (0..end.min(copy.file(half).chunks.len())).rev().map(move |chunk| (half, segment, chunk))
        };
        // Read-ahead crosses file boundaries only for messages, because index files are not read in order.
        let files = if half == Half::Messages { LOOK_BACK_CHUNKS } else { 0 };
        let earlier = self.copies.range(..segment).rev().take(files).flat_map(|(_, it)| keys(it, usize::MAX));
        let before = keys(copy, chunk).chain(earlier).take(LOOK_BACK_CHUNKS);
        // Do not count the first chunk: a single read can touch two, and a reader that skips around gains nothing from
        // read-ahead.
        let read = before.filter(|key| self.cache.is_read(*key)).count().saturating_sub(1);
        let mut left = (read * GROUP_CHUNKS).min((self.capacity() / 4 / CHUNK_BYTES) as usize);
        let later = self.copies.range(segment.next()..).take(files).map(|(_, copy)| (Arc::clone(copy), 0));
        for (copy, first) in [(Arc::clone(copy), chunk + 1)].into_iter().chain(later).collect::<Vec<_>>() {
            if left == 0 {
                break;
            }
            let end = (first + left).next_multiple_of(GROUP_CHUNKS).min(copy.file(half).chunks.len());
            let pacing = self.pacing(copy.segment).filter(|_| half == Half::Messages);
            let opening = needed(&copy, half, &(0..0)).map(|(key, _)| key);
            for key in (first..end).map(|chunk| (half, copy.segment, chunk)).chain(opening) {
                if let Some(wanted) = self.request(&copy, key, Need::Soon) {
                    wanted.pacing.clone_from(&pacing);
                }
            }
            left = left.saturating_sub(end.saturating_sub(first));
            // A reader that needed this segment's index from the archive will need the next one too.
            if first == 0 && self.cache.contains((Half::Index, segment, 0)) {
                needed(&copy, Half::Index, &(0..1))
                    .for_each(|(key, _)| _ = self.request(&copy, key, Need::Soon));
            }
        }
    }

    /// Selects the most urgent requested chunk and the adjacent requested chunks of its group, and marks them as being
    /// fetched.
    fn next_fetch(&mut self) -> Option<(Arc<RemoteCopy>, Half, Range<usize>)> {
        let waiting = self.wanted.iter().filter(|(_, wanted)| !wanted.is_fetching && !self.is_paced(wanted));
        let (&(half, segment, chunk), wanted) = waiting.min_by_key(|(_, wanted)| wanted.rank)?;
        let (copy, group) = (Arc::clone(&wanted.copy), chunk - chunk % GROUP_CHUNKS);
        let mut take = |chunk: &usize| {
            let wanted = self.wanted.get_mut(&(half, segment, *chunk));
            wanted.is_some_and(|wanted| !std::mem::replace(&mut wanted.is_fetching, true))
        };
        let first = chunk - (group..chunk).rev().take_while(&mut take).count();
        Some((copy, half, first..chunk + (chunk..group + GROUP_CHUNKS).take_while(take).count()))
    }

    fn fail(&mut self, keys: Range<ChunkKey>, error: &io::Error) {
        let was_failing = self.is_down || self.damaged.contains(&keys.start.1);
        if !was_failing {
            tracing::error!("cannot read segment {} from the archive: {error}", keys.start.1);
        }
        match is_damage(error) {
            true => _ = self.damaged.insert(keys.start.1),
            false => self.is_down = true,
        }
        let ((half, segment, first), capacity) = (keys.start, REQUESTS_MAX - self.suspects.len());
        self.suspects.extend((first..keys.end.2).take(capacity).map(|chunk| (segment.0, half, chunk)));
        self.meters.tiering.fetch_errors.add_shared(1);
        let remedy = match is_damage(error) {
            true => {
                " (`combctl --data DIRECTORY verify` names the affected messages, and `export` there saves the others)"
            }
            false => "",
        };
        let (failure, now_us) = (self.report(format!("{error}{remedy}")), self.clock.boot_us());
        let failure = if is_damage(error) { Unavailable::Lost(failure.to_string()) } else { failure };
        self.failed.retain(|_, (until_us, _)| now_us < *until_us);
        self.wanted.retain(|key, wanted| {
            let fails = keys.contains(key) || (self.is_down && !wanted.is_fetching);
            if fails && wanted.rank.0 == Need::Now {
                self.failed.insert(*key, (now_us + RETRY_US, failure.clone()));
            }
            !fails
        });
    }

    fn publish(&self) {
        let meters = &self.meters.tiering;
        meters.remote_segments.set(self.copies.len() as u64);
        meters.remote_bytes.set(self.stored_bytes);
        meters.cache_bytes.set(self.cache.disk_bytes);
    }
}

/// The queue of fetches and their cache. Its lock is never held during I/O.
#[derive(Default)]
pub struct Fetcher {
    state: Mutex<FetchState>,
    requested: Condvar,
    finished: Condvar,
    /// Wakes the storage thread.
    pub(super) waker: OnceLock<Waker>,
    /// A lock that is held while a chunk is stored, so that concurrent fetches cannot exceed the cache limits.
    storing: Mutex<()>,
}

fn wait<'a>(
    signal: &Condvar,
    state: MutexGuard<'a, FetchState>,
    timeout: Duration,
) -> MutexGuard<'a, FetchState> {
    signal.wait_timeout(state, timeout).unwrap_or_else(PoisonError::into_inner).0
}

impl Fetcher {
    pub(super) fn observe(&self, clock: Clock, meters: Arc<Meters>) {
        let mut state = self.state.lock();
        (state.clock, state.meters) = (clock, meters);
    }

    /// Sets the limits and the temporary file of the cache. Without a file, chunks are cached only in memory.
    pub fn configure(&self, limits: FetchLimits, file: Option<Scratch>) {
        let mut state = self.state.lock();
        (state.limits, state.slots) = (limits, file.map(|file| Arc::new(ScratchSlots::new(file))));
        drop(state);
        self.make_space(0);
    }

    pub(super) fn add(&self, copy: &Arc<RemoteCopy>) {
        let mut state = self.state.lock();
        let old = state.copies.insert(copy.segment, Arc::clone(copy));
        state.stored_bytes = state.stored_bytes + stored_bytes(copy) - old.as_deref().map_or(0, stored_bytes);
        state.publish();
    }

    pub(super) fn forget(&self, segment: FileNumber) {
        let mut state = self.state.lock();
        state.stored_bytes -= state.copies.remove(&segment).as_deref().map_or(0, stored_bytes);
        state.damaged.remove(&segment);
        state.publish();
    }

    pub(super) fn evict(&self, segment: FileNumber) {
        self.state.lock().cache.remove_segment(segment);
    }

    /// Frees the cached chunks of dropped segments.
    pub(in crate::engine) fn evict_dropped(&self) {
        let mut state = self.state.lock();
        let dropped: Vec<_> = state.cache.segments().filter(|it| !state.copies.contains_key(it)).collect();
        dropped.into_iter().for_each(|segment| state.cache.remove_segment(segment));
        let removed = std::mem::take(&mut state.cache.removed);
        state.publish();
        drop(state);
        drop(removed);
    }

    pub fn copies(&self) -> Vec<Arc<RemoteCopy>> {
        self.state.lock().copies.values().cloned().collect()
    }

    pub fn has_suspects(&self) -> bool {
        !self.state.lock().suspects.is_empty()
    }

    pub(super) fn take_suspects(&self) -> BTreeSet<Spot> {
        std::mem::take(&mut self.state.lock().suspects)
    }

    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.requested.notify_all();
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// The number of fetches that have ended.
    pub fn finished(&self) -> u64 {
        self.state.lock().finished
    }

    /// Whether a fetch from this segment will probably fail.
    pub fn is_failing(&self, segment: FileNumber) -> bool {
        let state = self.state.lock();
        state.is_down || state.is_stalled() || state.damaged.contains(&segment)
    }

    /// Whether the last fetch from this segment reached the store and found an object missing or corrupt.
    pub fn is_lost(&self, segment: FileNumber) -> bool {
        let state = self.state.lock();
        !state.is_down && state.damaged.contains(&segment)
    }

    /// How many average segments fit in a quarter of the cache, as a power of two so that it rarely changes.
    pub fn window_segments(&self) -> u64 {
        let state = self.state.lock();
        1 << (state.capacity() / 4 / state.mean_bytes()).max(1).ilog2()
    }

    /// Adds to `held` the cached chunks that a read of the uncompressed `range` needs. If any is missing, it is
    /// requested according to `need`, and the call fails.
    pub(super) fn hold(
        &self,
        copy: &Arc<RemoteCopy>,
        half: Half,
        range: &Range<u64>,
        need: Need,
        held: &mut HeldChunks,
    ) -> Result<(), Unavailable> {
        let (mut state, mut result) = (self.state.lock(), Ok(()));
        let requests = state.requests;
        if need == Need::Now && half == Half::Messages {
            state.note_reading(copy.segment);
        }
        for (key, has_bytes) in needed(copy, half, range) {
            if !held.0.iter().rev().take(8).any(|(known, _)| *known == key) {
                let Some(block) = state.cache.get(key) else {
                    state.request(copy, key, need);
                    if !matches!(result, Err(Unavailable::Failed(_) | Unavailable::Lost(_))) {
                        result = Err(state.obstacle(key));
                    }
                    continue;
                };
                held.0.push((key, block));
            }
            if has_bytes && need == Need::Now && state.cache.mark_read(key) {
                state.read_ahead(copy, key);
            }
        }
        if state.requests != requests {
            self.requested.notify_all();
        }
        result
    }

    /// Waits up to 100 ms for a fetch to end, unless one has ended since `finished()` returned this value.
    pub(super) fn wait(&self, finished: u64) {
        let state = self.state.lock();
        if state.finished == finished {
            drop(wait(&self.finished, state, Duration::from_millis(100)));
        }
    }

    pub(super) fn awaited(&self, copy: &RemoteCopy, range: &Range<u64>) -> Result<(), Unavailable> {
        let state = self.state.lock();
        let is_awaited = |key: &ChunkKey| {
            state.wanted.get(key).is_some_and(|it| it.rank.0 == Need::Now) || state.failure(*key).is_some()
        };
        let awaited = needed(copy, Half::Messages, range).map(|(key, _)| key).find(is_awaited);
        awaited.map_or(Ok(()), |key| Err(state.obstacle(key)))
    }

    pub(super) fn is_coming(&self, copy: &RemoteCopy, range: &Range<u64>) -> bool {
        let state = self.state.lock();
        needed(copy, Half::Messages, range)
            .any(|(key, _)| state.wanted.get(&key).is_some_and(|wanted| !state.is_paced(wanted)))
    }

    pub(super) fn cached(&self, key: ChunkKey) -> Option<Arc<ChunkData>> {
        self.state.lock().cache.get(key)
    }

    /// Performs one download, after waiting up to `timeout` for a request. Returns whether there was one.
    pub fn fetch(&self, objects: &dyn Objects, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        let mut next = state.next_fetch();
        if next.is_none() && !timeout.is_zero() && !state.is_closed {
            // Poll while requests are delayed by pacing, because nothing signals the end of the delay.
            let is_pacing = state.wanted.values().any(|wanted| !wanted.is_fetching);
            state = wait(
                &self.requested,
                state,
                if is_pacing { Duration::from_micros(READING_US / 10) } else { timeout },
            );
            next = state.next_fetch();
        }
        let Some((copy, half, chunks)) = next else { return false };
        drop(state);
        let key = |chunk| (half, copy.segment, chunk);
        let result = download(objects, &copy, half, &chunks).and_then(|data| {
            let mut pieces = chunks.clone().zip(data.chunks(CHUNK_BYTES as usize));
            pieces.try_for_each(|(chunk, piece)| self.store(key(chunk), piece)).map(|()| data.len())
        });
        let mut state = self.state.lock();
        state.meters.tiering.fetches.add_shared(1);
        match result {
            Ok(bytes) => {
                state.meters.tiering.fetched_bytes.add_shared(bytes as u64);
                state.progress_us = state.clock.boot_us();
                let was_failing = std::mem::take(&mut state.is_down) | state.damaged.remove(&copy.segment);
                if was_failing && state.damaged.is_empty() {
                    state.meters.problems.clear(Code::RemoteUnavailable);
                }
            }
            Err(error) => state.fail(key(chunks.start)..key(chunks.end), &error),
        }
        state.finished += 1;
        self.finished.notify_all();
        self.waker.get().inspect(|waker| waker.wake());
        true
    }

    /// Adapts the cache to the free space of its disk.
    pub fn trim(&self) {
        let _storing = self.storing.lock();
        self.make_space(0);
    }

    /// Evicts chunks to make space for `bytes` more on disk. Returns the cache file if they fit.
    fn make_space(&self, bytes: u64) -> Option<Arc<ScratchSlots>> {
        let slots = self.state.lock().slots.clone();
        let free_bytes = slots.as_ref().map_or(0, |slots| slots.file.free_bytes());
        let mut state = self.state.lock();
        let available = (state.cache.disk_bytes + free_bytes).saturating_sub(state.limits.keep_free_bytes);
        // Do not use the disk if only a few chunks fit, because they would be evicted before they are read.
        let is_useful = available >= state.limits.memory_bytes;
        let limit = if is_useful { state.limits.cache_bytes.min(available) } else { 0 };
        state.disk_limit = limit;
        let fits = state.cache.shrink(limit.saturating_sub(bytes), u64::MAX) && bytes <= limit;
        let removed = std::mem::take(&mut state.cache.removed);
        state.publish();
        drop(state);
        drop(removed);
        slots.filter(|_| fits)
    }

    fn store(&self, key: ChunkKey, data: &[u8]) -> io::Result<()> {
        let _storing = self.storing.lock();
        let stored = self.make_space(data.len() as u64).and_then(|slots| slots.store(data).ok());
        let block = stored.unwrap_or_else(|| ChunkData::Memory(Bytes::copy_from_slice(data)));
        let mut state = self.state.lock();
        let memory_bytes = state.limits.memory_bytes.saturating_sub(data.len() as u64);
        if matches!(block, ChunkData::Memory(_)) && !state.cache.shrink(u64::MAX, memory_bytes) {
            return Err(io::Error::other(
                "the whole cache is in use; raise tiering.cache_bytes or free disk space",
            ));
        }
        state.cache.insert(key, block);
        state.wanted.remove(&key);
        state.publish();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::stub::Stored;
    use crate::types::{LogId, Seq};

    fn copy(segment: u64) -> Arc<RemoteCopy> {
        let file = |chunks: u64| Stored {
            logical_bytes: chunks * CHUNK_BYTES,
            bytes: chunks * CHUNK_BYTES,
            chunks: vec![Chunk::default(); chunks as usize],
        };
        Arc::new(RemoteCopy {
            archive: String::new(),
            log: LogId(1),
            segment: FileNumber(segment),
            digest: 0,
            last_seq: Seq(1),
            messages: file(4),
            index: file(0),
        })
    }

    /// How long the read-ahead into segment 20 waits while an earlier segment is read. Four segments fit in the cache.
    fn wait_us(earlier: u64, read_for_us: u64) -> u64 {
        let (fetcher, (clock, hands)) = (Fetcher::default(), Clock::manual(0, 0));
        fetcher.observe(clock.clone(), Arc::default());
        fetcher.configure(FetchLimits { memory_bytes: 19 * CHUNK_BYTES, ..FetchLimits::default() }, None);
        (1..=20).for_each(|segment| fetcher.add(&copy(segment)));
        let (mut state, key) = (fetcher.state.lock(), |chunk| (Half::Messages, FileNumber(19), chunk));
        for chunk in 0..4 {
            state.cache.insert(key(chunk), ChunkData::Memory(Bytes::new()));
            state.cache.mark_read(key(chunk));
        }
        state.read_ahead(&copy(19), key(3));
        while clock.boot_us() < STALL_US {
            if clock.boot_us() <= read_for_us {
                state.note_reading(FileNumber(earlier));
            }
            if state.next_fetch().is_some() {
                break;
            }
            hands.advance_us(10_000);
        }
        clock.boot_us()
    }

    #[test]
    fn read_ahead_waits_briefly_for_a_reader_that_would_fall_out_of_the_cache() {
        assert_eq!(wait_us(17, u64::MAX), 0);
        assert_eq!(wait_us(16, 100_000), 100_000 + READING_US);
        assert_eq!(wait_us(16, u64::MAX), PACING_US);
        assert_eq!(wait_us(7, u64::MAX), 0);
    }
}
