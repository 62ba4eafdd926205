//! Metrics of timers, the scrub and the audit log.

use super::page::{Page, by};
use crate::http::routing::audit::log::AuditLog;
use crate::meters::Meters;

pub(super) fn write(page: &mut Page, meters: &Meters) {
    super::timers::write(page, &meters.timers);
    let scrub = &meters.scrub;
    if scrub.enabled.get() > 0 {
        page.gauge(
            "queen_scrub_corrupt_files",
            "Corrupt or missing files that are in use.",
            scrub.findings.load().len() as f64,
        );
        page.counter("queen_scrub_read_bytes", "Bytes read by the scrub.", scrub.bytes.get());
        page.counter("queen_scrub_passes", "Completed scrub passes.", scrub.passes.get());
        page.counter(
            "queen_scrub_errors",
            "Checks that failed for a reason other than corruption.",
            scrub.errors.get(),
        );
        page.gauge(
            "queen_scrub_completed_timestamp_seconds",
            "When the last pass ended; 0 if none has.",
            scrub.completed_us.get() as f64 / 1e6,
        );
    }
    if let Some(log) = AuditLog::get() {
        page.counters(
            "queen_audit_requests",
            "Audited requests, by what happened to their log lines.",
            by("outcome", log.counts()),
        );
    }
}
