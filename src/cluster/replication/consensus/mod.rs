//! The part of a node that runs Raft. It has its own thread, so that recovery and long steps of the storage thread
//! delay neither heartbeats nor votes.

mod changes;
mod completeness;
mod data;
mod divergence;
mod early_vote;
mod leadership;
mod library;
mod outdated;
mod peers;
mod power_cut;
mod reports;
mod status;
mod upgrade;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_storage::engine::replicated::Space;
use comb_storage::engine::{EngineSettings, Flaw, may_have_lost_power};
use comb_storage::io::{Clock, DurableEndWriter, Fs};

use self::changes::Changes;
use self::completeness::Completeness;
use self::data::{Data, Intent};
use self::early_vote::EarlyVote;
use self::leadership::{Caretaking, Handover, successor};
use self::library::{Raft, Timing};
use self::peers::Peers;
use self::power_cut::PowerCut;
pub(super) use self::status::SharedStatus;
use self::upgrade::Formats;
use super::agreement::Profile;
use super::api::{Change, ChangeError, Channel, Event, Exit, NodeId, NodeSettings};
use super::health::{Activity, LeaderTime};
use super::init::open_log;
use super::log::{LogError, Place, RaftLog};
use super::membership::{Geometry, Members};
use super::messages::{Context, Counters, Done, Donors, Input, Order, Outlets, Report, Request};
use super::repair::MenderInput;
use super::wire::{Body, Envelope, PING, Payload, RaftMessage, Sender};

const TICKS_PER_HEARTBEAT: u64 = 5;

/// Election timeouts between warnings about the same kind of packet.
const WARNING_TIMEOUTS: u64 = 30;

/// The state that is lost with the Raft log.
struct Identity<F: Fs> {
    raft: Raft<F>,
    /// While this node leads: the term, and the tick from which it must have heard from a majority.
    tenure: Option<(u64, u64)>,
    is_removed: bool,
    /// The members as of the last step.
    known: Members,
    /// The nodes whose history differs from this one's.
    diverged: BTreeSet<NodeId>,
    leader_time: LeaderTime,
    completeness: Completeness,
    power_cut: Option<PowerCut>,
}

impl<F: Fs> Identity<F> {
    fn new(log: RaftLog<F>, timing: Timing) -> Identity<F> {
        let raft = Raft::new(log, timing);
        Identity {
            known: raft.members().clone(),
            completeness: Completeness::of(&raft),
            raft,
            power_cut: None,
            tenure: None,
            is_removed: false,
            diverged: BTreeSet::new(),
            leader_time: LeaderTime::default(),
        }
    }
}

pub(super) struct Consensus<F: Fs> {
    me: Identity<F>,
    address: Arc<str>,
    outlets: Outlets,
    status: SharedStatus,
    data: Data,
    peers: Peers,
    changes: Changes,
    formats: Formats,
    early_vote: EarlyVote,
    handover: Option<Handover>,
    clock: Clock,
    timing: Timing,
    tick_us: u64,
    next_tick_us: u64,
    /// The last index at the previous heartbeat.
    quiet_index: u64,
    /// The cluster's commit index at the last two multiples of the election timeout, the older one first.
    earlier_commits: [u64; 2],
    next_warning: u64,
    caretaking: Caretaking,
    /// This node's settings, also encoded, and those because of which it must not lead.
    profile: (Profile, Bytes),
    weaknesses: Vec<Arc<str>>,
    /// The space that the engine keeps free.
    reserve_bytes: u64,
    /// What the last report was based on. A change is reported at once.
    reported: (Activity, Space),
    counters: Arc<Counters>,
    is_stopping: bool,
    /// A sign that the Raft log lost entries.
    loss: Option<String>,
    exit: Option<Exit>,
}

