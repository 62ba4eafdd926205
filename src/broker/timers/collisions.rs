//! Decides whether the operations of a request collide with a stored message, a pending timer or each other.
//!
//! A timer with a key is rejected if its transaction id is taken, or if its key belongs to another partition. A delayed
//! push whose id is taken is a duplicate, like any push. An id is taken if the queue deduplicates, and a timer has
//! reserved it, the same transaction pushes it, or it is stored within the window.
//!
//! A timer may repeat a stored id in two cases: its transaction acknowledges that message in order to receive it again
//! later, or it replaces a timer with that id, which has already passed these checks.

use std::collections::BTreeMap;

use comb_storage::format::entry::{self, peek_transaction_text};
use comb_storage::format::timer::Timer;
use comb_storage::index::Lookup;
use comb_storage::types::{IdHash, MessageId, Offset, PartitionId};
use hashbrown::{HashMap, HashSet};
use smol_str::SmolStr;

use super::schedule::TimerOp;
use super::timer_of;
use crate::protocol::{BrokerError, Original, PushGroup, PushVerdict};
use crate::queue::append::reserved::holders;
use crate::queue::push::routing::auto_partitions;
use crate::queue::transaction::rider::RiderFootprint;
use crate::rules::auto_partitions::{Siblings, destination};
use crate::rules::repeated_ids::{data_differs, has_contract, window_seconds};
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::rows::Row;

/// What has the id of a delayed push.
#[derive(Clone, Copy)]
pub(crate) enum Taken {
    /// A timer that is pending when the operation is staged.
    Timer(MessageId),
    /// A message that the same transaction pushes.
    Pushed(MessageId),
    Stored(PushVerdict),
}

pub(super) fn id_of(timer: &Timer<'_>) -> IdHash {
    hash_of(timer.entry)
}

pub(super) fn hash_of(entry: &[u8]) -> IdHash {
    entry::peek(entry).expect("the entry was encoded or checked before").0
}

fn in_timer(entry: &[u8]) -> (Taken, Option<&[u8]>) {
    (Taken::Timer(entry::peek(entry).map(|(_, id, _)| id).unwrap_or_default()), Some(entry))
}

/// The newest message with this id in the deduplication window, and its partition. If this adds lookups to `asked`, the
/// result is incomplete.
pub(super) fn stored_copy(
    cx: &Staging<'_>,
    message: &PushGroup,
    asked: &mut Vec<Lookup>,
) -> Option<(PartitionId, PushVerdict)> {
    let queue = cx.state.queue_named(&message.queue).filter(|it| it.options.dedup_window_seconds > 0)?;
    let (since, hash) =
        (cx.now.minus_seconds(queue.options.dedup_window_seconds.into()), hash_of(&message.entries));
    let (partition, hit) = cx.find_named((queue, &message.partition), hash, since, asked).or_else(|| {
        Some(Siblings::of(cx, queue, &message.partition)?.find(cx, (&message.entries, hash), since, asked)?.0)
    })?;
    let original = Original::Stored(partition);
    Some((partition, PushVerdict { id: hit.id, offset: hit.offset, duplicate: true, original }))
}

/// Queue, partition after routing, and transaction id.
type MessageKey<'a> = (&'a str, SmolStr, IdHash);

/// The effect of a request's earlier operations, which have not been staged yet.
pub(super) struct Collisions<'a> {
    /// The cursors that the transaction moves, with their next offsets.
    moved: &'a [(CursorKey, Offset)],
    /// The messages of the transaction's pushes.
    pushed: HashMap<MessageKey<'a>, (MessageId, &'a [u8])>,
    /// The row versions of the timers that were cancelled or replaced.
    removed: HashSet<u64>,
    /// The new timers by row key, and their messages.
    added: BTreeMap<Vec<u8>, (MessageKey<'a>, &'a [u8])>,
    added_ids: HashMap<MessageKey<'a>, &'a [u8]>,
    /// The index lookups that the checks still need. Their results are final only if there are none.
    pub(super) lookups: Vec<Lookup>,
}

