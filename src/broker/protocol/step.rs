//! Why a step ends without a result.
//!
//! The storage thread never blocks. A step that lacks something returns a [`Wait`] with the whole request, and the
//! scheduler runs the step again when that has been served. Creating a wait has no effect, so code may drop one and ask
//! again later. The released [`Block`] cannot gain variants, and is used only by `Core::execute`.

use std::sync::Arc;

use super::RequestError;
use crate::engine::reasons::read::ReasonRead;
use crate::index::Lookup;
use crate::types::{Offset, PartitionId};

/// Names who waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Caller(pub u64);

/// What a command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// Room in the next group.
    Room,
    /// Nothing: it did a bounded part of its work and lets others go first.
    Yield,
    /// What the index files say; the answers go to `Core::answer_lookup`.
    Index(Vec<Lookup>),
    /// The bytes of the run that holds this message; they are to be found in `Core::loaded` afterwards.
    Load {
        /// The partition.
        partition: PartitionId,
        /// The message.
        offset: Offset,
    },
}

/// What a task waits for. The first four variants are those of [`Block`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Room,
    Yield,
    Index(Vec<Lookup>),
    Load {
        partition: PartitionId,
        offset: Offset,
    },
    /// Rows of tables. An empty request waits until memory has capacity for more partitions.
    Tables(Box<Wanted>),
    /// The long reasons of dead letters.
    Reasons(Arc<ReasonRead>),
}

/// Partitions and dead letters to load from tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(in crate::broker) ids: Vec<PartitionId>,
    /// Hashes of names.
    pub(in crate::broker) names: Vec<u64>,
    /// Those that a walk needs only briefly.
    pub(in crate::broker) walked: Vec<PartitionId>,
    /// The task continues even if some cannot be read.
    pub(in crate::broker) is_optional: bool,
}

impl Wanted {
    pub(in crate::broker) fn len(&self) -> usize {
        self.ids.len() + self.names.len() + self.walked.len()
    }

    pub(in crate::broker) fn add(&mut self, other: &Wanted) {
        self.ids.extend(&other.ids);
        self.names.extend(&other.names);
        self.walked.extend(&other.walked);
    }

    pub(in crate::broker) fn dedup(&mut self) {
        fn dedup<T: Ord>(list: &mut Vec<T>) {
            list.sort_unstable();
            list.dedup();
        }
        dedup(&mut self.ids);
        dedup(&mut self.names);
        dedup(&mut self.walked);
    }

    pub(in crate::broker) fn all_ids(&self) -> impl Iterator<Item = PartitionId> {
        self.ids.iter().chain(&self.walked).copied()
    }
}

/// The rows of a listing whose index lookups are requested together.
const LOOKED_AHEAD: usize = 64;

impl Wait {
    /// A core that a program drives itself keeps everything in memory, so it never reads tables or reasons.
    pub(crate) fn released(self) -> Block {
        match self {
            Wait::Room => Block::Room,
            Wait::Index(lookups) => Block::Index(lookups),
            Wait::Load { partition, offset } => Block::Load { partition, offset },
            Wait::Yield | Wait::Tables(_) | Wait::Reasons(_) => Block::Yield,
        }
    }

    /// Like `Result::and`, but one load serves two requests for tables.
    #[inline]
    pub(crate) fn both(mut one: Result<(), Wait>, other: Result<(), Wait>) -> Result<(), Wait> {
        if let (Err(Wait::Tables(one)), Err(Wait::Tables(other))) = (&mut one, &other) {
            one.add(other);
        }
        one.and(other)
    }

    /// Lets the task continue even if partitions cannot be read. A pop that named none of them must get the others.
    pub(crate) fn optional(mut self) -> Wait {
        if let Wait::Tables(wanted) = &mut self {
            wanted.is_optional = true;
        }
        self
    }

    /// Waits for a lookup, and for those that the following rows of a listing need.
    pub(crate) fn look_ahead<T>(needed: Lookup, following: impl Iterator<Item = Result<T, Lookup>>) -> Wait {
        let ahead = following.take(LOOKED_AHEAD).filter_map(Result::err).filter(|lookup| *lookup != needed);
        // The needed one comes last, so that the others cannot push its result out of the cache.
        Wait::Index(ahead.chain([needed]).collect())
    }
}

/// The open group has no room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoRoom;

/// Why a step returned no result.
#[derive(Debug)]
pub(crate) enum Interrupt {
    Blocked(Wait),
    /// The task waits until a feature passes `Staging::caller` to `Staging::wake`.
    Parked,
    Failed(RequestError),
}

impl From<Wait> for Interrupt {
    fn from(block: Wait) -> Interrupt {
        Interrupt::Blocked(block)
    }
}

impl From<Lookup> for Interrupt {
    fn from(lookup: Lookup) -> Interrupt {
        Interrupt::Blocked(Wait::Index(vec![lookup]))
    }
}

impl<E: Into<RequestError>> From<E> for Interrupt {
    fn from(error: E) -> Interrupt {
        Interrupt::Failed(error.into())
    }
}

impl From<NoRoom> for Interrupt {
    fn from(_: NoRoom) -> Interrupt {
        Interrupt::Blocked(Wait::Room)
    }
}
