//! The *cold* part of a ready list: the ids of partitions that are on disk and may be claimable.
//!
//! A *refill* loads the next cold partitions, evaluates them and lists the claimable ones, shortly ahead of the pops
//! that need them. Cold partitions are refilled in *rounds*. Each round goes in the order of partition ids, which is
//! also their order on disk, while newly added partitions collect in the next round. A round has the list position of
//! its oldest member, and no partition waits for more than two rounds.
//!
//! Membership in a round means that the partition must be evaluated again. When an option changes what is claimable,
//! all stored partitions with unread messages join a round, including those that are in memory and have a timer. Only
//! an evaluation takes a partition out of the rounds, so a timer that was set under the old option cannot delay it.

use std::collections::BTreeMap;

use comb_storage::format::table::IdSet;
use comb_storage::types::{GroupId, LogTime, PartitionId};
use smallvec::SmallVec;

use super::list::{ListSlot, ReadyList};
use super::{ReadyLists, Visibility};
use crate::delivery::Dispatcher;
use crate::delivery::autopilot::partitions_wanted;
use crate::delivery::claim::{PopStop, partitions_named};
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::{Pop, PopTarget};
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::store::RETRY_US;
use crate::state::{Partition, State};

/// A placeholder partition id. A timer with this id stands for the earliest entry of `ColdList::later`.
pub(super) const LATER: PartitionId = PartitionId(0);
/// The number of cold partitions that are kept loaded and listed for a consumer group that is not popping.
pub(super) const IDLE_AHEAD: usize = 4;
/// A refill loads enough cold partitions for this many future pops.
const POPS_AHEAD: usize = 32;
/// Maximum number of partitions that one refill evaluates.
const REFILL_MAX: usize = 1024;
/// A partition stays in memory if it becomes claimable within this many microseconds.
const SOON_US: u64 = 1_000_000;

/// A set of cold partitions that are evaluated in id order and share one position in the ready list.
#[derive(Debug, Default)]
struct ColdRound {
    position: u64,
    ids: IdSet,
}

/// Partitions that may be claimable and have yet to be evaluated.
#[derive(Debug, Default)]
pub(super) struct ColdList {
    current: ColdRound,
    next: ColdRound,
    /// The cold partitions that are not claimable yet, by the time at which to evaluate them again.
    later: BTreeMap<LogTime, IdSet>,
    /// Partitions that were loaded for the next pops and are listed. They are not evicted.
    ahead: IdSet,
    /// The last partition of the current round whose load has been requested.
    requested: PartitionId,
}

impl ColdList {
    pub(super) fn len(&self) -> u64 {
        self.current.ids.len() + self.next.ids.len()
    }

    /// Whether cold partitions are waiting and none has been loaded and listed for the next pop.
    pub(super) fn needs_refill(&self) -> bool {
        self.ahead.is_empty() && self.len() > 0
    }

    pub(super) fn first_timer(&self) -> Option<(LogTime, PartitionId)> {
        self.later.keys().next().map(|time| (*time, LATER))
    }

    /// Removes a partition that has been evaluated from the rounds. Returns the list position of its round, if it was
    /// in one.
    pub(super) fn take(&mut self, id: PartitionId, visibility: Visibility) -> Option<u64> {
        if visibility != Visibility::Now {
            self.ahead.remove(id);
        }
        let [current, next] =
            [&mut self.current, &mut self.next].map(|round| round.ids.remove(id).then_some(round.position));
        current.or(next)
    }

    /// Keeps a partition in memory that an index lookup has shown to be claimable. Evicting it would repeat the load
    /// and the lookup.
    pub(super) fn keep_looked_up(&mut self, id: PartitionId) {
        if self.ahead.len() < IDLE_AHEAD as u64 {
            self.ahead.insert(id);
        }
    }

    /// Returns the partitions of the next round, after lowering the round's list position to `position` if that is
    /// earlier.
    pub(super) fn next_round(&mut self, position: u64) -> &mut IdSet {
        self.next.position =
            if self.next.ids.is_empty() { position } else { self.next.position.min(position) };
        &mut self.next.ids
    }

    /// Schedules the evaluation of a cold partition for `until` or slightly earlier. More distant times are rounded
    /// down more coarsely, so that many partitions share one timer.
    fn postpone(&mut self, id: PartitionId, until: LogTime, now: LogTime) {
        let step = 1 << (until.0.saturating_sub(now.0) / 16).max(1).ilog2();
        self.later.entry(LogTime(until.0 / step * step)).or_default().insert(id);
    }

    pub(super) fn fire_timer(&mut self, position: u64) {
        if let Some((_, due)) = self.later.pop_first() {
            self.next_round(position).add_all(&due);
        }
    }
}

impl ReadyLists {
    /// Applies `change` to the cold part of a group's list. `change` also receives the next free list position.
    pub(super) fn change_cold(&mut self, group: GroupId, change: impl FnOnce(&mut ColdList, u64)) {
        self.change(group, |list, position| {
            change(list.cold.get_or_insert_default(), position);
            true
        });
    }

