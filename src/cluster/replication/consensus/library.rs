//! The only module that names types of raft-rs. It adapts the Raft log, the messages and the ready loop.

use std::cell::RefCell;

use bytes::Bytes;
use comb_storage::engine::replicated::Commit;
use comb_storage::io::Fs;
use raft::eraftpb::{self, ConfChange, ConfChangeType, ConfState, EntryType, HardState, MessageType};
use raft::{GetEntriesContext, RaftState, RawNode, SnapshotStatus, StateRole, StorageError};

use crate::replication::api::{Channel, NodeId};
use crate::replication::log::{Hard, LogError, RaftLog};
use crate::replication::membership::{Base, Members, Step};
use crate::replication::snapshot::incoming::disown;
use crate::replication::wire::{Entry, Payload, RaftMessage, Wire, fields};

/// Size of the entries in one message, unless a single one is larger.
const MESSAGE_BYTES: u64 = 1 << 20;

/// Maximum unacknowledged messages per follower.
const MESSAGES_IN_FLIGHT: usize = 32;

/// The messages that travel between nodes, by their number on the wire.
const KINDS: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgTimeoutNow,
];

impl RaftMessage {
    fn kind(&self) -> Option<MessageType> {
        KINDS.get(usize::from(self.kind)).copied()
    }

    pub(super) fn is_heartbeat(&self) -> bool {
        self.kind() == Some(MessageType::MsgHeartbeat)
    }

    pub(super) fn is_append(&self) -> bool {
        self.kind() == Some(MessageType::MsgAppend)
    }

    pub(super) fn confirms_entries(&self) -> bool {
        self.kind() == Some(MessageType::MsgAppendResponse) && !self.reject
    }

    /// About what its entries take in the Raft log.
    pub(super) fn entry_bytes(&self) -> u64 {
        let bytes = |entry: &Entry| match &entry.payload {
            Payload::Commit(commit) => commit.deltas.len() + commit.messages.len(),
            Payload::Empty | Payload::Members(_) => 0,
        };
        self.entries.iter().map(|entry| (size_of::<Entry>() + bytes(entry)) as u64).sum()
    }

    pub(super) fn is_pre_vote(&self) -> bool {
        self.kind() == Some(MessageType::MsgRequestPreVote)
    }

    pub(super) fn asks_for_vote(&self) -> bool {
        self.is_pre_vote() || self.kind() == Some(MessageType::MsgRequestVote)
    }

    #[cfg(feature = "sim")]
    pub(in crate::replication) fn grants_vote(&self) -> bool {
        self.kind() == Some(MessageType::MsgRequestVoteResponse) && !self.reject
    }

    /// Whether it tells the recipient to take over.
    pub(super) fn is_handover(&self) -> bool {
        self.kind() == Some(MessageType::MsgTimeoutNow)
    }

    /// Appends share a connection, so that they stay in order.
    pub(super) fn channel(&self) -> Channel {
        if self.is_append() { Channel::Bulk } else { Channel::Control }
    }

    fn from_library(message: eraftpb::Message) -> Option<RaftMessage> {
        let kind = KINDS.iter().position(|kind| *kind == message.get_msg_type())? as u8;
        let snapshot = message.snapshot.as_ref().map(base_of);
        let entries = message.entries.iter().map(entry_of).collect();
        let eraftpb::Message {
            term, log_term, index, commit, commit_term, reject, reject_hint, context, ..
        } = message;
        Some(RaftMessage {
            kind,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            context,
            entries,
            snapshot,
        })
    }

    fn into_library(self, from: NodeId, to: NodeId) -> Option<eraftpb::Message> {
        let msg_type = self.kind()?;
        let is_consecutive =
            self.entries.iter().zip(self.index + 1..).all(|(entry, index)| entry.index == index);
        // The library takes a message without a term for a local one.
        if self.term == 0
            || !is_consecutive
            || self.snapshot.is_some() != (msg_type == MessageType::MsgSnapshot)
        {
            return None;
        }
        let RaftMessage { term, log_term, index, commit, commit_term, reject, reject_hint, context, .. } =
            self;
        Some(eraftpb::Message {
            msg_type,
            from: from.0,
            to: to.0,
            entries: self.entries.into_iter().map(library_entry).collect(),
            snapshot: self.snapshot.as_ref().map(library_snapshot).into(),
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            context,
            ..Default::default()
        })
    }
}

