//! Starts compactions and erasures, and reports their progress (`docs/storage/DELETION.md`).

use std::sync::Arc;

use comb_cluster::replication::Role;
use comb_storage::io::Clock;
use comb_storage::meters::Erased;
use comb_storage::problems::{Code, Problem};
use comb_storage::types::WallTime;
use serde::Serialize;

use crate::http::App;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::json::schema::Timestamp;
use crate::service::json::wire_time;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/compaction", status)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getCompaction")
            .summary("Reclaimable space, and the progress of compaction and erasure")
            .returns::<CompactionStatus>(),
        Route::post("/api/v1/compaction", start)
            .rules(Level::Admin, Scope::Denied, Audit::As("log.compact"), Limit::Drain)
            .id("startCompaction")
            .summary("Free the space of deleted messages now, or erase them")
            .details(
                "It returns an `id` at once. In the response of the GET, a compaction has ended when \
                 `finished` reaches that id; if `requested` is lower, a restart has forgotten it. An \
                 erasure has ended when the `round` of all `erasure.members` reaches the id, and is \
                 complete if `erasure.skippedSegments` is 0.",
            )
            .query::<CompactionQuery>()
            .returns::<CompactionStarted>()
            .example_query("erase=false&acceptLoss=false"),
    ]
}

parameters!(CompactionQuery {
    /// Remove every deleted payload from the files of all members.
    "erase" erase: bool,
    /// On a single node, read every local segment before responding, and give up the corrupt messages. Groups get dead
    /// letters for them.
    "acceptLoss" accept_loss: bool,
});

/// The work continues in the background.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct CompactionStarted {
    /// A compaction has ended when `finished` reaches this, and an erasure when the `round` of every member does.
    id: u64,
}

/// The state of compaction and erasure.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct CompactionStatus {
    /// An estimate for the leader's sealed local segments.
    reclaimable_bytes: u64,
    /// Freed files stay in `history/` for this long, unless the disk is short of space.
    recovery_window_seconds: u64,
    /// Whether the leader is working on a requested compaction or an erasure.
    running: bool,
    /// The ids of the last requested and the last finished compaction. A restart or a new leader resets both to 0.
    requested: u64,
    finished: u64,
    /// The segments of the current or last compaction or erasure.
    segments: u64,
    remaining_segments: u64,
    /// Those that the last one could not compact.
    skipped_segments: u64,
    erasure: ErasureStatus,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ErasureStatus {
    /// The deadline; 0 for none.
    within_seconds: u64,
    /// The last round that was requested.
    requested: u64,
    /// Segments that still hold deleted messages after the last round.
    skipped_segments: u64,
    /// What the leader's own files wait for.
    waits_for: Option<String>,
    members: Vec<MemberErasure>,
    /// When the archive's retention will have deleted what the last round erased. Null without an archive, and if
    /// its bucket keeps versions.
    archive_until: Option<Timestamp>,
    /// The archive's bucket keeps deleted objects as versions, which only its own lifecycle rule removes.
    archive_keeps_versions: bool,
    /// The copies that keep offloaded segments until their holds are released. Null until the archive has responded.
    holds: Option<Vec<String>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct MemberErasure {
    /// Null for a single node.
    address: Option<String>,
    reachable: bool,
    /// The last round that it has finished.
    round: u64,
    /// What was deleted before this time is erased.
    erased_before: Option<Timestamp>,
    /// Until when its recovery window keeps that data.
    recovery_window_until: Option<Timestamp>,
}

/// The address, reachability and last known round of each member that this node reports on.
fn members(app: &App) -> Vec<(Option<Arc<str>>, bool, Erased)> {
    let own = *app.meters().erasure.erased.lock();
    let Some(status) = app.cluster.as_ref().map(|it| it.node.status()).filter(|it| it.role == Role::Leader)
    else {
        return vec![(None, true, own)];
    };
    let members = status.members.into_iter().map(|member| {
        let erased = if Some(member.id) == status.node { own } else { member.erased };
        (Some(member.address), member.is_ready.is_some(), erased)
    });
    members.collect()
}

async fn start(request: &mut Request) -> Reply {
    let CompactionQuery { erase, accept_loss } = CompactionQuery::read(&request.query()?)?;
    Ok(json_value(&CompactionStarted { id: request.app.request_compaction(erase, accept_loss).await? }))
}

async fn status(request: &mut Request) -> Reply {
    let app = &*request.app;
    app.check_ready()?;
    let (meters, limits) = (&app.meters().erasure, app.thresholds);
    let (requests, own, (listed, holds)) =
        (meters.requests.lock().clone(), *meters.erased.lock(), meters.holds.lock().clone());
    let time = |us: u64| (us > 0).then_some(Timestamp(WallTime(us)));
    let members = members(app).into_iter().map(|(address, reachable, erased)| MemberErasure {
        address: address.map(|it| it.to_string()),
        reachable,
        round: erased.round,
        erased_before: time(erased.covers_us),
        recovery_window_until: time(erased.history_until_us),
    });
    let archive_keeps_versions = meters.is_versioned.get() > 0;
    let archived_us = limits
        .archived_seconds
        .filter(|_| own.round > 0 && !archive_keeps_versions)
        .map(|seconds| seconds * 1_000_000);
    Ok(json_value(&CompactionStatus {
        reclaimable_bytes: app.meters().rewrites.reclaimable_bytes.get(),
        recovery_window_seconds: limits.recovery_window_seconds,
        running: requests.finished < requests.requested || meters.purged.get() < meters.requested.get(),
        requested: requests.requested,
        finished: requests.finished,
        segments: requests.segments,
        remaining_segments: requests.remaining,
        skipped_segments: requests.skipped,
        erasure: ErasureStatus {
            within_seconds: limits.erase_within_seconds,
            requested: meters.requested.get(),
            skipped_segments: meters.skipped.get(),
            waits_for: meters.obstacle.lock().clone(),
            members: members.collect(),
            archive_until: archived_us.and_then(|us| time(own.finished_us + us)),
            archive_keeps_versions,
            holds: (limits.archived_seconds.is_none() || listed >= own.round).then_some(holds),
        },
    }))
}

/// Lists the members that have missed `log.erase_within_seconds`.
pub(crate) fn missed_deadlines(app: &App, list: &mut Vec<Problem>) {
    let (meters, deadline) = (&app.meters().erasure, app.thresholds.erase_within_seconds);
    if deadline == 0 || meters.enabled_us.get() == 0 {
        return;
    }
    for (address, is_reachable, erased) in members(app) {
        let since_us = erased.covers_us.max(meters.enabled_us.get());
        let seconds = Clock::system().wall_us().saturating_sub(since_us) / 1_000_000;
        if seconds < deadline {
            continue;
        }
        let cause = match meters.skipped.get() {
            _ if !is_reachable => "it does not respond".to_owned(),
            0 => {
                meters.obstacle.lock().clone().unwrap_or_else(|| "the current round has not ended".to_owned())
            }
            skipped => format!("{skipped} segments could not be compacted"),
        };
        let (name, since) = (address.as_deref().unwrap_or("this node"), wire_time(WallTime(since_us)));
        let cause = format!("{name} may still have data that was deleted after {since}: {cause}");
        list.push(Code::ErasureOverdue.because(cause).subject(name).seconds(seconds - deadline));
    }
}
