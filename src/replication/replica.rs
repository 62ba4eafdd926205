//! The part of a node that owns the data directory. It runs on the storage thread and carries out orders.

use std::io;
use std::sync::Arc;

use super::api::{Event, Exit, Leadership, NodeSettings};
use super::init::has_data;
use super::membership::Geometry;
use super::messages::{Input, OpenData, Order, Outlets, Report};
use super::snapshot::Fetcher;
use crate::broker::runtime::member::{Closing, Follower, Leader, NotApplied};
use crate::broker::runtime::start::{BrokerOptions, BrokerSettings, Seams, StartError, Workers};
use crate::broker::runtime::status::Status;
use crate::broker::runtime::storage::Ended;
use crate::engine::Layout;
use crate::engine::replicated::Mark;
use crate::engine::superblock::WrittenVersion;
use crate::io::{Clock, Fs, IdSource, Ring, Waker};
use crate::types::Epoch;

/// Election timeouts for which a resigning leader waits for the daemon.
const DRAIN_TIMEOUTS: u64 = 5;

/// The epoch of a term. It prefixes fences and lease ids. Epochs of different leaders are never consecutive, because
/// consecutive ones let the broker compare their boot clocks.
fn epoch(term: u64) -> Epoch {
    Epoch(2 * term)
}

/// Threads, or the simulator.
pub(super) trait Platform {
    type Fs: Fs;
    type Ring: Ring<File = <Self::Fs as Fs>::File>;

    fn fs(&self) -> Self::Fs;
    fn open_ring(&mut self, status: &Status) -> io::Result<Self::Ring>;
    /// Starts the workers of an engine. From now on, orders must call the waker.
    fn attach(&mut self, workers: Workers<Self::Fs>, waker: &Waker) -> io::Result<()>;
    /// Waits for the workers, after their engine was dropped.
    fn detach(&mut self);
}

/// The settings of a replica.
pub(super) struct Setup {
    settings: BrokerSettings,
    options: BrokerOptions,
    election_ms: u64,
    clock: Clock,
    ids: IdSource,
}

impl Setup {
    pub(super) fn new(
        node: &NodeSettings,
        mut settings: BrokerSettings,
        options: BrokerOptions,
        clock: Clock,
        ids: IdSource,
    ) -> Setup {
        settings.engine.reserve_bytes += super::log::reserve_bytes(node.retained_bytes);
        Setup { settings, options, election_ms: node.election_ms, clock, ids }
    }
}

enum State<P: Platform> {
    Idle,
    Fetching(Box<Fetcher<P::Fs>>),
    Following { follower: Box<Follower<P::Ring>>, lead: Option<(u64, Mark)> },
    Leading { leader: Box<Leader<P::Ring>>, term: u64, drain_until_us: Option<u64> },
    Closing { engine: Box<Closing<P::Ring>>, report: Report },
}

pub(super) struct Replica<P: Platform> {
    pub(super) platform: P,
    setup: Setup,
    outlets: Outlets,
    state: State<P>,
    data: Option<Arc<OpenData>>,
    /// The format version of the open directory.
    version: WrittenVersion,
}

impl<P: Platform> Replica<P> {
    pub(super) fn new(platform: P, setup: Setup, outlets: Outlets) -> Replica<P> {
        Replica {
            platform,
            setup,
            outlets,
            state: State::Idle,
            data: None,
            version: WrittenVersion::default(),
        }
    }

    /// Waits for I/O or the waker. Returns `false` at once if there is no engine; the caller then waits for orders.
    pub(super) fn wait(&mut self) -> bool {
        match &mut self.state {
            State::Idle | State::Fetching(_) => return false,
            State::Following { follower, .. } => follower.wait(),
            State::Leading { leader, drain_until_us, .. } => leader.wait(drain_until_us.is_some()),
            State::Closing { .. } => {}
        }
        true
    }

