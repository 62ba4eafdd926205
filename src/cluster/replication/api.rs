//! What the daemon and the tools see of a cluster node.

use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use comb_broker::runtime::{Handle, Status};
use comb_storage::problems::Problem;
use comb_storage::types::{FileNumber, LogId};
use thiserror::Error;

use super::agreement::Profile;

/// Maximum size of a packet, with all its parts.
pub(crate) const PACKET_BYTES_MAX: usize = 1 << 30;

/// The random identity of a node. A node that loses its Raft log gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for NodeId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<NodeId, Self::Err> {
        u64::from_str_radix(text, 16).map(NodeId)
    }
}

/// Which connection carries a packet. Heartbeats must not wait behind large entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Channel {
    /// Votes, heartbeats and acknowledgements.
    Control,
    /// Entries and snapshot data.
    Bulk,
}

/// A message for another node. The network may lose, delay, reorder or duplicate it.
#[derive(Clone, Debug)]
pub struct Packet {
    /// The recipient's peer address, `host:port`.
    pub to: Arc<str>,
    /// The connection to use.
    pub channel: Channel,
    /// The recipient gets the concatenation of these.
    pub parts: Vec<Bytes>,
}

/// What a node is in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It belongs to no cluster and waits to be added.
    #[default]
    Waiting,
    /// It receives entries but does not vote.
    Learner,
    /// It receives entries and votes.
    Follower,
    /// It asks for votes.
    Candidate,
    /// It decides.
    Leader,
    /// It was removed from the cluster.
    Removed,
}

/// A member, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its identity.
    pub id: NodeId,
    /// Its peer address.
    pub address: Arc<str>,
    /// `false` for a learner.
    pub is_voter: bool,
    /// The last index that it has synced. Only the leader knows it.
    pub matched_index: Option<u64>,
    /// Whether it responded within the election timeout. Only the leader knows it.
    pub is_reachable: Option<bool>,
    /// The newest format version that it reads. Only the leader knows it, and only while the member responds.
    pub format_version: Option<u16>,
    /// Whether its data directory is open and keeps up. This and the following are `None` while it is unreachable.
    pub is_ready: Option<bool>,
    /// The committed entries that it has not applied.
    pub applied_lag: Option<u64>,
    pub free_bytes: Option<u64>,
    pub version: Option<String>,
    /// Rises with every report of the member, so that a caller can tell that it is still running.
    pub heard: u64,
    /// The last round of erasure that it has reported.
    pub erased: comb_storage::meters::Erased,
    /// It has recently started on an outdated copy of its directory.
    pub is_old_copy: bool,
}

/// Reads a range of a segment from the archive, and perhaps more. The result is empty if there is no copy. It blocks.
pub type ArchivedSegments = Arc<dyn Fn(LogId, FileNumber, Range<u64>) -> io::Result<Bytes> + Send + Sync>;

/// This node's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The public id of the cluster; `None` while the node waits to be added.
    pub cluster: Option<u128>,
    /// This node; `None` until the Raft log is open.
    pub node: Option<NodeId>,
    /// Its role.
    pub role: Role,
    /// The Raft term.
    pub term: u64,
    /// The leader and its peer address, if this node is in contact with one.
    pub leader: Option<(NodeId, Arc<str>)>,
    /// The last index in the local Raft log.
    pub last_index: u64,
    /// The last index known to be on a majority.
    pub commit_index: u64,
    /// The last index that is durable in the local data directory.
    pub applied_index: u64,
    /// Entries up to this index were removed from the local Raft log.
    pub purged_index: u64,
    /// Bytes received and expected, while the node fetches a snapshot. Both are 0 until a peer responds.
    pub snapshot: Option<(u64, u64)>,
    /// Whether the node has a leader and its data is close to the leader's.
    pub is_current: bool,
    /// The format version that the cluster has committed, as far as this node knows; `None` while it waits to be added.
    pub format_version: Option<u16>,
    /// The members, ordered by address.
    pub members: Vec<MemberStatus>,
    pub problems: Vec<Problem>,
    /// The settings because of which this node does not lead.
    pub weaknesses: Vec<String>,
    /// Counts since the start of the process. The bytes are those of snapshots and repairs.
    pub repaired_files: u64,
    pub fetched_bytes: u64,
    pub snapshots_started: u64,
}

impl ClusterStatus {
    /// Whether the node leaves its data closed until the other members have been upgraded too.
    pub fn is_outdated(&self) -> bool {
        self.format_version.is_some_and(|version| version < comb_storage::format::OLDEST_CLUSTER_VERSION)
    }
}

/// A change that the leader makes on request. A member is named by its id or its peer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds the waiting node at this peer address as a learner. It becomes a voter when it has caught up.
    Add(String),
    /// Removes a member.
    Remove(String),
    /// Hands leadership to this member, or to the most current one.
    Transfer(Option<String>),
}

/// Why a change was not made. The texts name the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// Nothing was changed, and the request can go to the leader.
    #[error("this node is not the leader; repeat the request")]
    NotLeader,
    /// No member has that id or address.
    #[error("{0}")]
    UnknownMember(String),
    /// The change is unsafe or impossible now. Nothing was changed.
    #[error("{0}")]
    Rejected(String),
    /// The change may still take effect.
    #[error("{0}")]
    OutcomeUnknown(String),
}

/// A broker that serves for one term. Nothing of it may be used for another term.
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The status from the last `Event::Opening`.
    pub status: Arc<Status>,
    /// Where requests go.
    pub handle: Handle,
}

/// What a node tells the daemon, in order.
pub enum Event {
    /// The data directory is being recovered: at startup, after a leadership and after a snapshot. The status is new
    /// each time, and leaves `Phase::Recovering` when the node can apply entries.
    Opening(Arc<Status>),
    /// This node leads and has applied everything that is committed.
    Leading(Leadership),
    /// A planned transfer begins. Stop passing new requests to the broker, wait for those in progress, and then call
    /// `Node::drained`. After a few seconds the node continues without that call.
    Resigning,
    /// The leadership has ended. Requests that were waiting got `outcome_unknown`.
    Deposed,
    /// The role, the leader or the members changed.
    Changed,
}

/// Why a node stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// `Node::stop` was called.
    Stopped,
    /// The directory or the settings cannot be used. The daemon exits with status 1.
    Refused(String),
    /// A write or fsync failed. The daemon exits with status 74.
    Failed(String),
}

/// The settings of a node.
#[derive(Clone)]
pub struct NodeSettings {
    /// The peer address under which the other nodes reach this one.
    pub address: String,
    /// Time between heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// An election starts after 1 to 1.5 times this period without a leader, in milliseconds.
    pub election_ms: u64,
    /// Bytes of applied entries that the Raft log keeps for lagging followers.
    pub retained_bytes: u64,
    /// The settings that must agree between members.
    pub profile: Profile,
    pub archive: Option<ArchivedSegments>,
}
