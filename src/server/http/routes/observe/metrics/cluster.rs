//! Metrics of a cluster node.

use std::collections::BTreeMap;

use comb_cluster::peers::Cluster;
use comb_cluster::replication::{ClusterStatus, MemberStatus, Role};
use comb_storage::format::FORMAT_VERSION;

use super::page::{Page, by};
use crate::http::routes::cluster::{is_healthy, role_name};

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

/// One value for each address, which two members share while one replaces the other.
fn per_member<T>(status: &ClusterStatus, value: fn(&MemberStatus) -> Option<T>) -> BTreeMap<&str, T> {
    status.members.iter().filter_map(|member| Some((&*member.address, value(member)?))).collect()
}

fn write_health(page: &mut Page, status: &ClusterStatus) {
    page.gauge("queen_cluster_healthy", "Whether any one node can be stopped.", flag(is_healthy(status)));
    page.gauges(
        "queen_cluster_member_ready",
        "Whether each member's data is usable and close to the leader's.",
        by("member", per_member(status, |member| member.is_ready.map(flag))),
    );
    page.gauges(
        "queen_cluster_member_applied_lag_entries",
        "Committed entries that each member has not applied.",
        by("member", per_member(status, |member| Some(member.applied_lag? as f64))),
    );
    page.gauges(
        "queen_cluster_member_free_bytes",
        "Free space on each member's disk.",
        by("member", per_member(status, |member| Some(member.free_bytes? as f64))),
    );
    let mut versions: BTreeMap<&str, f64> = BTreeMap::new();
    for version in status.members.iter().filter_map(|member| member.version.as_deref()) {
        *versions.entry(version).or_default() += 1.0;
    }
    page.gauges("queen_cluster_version_members", "Members that run each release.", by("version", versions));
    page.counter(
        "queen_cluster_repaired_files",
        "Corrupt files that this node replaced.",
        status.repaired_files,
    );
    page.counter(
        "queen_cluster_fetched_bytes",
        "Bytes that this node fetched for snapshots and repairs.",
        status.fetched_bytes,
    );
    page.counter(
        "queen_cluster_snapshots_started",
        "Snapshots that this node began to fetch.",
        status.snapshots_started,
    );
}

pub(super) fn write(page: &mut Page, cluster: &Cluster) {
    let (status, meters) = (cluster.node.status(), &cluster.meters);
    write_health(page, &status);
    let roles = [Role::Waiting, Role::Learner, Role::Follower, Role::Candidate, Role::Leader, Role::Removed];
    let roles = roles.map(|role| (role_name(role), flag(role == status.role)));
    page.gauges("queen_cluster_role", "1 for the role that this node has.", by("role", roles));
    page.gauge("queen_cluster_term", "The Raft term.", status.term as f64);
    page.gauge(
        "queen_cluster_has_leader",
        "Whether this node knows a leader.",
        flag(status.leader.is_some()),
    );
    let indexes = [
        ("last", status.last_index),
        ("committed", status.commit_index),
        ("applied", status.applied_index),
        ("purged", status.purged_index),
    ];
    let indexes = indexes.map(|(kind, index)| (kind, index as f64));
    page.gauges("queen_cluster_index", "Positions in this node's Raft log.", by("kind", indexes));
    let count = |is: fn(&&MemberStatus) -> bool| status.members.iter().filter(is).count() as f64;
    let members = [("voter", count(|it| it.is_voter)), ("learner", count(|it| !it.is_voter))];
    page.gauges("queen_cluster_members", "Members of the cluster.", by("kind", members));
    let versions = [("committed", status.format_version), ("newest", Some(FORMAT_VERSION))];
    page.gauges(
        "queen_cluster_format_version",
        "The data format version that the cluster has committed, and the newest that this node reads.",
        by("kind", versions.into_iter().filter_map(|(kind, version)| Some((kind, f64::from(version?))))),
    );
    if status.role == Role::Leader {
        page.gauges(
            "queen_cluster_member_format_version",
            "The newest data format version that each reachable member reads. Only the leader reports it.",
            by("member", per_member(&status, |member| member.format_version.map(f64::from))),
        );
        page.gauge(
            "queen_cluster_unreachable_members",
            "Members that did not respond within the election timeout. Only the leader reports it.",
            count(|it| it.is_reachable == Some(false)),
        );
        let slowest = status.members.iter().filter_map(|member| member.matched_index).min();
        page.gauge(
            "queen_cluster_lag_entries",
            "Committed entries that the slowest member has not synced. Only the leader reports it.",
            slowest.map_or(0, |index| status.commit_index.saturating_sub(index)) as f64,
        );
    }
    page.counter(
        "queen_cluster_leader_changes",
        "Times that this node saw a new leader or term.",
        meters.leader_changes.get(),
    );
    let forwarded = [("answered", &meters.forwarded), ("unknown", &meters.forwarded_unknown)];
    page.counters(
        "queen_cluster_forwarded_requests",
        "Requests that were forwarded to the leader. The outcome unknown means that the leader's response was lost.",
        by("outcome", forwarded.map(|(outcome, number)| (outcome, number.get() as f64))),
    );
    page.counter(
        "queen_cluster_no_leader_responses",
        "Requests that were rejected after waiting for a leader.",
        meters.no_leader.get(),
    );
    let bytes = [("sent", &meters.sent_bytes), ("received", &meters.received_bytes)];
    page.counters(
        "queen_cluster_peer_bytes",
        "Bytes of replication traffic.",
        by("direction", bytes.map(|(direction, number)| (direction, number.get() as f64))),
    );
    page.counter(
        "queen_cluster_dropped_packets",
        "Queued packets that were dropped because a peer was slow or unreachable.",
        meters.dropped_packets.get(),
    );
    page.counter("queen_cluster_tls_errors", "Failed TLS handshakes with peers.", meters.tls_errors.get());
}
