//! The tail cache keeps the newest message frames in memory, so that a pop soon after a push reads no file.
//!
//! Frames are evicted in log order, when the cache is full or when they are too old. A miss is harmless: the caller
//! reads the segment instead.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::io::{AlignedBuf, shared_bytes};
use crate::types::FileNumber;

/// Returns `bytes` bytes at the file position `position`, if they lie within `frame`, which starts at the file position
/// `begin`.
#[must_use]
pub(crate) fn part(frame: &Arc<AlignedBuf>, begin: u64, position: u64, bytes: usize) -> Option<Bytes> {
    let from = usize::try_from(position.checked_sub(begin)?).ok()?;
    let to = from.checked_add(bytes)?;
    (to <= frame.len()).then(|| shared_bytes(frame).slice(from..to))
}

/// The bytes after which one call of `forget_before` stops evicting, because freeing memory takes time.
const AGED_PER_CALL: u64 = 4 << 20;

/// The minimum size that is charged for a copied frame. It covers the frame's entry in the list.
const FRAME_BYTES_MIN: usize = 1024;

/// A size-limited cache of frames, keyed by segment and position. The oldest frame is evicted first.
#[derive(Debug)]
pub(crate) struct TailCache {
    /// Sorted by key. The log only grows, so a new frame normally belongs at the end.
    frames: VecDeque<CachedFrame>,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Debug)]
struct CachedFrame {
    key: (FileNumber, u64),
    added_us: u64,
    data: Bytes,
    /// The memory that is charged for this frame, which can exceed `data.len()`.
    bytes: u64,
}

