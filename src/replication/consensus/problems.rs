//! What is wrong with the cluster. Without a critical problem, any one node can be stopped.

use std::sync::Arc;

use super::divergence::REMEDY;
use crate::memory::mib;
use crate::replication::api::{NodeId, Problem};
use crate::replication::health::{Activity, Health};
use crate::replication::membership::Member;

/// What this node knows about a member.
pub(super) struct Known<'a> {
    pub(super) member: &'a Member,
    /// Whether its data is ready, and its applied index; `None` if it is unreachable.
    pub(super) state: Option<(bool, u64)>,
    /// `None` also if it runs release 0.2.0.
    pub(super) health: Option<&'a Health>,
    /// The settings in which it differs from this node.
    pub(super) differences: Vec<String>,
}

/// `due_index` has been committed for so long that every member should have applied it.
pub(super) fn list(members: &[Known<'_>], leader: Option<NodeId>, due_index: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |code, message: &str| {
        problems.push(Problem { code, member: None, message: message.to_owned(), is_critical: true })
    };
    let leader = members.iter().find(|known| Some(known.member.id) == leader);
    if leader.is_none_or(|leader| leader.health.is_some_and(|health| health.activity != Activity::Serving)) {
        add(
            "no_leader",
            "this node knows no leader that serves requests; start the missing members, and check the network between them",
        );
    }
    if members.iter().filter(|known| known.member.is_voter).count() < 3 {
        add(
            "too_few_voters",
            "fewer than three members vote, so the cluster stops if one does; add nodes with `combctl cluster add`",
        );
    }
    for known in members {
        let address = &known.member.address;
        of_member(known, members, due_index, &mut |code, is_critical, text| {
            let (member, message) = (Some(Arc::clone(address)), format!("{address} {text}"));
            problems.push(Problem { code, member, message, is_critical });
        });
    }
    problems
}

fn of_member(
    known: &Known<'_>,
    members: &[Known<'_>],
    due_index: u64,
    add: &mut dyn FnMut(&'static str, bool, &str),
) {
    let Some((is_ready, applied)) = known.state else {
        return add("unreachable", true, "does not respond; start it, check the network, or remove it");
    };
    let voters = || members.iter().filter(|other| other.member.is_voter);
    if !known.member.is_voter {
        add("learner", true, "does not vote yet; it will when it has caught up and its settings agree");
    }
    match known.health.map(|health| health.activity) {
        Some(Activity::Recovering) => {
            add("not_ready", true, "is opening or closing its data directory; wait")
        }
        Some(Activity::Fetching) => {
            add("not_ready", true, "is copying data from another member; wait, or check its log")
        }
        Some(Activity::Blocked) => add("not_ready", true, "cannot apply commits until its disk has space"),
        None if !is_ready => add("not_ready", true, "has no current data; wait, or check its log"),
        _ if !is_ready
            || applied < due_index
            || known.health.is_some_and(|health| !voters().map(|it| &it.member.id).eq(&health.voters)) =>
        {
            add("lagging", true, "has not applied recent commits; wait, reduce the load, or check its disk");
        }
        _ => {}
    }
    let Some(health) = known.health else { return };
    let addresses = |ids: &[NodeId]| {
        let named = members.iter().filter(|other| other.state.is_some() && ids.contains(&other.member.id));
        Some(named.map(|other| &*other.member.address).collect::<Vec<_>>().join(", "))
            .filter(|text| !text.is_empty())
    };
    if let Some(others) = addresses(&health.silent) {
        add(
            "unreachable",
            true,
            &format!("receives nothing from {others}; check the network and the certificates"),
        );
    }
    if members.iter().any(|other| health.diverged.contains(&other.member.id)) {
        let others = addresses(&health.diverged).unwrap_or_else(|| "an unreachable member".to_owned());
        add("diverged", true, &format!("has diverged from {others}. {REMEDY}"));
    }
    if let Some(free_bytes) = health.allowance.full_free_bytes {
        let free = mib(free_bytes);
        add(
            "disk_full",
            true,
            &format!("has a full disk ({free} free, including its reserve); enlarge it, or delete messages"),
        );
    }
    if !health.corrupt.is_empty() {
        let files = health.corrupt.join(", ");
        let remedy = "it repairs itself if a reachable member or the archive has a copy. Otherwise run `combctl verify` there";
        add("corrupt", true, &format!("has corruption in {files}; {remedy}"));
    }
    if !health.weaknesses.is_empty() {
        let eligible =
            voters().filter(|voter| voter.health.is_none_or(|health| health.weaknesses.is_empty())).count();
        let settings = health.weaknesses.join(", ");
        add(
            "weaker_settings",
            eligible < 2,
            &format!("does not lead because of {settings}; give it the other members' values"),
        );
    } else if !known.differences.is_empty() {
        let settings = known.differences.join(", ");
        add(
            "different_settings",
            false,
            &format!("differs from this node in {settings}; give all members the same values"),
        );
    }
}
