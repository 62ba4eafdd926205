//! `/api/v1/raft`: the state of the cluster, its members and its leader.
//!
//! A change may have to go to the next leader, so its handler only peeks at the body.

use std::sync::Arc;

use comb_broker::config::cluster::peer_address;
use comb_cluster::replication::{Change, ChangeError, ClusterStatus, Profile, Role};
use comb_storage::format::FORMAT_VERSION;
use comb_storage::problems::{Code, Problem};
use serde::Serialize;
use tokio::sync::oneshot;

use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Placement, Request, Route, Scope};
use crate::service::Error;
use crate::service::json::{Text, envelope, given, parse};

pub(super) fn routes() -> Vec<Route> {
    let changes = [
        Route::post("/api/v1/raft/members", add)
            .rules(Level::Admin, Scope::Denied, Audit::As("cluster.add"), Limit::Normal)
            .id("addClusterMember")
            .summary("Add a waiting node; it votes when it has caught up")
            .details(
                "It fails with 404 `unknown_member`, 409 `change_rejected` or `not_a_cluster`, or 503 \
                 `outcome_unknown` if the change may still take effect.",
            )
            .body::<AddMemberRequest>()
            .example_body(r#"{"address":"node4.example.com:6732"}"#),
        Route::delete("/api/v1/raft/members/{member}", remove)
            .rules(Level::Admin, Scope::Denied, Audit::As("cluster.remove"), Limit::Drain)
            .id("removeClusterMember")
            .summary("Remove the member with this id or peer address")
            .details(
                "It fails with 404 `unknown_member`, 409 `change_rejected` or `not_a_cluster`, or 503 \
                 `outcome_unknown` if the change may still take effect.",
            ),
        Route::post("/api/v1/raft/transfer", transfer)
            .rules(Level::Admin, Scope::Denied, Audit::As("cluster.transfer"), Limit::Drain)
            .id("transferLeadership")
            .summary("Make another member the leader")
            .details(
                "It fails with 404 `unknown_member`, 409 `change_rejected` or `not_a_cluster`, or 503 \
                 `outcome_unknown` if the change may still take effect.",
            )
            .optional_body::<TransferRequest>()
            .example_body(r#"{"to":"node2.example.com:6732"}"#),
    ];
    let views = [
        Route::get("/api/v1/raft/status", status)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getClusterStatus")
            .summary("The cluster as this node sees it")
            .placement(Placement::AnyNode),
        Route::get("/api/v1/raft/members", status)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("listClusterMembers")
            .summary("The cluster as the leader sees it"),
    ];
    let changes = changes.map(|route| route.placement(Placement::Membership));
    views.into_iter().chain(changes).map(Route::returns::<ClusterView>).collect()
}

envelope!(
    /// A node to add.
    AddMemberRequest {
        /// Its `cluster.address`.
        "address" address: Option<Text<'a>> [required],
    }
);

envelope!(
    /// The next leader.
    TransferRequest {
        /// The id or peer address of a voter. The default is the most current one.
        "to" to: Option<Text<'a>>,
    }
);

/// A node's view of its cluster.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ClusterView {
    /// False on a single node.
    enabled: bool,
    /// Null until the node is a member.
    cluster_id: Option<String>,
    node_id: Option<String>,
    /// This node's peer address.
    address: Option<String>,
    /// `waiting`, `learner`, `follower`, `candidate`, `leader` or `removed`.
    #[cfg_attr(test, schemars(extend("enum" = ["waiting", "learner", "follower", "candidate", "leader", "removed"])))]
    role: &'static str,
    term: u64,
    leader: Option<ClusterLeader>,
    last_log_index: u64,
    /// The last index that is known to be durable on a majority.
    commit_index: u64,
    /// The last index that is durable in the local data directory.
    applied_index: u64,
    /// Entries up to this index have been removed from the local Raft log.
    purged_index: u64,
    /// Whether the node has a leader and its data is close to the leader's.
    current: bool,
    /// Set while the node receives a snapshot.
    snapshot: Option<SnapshotProgress>,
    /// The data format version in use. A cluster commits a newer one when every member reads it. Null until the node
    /// is a member.
    format_version: Option<u16>,
    /// The newest data format version that this node reads.
    newest_format_version: u16,
    members: Vec<ClusterMember>,
    /// Whether any one node can be stopped, as far as this node knows. False on a single node.
    healthy: bool,
    problems: Vec<ClusterProblem>,
}

/// A condition that needs attention.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ClusterProblem {
    /// Its kind, such as `unreachable`, `disk_full` or `weaker_settings`.
    code: &'static str,
    /// The peer address of the affected member.
    member: Option<String>,
    /// The cause and the remedy.
    message: String,
    /// Whether it makes stopping a node unsafe.
    critical: bool,
}

