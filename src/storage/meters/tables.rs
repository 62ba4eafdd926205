//! Sizes and counters of the row tables.

use super::Number;

#[derive(Debug, Default)]
pub struct Tables {
    pub kv: TableMeters,
    pub timers: TableMeters,
    pub streams: TableMeters,
    pub expired_keys: Number,
}

#[derive(Debug, Default)]
pub struct TableMeters {
    pub rows: Number,
    pub memory_bytes: Number,
    pub limit_bytes: Number,
    pub writes: Number,
    pub rejections: Number,
    /// The size of the table at the last rejection.
    rejected_at_bytes: Number,
}

impl Tables {
    pub fn named(&self) -> [(&'static str, &TableMeters); 3] {
        [("kv", &self.kv), ("timers", &self.timers), ("streams", &self.streams)]
    }
}

impl TableMeters {
    pub fn count_rejection(&self) {
        self.rejections.add(1);
        // An oversized write does not make a table full.
        if self.memory_bytes.get() >= self.limit_bytes.get() / 2 {
            self.rejected_at_bytes.set(self.memory_bytes.get());
        }
    }

    /// Whether it is as large as when it last rejected a write.
    pub fn is_full(&self) -> bool {
        (1..=self.memory_bytes.get()).contains(&self.rejected_at_bytes.get())
    }
}
