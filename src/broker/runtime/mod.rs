//! The storage thread, its handle, and the scheduling of tasks.

mod clock_watch;
pub(crate) mod compat;
mod completions;
pub(crate) mod core;
mod debts;
mod features;
mod filters;
pub(crate) mod handle;
mod hold;
pub(crate) mod member;
mod memory;
pub(crate) mod origin;
mod pacing;
mod paging;
mod pending;
mod reads;
pub(crate) mod rehearsal;
mod remote;
pub(crate) mod shard_status;
mod shrink;
#[cfg(feature = "sim")]
pub mod sim;
pub(crate) mod start;
pub(crate) mod start_memory;
pub(crate) mod status;
pub(crate) mod storage;
mod task_queue;
mod timeline;
mod traces;
mod turns;
mod upkeep;

#[cfg(test)]
mod tests;
