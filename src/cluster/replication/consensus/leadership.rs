//! Decides whether this node may campaign, serve, and go on leading (`docs/adr/0062`).
//!
//! A [`Handover`] is a planned change of leader. The broker finishes its requests first, so that none has an unknown
//! outcome.

use comb_storage::io::Fs;

use super::completeness::Completeness;
use super::data::Intent;
use super::library::Raft;
use super::peers::Peers;
use super::{Consensus, reports};
use crate::replication::api::{ChangeError, NodeId};
use crate::replication::health::Activity;
use crate::replication::log::LogError;
use crate::replication::messages::Done;
use crate::replication::wire::Body;

/// A node that must not serve can have the only complete log. It then wins an election, passes its entries on and hands
/// over, without serving.
#[derive(Default)]
pub(super) struct Caretaking {
    /// Until this tick, the other members may still elect a leader by themselves.
    patient_until: u64,
    needed_until: u64,
}

impl Caretaking {
    pub(super) fn tick(&mut self, has_leader: bool, peers: &Peers) {
        if has_leader || self.patient_until == 0 {
            *self = Caretaking { patient_until: peers.after(1), needed_until: 0 };
        }
    }

    /// This node cannot vote for a member that could serve, because that member lacks entries.
    pub(super) fn note_rejection(&mut self, peers: &Peers) {
        if peers.now() >= self.patient_until {
            self.needed_until = peers.after(2);
        }
    }
}

impl<F: Fs> Consensus<F> {
    fn takes_part(&self) -> bool {
        !self.is_stopping
            && !self.me.is_removed
            && !self.is_outvoted()
            && self.me.completeness == Completeness::Complete
    }

    pub(super) fn can_lead(&self) -> bool {
        self.takes_part() && self.weaknesses.is_empty() && self.data.is_ready(&self.me.raft)
    }

    pub(super) fn may_campaign(&self) -> bool {
        let is_needed = self.takes_part() && self.peers.now() < self.caretaking.needed_until;
        (self.can_lead() || is_needed) && self.may_elect(self.me.raft.id())
    }

    /// Whether this node has compared its settings with those of a majority.
    fn knows_majority(&self) -> bool {
        let (raft, peers) = (&self.me.raft, &self.peers);
        let is_known = |id| id == raft.id() || peers.health(id).is_some();
        raft.members().voters().filter(|voter| is_known(voter.id)).count() * 2
            > raft.members().voters().count()
    }

    pub(super) fn intent(&self) -> Intent {
        if self.is_stopping || self.me.is_removed {
            return Intent::Close;
        }
        let may_serve = self.weaknesses.is_empty() && (self.data.is_leading() || self.knows_majority());
        if may_serve && self.handover.is_none() { Intent::Serve } else { Intent::Resign }
    }