/// The runs are the entry's data, so they are never copied. Everything else is its context.
fn library_entry(mut entry: Entry) -> eraftpb::Entry {
    let (entry_type, data) = match &mut entry.payload {
        Payload::Empty => (EntryType::EntryNormal, Bytes::new()),
        Payload::Commit(commit) => (EntryType::EntryNormal, std::mem::take(&mut commit.messages)),
        Payload::Members(_) => (EntryType::EntryConfChange, Bytes::new()),
    };
    let context = entry.payload.encode().into();
    eraftpb::Entry { entry_type, term: entry.term, index: entry.index, data, context, ..Default::default() }
}

fn entry_of(entry: &eraftpb::Entry) -> Entry {
    let payload = match entry.context.is_empty() {
        true => Payload::Empty,
        false => match Payload::decode(entry.context.clone()).expect("this node encoded the context") {
            Payload::Commit(commit) => Payload::Commit(Commit { messages: entry.data.clone(), ..commit }),
            other => other,
        },
    };
    Entry { index: entry.index, term: entry.term, payload }
}

fn conf_state(members: &Members) -> ConfState {
    let ids = |is_voter| {
        members.0.iter().filter(move |member| member.is_voter == is_voter).map(|member| member.id.0)
    };
    ConfState::from((ids(true), ids(false)))
}

fn conf_change(step: &Step) -> ConfChange {
    let (change_type, id) = match step {
        Step::Set(member) if member.is_voter => (ConfChangeType::AddNode, member.id),
        Step::Set(member) => (ConfChangeType::AddLearnerNode, member.id),
        Step::Remove(id) => (ConfChangeType::RemoveNode, *id),
    };
    ConfChange { change_type, node_id: id.0, ..Default::default() }
}

fn library_snapshot(base: &Base) -> eraftpb::Snapshot {
    let mut snapshot = eraftpb::Snapshot { data: base.encode().into(), ..Default::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (base.index, base.term);
    metadata.set_conf_state(conf_state(&base.members));
    snapshot
}

fn base_of(snapshot: &eraftpb::Snapshot) -> Base {
    Base::decode(snapshot.data.clone()).expect("this node encoded the snapshot")
}

struct Store<F: Fs> {
    log: RaftLog<F>,
    /// The library cannot pass on an error of a read.
    failure: RefCell<Option<LogError>>,
}

impl<F: Fs> raft::Storage for Store<F> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let Hard { term, vote, commit } = self.log.hard();
        let conf_state = conf_state(&self.log.entries.base_at(commit).members);
        Ok(RaftState { hard_state: HardState { term, vote, commit, ..Default::default() }, conf_state })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        _: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let entries = &self.log.entries;
        if low <= entries.base().index {
            return Err(StorageError::Compacted.into());
        }
        // Only entries for a follower need their contents. The library's other reads look for membership changes.
        if !context.can_async() {
            let outline = |index| eraftpb::Entry {
                entry_type: entries
                    .step(index)
                    .map_or(EntryType::EntryNormal, |_| EntryType::EntryConfChange),
                term: entries.term(index).unwrap_or(0),
                index,
                ..Default::default()
            };
            return Ok((low..high).map(outline).collect());
        }
        match self.log.read(low, high, MESSAGE_BYTES) {
            Ok(entries) => Ok(entries.into_iter().map(library_entry).collect()),
            Err(error) => {
                self.failure.borrow_mut().get_or_insert(error);
                Err(StorageError::LogTemporarilyUnavailable.into())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let entries = &self.log.entries;
        let missing =
            if index < entries.base().index { StorageError::Compacted } else { StorageError::Unavailable };
        entries.term(index).ok_or(missing.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.entries.base().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.entries.last_index())
    }

    /// The earliest base that has the recipient as a member. It carries no data: the recipient fetches that separately,
    /// and only if its own ends before this base.
    fn snapshot(&self, _: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        let entries = &self.log.entries;
        let base = entries.base();
        let adds = |index: &u64| matches!(entries.step(*index), Some(Step::Set(member)) if member.id.0 == to);
        let index = match base.members.get(NodeId(to)) {
            Some(_) => Some(base.index),
            None => (base.index + 1..=self.log.hard().commit).find(adds),
        };
        let index = index.ok_or(StorageError::SnapshotTemporarilyUnavailable)?;
        Ok(library_snapshot(&entries.base_at(index)))
    }
}

/// Timeouts, in ticks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) heartbeat: u64,
    pub(super) election: u64,
}

