//! Metrics of the continuous archive.

use super::page::Page;
use crate::http::model::archive::ArchiveHealth;
use crate::service::Status;

pub(super) fn write(page: &mut Page, status: &Status) {
    let Some(health) = ArchiveHealth::of(status) else { return };
    let archive = &status.meters().archive;
    page.gauge(
        "queen_archive_lag_seconds",
        "Maximum age of the commits that a restore from the archive would lose.",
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
