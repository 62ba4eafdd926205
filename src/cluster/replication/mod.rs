//! Raft replication of group commits (`docs/adr/0043`).
//!
//! A node has four parts that exchange messages. None of them starts a thread or waits for the network, so the
//! simulator steps the same code that `node` runs on threads.
//!
//! - `consensus` owns the Raft log and decides what the data directory does.
//! - `replica` owns the data directory: it follows, leads, or replaces it with a snapshot.
//! - `snapshot::Donor` serves snapshots to other nodes.
//! - `repair::Mender` repairs corrupt segments.
//!
//! Invariants:
//! - The data directory holds only committed groups.
//! - A node holds records of a format version only after its Raft log states that version. From then on, older builds
//!   neither open its directory nor read its packets (`docs/adr/0049`).
//! - A node opens its data only once its Raft log states `format::OLDEST_CLUSTER_VERSION` or a later version, so a
//!   broker may always write the records of that version.
//! - A broker serves one term. Its proposals and its responses are valid in no other.

pub(crate) mod agreement;
mod api;
mod consensus;
mod health;
mod init;
mod log;
mod membership;
mod messages;
mod node;
mod offline;
mod repair;
mod replica;
#[cfg(feature = "sim")]
pub mod sim;
mod snapshot;
mod wire;

pub use self::agreement::{Profile, Rule, compare_settings};
pub use self::api::{
    ArchivedSegments, Change, ChangeError, ClusterStatus, Event, Exit, Leadership, MemberStatus, NodeId,
    NodeSettings, Role,
};
pub use self::init::{check_unjoined, init, is_member, rehearse_opening};
pub use self::log::replaced::ReplacedCommits;
pub use self::node::Node;
pub use self::offline::RaftTail;

pub(crate) use self::api::{Channel, PACKET_BYTES_MAX, Packet};
