//! Why a step ends without a result.

use super::RequestError;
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

/// The rows of a listing whose index lookups are requested together.
const LOOKED_AHEAD: usize = 64;

impl Block {
    /// Waits for a lookup, and for those that the following rows of a listing need.
    pub(crate) fn look_ahead<T>(needed: Lookup, following: impl Iterator<Item = Result<T, Lookup>>) -> Block {
        let ahead = following.take(LOOKED_AHEAD).filter_map(Result::err).filter(|lookup| *lookup != needed);
        // The needed one comes last, so that the others cannot push its result out of the cache.
        Block::Index(ahead.chain([needed]).collect())
    }
}

/// The open group has no room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoRoom;

/// Why a step returned no result.
#[derive(Debug)]
pub(crate) enum Interrupt {
    Blocked(Block),
    /// The task waits until a feature passes `Staging::caller` to `Staging::wake`.
    Parked,
    Failed(RequestError),
}

impl From<Block> for Interrupt {
    fn from(block: Block) -> Interrupt {
        Interrupt::Blocked(block)
    }
}

impl From<Lookup> for Interrupt {
    fn from(lookup: Lookup) -> Interrupt {
        Interrupt::Blocked(Block::Index(vec![lookup]))
    }
}

impl<E: Into<RequestError>> From<E> for Interrupt {
    fn from(error: E) -> Interrupt {
        Interrupt::Failed(error.into())
    }
}

impl From<NoRoom> for Interrupt {
    fn from(_: NoRoom) -> Interrupt {
        Interrupt::Blocked(Block::Room)
    }
}
