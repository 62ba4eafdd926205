//! The messages between the parts of one node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::api::{Change, ChangeError, Channel, Event, Exit, NodeId, Packet};
use super::membership::{Geometry, Member};
use super::wire::{Body, Envelope, Fetch, Image, Sender};
use crate::broker::runtime::status::Status;
use crate::engine::replicated::{Commit, Mark};
use crate::types::Seq;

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
}

impl Outlets {
    pub(super) fn send(&self, from: &Sender, to: NodeId, address: &Arc<str>, channel: Channel, body: Body) {
        (self.network)(Envelope { from: from.clone(), to, body }.into_packet(Arc::clone(address), channel));
    }
}

/// For `Consensus`.
pub(super) enum Input {
    Packet(Bytes),
    Change(Change, Done),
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
    Unusable(Option<String>),
    /// A group that the leader of this term decided.
    Propose(u64, Commit),
    /// Bytes received and expected.
    Fetching(u64, u64),
    Exit(Exit),
}

/// For the replica. It ignores an order that is meant for a state that it has left.
pub(super) enum Order {
    /// Recovers the directory, which is written in this format version.
    Open(Geometry, u16),
    /// The cluster has committed this format version. The order precedes every group that needs it.
    Upgrade(u16),
    /// Replaces the data directory with an image that includes `seq`, from one of these nodes.
    Fetch {
        me: Sender,
        donors: Vec<Member>,
        seq: Seq,
        is_corrupt: bool,
    },
    Image {
        session: u64,
        response: Image,
    },
    /// The next committed group, and the term of its entry.
    Apply(Commit, u64),
    /// Every committed group was sent; the last one ends at the mark.
    Lead(u64, Mark),
    /// The groups of this leadership are committed up to here.
    Committed(Seq),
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

/// The data directory between one recovery and the next.
#[derive(Debug)]
pub(super) struct OpenData {
    pub(super) status: Arc<Status>,
    is_closed: AtomicBool,
}

impl OpenData {
    pub(super) fn new(status: Arc<Status>) -> Arc<OpenData> {
        Arc::new(OpenData { status, is_closed: AtomicBool::new(false) })
    }

    /// The last seq that is durable in the data directory.
    pub(super) fn durable(&self) -> Seq {
        Seq(self.status.positions().1)
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// After this, pins no longer protect files.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }
}
