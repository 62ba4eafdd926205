//! Pops: what a client asks for, and what it gets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

pub use comb_storage::engine::Source;
use comb_storage::format::packed::Inflated;
use comb_storage::format::run::RunHeader;
use comb_storage::types::{LeaseId, Offset, PartitionId, WallTime};
use smallvec::SmallVec;
use smol_str::SmolStr;

use super::evidence::Contracted;
use super::registration::Registration;
use crate::auth::QueueScope;
use crate::config::Subscription;

/// What a pop addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PopTarget {
    /// Any partition of the queue.
    Queue(String),
    /// One partition.
    Partition {
        /// Queue name.
        queue: String,
        /// Partition name.
        partition: String,
    },
    /// Any partition of any queue that matches every given value; at least one is given.
    Discovery {
        /// Namespace to match.
        namespace: Option<String>,
        /// Task to match.
        task: Option<String>,
    },
}

/// The start position that a request asks for, if it registers a consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartRequest {
    /// From the first kept message.
    #[default]
    All,
    /// From the instant of registration: when the pop arrived.
    New,
    /// The same; it arrived then.
    Arrived(WallTime),
    /// From that instant.
    From(WallTime),
    /// From the pop's arrival, which the broker fills in, and every earlier message that another group has not finished.
    Unfinished(Option<WallTime>),
}

impl From<Subscription> for StartRequest {
    fn from(default: Subscription) -> StartRequest {
        match default {
            Subscription::Unfinished => StartRequest::Unfinished(None),
            Subscription::New => StartRequest::New,
            Subscription::All => StartRequest::All,
        }
    }
}

/// Start times that are further apart than this do not differ only by the clocks of a client and the daemon.
pub const CLOCK_SKEW_US: u64 = 60_000_000;

/// Names a pop or a fetch from its arrival to its answer, so that it can be cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PopTicket(pub u64);

/// A pop.
#[derive(Clone, Debug)]
pub struct Pop {
    /// Its name.
    pub ticket: PopTicket,
    /// What it addresses.
    pub target: PopTarget,
    /// Consumer group; the queue-mode group when the client named none.
    pub group: String,
    /// Most messages over all claims, at least 1; the default where it is left open.
    pub batch: u32,
    /// Most partitions to claim, at least 1; 1 for a pinned pop and where it is left open.
    pub partitions: u32,
    /// What of the two the client leaves open.
    pub open: Open,
    /// Only the newest message of each partition is wanted. The group's stored policy decides; this one is stored if
    /// the pop registers the group.
    pub conflation: bool,
    /// Commit at delivery, no lease.
    pub auto_ack: bool,
    /// Park for at most so long, in microseconds; 0 answers at once.
    pub wait_us: u64,
    /// Lease length that overrides the queue's, in seconds, at least 1.
    pub lease_seconds: Option<u32>,
    /// Where a new group begins.
    pub start: StartRequest,
    /// Why the requested start is invalid. Such a pop is rejected unless its group is registered.
    pub start_error: Option<Arc<str>>,
    /// What the worker has registered. Such a pop creates neither its queue nor its group.
    pub registration: Option<Arc<Registration>>,
    /// The queues that a pop by namespace or task may match. `None` allows all.
    pub scope: Option<QueueScope>,
    /// Bounds the claims when they are made, which for a long poll is long after the request.
    pub memory: Option<Arc<dyn ResponseMemory>>,
    /// Set if the client is a worker library.
    pub hints: Option<Hints>,
    /// The state that the copies of this pop share with its connection.
    pub presence: Arc<Presence>,
    /// How often the broker looked for rows of it; 0.
    pub looks: u32,
}

impl Pop {
    /// A pop of one message that does not wait. A new group starts at the first message.
    #[must_use]
    pub fn new(ticket: PopTicket, target: PopTarget, group: String) -> Pop {
        Pop {
            ticket,
            target,
            group,
            batch: 1,
            partitions: 1,
            open: Open::default(),
            conflation: false,
            auto_ack: false,
            wait_us: 0,
            lease_seconds: None,
            start: StartRequest::All,
            start_error: None,
            registration: None,
            scope: None,
            memory: None,
            hints: None,
            presence: Arc::default(),
            looks: 0,
        }
    }

    /// Returns `Hints::probe` the first time, if it asks for a probe.
    pub(crate) fn take_probe(&self) -> Option<u8> {
        let percent = self.hints?.probe;
        (percent > 0 && !self.presence.has_probed.swap(true, Ordering::Relaxed)).then_some(percent)
    }

    /// Lowers the messages and bytes of the pop to what its response has memory for.
    pub(crate) fn clamp(&self, messages: u32, bytes: u64) -> (u32, u64) {
        self.memory.as_ref().map_or((messages, bytes), |memory| {
            (messages.min(memory.messages()), bytes.min(memory.message_bytes()))
        })
    }
}

