//! Metrics of the continuous archive.

use comb_storage::meters::TieringMeters;

use super::page::Page;
use crate::http::model::archive::ArchiveHealth;
use crate::service::Status;

fn write_tiering(page: &mut Page, meters: &TieringMeters) {
    for (name, help, number) in [
        (
            "queen_tiering_remote_segments",
            "Segments that exist only in the archive.",
            &meters.remote_segments,
        ),
        (
            "queen_tiering_remote_bytes",
            "Stored size of the offloaded segments and their indexes.",
            &meters.remote_bytes,
        ),
        (
            "queen_tiering_foreign_segments",
            "Offloaded segments in another daemon's archive.",
            &meters.foreign_segments,
        ),
        ("queen_tiering_cache_bytes", "Disk space of the cache for offloaded segments.", &meters.cache_bytes),
    ] {
        page.gauge(name, help, number.get() as f64);
    }
    page.gauge(
        "queen_tiering_check_timestamp_seconds",
        "When the last check of the offloaded segments ended.",
        meters.checked_us.get() as f64 / 1e6,
    );
    page.counter("queen_tiering_fetches", "Requests for offloaded data.", meters.fetches.get());
    page.counter(
        "queen_tiering_fetched_bytes",
        "Offloaded bytes that were read.",
        meters.fetched_bytes.get(),
    );
    page.counter(
        "queen_tiering_fetch_errors",
        "Failed requests for offloaded data.",
        meters.fetch_errors.get(),
    );
}

pub(super) fn write(page: &mut Page, status: &Status) {
    if status.meters().tiering.enabled.get() == 1 {
        write_tiering(page, &status.meters().tiering);
    }
    let Some(health) = ArchiveHealth::of(status) else { return };
    let archive = &status.meters().archive;
    page.gauge(
        "queen_archive_lag_seconds",
        "Maximum age of the commits that a restore from the archive would lose. It also grows while a request hangs.",
        health.lag_seconds,
    );
    page.gauge(
        "queen_archive_conflict",
        "1 if the archive holds the history of another writer.",
        f64::from(health.state == "conflict"),
    );
    page.gauge(
        "queen_archive_held_bytes",
        "Obsolete log files that are kept until they have been uploaded.",
        status.pins().held_bytes() as f64,
    );
    page.gauge(
        "queen_archive_snapshot_timestamp_seconds",
        "When the newest archived snapshot was taken; 0 if there is none.",
        archive.snapshot_us.get() as f64 / 1e6,
    );
    page.counter(
        "queen_archive_uploaded_bytes",
        "Bytes written to the archive.",
        archive.uploaded_bytes.get(),
    );
    page.counter("queen_archive_errors", "Failed attempts to use the archive.", archive.errors.get());
    page.counter("queen_archive_gaps", "Ranges of commits that could not be archived.", archive.gaps.get());
}