    fn report(&self, report: Report) {
        (self.outlets.consensus)(Input::Replica(report));
    }

    fn fail(&mut self, cause: String) {
        self.data.iter().for_each(|data| data.status.poison(&cause));
        self.state = State::Idle;
        self.report(Report::Exit(Exit::Failed(cause)));
    }

    pub(super) fn handle(&mut self, order: Order) {
        match (order, &mut self.state) {
            (Order::Open(geometry, format), State::Idle) => {
                self.version = WrittenVersion::new(format);
                let report = self.open(geometry).unwrap_or_else(|error| match error {
                    StartError::Recovery(error) if error.is_corruption() => {
                        Report::Unusable(Some(error.to_string()))
                    }
                    error => Report::Exit(Exit::Refused(error.to_string())),
                });
                self.report(report);
            }
            (Order::Upgrade(format), State::Following { .. } | State::Leading { .. }) => self.upgrade(format),
            (Order::Fetch { me, donors, seq, is_corrupt }, State::Idle) => {
                let Setup { settings, election_ms, clock, ids, .. } = &self.setup;
                let (fs, layout, outlets) =
                    (self.platform.fs(), Layout::new(&settings.data), self.outlets.clone());
                let sources = (clock.clone(), ids.clone());
                match Fetcher::new(fs, layout, sources, outlets, *election_ms, me, (donors, seq), is_corrupt)
                {
                    Ok(fetcher) => self.state = State::Fetching(Box::new(fetcher)),
                    Err(error) => self.fail(error.to_string()),
                }
            }
            (Order::Image { session, response }, State::Fetching(fetcher)) => {
                match fetcher.receive(session, response) {
                    Ok(false) => {}
                    Ok(true) => self.close(Report::Closed),
                    Err(error) => self.fail(format!("cannot store a snapshot: {error}")),
                }
            }
            (Order::Apply(commit, term), State::Following { follower, .. }) => {
                follower.push(commit, epoch(term))
            }
            (Order::Lead(term, mark), State::Following { lead, .. }) => *lead = Some((term, mark)),
            (Order::Committed(seq), State::Leading { leader, .. }) => leader.set_committed(seq),
            (Order::Resign, State::Leading { drain_until_us, .. }) => {
                *drain_until_us =
                    Some(self.setup.clock.boot_us() + DRAIN_TIMEOUTS * self.setup.election_ms * 1000);
                (self.outlets.events)(Event::Resigning);
            }
            (Order::Drained, State::Leading { leader, drain_until_us: Some(_), .. }) => leader.finish(),
            (Order::Resign, State::Following { .. })
            | (Order::Close, State::Fetching(_) | State::Following { .. } | State::Leading { .. }) => {
                self.close(Report::Closed);
            }
            _ => {}
        }
    }

    fn open(&mut self, geometry: Geometry) -> Result<Report, StartError> {
        let Setup { settings, options, clock, ids, .. } = &mut self.setup;
        geometry.impose(&mut settings.engine);
        let status = Arc::new(Status::default());
        (self.outlets.events)(Event::Opening(Arc::clone(&status)));
        let fs = self.platform.fs();
        // Recovery would create a new log.
        if !has_data(&fs, &Layout::new(&settings.data))? {
            return Ok(Report::Unusable(None));
        }
        let seams =
            Seams { fs, ring: self.platform.open_ring(&status)?, clock: clock.clone(), ids: ids.clone() };
        let (follower, workers) =
            Follower::open(seams, settings, options, Arc::clone(&status), &self.version)?;
        self.platform.attach(workers, follower.waker())?;
        let report = Report::Opened(follower.seq(), Arc::clone(self.data.insert(OpenData::new(status))));
        self.state = State::Following { follower: Box::new(follower), lead: None };
        Ok(report)
    }

