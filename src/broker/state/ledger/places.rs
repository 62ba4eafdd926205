//! The index from a message to its operation and to its entry in that operation's list of deliveries.
//!
//! Tens of thousands of messages can share one operation, so work for a single message must not search the list.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use comb_storage::format::ledger::{Delivery, Operation, Place, Settlement};
use comb_storage::types::{GroupId, LeaseId, Offset, PartitionId};
use hashbrown::HashMap;

use super::message_map::MessageMap;
use super::rows::Row;

/// Lists up to this length are searched directly.
const SHORT_LIST: usize = 32;

/// Once an operation lists this many passed messages, each new message replaces one of them.
const PASSED_MAX: usize = 16;

/// A message as one consumer group sees it.
pub(crate) type MessageKey = (GroupId, PartitionId, Offset);

#[cfg(test)]
thread_local! {
    /// List entries searched or reindexed on this thread, for tests that bound work.
    pub(crate) static VISITED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

fn visit(_entries: usize) {
    #[cfg(test)]
    VISITED.set(VISITED.get() + _entries);
}

/// Finds a message in the list by linear search.
pub(crate) fn search(operation: &Operation, partition: PartitionId, offset: Offset) -> Option<usize> {
    visit(operation.deliveries.len());
    operation.deliveries.iter().position(|known| (known.partition, known.offset) == (partition, offset))
}

/// The list entries of `operation` whose message or place differs in `other`; all of them if there is no `other`.
pub(super) fn differing<'a>(
    operation: &'a Operation,
    other: Option<&'a Operation>,
) -> impl Iterator<Item = (usize, &'a Delivery)> {
    let indexed = |delivery: &Delivery| (delivery.partition, delivery.offset, delivery.place);
    let others = other.map_or(&[][..], |other| &other.deliveries);
    let all = operation.deliveries.iter().enumerate();
    all.filter(move |(at, delivery)| others.get(*at).map(indexed) != Some(indexed(delivery)))
}

/// Messages that a cursor has yet to pass.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// The operation's row and the position in its list.
    entries: MessageMap<(Row, u32)>,
    /// Messages whose acknowledgement waits for an earlier message.
    intended: BTreeSet<MessageKey>,
}

impl Places {
    pub(crate) fn row(&self, key: &MessageKey) -> Option<Row> {
        self.entries.get(key).map(|(row, _)| row)
    }

    /// Each message of a range with its row and list position.
    pub(crate) fn range(
        &self,
        keys: RangeInclusive<MessageKey>,
    ) -> impl Iterator<Item = (MessageKey, Row, usize)> {
        self.entries.range(keys).map(|(key, (row, at))| (key, row, at as usize))
    }

    /// The row and list position of each message of a range.
    pub(super) fn entries(&self, keys: RangeInclusive<MessageKey>) -> Vec<(Row, usize)> {
        self.range(keys).map(|(_, row, at)| (row, at)).collect()
    }

    /// Removes a message and the earlier ones of its partition and group, and returns their `entries`.
    pub(super) fn remove_through(&mut self, last: MessageKey) -> Vec<(Row, usize)> {
        let mut removed = Vec::new();
        self.entries.remove_through(last, |(row, at)| removed.push((row, at as usize)));
        while let Some(key) = self.intended.range((last.0, last.1, Offset(0))..=last).next().copied() {
            self.intended.remove(&key);
        }
        visit(removed.len());
        removed
    }

    pub(crate) fn intended(&self) -> &BTreeSet<MessageKey> {
        &self.intended
    }

    /// The position of a message in the list of `operation`, which may be a modified copy of the indexed one.
    pub(crate) fn position(
        &self,
        operation: &Operation,
        partition: PartitionId,
        offset: Offset,
    ) -> Option<usize> {
        let is_long = operation.deliveries.len() > SHORT_LIST;
        let indexed = is_long.then(|| self.indexed(operation, partition, offset)).flatten();
        indexed.or_else(|| search(operation, partition, offset))
    }

    fn indexed(&self, operation: &Operation, partition: PartitionId, offset: Offset) -> Option<usize> {
        let at = self.entries.get(&(operation.group, partition, offset))?.1 as usize;
        let found = operation.deliveries.get(at)?;
        ((found.partition, found.offset) == (partition, offset)).then_some(at)
    }