impl<F: Fs> Consensus<F> {
    pub(super) fn open(
        cx: Context<F>,
        settings: &NodeSettings,
        engine: &EngineSettings,
        status: SharedStatus,
        durable_end: DurableEndWriter,
    ) -> Result<Consensus<F>, Exit> {
        let Context { fs, layout, clock, ids, outlets, counters, .. } = cx;
        let was_cut = may_have_lost_power(&fs, &layout);
        let early_vote = EarlyVote::read(&fs, &layout);
        let place = Place { fs, layout, ids, retained_bytes: settings.retained_bytes, durable_end };
        let log = open_log(place, &settings.address, Geometry::of(engine))?;
        let tick_us = (settings.heartbeat_ms * 1000 / TICKS_PER_HEARTBEAT).max(1);
        let election = (settings.election_ms * 1000 / tick_us).max(2 * TICKS_PER_HEARTBEAT);
        let timing = Timing { heartbeat: TICKS_PER_HEARTBEAT, election };
        let mut me = Identity::new(log, timing);
        if was_cut {
            me.power_cut =
                PowerCut::begin(&me.raft, election).map_err(|error| Exit::Failed(error.to_string()))?;
        }
        Ok(Consensus {
            me,
            address: settings.address.as_str().into(),
            data: Data::new(Arc::clone(&outlets.replica), election),
            outlets,
            status,
            peers: Peers::new(election),
            changes: Changes::default(),
            formats: Formats { newest: comb_storage::format::newest_version(), due: None },
            early_vote,
            handover: None,
            timing,
            tick_us,
            next_tick_us: clock.boot_us(),
            clock,
            quiet_index: 0,
            earlier_commits: [0; 2],
            next_warning: 0,
            caretaking: Caretaking::default(),
            profile: (settings.profile.clone(), settings.profile.encode()),
            weaknesses: Vec::new(),
            reserve_bytes: engine.reserve_bytes + super::log::reserve_bytes(settings.retained_bytes),
            reported: Default::default(),
            counters,
            is_stopping: false,
            loss: None,
            exit: None,
        })
    }

