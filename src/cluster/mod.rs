//! The network side of a cluster node: mutual TLS between the nodes, and the transport of replication packets.
//!
//! The peer port carries packets and forwarded HTTP requests; ALPN tells them apart. Packets travel on a thread of their
//! own, so that busy HTTP workers never delay a heartbeat.
//!
//! Must not: interpret packets or requests.

mod inbound;
mod outbound;
pub(crate) mod socket;
pub(crate) mod tls;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::inbound::ForwardConnection;
use self::outbound::Links;
use self::tls::PeerTls;
use crate::meters::Number;
use crate::replication::{Node, Packet};

/// What requests know of the node.
pub(crate) struct Cluster {
    pub(crate) node: Node,
    /// This node's peer address.
    pub(crate) address: String,
    pub(crate) meters: Arc<ClusterMeters>,
    is_stopping: AtomicBool,
}

impl Cluster {
    pub(crate) fn new(node: Node, address: String, meters: Arc<ClusterMeters>) -> Cluster {
        Cluster { node, address, meters, is_stopping: AtomicBool::new(false) }
    }

    pub(crate) fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    /// Whether the process was asked to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }
}

/// Counters for the life of the process. Those in `Meters` start again when the data directory is reopened.
#[derive(Debug, Default)]
pub(crate) struct ClusterMeters {
    pub(crate) leader_changes: Number,
    /// Forwarded requests that the leader responded to.
    pub(crate) forwarded: Number,
    /// Forwarded requests whose response was lost.
    pub(crate) forwarded_unknown: Number,
    pub(crate) no_leader: Number,
    pub(crate) sent_bytes: Number,
    pub(crate) received_bytes: Number,
    pub(crate) dropped_packets: Number,
    pub(crate) tls_errors: Number,
}

/// The `peers` thread. It ends when this is dropped.
pub(crate) struct Network {
    runtime: Handle,
    tls: Arc<PeerTls>,
    meters: Arc<ClusterMeters>,
    _stop: oneshot::Sender<()>,
}

impl Network {
    pub(crate) fn start(tls: Arc<PeerTls>, meters: Arc<ClusterMeters>) -> io::Result<Network> {
        let runtime = Builder::new_current_thread().thread_name("peers-dns").enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        crate::io::spawn("peers", move || {
            crate::io::schedule::prefer_short_slices();
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Network { runtime: handle, tls, meters, _stop: stop })
    }

    /// A function that queues a packet, or drops it. It never blocks.
    pub(crate) fn sender(&self) -> impl Fn(Packet) + Send + Sync + use<> {
        let links =
            Arc::new(Links::new(self.runtime.clone(), Arc::clone(&self.tls), Arc::clone(&self.meters)));
        move |packet| links.send(packet)
    }

    /// Passes the packets that arrive at `listener` to `receive`, and returns the connections that carry requests.
    pub(crate) fn listen(
        &self,
        listener: std::net::TcpListener,
        receive: impl Fn(Bytes) + Send + Sync + 'static,
    ) -> io::Result<mpsc::Receiver<ForwardConnection>> {
        let _entered = self.runtime.enter();
        inbound::start(listener, Arc::clone(&self.tls), Arc::clone(&self.meters), Box::new(receive))
    }
}
