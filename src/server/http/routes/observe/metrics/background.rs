//! Metrics of debts, timers, compaction, compression, the scrub and the audit log.

use comb_storage::meters::{DebtMeters, KINDS, Meters, Rewrites};

use super::page::{Page, by};
use crate::http::routing::audit::log::AuditLog;
use crate::service::Service;

pub(super) fn write(page: &mut Page, meters: &Meters) {
    super::timers::write(page, &meters.timers);
    rewrites(page, &meters.rewrites);
    debts(page, &meters.debts);
    let scrub = &meters.scrub;
    if scrub.enabled.get() > 0 {
        page.gauge(
            "queen_scrub_corrupt_files",
            "Corrupt or missing files that are in use. At most 100 are counted.",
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

fn debts(page: &mut Page, meters: &DebtMeters) {
    let kinds = || KINDS.into_iter().zip(&meters.kinds);
    let amounts = kinds().map(|(kind, (amount, _))| (kind, amount.get() as f64));
    page.gauges("queen_background_debt", "Unfinished background work. The kinds are tables (partitions that a start would load), index_files (waiting to be written), merges (small partition tables), compaction (segments of growth while as many waited) and checkpoints (bytes since the newest one began).", by("kind", amounts));
    let limits = kinds().map(|(kind, (_, limit))| (kind, limit.get() as f64));
    page.gauges(
        "queen_background_debt_limit",
        "Pushes slow down from two thirds of this. With default settings the limits are about 690,000, 6, 48, 192 and 768 MiB. After five seconds at one, the daemon warns at most once a minute.",
        by("kind", limits),
    );
    let delay = [([], meters.delay_us.get() as f64 / 1e6)];
    page.counters("queen_push_delay_seconds", "Time that pushes waited for background work.", delay);
}

fn rewrites(page: &mut Page, meters: &Rewrites) {
    for (name, help, count) in [
        (
            "queen_compaction_moved_messages",
            "Live messages that compaction wrote again.",
            &meters.moved_messages,
        ),
        (
            "queen_compaction_moved_ids",
            "Ids of deleted messages that compaction wrote again.",
            &meters.moved_ids,
        ),
        ("queen_compaction_written_bytes", "Size of the moved messages and ids.", &meters.written_bytes),
        ("queen_compaction_segments", "Segments that were compacted.", &meters.compacted_segments),
        (
            "queen_compression_rewritten_messages",
            "Live messages in segments when they were compressed. It leaves out segments that tiering compressed for an upload.",
            &meters.compressed_messages,
        ),
    ] {
        page.counter(name, help, count.get());
    }
    page.gauge(
        "queen_compaction_waiting_segments",
        "Sparse segments that wait for compaction. Above 100, compaction is behind. In a cluster only the leader counts compaction.",
        meters.waiting_segments.get() as f64,
    );
    page.gauge(
        "queen_compaction_reclaimable_bytes",
        "Local disk space that compaction could free. It is an estimate, and 0 on a follower.",
        meters.reclaimable_bytes.get() as f64,
    );
}

pub(super) fn compression(page: &mut Page, service: &Service) {
    let totals = service.status.compression();
    page.gauge("queen_compressed_segments", "Segments that are stored compressed.", totals.segments as f64);
    page.gauge(
        "queen_compressed_stored_bytes",
        "Size on disk of the compressed segments and index files.",
        totals.stored_bytes as f64,
    );
    page.gauge(
        "queen_compressed_original_bytes",
        "Size of those files before compression.",
        totals.original_bytes as f64,
    );
    page.gauge(
        "queen_compression_pending_segments",
        "Sealed segments that wait for compression.",
        totals.pending_segments as f64,
    );
}
