//! What is known about each order, and the checks that follow from it.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Its push was confirmed.
pub(super) const CONFIRMED: u8 = 1;
/// A `completed` ack succeeded.
pub(super) const COMPLETED: u8 = 2;
/// It is, or after a lost response may be, a dead letter that the operator purges.
pub(super) const WRITTEN_OFF: u8 = 4;

/// A reading of `GET /api/v1/status/memory`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Memory {
    limit_bytes: u64,
    accounted_bytes: u64,
    anonymous_bytes: u64,
    stored_partitions: u64,
    rejecting: bool,
    parts: Value,
}

#[derive(Debug, Default)]
pub(super) struct Book {
    /// The flags of each order, by number.
    orders: Vec<u8>,
    /// Confirmed orders that are neither completed nor written off.
    pub(super) open: u64,
    /// Orders that consumers have taken or are about to take, for pacing.
    pub(super) taken: u64,
    pub(super) is_drained: bool,
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// Responses other than success, by request and by status and code.
    rejections: BTreeMap<&'static str, BTreeMap<String, u64>>,
    /// The reading with the most accounted memory.
    peak: Option<Memory>,
    anonymous_bytes_max: u64,
    pub(super) stored_partitions_max: u64,
    /// Accounted memory as a percentage of anonymous memory, while the daemon rejects or has partitions on disk.
    percentages: BTreeMap<u64, u64>,
    /// The same samples, by the MiB between accounted and anonymous memory.
    differences: BTreeMap<u64, u64>,
}

fn is_open(flags: u8) -> bool {
    flags == CONFIRMED
}

impl Book {
    pub(super) fn new_orders(&mut self, count: usize) -> Range<usize> {
        let first = self.orders.len();
        self.orders.resize(first + count, 0);
        first..first + count
    }

    pub(super) fn len(&self) -> usize {
        self.orders.len()
    }

    pub(super) fn has(&self, order: usize, flag: u8) -> bool {
        self.orders.get(order).is_some_and(|flags| flags & flag != 0)
    }

    pub(super) fn mark(&mut self, order: usize, flag: u8) {
        let Some(flags) = self.orders.get_mut(order) else { return self.count("neverPushed", 1) };
        self.open = self.open + u64::from(is_open(*flags | flag)) - u64::from(is_open(*flags));
        *flags |= flag;
    }

    pub(super) fn count(&mut self, what: &'static str, number: u64) {
        *self.counts.entry(what).or_default() += number;
    }

    pub(super) fn rejected(&mut self, request: &'static str, response: String) {
        *self.rejections.entry(request).or_default().entry(response).or_default() += 1;
    }

    pub(super) fn rejected_pushes(&self) -> u64 {
        self.rejections
            .get("push")
            .and_then(|responses| responses.get("429 memory_full"))
            .copied()
            .unwrap_or(0)
    }

    pub(super) fn observe(&mut self, memory: Memory) {
        self.anonymous_bytes_max = self.anonymous_bytes_max.max(memory.anonymous_bytes);
        self.stored_partitions_max = self.stored_partitions_max.max(memory.stored_partitions);
        if memory.rejecting || memory.stored_partitions > 0 {
            *self
                .differences
                .entry(memory.accounted_bytes.abs_diff(memory.anonymous_bytes) >> 20)
                .or_default() += 1;
            *self
                .percentages
                .entry(memory.accounted_bytes * 100 / memory.anonymous_bytes.max(1))
                .or_default() += 1;
        }
        if self.peak.as_ref().is_none_or(|peak| peak.accounted_bytes < memory.accounted_bytes) {
            self.peak = Some(memory);
        }
    }

    pub(super) fn results(&self) -> Value {
        let with = |flag: u8| self.orders.iter().filter(|flags| *flags & flag != 0).count();

        json!({
            "confirmed": with(CONFIRMED), "completed": with(COMPLETED), "writtenOff": with(WRITTEN_OFF), "missing": self.open,
            "counts": self.counts, "rejections": self.rejections, "peak": self.peak,
            "anonymousBytesMax": self.anonymous_bytes_max, "storedPartitionsMax": self.stored_partitions_max,
            "accountedPercentUnderPressure": spread(&self.percentages),
            "unaccountedMibUnderPressure": spread(&self.differences),
        })
    }

    pub(super) fn failures(&self) -> Vec<String> {
        let counted = |what| self.counts.get(what).copied().unwrap_or(0);
        let overloaded =
            ["pop", "ack"].into_iter().filter_map(|request| self.rejections.get(request)).flatten();
        let overloaded =
            overloaded.filter(|(response, _)| response.starts_with("429")).map(|(_, count)| count).sum();
        [
            (self.open, "confirmed orders were lost, or the backlog did not drain in time"),
            (counted("neverPushed"), "delivered orders were never pushed"),
            (counted("deliveredAfterCompletion"), "orders were delivered again after a successful ack"),
            (counted("storedTwice"), "resent orders were not recognized as duplicates"),
            (overloaded, "pops or acks were rejected with 429"),
        ]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, text)| format!("{count} {text}"))
        .collect()
    }
}

fn spread(counts: &BTreeMap<u64, u64>) -> Value {
    let values: Vec<u64> = counts.iter().flat_map(|(value, count)| (0..*count).map(|_| *value)).collect();
    json!({ "min": values.first(), "median": values.get(values.len() / 2), "max": values.last() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_confirmed_orders_without_an_outcome_are_missing() {
        let mut book = Book::default();
        assert_eq!(book.new_orders(4), 0..4);
        book.mark(0, COMPLETED); // before the producer has its response
        (0..3).for_each(|order| book.mark(order, CONFIRMED));
        book.mark(1, WRITTEN_OFF);
        book.rejected("push", "429 memory_full".to_owned());
        book.rejected("ack", "503 retry".to_owned());
        assert!(matches!(&book.failures()[..], [only] if only.starts_with("1 confirmed orders were lost")));
        book.mark(2, COMPLETED);
        assert_eq!(book.failures(), [""; 0]);
        book.mark(4, COMPLETED);
        book.rejected("pop", "429 memory_full".to_owned());
        assert_eq!(
            book.failures(),
            ["1 delivered orders were never pushed", "1 pops or acks were rejected with 429"]
        );
    }
}
