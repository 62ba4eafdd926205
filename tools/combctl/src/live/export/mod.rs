//! `combctl export --url`: the same lines as from a data directory, read from a running daemon.

pub(crate) mod description;

use std::collections::{HashSet, VecDeque};

use comb_storage::types::{Offset, WallTime};

use self::description::LiveQueue;
use super::messages::fetch::{self, RESPONSE_BYTES, Record};
use super::messages::next_offset;
use super::messages::partitions::{Partition, Partitions, Position};
use super::queues::inventory;
use super::{Client, Connection, Route, deployment, input};
use crate::export::{Head, Printer, Selection, parse_time};
use crate::failure::{Code, Failure, bail, failure};
use crate::output::warn;
use crate::transfer::repeats::Repeats;

/// The length of `2026-01-31T08:00:00.000`.
const MILLISECONDS_END: usize = 23;

struct Exporter<'a> {
    client: &'a Client,
    selection: &'a Selection,
    printer: Printer,
    queue: LiveQueue,
    /// The message ids of the timers that have not been printed as messages.
    pending: HashSet<String>,
    has_skipped: bool,
    /// The partitions that were removed after they were listed.
    removed: u64,
}

/// Runs the command, and returns whether every message could be read.
pub(crate) fn export(
    connection: &Connection,
    selection: &Selection,
    printer: Printer,
) -> Result<bool, Failure> {
    if selection.seq.is_some() {
        bail!("--seq reads the log's files; use --data, or select by --since or --offsets");
    }
    let (only, mut after) = (selection.partition.as_deref(), selection.after.as_ref());
    let shards = Client::routing(&connection.live_url(), connection)?.shards(Some(&selection.queue), only)?;
    let [client] = shards.as_slice() else {
        return Err(deployment::needs_one_shard(
            "an export has the offsets of one shard, and this queue is spread",
        ));
    };
    let partitions = Partitions { client, queue: &selection.queue, only };
    if let Some(after) = after {
        // Each fails if its partition does not exist.
        for name in only.into_iter().chain([&*after.partition]) {
            Partitions { only: Some(name), ..partitions }.pages(None, |_| Ok(false))?;
        }
        if let Some(seen) = after.seen {
            // A listing does not say when a partition was created, but a message from that time proves its age.
            let entry =
                fetch::read(client, [(&*selection.queue, &*after.partition, after.offset.0)], 1)?.pop();
            let time = entry.as_ref().and_then(|entry| entry.records.first()).map(created).transpose()?;
            if time.is_none_or(|time| time > seen) {
                return Err(after.lost());
            }
        }
    }
    // A token may lack the right to read this.
    let birth = || {
        let queue = client.get::<serde_json::Value>(&Route::api(&["resources", "queues", &selection.queue]));
        queue.ok()?.get("createdAt").cloned()
    };
    let born = birth();
    let (queue, timers) = (LiveQueue::read(client, selection)?, description::timers(client, selection)?);
    if queue.needs_protection {
        printer.protect()?;
    }
    let pending = timers.iter().map(|(id, _)| id.clone()).collect();
    let mut exporter =
        Exporter { client, selection, printer, queue, pending, has_skipped: false, removed: 0 };
    let (mut preceding, mut late) = (0, 0);
    // Partitions are listed in the order of their creation, to which `--after` refers.
    let mut is_listed = false;
    let listed =
        Partitions { only: only.filter(|_| after.is_none()), ..partitions }.pages(None, |mut page| {
            is_listed = true;
            let starts: Vec<u64> = page.iter().map(|partition| partition.next).collect();
            if let Some(since) = selection.since {
                partitions.locate(&mut page, &Position::Time(input::timestamp(since)))?;
            }
            // The first offset of each partition from a time on. Only the counts of the passed messages need them.
            let offsets = |time: Option<WallTime>| -> Result<Vec<u64>, Failure> {
                let Some(time) = time.filter(|_| after.is_some()) else {
                    return Ok(vec![u64::MAX; page.len()]);
                };
                let mut located = page.clone();
                partitions.locate(&mut located, &Position::Time(input::timestamp(time)))?;
                Ok(located.iter().map(|partition| partition.next).collect())
            };
            let bounds = offsets(selection.late_since())?.into_iter().zip(offsets(selection.before)?);
            let mut selected = VecDeque::new();
            for ((partition, start), (newer, too_new)) in page.into_iter().zip(starts).zip(bounds) {
                let resumed = after.take_if(|after| after.partition == partition.name);
                if only.is_some_and(|name| name != partition.name) {
                    continue;
                }
                let lowest = partition.next.max(selection.offsets.first);
                let end = partition.end.min(selection.offsets.last.saturating_add(1));
                let first = resumed.map_or(0, |after| after.offset.0.saturating_add(1));
                let first = if after.is_some() { end } else { first.max(lowest) };
                let passed = first.min(end).min(too_new);
                preceding += passed.saturating_sub(lowest);
                late += passed.saturating_sub(lowest.max(newer));
                selected
                    .extend((first < end).then_some((Partition { next: start, end, ..partition }, first)));
            }
            exporter.page(selected).map(|()| true)
        });
    match listed {
        // A timer creates its queue and its partition only when it fires.
        Err(Failure::NotFound(_)) if !is_listed && !timers.is_empty() => {}
        listed => drop(listed?),
    }
    for (_, mut line) in timers.into_iter().filter(|(id, _)| exporter.pending.contains(id)) {
        exporter.queue.marks.add_to(&mut line, &[]);
        exporter.printer.put(&line)?;
    }
    if born.is_some_and(|born| birth().is_some_and(|now| now != born)) {
        bail!(
            "queue {:?} was deleted and created again while it was read, so the output is incomplete",
            selection.queue
        );
    }
    exporter.printer.end()?;
    if exporter.removed > 0 {
        warn(&format!(
            "partitions that were removed from the queue before they were read: {}",
            exporter.removed
        ));
    }
    exporter.has_skipped |= selection.report_passed(preceding, late) > 0;
    if selection.is_whole_queue() {
        // Only a line can carry the description.
        let description =
            exporter.queue.description.as_ref().filter(|_| exporter.queue.marks.description.is_none());
        inventory::report_left_behind(client, &selection.queue, description);
    }
    Ok(!exporter.has_skipped)
}

