//! Applies the failure options of queues to cursors, and reads their failure history.

use comb_storage::format::attribute::{
    AttributeRecord, Excused, FailureHistory, Gate, Isolation, Owner, Retries, StreamGate,
};
use comb_storage::format::delta::CursorState;
use comb_storage::format::options::apply_attribute;
use comb_storage::format::stream::STREAM_GROUP_PREFIX;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId, QueueOptions, WallTime};

use super::cursors::CursorKey;
use super::{Group, Partition, State};

/// Time between attempts to dead-letter a message, for example while the disk is full.
pub(crate) const RETRY_SECONDS: u64 = 5;

pub(crate) fn cursor_owner((partition, group): CursorKey) -> Owner {
    Owner::Cursor(partition, group)
}

/// The messages of a batch are delivered one at a time after this many expired leases. One expiry is usually a restart.
const BATCH_EXPIRIES: u32 = 2;

/// The options that some queue has had since this state was built. Most logs never use them, and their pushes, pops and
/// acks then need not look up a queue.
#[derive(Debug, Default)]
pub(super) struct UsedOptions {
    one_delivery: bool,
    auto_partitions: bool,
}

impl State {
    /// Applies an attribute record of a queue to its options.
    pub(super) fn apply_option_attribute(&mut self, queue: QueueId, record: &AttributeRecord) {
        let Some(queue) = self.queues.get_mut(&queue) else { return };
        apply_attribute(record, &mut queue.options);
        self.used_options.one_delivery |= queue.options.max_deliveries == 1;
        self.used_options.auto_partitions |= queue.options.auto_partitions > 0;
    }

    /// False if no queue has a `maxDeliveries` of 1.
    pub(crate) fn may_deliver_once(&self) -> bool {
        self.used_options.one_delivery
    }

    /// False if no queue has automatic partitions.
    pub(crate) fn may_have_auto_partitions(&self) -> bool {
        self.used_options.auto_partitions
    }

    /// Whether a failed ack or an expired lease is recorded for this cursor.
    pub(crate) fn is_failing(&self, key: CursorKey) -> bool {
        self.attributes
            .get::<FailureHistory>(cursor_owner(key))
            .is_some_and(|it| it.failures > 0 || it.expired_leases > 0)
    }

    /// If a worker has put off a partition's only unread message without a failure, the time at which it is due again.
    /// Its lag begins then. This depends only on what a row of a partition table stores.
    pub(crate) fn postponed_until(
        &self,
        partition: &Partition,
        group: GroupId,
        cursor: &CursorState,
    ) -> Option<WallTime> {
        let key = (partition.id, group);
        let retries = self.attributes.get::<Retries>(cursor_owner(key))?;
        let is_alone = cursor.next == retries.offset && cursor.next.next() == partition.next;
        (is_alone && retries.delay_us > 0 && cursor.retries_used == 0 && !self.is_failing(key))
            .then(|| WallTime(retries.wall.0.saturating_add(retries.delay_us)))
    }

    /// The time until which a policy withholds a partition that has no live lease.
    pub(crate) fn withheld_until(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
        now: LogTime,
    ) -> Option<LogTime> {
        let is_held =
            self.lost_at(partition, cursor.next).is_some() && self.ledger().contract(group.id).is_some();
        if is_held || self.exhausted_message(partition, group, cursor).is_some() {
            return Some(now.plus_seconds(RETRY_SECONDS));
        }
        let retries = self.attributes.get::<Retries>(Owner::Cursor(partition, group.id))?;
        let until = self.age.deadline_in(retries.epoch, retries.logged, retries.wall, retries.delay_us);
        (cursor.next <= retries.offset && !self.age.has_passed(until, now)).then_some(until)
    }
}

/// Deliveries that began at the cursor's current position.
pub(crate) fn attempts(cursor: &CursorState) -> u32 {
    if cursor.attempt_first == cursor.next { cursor.attempts } else { 0 }
}

impl State {
    /// The number of counted deliveries after which a group gives a message up.
    pub(crate) fn max_deliveries(&self, group: &Group) -> Option<u32> {
        self.expiry_options(group)?.delivery_limit()
    }

    /// The options of a group's queue, unless its expired leases have no consequence. A contract has its own limit, and
    /// a stream may let leases expire on purpose.
    fn expiry_options(&self, group: &Group) -> Option<&QueueOptions> {
        let options = &self.queues.get(&group.queue)?.options;
        let is_stream = || {
            group.name.starts_with(STREAM_GROUP_PREFIX)
                || self.attributes.get::<StreamGate>(Owner::Group(group.id)).is_some()
        };
        let is_exempt =
            self.ledger.contract(group.id).is_some() || (!options.sets_delivery_limit() && is_stream());
        (!is_exempt).then_some(options)
    }

