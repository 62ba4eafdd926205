//! Moves a consumer group in Comb to its position in the source.

use std::collections::HashMap;

use super::journal::Journal;
use super::report::{Kind, Outcome};
use super::source::Partition;
use super::target::Target;
use crate::failure::Failure;
use crate::live::deployment::in_parallel;

/// Concurrent seeks, which share group commits.
const CONNECTIONS: usize = 16;

/// A group's cursors in Comb before this run.
pub(super) struct Positions<'a> {
    group: &'a str,
    next: HashMap<String, u64>,
}

impl<'a> Positions<'a> {
    pub(super) fn read(
        target: Target<'_>,
        journal: &Journal,
        group: &'a str,
    ) -> Result<Positions<'a>, Failure> {
        let next = target.unread(group)?.into_iter().filter_map(|(partition, unread)| {
            let next = journal.partitions.get(&partition)?.end.saturating_sub(unread);
            Some((partition, next))
        });
        Ok(Positions { group, next: next.collect() })
    }

    /// Call it after the messages of these partitions are copied.
    pub(super) fn copy(
        &self,
        target: Target<'_>,
        journal: &mut Journal,
        partitions: &[Partition],
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let ends =
            partitions.iter().map(|partition| (&*partition.name, journal.partition(&partition.name).end));
        let retained = target.verify(&ends.collect())?;
        let mut moves = Vec::new();
        for Partition { name, start, cursors, .. } in partitions {
            let Some(retained) = retained.get(name.as_str()).filter(|range| range.end > 0) else {
                continue;
            };
            let copied = journal.partition(name);
            let source = cursors.get(self.group).map_or(0, |cursor| cursor.next).max(*start);
            let unread = copied.translate(source);
            let wanted = unread.max(retained.start);
            outcome.omit(Kind::ExpiredInComb, (wanted - unread) as usize);
            let seeks = copied.seeks.entry(self.group.to_owned()).or_default();
            let current =
                self.next.get(name).copied().or(seeks.confirmed).or((seeks.highest == 0).then_some(0));
            seeks.highest = seeks.highest.max(wanted);
            if current > Some(seeks.highest) {
                // Moving it back would redeliver messages that were processed in Comb.
                outcome.omit(Kind::PositionsAhead, 1);
            } else if current != Some(wanted) {
                seeks.confirmed = None;
                moves.push((name.as_str(), wanted));
            }
        }
        if moves.is_empty() {
            return Ok(());
        }
        journal.save(moves.iter().map(|(partition, _)| *partition))?;
        self.seek_all(target, &moves)?;
        outcome.positions_moved += moves.len() as u64;
        for (partition, offset) in moves {
            let seeks = journal.partition(partition).seeks.entry(self.group.to_owned()).or_default();
            (seeks.confirmed, seeks.highest) = (Some(offset), offset);
        }
        Ok(())
    }

    fn seek_all(&self, target: Target<'_>, moves: &[(&str, u64)]) -> Result<(), Failure> {
        let seek = |(partition, offset): &(&str, u64)| target.seek(self.group, partition, *offset);
        let shares = moves.chunks(moves.len().div_ceil(CONNECTIONS));
        in_parallel(shares, |share| share.iter().try_for_each(seek)).into_iter().collect()
    }
}
