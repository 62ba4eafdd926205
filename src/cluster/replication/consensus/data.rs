//! Tells the replica what to do with the data directory, given the state of Raft.

use std::sync::Arc;

use comb_storage::engine::Flaw;
use comb_storage::engine::replicated::Allowance;
use comb_storage::io::Fs;
use comb_storage::types::{LogTime, Seq};

use super::library::Raft;
use crate::replication::health::{Activity, LeaderTime};
use crate::replication::log::LogError;
use crate::replication::messages::{Donors, Facts, OpenData, Order, Outlet};
use crate::replication::wire::Payload;

/// Maximum size and number of the groups that the replica holds but has not written.
const WINDOW: (u64, u64) = (16 << 20, 1024);

/// Size of one read from the Raft log.
const READ_BYTES: u64 = 1 << 20;

/// A follower that has this much to apply accepts no more entries.
const BACKLOG_BYTES_MAX: u64 = 128 << 20;

/// Election timeouts without progress after which the directory counts as stalled.
const STALL_TIMEOUTS: u64 = 5;

/// Election timeouts between two attempts to skip commits with a snapshot.
const SKIP_TIMEOUTS: u64 = 10;

#[derive(Debug)]
enum State {
    Closed,
    Opening,
    Following { data: Arc<OpenData>, sent: Seq },
    Leading { data: Arc<OpenData>, term: u64, committed: Seq, confirmed: u64, is_resigning: bool },
    Closing,
    Fetching(u64, u64),
}

/// Why the data directory cannot be opened as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// It ends before the Raft log begins.
    Behind,
    /// It has no space for the commits up to this one, but perhaps for what is left after them.
    Space(Seq),
    Segment(Flaw),
    Corrupt,
    /// It has another history than the cluster, and stays as it is.
    Diverged,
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
    /// As of the last step in which the directory was open.
    facts: Facts,
    /// The last one that the replica was told.
    allowance: Option<Allowance>,
    /// Fetches since the directory last applied a commit.
    fetches: u32,
    /// Whether the last fetch failed for lack of space.
    is_out_of_space: bool,
    /// In ticks: the election timeout, the time since a waiting commit was applied, and the pause before the next fetch.
    timeout: u64,
    stalled: u64,
    pause: u64,
}

impl Data {
    pub(super) fn new(replica: Outlet<Order>, timeout: u64) -> Data {
        Data {
            replica,
            state: State::Closed,
            lack: None,
            durable: Seq(0),
            led_term: 0,
            facts: Facts::default(),
            allowance: None,
            fetches: 0,
            is_out_of_space: false,
            timeout,
            stalled: 0,
            pause: 0,
        }
    }

    pub(super) fn tick(&mut self, raft: &Raft<impl Fs>) {
        let is_waiting =
            self.open_data().is_some() && self.durable < raft.log().entries.mark(raft.committed()).seq;
        self.stalled = if is_waiting { self.stalled + 1 } else { 0 };
        self.pause = self.pause.saturating_sub(1);
    }

    pub(super) fn opened(&mut self, seq: Seq, data: Arc<OpenData>) {
        if matches!(self.state, State::Opening) {
            (self.state, self.durable) = (State::Following { data, sent: seq }, seq);
            self.is_out_of_space = false;
        }
    }

    pub(super) fn closed(&mut self) {
        self.lack.take_if(|_| matches!(self.state, State::Fetching(..)));
        self.state = State::Closed;
    }

    pub(super) fn unusable(&mut self, flaw: Option<Flaw>) {
        (self.state, self.lack) = (State::Closed, Some(flaw.map_or(Lack::Corrupt, Lack::Segment)));
        self.pause = self.timeout * u64::from(self.fetches.saturating_sub(1)).min(SKIP_TIMEOUTS);
    }

    pub(super) fn diverged(&mut self) {
        (self.state, self.lack) = (State::Closed, Some(Lack::Diverged));
    }

    /// A snapshot does not fit. A directory that is usable is opened again.
    pub(super) fn out_of_space(&mut self) {
        let is_usable = self.lack.take_if(|lack| matches!(lack, Lack::Space(_))).is_some();
        self.pause = self.timeout * if is_usable { SKIP_TIMEOUTS } else { STALL_TIMEOUTS };
        (self.state, self.is_out_of_space, self.fetches) = (State::Closed, true, 0);
    }

    /// A follower that cannot store the commits before a deletion skips them with a snapshot, once the leader, which has
    /// committed `seq`, has fewer segments than it has.
    pub(super) fn skip_if_blocked(&mut self, raft: &Raft<impl Fs>, leader_segments: u64, seq: Seq) {
        let would_fit = leader_segments < self.facts.live_segments + self.facts.space.dropped_segments;
        let is_blocked = self.activity(raft) == Activity::Blocked && self.stalled >= 2 * self.timeout;
        if would_fit && is_blocked && self.pause == 0 && matches!(self.state, State::Following { .. }) {
            self.lack = Some(Lack::Space(seq));
            self.close();
        }
    }

    pub(super) fn facts(&self) -> Facts {
        self.facts
    }

    /// This node's log time if it leads, or else the default.
    pub(super) fn leader_time(&self, boot_us: u64) -> LeaderTime {
        let Some((base, base_us)) = self.facts.time_base.filter(|_| self.is_leading()) else {
            return LeaderTime::default();
        };
        LeaderTime { time: base.time.plus_us(boot_us.saturating_sub(base_us)), ..base }
    }

