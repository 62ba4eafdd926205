//! The model for `crate::orders`. It knows partitions by name, so it expects the same results whether or not one was removed.

use std::collections::{BTreeMap, VecDeque};

use comb_broker::protocol::{AckVerdict, Claim, PushVerdict};
use comb_storage::types::{LeaseId, MessageId, PartitionId};

use crate::failure::{Failure, Invariant, check};

pub(crate) const GROUPS: [&str; 2] = ["billing", "shipping"];
pub(crate) const SECOND: u64 = 1_000_000;

/// The minimum time for which an ack can be repeated after its message was pushed.
const ACK_HORIZON_US: u64 = 900 * SECOND;

/// How often a history reached the cases that it exists for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    /// Pushes that recreated a removed partition.
    pub reused_names: u64,
    /// Duplicates of a message in a removed partition.
    pub inherited_duplicates: u64,
    /// Successful repeats of an ack for a removed partition.
    pub late_acks: u64,
}

#[derive(Clone, Copy, Debug)]
struct Stored {
    message: MessageId,
    id: u64,
    offset: u64,
    sent: u64,
    answered: u64,
    crashes: u32,
    /// Removals of its partition's name before it.
    incarnation: u32,
}

#[derive(Debug, Default)]
struct Name {
    newest: Option<Stored>,
    by_id: BTreeMap<u64, Stored>,
    unread: BTreeMap<&'static str, VecDeque<Stored>>,
}

/// The last batch that a group completed in a partition.
#[derive(Clone, Debug)]
pub(crate) struct Completed {
    pub(crate) group: &'static str,
    pub(crate) partition: PartitionId,
    pub(crate) lease: LeaseId,
    pub(crate) ids: Vec<u64>,
    name: u64,
    oldest: Stored,
}

#[derive(Debug, Default)]
pub(crate) struct OrderOracle {
    pub(crate) window_us: u64,
    pub(crate) idle_us: u64,
    pub(crate) completed: BTreeMap<(PartitionId, &'static str), Completed>,
    pub(crate) coverage: Coverage,
    names: BTreeMap<u64, Name>,
}

impl OrderOracle {
    /// Log time never runs ahead of the clock, and keeps pace with it between crashes.
    pub(crate) fn pushed(
        &mut self,
        partition: u64,
        id: u64,
        verdict: &PushVerdict,
        (sent, answered): (u64, u64),
        crashes: u32,
    ) -> Result<(), Failure> {
        let (window, name) = (self.window_us, self.names.entry(partition).or_default());
        let (earlier, newest) = (name.by_id.get(&id).copied().filter(|_| window > 0), name.newest);
        let describe = || {
            format!(
                "id {id} in partition {partition} at {sent}: {verdict:?}, after {earlier:?} and {newest:?}"
            )
        };
        let incarnation = newest.map_or(0, |newest| newest.incarnation);
        if verdict.duplicate {
            let is_valid = earlier.is_some_and(|first| {
                (first.message, first.offset) == (verdict.id, verdict.offset.0)
                    && (first.crashes != crashes || sent <= first.answered + window)
            });
            self.coverage.inherited_duplicates +=
                u64::from(earlier.is_some_and(|it| it.incarnation < incarnation));
            return check(is_valid, Invariant::Dedup, describe);
        }
        check(earlier.is_none_or(|first| answered > first.sent + window), Invariant::Dedup, describe)?;
        let is_reused = verdict.offset.0 != newest.map_or(0, |newest| newest.offset + 1);
        if is_reused {
            let was_idle = newest.is_some_and(|newest| answered > newest.sent + self.idle_us);
            let was_finished = name.unread.values().all(VecDeque::is_empty);
            check(verdict.offset.0 == 0 && was_idle && was_finished, Invariant::Identity, describe)?;
            self.coverage.reused_names += 1;
        }
        let (offset, incarnation) = (verdict.offset.0, incarnation + u32::from(is_reused));
        let stored = Stored { message: verdict.id, id, offset, sent, answered, crashes, incarnation };
        name.newest = Some(stored);
        name.by_id.insert(id, stored);
        GROUPS.into_iter().for_each(|group| name.unread.entry(group).or_default().push_back(stored));
        Ok(())
    }

    /// A claim must hold the group's oldest unread messages of its partition.
    pub(crate) fn delivered(
        &mut self,
        group: &'static str,
        lease: LeaseId,
        claim: &Claim,
    ) -> Result<Completed, Failure> {
        let name = claim.partition_name.parse().unwrap_or(u64::MAX);
        let unread = self.names.entry(name).or_default().unread.entry(group).or_default();
        let offsets: Vec<u64> = claim.pieces.iter().flat_map(|piece| piece.first.0..=piece.last.0).collect();
        let expected: Vec<Stored> = unread.drain(..offsets.len().min(unread.len())).collect();
        match expected.first() {
            Some(oldest) if expected.iter().map(|it| it.offset).eq(offsets.iter().copied()) => {
                let ids = expected.iter().map(|it| it.id).collect();
                Ok(Completed { group, partition: claim.partition, lease, ids, name, oldest: *oldest })
            }
            _ => Err(Failure::new(
                Invariant::CursorOrder,
                format!("{group} received {offsets:?} of partition {name}, expected {expected:?}"),
            )),
        }
    }

    /// A pop was empty.
    pub(crate) fn has_nothing(&self, group: &str) -> Result<(), Failure> {
        let missed = self.names.values().find_map(|name| name.unread.get(group)?.front());
        check(missed.is_none(), Invariant::AcknowledgedPush, || {
            format!("{group} does not receive {missed:?}")
        })
    }

    /// A repeated ack never has an effect, and succeeds while its ids are known.
    pub(crate) fn repeated(
        &mut self,
        batch: &Completed,
        verdicts: &[AckVerdict],
        now: u64,
    ) -> Result<(), Failure> {
        let is_known = now <= batch.oldest.sent + ACK_HORIZON_US.max(self.window_us);
        let newest = self.names.get(&batch.name).and_then(|name| name.newest);
        self.coverage.late_acks +=
            u64::from(is_known && newest.is_some_and(|it| it.incarnation > batch.oldest.incarnation));
        // Outside the deduplication window an id can be stored again. The ack then names that message, and is rejected.
        let unread = self.names.get(&batch.name).and_then(|name| name.unread.get(batch.group));
        let is_reused = unread.into_iter().flatten().any(|message| batch.ids.contains(&message.id));
        let is_valid =
            |verdict: &AckVerdict| if verdict.success() { verdict.noop } else { !is_known || is_reused };
        check(verdicts.iter().all(is_valid), Invariant::Lease, || {
            format!("the repeat of {batch:?} at {now}: {verdicts:?}")
        })
    }
}
