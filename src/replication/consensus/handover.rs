//! A planned change of leader. The broker finishes its requests first, so that none has an unknown outcome.

use super::library::Raft;
use super::peers::Peers;
use crate::io::Fs;
use crate::replication::api::{ChangeError, NodeId};
use crate::replication::messages::Done;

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
