//! The faults. Those up to `Wipe` disable the leader, and leave a majority that can elect another. `storage` has the rest.

use clap::ValueEnum;
use rustix::process::Signal;

use crate::cluster::{Cluster, PEER_PORT};
use crate::network::{self, Filter};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL, and a restart.
    Kill,
    /// SIGSTOP, and SIGCONT.
    Pause,
    /// All packets to and from the peers are dropped.
    Isolate,
    /// All packets from the peers are dropped, which also stalls the node's own TCP connections.
    DropIncoming,
    /// The peers' connections to the node are blocked; its own connections work.
    BlockInbound,
    /// The node's connections to the peers are blocked; theirs work.
    BlockOutbound,
    /// SIGKILL, and a restart with an empty directory.
    Wipe,
    /// A bit is flipped in a segment on two nodes.
    FlipBits,
    /// The same in different segments, and a third node loses its disk.
    FlipBitsAndWipe,
    /// A follower's disk fills up.
    FullFollower,
    /// The leader's disk fills up.
    FullLeader,
    /// A follower loses its disk, and copies the data during heavy writes.
    RejoinUnderLoad,
}

impl Fault {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().unwrap().get_name().to_owned()
    }

    /// `survivors` are the nodes that have no fault.
    pub(crate) fn inject(self, cluster: &mut Cluster, node: usize, survivors: &[usize]) {
        let (to_port, from_port) = (format!("tcp dport {PEER_PORT}"), format!("tcp sport {PEER_PORT}"));
        let (incoming, outgoing) = match self {
            Fault::Kill | Fault::Wipe => return cluster.kill(node),
            Fault::Pause => return cluster.signal(node, Signal::STOP),
            Fault::Isolate => (Some(""), Some("")),
            Fault::DropIncoming => (Some(""), None),
            Fault::BlockInbound => (Some(to_port.as_str()), Some(from_port.as_str())),
            Fault::BlockOutbound => (Some(from_port.as_str()), Some(to_port.as_str())),
            _ => unreachable!("{self:?} is a fault of the storage"),
        };
        network::block(node, survivors, Filter { incoming, outgoing });
    }

    pub(crate) fn repair(self, cluster: &mut Cluster, node: usize) {
        match self {
            Fault::Kill => cluster.start(node),
            Fault::Wipe => {
                cluster.wipe(node);
                cluster.start(node);
            }
            Fault::Pause => cluster.signal(node, Signal::CONT),
            _ => network::unblock(node),
        }
    }
}
