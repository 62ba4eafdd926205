//! Routes the messages that a request sends to the partition `Default` to their automatic partitions.
//!
//! In a queue with `autoPartitions`, the transaction id of such a message selects its partition. The request is
//! therefore regrouped into one batch for each selected partition. The client expects its verdicts in the original
//! order, so [`PushRoutes`] remembers where each item went.

use std::collections::BTreeMap;

use comb_storage::types::{DEFAULT_PARTITION, IdHash, is_automatic};
use hashbrown::HashMap;
use smol_str::SmolStr;

use crate::protocol::{ItemPosition, Patch, PushGroup, PushItem, PushVerdict};
use crate::rules::auto_partitions::destination;
use crate::rules::create::options_on_use;
use crate::staging::Staging;

/// The `autoPartitions` that a queue has, or gets when a push creates it.
#[inline]
pub(crate) fn auto_partitions(cx: &Staging<'_>, queue: &str) -> u32 {
    let is_unused = !cx.state.may_have_auto_partitions()
        && !matches!(cx.defaults.auto_partitions, Patch::Set(1..))
        && cx.policies.is_empty();
    if is_unused {
        return 0;
    }
    let stored = cx.state.queue_named(queue).map(|queue| queue.options.auto_partitions);
    stored.unwrap_or_else(|| options_on_use(cx, queue).auto_partitions)
}

/// Routes a push of one message by changing its partition name, which needs no regrouping.
#[inline]
pub(in crate::queue) fn route_single(cx: &Staging<'_>, push: &mut PushGroup) {
    if push.partition == DEFAULT_PARTITION
        && let count @ 1.. = auto_partitions(cx, &push.queue)
    {
        destination(DEFAULT_PARTITION, &push.entries, count).as_str().clone_into(&mut push.partition);
    }
}

/// Remembers how a request was regrouped.
#[derive(Debug, Default)]
pub(crate) struct PushRoutes {
    /// The new position of each item of each original batch. It is empty if the request was not regrouped.
    positions: Vec<Vec<ItemPosition>>,
    /// The partitions of the duplicates whose original was stored under another value of `autoPartitions`.
    elsewhere: BTreeMap<ItemPosition, SmolStr>,
}

impl PushRoutes {
    pub(super) fn note_elsewhere(&mut self, batch: usize, items: Vec<(usize, SmolStr)>) {
        self.elsewhere.extend(items.into_iter().map(|(item, name)| ((batch, item), name)));
    }

    /// The automatic partition of each message, by its position in the request.
    pub(super) fn chosen(&self, batches: &[PushGroup]) -> BTreeMap<ItemPosition, SmolStr> {
        let mut names = if self.positions.is_empty() { self.elsewhere.clone() } else { BTreeMap::new() };
        for (batch, positions) in self.positions.iter().enumerate() {
            names.extend(positions.iter().enumerate().filter_map(|(item, at)| {
                let routed =
                    batches.get(at.0).map(|batch| &batch.partition).filter(|name| is_automatic(name));
                Some(((batch, item), self.elsewhere.get(at).cloned().or_else(|| routed.map(SmolStr::new))?))
            }));
        }
        names
    }

    /// The entries of the duplicates, by their position in the request.
    pub(super) fn duplicates(
        &self,
        batches: &[PushGroup],
        verdicts: &[Vec<PushVerdict>],
    ) -> BTreeMap<ItemPosition, Vec<u8>> {
        let mut entries = BTreeMap::new();
        for (index, (batch, verdicts)) in batches.iter().zip(verdicts).enumerate() {
            if verdicts.iter().any(|verdict| verdict.duplicate) {
                let found = batch.messages().zip(verdicts).enumerate().filter(|(_, (_, it))| it.duplicate);
                entries.extend(found.map(|(item, ((_, entry), _))| ((index, item), entry.to_vec())));
            }
        }
        if self.positions.is_empty() || entries.is_empty() {
            return entries;
        }
        let mut restored = BTreeMap::new();
        for (batch, positions) in self.positions.iter().enumerate() {
            let moved = |(item, at)| Some(((batch, item), entries.remove(at)?));
            restored.extend(positions.iter().enumerate().filter_map(moved));
        }
        restored
    }

