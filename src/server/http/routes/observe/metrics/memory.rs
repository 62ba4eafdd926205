//! Metrics of the memory budget.

use super::page::{Page, by};
use crate::http::App;
use crate::http::routes::observe::memory::MemoryStatus;

pub(super) fn write(page: &mut Page, app: &App) {
    partition_tables(page, app);
    let memory = MemoryStatus::of(app);
    let parts = memory.parts.iter().map(|part| (part.name, part.bytes as f64));
    page.gauges("queen_memory_part_bytes", "Estimated memory by use.", by("part", parts));
    for (name, help, bytes) in [
        ("queen_memory_limit_bytes", "The effective memory.limit.", memory.limit_bytes),
        ("queen_memory_accounted_bytes", "The sum of queen_memory_part_bytes.", memory.accounted_bytes),
        ("queen_memory_anonymous_bytes", "Anonymous memory of the process.", memory.anonymous_bytes),
        ("queen_memory_other_bytes", "Anonymous memory that no part explains.", memory.other_bytes),
        ("queen_memory_reserved_bytes", "Memory kept for draining the backlog.", memory.reserved_bytes),
    ] {
        page.gauge(name, help, bytes as f64);
    }
    let tables = app.status.tables();
    page.gauge(
        "queen_stored_dead_letters",
        "Dead letters that are in a table on disk.",
        tables.stored_letters as f64,
    );
    page.counter("queen_dead_letter_loads", "Dead letters read from a table.", tables.loaded_letters);
    page.gauge(
        "queen_memory_fullness_ratio",
        "Used and reserved share of the memory that producers may fill; they are rejected at 1.",
        memory.fullness,
    );
    page.gauge(
        "queen_memory_rejecting",
        "1 while requests are rejected for memory.",
        f64::from(memory.rejecting),
    );
    page.counter(
        "queen_memory_rejections",
        "Requests rejected by memory.limit.",
        app.status.memory.rejections.get(),
    );
}

fn partition_tables(page: &mut Page, app: &App) {
    let report = app.status.tables();
    page.gauge("queen_stored_partitions", "Partitions that are in a table on disk.", report.stored as f64);
    page.gauge("queen_partition_tables", "Partition tables in use.", report.tables.len() as f64);
    page.gauge("queen_partition_table_bytes", "Size of both copies of those tables.", report.bytes as f64);
    page.gauge(
        "queen_partition_tables_degraded",
        "Tables with a corrupt or missing copy.",
        report.degraded.len() as f64,
    );
    page.counter("queen_partition_table_repairs", "Degraded tables that were replaced.", report.repaired);
    page.counter("queen_partition_loads", "Partitions read from a table.", report.loaded);
    page.counter(
        "queen_partition_blocking_loads",
        "Loads that the storage thread waited for.",
        report.blocking_loads,
    );
}
