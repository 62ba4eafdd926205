//! The part of a node that owns the data directory. It runs on the storage thread and carries out orders.

use std::io;
use std::sync::Arc;

use comb_broker::query::LiveSegment;
use comb_broker::runtime::start::{BrokerSettings, Seams, StartError};
use comb_broker::runtime::{Closing, Ended, Follower, Leader, NotApplied, Status};
use comb_storage::engine::replicated::{Allowance, Mark};
use comb_storage::engine::start::Workers;
use comb_storage::engine::superblock::{self, WrittenVersion};
use comb_storage::engine::{Engine, Flaw, KnownCommits, Mend, Suspect};
use comb_storage::io::{Fs, Ring, Waker};
use comb_storage::types::{Epoch, LogTime};

use super::api::{Event, Exit, Leadership, NodeSettings};
use super::health::{LeaderTime, Wishes};
use super::init::has_data;
use super::membership::Geometry;
use super::messages::{Context, Facts, Input, OpenData, Order, Report};
use super::repair::{self, Progress, Repair};
use super::snapshot::{Fetcher, incoming};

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

    fn open_ring(&mut self, status: &Status) -> io::Result<Self::Ring>;
    /// Starts the workers of an engine. From now on, orders must call the waker.
    fn attach(&mut self, workers: Workers<Self::Fs>, waker: &Waker) -> io::Result<()>;
    /// Waits for the workers, after their engine was dropped.
    fn detach(&mut self);
}

enum State<P: Platform> {
    Idle,
    Fetching(Box<Fetcher<P::Fs>>),
    Mending(Box<Repair<P::Fs>>),
    Following { follower: Box<Follower<P::Ring>>, lead: Option<(u64, Mark, LogTime)> },
    Leading { leader: Box<Leader<P::Ring>>, term: u64, drain_until_us: Option<u64> },
    Closing { engine: Box<Closing<P::Ring>>, report: Report },
}

impl<P: Platform> State<P> {
    fn parts(&mut self) -> Option<(&comb_broker::state::State, &mut Engine<P::Ring>)> {
        match self {
            State::Following { follower, .. } => Some(follower.parts()),
            State::Leading { leader, .. } => Some(leader.parts()),
            _ => None,
        }
    }
}

pub(super) struct Replica<P: Platform> {
    pub(super) platform: P,
    cx: Context<P::Fs>,
    settings: BrokerSettings,
    state: State<P>,
    data: Option<Arc<OpenData>>,
    /// The format version of the open directory.
    version: WrittenVersion,
    /// The commits that the Raft log could apply again when the data was last opened.
    known: KnownCommits,
    /// It applies while this node leads.
    allowance: Allowance,
}

impl<P: Platform> Replica<P> {
    pub(super) fn new(
        platform: P,
        cx: Context<P::Fs>,
        node: &NodeSettings,
        mut settings: BrokerSettings,
    ) -> Replica<P> {
        settings.engine.reserve_bytes += super::log::reserve_bytes(node.retained_bytes);
        // A push is also rejected for the disks of other members.
        settings.core.data_dir.push_str(" or on other members (see `combctl cluster status`)");
        let (version, allowance) = (WrittenVersion::default(), Allowance::UNLIMITED);
        Replica {
            platform,
            cx,
            settings,
            state: State::Idle,
            data: None,
            version,
            known: KnownCommits::default(),
            allowance,
        }
    }

    /// Waits for I/O or the waker. Returns `false` at once if the caller should wait for orders instead.
    pub(super) fn wait(&mut self) -> bool {
        match &mut self.state {
            State::Idle => return false,
            State::Fetching(fetcher) => return fetcher.is_busy(),
            State::Mending(repair) => return !repair.is_waiting(),
            State::Following { follower, .. } => follower.wait(),
            State::Leading { leader, drain_until_us, .. } => leader.wait(drain_until_us.is_some()),
            State::Closing { .. } => {}
        }
        true
    }

    fn report(&self, report: Report) {
        (self.cx.outlets.consensus)(Input::Replica(report));
    }

    fn fail(&mut self, cause: String) {
        self.data.iter().for_each(|data| data.status.poison(&cause));
        self.state = State::Idle;
        self.report(Report::Exit(Exit::Failed(cause)));
    }