fn is_loss(failure: &Failure) -> bool {
    failure.code() == Code::ObjectLost
}

impl Exporter<'_> {
    fn read(&self, partition: &Partition, bytes: u64) -> Result<Option<fetch::Entry>, Failure> {
        let place = (self.selection.queue.as_str(), partition.name.as_str(), partition.next);
        Ok(fetch::read(self.client, [place], bytes)?.pop())
    }

    /// Prints partitions, each from an offset on. One request reads the start of as many as fit into a response.
    fn page(&mut self, mut selected: VecDeque<(Partition, u64)>) -> Result<(), Failure> {
        let (queue, mut width) = (self.selection.queue.as_str(), fetch::ENTRIES_MAX);
        while !selected.is_empty() {
            let places = selected.iter().take(width).map(|(it, _)| (queue, it.name.as_str(), it.next));
            // After a failure, a request for one partition finds the cause.
            let entries = fetch::read(self.client, places, RESPONSE_BYTES).ok();
            let mut entries: Vec<_> = entries
                .into_iter()
                .flatten()
                .take_while(|entry| !entry.records.is_empty())
                .map(Some)
                .collect();
            width = (2 * entries.len()).clamp(2, fetch::ENTRIES_MAX);
            entries.resize_with(entries.len().max(1), || None);
            for (entry, (partition, first)) in
                entries.into_iter().zip(std::iter::from_fn(|| selected.pop_front()))
            {
                self.partition(partition, first, entry)?;
            }
        }
        Ok(())
    }

    /// Moves past consecutive lost messages, and names those from the offset `first` on.
    fn skip_lost(&mut self, partition: &mut Partition, first: u64) {
        let start = partition.next.max(first);
        partition.next += 1;
        while partition.next < partition.end && self.read(partition, 1).is_err_and(|it| is_loss(&it)) {
            partition.next += 1;
        }
        if start < partition.next {
            let (last, name) = (partition.next - 1, &partition.name);
            warn(&format!(
                "offsets {start} to {last} of partition {name:?} are unreadable, because the archive has lost their object; `combctl verify` names it"
            ));
            self.has_skipped = true;
        }
    }

    /// Prints the selected messages from the offset `first` on. It reads the earlier ones too, to recognize repeated
    /// transaction ids. `known` is the result of its first read, if that was made already.
    fn partition(
        &mut self,
        mut partition: Partition,
        first: u64,
        mut known: Option<fetch::Entry>,
    ) -> Result<(), Failure> {
        let Selection { queue, before, .. } = self.selection;
        let (mut bytes, mut repeats) = (RESPONSE_BYTES, Repeats::default());
        let cursors = self.queue.cursors(self.client, queue, &partition)?;
        let is_single = partition.next + 1 == partition.end;
        while partition.next.max(first) < partition.end {
            let entry =
                match known.take().map_or_else(|| self.read(&partition, bytes), |entry| Ok(Some(entry))) {
                    // Smaller and smaller responses save the messages before the loss.
                    Err(failure) if is_loss(&failure) && bytes > 1 => {
                        bytes = bytes.div_ceil(16);
                        continue;
                    }
                    Err(failure) if is_loss(&failure) => {
                        self.skip_lost(&mut partition, first);
                        bytes = RESPONSE_BYTES;
                        continue;
                    }
                    entry => entry?,
                };
            // Only a removal lowers the end of a partition. A deleted queue has an error of its own.
            let is_gone = |entry: &fetch::Entry| entry.high_watermark <= partition.next;
            if entry
                .as_ref()
                .is_some_and(|it| is_gone(it) && it.error.as_deref() != Some("UNKNOWN_TOPIC_OR_PARTITION"))
            {
                self.removed += 1;
                return Ok(());
            }
            entry.as_ref().map_or(Ok(()), |entry| partition.check_identity(entry))?;
            let Some(entry) =
                entry.filter(|it| !is_gone(it) && (!it.records.is_empty() || it.error.is_some()))
            else {
                bail!(
                    "partition {:?} has no message at offset {} any more, so the output is incomplete",
                    partition.name,
                    partition.next
                );
            };
            for record in entry.records.iter().take_while(|record| record.offset < partition.end) {
                let repeats_id = !is_single && repeats.note((), &record.transaction_id, &record.message_id);
                if before.is_some() && Some(created(record)?) >= *before {
                    return Ok(());
                }
                if record.offset >= first && !record.is_lost() {
                    // A response has microseconds, and a line milliseconds.
                    let created_at = &[record.ts.get(..MILLISECONDS_END).unwrap_or_default(), "Z"].concat();
                    let head = Head { created_at, repeats_id, ..record.head(queue, &partition.name) };
                    let finished = cursors.iter().filter(|(_, next)| record.offset < *next);
                    let mut line = head.line(record.payload.get());
                    self.queue
                        .marks
                        .add_to(&mut line, &finished.map(|(name, _)| &**name).collect::<Vec<_>>());
                    self.printer.put(&line)?;
                    self.pending.remove(&record.message_id);
                    let seen = self.selection.after.as_ref().and_then(|after| after.seen);
                    let seen = seen.unwrap_or_default().max(created(record)?);
                    self.printer.note_place(&partition.name, Offset(record.offset), seen);
                }
            }
            partition.next = match entry.error {
                // An unreadable message before the selection is not an error of this export.
                Some(_) if partition.next < first => entry.log_start_offset.max(partition.next + 1),
                _ => next_offset(&partition, &entry, &mut self.has_skipped)?,
            };
        }
        Ok(())
    }
}

fn created(record: &Record) -> Result<WallTime, Failure> {
    parse_time(&record.ts).ok_or_else(|| failure!("the daemon sent the invalid time {:?}", record.ts))
}
