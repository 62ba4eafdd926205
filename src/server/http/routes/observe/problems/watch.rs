//! Finds the problems that no request or feature reports by itself.

use std::time::Duration;

use comb_broker::memory::mib;
use comb_broker::tasks;
use comb_storage::io::disk_space;
use comb_storage::problems::Code;

use crate::http::App;
use crate::http::routing::audit::log::AuditLog;

const INTERVAL: Duration = Duration::from_secs(2);

/// A disk is nearly full with a tenth of its size left, but not with more than this.
const LOW_BYTES_MAX: u64 = 4 << 30;

/// Runs until it is dropped.
pub(crate) async fn watch(app: &App) {
    let board = &app.meters().problems;
    let audit_failures = || AuditLog::get().map_or(0, AuditLog::failures);
    let (mut failures, mut logged) = (audit_failures(), Vec::new());
    loop {
        let certificates = app.security.certificate_problems();
        for problem in certificates.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::warn!(code = problem.code.name(), "{}", problem.message());
        }
        logged = certificates;
        if std::mem::replace(&mut failures, audit_failures()) < failures {
            board.note(Code::AuditLogFailing.generic());
        }
        check_disk(app).await;
        tokio::time::sleep(INTERVAL).await;
        board.age(INTERVAL.as_secs());
    }
}

async fn check_disk(app: &App) {
    let (data, reserve) = (app.config.data.clone(), app.config.log.reserve_bytes);
    let Ok(Ok((free, total))) = tasks::spawn_blocking(move || disk_space(&data)).await else { return };
    if free < reserve.saturating_mul(2).max(LOW_BYTES_MAX.min(total / 10)) {
        let cause =
            format!("the disk has {} free, and pushes are rejected below {}", mib(free), mib(reserve));
        app.meters().problems.raise(Code::DiskLow.because(cause).count(free));
    } else {
        app.meters().problems.clear(Code::DiskLow);
    }
}
