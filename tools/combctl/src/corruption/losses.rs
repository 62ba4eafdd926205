//! Counts the messages that a corrupt, truncated or missing segment has lost, also if the daemon cannot start.

use std::collections::BTreeMap;
use std::fmt;

use comb_broker::state::{State, is_on_disk};
use comb_storage::cursor::read_body;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use comb_storage::format::index::RunRow;
use comb_storage::format::lost::repair_run;
use comb_storage::format::run::{RUN_HEADER_BYTES, RunForm, RunItem, Runs};
use comb_storage::index::{Place, Run};
use comb_storage::io::ReadAt as _;
use comb_storage::types::{FileNumber, LogId, Offset, PartitionId};

use crate::corruption::frame_repair::has_all_messages;
use crate::directory::files::Files;
use crate::directory::frame_copies::each_commit;
use crate::directory::messages::Messages;
use crate::directory::partitions::load_only;
use crate::failure::Failure;
use crate::output::table::size;

/// Unreadable messages. Without a state, they include any that had expired or were deleted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Loss {
    pub(crate) messages: u64,
    /// Without an index the number of messages in an unreadable commit is unknown, and counts as one.
    pub(crate) is_minimum: bool,
    /// The size of those commits.
    uncounted_bytes: u64,
}

impl Loss {
    /// Raises the count to a number that is known in another way.
    pub(crate) fn raise_to(&mut self, messages: u64) {
        if messages > self.messages {
            (self.messages, self.uncounted_bytes) = (messages, 0);
        }
    }

    /// Whether a commit has lost so much that its messages can be unknown to a recovered state.
    pub(crate) fn has_uncounted(&self) -> bool {
        self.uncounted_bytes > 0
    }

    pub(crate) fn plus(self, other: Loss) -> Loss {
        Loss {
            messages: self.messages + other.messages,
            is_minimum: self.is_minimum || other.is_minimum,
            uncounted_bytes: self.uncounted_bytes + other.uncounted_bytes,
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_minimum && self.messages == 0 {
            return f.write_str("an unknown number of messages");
        }
        let count = format!("{} message{}", self.messages, if self.messages == 1 { "" } else { "s" });
        match self.is_minimum {
            true if self.uncounted_bytes == 0 => write!(f, "at least {count}"),
            true => write!(
                f,
                "at least {count} (one for each unindexed commit, {} in total)",
                size(self.uncounted_bytes)
            ),
            false => f.write_str(&count),
        }
    }
}

/// Whether a state still has a message, or is too old to know of it.
fn is_retained(state: &mut State, id: PartitionId, offset: Offset) -> bool {
    let is_known = !is_on_disk(state, id) || load_only(state, &[id]).is_ok();
    match state.partitions().get(&id) {
        Some(partition) => offset >= partition.start && state.queues().contains_key(&partition.queue),
        None => !is_known || id >= state.next_partition(),
    }
}

/// Whether compaction has moved a message out of this segment, and that copy is readable.
fn is_moved(
    messages: &mut Messages,
    state: &mut State,
    (id, offset): (PartitionId, Offset),
    from: FileNumber,
) -> bool {
    let run = messages.run(state, id, offset).ok().flatten().filter(|run| run.place.segment != from);
    run.is_some_and(|run| messages.read(id, &run, (offset, offset), |_, _| ()).is_ok())
}

/// Counts the loss in these segments.
///
/// # Errors
/// The cursor files cannot be read.
pub(crate) fn count(
    files: Files<'_>,
    segments: impl IntoIterator<Item = FileNumber>,
    mut state: Option<&mut State>,
) -> Result<Loss, Failure> {
    let mut messages = files.messages();
    let mut losses = BTreeMap::new();
    for segment in segments {
        let runs = indexed_runs(files, segment);
        let mut lost = 0;
        for (id, run) in runs.iter().flatten() {
            let offsets = messages.lost(*id, run).into_iter();
            lost += offsets
                .filter(|it| {
                    state.as_mut().is_none_or(|state| {
                        is_retained(state, *id, *it) && !is_moved(&mut messages, state, (*id, *it), segment)
                    })
                })
                .count() as u64;
        }
        losses.insert(segment, Loss { messages: lost, is_minimum: runs.is_none(), uncounted_bytes: 0 });
    }
    if losses.values().all(|loss| !loss.is_minimum) {
        return Ok(losses.into_values().fold(Loss::default(), Loss::plus));
    }
    each_commit(files, |found| {
        if let Ok((Some(reference), _)) = read_body(&found.body)
            && let Some(loss) = losses.get_mut(&reference.segment).filter(|loss| loss.is_minimum)
            && !matches!(messages.frame_of(found.header.seq, &reference), Ok(Some(_)))
        {
            let (start, bytes) =
                (reference.position + FRAME_HEADER_BYTES as u64, reference.body_bytes as usize);
            let body = messages.readable_bytes(reference.segment, start, bytes).ok();
            match body.and_then(|body| lost_in_frame(&body, files.log)) {
                Some(lost) => loss.messages += lost,
                None => {
                    loss.messages += 1;
                    loss.uncounted_bytes += u64::from(reference.body_bytes);
                }
            }
        }
    })?;
    Ok(losses.into_values().fold(Loss::default(), Loss::plus))
}

/// The number of corrupt messages in the body of a frame. It is unknown if the header of a run is corrupt too.
fn lost_in_frame(body: &[u8], log: LogId) -> Option<u64> {
    let lost_in_run = |item: RunItem<'_>| {
        let stored = body.get(item.position as usize..)?.get(..RUN_HEADER_BYTES + item.entries.len())?;
        let lost = (item.header.form != RunForm::Bare).then(|| repair_run(log, &item.header, stored).lost);
        Some(lost.into_iter().flatten().map(|range| range.end.0 - range.start.0).sum::<u64>())
    };
    Runs::new(body).map(|item| lost_in_run(item.ok()?)).sum()
}

