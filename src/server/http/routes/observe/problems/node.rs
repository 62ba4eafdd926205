//! The problems of this node and its cluster. Nothing here waits for storage or the disk.

use comb_broker::memory::mib;
use comb_storage::meters::LateQueue;
use comb_storage::problems::{Code, Problem};

use super::queues::duration;
use crate::http::App;
use crate::http::model::archive::ArchiveHealth;
use crate::http::routes::admin::compaction::missed_deadlines;
use crate::http::routes::cluster::unavailable_because;
use crate::http::routes::observe::health::phase;
use crate::service::Phase;
use crate::service::shards::{Stray, Verdict};

/// A schedule that has skipped fewer runs in a row is reported only if its unfinished run is old.
const REPORTED_SKIPS: u64 = 3;

const SOURCES: &[fn(&App, &mut Vec<Problem>)] = &[
    storage,
    shard,
    memory,
    tables,
    timers,
    schedules,
    corruption,
    partition_tables,
    archive,
    keys,
    missed_deadlines,
];

pub(super) fn list(app: &App) -> Vec<Problem> {
    let mut list = Vec::new();
    SOURCES.iter().for_each(|source| source(app, &mut list));
    list.extend(app.meters().problems.current());
    let Some(cluster) = &app.cluster else { return list };
    let own = list.into_iter().map(|problem| match problem.affected.queue {
        Some(_) => problem,
        None => problem.member(&cluster.address),
    });
    own.chain(cluster.node.status().problems).collect()
}

fn storage(app: &App, list: &mut Vec<Problem>) {
    list.push(match (phase(app), &app.cluster) {
        (Phase::Ready, _) => return,
        (Phase::Full, _) => Code::DiskFull.generic(),
        (Phase::Stalled, _) => Code::StorageStalled.generic(),
        (Phase::Stopping, _) => Code::NotReady.because("the node is shutting down"),
        (Phase::Recovering, None) => Code::NotReady.because("the node is recovering its data directory"),
        (Phase::Recovering, Some(cluster)) => Code::NotReady
            .because(unavailable_because(&cluster.node.status()))
            .split_remedy()
            .runbook_of(Code::NoLeader),
        (Phase::Poisoned, _) => Code::NotReady
            .because(format!("storage has failed: {}", app.status.cause().unwrap_or_default()))
            .remedy("check the disk and the kernel log, and restart the daemon"),
    });
}

fn shard(app: &App, list: &mut Vec<Problem>) {
    let status = &app.status.shard;
    // A follower has the map too, but only the leader compares it.
    if app.check_ready().is_err() {
        return;
    }
    if let Some(cause) = status.inactivity(status.membership().as_deref()) {
        return list.push(Code::ShardInactive.because(cause).split_remedy());
    }
    if let Some(Stray { shard, since, .. }) = status.stray() {
        let since = crate::http::wire_time(since);
        let cause = format!(
            "a former daemon of shard {shard} accepted writes after {since}, which the deployment lacks"
        );
        list.push(Code::ShardStray.because(cause));
    }
    let failures = status.failures();
    let code = match status.verdict() {
        Verdict::Unconfirmed => Code::ShardUnconfirmed,
        _ if !failures.is_empty() && failures.len() == status.peers.lock().len() => Code::ShardUnchecked,
        _ => return,
    };
    let causes = failures.iter().take(3).map(|(shard, cause)| format!(". Shard {shard}: {cause}"));
    list.push(code.because(code.generic().cause + &causes.collect::<String>()));
}

fn memory(app: &App, list: &mut Vec<Problem>) {
    let budget = &app.status.memory;
    let Some(shares) = budget.shares() else { return };
    let code = match budget.rejecting.get() > 0 || shares.fullness() >= 1.0 {
        true => Code::MemoryFull,
        false if shares.is_under_pressure() => Code::MemoryLow,
        false => return,
    };
    list.push(code.because(format!("{}: {}", code.generic().cause, shares.summary())).split_remedy());
}

fn tables(app: &App, list: &mut Vec<Problem>) {
    let mut check = |name: &str, setting: &str, used: u64, limit: u64, is_full: bool| {
        let (code, state) = match is_full {
            true => (Code::TableFull, "rejects writes"),
            false if limit > 0 && used >= limit - limit / 10 => (Code::TableLow, "is nearly full"),
            false => return,
        };
        let cause = format!("the {name} table {state}: it uses {} of {}", mib(used), mib(limit));
        let remedy = format!("delete entries, or raise {name}.{setting}");
        list.push(code.because(cause).remedy(remedy).subject(name).count(used));
    };
    for (name, table) in app.meters().tables.named() {
        check(name, "memory_bytes", table.memory_bytes.get(), table.limit_bytes.get(), table.is_full());
    }
    if let Ok(ephemeral) = app.ephemeral.get(app) {
        // The last eighth is kept for consumers.
        let (used, limit) = (ephemeral.lock().memory(), app.ephemeral.limits.memory_bytes / 8 * 7);
        check("ephemeral", "max_bytes", used, limit, limit > 0 && used >= limit - limit / 100);
    }
}

