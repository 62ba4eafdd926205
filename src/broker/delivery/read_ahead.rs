//! Looks up the index rows that a consumer group's next pops will need, while earlier pops are served.
//!
//! Without read-ahead, concurrent pops all wait for the rows of the partitions at the front of the ready list. One pop
//! then claims those partitions, and the others have to wait again for the next ones. A *pass* walks further down the
//! list and requests the missing rows in the background.
//!
//! Read-ahead starts only after a pop has missed the cache and stops when nothing is missing, so it costs nothing for
//! consumers that keep up. It never changes what a pop delivers.

use comb_storage::index::Lookup;
use comb_storage::types::GroupId;

/// A pass over a ready list ends when it has covered this many pops, `PARTITIONS_MAX` partitions or `MESSAGES_MAX`
/// messages.
const POPS_MAX: u32 = 64;

const PARTITIONS_MAX: usize = 1024;

const MESSAGES_MAX: u32 = 8192;

/// Maximum number of consumer groups that read ahead at once. More would evict each other's rows from the cache.
const GROUPS_MAX: usize = 16;

/// The groups that are reading ahead, oldest first, with the number of pops until their next pass.
#[derive(Debug, Default)]
pub(super) struct ReadAhead(Vec<(GroupId, u32)>);

impl ReadAhead {
    /// Counts a pop and returns whether a read-ahead pass is due. `missed` says that the pop lacked index rows. No pass
    /// is due while `queued`, the number of lookups that await submission, is high.
    pub(super) fn is_due(&mut self, group: GroupId, missed: bool, queued: usize) -> bool {
        if queued >= MESSAGES_MAX as usize {
            return false;
        }
        let Some((_, pops)) = self.0.iter_mut().find(|(other, _)| *other == group) else { return missed };
        *pops = pops.saturating_sub(u32::from(!missed));
        *pops == 0
    }

    /// Schedules the group's next pass for when half of the pops that `pass` covers have been served. If `pass` found
    /// no missing rows, the group stops reading ahead.
    pub(crate) fn finish(&mut self, group: GroupId, pass: &ReadAheadPass) {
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
    /// The number of future pops whose messages the pass examined.
    pops: u32,
}

impl ReadAheadPass {
    /// Walks the ready partitions as successive pops of this size would. `missing` appends the lookups for up to
    /// `batch` messages of a partition, and returns the number of those messages.
    pub(crate) fn over<T>(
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
