//! Tells the replica what to do with the data directory, given the state of Raft.

use std::sync::Arc;

use super::library::Raft;
use crate::io::Fs;
use crate::replication::log::LogError;
use crate::replication::messages::{OpenData, Order, Outlet};
use crate::replication::wire::{Payload, Sender};
use crate::types::Seq;

/// Maximum size and number of the groups that the replica holds but has not written.
const WINDOW: (u64, u64) = (16 << 20, 1024);

/// Size of one read from the Raft log.
const READ_BYTES: u64 = 1 << 20;

/// A follower that has this much to apply accepts no more entries.
const BACKLOG_BYTES_MAX: u64 = 128 << 20;

#[derive(Debug)]
enum State {
    Closed,
    Opening,
    Following { data: Arc<OpenData>, sent: Seq },
    Leading { data: Arc<OpenData>, term: u64, committed: Seq, is_resigning: bool },
    Closing,
    Fetching(u64, u64),
}

/// Why the data directory has to be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// It ends before the Raft log begins.
    Behind,
    Corrupt,
}

/// What the node wants of its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// Follow, and lead when elected.
    Serve,
    /// Only follow; a leadership ends once its requests are done.
    Resign,
    /// The same, and then close.
    Close,
}

pub(super) struct Data {
    replica: Outlet<Order>,
    state: State,
    lack: Option<Lack>,
    /// The last seq known to be durable in the data directory.
    durable: Seq,
    /// The last term in which the replica was told to lead. Fences come from the term, so it serves each term once.
    led_term: u64,
}

impl Data {
    pub(super) fn new(replica: Outlet<Order>) -> Data {
        Data { replica, state: State::Closed, lack: None, durable: Seq(0), led_term: 0 }
    }

    pub(super) fn opened(&mut self, seq: Seq, data: Arc<OpenData>) {
        if matches!(self.state, State::Opening) {
            (self.state, self.durable) = (State::Following { data, sent: seq }, seq);
        }
    }

    pub(super) fn closed(&mut self) {
        self.state = State::Closed;
    }

    pub(super) fn unusable(&mut self) {
        (self.state, self.lack) = (State::Closed, Some(Lack::Corrupt));
    }

    /// Whether a read or the scrub has found corruption while this node leads.
    pub(super) fn has_corruption(&self) -> bool {
        let State::Leading { data, .. } = &self.state else { return false };
        let meters = data.status.meters();
        meters.corrupt_reads.get() > 0 || !meters.scrub.findings.load().is_empty()
    }

    /// Has the directory replaced once it is closed.
    pub(super) fn condemn(&mut self) {
        self.lack = Some(Lack::Corrupt);
    }

    pub(super) fn fetched(&mut self, done: u64, all: u64) {
        if let State::Fetching(..) = self.state {
            self.state = State::Fetching(done, all);
        }
    }

    /// Closes the directory, whatever it is doing.
    pub(super) fn close(&mut self) {
        if !matches!(self.state, State::Closed | State::Closing) {
            self.order(Order::Close, State::Closing);
        }
    }

    fn order(&mut self, order: Order, state: State) {
        (self.replica)(order);
        self.state = state;
    }

    pub(super) fn open_data(&self) -> Option<&Arc<OpenData>> {
        match &self.state {
            State::Following { data, .. } | State::Leading { data, .. } => Some(data),
            _ => None,
        }
    }

    /// Whether the process can end without interrupting a clean shutdown.
    pub(super) fn is_at_rest(&self) -> bool {
        matches!(self.state, State::Closed | State::Opening | State::Fetching(..))
    }

    pub(super) fn is_leading(&self) -> bool {
        matches!(self.state, State::Leading { .. })
    }

    /// Whether a leader of this term can no longer serve it.
    pub(super) fn is_spent(&self, term: u64) -> bool {
        !self.is_leading() && (self.led_term == term || self.is_missing())
    }

    fn is_missing(&self) -> bool {
        self.lack.is_some() || matches!(self.state, State::Fetching(..))
    }

    pub(super) fn snapshot_progress(&self) -> Option<(u64, u64)> {
        match self.state {
            State::Fetching(done, all) => Some((done, all)),
            _ => None,
        }
    }

    pub(super) fn durable(&self) -> Seq {
        self.durable
    }

    /// The last index whose effects are durable in the data directory.
    pub(super) fn applied(&self, raft: &Raft<impl Fs>) -> u64 {
        let entries = &raft.log().entries;
        let has_base = self.durable >= entries.base().mark.seq && !self.is_missing();
        if has_base { entries.index_of(self.durable).min(raft.committed()) } else { 0 }
    }

