//! A node without threads, on a simulated disk. The caller decides which part runs when, and moves the clock.

use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use comb_broker::kv;
use comb_broker::protocol::BrokerError;
use comb_broker::runtime::start::BrokerSettings;
use comb_broker::runtime::{Handle, RequireFormat, Status};
use comb_storage::engine::start::Workers;
use comb_storage::engine::{Layout, Suspect};
use comb_storage::io::sim::{SimDisk, SimFs, SimRing};
use comb_storage::io::{Clock, Fs, IdSource, Waker};
use comb_storage::types::Seq;

use super::agreement::Profile;
use super::api::{ClusterStatus, Event, Exit, NodeSettings, Packet};
use super::consensus::{Consensus, SharedStatus};
use super::log::{Place, RaftLog};
use super::messages::{Context, Input, Order, Outlet, Outlets, Request};
use super::node::Node;
use super::repair::{Mender, MenderInput};
use super::replica::{Platform, Replica};
use super::snapshot::Donor;
use super::wire::{Body, Envelope, Fetch, Payload};

struct Simulated {
    disk: SimDisk,
    workers: Option<(Workers<SimFs>, Waker)>,
}

impl Platform for Simulated {
    type Fs = SimFs;
    type Ring = SimRing;

    fn open_ring(&mut self, _: &Status) -> io::Result<SimRing> {
        // The ring's waits move a clock of their own, so that no node moves the time of the others.
        Ok(self.disk.ring(Clock::manual(0, 0).1))
    }

    fn attach(&mut self, workers: Workers<SimFs>, waker: &Waker) -> io::Result<()> {
        self.workers = Some((workers, waker.clone()));
        Ok(())
    }

    fn detach(&mut self) {
        self.workers = None;
    }
}

fn outlet<T: Send + 'static>(sender: mpsc::Sender<T>) -> Outlet<T> {
    Arc::new(move |item| drop(sender.send(item)))
}

fn queue<T: Send + 'static>() -> (Outlet<T>, mpsc::Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (outlet(sender), receiver)
}

/// One process of a cluster node. Dropping it is a crash of the process.
pub struct SimNode {
    consensus: Consensus<SimFs>,
    replica: Replica<Simulated>,
    donor: Donor<SimFs>,
    mender: Mender<SimFs>,
    repairs: mpsc::Receiver<MenderInput>,
    handle: Node,
    inputs: mpsc::Receiver<Input>,
    orders: mpsc::Receiver<Order>,
    requests: mpsc::Receiver<Request>,
    packets: mpsc::Receiver<Packet>,
    events: mpsc::Receiver<Event>,
}

impl Deref for SimNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.handle
    }
}

impl SimNode {
    /// Like `replication::init`.
    ///
    /// # Errors
    /// The directory cannot be recovered, or already belongs to a cluster.
    pub fn init(disk: &SimDisk, ids: IdSource, address: &str, settings: &BrokerSettings) -> io::Result<()> {
        let place = Place::new(disk.fs(), Layout::new(&settings.data), ids, u64::MAX);
        super::init::init_at(place, address, &settings.engine).map(drop)
    }

    /// Opens the Raft log. The data directory is opened by later steps.
    ///
    /// # Errors
    /// The node does not start.
    pub fn start(
        disk: &SimDisk,
        clock: &Clock,
        ids: IdSource,
        node: &NodeSettings,
        mut settings: BrokerSettings,
    ) -> Result<SimNode, Exit> {
        let ((network, packets), (events_outlet, events)) = (queue(), queue());
        let ((replica, orders), (donor, requests), (mender, repairs)) = (queue(), queue(), queue());
        let (sender, inputs) = mpsc::channel();
        let consensus = outlet(sender.clone());
        let outlets = Outlets { network, events: events_outlet, consensus, replica, donor, mender };
        let cx =
            Context::new(disk.fs(), Layout::new(&settings.data), clock.clone(), ids, outlets.clone(), node);
        let status = SharedStatus::default();
        let handle = Node::new(sender, outlets, Arc::clone(&status));
        let consensus = Consensus::open(cx.clone(), node, &settings.engine, status, Default::default())?;
        let (donor, mender) = (Donor::new(cx.clone()), Mender::new(cx.clone()));
        let platform = Simulated { disk: disk.clone(), workers: None };
        settings.engine.compression = comb_storage::engine::Compression::Eager;
        let replica = Replica::new(platform, cx, node, settings);
        Ok(SimNode {
            consensus,
            replica,
            donor,
            mender,
            handle,
            inputs,
            orders,
            requests,
            repairs,
            packets,
            events,
        })
    }

