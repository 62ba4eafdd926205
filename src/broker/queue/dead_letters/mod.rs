//! Removes and replays dead letters.
//!
//! A replay stores the message and removes the dead letter in one commit. A deleted consumer group is removed in the
//! same commit as its last dead letter.

pub(crate) mod bulk;
pub(crate) mod removal;
pub(crate) mod select;