impl<'a> Collisions<'a> {
    pub(super) fn new(footprint: &'a RiderFootprint<'_>, ops: &[TimerOp]) -> Collisions<'a> {
        let mut pushed = HashMap::new();
        for batch in footprint.pushes.iter().filter(|_| ops.iter().any(|op| op.schedule.is_some())) {
            for (item, entry) in batch.messages().filter(|(it, _)| !it.minted && it.repeat_of.is_none()) {
                pushed.insert((&*batch.queue, SmolStr::new(&batch.partition), item.hash), (item.id, entry));
            }
        }
        let (removed, added, added_ids, lookups) = Default::default();
        Collisions { moved: &footprint.cursors, pushed, removed, added, added_ids, lookups }
    }

    /// Checks the next operation, which names the row `key` and, before the request, the timer `current`. Returns what
    /// makes a delayed push a duplicate.
    pub(super) fn check(
        &mut self,
        cx: &Staging<'_>,
        op: &'a TimerOp,
        (key, current): (&[u8], Option<&Row>),
    ) -> Result<Option<Taken>, BrokerError> {
        let row = current.filter(|row| !self.removed.contains(&row.version()));
        let (old, message) = (row.and_then(timer_of), op.schedule.as_ref().map(|it| &it.message));
        let partition = message.map(|it| &it.partition).or(op.partition.as_ref()).filter(|_| !op.by_id);
        if let Some((old, _)) = old.zip(partition).filter(|(old, partition)| old.partition != *partition) {
            return Err(BrokerError::TimerConflict(format!(
                "the timerKey {:?} belongs to a pending timer of partition {:?}; nothing was changed: a key is unique in its \
                 queue, so put the partition into the keys, or cancel that timer first",
                op.key, old.partition
            )));
        }
        let Some(message) = message else {
            self.removed.extend(row.map(Row::version));
            let named = self.added.range(key.to_vec()..).map(|(added, _)| added);
            let named: Vec<_> = named.take_while(|added| op.names(key, added)).cloned().collect();
            named.iter().for_each(|added| self.forget(added));
            return Ok(None);
        };
        let hash = hash_of(&message.entries);
        let count = auto_partitions(cx, &op.queue);
        let id = (op.queue.as_str(), destination(&message.partition, &message.entries, count), hash);
        // A delayed push also finds its own key in a queue that does not deduplicate.
        let own =
            self.added.get(key).map(|(_, entry)| *entry).or(old.map(|it| it.entry)).filter(|_| op.by_id);
        let keeps_id = old.is_some_and(|old| old.repeats_id && id_of(&old) == hash);
        if !op.by_id {
            self.removed.extend(row.map(Row::version));
            self.forget(key);
        }
        let taken = match own {
            Some(entry) => Some(in_timer(entry)),
            None if window_seconds(cx, &op.queue) == 0 => None,
            None => match self.pushed.get(&id) {
                Some((pushed, entry)) => Some((Taken::Pushed(*pushed), Some(*entry))),
                None if keeps_id => None,
                None => {
                    let pending = holders(cx, message, hash).find(|it| !self.removed.contains(&it.version()));
                    match self.added_ids.get(&id).copied().or(pending.and_then(timer_of).map(|it| it.entry)) {
                        Some(entry) => Some(in_timer(entry)),
                        None => self.stored(cx, message).map(|verdict| (Taken::Stored(verdict), None)),
                    }
                }
            },
        };
        let Some((taken, first)) = taken else {
            self.added.insert(key.to_vec(), (id.clone(), &message.entries));
            self.added_ids.insert(id, &message.entries);
            return Ok(None);
        };
        let txn = || peek_transaction_text(&message.entries).as_deref().unwrap_or_default().to_owned();
        if !op.by_id {
            let holder = match taken {
                Taken::Timer(_) => "another pending timer",
                Taken::Pushed(_) => "a push of this transaction",
                Taken::Stored(_) => {
                    "a message in the deduplication window, which an earlier attempt may have stored"
                }
            };
            return Err(BrokerError::TimerConflict(format!(
                "the txn {:?} of the timer {:?} is the id of {holder}; nothing was changed: give each message its own txn",
                txn(),
                op.key
            )));
        }
        let is_strict = matches!(taken, Taken::Pushed(_)) || has_contract(cx, &op.queue);
        if is_strict && first.is_some_and(|first| data_differs(cx, first, &message.entries)) {
            return Err(BrokerError::PayloadDiffers(txn()));
        }
        Ok(Some(taken))
    }

    /// Drops a timer that an earlier operation has added.
    fn forget(&mut self, key: &[u8]) {
        if let Some((id, _)) = self.added.remove(key) {
            self.added_ids.remove(&id);
        }
    }

    /// The stored message with this id, unless the transaction moves a cursor past it.
    fn stored(&mut self, cx: &Staging<'_>, message: &PushGroup) -> Option<PushVerdict> {
        let mut lookups = Vec::new();
        let found = stored_copy(cx, message, &mut lookups).filter(|_| lookups.is_empty());
        self.lookups.append(&mut lookups);
        let (partition, verdict) = found?;
        let is_acked = self.moved.iter().filter(|(key, _)| key.0 == partition).any(|(key, next)| {
            cx.state.cursor(*key).is_some_and(|cursor| (cursor.next..*next).contains(&verdict.offset))
        });
        (!is_acked).then_some(verdict)
    }
}
