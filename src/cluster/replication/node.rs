//! Runs the parts of a node on threads.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use comb_broker::query::LiveSegment;
use comb_broker::runtime::Status;
use comb_broker::runtime::start::{BrokerSettings, open_ring};
use comb_storage::engine::Layout;
use comb_storage::engine::start::Workers;
use comb_storage::io::{
    AnyRing, Backend, Clock, DurableEndWriter, IdSource, LockGuard, OsFs, Waker, create_data_dir, spawn,
};
use comb_storage::types::{FileNumber, Seq};

use super::agreement::Profile;
use super::api::{Change, ChangeError, ClusterStatus, Event, Exit, NodeSettings, Packet};
use super::consensus::{Consensus, SharedStatus};
use super::messages::{Context, Input, Order, Outlets, Request};
use super::repair::{Mender, MenderInput};
use super::replica::{Platform, Replica};
use super::snapshot::Donor;

/// Size of the waiting packets above which further ones are dropped.
const INBOX_BYTES: u64 = 128 << 20;

/// What a waiting packet takes besides its bytes.
const PACKET_OVERHEAD_BYTES: usize = 256;

/// Maximum inputs between two steps.
const INPUTS_PER_STEP: usize = 256;

/// Maximum requests that wait for the donor or the mender. Dropped ones are repeated.
const DONOR_REQUESTS: usize = 256;

/// How often a thread that only waits for messages looks at its timeouts.
const IDLE_WAIT: Duration = Duration::from_millis(100);

/// A running cluster node.
#[derive(Clone)]
pub struct Node {
    inputs: mpsc::Sender<Input>,
    inbox_bytes: Arc<AtomicUsize>,
    outlets: Outlets,
    status: SharedStatus,
}

impl Node {
    /// `inputs` is the channel behind `outlets.consensus`.
    pub(super) fn new(inputs: mpsc::Sender<Input>, outlets: Outlets, status: SharedStatus) -> Node {
        Node { inputs, inbox_bytes: Arc::default(), outlets, status }
    }

    /// Starts the node's threads and returns at once, with a function that waits for the node's end. The callbacks are
    /// called on those threads and must not block.
    ///
    /// # Errors
    /// The data directory cannot be created or is in use, or no thread can be started.
    pub fn start(
        node: NodeSettings,
        settings: BrokerSettings,
        send: Box<dyn Fn(Packet) + Send + Sync>,
        events: Box<dyn Fn(Event) + Send + Sync>,
    ) -> io::Result<(Node, Box<dyn FnOnce() -> Exit + Send>)> {
        Layout::new(&settings.data).check_location()?;
        create_data_dir(&settings.data)?;
        let lock = Arc::new(LockGuard::acquire(&settings.data)?);
        comb_storage::io::reservation::reserve(&settings.data)?;
        let (fs, layout, clock) =
            (OsFs::for_serving(&settings.data)?, Layout::new(&settings.data), Clock::system());
        let ids = IdSource::system(clock.clone());
        let (inputs, inputs_receiver) = mpsc::channel();
        let (orders, orders_receiver) = mpsc::channel();
        let (requests, requests_receiver) = mpsc::sync_channel(DONOR_REQUESTS);
        let (repairs, repairs_receiver) = mpsc::sync_channel(DONOR_REQUESTS);
        let waker: Arc<ArcSwapOption<Waker>> = Arc::default();
        let (to_consensus, engine_waker) = (inputs.clone(), Arc::clone(&waker));
        // Sending fails only after the node has ended.
        let outlets = Outlets {
            network: send.into(),
            events: events.into(),
            consensus: Arc::new(move |input| drop(to_consensus.send(input))),
            replica: Arc::new(move |order| {
                drop(orders.send(order));
                engine_waker.load().iter().for_each(|waker| waker.wake());
            }),
            donor: Arc::new(move |request| drop(requests.try_send(request))),
            mender: Arc::new(move |input| drop(repairs.try_send(input))),
        };
        let handle = Node::new(inputs, outlets.clone(), SharedStatus::default());
        // The other threads end with the consensus thread, which holds the only strong reference.
        let alive = Arc::new(());

        let cx = Context::new(fs.clone(), layout, clock, ids, outlets, &node);
        let (mender, watch) = (Mender::new(cx.clone()), Arc::downgrade(&alive));
        spawn("repair", move || run_mender(mender, &repairs_receiver, || watch.strong_count() > 0))?;

        let donor = Donor::new(cx.clone());
        let watch = Arc::downgrade(&alive);
        spawn("snapshots", move || run_donor(donor, &requests_receiver, || watch.strong_count() > 0))?;

        let engine = settings.engine.clone();
        let platform = Threads { fs, backend: settings.backend, waker, join_workers: None };
        let (watch, storage_lock) = (Arc::downgrade(&alive), Arc::clone(&lock));
        let (storage_cx, storage_node) = (cx.clone(), node.clone());
        spawn("storage", move || {
            let _lock = storage_lock;
            comb_storage::io::prefer_short_slices();
            run_replica(
                Replica::new(platform, storage_cx, &storage_node, settings),
                &orders_receiver,
                || watch.strong_count() > 0,
            );
        })?;

        let own = handle.clone();
        let thread = spawn("raft", move || {
            let _held = (lock, alive);
            comb_storage::io::prefer_short_slices();
            let writer = DurableEndWriter::open(cx.layout.root());
            match Consensus::open(cx, &node, &engine, own.status.clone(), writer) {
                Ok(consensus) => run_consensus(consensus, &inputs_receiver, &own),
                Err(exit) => exit,
            }
        })?;
        let join =
            move || thread.join().unwrap_or_else(|_| Exit::Failed("the Raft thread panicked".to_owned()));
        Ok((handle, Box::new(join)))
    }