/// Whether a damaged frame is larger than its runs in the index. A salvage writes such an index if the headers of runs are
/// lost, and nothing shows how many messages they had.
pub(crate) fn has_unlisted_runs(files: Files<'_>, segment: FileNumber) -> Result<bool, Failure> {
    let Some(runs) = indexed_runs(files, segment) else { return Ok(false) };
    let Some(mut scan) = files.scan(FileKind::Segment, segment)? else { return Ok(false) };
    while scan.next()?.is_some() {}
    for (from, to) in scan.damaged {
        let frame = files.open(FileKind::Segment, segment)?.read_at(from, (to - from) as usize)?;
        // A copy keeps a damaged frame as it is, with the mark of its source.
        let Ok(header) = FrameHeader::decode(&frame, segment) else { continue };
        let body = frame.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.body_bytes as usize);
        let own =
            runs.iter().filter(|(_, run)| (from..from + header.frame_bytes()).contains(&run.place.position));
        let listed: usize = own.map(|(_, run)| RUN_HEADER_BYTES + run.bytes as usize).sum();
        if listed < header.body_bytes as usize && body.is_none_or(|body| !has_all_messages(body, files.log)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The runs with payloads that a segment's index lists, in file order. `None` without a valid index.
pub(crate) fn indexed_runs(files: Files<'_>, segment: FileNumber) -> Option<Vec<(PartitionId, Run)>> {
    let index = files.index(segment)?;
    let mut runs = Vec::new();
    let mut add = |row: RunRow| {
        let RunRow { partition, base, count, bytes, created, logged, packing, .. } = row;
        let place = Place { segment, position: row.position.into() };
        runs.extend(
            (!row.bare).then_some((partition, Run { base, count, bytes, packing, created, logged, place })),
        );
    };
    index.each_run(&mut add).ok()?;
    runs.sort_unstable_by_key(|(_, run)| run.place.position);
    Some(runs)
}
