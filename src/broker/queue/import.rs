//! Stores a message whose transaction id an earlier message of its partition also has.
//!
//! It is a duplicate only if both its transaction id and its message id match, so an import can be retried.

use super::push::{PushWork, push};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::Wait;
use crate::broker::protocol::{PushGroup, PushVerdict};
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::staging::task::tasks;
use crate::index::Ids;
use crate::index::id_query::IdQuery;
use crate::types::{IdHash, MessageId, Offset};

/// Maximum messages with the same transaction id that one step compares.
const HITS_PER_STEP: usize = 256;

/// Imports one message.
pub(crate) struct Import {
    queue: String,
    partition: String,
    id: MessageId,
    hash: IdHash,
    /// Where the search continues. It goes forward, so it also finds a concurrent import of this message.
    searched: Offset,
    push: PushWork,
}

/// Where the message is.
pub(crate) struct Imported {
    pub(crate) offset: Offset,
    pub(crate) duplicate: bool,
}

impl Import {
    /// `None` unless the group has exactly one message.
    pub(crate) fn new(mut group: PushGroup) -> Option<Import> {
        let [item] = group.items.as_mut_slice() else { return None };
        // A push does not deduplicate an item that is marked like this.
        item.minted = true;
        let (id, hash, queue, partition) = (item.id, item.hash, group.queue.clone(), group.partition.clone());
        let mut push = PushWork::new(vec![group]);
        // A retry has to find the message, even after a change of `autoPartitions`.
        push.routes = None;
        Some(Import { queue, partition, id, hash, searched: Offset(0), push })
    }

    fn stored_at(&mut self, cx: &Staging<'_>) -> Result<Option<Offset>, Wait> {
        let Some(queue) = cx.state.queue_named(&self.queue) else { return Ok(None) };
        let window = u64::from(queue.options.dedup_window_seconds);
        let partition = cx.state.partition_named(queue, &self.partition)?.map(|it| it.id);
        let offset = |hits: &Ids| hits.iter().find(|hit| hit.id == self.id).map(|hit| hit.offset);
        let (since, mut lookups) = (cx.now.minus_seconds(window), Vec::new());
        let predecessors = cx.predecessors(queue, &self.partition, partition, &mut lookups);
        let in_removed = predecessors.since(since).find_map(|removed| {
            let all = IdQuery { since, limit: usize::MAX, ..IdQuery::newest(removed, self.hash) };
            offset(&cx.query_ids(&all, |hits| offset(hits).is_some(), &mut lookups))
        });
        let Some(partition) = partition.filter(|_| window > 0 && in_removed.is_none()) else {
            return if in_removed.is_some() || lookups.is_empty() {
                Ok(in_removed)
            } else {
                Err(Wait::Index(lookups))
            };
        };
        let offsets = self.searched..Offset(u64::MAX);
        let query =
            IdQuery { partition, hash: self.hash, since, offsets, newest_first: false, limit: HITS_PER_STEP };
        let hits = cx.query_ids(&query, |hits| offset(hits).is_some(), &mut lookups);
        match (offset(&hits), hits.get(HITS_PER_STEP - 1)) {
            (None, _) if !lookups.is_empty() => Err(Wait::Index(lookups)),
            (None, Some(last)) => {
                self.searched = last.offset.next();
                Err(Wait::Yield)
            }
            (found, _) => Ok(found),
        }
    }
}

tasks! {
    impl Task for Import => Imported {
        |task, cx, keeper: EvidenceKeeper, retention: Retention| {
            cx.check_owner(|parts| task.push.groups.iter().for_each(|group| parts.messages(group)))?;
            if let Some(offset) = task.stored_at(cx)? {
                return Ok(Imported { offset, duplicate: true });
            }
            let verdicts = push(cx, keeper, retention, &mut task.push)?;
            let verdict = verdicts.into_iter().flatten().next();
            let PushVerdict { offset, duplicate, .. } = verdict.expect("a push has one verdict per message");
            Ok(Imported { offset, duplicate })
        };

        fn push_cost(&self) -> u64 {
            self.push.push_cost()
        }
    }
}