    /// Regroups the batches, unless an earlier step has done so. Afterwards they still name different partitions.
    #[inline]
    pub(crate) fn apply(&mut self, cx: &Staging<'_>, batches: &mut Vec<PushGroup>) {
        let is_routed =
            |batch: &PushGroup| batch.partition == DEFAULT_PARTITION && auto_partitions(cx, &batch.queue) > 0;
        if self.positions.is_empty() && batches.iter().any(is_routed) {
            let mut regrouped = Regrouped::default();
            self.positions = batches
                .drain(..)
                .map(|batch| regrouped.add(auto_partitions(cx, &batch.queue), batch))
                .collect();
            *batches = regrouped.batches;
        }
    }

    /// Arranges the verdicts like the original batches.
    #[inline]
    pub(crate) fn restore(&self, verdicts: Vec<Vec<PushVerdict>>) -> Vec<Vec<PushVerdict>> {
        if self.positions.is_empty() {
            return verdicts;
        }
        let verdict = |(batch, item): &ItemPosition| {
            *verdicts.get(*batch).and_then(|all| all.get(*item)).expect("every item has a verdict")
        };
        self.positions.iter().map(|positions| positions.iter().map(verdict).collect()).collect()
    }
}

/// The batches of a request while it is being regrouped.
#[derive(Default)]
struct Regrouped {
    batches: Vec<PushGroup>,
    by_name: HashMap<(SmolStr, SmolStr), usize>,
    /// The index of the first item with each transaction id, by batch and id.
    seen: HashMap<(usize, IdHash), usize>,
}

impl Regrouped {
    fn add(&mut self, count: u32, batch: PushGroup) -> Vec<ItemPosition> {
        let mut positions: Vec<ItemPosition> = Vec::with_capacity(batch.items.len());
        // A batch that names an automatic partition is merged with the messages that are routed there.
        if count == 0 || !batch.partition.starts_with(DEFAULT_PARTITION) {
            positions.extend((0..batch.items.len()).map(|item| (self.batches.len(), item)));
            self.batches.push(batch);
            return positions;
        }
        let queue = SmolStr::new(&batch.queue);
        for (item, entry) in batch.messages() {
            let index = match item.repeat_of.and_then(|first| positions.get(first as usize)) {
                Some((index, _)) => *index,
                None => self.index_of(&queue, destination(&batch.partition, entry, count)),
            };
            positions.push((index, self.append(index, *item, entry)));
        }
        positions
    }

    fn index_of(&mut self, queue: &SmolStr, partition: SmolStr) -> usize {
        *self.by_name.entry((queue.clone(), partition)).or_insert_with_key(|(queue, partition)| {
            let (queue, partition) = (queue.to_string(), partition.to_string());
            self.batches.push(PushGroup {
                queue,
                partition,
                items: Vec::with_capacity(1),
                ..PushGroup::default()
            });
            self.batches.len() - 1
        })
    }

    fn append(&mut self, index: usize, item: PushItem, entry: &[u8]) -> usize {
        let batch = self.batches.get_mut(index).expect("`index_of` returned this index");
        let number = batch.items.len();
        let first = *self.seen.entry((index, item.hash)).or_insert(number);
        if first == number {
            batch.entries.extend_from_slice(entry);
        }
        // Clamping is safe, because admission rejects a batch of 4 GiB before its items are read.
        let end = u32::try_from(batch.entries.len()).unwrap_or(u32::MAX);
        batch.items.push(PushItem { repeat_of: (first < number).then_some(first as u32), end, ..item });
        number
    }
}