    /// The number of groups that have cold partitions and none of them listed.
    pub(in crate::delivery) fn unfilled_groups(&self) -> usize {
        self.unfilled.len()
    }

    fn cold(&mut self, group: GroupId) -> Option<&mut ColdList> {
        self.lists.get_mut(&group)?.cold.as_deref_mut()
    }
}

impl Dispatcher {
    /// Prepares the eviction of a partition by moving it to the cold part of its ready lists. Returns `false`, and
    /// changes nothing, if a pop is about to need the partition.
    pub(crate) fn release_partition(&mut self, state: &State, partition: &Partition, now: LogTime) -> bool {
        let (Some(queue), id) = (state.queues().get(&partition.queue), partition.id) else { return true };
        let mut slots = SmallVec::<[(GroupId, ListSlot); 4]>::new();
        for (name, group) in &queue.groups {
            let list = self.ready.lists.get(group);
            let slot = list.and_then(|list| list.slot(id));
            let is_needed = match slot {
                Some(ListSlot::Unknown) => true,
                Some(ListSlot::Timed(time)) => time <= now.plus_us(SOON_US),
                _ => list
                    .and_then(|list: &ReadyList| list.cold.as_ref())
                    .is_some_and(|cold| cold.ahead.contains(id)),
            };
            if is_needed
                || (self.parked.any_pinned() && self.parked.first_pinned(queue, partition, name).is_some())
            {
                return false;
            }
            slots.extend(slot.map(|slot| (*group, slot)));
        }
        for (group, slot) in slots {
            self.ready.change(group, |list, position| {
                // If the partition is already in a round, its slot is out of date, and the position of that round is
                // used.
                let awaited = list.cold.as_mut().and_then(|cold| cold.take(id, Visibility::Never));
                list.set(id, Visibility::Never, position);
                let cold = list.cold.get_or_insert_default();
                match awaited.map_or(slot, ListSlot::Listed) {
                    ListSlot::Listed(position) => _ = cold.next_round(position).insert(id),
                    ListSlot::Timed(time) => cold.postpone(id, time, now),
                    ListSlot::Unknown => {}
                }
                true
            });
        }
        true
    }

    /// Evaluates a group's cold partitions until `target` of them are listed. At the first one that is not in memory,
    /// it requests a load and stops. Returns the number listed and the next cold partition, or `None` if none remains.
    pub(super) fn refill(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        group: GroupId,
        target: usize,
    ) -> Option<(usize, PartitionId)> {
        for evaluated in 0.. {
            let cold = self.ready.cold(group)?;
            if cold.current.ids.is_empty() {
                (cold.current, cold.requested) = (std::mem::take(&mut cold.next), PartitionId(0));
            }
            let (id, ahead) = (cold.current.ids.first()?, cold.ahead.len() as usize);
            if ahead >= target || evaluated == REFILL_MAX {
                return Some((ahead, id));
            }
            if !cx.state.is_cold(id) {
                cold.ahead.insert(id);
                self.reevaluate(cx, keeper, id, group);
            } else if cx.state.store.is_unreadable(id) {
                self.ready.change_cold(group, |cold, _| {
                    cold.take(id, Visibility::Never);
                    cold.postpone(id, cx.now.plus_us(2 * RETRY_US), cx.now);
                });
            } else {
                if id > cold.requested || !cx.state.store.is_loading() {
                    // The load grows with the number of evaluated partitions, in case many of them are not claimable.
                    let wanted = target.max(2 * evaluated).min(cx.state.store.batch());
                    cx.state
                        .prefetch(cold.current.ids.iter().take(wanted).inspect(|id| cold.requested = *id));
                }
                return Some((ahead, id));
            }
        }
        None
    }

    /// Lists the cold partitions that a pop would claim. The pop waits once for them to load, so that it gets the
    /// oldest partitions and not just those in memory.
    pub(in crate::delivery) fn refill_for(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        pop: &Pop,
        has_waited: bool,
    ) -> Result<(), PopStop> {
        let (groups, mut result) = (self.groups_of(cx, keeper, pop)?, Ok(()));
        let wanted = partitions_wanted(cx, pop).div_ceil(groups.len().max(1));
        let target = (POPS_AHEAD * wanted).min(2 * cx.state.store.batch()).max(wanted);
        for (queue, group) in groups {
            if let PopTarget::Partition { partition, .. } = &pop.target {
                partitions_named(cx.state, queue, partition, group)
                    .into_iter()
                    .for_each(|id| self.reevaluate(cx, keeper, id, group));
            } else if let Some((ahead, _)) = self.refill(cx, keeper, group, target)
                && ahead < wanted
                && !has_waited
                && let Some(cold) = self.ready.cold(group)
            {
                let next = cold.current.ids.iter().chain(cold.next.ids.iter());
                let readable = next.filter(|id| !cx.state.store.is_unreadable(*id));
                result = Wait::both(result, cx.state.need(readable.take(wanted - ahead)));
            }
        }
        result.map_err(|wait| PopStop::Later(wait.optional()))
    }
}