    /// Passes on the limit for this node's leadership.
    pub(super) fn allow(&mut self, allowance: Allowance) {
        if self.allowance.replace(allowance) != Some(allowance) {
            (self.replica)(Order::Allow(allowance));
        }
    }

    pub(super) fn fetched(&mut self, done: u64, all: u64) {
        if let State::Fetching(..) = self.state {
            (self.state, self.is_out_of_space) = (State::Fetching(done, all), false);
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
        self.lack.is_some()
    }

    pub(super) fn snapshot_progress(&self) -> Option<(u64, u64)> {
        match self.state {
            State::Fetching(done, all) => Some((done, all)),
            _ => None,
        }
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

    pub(super) fn is_stalled(&self) -> bool {
        self.stalled >= STALL_TIMEOUTS * self.timeout
    }

    pub(super) fn activity(&self, raft: &Raft<impl Fs>) -> Activity {
        let is_full = self.facts.space.is_full || self.facts.space.lacks_cursor_file;
        match self.open_data() {
            None if self.is_out_of_space => Activity::Blocked,
            None if self.is_missing() => Activity::Fetching,
            None => Activity::Recovering,
            Some(_) if is_full && self.stalled >= self.timeout / 2 => Activity::Blocked,
            Some(_) if self.is_stalled() || self.backlog_bytes(raft) >= 2 * WINDOW.0 => Activity::CatchingUp,
            Some(_) if self.is_leading() && self.facts.is_serving => Activity::Serving,
            Some(_) => Activity::Following,
        }
    }

    /// Whether the node could lead without a long delay.
    pub(super) fn is_ready(&self, raft: &Raft<impl Fs>) -> bool {
        matches!(self.activity(raft), Activity::Following | Activity::Serving)
    }

    /// A node without data acknowledges no entries, and a backlog takes at most half of the free space.
    pub(super) fn accepts_entries(&self, raft: &Raft<impl Fs>) -> bool {
        let limit =
            comb_broker::memory::buffer_bytes(BACKLOG_BYTES_MAX).min(raft.log().free_bytes().max(READ_BYTES));
        !self.is_missing() && self.backlog_bytes(raft) <= limit
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Has a closed directory opened, repaired or replaced.
    pub(super) fn restore(&mut self, raft: &Raft<impl Fs>, donors: Donors) {
        let entries = &raft.log().entries;
        let Some(geometry) = entries.base().geometry else { return };
        let first = entries.base().mark.seq;
        let seq = match self.lack {
            None => {
                let replayable = first.next()..entries.mark(entries.last_index()).seq.next();
                return self.order(Order::Open(geometry, donors.me.format, replayable), State::Opening);
            }
            Some(lack) if lack == Lack::Diverged || self.pause > 0 => return,
            Some(Lack::Segment(flaw)) => {
                return self.order(Order::Mend(donors, flaw), State::Fetching(0, 0));
            }
            Some(Lack::Space(seq)) => seq,
            Some(_) => first,
        };
        let is_thorough = self.fetches > 0 && self.lack != Some(Lack::Behind);
        self.fetches += 1;
        self.order(Order::Fetch { donors, seq, is_thorough }, State::Fetching(0, 0));
    }

    /// Moves an open directory towards `intent`. Call it after `Raft::flush`.
    pub(super) fn steer(
        &mut self,
        raft: &Raft<impl Fs>,
        intent: Intent,
        heard: LeaderTime,
    ) -> Result<(), LogError> {
        if let Some((durable, facts)) = self.open_data().map(|data| (data.durable(), *data.facts())) {
            if durable > self.durable {
                (self.stalled, self.fetches) = (0, 0);
            }
            (self.durable, self.facts) = (durable, facts);
        }
        let entries = &raft.log().entries;
        let (base, mark) = (entries.base(), entries.mark(raft.committed()));
        match &mut self.state {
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
                    let state =
                        State::Leading { data, term, committed: mark.seq, confirmed: 0, is_resigning: false };
                    self.order(Order::Lead(term, mark, resumed_time(raft, heard)), state);
                }
            }
            // A later leader may commit other groups under the same seqs.
            State::Leading { term, .. } if !raft.is_leader() || raft.term() != *term => self.close(),
            State::Leading { committed, confirmed, is_resigning, .. } => {
                if std::mem::replace(committed, mark.seq) < mark.seq {
                    (self.replica)(Order::Committed(mark.seq));
                }
                if std::mem::replace(confirmed, raft.confirmed()) < raft.confirmed() {
                    (self.replica)(Order::Confirmed(*confirmed));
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

/// The log time with which a leadership begins. A time from before the term of the last group does not count: that
/// term may have resumed from an earlier one, and its leases would be shortened.
fn resumed_time(raft: &Raft<impl Fs>, heard: LeaderTime) -> LogTime {
    let entries = &raft.log().entries;
    let (base, mark) = (entries.base(), entries.mark(raft.committed()));
    let index = if mark.seq > base.mark.seq { entries.index_of(Seq(mark.seq.0 - 1)) + 1 } else { base.index };
    match entries.term(index).is_some_and(|term| term <= heard.term) {
        true => mark.log_time.max(heard.time),
        false => mark.log_time,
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
