//! Metrics of the tables that hold key-value entries, timers and stream state.

use comb_storage::meters::{Number, TableMeters, Tables};

use super::page::{Page, by};

pub(super) fn write(page: &mut Page, tables: &Tables) {
    let all = tables.named();
    let each = |number: fn(&TableMeters) -> &Number| {
        by("table", all.map(|(name, table)| (name, number(table).get() as f64)))
    };
    page.gauges("queen_table_rows", "Stored rows.", each(|table| &table.rows));
    page.gauges("queen_table_memory_bytes", "Estimated memory use.", each(|table| &table.memory_bytes));
    page.gauges("queen_table_memory_limit_bytes", "The memory limit.", each(|table| &table.limit_bytes));
    page.counters("queen_table_writes", "Rows created or replaced.", each(|table| &table.writes));
    page.counters(
        "queen_table_rejections",
        "Requests rejected by the memory limit.",
        each(|table| &table.rejections),
    );
    page.counter("queen_kv_expired_keys", "Keys removed after their TTL.", tables.expired_keys.get());
}