/// What a pop leaves to the broker of how much it takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Open {
    /// How many messages.
    pub batch: bool,
    /// From how many partitions.
    pub partitions: bool,
    /// What is open is chosen by what the group does, not by the defaults.
    pub autopilot: bool,
}

/// What changes while a pop waits. The broker copies a pop when it parks it, and the copies share this with the
/// connection.
#[derive(Debug, Default)]
pub struct Presence {
    has_left: AtomicBool,
    has_probed: AtomicBool,
}

/// What a worker library adds to a pop.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hints {
    /// Where in the ready list to claim, in percent from its front.
    pub probe: u8,
}

/// The memory from which responses are made.
pub trait ResponseMemory: std::fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// The bytes that a response can get now.
    fn free_bytes(&self) -> u64;

    /// Maximum stored bytes of the messages in one response. They are read and then copied, and acks need memory too.
    fn message_bytes(&self) -> u64 {
        self.free_bytes() / 4
    }

    /// Maximum messages in one response, so that the batch of their acks fits in a quarter of the free memory.
    fn messages(&self) -> u32 {
        u32::try_from(self.message_bytes() / 2048).unwrap_or(u32::MAX).max(1)
    }
}

impl Presence {
    /// The client left: nothing may be claimed for it any more.
    pub fn leave(&self) {
        self.has_left.store(true, Ordering::Release);
    }

    /// Whether it left.
    #[must_use]
    pub fn left(&self) -> bool {
        self.has_left.load(Ordering::Acquire)
    }
}

/// Part of a claim: some messages of one run.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The run they are in.
    pub run: RunHeader,
    /// The run's messages, all of them, for `RunHeader::messages`.
    pub source: Source,
    /// First offset that belongs to the claim.
    pub first: Offset,
    /// Last offset that belongs to the claim.
    pub last: Offset,
    /// Where the run is to be had inflated, and left so for others, if it is packed and read in small parts.
    pub inflated: Option<InflatedPlace>,
}

/// A packed run, once somebody inflated it.
pub type InflatedPlace = Arc<OnceLock<Inflated>>;

/// A span of one partition handed to one client.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The partition.
    pub partition: PartitionId,
    /// Its name.
    pub partition_name: SmolStr,
    /// Which delivery of the first message this is, from 1.
    pub attempt: u32,
    /// The messages, in offset order. Freeing an allocation of the storage thread elsewhere costs that thread a cache miss.
    pub pieces: SmallVec<[Piece; 1]>,
    /// The contract of its group: then the messages are entered into the ledger before they are delivered.
    pub contract: Option<Contracted>,
}

/// Answer to a pop. No claims: nothing was to be had.
#[derive(Clone, Debug, Default)]
pub struct PopReply {
    /// The lease over every claim; none when empty or committed at delivery.
    pub lease: Option<LeaseId>,
    /// What was claimed.
    pub claims: Vec<Claim>,
    /// What there is to say about newest messages.
    pub conflation: Conflation,
    /// What was chosen, where the pop left something open.
    pub autopilot: Option<Autopilot>,
    /// The pop had to wait for it.
    pub waited: bool,
    /// For a pop with hints: whether the claimed partition may have killed its earlier workers.
    pub suspicion: Suspicion,
    /// For a pop with hints: the group has a rate limit.
    pub limited: bool,
}

/// How strongly a message is suspected of crashing its worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Suspicion {
    /// Its last delivery did not end in an expiry.
    #[default]
    None,
    /// Its lease has expired. That is usually a restart, so the worker separates it from other work only briefly.
    Expired,
    /// Its lease has expired twice, or it has one delivery left. The worker runs nothing beside it.
    Strong,
}

impl PopReply {
    /// Whether all that was claimed is entered into the ledger before a client gets it. This reply comes before
    /// the claims are durable then.
    #[must_use]
    pub fn is_to_be_admitted(&self) -> bool {
        !self.claims.is_empty() && self.claims.iter().all(|claim| claim.contract.is_some())
    }

    /// When the newest contract of its groups was given, for `Admit::contracted`.
    #[must_use]
    pub fn contracted(&self) -> WallTime {
        let contracts = self.claims.iter().filter_map(|claim| claim.contract.as_ref());
        contracts.map(|contract| contract.changed).max().unwrap_or_default()
    }
}

/// Whether a pop was about newest messages only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conflation {
    /// Every group that the pop claims for gets the newest message of a partition only.
    pub applied: bool,
    /// A group's stored policy is not what the pop asked for. The stored one was applied.
    pub conflict: bool,
}

impl Conflation {
    /// Whether the answer has to say anything about it.
    #[must_use]
    pub fn is_said(self) -> bool {
        self.applied || self.conflict
    }
}

/// How much the broker let a pop take that left this open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// Most partitions.
    pub partitions: u32,
    /// Most messages.
    pub batch: u32,
    /// Pause between two polls that find nothing, in milliseconds.
    pub wait_ms: u32,
}