fn timers(app: &App, list: &mut Vec<Problem>) {
    let (meters, limit) = (&app.meters().timers, app.thresholds.late_seconds);
    if meters.oldest_late_us.get() / 1_000_000 < limit {
        return;
    }
    for LateQueue { queue, schedule, seconds } in meters.late.load().iter().filter(|it| it.seconds >= limit) {
        let what =
            schedule.as_ref().map_or_else(|| "a timer".to_owned(), |name| format!("schedule {name:?}"));
        let cause =
            format!("{what} of queue {queue:?} has been due for {} and has not fired", duration(*seconds));
        let mut problem = Code::TimersLate.because(cause).queue(queue).seconds(*seconds);
        problem.affected.subject.clone_from(schedule);
        list.push(problem);
    }
}

fn schedules(app: &App, list: &mut Vec<Problem>) {
    if app.check_ready().is_err() {
        return;
    }
    let is_lasting = |problem: &Problem| {
        problem.count >= Some(REPORTED_SKIPS) || problem.seconds >= Some(app.thresholds.late_seconds)
    };
    let problems = app.meters().timers.problems.load();
    list.extend(problems.iter().filter(|it| it.code != Code::ScheduleBlocked || is_lasting(it)).cloned());
}

fn corruption(app: &App, list: &mut Vec<Problem>) {
    let findings = app.meters().scrub.findings.load();
    // A member reports corruption to the cluster until it has repaired it.
    if let Some(cluster) = &app.cluster
        && cluster.node.status().problems.iter().all(|it| it.code != Code::Corrupt)
    {
        app.meters().problems.clear(Code::UnreadableMessage);
    }
    if let Some(first) = findings.first() {
        let others = match findings.len() {
            1 => String::new(),
            files => format!(" ({files} files are affected)"),
        };
        let cause = format!("the scrub found corruption in {}: {}{others}", first.file, first.problem);
        list.push(Code::Corrupt.because(cause).remedy(&first.remedy).count(findings.len() as u64));
    }
}

fn partition_tables(app: &App, list: &mut Vec<Problem>) {
    let mut report = app.status.tables();
    report.degraded.retain(|number| !report.lost.contains(number));
    let lost = || {
        match report.deferred {
        0 => Code::PartitionTableLost.generic(),
        count => Code::PartitionTableLost
            .because(format!(
                "both copies of a partition table are corrupt, so requests for some partitions fail; the latest \
                 changes of {count} of them are only in the log, so no checkpoint is written and the disk fills"
            ))
            .remedy(
                "stop the daemon, and copy the table from a backup that has it or run `combctl salvage`; deleting the \
                 affected queues also ends this",
            ),
    }
    };
    let file = |number: &u64| format!("checkpoints/{number}.tab");
    list.extend(report.lost.iter().map(|number| lost().subject(&file(number))));
    list.extend(report.degraded.iter().map(|it| Code::PartitionTableDegraded.generic().subject(&file(it))));
    // The error has the path of the data directory, which `/health` must not show.
    if report.failure.is_some() && report.lost.is_empty() {
        list.push(Code::PartitionTableFailing.generic());
    }
}

fn archive(app: &App, list: &mut Vec<Problem>) {
    // A cluster lists these for all of its members.
    if app.cluster.is_none() {
        list.extend(
            app.meters().tiering.findings.load().iter().filter(|it| it.code != Code::NotReady).cloned(),
        );
    }
    let Some(ArchiveHealth { lag_seconds, .. }) = ArchiveHealth::of(&app.status) else { return };
    if let Some(problem) = app.meters().archive.problem() {
        let code = if problem.is_conflict { Code::ArchiveConflict } else { Code::ArchiveFailing };
        list.push(code.because(&problem.text));
    }
    let seconds = lag_seconds as u64;
    if seconds >= app.thresholds.late_seconds {
        let cause = format!("a restore from the archive would lose the last {}", duration(seconds));
        list.push(Code::ArchiveBehind.because(cause).seconds(seconds));
    }
}

fn keys(app: &App, list: &mut Vec<Problem>) {
    for error in app.status.encryption.missing_keys() {
        let problem = Code::EncryptionKeyMissing.because(error.to_string()).split_remedy();
        list.push(match error {
            comb_broker::encryption::EncryptionError::MissingKey(id) => problem.subject(&id.to_string()),
            _ => problem,
        });
    }
    list.extend(app.security.authenticator.as_ref().and_then(|it| it.problem()));
    list.extend(app.security.certificate_problems());
    list.extend(app.security.failures.current());
}
