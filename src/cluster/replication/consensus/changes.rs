//! Membership changes: those that an operator requests, and those that the leader makes by itself.
//!
//! One member changes at a time. A node joins as a learner and votes once it has caught up.

use std::sync::Arc;

use comb_storage::io::Fs;

use super::library::Raft;
use super::peers::Peers;
use crate::replication::api::{ChangeError, NodeId};
use crate::replication::membership::{Member, Members, Step};
use crate::replication::messages::Done;
use crate::replication::wire::{PING, Payload, Sender};

/// Maximum number of members that an operator can add up to.
const MEMBERS_MAX: usize = 9;

/// A learner is promoted when it lacks at most this many committed entries.
const PROMOTION_LAG: u64 = 64;

/// Election timeouts after which a request fails.
const TIMEOUTS: u64 = 5;

enum Goal {
    /// Find out which node has this address.
    Identify {
        address: Arc<str>,
        probe: u64,
        /// The format version of a node that responded but is too old for the cluster.
        outdated: Option<u16>,
    },
    Propose(Step),
    Commit(Step),
}

struct Request {
    goal: Goal,
    deadline: u64,
    done: Done,
}

#[derive(Default)]
pub(super) struct Changes {
    request: Option<Request>,
    /// A member, and the empty node that now has its address.
    replacement: Option<(NodeId, Member)>,
}

pub(super) fn named<'a>(members: &'a Members, name: &str) -> Result<&'a Member, ChangeError> {
    members.named(name).ok_or_else(|| {
        let known: Vec<&str> = members.0.iter().map(|member| &*member.address).collect();
        ChangeError::UnknownMember(format!(
            "no member has the id or address {name:?}; the members are {}",
            known.join(", ")
        ))
    })
}

fn is_done(step: &Step, members: &Members) -> bool {
    match step {
        Step::Set(member) => members.get(member.id).is_some(),
        Step::Remove(id) => members.get(*id).is_none(),
    }
}

/// Rejects the removal of a member if the remaining voters could not commit.
pub(super) fn check_removal(raft: &Raft<impl Fs>, peers: &Peers, member: &Member) -> Result<(), ChangeError> {
    let remaining: Vec<&Member> = raft.members().voters().filter(|voter| voter.id != member.id).collect();
    let reachable =
        remaining.iter().filter(|voter| voter.id == raft.id() || peers.is_ready(voter.id)).count();
    if reachable * 2 > remaining.len() {
        return Ok(());
    }
    Err(ChangeError::Rejected(match remaining.len() {
        0 => format!("{} is the only voter; add another node first", member.address),
        voters => format!(
            "without {}, only {reachable} of {voters} voters would be available; start or remove the unavailable ones first",
            member.address
        ),
    }))
}

