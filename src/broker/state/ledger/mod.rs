//! The ledger in the state: contracts, open operations, and which message asks for which.
//!
//! Invariants:
//! - Changed by records alone.
//! - Whatever waits for a cursor is found by its place; what a cursor passed is not, so that passing costs what is passed.
//! - What is settled leaves memory for the archive; what is not settled never does.
//!
//! Must not: decide anything.

mod apply;
pub(crate) mod fanout;
mod message_map;
pub(crate) mod places;
pub(crate) mod report;
pub(crate) mod rows;
mod settled;
mod tables;
pub(crate) mod unresolved;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{ContractDef, Delivery, LeaseUse, Operation, Place, Settlement};
use comb_storage::types::{
    GroupId, LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, QueueOptions, WallTime,
};
use smallvec::SmallVec;
use smol_str::SmolStr;

use self::fanout::{Fanout, is_wide};
use self::places::Places;
use self::rows::{Row, Rows};
pub(crate) use self::tables::unresolved_since;
use self::tables::{Marks, OpenRows, Tables};
use self::unresolved::Originals;
use super::{Partition, Table, Touched};
use crate::operation::steps::{self, Standing};
use crate::operation::{budget, failure_step};

/// Versions of one contract that are remembered. A reopened operation of an older one is judged by the oldest of them.
const VERSIONS_MAX: usize = 64;

/// The contract of a group.
#[derive(Clone, Debug, Default)]
pub struct Bound {
    /// The retained versions by number. New operations run under the last one.
    pub versions: BTreeMap<u32, ContractDef>,
}

/// The options of the nameless queue that keeps settled operations for so long.
pub(crate) fn archive_options(horizon_seconds: u32) -> QueueOptions {
    QueueOptions {
        retention_enabled: true,
        retention_seconds: horizon_seconds,
        dedup_window_seconds: 0,
        ..QueueOptions::configured()
    }
}

impl Bound {
    /// The contract that new operations run under.
    #[must_use]
    pub fn current(&self) -> Option<&ContractDef> {
        self.versions.last_key_value().map(|(_, def)| def)
    }
}

/// Contracts and operations.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Contracts by group.
    pub contracts: Table<GroupId, Bound>,
    /// Operations in memory.
    pub operations: Rows,
    tables: Tables,
    pub(crate) fanout: Fanout,
    pub(super) originals: Originals,
    /// How leases were extended, for as long as they live.
    pub uses: BTreeMap<LeaseId, LeaseUse>,
    /// Cursors that were moved back, and how far they had come: below, a message without an operation had one once.
    pub floors: BTreeMap<(PartitionId, GroupId), Offset>,
    /// Partitions that only one group gets, each with the message of one operation.
    pub lanes: BTreeSet<(GroupId, SmolStr, PartitionId)>,
    /// The broker's own queues, which keep settled operations.
    pub archives: BTreeSet<QueueId>,
}

/// A cursor passed the message at this list position. Returns whether it was passed as completed.
fn pass(operation: &mut Operation, at: usize) -> bool {
    let place =
        operation.deliveries.get_mut(at).map(|known| std::mem::replace(&mut known.place, Place::Passed));
    place == Some(Place::Waiting)
}

/// Like `pass`. An operation whose message was passed as completed is settled.
fn acknowledge(operation: &mut Operation, at: usize, time: WallTime) {
    if pass(operation, at) && matches!(operation.settlement, Settlement::Open | Settlement::Intended) {
        let by_lane = operation.lane.is_some();
        operation.settlement = if by_lane { Settlement::ByLane } else { Settlement::Acknowledged };
        operation.times.settled = time;
    }
}

/// Updates the indexes for a change of a row's content. The caller flushes `settled`.
#[inline(always)]
fn reindex(
    tables: &mut Tables,
    originals: &mut Originals,
    (id, row): (OperationId, Row),
    before: Option<&Operation>,
    after: Option<&Operation>,
) {
    tables.places.update(row, before, after);
    originals.update(row, before, after);
    let before = if let Some(before) = before { Marks::of(before) } else { Marks::default() };
    let after = if let Some(after) = after { Marks::of(after) } else { Marks::default() };
    tables.follow((id, row), before, after);
}

