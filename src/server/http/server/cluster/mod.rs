//! Serves clients on a cluster node. A request runs on the local broker if this node is the leader, and is forwarded to
//! the leader otherwise. While there is no leader, it waits.
//!
//! `Gateway` holds the current target of requests. `clients` serves the client port and forwards through `upstream`,
//! and `peers` executes forwarded requests. A *term* is one period in which this node is the leader.
//!
//! Invariants:
//! - A request uses the `App` of one term from start to end.
//! - A request is sent again only if it was certainly not executed.
//! - A forwarded request is never forwarded again.
//! - The node that the client connected to checks the framing and the browser rules; the leader authenticates and
//!   audits.

mod clients;
mod dials;
mod peers;
mod term;
mod upstream;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use comb_cluster::peers::{Cluster, PeerTls};
use comb_cluster::replication::{NodeId, Profile};
use hyper::StatusCode;
use hyper::header::HeaderName;
use tokio::sync::watch;

pub(crate) use self::clients::serve_clients;
pub(crate) use self::peers::Peers;
pub(crate) use self::term::Term;
use self::upstream::Upstream;
use crate::http::App;

/// The header that carries the client's address in a forwarded request. It is trusted only on the peer port.
static CLIENT: HeaderName = HeaderName::from_static("comb-client");
/// The header with which a stopping node asks the leader to end long polls. It is trusted only on the peer port.
static END_POLLS: HeaderName = HeaderName::from_static("comb-end-polls");
/// The status of the response to a forwarded request that was not executed. `ApiError::not_leader` has the same status.
const NOT_EXECUTED: StatusCode = StatusCode::MISDIRECTED_REQUEST;

/// Where requests are executed: nowhere while the leader is unknown, on this node, or on another node.
#[derive(Clone)]
enum RequestTarget {
    Unknown,
    Local(Arc<Term>),
    Remote(Arc<Upstream>),
}

/// The state that all connections of a cluster node share. A connection can outlast a change of leader, so it reads
/// this state again for each request.
pub(crate) struct Gateway {
    cluster: Arc<Cluster>,
    tls: Arc<PeerTls>,
    /// The current application state. It is replaced when the data directory is reopened, and has a broker only while
    /// this node is the leader.
    app: ArcSwap<App>,
    target: watch::Sender<RequestTarget>,
    /// Whether the node is shutting down and has stopped accepting clients.
    is_draining: AtomicBool,
    /// Whether another member requires tokens while this node does not.
    lacks_tokens: AtomicBool,
    /// Whether another member requires client certificates while this node does not.
    lacks_certificates: AtomicBool,
}

impl Gateway {
    pub(crate) fn new(cluster: Arc<Cluster>, tls: Arc<PeerTls>, app: Arc<App>) -> Arc<Gateway> {
        Arc::new(Gateway {
            cluster,
            tls,
            app: ArcSwap::new(app),
            target: watch::Sender::new(RequestTarget::Unknown),
            is_draining: AtomicBool::new(false),
            lacks_tokens: AtomicBool::new(false),
            lacks_certificates: AtomicBool::new(false),
        })
    }

    pub(crate) fn app(&self) -> Arc<App> {
        self.app.load_full()
    }

    pub(crate) fn set_app(&self, app: Arc<App>) {
        self.app.store(app);
    }

    /// Records the security settings, by name, that another member has enabled and this node has not.
    pub(crate) fn set_weaknesses(&self, names: &[String]) {
        let lacks = |setting| names.iter().any(|name| name == setting);
        self.lacks_tokens.store(lacks(Profile::TOKENS), Ordering::Relaxed);
        self.lacks_certificates.store(lacks(Profile::CLIENT_CERTIFICATES), Ordering::Relaxed);
    }

    /// Passes requests to the local broker from now on.
    pub(crate) fn lead(&self, term: Arc<Term>) {
        self.aim(RequestTarget::Local(term));
    }

    /// Forwards requests to `leader` from now on. With `None`, requests wait for a leader.
    pub(crate) fn follow(&self, leader: Option<(NodeId, Arc<str>)>) {
        let is_unchanged = match (&*self.target.borrow(), &leader) {
            (RequestTarget::Remote(upstream), Some((_, address))) => upstream.address == *address,
            (RequestTarget::Unknown, None) => true,
            _ => false,
        };
        if !is_unchanged {
            let upstream = leader.map(|(_, address)| Upstream::new(address, Arc::clone(&self.tls)));
            self.aim(upstream.map_or(RequestTarget::Unknown, RequestTarget::Remote));
        }
    }

    fn aim(&self, target: RequestTarget) {
        match self.target.send_replace(target) {
            RequestTarget::Unknown => {}
            RequestTarget::Local(term) => term.close(),
            RequestTarget::Remote(upstream) => upstream.retire(),
        }
    }

    /// Ends the long polls of this node's clients. The leader ends all its long polls for that, including those of
    /// other nodes.
    async fn end_polls(&self) {
        let target = self.target.borrow().clone();
        match target {
            RequestTarget::Unknown => {}
            RequestTarget::Local(term) => term.end_polls().await,
            RequestTarget::Remote(upstream) => upstream.end_polls().await,
        }
    }
}
