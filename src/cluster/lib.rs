//! What keeps a Comb log beyond the life of one disk: copies on other nodes and in an archive, and checks of the local files.
//!
//! These modules work on whole commits and files. They decide nothing about queues, and a node without a cluster or an
//! archive starts only the scrub. Its broker starts through [`start_single`].
//!
//! | module | owns |
//! |---|---|
//! | [`replication`] | Raft, its log, membership, snapshots and repair. It tells the storage thread when to follow or lead |
//! | [`peers`] | mutual TLS between nodes, and the transport of replication packets, which it does not interpret |
//! | [`archive`] | copying commits and snapshots to a directory or S3, reading them back, and offloading old segments |
//! | [`scrub`] | rereading files in the background, to find corruption while another copy exists |
//!
//! Invariants:
//! - In a cluster, a commit is confirmed when a majority has synced it, and the data directory holds only such commits.
//! - The archive and the scrub read only durable commits, and the storage thread never waits for them.
//! - Replication starts no socket itself, so the simulator steps the same code that the daemon runs.
//!
//! This crate's API can change in any release. Applications use the crate `comb`.

#![allow(
    missing_docs,
    reason = "only this workspace uses the API, and a comment that repeats a name adds nothing"
)]

pub mod archive;
pub mod peers;
pub mod replication;
pub mod scrub;

use std::sync::Arc;

use comb_broker::runtime::Status;
use comb_broker::runtime::start::{BrokerSettings, Running, StartError, start};

/// Starts the broker of a node that is not in a cluster.
///
/// The storage thread is generic over the file system, so every crate that starts it compiles a copy. With this
/// function, single nodes share the copy that cluster members need.
///
/// # Errors
/// The data directory cannot be used.
pub fn start_single(settings: BrokerSettings, status: Arc<Status>) -> Result<Running, StartError> {
    start(settings, status)
}