    /// How long to wait for input before the next `step`.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_micros(self.next_tick_us.saturating_sub(self.clock.boot_us()))
    }

    /// Takes one input. Nothing is written or sent to Raft peers before the next `step`.
    pub(super) fn handle(&mut self, input: Input) {
        match input {
            Input::Packet(packet) => self.receive(packet),
            Input::Change(change, done) => self.request(&change, done),
            Input::Profile(profile) => {
                self.profile = (profile.clone(), profile.encode());
                self.compare_settings();
            }
            Input::Stop => self.is_stopping = true,
            Input::Replica(Report::Opened(seq, data)) => {
                self.compare_data(Some(seq));
                self.data.opened(seq, data);
            }
            Input::Replica(Report::Closed) => self.data.closed(),
            Input::Replica(Report::Fetching(done, all)) => self.data.fetched(done, all),
            Input::Replica(Report::Exit(exit)) => self.exit = Some(exit),
            Input::Replica(Report::Unusable(reason, flaw)) => self.replace_data(reason, flaw),
            Input::Replica(Report::NoSpace) => self.data.out_of_space(),
            Input::Replica(Report::Diverged) => {
                self.data.diverged();
                self.me.known.0.clone().iter().for_each(|member| self.note_divergence(member.id));
            }
            Input::Replica(Report::Confirm { term, number }) => self.me.raft.confirm_leadership(term, number),
            Input::Replica(Report::Propose(term, commit)) => {
                let raft = &mut self.me.raft;
                let fits = raft.log_mut().promise((commit.deltas.len() + commit.messages.len()) as u64);
                if !fits {
                    tracing::error!(
                        term,
                        "the disk has no space for the Raft log, so this node cannot lead; free some"
                    );
                }
                // Every later group of this broker depends on a dropped one.
                if !(fits && raft.propose(term, Payload::Commit(commit)))
                    && raft.is_leader()
                    && raft.term() == term
                {
                    raft.step_down();
                }
            }
        }
    }

    /// Does everything that the inputs and the time require. Returns how the node ended, once it has.
    pub(super) fn step(&mut self) -> Option<Exit> {
        let advanced = match self.loss.take() {
            Some(problem) => {
                Err(LogError::Corrupt { path: self.me.raft.log().place().layout.raft_dir(), problem })
            }
            None => self.advance(),
        };
        let survived = match advanced {
            Err(error @ LogError::Corrupt { .. }) => self.start_over(&error).map_err(LogError::Io),
            other => other,
        };
        match survived {
            Ok(()) => {}
            Err(error @ LogError::Newer { .. }) => self.exit = Some(Exit::Refused(error.to_string())),
            Err(error) => self.exit = Some(Exit::Failed(error.to_string())),
        }
        if self.exit.is_none() && self.is_stopping && self.handover.is_none() && self.data.is_at_rest() {
            if let Err(error) = self.me.raft.log_mut().mark_complete() {
                tracing::warn!(
                    "cannot mark the end of the Raft log, so its corruption would look like a torn write: {error}"
                );
            }
            self.exit = Some(Exit::Stopped);
        }
        if self.exit.is_some() {
            self.data.close();
        }
        self.exit.clone()
    }

    fn advance(&mut self) -> Result<(), LogError> {
        self.commit_format()?;
        if self.is_outdated() {
            self.await_members();
            return Ok(());
        }
        self.review_completeness();
        let has_ticked = self.tick();
        self.review_leadership()?;
        self.flush()?;
        self.limit_leader();
        let intent = self.intent();
        if self.data.is_closed() && intent != Intent::Close && !self.is_outvoted() {
            let members = self.others().filter(|other| !self.ignores(other.id)).cloned().collect();
            self.data.restore(&self.me.raft, Donors { me: self.sender(), members });
        }
        self.pass_on_power_cut();
        self.review_power_cut();
        self.data.steer(&self.me.raft, intent, self.me.leader_time)?;
        self.me.leader_time = self.me.leader_time.max(self.data.leader_time(self.clock.boot_us()));
        // The caller of a change reads the status as soon as the change ends.
        let has_changed = self.publish(false);
        let Identity { raft, .. } = &mut self.me;
        self.changes.settle(raft, &self.peers);
        match self.handover.take() {
            Some(handover) => self.handover = handover.advance(raft, &self.peers, self.data.is_leading()),
            None => self.changes.advance(raft, &self.peers, &self.address),
        }
        self.flush()?;
        self.announce_members();
        self.trim_log();
        let is_beat = has_ticked && self.peers.now().is_multiple_of(TICKS_PER_HEARTBEAT);
        if is_beat {
            self.beat()?;
        }
        let (activity, space) = (self.data.activity(&self.me.raft), self.data.facts().space);
        if std::mem::replace(&mut self.reported, (activity, space)) != (activity, space) || is_beat {
            let ample_bytes = reports::ample_bytes(&self.me.raft, space, self.reserve_bytes);
            self.me.raft.log_mut().review_space(ample_bytes)?;
            self.send_reports();
        }
        if self.publish(has_ticked) || has_changed {
            (self.outlets.events)(Event::Changed);
        }
        Ok(())
    }

    /// Advances Raft's clock. After a pause it catches up by one heartbeat at most, so that waiting packets count first.
    fn tick(&mut self) -> bool {
        let now_us = self.clock.boot_us();
        if now_us < self.next_tick_us {
            return false;
        }
        self.next_tick_us =
            self.next_tick_us.max(now_us.saturating_sub(TICKS_PER_HEARTBEAT * self.tick_us)) + self.tick_us;
        self.peers.tick();
        self.data.tick(&self.me.raft);
        if self.peers.now().is_multiple_of(self.timing.election) {
            self.earlier_commits = [self.earlier_commits[1], self.cluster_commit()];
        }
        self.caretaking.tick(self.me.raft.leader().is_some(), &self.peers);
        self.me.raft.tick(self.may_campaign());
        true
    }

    /// Has missing or corrupt data fetched, if there is another member.
    fn replace_data(&mut self, corruption: Option<String>, flaw: Option<Flaw>) {
        if self.me.raft.members().0.len() == 1 {
            let root = self.me.raft.log().place().layout.root().display();
            let missing = || {
                format!("{root} has a Raft log but no SUPERBLOCK; run `combctl salvage`, or restore a backup")
            };
            self.exit = Some(Exit::Refused(corruption.unwrap_or_else(missing)));
            return;
        }
        // The remedy after the cause is that of a single node.
        if let Some(cause) = corruption.as_ref().and_then(|text| text.split("; nothing was changed").next()) {
            tracing::error!(
                cause,
                "the data directory is corrupt; repairing it from another member. Check the disk"
            );
        }
        self.compare_data(None);
        self.data.unusable(flaw);
    }

    fn sender(&self) -> Sender {
        let raft = &self.me.raft;
        Sender {
            cluster: raft.log().entries.base().cluster,
            id: raft.id(),
            address: Arc::clone(&self.address),
            commit: raft.committed(),
            is_ready: self.can_lead(),
            format: self.format(),
        }
    }

    fn send(&self, to: NodeId, address: &Arc<str>, body: Body) {
        self.outlets.send(&self.sender(), to, address, Channel::Control, body);
    }

    fn flush(&mut self) -> Result<(), LogError> {
        let (sender, withheld) = (self.sender(), self.review_early_vote()?);
        let (Identity { raft, known, .. }, peers, outlets) = (&mut self.me, &self.peers, &self.outlets);
        // A member that this flush adds is not in `known` yet, but it has just identified itself or gets a heartbeat soon.
        raft.flush(self.early_vote.is_known, |to, message| {
            if withheld.contains(&to) && (message.is_append() || message.snapshot.is_some()) {
                return;
            }
            if let Some(address) = known.get(to).map(|member| &member.address).or_else(|| peers.address(to)) {
                outlets.send(&sender, to, address, message.channel(), Body::Raft(message));
            }
        })
    }

    /// Logs membership changes, and tells removed nodes.
    fn announce_members(&mut self) {
        let members = self.me.raft.members();
        if *members == self.me.known {
            return;
        }
        for member in members.0.iter().filter(|member| !self.me.known.0.contains(member)) {
            tracing::info!(id = %member.id, address = &*member.address, voter = member.is_voter, "cluster member");
        }
        for member in self.me.known.0.iter().filter(|member| members.get(member.id).is_none()) {
            tracing::info!(id = %member.id, address = &*member.address, "cluster member removed");
            self.send(member.id, &member.address, Body::Removed);
        }
        self.me.is_removed |= members.get(self.me.raft.id()).is_none();
        self.me.known = members.clone();
    }

    /// Frees the cache and the files of entries that neither the replica nor a current follower needs.
    fn trim_log(&mut self) {
        // Followers keep entries too, because the leader can change while a member fetches a snapshot.
        let needed = self.others().filter(|other| !self.ignores(other.id)).filter_map(|other| {
            let matched = self.me.raft.matched(other.id).filter(|_| self.peers.recent(other.id).is_some());
            let is_blocked =
                self.peers.health(other.id).is_some_and(|health| health.activity == Activity::Blocked);
            matched.max(self.peers.seen(other.id).map(|sender| sender.commit)).filter(|_| !is_blocked)
        });
        let replicated = needed.min().unwrap_or(u64::MAX);
        let raft = &mut self.me.raft;
        let followers = raft.members().0.iter().filter(|member| self.peers.is_ready(member.id));
        let unneeded =
            followers.filter_map(|member| raft.matched(member.id)).fold(self.data.consumed(raft), u64::min);
        // A recovery may go back to any commit that the log had when it began.
        let applied = self.data.open_data().map_or(0, |_| self.data.applied(raft));
        let log = raft.log_mut();
        log.entries.evict(unneeded);
        log.set_purgeable(applied, replicated);
    }

    /// What is done once per heartbeat.
    fn beat(&mut self) -> Result<(), LogError> {
        if let Some((address, probe)) = self.changes.probe() {
            self.send(NodeId(0), address, Body::Probe { probe });
        }
        self.review_format();
        self.review_saved();
        self.compare_settings();
        self.tend_data();
        if let Some(meters) = self.data.open_data().map(|data| &data.status.meters().erasure)
            && let round = meters.raft_wanted.get()
            && round > meters.raft_erased.get()
            && self.me.raft.log_mut().erase(round)?
        {
            meters.raft_erased.set(round);
        }
        let last_index = self.me.raft.last_index();
        if std::mem::replace(&mut self.quiet_index, last_index) == last_index
            && self.me.raft.log_mut().promise(0)
        {
            self.me.raft.persist_commit()?;
        }
        Ok(())
    }

    /// A node that may have forgotten a vote or an acknowledged entry must not take part under its old id.
    fn start_over(&mut self, error: &LogError) -> std::io::Result<()> {
        super::init::report_lost_log(error);
        self.data.close();
        let log = RaftLog::create_blank(self.me.raft.log().place().clone())?;
        self.formats.due = None;
        self.me = Identity::new(log, self.timing);
        Ok(())
    }

    fn warn(&mut self, message: impl std::fmt::Display) {
        if self.peers.now() >= self.next_warning {
            self.next_warning = self.peers.after(WARNING_TIMEOUTS);
            tracing::warn!("{message}");
        }
    }

    fn receive(&mut self, packet: Bytes) {
        let Envelope { from, to, body } = match Envelope::from_packet(packet) {
            Ok(envelope) => envelope,
            Err(error) => return self.warn(format_args!("ignoring a packet from a peer: {error}")),
        };
        let raft = &self.me.raft;
        let cluster = raft.log().entries.base().cluster;
        if to == raft.id() && (cluster == 0 || from.cluster == cluster) && !self.adopt_format(&from, &body) {
            return;
        }
        if let Some(version) = body.announced() {
            return self.peers.note_announcement(from.id, version);
        }
        if !body.is_for_any_release() && !self.works_with(&from) {
            return;
        }
        let raft = &self.me.raft;
        match body {
            Body::Probe { probe } => {
                self.send(from.id, &from.address, Body::announcement(self.formats.newest));
                self.send(from.id, &from.address, Body::Hello { probe, expected: to });
            }
            // The leader takes this address for a node that no longer exists.
            Body::Raft(message) if to != raft.id() && cluster == 0 && message.is_heartbeat() => {
                // Responding in the cluster's format version shows that this node reads it.
                let mut sender = self.sender();
                if from.format <= self.formats.newest {
                    sender.format = from.format;
                }
                let hello = Body::Hello { probe: 0, expected: to };
                self.outlets.send(&sender, from.id, &from.address, Channel::Control, hello);
            }
            Body::Hello { probe: 0, .. } if self.format() > from.format => {
                self.warn(format!(
                    "the empty node at {:?} cannot replace a member, because it does not read format version {}; \
                     upgrade that node",
                    from.address,
                    self.format()
                ));
            }
            Body::Hello { probe: PING, .. } if self.is_outdated() => self.peers.note(from),
            Body::Hello { probe, expected } if to == raft.id() => self.changes.hello(raft, &self.peers, &from, probe, expected),
            _ if cluster != 0 && from.cluster != 0 && from.cluster != cluster => self.warn(format_args!(
                "ignoring {:?}, which belongs to another cluster; run `combctl cluster init` on one node only",
                from.address
            )),
            _ if to != raft.id() => {}
            Body::Health(report) => self.receive_report(from, report),
            _ if self.ignores(from.id) => {}
            Body::Raft(message) => self.receive_raft(from, message),
            Body::Removed => self.me.is_removed = true,
            Body::Abdicated { term } if (term, Some(from.id)) == (raft.term(), raft.leader()) => self.me.raft.forget_leader(),
            Body::Fetch { session, request } => {
                let data = self.data.open_data().cloned();
                (self.outlets.donor)(Request { me: self.sender(), from, session, request, data });
            }
            Body::Image { session, response } if self.data.open_data().is_some() => {
                (self.outlets.mender)(MenderInput::Image { session, response });
            }
            Body::Image { session, response } => (self.outlets.replica)(Order::Image { session, response }),
            Body::Hello { .. } | Body::Abdicated { .. } => {}
        }
    }

    fn receive_raft(&mut self, from: Sender, mut message: RaftMessage) {
        // The report precedes the response, so that a leader knows this node's history and settings.
        if self.peers.recent(from.id).is_none() {
            self.send_report(from.id, &from.address);
        }
        if self.message_diverges(&message) {
            return self.note_divergence(from.id);
        }
        let raft = &self.me.raft;
        if message.is_heartbeat() && message.term >= raft.term() && message.commit > raft.last_index() {
            self.loss = Some(format!("entry {} was acknowledged and is missing", message.commit));
            return;
        }
        // It was a voter at its commit index, and is no member at this node's later one.
        if message.is_pre_vote() && raft.members().get(from.id).is_none() && from.commit <= raft.committed() {
            return self.send(from.id, &from.address, Body::Removed);
        }
        if message.is_handover() && !self.can_lead() {
            return;
        }
        if message.asks_for_vote() && !self.may_vote_for(from.id) {
            return self.peers.note(from);
        }
        if message.is_pre_vote() && from.is_ready && raft.is_ahead_of(&message) {
            self.caretaking.note_rejection(&self.peers);
        }
        if !(message.entries.is_empty()
            || (self.data.accepts_entries(raft) && self.me.raft.log_mut().promise(message.entry_bytes())))
        {
            message.entries.clear();
        }
        let id = from.id;
        self.peers.note(from);
        self.me.raft.receive(id, message);
    }

    fn request(&mut self, change: &Change, done: Done) {
        let (raft, peers) = (&self.me.raft, &self.peers);
        if !raft.is_leader() || self.handover.is_some() || self.is_stopping {
            return done(Err(ChangeError::NotLeader));
        }
        if self.changes.is_busy() {
            return done(Err(ChangeError::Rejected(
                "another change is in progress; repeat the request".to_owned(),
            )));
        }
        let unavailable = |who: &str| {
            ChangeError::Rejected(format!(
                "{who} is a reachable voter with current data; check `combctl cluster status`"
            ))
        };
        match change {
            Change::Add(address) => self.changes.add(raft, peers, address, done),
            Change::Remove(name) => {
                let member = changes::named(raft.members(), name);
                match member
                    .and_then(|member| changes::check_removal(raft, peers, member).map(|()| member.id))
                {
                    // A new leader has not heard from every voter yet, so the request is repeated.
                    Err(ChangeError::Rejected(_))
                        if self.me.tenure.is_none_or(|(_, from)| peers.now() < from) =>
                    {
                        done(Err(ChangeError::NotLeader));
                    }
                    Err(error) => done(Err(error)),
                    // The next leader removes this one.
                    Ok(id) if id == raft.id() => {
                        let redirect = move |result: Result<(), ChangeError>| {
                            done(result.and(Err(ChangeError::NotLeader)))
                        };
                        self.handover = Some(Handover::new(raft, None, Box::new(redirect)));
                    }
                    Ok(id) => self.changes.remove(peers, id, done),
                }
            }
            Change::Transfer(None) => match successor(raft, peers) {
                Some(_) => self.handover = Some(Handover::new(raft, None, done)),
                None => done(Err(unavailable("no other member"))),
            },
            Change::Transfer(Some(name)) => match changes::named(raft.members(), name) {
                Err(error) => done(Err(error)),
                Ok(member) if member.id == raft.id() => done(Ok(())),
                Ok(member) if member.is_voter && peers.is_ready(member.id) => {
                    self.handover = Some(Handover::new(raft, Some(member.id), done));
                }
                Ok(member) => done(Err(unavailable(&format!("{} can lead only when it", member.address)))),
            },
        }
    }
}
