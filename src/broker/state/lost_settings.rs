//! Protects a salvaged state from the settings that a lost commit may have changed (`docs/adr/0109`).
//!
//! The operator repeats such a change after the start. Nothing that cannot be undone may happen under the earlier setting
//! before that.

use smol_str::SmolStr;

use super::State;
use super::age::Cutoffs;
use crate::engine::machine::Machine as _;
use crate::format::attribute::controls::{GroupControls, Pause};
use crate::format::attribute::delivery::SuspendedExpiry;
use crate::format::attribute::dispatch::{AUTO_PARTITIONS_MAX, EACH, FormerCounts};
use crate::format::attribute::{AttributeRecord, Owner};
use crate::types::{GroupId, LogTime, QueueId};

/// How long the daemon runs before unread messages expire again. A longer time could fill the disk.
const SUSPENSION_SECONDS: u64 = 3600;

const PAUSE_REASON: &str =
    "a salvage has lost a change of its contract; repeat that change, and then resume it";

impl State {
    fn set_offline(&mut self, record: &AttributeRecord) {
        self.store_attribute(record).expect("the attribute belongs to a queue that exists");
        self.forget_notes();
    }

    /// Pauses a group whose contract is older than the one under which it has worked.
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

/// Keeps the unread messages of every queue with an age limit for the first hour after `now`, or until its limit changes.
/// Returns the names of these queues.
pub fn suspend_expiry(state: &mut State, now: LogTime) -> Vec<String> {
    let named = state.queues.values().filter(|queue| !queue.name.is_empty());
    let limited: Vec<_> = named
        .filter_map(|queue| Some((queue.id, Cutoffs::age_limit(&queue.options)?, queue.name.to_string())))
        .collect();
    let until = now.plus_seconds(SUSPENSION_SECONDS);
    let suspend = |(queue, limit_seconds, name)| {
        state.set_offline(&AttributeRecord::set(
            Owner::Queue(queue),
            SuspendedExpiry { limit_seconds, until },
        ));
        name
    };
    limited.into_iter().map(suspend).collect()
}
