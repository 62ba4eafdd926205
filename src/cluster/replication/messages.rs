//! The messages between the parts of one node.

use std::io;
use std::ops::Range;
use std::sync::{Arc, MutexGuard, mpsc};

use bytes::Bytes;
use comb_broker::query::LiveSegment;
use comb_broker::runtime::Status;
use comb_storage::engine::replicated::{Allowance, Commit, Mark, Space};
use comb_storage::engine::{Flaw, Layout};
use comb_storage::io::{Clock, IdSource};
use comb_storage::meters::Number;
use comb_storage::sync::Mutex;
use comb_storage::types::{FileNumber, LogTime, Seq};

use super::agreement::Profile;
use super::api::{ArchivedSegments, Change, ChangeError, Channel, Event, Exit, NodeId, NodeSettings, Packet};
use super::health::{LeaderTime, Wishes};
use super::membership::{Geometry, Member};
use super::repair::MenderInput;
use super::wire::{Body, Envelope, Fetch, Image, Sender};

/// Delivers a message without blocking.
pub(super) type Outlet<T> = Arc<dyn Fn(T) + Send + Sync>;

pub(super) type Done = Box<dyn FnOnce(Result<(), ChangeError>) + Send>;

/// Where the parts of a node send their messages.
#[derive(Clone)]
pub(super) struct Outlets {
    pub(super) network: Outlet<Packet>,
    pub(super) events: Outlet<Event>,
    pub(super) consensus: Outlet<Input>,
    pub(super) replica: Outlet<Order>,
    pub(super) donor: Outlet<Request>,
    pub(super) mender: Outlet<MenderInput>,
}

impl Outlets {
    pub(super) fn send(&self, from: &Sender, to: NodeId, address: &Arc<str>, channel: Channel, body: Body) {
        (self.network)(Envelope { from: from.clone(), to, body }.into_packet(Arc::clone(address), channel));
    }
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) repaired_files: Number,
    pub(super) fetched_bytes: Number,
    pub(super) snapshots_started: Number,
}

/// What every part of a node works with.
#[derive(Clone)]
pub(super) struct Context<F> {
    pub(super) fs: F,
    pub(super) layout: Layout,
    pub(super) clock: Clock,
    pub(super) ids: IdSource,
    pub(super) outlets: Outlets,
    pub(super) counters: Arc<Counters>,
    pub(super) election_us: u64,
    pub(super) archive: Option<ArchivedSegments>,
}

impl<F> Context<F> {
    pub(super) fn new(
        fs: F,
        layout: Layout,
        clock: Clock,
        ids: IdSource,
        outlets: Outlets,
        node: &NodeSettings,
    ) -> Self {
        let (election_us, archive) = (node.election_ms * 1000, node.archive.clone());
        Context { fs, layout, clock, ids, outlets, counters: Arc::default(), election_us, archive }
    }

    /// The boot time after this many election timeouts.
    pub(super) fn after(&self, timeouts: u64) -> u64 {
        self.clock.boot_us() + timeouts * self.election_us
    }
}

/// The members that this node may ask for data.
pub(super) struct Donors {
    pub(super) me: Sender,
    pub(super) members: Vec<Member>,
}

/// For `Consensus`.
pub(super) enum Input {
    Packet(Bytes),
    Change(Change, Done),
    Profile(Profile),
    Stop,
    Replica(Report),
}

/// From the replica.
pub(super) enum Report {
    /// It follows, and its data ends at this seq.
    Opened(Seq, Arc<OpenData>),
    /// It is idle again after `Opened` or `Order::Fetch`.
    Closed,
    /// It is idle, and the data directory is corrupt for this reason; `None` if there is no data.
    Unusable(Option<String>, Option<Flaw>),
    /// It is idle, because a snapshot does not fit on the disk.
    NoSpace,
    /// It is idle, because the donor's history contradicts the local data.
    Diverged,
    /// A group that the leader of this term decided.
    Propose(u64, Commit),
    /// The leader of this term asks a majority to confirm that it still leads.
    Confirm {
        term: u64,
        number: u64,
    },
    /// Bytes received and expected.
    Fetching(u64, u64),
    Exit(Exit),
}

/// For the replica. It ignores an order that is meant for a state that it has left.
pub(super) enum Order {
    /// Recovers the directory, which is written in this format version. The Raft log has the commits in the range.
    Open(Geometry, u16, Range<Seq>),
    /// The cluster has committed this format version. The order precedes every group that needs it.
    Upgrade(u16),
    /// Replaces the data directory with an image that includes `seq`. If `is_thorough`, no segment is kept unread.
    Fetch {
        donors: Donors,
        seq: Seq,
        is_thorough: bool,
    },
    /// Repairs the segment that stopped recovery.
    Mend(Donors, Flaw),
    /// Repairs the suspects of the open directory.
    Repair(Donors),
    /// Limits a leader to what a majority can store.
    Allow(Allowance),
    Grant(Wishes),
    /// Asks for the first segment in use from this one on, and for the seq at which its runs are durable.
    FindSegment(FileNumber, mpsc::Sender<(Option<LiveSegment>, Seq)>),
    Image {
        session: u64,
        response: Image,
    },
    /// The next committed group, and the term of its entry.
    Apply(Commit, u64),
    /// Every committed group was sent; the last one ends at the mark. Log time resumes from the given one.
    Lead(u64, Mark, LogTime),
    /// The groups of this leadership are committed up to here.
    Committed(Seq),
    /// The response to the `Report::Confirm` with this number.
    Confirmed(u64),
    /// Ends the leadership once the requests in progress are done.
    Resign,
    /// The daemon has no request in progress.
    Drained,
    Close,
}

/// For the donor.
pub(super) struct Request {
    pub(super) me: Sender,
    pub(super) from: Sender,
    pub(super) session: u64,
    pub(super) request: Fetch,
    pub(super) data: Option<Arc<OpenData>>,
}

/// What the storage thread tells the Raft thread after each step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) space: Space,
    pub(super) live_segments: u64,
    pub(super) wishes: Wishes,
    pub(super) is_serving: bool,
    /// While it leads: its log time at a reading of the boot clock, in microseconds.
    pub(super) time_base: Option<(LeaderTime, u64)>,
}

/// The data directory between one recovery and the next.
#[derive(Debug)]
pub(super) struct OpenData {
    pub(super) status: Arc<Status>,
    facts: Mutex<Facts>,
    is_closed: Mutex<bool>,
}

impl OpenData {
    pub(super) fn new(status: Arc<Status>) -> Arc<OpenData> {
        Arc::new(OpenData { status, facts: Mutex::default(), is_closed: Mutex::default() })
    }

    /// The last seq that is durable in the data directory.
    pub(super) fn durable(&self) -> Seq {
        self.status.pins().unwritten().written_of(Seq(self.status.positions().1))
    }

    pub(super) fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock()
    }

    /// Runs `change` while no file is removed, and before the next recovery.
    pub(super) fn change_files<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.is_closed.lock();
        if *is_closed {
            return Err(io::Error::other("the data directory was closed"));
        }
        self.status.pins().without_removal(change)
    }

    pub(super) fn close(&self) {
        *self.is_closed.lock() = true;
    }

    /// After this, pins no longer protect files.
    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.lock()
    }
}
