//! Comb's log-structured storage engine. It makes batches of messages and state changes durable together, and restores
//! them after a crash. It decides nothing about queues: the broker does that, through the trait [`engine::Machine`].
//!
//! # A commit
//!
//! ```text
//!                      ┌─ message frame ─► segment      append-only, with one index file when it is full
//! stage ─► open commit ┤
//!                      └─ cursor frame ──► cursor file  write-ahead log of leases, acks and options
//!
//!          both frames written and synced ─► the watermark rises ─► the caller may respond
//! ```
//!
//! One thread owns the [`engine::Engine`]. It stages the effects of many requests, submits them as one *group commit*, and
//! polls for completions. With io_uring, the writes and their syncs take one system call. A *checkpoint* of the machine's
//! state limits how many commits recovery must replay.
//!
//! # Guarantees
//!
//! - Every commit up to the watermark survives a crash or a power cut. A later one is recovered whole or not at all.
//! - Recovery tells a torn last write from corruption, and reports corruption instead of skipping it.
//! - After a failed write or sync, the engine confirms nothing more.
//! - Index files can be rebuilt from the segments.
//!
//! # Modules
//!
//! Each uses only those below it. `docs/internals/FORMAT.md` specifies the files, and `docs/internals/RECOVERY.md` a start.
//!
//! | module | owns |
//! |---|---|
//! | [`engine`] | group commits, checkpoints, recovery and the background threads; start at `engine/commit/mod.rs` |
//! | [`log`], [`cursor`] | files of frames, and the body of a cursor frame |
//! | [`index`] | where each offset and each transaction id is stored |
//! | [`meters`], [`problems`] | the counters and the conditions that this layer and those above it report |
//! | [`format`](mod@format) | the encoding of everything on disk, without I/O |
//! | [`io`] | files, io_uring, clocks, threads, a simulated disk, and all of Comb's unsafe code |
//! | [`types`], [`shards`] | ids, times, and the stored options and shard map |
//! | [`cache`], [`chunked`], [`sharded`], [`sync`] | a bounded cache, lists and tables that grow in short steps, and a mutex |
//!
//! This crate's API can change in any release. Applications use the crate `comb`.
//!
//! # Example
//!
//! This is `examples/append.rs`. It also needs the crate `tempfile`.
//!
//! ```
#![doc = include_str!("examples/append.rs")]
//! ```

#![allow(
    missing_docs,
    reason = "only this workspace uses the API, and a comment that repeats a name adds nothing"
)]

pub mod cache;
pub mod chunked;
pub mod cursor;
pub mod engine;
pub mod format;
pub mod index;
pub mod io;
pub mod log;
pub mod meters;
pub mod problems;
pub mod sharded;
pub mod shards;
pub mod sync;
pub mod types;