    /// One turn of the Raft thread. Returns how the node ended, once it has.
    pub fn step_consensus(&mut self) -> Option<Exit> {
        self.inputs.try_iter().for_each(|input| self.consensus.handle(self.handle.dequeued(input)));
        self.consensus.step()
    }

    /// One turn of the storage thread, in which the next disk operation may complete.
    pub fn step_storage(&mut self) {
        self.replica.wait();
        self.orders.try_iter().for_each(|order| self.replica.handle(order));
        self.replica.work();
    }

    /// One job of the repair, snapshot, lookup or maintenance thread. Returns whether there was one.
    pub fn step_background(&mut self) -> bool {
        self.donor.expire();
        self.repairs.try_iter().for_each(|input| self.mender.handle(input));
        if self.mender.work() {
            return true;
        }
        if let Ok(request) = self.requests.try_recv() {
            self.donor.serve(&request);
            return true;
        }
        let Some((workers, waker)) = &mut self.replica.platform.workers else { return false };
        // The engine may be gone.
        if let Ok(ask) = workers.asks.try_recv() {
            workers.lookups.work(ask).into_iter().for_each(|answer| drop(workers.looked_up.send(answer)));
        } else if let Ok(job) = workers.jobs.try_recv() {
            drop(workers.outcomes.send(workers.maintenance.work(job)));
        } else {
            return false;
        }
        waker.wake();
        true
    }

    /// One step of the compression thread. Returns whether it had work.
    pub fn step_compression(&mut self) -> bool {
        self.replica.platform.workers.as_mut().is_some_and(|(workers, waker)| workers.compressor.step(waker))
    }

    /// The next packet that the node has sent.
    #[must_use]
    pub fn take_packet(&self) -> Option<Packet> {
        self.packets.try_recv().ok()
    }

    /// The next event.
    #[must_use]
    pub fn take_event(&self) -> Option<Event> {
        self.events.try_recv().ok()
    }
}

/// The settings of a simulated node.
#[must_use]
pub fn node_settings(address: String, retained_bytes: u64) -> NodeSettings {
    NodeSettings {
        address,
        heartbeat_ms: 250,
        election_ms: 1000,
        retained_bytes,
        profile: Profile::default(),
        archive: None,
    }
}

/// Makes the Raft log of a stopped member state an older format version, as the releases before 0.5.0 leave it.
///
/// # Errors
/// The directory has no Raft log, or it cannot be read or written.
pub fn lower_format(fs: impl Fs, data: &Path, ids: IdSource, version: u16) -> io::Result<()> {
    let log = RaftLog::open(Place::new(fs, Layout::new(data), ids, u64::MAX)).map_err(io::Error::other)?;
    log.ok_or(io::ErrorKind::NotFound)?.lower_format(version)
}

/// Gives a node settings with or without authentication.
pub fn set_authentication(node: &mut NodeSettings, is_enabled: bool) {
    node.profile = Profile::with_authentication(is_enabled);
}

/// Gives a node an archive that holds this copy of one segment.
pub fn set_archived_segment(node: &mut NodeSettings, number: u64, copy: Bytes) {
    node.archive = Some(Arc::new(move |_, segment, range| {
        Ok(if segment.0 == number { copy.slice(range.start as usize..) } else { Bytes::new() })
    }));
}

/// Reports a corrupt file of an open directory, as the scrub does.
pub fn report_corruption(status: &Status, path: &Path) {
    status.suspects.note(Suspect::of(path));
}