impl Changes {
    pub(super) fn is_busy(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn add(&mut self, raft: &Raft<impl Fs>, peers: &Peers, address: &str, done: Done) {
        if raft.members().named(address).is_some() {
            return done(Ok(()));
        }
        if raft.members().0.len() >= MEMBERS_MAX {
            let problem = format!("a cluster has at most {MEMBERS_MAX} members; remove one first");
            return done(Err(ChangeError::Rejected(problem)));
        }
        let goal = Goal::Identify {
            address: address.trim().into(),
            probe: raft.log().place().ids.random_u64().clamp(1, PING - 1),
            outdated: None,
        };
        self.request = Some(Request { goal, deadline: peers.after(TIMEOUTS), done });
    }

    pub(super) fn remove(&mut self, peers: &Peers, id: NodeId, done: Done) {
        self.request =
            Some(Request { goal: Goal::Propose(Step::Remove(id)), deadline: peers.after(TIMEOUTS), done });
    }

    /// The address to probe, and the number of the probe.
    pub(super) fn probe(&self) -> Option<(&Arc<str>, u64)> {
        match &self.request.as_ref()?.goal {
            Goal::Identify { address, probe, .. } => Some((address, *probe)),
            _ => None,
        }
    }

    /// A node has identified itself, in response to a probe or to a packet for `expected`.
    pub(super) fn hello(
        &mut self,
        raft: &Raft<impl Fs>,
        peers: &Peers,
        sender: &Sender,
        probe: u64,
        expected: NodeId,
    ) {
        let format = peers.format(sender.id).unwrap_or(sender.format);
        let learner = Member { id: sender.id, address: Arc::clone(&sender.address), is_voter: false };
        if probe == 0 {
            if sender.cluster == 0 {
                self.replacement = Some((expected, learner));
            }
        } else if self.probe().is_some_and(|(_, asked)| asked == probe) {
            match (&mut self.request, raft.members().get(sender.id)) {
                (_, Some(_)) => self.finish(Ok(())),
                // Its announcement may be late, so probing continues for a while.
                (Some(Request { goal: Goal::Identify { outdated, .. }, deadline, .. }), None)
                    if format < raft.log().format() =>
                {
                    (*outdated, *deadline) = (Some(format), peers.after(1).min(*deadline));
                }
                (Some(request), None) if sender.cluster == 0 => request.goal = Goal::Propose(Step::Set(learner)),
                _ => self.finish(Err(ChangeError::Rejected(format!(
                    "the node at {} already belongs to a cluster, or was removed from this one; restart it with an empty data directory",
                    sender.address
                )))),
            }
        }
    }

    fn finish(&mut self, result: Result<(), ChangeError>) {
        if let Some(request) = self.request.take() {
            (request.done)(result);
        }
    }

    /// Ends a request that is complete or has failed.
    pub(super) fn settle(&mut self, raft: &Raft<impl Fs>, peers: &Peers) {
        let Some(Request { goal, deadline, .. }) = &self.request else { return };
        let result = match goal {
            Goal::Propose(step) | Goal::Commit(step) if is_done(step, raft.members()) => Ok(()),
            _ if raft.is_leader() && peers.now() < *deadline => return,
            Goal::Commit(_) => Err(ChangeError::OutcomeUnknown(
                "the change was not committed in time; check the members before you repeat it".to_owned(),
            )),
            _ if !raft.is_leader() => Err(ChangeError::NotLeader),
            Goal::Propose(_) => {
                Err(ChangeError::Rejected("another change is in progress; repeat the request".to_owned()))
            }
            Goal::Identify { address, outdated: Some(format), .. } => Err(ChangeError::Rejected(format!(
                "the node at {address} reads format versions up to {format}, and the cluster has committed version {}; \
                 install the release that the members run on it, then add it again",
                raft.log().format()
            ))),
            Goal::Identify { address, .. } => Err(ChangeError::Rejected(format!(
                "no node responded at {address:?}; use its cluster.address, check that both nodes can reach each other's \
                 peer port, and look for certificate errors in their logs"
            ))),
        };
        self.finish(result);
    }

    /// Proposes the next step, if the previous one is in effect.
    pub(super) fn advance(&mut self, raft: &mut Raft<impl Fs>, peers: &Peers, address: &Arc<str>) {
        if !raft.is_established() || raft.is_changing_members() {
            return;
        }
        let step = match &mut self.request {
            Some(Request { goal, .. }) if matches!(goal, Goal::Propose(_)) => {
                let Goal::Propose(step) = goal else { return };
                let step = step.clone();
                *goal = Goal::Commit(step.clone());
                Some(step)
            }
            _ => self.repair(raft, peers, address),
        };
        if let Some(step) = step.filter(|step| !is_demotion(step, raft.members())) {
            raft.propose(raft.term(), Payload::Members(step));
        }
    }

    fn repair(&mut self, raft: &Raft<impl Fs>, peers: &Peers, address: &Arc<str>) -> Option<Step> {
        let members = raft.members();
        let me = members.get(raft.id())?;
        if me.address != *address {
            return Some(Step::Set(Member { address: Arc::clone(address), ..me.clone() }));
        }
        // The replacement is added first, so that a new leader still knows the address.
        let is_superseded =
            |member: &&Member| members.named(&member.address).is_some_and(|last| last.id != member.id);
        if let Some(old) = members.0.iter().filter(|member| member.id != me.id).find(is_superseded) {
            return Some(Step::Remove(old.id));
        }
        if let Some((old, new)) = self.replacement.take()
            && members.named(&new.address).is_some_and(|member| member.id == old && old != me.id)
            && members.get(new.id).is_none()
        {
            tracing::warn!(address = &*new.address, %old, new = %new.id, "replacing a member that lost its Raft log");
            return Some(Step::Set(new));
        }
        let is_current = |member: &&Member| {
            peers.is_ready(member.id)
                && raft.matched(member.id).is_some_and(|index| index + PROMOTION_LAG >= raft.committed())
        };
        let learner = members.0.iter().filter(|member| !member.is_voter).find(is_current)?;
        Some(Step::Set(Member { is_voter: true, ..learner.clone() }))
    }
}

/// A requested addition can be overtaken by the automatic one of the same node.
fn is_demotion(step: &Step, members: &Members) -> bool {
    matches!(step, Step::Set(new) if !new.is_voter && members.get(new.id).is_some())
}