/// Notes the cursors that have yet to pass these messages.
fn touch<'a>(group: GroupId, deliveries: impl Iterator<Item = &'a Delivery>, touched: &mut Vec<Touched>) {
    for delivery in deliveries.filter(|delivery| delivery.place != Place::Passed) {
        let cursor = Touched::Cursor(delivery.partition, group);
        // Many operations of one partition may change in a row.
        if touched.last() != Some(&cursor) {
            touched.push(cursor);
        }
    }
}

/// From when on memory need not have a settled operation. One that was given up keeps its message in the lane from being
/// delivered, for as long as somebody may open it again.
pub(crate) fn rests_from(operation: &Operation) -> WallTime {
    let settled = operation.times.settled;
    match operation.settlement == Settlement::Terminal && operation.lane.is_some() {
        true => WallTime(settled.0 + u64::from(operation.horizon_seconds) * 1_000_000),
        false => settled,
    }
}

impl Ledger {
    /// The contract of a group.
    #[must_use]
    pub fn contract(&self, group: GroupId) -> Option<&Bound> {
        // The usual case is that there is none anywhere.
        if self.contracts.is_empty() { None } else { self.contracts.get(&group) }
    }

    /// The version of a group's contract that new operations run under.
    #[inline]
    #[must_use]
    pub fn current(&self, group: GroupId) -> Option<&ContractDef> {
        self.contract(group)?.current()
    }

    /// The contract that an operation runs under.
    #[must_use]
    pub(crate) fn contract_of(&self, operation: &Operation) -> Option<&Arc<Contract>> {
        self.version_of(operation).map(|def| &def.contract)
    }

    /// The version of its group's contract that an operation runs under.
    pub(crate) fn version_of(&self, operation: &Operation) -> Option<&ContractDef> {
        let versions = &self.contracts.get(&operation.group)?.versions;
        // Versions begin anew with a contract that was deleted, and with a group.
        let known = versions.range(operation.version..).next().or_else(|| versions.last_key_value());
        known.map(|(_, def)| def)
    }

    /// The version that another one would displace from a group's contract, if an open operation runs under it.
    pub(crate) fn displaced_version(&self, group: GroupId) -> Option<u32> {
        let versions = &self.contract(group)?.versions;
        let oldest = *versions.keys().next().filter(|_| versions.len() >= VERSIONS_MAX)?;
        self.all_open(group).any(|operation| operation.version == oldest).then_some(oldest)
    }

    /// Operations of a group that are not settled.
    #[must_use]
    pub fn open(&self, group: GroupId) -> u64 {
        self.tables.open.of(group).len() as u64
    }

    /// Like `open`, with the terminated operations that await their failure step.
    pub(crate) fn unfinished(&self, group: GroupId) -> u64 {
        let is_failed = |known: &Operation| known.group == group && known.settlement == Settlement::Terminal;
        self.open(group)
            + self.uncommitted_after(Default::default()).filter(|(_, known)| is_failed(known)).count() as u64
    }

    /// The operations that `open` counts.
    pub(crate) fn all_open(&self, group: GroupId) -> impl Iterator<Item = &Arc<Operation>> {
        self.tables.open.of(group).iter().filter_map(|row| self.operations.at(*row))
    }

    /// Operations in memory that are in this state.
    #[must_use]
    pub fn count(&self, standing: Standing) -> u64 {
        self.tables.standing.get(standing as usize).copied().unwrap_or(0)
    }

    /// The indeterminate operations, each with the time at which it became so, oldest first.
    pub fn unknown(&self) -> impl Iterator<Item = (WallTime, &Arc<Operation>)> {
        self.tables.unknown.iter().filter_map(|(since, id)| Some((*since, self.operations.get(id)?)))
    }

