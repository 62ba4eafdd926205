//! The storage thread, its handle, and the dispatch of commands to features.

mod clock_watch;
pub(crate) mod command;
pub(crate) mod core;
mod dispatch;
mod features;
pub(crate) mod handle;
mod hold;
pub(crate) mod ledger;
pub(crate) mod member;
mod memory;
mod pairs;
mod shrink;
pub(crate) mod start;
mod start_memory;
pub(crate) mod status;
pub(crate) mod storage;
mod task_queue;
mod timeline;
mod traces;
mod upkeep;
pub(crate) mod work;

#[cfg(test)]
mod tests;
