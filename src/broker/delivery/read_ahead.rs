//! Looks up the runs that a consumer group's next pops will need, while earlier pops are served.
//!
//! Without it, concurrent pops all wait for the partitions at the front of the ready list. One of them claims these, and
//! the others have to ask again.
//!
//! Invariants: it starts only after a pop has missed the cache and stops when nothing is missing, so consumers that keep
//! up pay nothing. It never changes what a pop delivers.

use crate::index::Lookup;
use crate::types::GroupId;

/// Limits of one pass over a ready list.
const POPS_MAX: u32 = 64;

const PARTITIONS_MAX: usize = 1024;

const MESSAGES_MAX: u32 = 8192;

/// Groups that can read ahead at once. More would evict each other's runs from the cache.
const GROUPS_MAX: usize = 16;

/// The groups that are reading ahead, oldest first, with the number of pops until their next pass.
#[derive(Debug, Default)]
pub(super) struct ReadAhead(Vec<(GroupId, u32)>);

impl ReadAhead {
    /// Counts a pop, which `missed` the cache or not. Returns whether a pass is due; none is while many
    /// lookups are `queued`.
    pub(super) fn is_due(&mut self, group: GroupId, missed: bool, queued: usize) -> bool {
        if queued >= MESSAGES_MAX as usize {
            return false;
        }
        let Some((_, pops)) = self.0.iter_mut().find(|(other, _)| *other == group) else { return missed };
        *pops = pops.saturating_sub(u32::from(!missed));
        *pops == 0
    }

    /// Schedules the next pass for when half of this one has been consumed.
    pub(in crate::broker) fn finish(&mut self, group: GroupId, pass: &ReadAheadPass) {
        self.0.retain(|(other, _)| *other != group);
        if !pass.lookups.is_empty() {
            self.0.drain(..(self.0.len() + 1).saturating_sub(GROUPS_MAX));
            self.0.push((group, (pass.pops / 2).max(1)));
        }
    }
}

/// The result of one pass over a ready list.
#[derive(Debug, Default)]
pub(super) struct ReadAheadPass {
    pub(super) lookups: Vec<Lookup>,
    /// Pops that it covers.
    pops: u32,
}

impl ReadAheadPass {
    /// Walks ready partitions as pops of this size would. `missing` appends the lookups for up to `batch` messages of a
    /// partition and returns how many messages that are.
    pub(in crate::broker) fn over<T>(
        ready: impl Iterator<Item = T>,
        (partitions, batch): (u32, u32),
        mut missing: impl FnMut(T, &mut Vec<Lookup>) -> u32,
    ) -> ReadAheadPass {
        let (mut pass, mut total) = (ReadAheadPass::default(), 0_u32);
        let (mut claimed, mut taken) = (0, 0_u32);
        for partition in ready.take(PARTITIONS_MAX) {
            let messages = missing(partition, &mut pass.lookups);
            total = total.saturating_add(messages);
            (claimed, taken) = (claimed + 1, taken.saturating_add(messages));
            if claimed >= partitions || taken >= batch {
                (pass.pops, claimed, taken) = (pass.pops + 1, 0, 0);
            }
            if pass.pops >= POPS_MAX || total >= MESSAGES_MAX {
                break;
            }
        }
        pass
    }
}
