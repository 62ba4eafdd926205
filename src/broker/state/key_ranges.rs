//! Which stored messages need which encryption key.

use std::collections::BTreeMap;
use std::ops::Range;

use super::State;
use crate::format::attribute::encryption::KeyChange;
use crate::format::attribute::{Key, Owner};
use crate::format::envelope::KeyId;
use crate::format::row::Space;
use crate::format::timer::Timer;
use crate::types::{Offset, PartitionId};

/// The attribute key of a `KeyChange`.
pub(in crate::broker) fn change_at(partition: PartitionId, offset: Offset) -> Key {
    Key::new(Owner::Partition(partition), offset.0.into())
}

impl State {
    /// The key of the message at an offset. At the end of a partition, it is that of the last message.
    pub(in crate::broker) fn key_at(&self, partition: PartitionId, offset: Offset) -> Option<KeyId> {
        let (at, change) = self.attributes.range::<KeyChange>(..=change_at(partition, offset)).next_back()?;
        change.0.filter(|_| at.owner == Owner::Partition(partition))
    }

    /// The encrypted parts of a range of offsets, in order.
    pub(in crate::broker) fn key_ranges(
        &self,
        partition: PartitionId,
        Range { start, end }: Range<Offset>,
    ) -> impl Iterator<Item = (Range<Offset>, KeyId)> {
        let changes = change_at(partition, start)..change_at(partition, end.max(start));
        let changes =
            self.attributes.range::<KeyChange>(changes).map(|(at, change)| (Offset(at.id as u64), change.0));
        let mut current = (start, self.key_at(partition, start));
        changes.chain([(end, None)]).filter_map(move |next| {
            let (from, key) = std::mem::replace(&mut current, next);
            key.filter(|_| from < next.0).map(|key| (from..next.0, key))
        })
    }

    /// The number of retained messages, dead letters, parked messages, timers and stream rows by encryption key and queue name.
    /// It visits every partition, timer and stream row.
    #[must_use]
    pub fn encrypted_messages(&self) -> BTreeMap<(KeyId, &str), u64> {
        let mut counts = BTreeMap::new();
        for (queue, key, messages) in self.stored_keys() {
            counts.extend(self.queues.get(&queue).map(|queue| ((key, &*queue.name), messages)));
        }
        for partition in self.residents().filter(|partition| !partition.is_stored) {
            let Some(queue) = self.queues.get(&partition.queue) else { continue };
            let id = partition.id;
            for (Range { start, end }, key) in self.key_ranges(id, partition.start..partition.next) {
                // Dead letters are removed in any order.
                *counts.entry((key, &*queue.name)).or_default() += match partition.dead_letters_of() {
                    Some(_) => self.count_copies(id, start..end),
                    None => end.0 - start.0,
                };
            }
        }
        for row in self.rows(Space::Timers).scan(&[], None) {
            if let Ok(timer) = Timer::decode(row.key(), row.value())
                && let Some(key) = KeyId::of_entries(timer.entry)
            {
                *counts.entry((key, timer.queue)).or_default() += 1;
            }
        }
        self.encrypted_stream_rows().for_each(|used| *counts.entry(used).or_default() += 1);
        counts.retain(|_, count| *count > 0);
        counts
    }
}