    pub(crate) fn gate(&self, group: GroupId) -> Gate {
        self.attributes.get::<StreamGate>(Owner::Group(group)).map_or(Gate::Absent, |stream| stream.gate)
    }

    /// The excused deliveries at the cursor's position.
    pub(crate) fn excused(&self, key: CursorKey, cursor: &CursorState) -> Option<&Excused> {
        self.attributes.get::<Excused>(cursor_owner(key)).filter(|excused| excused.next == cursor.next)
    }

    /// Like `excused`, if they include the delivery under the cursor's lease.
    pub(crate) fn excused_lease(&self, key: CursorKey, cursor: &CursorState) -> Option<&Excused> {
        let lease = cursor.lease?.id;
        self.excused(key, cursor).filter(|excused| excused.lease == lease)
    }

    /// The deliveries at the cursor's position that count towards `maxDeliveries`.
    pub(crate) fn counted_attempts(&self, key: CursorKey, cursor: &CursorState) -> u32 {
        // The next claim records this one.
        let is_held_back = cursor.lease.is_some()
            && self.gate(key.1) != Gate::Absent
            && self.excused_lease(key, cursor).is_none();
        let recorded = self.excused(key, cursor).map_or(0, |excused| excused.deliveries);
        attempts(cursor).saturating_sub(recorded).saturating_sub(is_held_back.into())
    }

    /// The message whose last permitted delivery has been made, and its number of deliveries.
    pub(crate) fn exhausted_message(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
    ) -> Option<(Offset, u32)> {
        let isolation = self.attributes.get::<Isolation>(Owner::Cursor(partition, group.id))?;
        let alone =
            self.counted_attempts((partition, group.id), cursor).saturating_sub(isolation.attempts_before);
        let deliveries = isolation.earlier_deliveries.saturating_add(alone);
        (cursor.next <= isolation.head && alone > 0 && deliveries >= self.max_deliveries(group)?)
            .then_some((isolation.head, deliveries))
    }

    /// The isolation state to record if `head`, the next message to deliver, must be the only message of its pop.
    pub(crate) fn isolation(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
        head: Offset,
    ) -> Option<Isolation> {
        let key = (partition, group.id);
        let current = self.attributes.get::<Isolation>(cursor_owner(key)).copied();
        if (current.is_none() && cursor.attempts == 0) || self.ledger.contract(group.id).is_some() {
            return None;
        } else if current.is_some_and(|current| current.head == head) {
            return current;
        }
        let options = self.expiry_options(group);
        let (limit, attempts_before) =
            (options.and_then(QueueOptions::delivery_limit), self.counted_attempts(key, cursor));
        let is_intended = self.gate(group.id) == Gate::Present
            || self.excused_lease(key, cursor).is_some_and(|excused| excused.covers_failure);
        let expired_end = cursor.lease.map(|lease| lease.end).filter(|_| options.is_some() && !is_intended);
        // The history also has an expiry after which the cursor had moved, and those that are excused.
        let history = self.attributes.get::<FailureHistory>(cursor_owner(key));
        let expiries = history.map_or(0, |it| it.expired_leases).saturating_add(1).max(attempts_before);
        let is_repeated = expiries >= limit.map_or(BATCH_EXPIRIES, |limit| limit.min(BATCH_EXPIRIES));
        // The cursor of a conflating group does not say which value was delivered, so counting starts at its first nack.
        let nacked = self.attributes.get::<Retries>(cursor_owner(key)).map(|retries| retries.offset);
        let nacked = nacked.filter(|_| group.conflating && attempts_before > 0);
        let suspects_end = expired_end.filter(|_| is_repeated).max(nacked).max(current.map(|it| it.end));
        let suspects_end = suspects_end.filter(|end| *end >= head);
        let earlier_deliveries = match expired_end {
            // The earlier attempts of a conflating group may have delivered other messages.
            _ if group.conflating && head != cursor.next => {
                attempts_before.min(suspects_end.is_some().into())
            }
            // The expiries of a batch count for none of its messages.
            Some(end) if end > head => 0,
            _ => attempts_before,
        };
        let is_last_delivery =
            earlier_deliveries > 0 && limit.is_some_and(|limit| earlier_deliveries >= limit - 1);
        (suspects_end.is_some() || is_last_delivery).then(|| Isolation {
            head,
            end: suspects_end.unwrap_or(head),
            earlier_deliveries,
            attempts_before,
        })
    }
}