    /// Reindexes the entries that differ between two versions of an operation.
    #[inline(always)]
    pub(crate) fn update(&mut self, row: Row, before: Option<&Operation>, after: Option<&Operation>) {
        let is_intended = |operation: &Operation| operation.settlement == Settlement::Intended;
        let shared = |operation: &Operation| (operation.group, is_intended(operation));
        let comparable = before.map(shared) == after.map(shared);
        if comparable && before.map(|known| &known.deliveries) == after.map(|known| &known.deliveries) {
            return;
        }
        let is_ahead = |(_, delivery): &(usize, &Delivery)| delivery.place != Place::Passed;
        if let Some(before) = before {
            for (_, delivery) in differing(before, after.filter(|_| comparable)).filter(is_ahead) {
                self.remove(&(before.group, delivery.partition, delivery.offset));
            }
        }
        let Some(after) = after else { return };
        for (at, delivery) in differing(after, before.filter(|_| comparable)).filter(is_ahead) {
            visit(1);
            let key = (after.group, delivery.partition, delivery.offset);
            self.entries.insert(key, (row, u32::try_from(at).expect("a list fits one record")));
            if is_intended(after) {
                self.intended.insert(key);
            }
        }
    }

    /// Indexes the only message of a new operation.
    pub(super) fn insert_only(&mut self, key: MessageKey, row: Row) {
        visit(1);
        self.entries.insert(key, (row, 0));
    }

    pub(crate) fn remove(&mut self, key: &MessageKey) {
        visit(1);
        self.entries.remove(key);
        self.intended.remove(key);
    }

    /// The operation's acknowledgement no longer waits.
    pub(in crate::state) fn clear_intended(&mut self, operation: &Operation) {
        visit(operation.deliveries.len());
        for delivery in operation.deliveries.iter().filter(|known| known.place != Place::Passed) {
            self.intended.remove(&(operation.group, delivery.partition, delivery.offset));
        }
    }
}

/// The passed messages of one operation, which `Places` does not index. Built once per admission.
#[derive(Debug, Default)]
pub(crate) struct PassedMessages {
    positions: HashMap<(PartitionId, Offset), usize>,
    /// Positions that a new message may take. The first entry is kept: it names the original message.
    reusable: VecDeque<usize>,
}

impl PassedMessages {
    pub(crate) fn of(operation: &Operation) -> PassedMessages {
        let mut passed = PassedMessages::default();
        for (at, known) in operation.deliveries.iter().enumerate() {
            if known.place == Place::Passed {
                passed.positions.insert((known.partition, known.offset), at);
                passed.reusable.extend((at > 0).then_some(at));
            }
        }
        passed
    }

    /// The position of a message, whether it was passed or not.
    pub(crate) fn position(
        &self,
        places: &Places,
        operation: &Operation,
        (partition, offset): (PartitionId, Offset),
    ) -> Option<usize> {
        if operation.deliveries.len() <= SHORT_LIST {
            return search(operation, partition, offset);
        }
        let passed = self.positions.get(&(partition, offset)).copied();
        passed.or_else(|| places.indexed(operation, partition, offset))
    }

    /// Whether a new message takes the position of a passed one, so that the list does not grow.
    pub(crate) fn has_spare(&self) -> bool {
        self.positions.len() >= PASSED_MAX
    }

    /// Records a delivery. `at` is the message's position if it was delivered before.
    pub(crate) fn deliver(
        &mut self,
        operation: &mut Operation,
        at: Option<usize>,
        (partition, offset): (PartitionId, Offset),
        lease: LeaseId,
    ) {
        if let Some(delivery) = at.and_then(|at| operation.deliveries.get_mut(at)) {
            // One pop delivers a message once, however often its admission is repeated.
            delivery.count = delivery.count.saturating_add(u32::from(delivery.lease != lease));
            (delivery.lease, delivery.place) = (lease, Place::Waiting);
            self.positions.remove(&(partition, offset));
            return;
        }
        let delivery = Delivery { partition, offset, count: 1, lease, place: Place::Waiting };
        while self.positions.len() >= PASSED_MAX
            && let Some(at) = self.reusable.pop_front()
        {
            // Replacing in place keeps every other indexed position valid.
            if let Some(old) = operation.deliveries.get_mut(at).filter(|old| old.place == Place::Passed) {
                self.positions.remove(&(old.partition, old.offset));
                *old = delivery;
                return;
            }
        }
        operation.deliveries.push(delivery);
    }
}
