//! The reasons why a step of a task ends without a result.
//!
//! The storage thread never blocks. A step that lacks something returns a [`Wait`] that describes all of it, and the
//! scheduler runs the step again when it is available. Creating a `Wait` has no side effect, so code may drop one and
//! ask again later.

use std::sync::Arc;

use comb_storage::engine::ReasonRead;
use comb_storage::index::Lookup;
use comb_storage::types::{Offset, PartitionId};

use super::BrokerError;

/// Identifies a running task, so that its result or wake-up can be routed to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Caller(pub u64);

/// What a task waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The open group commit is full, so the task waits for the next one.
    Room,
    /// The task has done a bounded part of its work, and lets other tasks run before it continues.
    Yield,
    /// The task needs these index lookups. Their results are passed to `Core::answer_lookup`.
    Index(Vec<Lookup>),
    /// The task needs the stored run that contains the first of these messages, and expects the bytes in
    /// `Shared::loaded`. It will need the others next, so they are read at the same time if there is capacity.
    Load(Vec<(PartitionId, Offset)>),
    /// The task needs partitions or dead letters from tables on disk. With an empty request, it waits until memory has
    /// capacity for more partitions.
    Tables(Box<Wanted>),
    /// The task needs the reason texts of dead letters that are too long to be kept in memory.
    Reasons(Arc<ReasonRead>),
}

/// Partitions and dead letters to load from tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    pub(crate) ids: Vec<PartitionId>,
    /// The hashes of the names of partitions that are requested by name.
    pub(crate) names: Vec<u64>,
    /// The partitions that a task visits in passing, and that need to stay in memory only briefly.
    pub(crate) walked: Vec<PartitionId>,
    /// Whether the task continues even if some of the partitions cannot be read.
    pub(crate) is_optional: bool,
}

impl Wanted {
    pub(crate) fn len(&self) -> usize {
        self.ids.len() + self.names.len() + self.walked.len()
    }

    pub(crate) fn add(&mut self, other: &Wanted) {
        self.ids.extend(&other.ids);
        self.names.extend(&other.names);
        self.walked.extend(&other.walked);
    }

    pub(crate) fn dedup(&mut self) {
        fn dedup<T: Ord>(list: &mut Vec<T>) {
            list.sort_unstable();
            list.dedup();
        }
        dedup(&mut self.ids);
        dedup(&mut self.names);
        dedup(&mut self.walked);
    }

    pub(crate) fn all_ids(&self) -> impl Iterator<Item = PartitionId> {
        self.ids.iter().chain(&self.walked).copied()
    }
}

/// The number of further rows of a listing, or of further ack sets, whose reads are requested with the current one.
pub(crate) const LOOKED_AHEAD: usize = 64;

impl Wait {
    /// Like `Result::and`, but two waits for tables are merged, so that one load serves both.
    #[inline]
    pub(crate) fn both(mut one: Result<(), Wait>, other: Result<(), Wait>) -> Result<(), Wait> {
        if let (Err(Wait::Tables(one)), Err(Wait::Tables(other))) = (&mut one, &other) {
            one.add(other);
        }
        one.and(other)
    }

    /// Suspends the task if a search has requested these lookups, because its result is then incomplete.
    pub(crate) fn for_lookups(lookups: Vec<Lookup>) -> Result<(), Wait> {
        if lookups.is_empty() { Ok(()) } else { Err(Wait::Index(lookups)) }
    }

    /// Lets the task continue even if some partitions cannot be read. A pop that did not name an unreadable partition
    /// must still get the readable ones.
    pub(crate) fn optional(mut self) -> Wait {
        if let Wait::Tables(wanted) = &mut self {
            wanted.is_optional = true;
        }
        self
    }

    /// Waits for a lookup, and for those that the following rows of a listing need.
    pub(crate) fn look_ahead<T>(needed: Lookup, following: impl Iterator<Item = Result<T, Lookup>>) -> Wait {
        let ahead = following.take(LOOKED_AHEAD).filter_map(Result::err).filter(|lookup| *lookup != needed);
        // The needed lookup comes last, so that the others cannot evict its result from the cache.
        Wait::Index(ahead.chain([needed]).collect())
    }
}

/// The error for a record that does not fit in the open group commit. The caller tries again in the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoRoom;

/// Why a step returned no result.
#[derive(Debug)]
pub enum Interrupt {
    /// The step is repeated when the wait has ended.
    Blocked(Wait),
    /// The task waits until a feature passes `Staging::caller` to `Staging::wake`.
    Parked,
    /// The task has failed.
    Failed(BrokerError),
}

impl From<Wait> for Interrupt {
    fn from(wait: Wait) -> Interrupt {
        Interrupt::Blocked(wait)
    }
}

impl From<Lookup> for Interrupt {
    fn from(lookup: Lookup) -> Interrupt {
        Interrupt::Blocked(Wait::Index(vec![lookup]))
    }
}

impl<E: Into<BrokerError>> From<E> for Interrupt {
    fn from(error: E) -> Interrupt {
        Interrupt::Failed(error.into())
    }
}

impl From<NoRoom> for Interrupt {
    fn from(_: NoRoom) -> Interrupt {
        Interrupt::Blocked(Wait::Room)
    }
}
