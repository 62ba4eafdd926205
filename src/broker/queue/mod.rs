//! Writes to queues: configuration, pushes, transactions, and the removal and replay of dead letters.
//!
//! Every request that adds messages does so through `append`, which checks the limits, deduplicates and stages them.

pub(super) mod append;
pub(crate) mod copy;
pub(crate) mod dead_letters;
pub(crate) mod ephemeral;
mod metering;
mod own_list;
pub mod push;
pub(crate) mod queues;
pub(crate) mod recreation;
pub(crate) mod tasks;
pub(crate) mod transaction;

#[cfg(test)]
mod tests;

pub use self::copy::progress::{Advance, ReadCopies};
pub use self::copy::search::Search;
pub use self::copy::{Copied, CopyMessages, CopyTerms};
pub use self::dead_letters::bulk::{LocateLetters, ReplayLetters, ReplayScope};
pub use self::dead_letters::removal::{RemovalWork, Replay, Replayed};
pub use self::dead_letters::select::{SelectLetters, Selection};
pub use self::ephemeral::Declare;
pub use self::own_list::{ListOwnOptions, OwnOptionsList};
pub use self::push::PushWork;
pub use self::push::check::{BatchHandling, CheckPush};
pub use self::push::combined::CombinedPush;
pub use self::queues::{Configuration, OwnChange, QueueChange};
pub use self::recreation::{FindQueueUsers, QueueUsers};
pub use self::tasks::{ChangeQueue, DeleteQueue, PreviewChange};
pub use self::transaction::TransactionWork;