/// Writes a key if there is a TTL, and otherwise reads it. Returns whether it exists; `None` if the request failed.
pub async fn access_key(handle: Handle, name: &str, ttl_seconds: Option<u64>) -> Option<bool> {
    let action = match ttl_seconds {
        Some(_) => kv::Action::Put { value: b"1".into(), ttl_seconds, expect: None },
        None => kv::Action::Get,
    };
    let batch = kv::Batch(vec![kv::Op { key: kv::Key::new("sim", name), action, required: false }]);
    Some(!handle.run(batch).await.ok()?.ok()?.first()?.rows().is_empty())
}

/// Asks for a made-up feature that needs this format version.
///
/// # Errors
/// The cluster has not committed that version, or the request fails.
pub async fn require_format(handle: Handle, version: u16) -> Result<(), BrokerError> {
    handle.run(RequireFormat(version)).await
}

/// The codes of the problems that make it unsafe to stop a node.
#[must_use]
pub fn critical_problems(status: &ClusterStatus) -> Vec<&'static str> {
    status.problems.iter().filter(|problem| problem.forbids_stop).map(|problem| problem.code.name()).collect()
}

/// The causes and remedies of a node's problems.
#[must_use]
pub fn problem_messages(status: &ClusterStatus) -> Vec<String> {
    status.problems.iter().map(|problem| problem.message()).collect()
}

/// The snapshots that a process has begun to receive, and the bytes of those and of repairs.
#[must_use]
pub fn fetched(status: &ClusterStatus) -> (u64, u64) {
    (status.snapshots_started, status.fetched_bytes)
}

/// The format version that a node must read to use a packet; `None` if the packet is malformed.
#[must_use]
pub fn required_format(packet: Bytes) -> Option<u16> {
    Some(Envelope::from_packet(packet).ok()?.from.format)
}

/// The packet with `record` appended to each group in it, as a leader that knows more kinds would send it.
#[must_use]
pub fn with_record(packet: Bytes, record: &[u8]) -> Bytes {
    let Ok(mut envelope) = Envelope::from_packet(packet.clone()) else { return packet };
    if let Body::Raft(message) = &mut envelope.body {
        for entry in &mut message.entries {
            if let Payload::Commit(commit) = &mut entry.payload {
                (commit.deltas, commit.records) =
                    ([&*commit.deltas, record].concat().into(), commit.records + 1);
            }
        }
    }
    envelope.into_packet("".into(), super::Channel::Bulk).parts.concat().into()
}

/// What a packet contains, for tests that drop or count particular ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outline {
    /// The term of a Raft message.
    pub term: Option<u64>,
    /// Whether it grants a vote.
    pub grants_vote: bool,
    /// The term, the seq and a hash of each group in it.
    pub groups: Vec<(u64, Seq, u64)>,
    /// Whether it carries a snapshot's file list or data.
    pub is_image: bool,
    /// Whether it asks for a snapshot's file list.
    pub asks_for_list: bool,
}

/// Describes a packet; `None` if it is malformed.
#[must_use]
pub fn outline(packet: Bytes) -> Option<Outline> {
    Some(match Envelope::from_packet(packet).ok()?.body {
        Body::Raft(message) => {
            let groups = message.entries.iter().filter_map(|entry| match &entry.payload {
                Payload::Commit(commit) => {
                    let hash = xxhash_rust::xxh3::xxh3_64(&commit.deltas);
                    Some((
                        entry.term,
                        commit.mark.seq,
                        xxhash_rust::xxh3::xxh3_64_with_seed(&commit.messages, hash),
                    ))
                }
                _ => None,
            });
            Outline {
                term: Some(message.term),
                grants_vote: message.grants_vote(),
                groups: groups.collect(),
                ..Outline::default()
            }
        }
        Body::Fetch { request: Fetch::List { .. }, .. } => {
            Outline { asks_for_list: true, ..Outline::default() }
        }
        body => Outline { is_image: matches!(body, Body::Image { .. }), ..Outline::default() },
    })
}
