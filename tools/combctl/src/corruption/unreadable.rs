//! The retained messages that a daemon cannot read, by queue, partition and offset.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;

use comb_broker::state::{State, peek_partition};
use comb_cluster::archive::CopyCheck;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::types::{FileNumber, Offset, PartitionId};
use serde_json::{Value, json};

use crate::directory::messages::Messages;
use crate::directory::partitions::{BATCH, load_only};

/// The partitions that a text names.
const SHOWN_PARTITIONS: usize = 20;

/// For each partition, ascending ranges of offsets that do not touch.
#[derive(Default)]
pub(crate) struct Unreadable(BTreeMap<PartitionId, Vec<Range<u64>>>);

impl Unreadable {
    /// Those of a damaged segment. `remote` is the check of its copy, if it is offloaded.
    pub(crate) fn find(
        messages: &mut Messages,
        state: &mut State,
        segment: FileNumber,
        remote: Option<&CopyCheck>,
    ) -> Unreadable {
        let mut spans = Vec::new();
        for batch in messages.partitions_in(state, segment).chunks(BATCH) {
            // These rows have just been read. An unreadable table is a finding of its own.
            let _ = load_only(state, batch);
            for partition in batch.iter().filter_map(|id| state.partitions().get(id)) {
                let own = partition.spans.iter().filter(|span| span.segment() == segment);
                spans.extend(own.map(|span| (partition.id, span.base, span.end())));
            }
        }
        let is_all_lost = remote.is_some_and(|copy| {
            copy.messages.blocks_all() || (copy.is_index_remote && !copy.index.objects.is_empty())
        });
        let mut found = Unreadable::default();
        for (partition, mut offset, end) in spans {
            let mut runs = Vec::new().into_iter();
            while !is_all_lost
                && offset < end
                && let Some(run) = runs.next().or_else(|| {
                    runs = messages.runs(state, segment, partition, offset).ok()?.into_iter();
                    runs.next()
                })
            {
                let (offsets, start) = (offset.0..run.end().min(end).0, run.place.position);
                let bytes = start..start + RUN_HEADER_BYTES as u64 + u64::from(run.bytes);
                match remote {
                    Some(copy) if copy.messages.blocks(&bytes) => found.add(partition, offsets),
                    Some(_) => {}
                    None => {
                        let lost =
                            messages.lost(partition, &run).into_iter().filter(|it| offsets.contains(&it.0));
                        lost.for_each(|Offset(lost)| found.add(partition, lost..lost + 1));
                    }
                }
                offset = run.end();
            }
            if offset < end {
                found.add(partition, offset.0..end.0);
            }
        }
        found
    }

    fn add(&mut self, partition: PartitionId, new: Range<u64>) {
        let ranges = self.0.entry(partition).or_default();
        let touched =
            ranges.partition_point(|it| it.end < new.start)..ranges.partition_point(|it| it.start <= new.end);
        let joined =
            ranges.drain(touched.clone()).fold(new, |all, it| all.start.min(it.start)..all.end.max(it.end));
        ranges.insert(touched.start, joined);
    }

    pub(crate) fn extend(&mut self, other: Unreadable) {
        for (partition, ranges) in other.0 {
            ranges.into_iter().for_each(|range| self.add(partition, range));
        }
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = (PartitionId, Range<Offset>)> {
        self.0.iter().flat_map(|(id, ranges)| ranges.iter().map(|it| (*id, Offset(it.start)..Offset(it.end))))
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().flatten().map(|range| range.end - range.start).sum()
    }

    /// Whether `summary` omits partitions.
    pub(crate) fn is_long(&self) -> bool {
        self.0.len() > SHOWN_PARTITIONS
    }

    /// The first phrases. If there are more, the last one counts them and ends with `rest`, which says where they are.
    pub(crate) fn summary(&self, state: &State, rest: &str) -> Vec<String> {
        let more = self.is_long().then(|| {
            format!(
                "messages of {} more partitions ({} messages in all); {rest}",
                self.0.len() - SHOWN_PARTITIONS,
                self.count()
            )
        });
        self.phrases(state).take(SHOWN_PARTITIONS).chain(more).collect()
    }

    /// One phrase per partition, such as `offsets 1, 3 to 7 of partition eu of queue orders`.
    pub(crate) fn phrases(&self, state: &State) -> impl Iterator<Item = String> {
        let phrase = move |(id, ranges): (&PartitionId, &Vec<Range<u64>>)| {
            let mut text = format!("offsets {}", ranges.iter().map(span).collect::<Vec<_>>().join(", "));
            let (queue, partition) = names(state, *id);
            let _ = match partition {
                Some(name) => write!(text, " of partition {name}"),
                None => write!(text, " of internal partition {id}"),
            };
            text.extend(queue.map(|queue| format!(" of queue {queue}")));
            text
        };
        self.0.iter().map(phrase)
    }

    /// One row per range, with the consumer groups whose next message is in it.
    pub(crate) fn rows(&self, messages: &mut Messages, state: &mut State) -> Vec<Value> {
        let mut rows = Vec::new();
        for (id, ranges) in &self.0 {
            let _ = load_only(state, &[*id]);
            let partition = state.partitions().get(id).filter(|it| !it.name.is_empty());
            let queue = partition.and_then(|it| state.queues().get(&it.queue));
            let groups: Vec<_> = queue.into_iter().flat_map(|queue| queue.groups.values().copied()).collect();
            let cursors: BTreeMap<String, Offset> = groups
                .into_iter()
                .filter_map(|group| {
                    let next = messages.cursor(state, *id, group).ok()??.next;
                    Some((state.groups().get(&group)?.name.to_string(), next))
                })
                .collect();
            let (queue, partition) = names(state, *id);
            rows.extend(ranges.iter().map(|range| {
                let blocked: Vec<_> =
                    cursors.iter().filter(|it| range.contains(&it.1.0)).map(|it| it.0).collect();
                json!({
                    "queue": queue,
                    "partition": partition,
                    "firstOffset": range.start,
                    "lastOffset": range.end - 1,
                    "blockedGroups": blocked,
                })
            }));
        }
        rows
    }
}

/// The names of a partition's queue and of the partition. Internal ones have none.
fn names(state: &State, id: PartitionId) -> (Option<&str>, Option<String>) {
    let Ok(Some((queue, name, _))) = peek_partition(state, id) else { return (None, None) };
    let queue = state.queues().get(&queue).map(|it| &*it.name).filter(|it| !it.is_empty());
    (queue, queue.and(Some(name)).filter(|it| !it.is_empty()))
}

/// `3`, or `3 to 7`.
pub(crate) fn span(offsets: &Range<u64>) -> String {
    match (offsets.start, offsets.end - 1) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first} to {last}"),
    }
}