/// The leader and its peer address.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ClusterLeader {
    id: String,
    address: String,
}

/// How much of a snapshot has arrived.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct SnapshotProgress {
    received_bytes: u64,
    total_bytes: u64,
}

/// A member of the cluster.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ClusterMember {
    id: String,
    address: String,
    /// False for a learner.
    voter: bool,
    leader: bool,
    /// The last index that it has synced. Only the leader knows it.
    matched_index: Option<u64>,
    /// Whether it responded within the election timeout. Only the leader knows it.
    reachable: Option<bool>,
    /// The newest data format version that it reads. Only the leader knows it, and only while the member responds.
    newest_format_version: Option<u16>,
    /// Whether its data is usable and close to the leader's. This and the next three fields are null if it has not
    /// reported them.
    ready: Option<bool>,
    /// Committed entries that it has not applied to its data directory.
    applied_lag: Option<u64>,
    /// Free space on its disk.
    free_bytes: Option<u64>,
    /// The release that it runs.
    version: Option<String>,
    /// Rises with each report that this node receives from it.
    reports: u64,
}

impl ClusterView {
    fn of(app: &App) -> ClusterView {
        let Some(cluster) = &app.cluster else {
            let (term, durable, staged) = app.status.positions();
            return ClusterView {
                role: role_name(Role::Leader),
                term,
                last_log_index: staged,
                commit_index: durable,
                applied_index: durable,
                current: app.check_ready().is_ok(),
                format_version: Some(FORMAT_VERSION),
                newest_format_version: FORMAT_VERSION,
                ..ClusterView::default()
            };
        };
        let status = cluster.node.status();
        let leader = status.leader.as_ref().map(|(id, _)| *id);
        let members = status.members.iter().map(|member| ClusterMember {
            id: member.id.to_string(),
            address: member.address.to_string(),
            voter: member.is_voter,
            leader: leader == Some(member.id),
            matched_index: member.matched_index,
            reachable: member.is_reachable,
            newest_format_version: member.format_version,
            ready: member.is_ready,
            applied_lag: member.applied_lag,
            free_bytes: member.free_bytes,
            version: member.version.clone(),
            reports: member.heard,
        });
        let problems = status.problems.iter().map(|problem| ClusterProblem {
            code: problem.code.name(),
            member: problem.affected.member.clone(),
            message: problem.message(),
            critical: problem.forbids_stop,
        });
        ClusterView {
            enabled: true,
            cluster_id: status.cluster.map(|id| format!("{id:032x}")),
            node_id: status.node.map(|id| id.to_string()),
            address: Some(cluster.address.clone()),
            role: role_name(status.role),
            term: status.term,
            last_log_index: status.last_index,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            purged_index: status.purged_index,
            current: status.is_current,
            snapshot: status
                .snapshot
                .map(|(received_bytes, total_bytes)| SnapshotProgress { received_bytes, total_bytes }),
            format_version: status.format_version,
            newest_format_version: FORMAT_VERSION,
            members: members.collect(),
            healthy: is_healthy(&status),
            problems: problems.collect(),
            leader: status
                .leader
                .map(|(id, address)| ClusterLeader { id: id.to_string(), address: address.to_string() }),
        }
    }
}

pub(crate) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Waiting => "waiting",
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Removed => "removed",
    }
}

/// Whether any one node can be stopped.
pub(crate) fn is_healthy(status: &ClusterStatus) -> bool {
    status.is_current && !status.problems.iter().any(|problem| problem.forbids_stop)
}

