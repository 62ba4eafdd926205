//! Protects a salvaged state from the settings that a lost commit may have changed (`docs/adr/0109`).
//!
//! The operator repeats such a change after the start. Nothing that cannot be undone may happen under the earlier setting
//! before that.

use comb_storage::engine::Machine as _;
use comb_storage::format::attribute::{
    AUTO_PARTITIONS_MAX, AttributeRecord, EACH, FormerCounts, GroupControls, Owner, Pause, SuspendedExpiry,
};
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId};
use smol_str::SmolStr;

use super::age::{Cutoffs, is_limited};
use super::{Queue, State};

/// How long the daemon runs before messages expire again. A longer time could fill the disk.
const SUSPENSION_SECONDS: u64 = 3600;

const PAUSE_REASON: &str =
    "a salvage has lost its contract or a change of it; repeat that change, and then resume it";

impl State {
    fn set_offline(&mut self, record: &AttributeRecord) {
        self.store_attribute(record).expect("the attribute belongs to a queue that exists");
        self.forget_notes();
    }

    /// Pauses a group whose contract is missing, or older than the one under which it has worked.
    pub(super) fn pause_outdated(&mut self, group: GroupId) {
        let Some(group) = self.groups.get(&group).filter(|it| self.queues.contains_key(&it.queue)) else {
            return;
        };
        let key = GroupControls::key(group.queue, &group.name);
        let limits = self.attributes.get::<GroupControls>(key).map(|it| it.limits).unwrap_or_default();
        let pause = Some(Pause { until: None, by: SmolStr::default(), reason: PAUSE_REASON.into() });
        self.set_offline(&AttributeRecord::set(
            key,
            GroupControls { group: (*group.name).into(), limits, pause },
        ));
    }

    /// Makes a queue look for a resent id under every value of `autoPartitions`, for one deduplication window.
    pub(super) fn search_all_auto_partitions(&mut self, queue: QueueId, now: LogTime) {
        for (min, max) in [(1, AUTO_PARTITIONS_MAX), (EACH, EACH)] {
            let former = FormerCounts { min, max, replaced: now };
            self.set_offline(&AttributeRecord::set(FormerCounts::key(queue, min == EACH), former));
        }
    }
}

/// Suspends the age limits of every queue for the first hour after `now`, or until they change. Returns the names of the
/// queues that have any.
pub fn suspend_expiry(state: &mut State, now: LogTime) -> Vec<String> {
    let queues = state.queues.values().filter(|it| !it.name.is_empty());
    let name = |it: &Queue| is_limited(&it.options).then(|| it.name.to_string());
    let queues: Vec<_> = queues.map(|it| (it.id, Cutoffs::limits(&it.options), name(it))).collect();
    let (until, mut names) = (now.plus_seconds(SUSPENSION_SECONDS), Vec::new());
    for (queue, (all, completed), name) in queues {
        let (all_seconds, completed_seconds) = (all.unwrap_or(0), completed.unwrap_or(0));
        let suspended = SuspendedExpiry { all_seconds, completed_seconds, until };
        state.set_offline(&AttributeRecord::set(Owner::Queue(queue), suspended));
        names.extend(name);
    }
    names
}

/// Marks messages as lost. Their partitions must be in memory.
pub fn mark_lost(state: &mut State, lost: impl Iterator<Item = (PartitionId, std::ops::Range<Offset>)>) {
    for (partition, offsets) in lost {
        for record in state.marks_of_loss(partition, offsets) {
            state.set_offline(&record);
        }
    }
}
