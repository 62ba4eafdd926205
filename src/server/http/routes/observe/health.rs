//! `GET /health` (pushes are accepted), `/health/ready` (clients are served) and `/health/live` (the process runs).

use comb_cluster::replication::Role;
use comb_storage::format::attribute::Activity;
use comb_storage::io::Clock;
use comb_storage::problems::Code;
use hyper::StatusCode;
use hyper::header::{HeaderValue, RETRY_AFTER};

use super::problems;
use crate::http::App;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::model::archive::ArchiveHealth;
use crate::http::model::node::{Health, Liveness, LogStatus, Readiness, RecoveryProgress};
use crate::http::model::scrub::ScrubHealth;
use crate::http::routes::cluster::{blocked_because, role_name, unavailable_because};
use crate::http::routing::{Audit, Level, Limit, Placement, Request, Route, Scope};
use crate::service::Phase;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/health", health)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getHealth")
            .placement(Placement::AnyNode)
            .summary("Whether requests are served")
            .details(
                "The `phase` of a 503 is `recovering` (see `progress`; also without token keys, and in \
                 a cluster without a leader, while catching up or before joining; see `cause`), \
                 `stopping`, `full`, `stalled` (a write has been outstanding for five seconds) or \
                 `poisoned` (storage has failed). It describes the node that is asked, and `raft` has \
                 its role, term and positions. `problems` has the worst of each code, checked at most \
                 every five seconds; above about 16,000 partitions and cursors, backlogs appear only \
                 while another view of the problems is in use. Without a token it reveals only the \
                 codes. `archive` is null without an archive and on a follower; its `state` is `ok`, \
                 `snapshotting` (after the first start or a gap, and until offloaded segments have been \
                 checked), `failing` (see `error`) or `conflict`. `scrub` lists the first 10 findings, \
                 and `encryptionErrors` the missing keys; neither changes the status.",
            )
            .returns::<Health>()
            .responds::<Health>(StatusCode::SERVICE_UNAVAILABLE, "The node does not accept writes."),
        Route::get("/health/ready", readiness)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getReadiness")
            .placement(Placement::AnyNode)
            .summary("Whether to send clients to this node; still 200 when the disk is full")
            .returns::<Readiness>()
            .responds::<Readiness>(StatusCode::SERVICE_UNAVAILABLE, "The node cannot serve clients."),
        Route::get("/health/live", liveness)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getLiveness")
            .placement(Placement::AnyNode)
            .summary("Whether the process is alive")
            .returns::<Liveness>(),
    ]
}

/// Where the daemon is in its life, as requests see it.
pub(crate) fn phase(app: &App) -> Phase {
    if let Some(cluster) = &app.cluster {
        if cluster.is_stopping() {
            return Phase::Stopping;
        }
        let status = cluster.node.status();
        match app.status.phase() {
            // A leadership has ended, and the data directory is about to be reopened. A real failure stops the process.
            Phase::Stopping | Phase::Poisoned => return Phase::Recovering,
            _ if blocked_because(&status).is_some() => return Phase::Recovering,
            _ if status.role == Role::Leader => {}
            phase if status.is_current && phase.serves() => return phase,
            _ => return Phase::Recovering,
        }
    }
    // Ready only with a handle: the phase may be set an instant before requests can be served.
    match app.status.phase() {
        phase if phase.serves() && app.check_ready().is_err() => Phase::Recovering,
        phase if phase.serves() && app.status.is_stalled(Clock::system().boot_us()) => Phase::Stalled,
        phase => phase,
    }
}

/// The role and the log positions. A single node leads as long as it serves.
pub(crate) fn raft(app: &App) -> LogStatus {
    let phase = phase(app);
    let (role, (term, applied, commit)) = match app.cluster.as_ref().map(|cluster| cluster.node.status()) {
        Some(status) => (role_name(status.role), (status.term, status.applied_index, status.commit_index)),
        None => (if phase.serves() { "leader" } else { "stopped" }, app.status.positions()),
    };
    LogStatus {
        role,
        leader: role == "leader",
        term,
        applied,
        commit,
        lag: commit.saturating_sub(applied),
        storage_ready: phase == Phase::Ready,
        cluster_version: 1,
        kinds: 0,
    }
}

/// Lets a client with any token notice that a follower forwards its requests to an older release.
fn leader_version(app: &App) -> Option<String> {
    let Some(cluster) = &app.cluster else { return Some(env!("CARGO_PKG_VERSION").to_owned()) };
    let status = cluster.node.status();
    let (leader, _) = status.leader.as_ref()?;
    status.members.iter().find(|member| member.id == *leader)?.version.clone()
}

fn rejects_all_tokens(app: &App) -> bool {
    app.security.authenticator.as_ref().is_some_and(|it| it.has_no_keys())
}

pub(super) fn accepts_pushes(app: &App, phase: Phase) -> bool {
    phase == Phase::Ready && !rejects_all_tokens(app)
}

fn probe_response(passes: bool, body: &impl serde::Serialize) -> Reply {
    let mut response =
        json_status(if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, body);
    if !passes {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    Ok(response)
}

/// Consumers and operators must reach a node with a full disk, because they free the space.
async fn readiness(request: &mut Request) -> Reply {
    let app = &*request.app;
    // Other inactive shards stay reachable, because `combctl` may have to rejoin them through a load balancer.
    let is_replaced = app.status.shard.membership().is_some_and(|own| own.activity == Activity::Replaced);
    let ready = matches!(phase(app), Phase::Ready | Phase::Full) && !rejects_all_tokens(app) && !is_replaced;
    probe_response(ready, &Readiness { ready })
}

/// Whether pushes work now: 200, or 503 with what is in the way.
async fn health(request: &mut Request) -> Reply {
    let problems = problems::for_probe(&request.app).await;
    let app = &*request.app;
    let (status, phase) = (&app.status, phase(app));
    let passes = accepts_pushes(app, phase);
    let lacks_keys = phase == Phase::Ready && !passes;
    let (word, name) = match phase {
        _ if lacks_keys => ("settling", "recovering"),
        Phase::Recovering => ("settling", "recovering"),
        Phase::Ready => ("healthy", "ready"),
        Phase::Poisoned => ("poisoned", "poisoned"),
        Phase::Stopping => ("stopping", "stopping"),
        Phase::Full => ("full", "full"),
        Phase::Stalled => ("stalled", "stalled"),
    };
    let (done, all) = status.progress();
    let body = Health {
        status: word,
        engine: "comb",
        version: env!("CARGO_PKG_VERSION"),
        leader_version: leader_version(app),
        now_ms: crate::http::routing::start_by::now_ms(),
        phase: name,
        backend: status.backend(),
        cause: match &app.cluster {
            _ if lacks_keys => Some(Code::TokenKeysUnavailable.generic().message()),
            Some(cluster) if phase == Phase::Recovering => Some(unavailable_because(&cluster.node.status())),
            _ => status.cause(),
        },
        progress: RecoveryProgress { done_bytes: done, total_bytes: all },
        raft: raft(app),
        scrub: ScrubHealth::of(app),
        archive: ArchiveHealth::of(status),
        encryption_errors: status.encryption.missing_keys().iter().map(ToString::to_string).collect(),
        problems,
    };
    probe_response(passes, &body)
}

/// The process runs.
async fn liveness(_: &mut Request) -> Reply {
    Ok(json_value(&Liveness { status: "alive" }))
}
