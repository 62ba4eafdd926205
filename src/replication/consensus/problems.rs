//! What is wrong with the cluster. Unless a problem forbids it, any one node can be stopped.

use super::divergence::REMEDY;
use crate::memory::mib;
use crate::problems::{ARCHIVE_NOT_BEGUN, Code, Problem};
use crate::replication::api::NodeId;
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
    let leader = members.iter().find(|known| Some(known.member.id) == leader);
    if leader.is_none_or(|leader| leader.health.is_some_and(|health| health.activity != Activity::Serving)) {
        problems.push(Code::NoLeader.generic().forbidding_stop(true));
    }
    if members.iter().filter(|known| known.member.is_voter).count() < 3 {
        problems.push(Code::TooFewVoters.generic().forbidding_stop(true));
    }
    for known in members {
        let address = &known.member.address;
        // The differences are relative to this node.
        let has_other_archive =
            |known: &Known<'_>| known.differences.iter().any(|name| name == "archive.url");
        let is_moving = leader.is_some_and(|leader| has_other_archive(leader) != has_other_archive(known));
        of_member(known, members, (due_index, is_moving), &mut |code, forbids_stop, text| {
            let problem = code.because(format!("{address} {text}")).split_remedy();
            problems.push(problem.member(address).forbidding_stop(forbids_stop));
        });
    }
    problems
}

/// `is_moving` says that the member has another `archive.url` than the leader.
fn of_member(
    known: &Known<'_>,
    members: &[Known<'_>],
    (due_index, is_moving): (u64, bool),
    add: &mut dyn FnMut(Code, bool, &str),
) {
    let Some((is_ready, applied)) = known.state else {
        return add(Code::Unreachable, true, "does not respond");
    };
    let voters = || members.iter().filter(|other| other.member.is_voter);
    if !known.member.is_voter {
        add(Code::Learner, true, "does not vote yet");
    }
    match known.health.map(|health| health.activity) {
        Some(Activity::Recovering) => {
            add(Code::NotReady, true, "is opening or closing its data directory; wait")
        }
        Some(Activity::Fetching) => add(Code::NotReady, true, "is copying data from another member"),
        Some(Activity::Blocked) => {
            add(Code::NotReady, true, "cannot apply commits until its disk has space; enlarge it")
        }
        None if !is_ready => add(Code::NotReady, true, "has no current data"),
        _ if !is_ready
            || applied < due_index
            || known.health.is_some_and(|health| !voters().map(|it| &it.member.id).eq(&health.voters)) =>
        {
            add(Code::Lagging, true, "has not applied recent commits");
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
            Code::Unreachable,
            true,
            &format!("receives nothing from {others}; check the network and the certificates"),
        );
    }
    if members.iter().any(|other| health.diverged.contains(&other.member.id)) {
        let others = addresses(&health.diverged).unwrap_or_else(|| "an unreachable member".to_owned());
        add(Code::Diverged, true, &format!("has diverged from {others}; {REMEDY}"));
    }
    if let Some(free_bytes) = health.allowance.full_free_bytes {
        let free = mib(free_bytes);
        add(Code::DiskFull, true, &format!("has a full disk ({free} free, including its reserve)"));
    }
    if !health.corrupt.is_empty() {
        let files = health.corrupt.join(", ");
        let remedy = "it repairs itself if a reachable member or the archive has a copy. Otherwise run `combctl verify` there";
        add(Code::Corrupt, true, &format!("has corruption in {files}; {remedy}"));
    }
    for finding in &health.archive.0 {
        if is_moving && finding.message.starts_with(ARCHIVE_NOT_BEGUN) {
            let remedy = "give the other members the same archive.url, or correct this one";
            add(
                Code::DifferentSettings,
                false,
                &format!("has a new archive, which begins once it is the leader's; {remedy}"),
            );
            continue;
        }
        let code = Code::ALL.iter().copied().find(|code| code.name() == &*finding.code);
        add(code.unwrap_or(Code::ArchiveFailing), true, &format!("reports: {}", finding.message));
    }
    if !health.weaknesses.is_empty() {
        let eligible =
            voters().filter(|voter| voter.health.is_none_or(|health| health.weaknesses.is_empty())).count();
        let settings = health.weaknesses.join(", ");
        add(Code::WeakerSettings, eligible < 2, &format!("does not lead because of {settings}"));
    } else if !known.differences.is_empty() {
        let settings = known.differences.join(", ");
        add(Code::DifferentSettings, false, &format!("differs from this node in {settings}"));
    }
}