    pub(super) fn handle(&mut self, order: Order) {
        match (order, &mut self.state) {
            (Order::Open(geometry, format, replayable), State::Idle) => {
                self.known.replayable = replayable;
                self.version = WrittenVersion::new(format);
                let report = self.open(geometry).unwrap_or_else(|error| match error {
                    StartError::Recovery(error) if error.is_corruption() => {
                        Report::Unusable(Some(error.to_string()), Flaw::of(&error))
                    }
                    error => Report::Exit(Exit::Refused(error.to_string())),
                });
                self.report(report);
            }
            (Order::Upgrade(format), State::Following { .. } | State::Leading { .. }) => self.upgrade(format),
            (Order::Fetch { donors, seq, is_thorough }, State::Idle) => {
                self.state =
                    State::Fetching(Box::new(Fetcher::new(self.cx.clone(), donors, seq, is_thorough)));
            }
            (Order::Mend(donors, flaw), State::Idle) => {
                let Context { fs, layout, .. } = &self.cx;
                let block = superblock::read(fs, layout).ok().flatten();
                match block.and_then(|(block, _)| Mend::after_recovery(fs, layout, block.log, flaw)) {
                    Some(mend) => {
                        self.state = State::Mending(Box::new(Repair::new(self.cx.clone(), donors, mend)))
                    }
                    None => self.report(Report::Unusable(None, None)),
                }
            }
            (Order::Image { session, response }, State::Mending(repair)) => repair.receive(session, response),
            (Order::Image { session, response }, State::Fetching(fetcher)) => {
                fetcher.receive(session, response).unwrap_or_else(|error| self.end_fetch(&error));
            }
            // With fewer donors, the cluster would stop during the transfer.
            (Order::Repair(donors), State::Following { .. } | State::Leading { .. })
                if donors.members.len() >= 2
                    && self
                        .data
                        .as_ref()
                        .is_some_and(|data| data.status.suspects.contains(Suspect::Table)) =>
            {
                self.close(Report::Unusable(
                    Some("both copies of a partition table are corrupt".to_owned()),
                    None,
                ));
            }
            (Order::Repair(donors), state) => {
                if let Some(((state, engine), data)) = state.parts().zip(self.data.as_ref()) {
                    repair::begin(&self.cx, state, engine, data, donors);
                }
            }
            (Order::FindSegment(from, reply), state) => {
                let found = state
                    .parts()
                    .map(|(state, engine)| (LiveSegment::first_from(state, from), engine.staged()));
                // The scrub may have ended.
                let _ = found.map(|found| reply.send(found));
            }
            (Order::Allow(allowance), _) => self.allowance = allowance,
            (Order::Grant(wishes), State::Leading { leader, drain_until_us: None, .. }) => {
                let (_, engine) = leader.parts();
                if wishes.seal == Some(engine.active_segment()) {
                    engine.roll_soon();
                }
                if wishes.commit {
                    engine.barrier();
                }
            }
            (Order::Apply(commit, term), State::Following { follower, .. }) => {
                follower.push(commit, epoch(term))
            }
            (Order::Lead(term, mark, now), State::Following { lead, .. }) => *lead = Some((term, mark, now)),
            (Order::Committed(seq), State::Leading { leader, .. }) => leader.set_committed(seq),
            (Order::Confirmed(number), State::Leading { leader, .. }) => leader.confirm(number),
            (Order::Resign, State::Leading { drain_until_us, .. }) => {
                *drain_until_us = Some(self.cx.after(DRAIN_TIMEOUTS));
                (self.cx.outlets.events)(Event::Resigning);
            }
            (Order::Drained, State::Leading { leader, drain_until_us: Some(_), .. }) => leader.finish(),
            (Order::Resign, State::Following { .. })
            | (
                Order::Close,
                State::Fetching(_) | State::Mending(_) | State::Following { .. } | State::Leading { .. },
            ) => {
                self.close(Report::Closed);
            }
            _ => {}
        }
    }

    fn open(&mut self, geometry: Geometry) -> Result<Report, StartError> {
        let (settings, Context { fs, layout, clock, ids, .. }) = (&mut self.settings, &self.cx);
        geometry.impose(&mut settings.engine);
        let status = Arc::new(Status::default());
        (self.cx.outlets.events)(Event::Opening(Arc::clone(&status)));
        incoming::resume(fs, layout)?;
        // Recovery would create a new log.
        if !has_data(fs, layout)? {
            return Ok(Report::Unusable(None, None));
        }
        let seams = Seams {
            fs: fs.clone(),
            ring: self.platform.open_ring(&status)?,
            clock: clock.clone(),
            ids: ids.clone(),
        };
        let (follower, workers) =
            Follower::open(seams, settings, Arc::clone(&status), &self.version, &self.known)?;
        if follower.seq().next() >= self.known.replayable.start {
            incoming::discard(fs, layout)?;
        }
        self.platform.attach(workers, follower.waker())?;
        let report = Report::Opened(follower.seq(), Arc::clone(self.data.insert(OpenData::new(status))));
        self.state = State::Following { follower: Box::new(follower), lead: None };
        Ok(report)
    }