    /// Continues `unknown` after one of its entries.
    pub(crate) fn unknown_after(
        &self,
        last: (WallTime, OperationId),
    ) -> impl Iterator<Item = (WallTime, &Arc<Operation>)> {
        self.listed_after(&self.tables.unknown, last)
    }

    /// Like `unknown_after`, for the operations that await their local commit or failure step.
    pub(crate) fn uncommitted_after(
        &self,
        last: (WallTime, OperationId),
    ) -> impl Iterator<Item = (WallTime, &Arc<Operation>)> {
        self.listed_after(&self.tables.uncommitted, last)
    }

    fn listed_after<'a>(
        &'a self,
        table: &'a BTreeSet<(WallTime, OperationId)>,
        last: (WallTime, OperationId),
    ) -> impl Iterator<Item = (WallTime, &'a Arc<Operation>)> {
        let rest = table.range(last..).filter(move |entry| **entry != last);
        rest.filter_map(|(since, id)| Some((*since, self.operations.get(id)?)))
    }

    /// The operation that a message asks for which a cursor has to pass yet.
    #[must_use]
    pub fn at(&self, group: GroupId, partition: PartitionId, offset: Offset) -> Option<&Arc<Operation>> {
        self.operations.at(self.tables.places.row(&(group, partition, offset))?)
    }

    pub(crate) fn places(&self) -> &Places {
        &self.tables.places
    }

    /// The list entry of a message, found through the index.
    pub(crate) fn delivery<'a>(
        &self,
        operation: &'a Operation,
        partition: PartitionId,
        offset: Offset,
    ) -> Option<&'a Delivery> {
        operation.deliveries.get(self.tables.places.position(operation, partition, offset)?)
    }

    /// What became of a message of this operation.
    pub(crate) fn place_of(&self, operation: &Operation, partition: PartitionId, offset: Offset) -> Place {
        self.delivery(operation, partition, offset).map_or(Place::Waiting, |delivery| delivery.place)
    }

    /// The operations that messages of a span ask for, in the order of offsets.
    pub fn within(
        &self,
        group: GroupId,
        partition: PartitionId,
        span: Range<Offset>,
    ) -> impl Iterator<Item = (Offset, &Arc<Operation>)> {
        let end = span.end.max(span.start);
        let places = self.tables.places.range((group, partition, span.start)..=(group, partition, end));
        let places = places.take_while(move |((.., offset), ..)| *offset < end);
        places.filter_map(|((.., offset), row, _)| Some((offset, self.operations.at(row)?)))
    }

    /// The last message of a partition whose acknowledgement waits for one below it.
    #[must_use]
    pub(crate) fn last_intended(&self, group: GroupId, partition: PartitionId) -> Option<Offset> {
        let all = (group, partition, Offset(0))..=(group, partition, Offset(u64::MAX));
        self.tables.places.intended().range(all).next_back().map(|(.., offset)| *offset)
    }

    /// The lanes of a group's operations.
    pub(crate) fn lanes_of(&self, group: GroupId) -> impl Iterator<Item = PartitionId> {
        let all = (group, SmolStr::default(), PartitionId(0))
            ..(GroupId(group.0 + 1), SmolStr::default(), PartitionId(0));
        self.lanes.range(all).map(|(.., lane)| *lane)
    }

    /// Those that hold messages of partitions of this name.
    pub(crate) fn lanes_named(&self, group: GroupId, name: &str) -> impl Iterator<Item = PartitionId> {
        let name = SmolStr::new(name);
        let all = (group, name.clone(), PartitionId(0))..=(group, name, PartitionId(u64::MAX));
        self.lanes.range(all).map(|(.., lane)| *lane)
    }

    /// Whether the message that a group wants next waits for a person's word, or for whoever works on its operation without
    /// it. In a lane also where it was given up, or needs nobody any more.
    #[must_use]
    pub(crate) fn holds_up(&self, group: GroupId, partition: &Partition, next: Offset) -> bool {
        self.at(group, partition.id, next).is_some_and(|operation| {
            let standing = Standing::of(operation);
            (matches!(standing, Standing::AttemptOpen | Standing::Indeterminate)
                || (partition.lane_of().is_some()
                    && standing.is_settled()
                    && !failure_step::is_missing(operation))
                || self.awaits_routing(operation, partition.id, next))
                && self.place_of(operation, partition.id, next) == Place::Waiting
        })
    }

    /// Whether the broker has yet to send this message along the terminal route.
    pub(crate) fn awaits_routing(
        &self,
        operation: &Operation,
        partition: PartitionId,
        offset: Offset,
    ) -> bool {
        self.delivery(operation, partition, offset)
            .is_some_and(|delivery| budget::awaits_routing(operation, delivery))
    }

    /// The first message of a partition whose operation is not settled, or awaits its failure step.
    #[must_use]
    pub(crate) fn first_open(&self, group: GroupId, partition: PartitionId) -> Option<Offset> {
        let mut all = self.within(group, partition, Offset(0)..Offset(u64::MAX));
        all.find(|(_, known)| !Standing::of(known).is_settled() || failure_step::is_awaited(known))
            .map(|(offset, _)| offset)
    }

    /// The unfinished claim that ends first.
    #[must_use]
    pub(crate) fn next_claim(&self) -> Option<(LogTime, OperationId)> {
        self.tables.claimed.first().copied()
    }

    /// Settled operations behind this one, the one that was settled first in front.
    pub(crate) fn settled_after(
        &self,
        key: (WallTime, OperationId),
    ) -> impl Iterator<Item = (WallTime, &Arc<Operation>)> {
        self.tables.settled.after(key).filter_map(|((time, _), row)| Some((time, self.operations.at(row)?)))
    }

    /// Like `settled_after`, with the key and the row of each.
    pub(crate) fn settled_rows_after(
        &self,
        key: (WallTime, OperationId),
    ) -> impl Iterator<Item = ((WallTime, OperationId), Row)> {
        self.tables.settled.after(key)
    }

    /// The operations in memory that conflict with this one.
    pub(crate) fn conflicts(&self, first: OperationId) -> impl Iterator<Item = OperationId> {
        self.tables
            .conflicts
            .range((first, OperationId(0))..=(first, OperationId(u128::MAX)))
            .map(|(_, id)| *id)
    }

    /// How many settled operations are in memory.
    #[must_use]
    pub(crate) fn settled_len(&self) -> usize {
        self.tables.settled.len()
    }

    /// Whether the end of a lease over a partition changes something here.
    #[must_use]
    pub fn ends_with(&self, (partition, group): (PartitionId, GroupId), lease: LeaseId) -> bool {
        let mut all = self.within(group, partition, Offset(0)..Offset(u64::MAX));
        all.any(|(offset, operation)| {
            // The usual case of a waiting acknowledgement needs no search of the list.
            let is_under_lease =
                || self.delivery(operation, partition, offset).is_some_and(|known| known.lease == lease);
            (operation.settlement == Settlement::Intended && is_under_lease())
                || steps::ends_with(operation, Some(lease))
        })
    }

    /// Notes the cursors that are affected when `operation` replaces its stored version. Call before `apply`.
    pub(super) fn touch_for_change(&mut self, operation: &Operation, touched: &mut Vec<Touched>) {
        if !is_wide(operation) {
            return touch(operation.group, operation.deliveries.iter(), touched);
        }
        let state = |known: &Operation| {
            let routing = (known.termination.exhausted.is_some(), failure_step::is_missing(known));
            (known.effect, known.settlement, known.handoff.is_some(), routing)
        };
        match self.operations.get(&operation.id).filter(|before| state(before) == state(operation)) {
            Some(before) => {
                let changed = places::differing(operation, Some(before));
                touch(operation.group, changed.map(|(_, delivery)| delivery), touched);
            }
            None => self.fanout.start(operation.id),
        }
    }

    /// The operations that the end of a lease over a partition changes.
    pub(crate) fn ending_with(
        &self,
        (partition, group): (PartitionId, GroupId),
        lease: LeaseId,
    ) -> Vec<Arc<Operation>> {
        let all = self.within(group, partition, Offset(0)..Offset(u64::MAX));
        let mut all: Vec<&Arc<Operation>> = all.map(|(_, operation)| operation).collect();
        all.sort_by_key(|operation| operation.id);
        all.dedup_by_key(|operation| operation.id);
        all.into_iter().filter(|operation| steps::ends_with(operation, Some(lease))).cloned().collect()
    }

    /// Notes the cursors of those operations, which may be in other partitions. Call before `lease_ended`.
    pub(super) fn touch_for_lease_end(
        &mut self,
        key: (PartitionId, GroupId),
        lease: LeaseId,
        touched: &mut Vec<Touched>,
    ) {
        for operation in self.ending_with(key, lease) {
            match is_wide(&operation) {
                true => self.fanout.start(operation.id),
                false => touch(operation.group, operation.deliveries.iter(), touched),
            }
        }
    }

    /// An operation is as it says from now on.
    pub fn apply(&mut self, operation: Arc<Operation>) {
        self.apply_all(&[operation]);
    }

    /// Applies operations in order. Those of consecutive messages are found without a search for each.
    pub(super) fn apply_all(&mut self, operations: &[Arc<Operation>]) {
        let message = |operation: Option<&Arc<Operation>>| {
            let (operation, last) = operation.and_then(|known| Some((known, known.deliveries.last()?)))?;
            Some((operation.group, last.partition, last.offset))
        };
        let span = message(operations.first()).zip(message(operations.last()));
        let mut likely = SmallVec::<[Row; 128]>::new();
        if let Some((first, last)) = span.filter(|(first, last)| first <= last) {
            likely
                .extend(self.tables.places.range(first..=last).take(operations.len()).map(|(_, row, _)| row));
        }
        for (index, operation) in operations.iter().enumerate() {
            let is_it = |row: &Row| self.operations.at(*row).is_some_and(|known| known.id == operation.id);
            let row = likely.get(index).copied().filter(is_it).or_else(|| self.operations.row(operation.id));
            let (row, before) = match row.and_then(|row| Some((row, self.operations.at_mut(row)?))) {
                Some((row, known)) => (row, Some(std::mem::replace(known, Arc::clone(operation)))),
                None => (self.operations.insert(Arc::clone(operation)), None),
            };
            reindex(
                &mut self.tables,
                &mut self.originals,
                (operation.id, row),
                before.as_deref(),
                Some(operation),
            );
        }
        self.tables.settled.flush();
    }

    /// An operation leaves memory; whether it was there.
    pub fn forget(&mut self, id: OperationId) -> bool {
        let Some((row, known)) =
            self.operations.row(id).and_then(|row| Some((row, self.operations.peek(row)?)))
        else {
            return false;
        };
        reindex(&mut self.tables, &mut self.originals, (id, row), Some(known.shared()), None);
        self.operations.remove(id);
        if self.operations.is_empty() {
            self.tables.open = OpenRows::default(); // frees its memory
        }
        true
    }

    /// Changes operations that messages of some places ask for. Thousands of messages may ask for one, each in a partition of
    /// its own, so a change costs what it changes.
    fn change(
        &mut self,
        entries: Vec<(Row, usize)>,
        is_meant: impl Fn(&Operation) -> bool,
        change: impl Fn(&mut Tables, &mut Operation, usize),
    ) {
        for (row, at) in entries {
            let Some(operation) = self.operations.at_mut(row).filter(|known| is_meant(known)) else {
                continue;
            };
            let (before, settlement) = (Marks::of(operation), operation.settlement);
            change(&mut self.tables, Arc::make_mut(operation), at);
            if settlement == Settlement::Intended && operation.settlement != settlement {
                self.tables.places.clear_intended(operation);
            }
            self.tables.follow((operation.id, row), before, Marks::of(operation));
        }
        self.tables.settled.flush();
    }

    /// A cursor passed messages: their operations are acknowledged, but for those that it passed as not completed.
    pub fn passed(&mut self, (partition, group): (PartitionId, GroupId), next: Offset, time: WallTime) {
        let Some(last) = next.0.checked_sub(1).map(Offset) else { return };
        let passed = self.tables.places.remove_through((group, partition, last));
        let others = self.acknowledge_batches(&passed, time);
        self.change(others, |_| true, |_, operation, at| acknowledge(operation, at, time));
    }

    /// A lease over a partition ended: what was being attempted under it is unknown, and no acknowledgement waits any more.
    pub fn lease_ended(
        &mut self,
        (partition, group): (PartitionId, GroupId),
        lease: LeaseId,
        time: WallTime,
    ) {
        let all = (group, partition, Offset(0))..=(group, partition, Offset(u64::MAX));
        let ends = |operation: &Operation| steps::ends_with(operation, Some(lease));
        self.change(self.tables.places.entries(all), ends, |_, operation, _| {
            steps::lease_end(operation, time)
        });
    }

    /// A cursor is there now, or gone. What it has come to again needs no floor.
    pub(super) fn note_cursor(&mut self, key: (PartitionId, GroupId), next: Option<Offset>) {
        if !self.floors.is_empty()
            && self.floors.get(&key).is_some_and(|floor| next.is_none_or(|next| next >= *floor))
        {
            self.floors.remove(&key);
        }
    }

    /// A group has no contract any more. Its operations are settled, and nobody will say which messages its cursors pass from
    /// now on. What is in a lane stays there.
    pub(super) fn end_contract(&mut self, group: GroupId) {
        self.contracts.swap_remove(&group);
        let all = (group, PartitionId(0), Offset(0))..=(group, PartitionId(u64::MAX), Offset(u64::MAX));
        self.change(
            self.tables.places.entries(all),
            |_| true,
            |tables, operation, at| {
                if let Some(known) =
                    operation.deliveries.get(at).filter(|known| Some(known.partition) != operation.lane)
                {
                    tables.places.remove(&(group, known.partition, known.offset));
                    pass(operation, at);
                }
            },
        );
    }

    /// A group is gone, and its contract. Its lanes are to go with their messages; its operations stay until their horizon.
    pub(super) fn forget_group(&mut self, group: GroupId) -> Vec<PartitionId> {
        self.contracts.swap_remove(&group);
        let lanes: Vec<PartitionId> = self.lanes_of(group).collect();
        self.lanes.retain(|(known, ..)| *known != group);
        lanes
    }

    /// What follows from the records and is in none, free of order.
    #[cfg(test)]
    pub(super) fn picture(&self) -> Vec<String> {
        let Tables { places, claimed, settled, unknown, uncommitted, conflicts, open, standing } =
            &self.tables;
        let id = |row: &Row| self.operations.at(*row).map(|known| known.id);
        let intended = places.intended();
        let settled: Vec<_> = settled.after(Default::default()).map(|(key, row)| (key, id(&row))).collect();
        let key = |number| (GroupId(number), PartitionId(number), Offset(number));
        let places: Vec<_> =
            places.range(key(0)..=key(u64::MAX)).map(|(place, row, at)| (place, id(&row), at)).collect();
        let open: BTreeMap<_, BTreeSet<_>> =
            open.iter().map(|(group, rows)| (group, rows.iter().map(id).collect())).collect();
        vec![
            format!("places {places:?}"),
            format!("intended {intended:?} claimed {claimed:?}"),
            format!("settled {settled:?} unknown {unknown:?} {uncommitted:?} conflicts {conflicts:?}"),
            format!("open {open:?} {standing:?}"),
            format!("lanes {:?} archives {:?}", self.lanes, self.archives),
        ]
    }

    /// A group has a contract, or another version of it.
    pub(super) fn apply_contract(&mut self, def: &ContractDef) {
        let bound = self.contracts.entry(def.group).or_default();
        bound.versions.insert(def.version, def.clone());
        while bound.versions.len() > VERSIONS_MAX {
            bound.versions.pop_first();
        }
    }
}
