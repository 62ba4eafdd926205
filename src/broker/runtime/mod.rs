//! The storage thread, the handle through which other threads reach it, and the scheduling of tasks.
//!
//! Every request to the broker is a *task* (`staging::task::Task`). One thread, the storage thread, runs all tasks, so
//! the broker's state needs no lock. A request takes this path:
//!
//! 1. The service layer calls `Handle::run` (`handle`). It puts the task into a bounded queue (`task_queue`), wakes the
//!    storage thread (`handle::relay`), and waits on a oneshot channel.
//! 2. The storage thread (`storage`) takes the task and runs it against the state (`core`). The task *stages* its
//!    changes: it adds them to the open group commit, and applies them to the state at once. A task that needs data
//!    from disk is suspended (`pending`, `paging`) and runs again when the data has arrived.
//! 3. The task's result may depend on anything staged so far, so it waits in `completions` until the newest commit is
//!    durable. This includes rejections and reads. `reads` decides what a result waits for in a cluster.
//! 4. The storage thread submits the open commit to the engine, and sleeps until I/O completes or a task arrives.
//! 5. When the commit is durable, its results are released to the relay, which sends each to its caller.
//!
//! A client therefore never learns of a change that a crash could undo. If a write fails, all waiting tasks fail with
//! `OutcomeUnknown` and the thread ends.
//!
//! A *step* of the storage thread is one iteration of its loop, and a step of a task is one call of `Task::step`. A
//! *feature* is a part of the broker with in-memory state or timed work (`features`).

mod clock_watch;
mod completions;
pub(crate) mod core;
mod debts;
mod features;
mod filters;
pub mod handle;
mod hold;
pub(crate) mod inbox;
pub(crate) mod member;
mod memory;
pub mod origin;
mod pacing;
mod paging;
mod pending;
mod reads;
pub mod rehearsal;
mod remote;
pub(crate) mod settings;
pub(crate) mod shard_status;
#[cfg(feature = "sim")]
pub mod sim;

pub use self::handle::polls::{PopTask, ReleaseLease, ReportResults, WorkerReport};
pub use self::handle::{Delivery, DeliveryGuard, Handle, TaskFuture};
pub use self::inbox::{Inbox, Received};
#[cfg(feature = "sim")]
pub use self::member::RequireFormat;
pub use self::member::{Closing, Follower, Leader, NotApplied};
pub use self::settings::broker_settings;
pub use self::shard_status::{PeerView, ShardStatus, Stray, Verdict};
pub use self::start_memory::{Scope, recover_paged, recover_scoped, replay_unchecked};
pub use self::status::{Phase, Status};
pub use self::storage::{Ended, Storage};
pub mod start;
pub(crate) mod start_memory;
pub(crate) mod status;
mod step_timer;
pub(crate) mod storage;
mod task_queue;
mod timeline;
mod traces;
mod turns;
mod upkeep;

#[cfg(test)]
mod tests;