    /// Marks the open directory with a newer format version, and only then allows records of that version.
    fn upgrade(&mut self, format: u16) {
        match (self.version.raise(&self.cx.fs, &self.cx.layout, format), &mut self.state) {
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
                (self.cx.outlets.events)(Event::Deposed);
                leader.depose()
            }
            State::Closing { engine, .. } => *engine,
            State::Idle | State::Fetching(_) | State::Mending(_) => {
                self.data.take().iter().for_each(|data| data.close());
                self.platform.detach();
                return self.report(report);
            }
        };
        self.state = State::Closing { engine: Box::new(engine), report };
    }

    /// One turn, after `wait` and the orders.
    pub(super) fn work(&mut self) {
        self.advance();
        let is_serving = matches!(self.state, State::Leading { drain_until_us: None, .. });
        let term = if let State::Leading { term, .. } = self.state { Some(term) } else { None };
        if let Some(((state, engine), data)) = self.state.parts().zip(self.data.as_ref()) {
            let seal = Some(engine.active_segment())
                .filter(|active| data.status.suspects.contains(Suspect::Segment(*active)));
            let commit = engine.wants_commit() || (state.owes_checkpoint() && engine.is_checkpoint_current());
            let (wishes, live_segments) = (Wishes { commit, seal }, state.index().segment_count());
            let (time, boot_us) = engine.time_base();
            let time_base = term.map(|term| (LeaderTime { term, time }, boot_us));
            *data.facts() = Facts { space: engine.space(), live_segments, wishes, is_serving, time_base };
        }
    }

    fn end_fetch(&mut self, error: &io::Error) {
        if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return self.fail(format!("cannot store a snapshot: {error}"));
        }
        tracing::error!("the disk has no space for a snapshot: {error}; enlarge it, or delete messages");
        // The next attempt must not find an exchange half done.
        match incoming::resume(&self.cx.fs, &self.cx.layout) {
            Ok(()) => self.close(Report::NoSpace),
            Err(error) => self.fail(format!("cannot install a snapshot: {error}")),
        }
    }

    fn advance(&mut self) {
        match &mut self.state {
            State::Idle => {}
            State::Fetching(fetcher) => match fetcher.work() {
                Ok(None) => {}
                Ok(Some(report)) => self.close(report),
                Err(error) => self.end_fetch(&error),
            },
            State::Mending(repair) => match repair.step(None) {
                Ok(Progress::Working | Progress::Unanswered) => {}
                Ok(_) if repair.mend.has_written => self.close(Report::Closed),
                ended => self.close(Report::Unusable(ended.err().map(|error| error.to_string()), None)),
            },
            State::Following { follower, lead } => match (follower.work(), follower.failure(), *lead) {
                (_, Some(cause), _) => self.fail(cause),
                (Err(NotApplied::Unknown(seq, error)), ..) => self.close(Report::Exit(Exit::Refused(format!(
                    "the cluster committed a record at seq {seq} that this build does not know ({error}); start the \
                     build that the other members run, nothing was changed"
                )))),
                (Err(NotApplied::Contradiction(error)), ..) => {
                    self.close(Report::Unusable(Some(format!("a committed entry cannot be applied to this node's state: {error}")), None));
                }
                (Ok(()), None, Some((term, mark, now))) if follower.reach(mark) => self.lead(term, mark, now),
                (Ok(()), ..) => {}
            },
            State::Leading { leader, term, drain_until_us } => {
                if drain_until_us.is_some_and(|until_us| until_us <= self.cx.clock.boot_us()) {
                    leader.finish();
                }
                leader.parts().1.set_allowance(self.allowance);
                let (term, (proposals, ended)) = (*term, leader.work());
                if let Some(number) = leader.request_confirmation() {
                    self.report(Report::Confirm { term, number });
                }
                proposals.into_iter().for_each(|commit| self.report(Report::Propose(term, commit)));
                let Some(ended) = ended else { return };
                (self.cx.outlets.events)(Event::Deposed);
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

    fn lead(&mut self, term: u64, mark: Mark, now: LogTime) {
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
        match follower.lead(mark, now, epoch(term), &self.settings) {
            Ok((leader, handle)) => {
                self.state = State::Leading { leader: Box::new(leader), term, drain_until_us: None };
                let status = Arc::clone(&data.status);
                (self.cx.outlets.events)(Event::Leading(Leadership { term, status, handle }));
            }
            Err(error) => self.report(Report::Exit(Exit::Refused(error.to_string()))),
        }
    }
}
