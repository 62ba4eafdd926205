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
    /// The size of the table at the last rejection.
    rejected_at_bytes: Number,
}

impl Tables {
    pub(crate) fn named(&self) -> [(&'static str, &TableMeters); 3] {
        [("kv", &self.kv), ("timers", &self.timers), ("streams", &self.streams)]
    }
}

impl TableMeters {
    pub(crate) fn count_rejection(&self) {
        self.rejections.add(1);
        // An oversized write does not make a table full.
        if self.memory_bytes.get() >= self.limit_bytes.get() / 2 {
            self.rejected_at_bytes.set(self.memory_bytes.get());
        }
    }

    /// Whether it is as large as when it last rejected a write.
    pub(crate) fn is_full(&self) -> bool {
        (1..=self.memory_bytes.get()).contains(&self.rejected_at_bytes.get())
    }
}