    /// Why another member would be a better leader.
    fn reason_to_hand_over(&self) -> Option<&'static str> {
        let raft = &self.me.raft;
        if !self.weaknesses.is_empty() {
            Some("other members have stronger settings")
        } else if self.allowance().full_free_bytes.is_some()
            && reports::followers_have_room(raft, &self.peers)
        {
            Some("the disk is full, and a majority has space")
        } else if !self.data.is_leading()
            && matches!(self.data.activity(raft), Activity::Blocked | Activity::Fetching)
        {
            Some("the data directory cannot apply commits")
        } else {
            None
        }
    }

    /// Ends a leadership that cannot serve, and starts one that needs no election.
    pub(super) fn review_leadership(&mut self) -> Result<(), LogError> {
        let (raft, peers) = (&self.me.raft, &self.peers);
        let voters = || raft.members().voters();
        if !raft.is_leader() {
            if voters().map(|voter| voter.id).eq([raft.id()]) && self.may_campaign() {
                self.me.raft.campaign();
            }
            return Ok(());
        }
        let tenure = self.me.tenure.filter(|(term, _)| *term == raft.term());
        let (term, from) = *self.me.tenure.insert(tenure.unwrap_or((raft.term(), peers.after(1))));
        if self.handover.is_none()
            && let Some(reason) = self.reason_to_hand_over()
            && successor(raft, peers).is_some()
        {
            tracing::warn!(term, "handing over the leadership: {reason}");
            self.handover = Some(Handover::new(raft, None, Box::new(drop)));
        }
        // The library's own check can take two election timeouts, and followers wait for its heartbeats to end.
        let heard =
            voters().filter(|voter| voter.id == raft.id() || peers.recent(voter.id).is_some()).count();
        let reason = if heard * 2 <= voters().count() && peers.now() >= from {
            "a majority of the voters is unreachable"
        } else if self.me.is_removed {
            // It was elected while its own removal was in its log, and has committed that.
            "it is no longer a member"
        } else if self.data.is_stalled() && peers.now() >= from && successor(raft, peers).is_some() {
            "the data directory makes no progress"
        } else if self.handover.is_none() && self.data.is_spent(term) {
            "the data directory cannot serve this term"
        } else {
            if self.is_stopping && self.handover.is_none() {
                self.handover = Some(Handover::new(raft, None, Box::new(drop)));
            }
            return Ok(());
        };
        tracing::warn!(term, "stepping down as leader: {reason}");
        self.me.raft.step_down();
        // A heartbeat of this tick would renew the followers' lease if it arrived after the notice.
        self.flush()?;
        // Followers that still hear this node need not wait a whole election timeout.
        self.others().for_each(|other| self.send(other.id, &other.address, Body::Abdicated { term }));
        Ok(())
    }
}

pub(super) struct Handover {
    /// `None`: the most current voter.
    target: Option<NodeId>,
    term: u64,
    /// Set when the broker has finished.
    deadline: Option<u64>,
    done: Done,
}

/// The voter that could take over soonest, preferably one with disk space.
pub(super) fn successor(raft: &Raft<impl Fs>, peers: &Peers) -> Option<NodeId> {
    let voters = raft.members().voters().map(|voter| voter.id);
    let has_room = |id| peers.health(id).is_none_or(|health| health.allowance.full_free_bytes.is_none());
    voters
        .filter(|id| *id != raft.id() && peers.is_ready(*id))
        .max_by_key(|id| (has_room(*id), raft.matched(*id)))
}

impl Handover {
    pub(super) fn new(raft: &Raft<impl Fs>, target: Option<NodeId>, done: Done) -> Handover {
        Handover { target, term: raft.term(), deadline: None, done }
    }

    /// Returns `None` when it has ended.
    pub(super) fn advance(
        mut self,
        raft: &mut Raft<impl Fs>,
        peers: &Peers,
        is_serving: bool,
    ) -> Option<Handover> {
        let leads = raft.is_leader() && raft.term() == self.term;
        if leads && is_serving {
            return Some(self);
        }
        if leads && self.deadline.is_none() {
            let Some(target) = self.target.or_else(|| successor(raft, peers)) else {
                raft.step_down();
                (self.done)(Err(ChangeError::Rejected("no other voter is available".to_owned())));
                return None;
            };
            raft.transfer(target);
        }
        let deadline = *self.deadline.get_or_insert(peers.after(1));
        let leader = raft.leader().filter(|_| raft.term() > self.term);
        if leader.is_none() && peers.now() < deadline {
            return Some(self);
        }
        if leads {
            raft.step_down();
        }
        let is_wanted =
            |leader: NodeId| leader != raft.id() && self.target.is_none_or(|target| target == leader);
        (self.done)(match leader.is_some_and(is_wanted) {
            true => Ok(()),
            false => Err(ChangeError::OutcomeUnknown(
                "the chosen node did not take over in time, so an election decides; check which node leads"
                    .to_owned(),
            )),
        });
        None
    }
}
