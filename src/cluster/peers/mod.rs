//! The network side of a cluster node: mutual TLS between the nodes, and the transport of replication packets.
//!
//! The peer port carries packets and forwarded HTTP requests; ALPN tells them apart. Packets travel on a thread of their
//! own, so that busy HTTP workers never delay a heartbeat.
//!
//! Must not: interpret packets or requests.

mod accepted;
mod inbound;
mod outbound;
pub mod socket;
pub(crate) mod tls;

pub use self::accepted::Socket;
pub use self::inbound::ForwardConnection;
pub use self::tls::{PeerTls, Protocol};

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use comb_storage::meters::Number;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};

use self::outbound::Links;
use crate::replication::{Node, Packet};

/// What requests know of the node.
pub struct Cluster {
    pub node: Node,
    /// This node's peer address.
    pub address: String,
    pub meters: Arc<ClusterMeters>,
    is_stopping: AtomicBool,
}

impl Cluster {
    pub fn new(node: Node, address: String, meters: Arc<ClusterMeters>) -> Cluster {
        Cluster { node, address, meters, is_stopping: AtomicBool::new(false) }
    }

    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    /// Whether the process was asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }
}

/// Counters for the life of the process. Those in `Meters` start again when the data directory is reopened.
#[derive(Debug, Default)]
pub struct ClusterMeters {
    pub leader_changes: Number,
    /// Forwarded requests that the leader responded to.
    pub forwarded: Number,
    /// Forwarded requests whose response was lost.
    pub forwarded_unknown: Number,
    pub no_leader: Number,
    pub sent_bytes: Number,
    pub received_bytes: Number,
    pub dropped_packets: Number,
    pub tls_errors: Number,
}

/// The `peers` thread. It ends when this is dropped.
pub struct Network {
    runtime: Handle,
    tls: Arc<PeerTls>,
    meters: Arc<ClusterMeters>,
    _stop: oneshot::Sender<()>,
}

impl Network {
    pub fn start(tls: Arc<PeerTls>, meters: Arc<ClusterMeters>) -> io::Result<Network> {
        let runtime = Builder::new_current_thread().thread_name("peers-dns").enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        comb_storage::io::spawn("peers", move || {
            comb_storage::io::prefer_short_slices();
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Network { runtime: handle, tls, meters, _stop: stop })
    }

    /// A function that queues a packet, or drops it. It never blocks.
    pub fn sender(&self) -> impl Fn(Packet) + Send + Sync + use<> {
        let links =
            Arc::new(Links::new(self.runtime.clone(), Arc::clone(&self.tls), Arc::clone(&self.meters)));
        move |packet| links.send(packet)
    }

    /// Passes the packets that arrive at `listener` to `receive`, and returns the connections that carry requests.
    pub fn listen(
        &self,
        listener: std::net::TcpListener,
        receive: impl Fn(Bytes) + Send + Sync + 'static,
    ) -> io::Result<mpsc::Receiver<ForwardConnection>> {
        let _entered = self.runtime.enter();
        inbound::start(listener, Arc::clone(&self.tls), Arc::clone(&self.meters), Box::new(receive))
    }
}
