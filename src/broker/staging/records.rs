//! Stages records and runs, together with the records that they imply, such as the removal of the audience marks of
//! expired messages.

use std::sync::Arc;

use comb_storage::engine::Machine;
use comb_storage::format::alike::Batch;
use comb_storage::format::attribute::{
    Attribute, AttributeRecord, Audience, DroppedUntil, Excused, FailureHistory, Isolation, Key, Owner,
    Postponed, Retries, Suspects,
};
use comb_storage::format::delta::{Cause, CursorDelta, CursorState, Delta};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader};
use comb_storage::types::{GroupId, IdHash, LeaseId, MessageId, Offset, PartitionId, QueueId};

use super::task::Task;
use super::{Staging, invariants};
use crate::operation::steps;
use crate::protocol::BrokerError;
use crate::protocol::step::{Interrupt, NoRoom, Wait};
use crate::state::audiences::audience_key;
use crate::state::cursors::CursorKey;
use crate::state::journal::{DELTA_BYTES, Fit, Journal};

/// Marks of expired messages that one step removes.
const PRUNED_PER_STEP: usize = 256;

impl Staging<'_> {
    /// The journal, for staging. A step that has missed a load does not get it.
    #[inline]
    pub(crate) fn writer(&mut self) -> &mut dyn Journal {
        self.state.assert_loads();
        self.has_staged = true;
        &mut *self.journal
    }

    /// Stages a record and applies it. Under a contract a cursor does not move alone.
    pub(crate) fn stage(&mut self, delta: &Delta<'_>) {
        match delta {
            Delta::Cursor(cursor) if self.state.ledger().contract(cursor.group).is_some() => {
                self.stage_contracted(cursor);
            }
            Delta::Group(def) => {
                if let Some(record) = self.state.subscription_ended_by(def) {
                    self.stage_attribute(&record);
                }
                self.stage_one(delta);
            }
            Delta::Queue(def) => self.stage_options(def.queue, delta),
            _ => self.stage_one(delta),
        }
    }

    /// Stages the options of a queue, and records the end of a time without dead letters.
    /// That record has under 32 bytes, which the callers' reserve of several `DELTA_BYTES` covers.
    fn stage_options(&mut self, queue: QueueId, delta: &Delta<'_>) {
        let drops = |cx: &Self| cx.state.queues().get(&queue).is_some_and(|it| !it.options.dead_letters());
        let dropped = drops(self);
        self.stage_one(delta);
        if dropped && !drops(self) && self.state.allows_format(7) {
            self.set_attribute(Owner::Queue(queue), DroppedUntil(self.moment()));
        }
    }

    /// Stages the new state of a cursor, as `stage` does.
    #[inline]
    pub(crate) fn stage_cursor(&mut self, (partition, group): CursorKey, cause: Cause, state: CursorState) {
        self.stage(&Delta::Cursor(CursorDelta { partition, group, cause, state }));
    }

    /// Stages a record and applies it, and nothing else.
    pub(crate) fn stage_one(&mut self, delta: &Delta<'_>) {
        invariants::check_record(self.state, delta);
        self.follow_policies(delta);
        let usage = self.policies.before(self.state, delta);
        self.writer().stage(delta);
        if let Err(error) = self.state.apply(delta) {
            unreachable!("invariant violated: {error}: {delta:?}");
        }
        if let Some(before) = usage {
            self.policies.after(self.state, self.now, delta, &before);
        }
    }

    /// Stages the record of a batch and applies it. Its operations must not be in a state that raises an alert.
    pub(crate) fn stage_batch(&mut self, batch: Batch) {
        invariants::check_fence(self.state, &batch.first);
        self.writer().stage_batch(&batch);
        self.state.apply_batch(batch);
    }

    /// Stages messages at the end of a partition and applies them; the offset of the first. `parts` are their entries,
    /// or what a packed run has in their place; `ids` has one element per message, at least one.
    ///
    /// It checks no limits. The messages of clients must go through `queue::append` instead.
    pub(crate) fn stage_run(
        &mut self,
        partition: PartitionId,
        packing: Packing,
        parts: &[&[u8]],
        ids: &[(IdHash, MessageId)],
    ) -> Offset {
        let created = self.stamp();
        let known = self.state.loaded(partition).expect("messages are staged for partitions that exist");
        assert!(
            created > known.last_created,
            "invariant violated: the timestamps of partition {partition} fall"
        );
        let base = known.next;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let run = RunHeader {
            form: RunForm::Pushed,
            packing,
            partition,
            base,
            count: u32::try_from(ids.len()).expect("a group's messages are counted in 32 bits"),
            bytes: u32::try_from(bytes).expect("a group's bytes are counted in 32 bits"),
            created,
            logged: self.now,
        };
        self.policies.count_run(known.queue, (RUN_HEADER_BYTES + bytes) as u64);
        self.backlogs.touch(self.state, partition);
        let place = self.writer().stage_run(&run, parts);
        if let Err(error) = self.state.apply_run(&run, ids, place) {
            unreachable!("invariant violated: {error}: {run:?}");
        }
        self.record_key(&run, parts);
        base
    }

    /// The error for a full disk.
    pub(crate) fn storage_full(&self, free_bytes: u64) -> BrokerError {
        BrokerError::StorageFull { dir: self.settings.data_dir.clone(), free_bytes }
    }

    /// Stages a cursor of a contracted group, and what it means. All of it fits `DELTA_BYTES`.
    fn stage_contracted(&mut self, delta: &CursorDelta) {
        let key = (delta.partition, delta.group);
        let (partition, group) = key;
        let before = self.state.cursor(key).unwrap_or_default();
        let next = delta.state.next;
        self.stage_one(&Delta::Cursor(*delta));
        let passes = self.state.ledger().within(group, partition, Offset(0)..next).next().is_some();
        if next > before.next && passes {
            let time = self.moment();
            self.stage_one(&Delta::Ledger(LedgerDelta::Passed { partition, group, next, time }));
        }
        let kept = delta.state.lease.map(|lease| lease.id);
        if let Some(lease) = before.lease.map(|lease| lease.id)
            && kept != Some(lease)
            && self.state.ledger().ends_with(key, lease)
        {
            self.stage_lease_end(key, lease);
        }
        if next < before.next {
            // It may have been moved back before, from further on.
            let offset =
                self.state.ledger().floors.get(&key).map_or(before.next, |floor| before.next.max(*floor));
            self.stage_one(&Delta::Ledger(LedgerDelta::Floor { partition, group, offset }));
        }
    }

    pub(crate) fn stage_lease_end(&mut self, (partition, group): CursorKey, lease: LeaseId) {
        let time = self.moment();
        let mut ending = self.state.ledger().ending_with((partition, group), lease);
        ending.iter_mut().for_each(|operation| steps::lease_end(Arc::make_mut(operation), time));
        self.alert_on_changes(&ending);
        self.stage_one(&Delta::Ledger(LedgerDelta::LeaseEnded { partition, group, lease, time }));
    }

    /// Keeps policy state consistent with a record that is about to be applied.
    fn follow_policies(&mut self, delta: &Delta<'_>) {
        self.backlogs.observe(self.state, delta);
        match delta {
            Delta::Cursor(cursor) => self.clear_passed(cursor),
            Delta::PartitionStart { partition, start } => {
                self.watch_expired_audiences(*partition, *start);
                self.clear_expired(*partition, *start);
            }
            Delta::QueueDeleted(_) | Delta::GroupDeleted(_) => {
                self.meters.groups.forget_deleted(self.state, delta)
            }
            _ => {}
        }
    }

    /// Removes the last errors of messages that are gone, because an error can quote the payload.
    fn clear_expired(&mut self, partition: PartitionId, start: Offset) {
        let key = |group| Key::from(Owner::Cursor(partition, GroupId(group)));
        let histories = self.state.attributes().range::<FailureHistory>(key(0)..=key(u64::MAX));
        let expired: Vec<_> =
            histories.filter(|(_, history)| history.offset < start).map(|(key, _)| key).collect();
        for key in expired {
            // If the commit is full, the error stays until the group's next ack or the partition's next expiry.
            if self.room(DELTA_BYTES).is_ok() {
                self.remove_attribute::<FailureHistory>(key);
            }
        }
    }

    /// Removes the state of messages that a cursor passes. The removals fit the `DELTA_BYTES` of the cursor record.
    fn clear_passed(&mut self, delta: &CursorDelta) {
        self.clear_if_passed(delta, Retries::last_offset);
        self.clear_if_passed(delta, |isolation: &Isolation| isolation.end);
        self.clear_if_passed(delta, |excused: &Excused| excused.next);
        self.clear_if_passed(delta, |history: &FailureHistory| history.offset);
        self.clear_if_passed(delta, |postponed: &Postponed| postponed.offset);
        self.clear_if_passed(delta, |suspects: &Suspects| suspects.end);
    }

    /// Removes an attribute of a cursor that seeks, or that passes the last message to which the attribute applies.
    fn clear_if_passed<A: Attribute>(&mut self, delta: &CursorDelta, last: impl Fn(&A) -> Offset) {
        let owner = Owner::Cursor(delta.partition, delta.group);
        let is_passed = |value| delta.cause == Cause::Seek || last(value) < delta.state.next;
        if self.state.attributes().get(owner).is_some_and(is_passed) {
            self.remove_attribute::<A>(owner);
        }
    }

    /// Whether records of so many bytes fit. Space for messages is not asked for: pops work on a full disk.
    pub(crate) fn room(&self, bytes: u64) -> Result<(), NoRoom> {
        if self.journal.fits(0, bytes) == Fit::Later { Err(NoRoom) } else { Ok(()) }
    }

    /// Like `room`, but rejects records that are larger than any commit.
    pub(crate) fn room_in_one_commit(&self, bytes: u64) -> Result<(), Interrupt> {
        match self.journal.fits(0, bytes) {
            Fit::Now | Fit::Full { .. } => Ok(()),
            Fit::Later => Err(Wait::Room.into()),
            Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }.into()),
        }
    }

    /// Stages and applies an attribute. Its owner must exist, and the caller has checked `Journal::fits`.
    pub(crate) fn set_attribute<A: Attribute>(&mut self, key: impl Into<Key>, value: A) {
        self.stage_attribute(&AttributeRecord::set(key, value));
    }

    /// Stages and applies the removal of an attribute, if it exists.
    pub(crate) fn remove_attribute<A: Attribute>(&mut self, key: impl Into<Key>) {
        let key = key.into();
        if self.state.attributes().get::<A>(key).is_some() {
            self.stage_attribute(&AttributeRecord::remove::<A>(key));
        }
    }

    pub(crate) fn stage_attribute(&mut self, record: &AttributeRecord) {
        self.assert_format(record.format_version(), record.name());
        self.writer().stage_attribute(record);
        if let Err(error) = self.state.store_attribute(record) {
            unreachable!("invariant violated: {error}");
        }
    }

    /// Schedules the removal of the marks before a partition's new start.
    fn watch_expired_audiences(&mut self, partition: PartitionId, start: Offset) {
        if self.state.audiences(partition, Offset(0)..start).next().is_some() {
            self.spawn(PruneAudiences(partition, start));
        }
    }
}

pub(crate) struct PruneAudiences(PartitionId, Offset);

impl Task for PruneAudiences {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        let PruneAudiences(partition, start) = *self;
        for _ in 0..PRUNED_PER_STEP {
            let first = cx.state.audiences(partition, Offset(0)..start).next();
            let Some((range, _)) = first.filter(|(range, _)| range.end <= start) else { return Ok(()) };
            cx.room(DELTA_BYTES).map_err(|_| Wait::Room)?;
            cx.remove_attribute::<Audience>(audience_key(partition, range.start));
        }
        Err(Wait::Yield.into())
    }
}
