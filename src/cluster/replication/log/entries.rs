//! The entries of the Raft log in memory: their terms and places, and the contents of recent ones.

use std::collections::VecDeque;

use comb_storage::engine::replicated::{Commit, Mark};
use comb_storage::types::{FileNumber, Seq};

use super::file::Extent;
use crate::replication::membership::{Base, Step};
use crate::replication::wire::{Entry, Payload};

/// Maximum size of the cached contents.
const CACHE_BYTES: u64 = 64 << 20;

/// What a cached entry is assumed to hold besides its own bytes: it shares a buffer of whole blocks.
const CACHE_OVERHEAD_BYTES: u64 = 8 << 10;

#[derive(Debug)]
enum Contents {
    Empty,
    Members(Box<Step>),
    Cached(Box<Commit>),
    OnDisk,
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) term: u64,
    /// Where the data stands after this entry.
    mark: Mark,
    pub(super) file: FileNumber,
    pub(super) extent: Extent,
    /// The size of all entries up to this one, from an arbitrary origin.
    total_bytes: u64,
    contents: Contents,
}

impl Slot {
    /// `None` if it has to be read from its file.
    pub(super) fn payload(&self) -> Option<Payload> {
        match &self.contents {
            Contents::Empty => Some(Payload::Empty),
            Contents::Members(step) => Some(Payload::Members(Step::clone(step))),
            Contents::Cached(commit) => Some(Payload::Commit(Commit::clone(commit))),
            Contents::OnDisk => None,
        }
    }

    fn cached_bytes(&self) -> u64 {
        if matches!(self.contents, Contents::Cached(_)) {
            self.extent.bytes + CACHE_OVERHEAD_BYTES
        } else {
            0
        }
    }
}

/// The entries after a base.
#[derive(Debug)]
pub(in crate::replication) struct Entries {
    base: Base,
    slots: VecDeque<Slot>,
    /// Entries up to this index are not cached.
    evicted: u64,
    cached_bytes: u64,
}

impl Entries {
    pub(super) fn new(base: Base) -> Entries {
        Entries { evicted: base.index, base, slots: VecDeque::new(), cached_bytes: 0 }
    }

    pub(in crate::replication) fn base(&self) -> &Base {
        &self.base
    }

    pub(in crate::replication) fn last_index(&self) -> u64 {
        self.base.index + self.slots.len() as u64
    }

    fn offset(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }

    pub(super) fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(self.offset(index)?)
    }

    pub(in crate::replication) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.index { Some(self.base.term) } else { self.slot(index).map(|slot| slot.term) }
    }

    /// Where the data stands after an entry, which must not be beyond the end of the log.
    pub(in crate::replication) fn mark(&self, index: u64) -> Mark {
        self.slot(index).map_or(self.base.mark, |slot| slot.mark)
    }

    /// The membership change of an entry, if it is one.
    pub(in crate::replication) fn step(&self, index: u64) -> Option<&Step> {
        match &self.slot(index)?.contents {
            Contents::Members(step) => Some(step),
            _ => None,
        }
    }

    /// The last index that data ending at `seq` includes, if that index is committed; at least the base.
    pub(in crate::replication) fn index_of(&self, seq: Seq) -> u64 {
        self.base.index + self.slots.partition_point(|slot| slot.mark.seq <= seq) as u64
    }

    /// The size of the entries after `after`, up to `until`.
    pub(in crate::replication) fn bytes_between(&self, after: u64, until: u64) -> u64 {
        match (self.slot(after.max(self.base.index) + 1), self.slot(until)) {
            (Some(first), Some(last)) if after < until => {
                last.total_bytes - first.total_bytes + first.extent.bytes
            }
            _ => 0,
        }
    }

    /// The last index whose entry is in this file or an earlier one.
    pub(super) fn last_in(&self, file: FileNumber) -> u64 {
        self.base.index + self.slots.partition_point(|slot| slot.file <= file) as u64
    }

    /// The base that includes the entries up to `index`.
    pub(in crate::replication) fn base_at(&self, index: u64) -> Base {
        let mut base = self.base.clone();
        (base.index + 1..=index)
            .filter_map(|index| self.step(index))
            .for_each(|step| base.members.apply(step));
        Base { index, term: self.term(index).unwrap_or(base.term), mark: self.mark(index), ..base }
    }

    /// Adds an entry in place of those from its index on. Returns `false` if it would leave a gap.
    pub(super) fn push(&mut self, entry: Entry, file: FileNumber, extent: Extent) -> bool {
        let Some(offset) = self.offset(entry.index).filter(|offset| *offset <= self.slots.len()) else {
            return false;
        };
        self.cached_bytes -= self.slots.drain(offset..).map(|slot| slot.cached_bytes()).sum::<u64>();
        self.evicted = self.evicted.min(entry.index - 1);
        let previous = self.mark(entry.index - 1);
        let (mark, contents) = match entry.payload {
            Payload::Empty => (previous, Contents::Empty),
            Payload::Members(step) => (previous, Contents::Members(Box::new(step))),
            Payload::Commit(commit) => (commit.mark, Contents::Cached(Box::new(commit))),
        };
        let total_bytes = self.slots.back().map_or(0, |slot| slot.total_bytes) + extent.bytes;
        let slot = Slot { term: entry.term, mark, file, extent, total_bytes, contents };
        self.cached_bytes += slot.cached_bytes();
        self.slots.push_back(slot);
        true
    }

    /// Drops the cached contents up to `index`, and further ones while the cache is too large.
    pub(in crate::replication) fn evict(&mut self, index: u64) {
        while self.evicted < index || self.cached_bytes > comb_broker::memory::buffer_bytes(CACHE_BYTES) {
            let Some(slot) = self.offset(self.evicted + 1).and_then(|offset| self.slots.get_mut(offset))
            else {
                return;
            };
            self.cached_bytes -= slot.cached_bytes();
            if matches!(slot.contents, Contents::Cached(_)) {
                slot.contents = Contents::OnDisk;
            }
            self.evicted += 1;
        }
    }

    /// Forgets the entries that a later base includes.
    pub(super) fn purge(&mut self, base: Base) {
        self.evict(base.index);
        self.slots.drain(..self.offset(base.index + 1).unwrap_or(0));
        self.base = base;
    }
}