/// Why this node needs an operator before it can serve clients, and the remedy.
pub(crate) fn blocked_because(status: &ClusterStatus) -> Option<String> {
    if status.is_outdated() {
        return status.problems.first().map(Problem::message);
    }
    let own =
        status.members.iter().find(|member| Some(member.id) == status.node).map(|member| &*member.address);
    let mut problems = status.problems.iter().filter(|it| it.affected.member.as_deref() == own);
    let diverged = problems
        .find(|problem| problem.code == Code::Diverged && status.leader.is_none())
        .map(Problem::message);
    diverged.or_else(|| {
        status.weaknesses.iter().any(|name| name == Profile::CLIENT_CERTIFICATES).then(||
            "another member requires client certificates and this node does not; use that member, and give all \
             nodes the same tls.client_ca_file and tls.client_auth".to_owned(),
        )
    })
}

/// Why a node in this state may fail to serve requests, and the remedy.
pub(crate) fn unavailable_because(status: &ClusterStatus) -> String {
    if let Some(cause) = blocked_because(status) {
        return cause;
    }
    match (status.role, &status.leader) {
        _ if status.node.is_none() => "this node is starting",
        (Role::Waiting, _) => {
            "this node is not a member of a cluster. If it has lost its Raft log, start the other members, which add it again. \
             If it is new, add it with `combctl cluster add`; only the first node of a new cluster needs `combctl cluster init`"
        }
        (Role::Removed, _) => {
            "this node was removed from its cluster; use another node. To add it again, restart it with an \
             empty data directory"
        }
        (_, None) => "this node knows no leader; check that a majority of the nodes run and reach each other",
        (Role::Leader, _) => "this node is taking over or handing over the leadership",
        _ if status.snapshot.is_some() => "this node is copying a snapshot from another member",
        _ if !status.is_current => "this node is catching up with the leader",
        _ => "the leader does not accept requests from this node; check the logs of both",
    }
    .to_owned()
}

async fn status(request: &mut Request) -> Reply {
    Ok(json_value(&ClusterView::of(&request.app)))
}

async fn add(request: &mut Request) -> Reply {
    let app = Arc::clone(&request.app);
    let body: AddMemberRequest<'_> =
        parse(request.peek_body().await?, app.config.limits.json_depth, "member")?;
    let address = given(&body.address).map(str::trim).filter(|address| peer_address(address).is_some());
    let address = address.ok_or_else(|| {
        ApiError::bad_request(
            "address must be the new node's cluster.address, such as node4.example.com:6732",
        )
    })?;
    change(&app, Change::Add(address.to_owned())).await
}

async fn remove(request: &mut Request) -> Reply {
    change(&request.app, Change::Remove(request.param("member")?)).await
}

async fn transfer(request: &mut Request) -> Reply {
    let (app, bytes) = (Arc::clone(&request.app), request.peek_body().await?);
    let bytes = if bytes.trim_ascii().is_empty() { b"{}" } else { bytes };
    let body: TransferRequest<'_> = parse(bytes, app.config.limits.json_depth, "transfer")?;
    change(&app, Change::Transfer(given(&body.to).map(|to| to.trim().to_owned()))).await
}

async fn change(app: &App, change: Change) -> Reply {
    let cluster = app.cluster.as_ref().ok_or_else(|| {
        Error::conflict("not_a_cluster", "this is a single node; convert it with `combctl cluster init`")
    })?;
    let (done, result) = oneshot::channel();
    cluster.node.change(change, Box::new(move |result| drop(done.send(result))));
    let Ok(Ok(result)) = tokio::time::timeout(app.patience(), result).await else {
        return Err(ApiError::outcome_unknown(
            "the change was not confirmed and may still take effect; check `combctl cluster status`"
                .to_owned(),
        ));
    };
    match result {
        Ok(()) => Ok(json_value(&ClusterView::of(app))),
        Err(ChangeError::NotLeader) => Err(ApiError::not_leader()),
        Err(ChangeError::UnknownMember(text)) => Err(Error::missing("unknown_member", &text).into()),
        Err(ChangeError::Rejected(text)) => Err(Error::conflict("change_rejected", text).into()),
        Err(ChangeError::OutcomeUnknown(text)) => Err(ApiError::outcome_unknown(text)),
    }
}