    /// Takes a packet from an authenticated peer. It is dropped if too many are waiting.
    pub fn receive(&self, packet: Bytes) {
        if (self.inbox_bytes.load(Ordering::Relaxed) as u64) < comb_broker::memory::buffer_bytes(INBOX_BYTES)
        {
            self.inbox_bytes.fetch_add(packet.len() + PACKET_OVERHEAD_BYTES, Ordering::Relaxed);
            (self.outlets.consensus)(Input::Packet(packet));
        }
    }

    /// Removes an input that has left the channel from the size of the waiting packets.
    pub(super) fn dequeued(&self, input: Input) -> Input {
        if let Input::Packet(packet) = &input {
            self.inbox_bytes.fetch_sub(packet.len() + PACKET_OVERHEAD_BYTES, Ordering::Relaxed);
        }
        input
    }

    /// This node's view of the cluster.
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        self.status.lock().clone()
    }

    /// Requests a change. `done` is dropped without a call if the node ends first.
    pub fn change(&self, change: Change, done: Box<dyn FnOnce(Result<(), ChangeError>) + Send>) {
        if let Err(mpsc::SendError(Input::Change(_, done))) = self.inputs.send(Input::Change(change, done)) {
            done(Err(ChangeError::NotLeader));
        }
    }

    /// Replaces the settings that are compared with the other members'.
    pub fn set_profile(&self, profile: Profile) {
        (self.outlets.consensus)(Input::Profile(profile));
    }

    /// The first segment in use from this one on, and the seq at which its runs are durable. It blocks, and returns
    /// `None` if the data directory is closed.
    pub fn find_segment(&self, from: FileNumber) -> Option<(Option<LiveSegment>, Seq)> {
        let (reply, found) = mpsc::channel();
        (self.outlets.replica)(Order::FindSegment(from, reply));
        found.recv().ok()
    }

    /// The response to `Event::Resigning`: no request is in progress.
    pub fn drained(&self) {
        (self.outlets.replica)(Order::Drained);
    }

    /// Ends the node. A leader hands over first.
    pub fn stop(&self) {
        (self.outlets.consensus)(Input::Stop);
    }
}

fn run_consensus(mut consensus: Consensus<OsFs>, inputs: &mpsc::Receiver<Input>, node: &Node) -> Exit {
    loop {
        let first = inputs.recv_timeout(consensus.timeout()).ok();
        for input in first.into_iter().chain(inputs.try_iter()).take(INPUTS_PER_STEP) {
            consensus.handle(node.dequeued(input));
        }
        if let Some(exit) = consensus.step() {
            return exit;
        }
    }
}

fn run_replica(mut replica: Replica<Threads>, orders: &mpsc::Receiver<Order>, is_alive: impl Fn() -> bool) {
    loop {
        if !replica.wait() {
            match orders.recv_timeout(IDLE_WAIT) {
                _ if !is_alive() => return,
                Ok(order) => replica.handle(order),
                Err(_) => {}
            }
        }
        orders.try_iter().for_each(|order| replica.handle(order));
        replica.work();
    }
}

fn run_donor(mut donor: Donor<OsFs>, requests: &mpsc::Receiver<Request>, is_alive: impl Fn() -> bool) {
    while is_alive() {
        if let Ok(request) = requests.recv_timeout(10 * IDLE_WAIT) {
            donor.serve(&request);
        }
        donor.expire();
    }
}

fn run_mender(mut mender: Mender<OsFs>, repairs: &mpsc::Receiver<MenderInput>, is_alive: impl Fn() -> bool) {
    while is_alive() {
        let wait = if mender.work() { Duration::from_millis(1) } else { 10 * IDLE_WAIT };
        repairs
            .recv_timeout(wait)
            .into_iter()
            .chain(repairs.try_iter())
            .for_each(|input| mender.handle(input));
    }
}

struct Threads {
    fs: OsFs,
    backend: Backend,
    waker: Arc<ArcSwapOption<Waker>>,
    join_workers: Option<Box<dyn FnOnce() + Send>>,
}

impl Platform for Threads {
    type Fs = OsFs;
    type Ring = AnyRing;

    fn open_ring(&mut self, status: &Status) -> io::Result<AnyRing> {
        open_ring(&self.fs, self.backend, status)
    }

    fn attach(&mut self, workers: Workers<OsFs>, waker: &Waker) -> io::Result<()> {
        self.waker.store(Some(Arc::new(waker.clone())));
        self.join_workers = Some(Box::new(workers.spawn(waker)?));
        Ok(())
    }

    fn detach(&mut self) {
        self.waker.store(None);
        self.join_workers.take().into_iter().for_each(|join| join());
    }
}