impl TailCache {
    /// Creates a cache with a capacity of `bytes_max` bytes.
    #[must_use]
    pub(crate) fn new(bytes_max: u64) -> TailCache {
        TailCache { frames: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds the first `used` bytes of a frame. If they are less than half of its buffer, they are copied, so that the
    /// cache does not fill up with padding and unused capacity.
    pub(crate) fn insert(
        &mut self,
        key: (FileNumber, u64),
        frame: &Arc<AlignedBuf>,
        used: usize,
        added_us: u64,
    ) {
        let (data, bytes) = match frame.as_slice().get(..used) {
            Some(prefix) if frame.capacity() > 2 * used => {
                (Bytes::copy_from_slice(prefix), used.max(FRAME_BYTES_MIN))
            }
            _ => (shared_bytes(frame), frame.capacity()),
        };
        self.bytes += bytes as u64;
        let frame = CachedFrame { key, added_us, data, bytes: bytes as u64 };
        if self.frames.back().is_none_or(|newest| newest.key < key) {
            self.frames.push_back(frame);
        } else {
            self.insert_earlier(frame);
        }
        while self.bytes > self.bytes_max && self.drop_oldest() > 0 {}
    }

    #[cold]
    fn insert_earlier(&mut self, frame: CachedFrame) {
        let index = self.frames.partition_point(|other| other.key < frame.key);
        match self.frames.get_mut(index).filter(|other| other.key == frame.key) {
            Some(other) => self.bytes -= std::mem::replace(other, frame).bytes,
            None => self.frames.insert(index, frame),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the capacity, and evicts frames until they fit.
    pub(crate) fn limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        while self.bytes > self.bytes_max && self.drop_oldest() > 0 {}
    }

    /// Evicts the oldest frame and returns the bytes freed, or 0 if the cache is empty.
    fn drop_oldest(&mut self) -> u64 {
        let bytes = self.frames.pop_front().map_or(0, |oldest| oldest.bytes);
        self.bytes -= bytes;
        if self.frames.capacity() > 4 * self.frames.len().max(16) {
            self.frames.shrink_to(2 * self.frames.len());
        }
        bytes
    }

    /// Returns the time at which the oldest frame was added, in microseconds.
    #[must_use]
    pub(crate) fn oldest_us(&self) -> Option<u64> {
        self.frames.front().map(|oldest| oldest.added_us)
    }

    /// Evicts frames that were added before the time `us`, up to about 4 MiB per call.
    pub(crate) fn forget_before(&mut self, us: u64) {
        let mut dropped = 0;
        while dropped < AGED_PER_CALL && self.oldest_us().is_some_and(|added_us| added_us < us) {
            dropped += self.drop_oldest();
        }
    }

    /// Returns a byte range of a segment, if it lies within one cached frame.
    #[must_use]
    pub(crate) fn get(&self, segment: FileNumber, position: u64, bytes: usize) -> Option<Bytes> {
        // Fast path: a consumer with a backlog usually reads segments that are older than every cached frame.
        self.frames.front().filter(|oldest| oldest.key <= (segment, position))?;
        let later = self.frames.partition_point(|frame| frame.key <= (segment, position));
        let CachedFrame { key, data, .. } = self.frames.get(later.checked_sub(1)?)?;
        if key.0 != segment {
            return None;
        }
        let from = usize::try_from(position - key.1).ok()?;
        Some(data.slice_ref(data.get(from..from.checked_add(bytes)?)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_leave_when_there_are_too_many_bytes_and_when_they_are_old() {
        let frame = Arc::new(AlignedBuf::zeroed(4096));
        let mut cache = TailCache::new(3 * frame.capacity() as u64);
        for number in 0..5 {
            cache.insert((FileNumber(1), number * 4096), &frame, 4096, number);
        }
        let held = |cache: &TailCache| {
            (0..5).filter(|number| cache.get(FileNumber(1), number * 4096, 8).is_some()).collect::<Vec<u64>>()
        };
        assert_eq!((held(&cache), cache.oldest_us()), (vec![2, 3, 4], Some(2)));
        cache.forget_before(4);
        assert_eq!((held(&cache), cache.oldest_us()), (vec![4], Some(4)));
        cache.forget_before(5);
        assert_eq!((held(&cache), cache.oldest_us()), (vec![], None));
    }

    #[test]
    fn frames_may_arrive_in_any_order_and_the_list_shrinks_when_they_leave() {
        let frame = |number: u64| Arc::new(AlignedBuf::from(&[number as u8; 4096][..]));
        let mut cache = TailCache::new(u64::MAX);
        for number in (0..200).map(|n| n * 7 % 200) {
            cache.insert((FileNumber(1), number * 4096), &frame(number), 4096, 0);
        }
        let bytes = cache.bytes();
        cache.insert((FileNumber(1), 4096), &frame(255), 4096, 0);
        assert_eq!(cache.bytes(), bytes, "the frame replaces the one at its position");
        for number in 0..200 {
            let expected = [if number == 1 { 255 } else { number as u8 }];
            assert_eq!(cache.get(FileNumber(1), number * 4096 + 9, 1).as_deref(), Some(&expected[..]));
        }
        cache.forget_before(1);
        assert!(cache.bytes() == 0 && cache.frames.capacity() <= 64);
    }

    #[test]
    fn padding_is_not_cached() {
        let frame = Arc::new(AlignedBuf::from(&[7; 4096][..]));
        let mut cache = TailCache::new(4096);
        (0..4).for_each(|number| cache.insert((FileNumber(1), number * 4096), &frame, 300, 0));
        assert_eq!(cache.get(FileNumber(1), 298, 2).as_deref(), Some(&[7, 7][..]));
        assert_eq!(cache.get(FileNumber(1), 298, 3), None);
    }

    #[test]
    fn a_small_frame_takes_no_more_than_its_bytes() {
        let mut frame = AlignedBuf::with_capacity(16 * 4096);
        frame.resize_zeroed(4096);
        let frame = Arc::new(frame);
        let mut cache = TailCache::new(3 * 4096);
        (0..3).for_each(|number| cache.insert((FileNumber(1), number * 4096), &frame, 4096, 0));
        assert_eq!(cache.frames.len(), 3);
    }
}