impl Timing {
    /// The range of the randomized election timeout.
    fn spread(self) -> (usize, usize) {
        (self.election as usize + 1, (self.election + self.election / 2) as usize + 2)
    }
}

/// The context of a `ReadIndex` request. Followers of every release return it with their response to a heartbeat.
#[derive(Clone, Copy, Debug, Default)]
struct Confirmation {
    term: u64,
    number: u64,
}

fields! {
    Confirmation { term, number }
}

/// A Raft node over its log.
pub(super) struct Raft<F: Fs> {
    node: RawNode<Store<F>>,
    timing: Timing,
    election_timeout: usize,
    /// As of `applied`.
    members: Members,
    confirmed: Confirmation,
}

impl<F: Fs> Raft<F> {
    pub(super) fn new(log: RaftLog<F>, timing: Timing) -> Raft<F> {
        let (min_election_tick, max_election_tick) = timing.spread();
        let config = raft::Config {
            id: log.node().0,
            applied: log.hard().commit,
            heartbeat_tick: timing.heartbeat as usize,
            election_tick: timing.election as usize,
            min_election_tick,
            max_election_tick,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MESSAGES_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            // Followers learn of a commit with the next entry or heartbeat.
            skip_bcast_commit: true,
            ..Default::default()
        };
        let members = log.entries.base_at(config.applied).members;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, Store { log, failure: RefCell::default() }, &logger);
        Raft {
            node: node.expect("the timeouts are valid"),
            timing,
            election_timeout: min_election_tick,
            members,
            confirmed: Confirmation::default(),
        }
    }

    pub(super) fn log(&self) -> &RaftLog<F> {
        &self.node.store().log
    }

    pub(super) fn log_mut(&mut self) -> &mut RaftLog<F> {
        &mut self.node.mut_store().log
    }

    pub(super) fn id(&self) -> NodeId {
        NodeId(self.node.raft.id)
    }

    pub(super) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// The last index that is committed and in the local log. Membership changes up to it are in effect.
    #[expect(
        clippy::misnamed_getters,
        reason = "the library applies an entry as soon as it is committed and durable"
    )]
    pub(super) fn committed(&self) -> u64 {
        self.node.raft.raft_log.applied
    }

    /// The last index, including entries that are not durable yet.
    pub(super) fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Whether this node has entries that the sender of a request for votes lacks.
    pub(super) fn is_ahead_of(&self, request: &RaftMessage) -> bool {
        !self.node.raft.raft_log.is_up_to_date(request.index, request.log_term)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn is_candidate(&self) -> bool {
        matches!(self.node.raft.state, StateRole::Candidate | StateRole::PreCandidate)
    }

    /// Whether this node leads and knows everything that earlier leaders committed.
    pub(super) fn is_established(&self) -> bool {
        self.is_leader() && self.node.raft.apply_to_current_term()
    }

    pub(super) fn is_changing_members(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// The leader, if this node has heard from it within the election timeout.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let raft = &self.node.raft;
        let is_recent = self.is_leader() || (raft.election_elapsed as u64) < self.timing.election;
        (raft.leader_id != raft::INVALID_ID && is_recent).then_some(NodeId(raft.leader_id))
    }

    /// The last index that the leader knows a member to have.
    pub(super) fn matched(&self, id: NodeId) -> Option<u64> {
        self.node.raft.prs().get(id.0).filter(|_| self.is_leader()).map(|progress| progress.matched)
    }

    /// Advances the timeouts. A node that must not campaign still lets the leader's lease expire, so that it can vote.
    pub(super) fn tick(&mut self, may_campaign: bool) {
        let elapsed = self.node.raft.election_elapsed;
        if !may_campaign && !self.is_leader() && elapsed as u64 >= self.timing.election {
            return;
        }
        // After a split vote there is no leader whose lease has to expire, so a candidate retries sooner.
        if elapsed == 0 && self.is_candidate() {
            self.node.raft.election_elapsed = (self.timing.election * 3 / 4) as usize;
        }
        // The library's own random numbers cannot be seeded.
        if elapsed as u64 == self.timing.election {
            let (min, max) = self.timing.spread();
            self.election_timeout = min + (self.log().place().ids.random_u64() % (max - min) as u64) as usize;
        }
        self.node.raft.set_randomized_election_timeout(self.election_timeout);
        self.node.tick();
    }

    pub(super) fn campaign(&mut self) {
        // It fails only for proposals.
        let _ = self.node.campaign();
    }

    pub(super) fn step_down(&mut self) {
        let term = self.term();
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Lets the leader's lease expire now. Only the random part of the election timeout remains.
    pub(super) fn forget_leader(&mut self) {
        let elapsed = &mut self.node.raft.election_elapsed;
        *elapsed = (*elapsed).max(self.timing.election as usize);
    }

    pub(super) fn transfer(&mut self, to: NodeId) {
        self.node.transfer_leader(to.0);
    }

    pub(super) fn receive(&mut self, from: NodeId, message: RaftMessage) {
        if let Some(message) = message.into_library(from, self.id()) {
            // A response from a node that is no longer a member is dropped.
            let _ = self.node.step(message);
        }
    }

    /// Appends an entry that was decided in `term`. Returns `false` unless this node still leads that term.
    pub(super) fn propose(&mut self, term: u64, payload: Payload) -> bool {
        if !self.is_leader() || term != self.term() {
            return false;
        }
        if let Payload::Members(step) = &payload {
            return self.node.propose_conf_change(payload.encode(), conf_change(step)).is_ok();
        }
        let entries = vec![library_entry(Entry { index: 0, term: 0, payload })].into();
        let message = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: self.id().0,
            entries,
            ..Default::default()
        };
        self.node.raft.step(message).is_ok()
    }

    /// Asks a majority whether this node still leads `term`. Each heartbeat repeats the question until it is answered.
    pub(super) fn confirm_leadership(&mut self, term: u64, number: u64) {
        // If there is one voter, the library assumes that it is this node. A removed leader is about to step down.
        if !self.is_leader() || term != self.term() || self.members.get(self.id()).is_none() {
            return;
        }
        let earlier = self.node.raft.msgs.len();
        self.node.read_index(Confirmation { term, number }.encode());
        // Every response from a lagging member makes the library send entries again, so it gets no extra heartbeats.
        let mut heartbeats = self.node.raft.msgs.split_off(earlier);
        heartbeats.retain(|heartbeat| self.matched(NodeId(heartbeat.to)) >= Some(self.committed()));
        self.node.raft.msgs.append(&mut heartbeats);
    }

    /// The last number of `confirm_leadership` that a majority has confirmed in this term; 0 for none.
    pub(super) fn confirmed(&self) -> u64 {
        if self.confirmed.term == self.term() { self.confirmed.number } else { 0 }
    }

    /// Writes the commit index if it has advanced. That also shows the previous batch to be complete.
    pub(super) fn persist_commit(&mut self) -> Result<(), LogError> {
        let (hard, commit) = (self.log().hard(), self.committed());
        if hard.commit < commit {
            self.log_mut().append(Hard { commit, ..hard }, Vec::new())?;
        }
        Ok(())
    }

    /// Sends messages, makes entries and votes durable, and applies committed membership changes. A leader sends its
    /// entries before it writes them; every other message waits for the fsync. With `saves_replaced`, the commits that a leader
    /// replaces are saved first.
    pub(super) fn flush(
        &mut self,
        saves_replaced: bool,
        mut send: impl FnMut(NodeId, RaftMessage),
    ) -> Result<(), LogError> {
        while self.node.has_ready() {
            let mut snapshots = Vec::new();
            let mut send_all = |messages: Vec<eraftpb::Message>| {
                for message in messages {
                    let to = message.to;
                    snapshots.extend(message.has_snapshot().then_some(to));
                    if let Some(message) = RaftMessage::from_library(message) {
                        send(NodeId(to), message);
                    }
                }
            };
            let mut ready = self.node.ready();
            send_all(ready.take_messages());
            if let Some(read) = ready.take_read_states().pop() {
                self.confirmed =
                    Confirmation::decode(read.request_ctx.into()).expect("this node encoded the context");
            }
            let HardState { term, vote, commit, .. } = self.node.raft.hard_state();
            let hard = Hard { term, vote, commit };
            let mut committed = ready.committed_entries().last().map(|entry| entry.index);
            if !ready.snapshot().is_empty() {
                committed = Some(ready.snapshot().get_metadata().index);
                let base = base_of(ready.snapshot());
                if saves_replaced {
                    self.log().save_before_restore(&base, self.committed())?;
                }
                self.restore(hard, base)?;
            }
            if let Some(first) = ready.entries().first().filter(|_| saves_replaced) {
                self.log().save_before_append(first.index)?;
            }
            if ready.must_sync() {
                self.log_mut().append(hard, ready.entries().iter().map(entry_of).collect())?;
            }
            send_all(ready.take_persisted_messages());
            let mut light = self.node.advance_append(ready);
            send_all(light.take_messages());
            if let Some(index) = light.committed_entries().last().map(|entry| entry.index).or(committed) {
                self.apply(index)?;
            }
            // The message is all there is to a snapshot. If it is lost, the next probe fails and another one is sent.
            snapshots.into_iter().for_each(|to| self.node.report_snapshot(to, SnapshotStatus::Finish));
        }
        self.node.store().failure.take().map_or(Ok(()), Err)
    }

    fn restore(&mut self, hard: Hard, base: Base) -> Result<(), LogError> {
        let log = self.log();
        if log.entries.base().is_blank() {
            // Data from an earlier membership may be of another cluster.
            disown(&log.place().fs, &log.place().layout)?;
        }
        self.members = base.members.clone();
        Ok(self.log_mut().restore(hard, base)?)
    }

    fn apply(&mut self, index: u64) -> Result<(), LogError> {
        let entries = &self.log().entries;
        let steps: Vec<Step> =
            (self.committed() + 1..=index).filter_map(|index| entries.step(index).cloned()).collect();
        self.node.advance_apply_to(index);
        if !steps.is_empty() {
            // A restart must not return to an earlier membership.
            self.persist_commit()?;
        }
        for step in steps {
            self.members.apply(&step);
            self.node
                .apply_conf_change(&conf_change(&step))
                .expect("the leader never removes the last voter");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::engine::Layout;
    use comb_storage::io::sim::{Faults, SimDisk};
    use comb_storage::io::{Clock, IdSource};

    use super::*;
    use crate::replication::log::Place;
    use crate::replication::membership::Member;

    #[test]
    fn a_reelected_leader_drops_a_proposal_of_its_earlier_term() -> Result<(), LogError> {
        let (disk, ids) =
            (SimDisk::new(1, Faults::crashes_only()), IdSource::seeded(Clock::manual(0, 0).0, 1));
        let place = Place::new(disk.fs(), Layout::new("/data".as_ref()), ids, 0);
        let log = RaftLog::create(place, comb_storage::format::FORMAT_VERSION, |id| {
            let members = Members(vec![Member { id, address: "a:1".into(), is_voter: true }]);
            Base { cluster: 1, index: 1, term: 1, members, ..Base::default() }
        })?;
        let mut raft = Raft::new(log, Timing { heartbeat: 1, election: 10 });
        let mut elect = || {
            raft.step_down();
            raft.campaign();
            raft.flush(false, |_, _| ()).map(|()| raft.term())
        };
        let (earlier, current) = (elect()?, elect()?);
        let (last_index, commit) = (raft.last_index(), Payload::Commit(Commit::default()));
        assert!(raft.is_established() && earlier < current);
        assert!(!raft.propose(earlier, commit.clone()));
        assert_eq!(raft.last_index(), last_index);
        assert!(raft.propose(current, commit));
        Ok(())
    }
}