    fn backlog_bytes(&self, raft: &Raft<impl Fs>) -> u64 {
        raft.log().entries.bytes_between(self.applied(raft), raft.committed())
    }

    /// Whether the node could lead without a long delay.
    pub(super) fn is_ready(&self, raft: &Raft<impl Fs>) -> bool {
        self.open_data().is_some() && self.backlog_bytes(raft) < 2 * WINDOW.0
    }

    /// A node without data must not acknowledge entries: it could become the only electable node.
    pub(super) fn accepts_entries(&self, raft: &Raft<impl Fs>) -> bool {
        let limit = if raft.log().is_low_on_space() {
            READ_BYTES
        } else {
            crate::memory::buffer_bytes(BACKLOG_BYTES_MAX)
        };
        !self.is_missing() && self.backlog_bytes(raft) <= limit
    }

    /// Moves towards `intent`. Call it after `Raft::flush`.
    pub(super) fn steer(
        &mut self,
        raft: &Raft<impl Fs>,
        intent: Intent,
        me: &Sender,
    ) -> Result<(), LogError> {
        if let Some(data) = self.open_data() {
            self.durable = data.durable();
        }
        let entries = &raft.log().entries;
        let (base, mark) = (entries.base(), entries.mark(raft.committed()));
        match &mut self.state {
            State::Closed if intent != Intent::Close => match (base.geometry, self.lack.take()) {
                (None, _) => {}
                (Some(geometry), None) => self.order(Order::Open(geometry, me.format), State::Opening),
                (Some(_), Some(lack)) => {
                    // A member that this node replaces has its address, and would never respond.
                    let is_other =
                        |id, address: &str| id != me.id && !address.eq_ignore_ascii_case(&me.address);
                    let members = raft.members().0.iter();
                    let donors =
                        members.filter(|member| is_other(member.id, &member.address)).cloned().collect();
                    let is_corrupt = lack == Lack::Corrupt;
                    let order = Order::Fetch { me: me.clone(), donors, seq: base.mark.seq, is_corrupt };
                    self.order(order, State::Fetching(0, 0));
                }
            },
            State::Following { .. } if intent == Intent::Close => self.close(),
            State::Following { sent, .. } if *sent < base.mark.seq => {
                self.lack = Some(Lack::Behind);
                self.close();
            }
            State::Following { data, sent } => {
                *sent = feed(raft, *sent, self.durable, &self.replica)?;
                let term = raft.term();
                if raft.is_established()
                    && *sent >= mark.seq
                    && self.led_term != term
                    && intent == Intent::Serve
                {
                    let data = Arc::clone(data);
                    self.led_term = term;
                    let state = State::Leading { data, term, committed: mark.seq, is_resigning: false };
                    self.order(Order::Lead(term, mark), state);
                }
            }
            // A later leader may commit other groups under the same seqs.
            State::Leading { term, .. } if !raft.is_leader() || raft.term() != *term => self.close(),
            State::Leading { committed, is_resigning, .. } => {
                if std::mem::replace(committed, mark.seq) < mark.seq {
                    (self.replica)(Order::Committed(mark.seq));
                }
                if intent != Intent::Serve && !std::mem::replace(is_resigning, true) {
                    (self.replica)(Order::Resign);
                }
            }
            State::Closed | State::Opening | State::Closing | State::Fetching(..) => {}
        }
        Ok(())
    }

    /// The last index that the replica has no further need for.
    pub(super) fn consumed(&self, raft: &Raft<impl Fs>) -> u64 {
        match &self.state {
            State::Following { sent, .. } => raft.log().entries.index_of(*sent).min(raft.committed()),
            State::Leading { .. } => raft.committed(),
            _ => 0,
        }
    }
}

/// Sends committed groups after `sent` while the window allows. Returns the last seq sent.
fn feed(raft: &Raft<impl Fs>, mut sent: Seq, durable: Seq, replica: &Outlet<Order>) -> Result<Seq, LogError> {
    let entries = &raft.log().entries;
    let written = entries.index_of(durable);
    let end = raft.committed().min(written + WINDOW.1);
    loop {
        let last = entries.index_of(sent);
        if last >= end || entries.bytes_between(written, last) >= WINDOW.0 {
            return Ok(sent);
        }
        for entry in raft.log().read(last + 1, end + 1, READ_BYTES)? {
            if let Payload::Commit(commit) = entry.payload {
                sent = commit.mark.seq;
                replica(Order::Apply(commit, entry.term));
            }
        }
    }
}
