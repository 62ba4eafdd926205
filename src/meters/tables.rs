//! Sizes and counters of the row tables.

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) kv: TableMeters,
    pub(crate) timers: TableMeters,
    pub(crate) streams: TableMeters,
    pub(crate) expired_keys: Number,
}

#[derive(Debug, Default)]
pub(crate) struct TableMeters {
    pub(crate) rows: Number,
    pub(crate) memory_bytes: Number,
    pub(crate) limit_bytes: Number,
    pub(crate) writes: Number,
    pub(crate) rejections: Number,
}