    /// Marks the open directory with a newer format version, and only then allows records of that version.
    fn upgrade(&mut self, format: u16) {
        let layout = Layout::new(&self.setup.settings.data);
        match (self.version.raise(&self.platform.fs(), &layout, format), &mut self.state) {
            (Err(error), _) => self.fail(format!("superblock: {error}")),
            (Ok(()), State::Following { follower, .. }) => follower.allow_format(format),
            (Ok(()), State::Leading { leader, .. }) => leader.allow_format(format),
            (Ok(()), _) => {}
        }
    }

    /// Leaves the current state, and sends `report` when nothing writes to the directory any more.
    fn close(&mut self, report: Report) {
        let engine = match std::mem::replace(&mut self.state, State::Idle) {
            State::Following { follower, .. } => follower.close(matches!(report, Report::Closed)),
            State::Leading { leader, .. } => {
                (self.outlets.events)(Event::Deposed);
                leader.depose()
            }
            State::Closing { engine, .. } => *engine,
            State::Idle | State::Fetching(_) => {
                self.data.take().iter().for_each(|data| data.close());
                self.platform.detach();
                return self.report(report);
            }
        };
        self.state = State::Closing { engine: Box::new(engine), report };
    }

    /// One turn, after `wait` and the orders.
    pub(super) fn work(&mut self) {
        match &mut self.state {
            State::Idle => {}
            State::Fetching(fetcher) => fetcher.retry(),
            State::Following { follower, lead } => match (follower.work(), follower.failure(), *lead) {
                (_, Some(cause), _) => self.fail(cause),
                (Err(NotApplied::Unknown(seq, error)), ..) => self.close(Report::Exit(Exit::Refused(format!(
                    "the cluster committed a record at seq {seq} that this build does not know ({error}); start the \
                     build that the other members run, nothing was changed"
                )))),
                (Err(NotApplied::Contradiction(error)), ..) => {
                    self.close(Report::Unusable(Some(format!("a committed group does not apply: {error}"))));
                }
                (Ok(()), None, Some((term, mark))) if follower.reach(mark) => self.lead(term, mark),
                (Ok(()), ..) => {}
            },
            State::Leading { leader, term, drain_until_us } => {
                if drain_until_us.is_some_and(|until_us| until_us <= self.setup.clock.boot_us()) {
                    leader.finish();
                }
                let (term, (proposals, ended)) = (*term, leader.work());
                proposals.into_iter().for_each(|commit| self.report(Report::Propose(term, commit)));
                let Some(ended) = ended else { return };
                (self.outlets.events)(Event::Deposed);
                self.state = State::Idle;
                match ended {
                    Ended::Cleanly => self.close(Report::Closed),
                    Ended::Poisoned(cause) => self.fail(cause),
                }
            }
            State::Closing { engine, report } => match engine.step() {
                Ok(false) => {}
                Ok(true) => {
                    let report = std::mem::replace(report, Report::Closed);
                    self.state = State::Idle;
                    self.close(report);
                }
                Err(cause) => self.fail(cause),
            },
        }
    }

    fn lead(&mut self, term: u64, mark: Mark) {
        let (State::Following { follower, .. }, Some(data)) =
            (std::mem::replace(&mut self.state, State::Idle), &self.data)
        else {
            unreachable!("only a follower with open data is promoted")
        };
        if follower.seq() != mark.seq {
            let (data, log) = (follower.seq(), mark.seq);
            return self.fail(format!(
                "the data directory ends at seq {data} and the Raft log at seq {log}; they must be copied and restored together"
            ));
        }
        match follower.lead(mark, epoch(term), &self.setup.settings, &self.setup.options) {
            Ok((leader, handle, answers)) => {
                self.state = State::Leading { leader: Box::new(leader), term, drain_until_us: None };
                let status = Arc::clone(&data.status);
                (self.outlets.events)(Event::Leading(Leadership { term, status, handle, answers }));
            }
            Err(error) => self.report(Report::Exit(Exit::Refused(error.to_string()))),
        }
    }
}
