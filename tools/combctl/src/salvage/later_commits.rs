//! Advances a salvaged state past damaged commits, so that they do not cost the commits after them.
//!
//! It ends with the last commit that is whole, or that has its records and is known to have been durable. What follows that may
//! be a torn write, which was never confirmed.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use comb_broker::state::{GapRepairs, GapReplay, follows_messages, previous_parity, repeated_records};
use comb_storage::cursor::read_body;
use comb_storage::engine::{Horizon, View};
use comb_storage::format::delta::{Cause, Delta};
use comb_storage::format::entry::Entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, MessageRef, frame_bytes};
use comb_storage::format::index::RunRow;
use comb_storage::format::record::{Record, Records};
use comb_storage::format::row::Space;
use comb_storage::format::run::{RunForm, RunHeader, Runs};
use comb_storage::index::{Place, Run};
use comb_storage::types::{FileNumber, IdHash, MessageId, PartitionId, Seq};

use crate::directory::Directory;
use crate::directory::files::Files;
use crate::directory::frame_copies::{each_commit, last_durable, redo, repaired_records};
use crate::directory::messages::Messages;
use crate::directory::scan::{frame_headers, headed};
use crate::failure::Failure;

/// What a state has passed.
pub(super) struct Gap {
    /// The last commit before the damage, and its segment.
    pub(super) before: (Seq, FileNumber),
    /// The commits whose records are lost.
    pub(super) lost: Vec<RangeInclusive<u64>>,
    /// The damaged commits whose records the next commit has repeated.
    recovered: Vec<String>,
    /// The commits that have acks, and whose message frame is damaged.
    halved: Vec<Seq>,
    pub(super) repairs: GapRepairs,
}

impl Gap {
    pub(super) fn lost_commits(&self) -> u64 {
        self.lost.iter().map(|seqs| seqs.end() + 1 - seqs.start()).sum()
    }

    pub(super) fn text(&self) -> String {
        let GapRepairs {
            renamed,
            restarted,
            outdated_contracts,
            unencrypted,
            has_streams,
            renamed_partitions,
            dead_letters,
            removed_letters,
            skipped,
            ..
        } = &self.repairs;
        let mut lines = Vec::new();
        lines.extend((!self.recovered.is_empty()).then(|| {
            format!(
                "seq {} is damaged, but the next commit has a copy of all its changes",
                self.recovered.join(", ")
            )
        }));
        lines.extend(self.halved.first().map(|first| {
            format!(
                "commits that have damaged messages and keep their acknowledgements: at least {}, beginning with seq {first}",
                self.halved.len()
            )
        }));
        if !self.lost.is_empty() {
            let span = |seqs: &RangeInclusive<u64>| {
                crate::corruption::unreadable::span(&(*seqs.start()..seqs.end() + 1))
            };
            lines.push(format!(
                "the acknowledgements, dead letters and settings of seq {} are lost, as are their changes to keys, timers and \
                 streams; the later commits are kept",
                self.lost.iter().map(span).collect::<Vec<_>>().join(", ")
            ));
            lines.push(
                "if options, a schedule, a pause, a contract or the name of a group were changed there, or a group was moved, repeat that before \
                 producers and workers resume"
                    .to_owned(),
            );
            lines.push(
                "if a group was registered there or its queue was deleted, its next pop needs subscriptionMode=all, or subscriptionFrom \
                 if it began later; if a dead letter was replayed there, every group gets the replay, and the dead letter is listed again"
                    .to_owned(),
            );
            lines.extend(has_streams.then(|| {
                "the state of stream queries may lack changes that their cursors have passed; reset them, and seek their groups back"
                    .to_owned()
            }));
        }
        lines.extend(renamed.iter().map(|what| {
            format!("{what} has lost its name; rename a group before its workers start, and the default group to __QUEUE_MODE__. Workers of a queue must use this name until they have finished its messages")
        }));
        lines.extend(restarted.iter().map(|what| {
            format!("{what} has lost its start, and begins at the first message wherever it has no cursor; seek it if it began later")
        }));
        lines.extend(outdated_contracts.iter().map(|what| {
            format!(
                "{what} has lost its contract or a change of it, and is paused, because its lookups could miss effects and repeat them; \
                 repeat that change, and then run `combctl groups resume`"
            )
        }));
        lines.extend(unencrypted.iter().map(|queue| {
            format!("queue {queue:?} has later encrypted messages, but encryptionEnabled is off; if it was on, set it before producers resume")
        }));
        let counts = [
            (
                renamed_partitions,
                "partitions that are now named salvaged-ID, so that a push under the lost name is neither deduplicated nor ordered with them",
            ),
            (
                dead_letters,
                "dead letters that have lost their reason, and are now in the partition salvaged-dead-letters",
            ),
            (
                removed_letters,
                "of those, the ones that were later replayed, purged or deleted with their partition; it is unknown which, so check each \
                 before you replay it, and purge those of a deleted partition",
            ),
            (skipped, "later changes that depend on a lost commit, and are left out"),
        ];
        lines.extend(counts.iter().filter(|it| *it.0 > 0).map(|(count, what)| format!("{what}: {count}")));
        lines.into_iter().map(|line| line + "\n").collect()
    }
}

/// The last commit to apply, and where the messages up to it end.
struct End {
    header: FrameHeader,
    messages: (FileNumber, u64),
    /// The segments that lack a message frame.
    damaged: BTreeSet<FileNumber>,
    halved: Vec<Seq>,
}

fn find_end(view: &View, directory: &Directory) -> Result<Option<End>, Failure> {
    let files = Files::new(view, &directory.layout, directory.log());
    let (mut messages, mut last) = (files.messages(), None);
    let (mut end, mut damaged, mut halved) = (directory.segment_end, BTreeSet::new(), Vec::new());
    let durable = last_durable(view, files.layout, &directory.superblock)?;
    each_commit(files, |found| {
        let (seq, body) = (found.header.seq, read_body(&found.body));
        let Some((reference, deltas)) = body.ok().filter(|_| seq > directory.last_seq) else { return };
        end = end
            .max(reference.map_or(end, |at| (at.segment, at.position + frame_bytes(at.body_bytes as usize))));
        let unreadable = reference.filter(|at| !matches!(messages.frame_of(seq, at), Ok(Some(_))));
        damaged.extend(unreadable.map(|at| at.segment));
        let has_ack = || deltas.map_while(Result::ok).any(|it| is_ack(&it));
        halved.extend((unreadable.is_some() && has_ack()).then_some(seq));
        if unreadable.is_none() || seq <= durable {
            last = Some(End {
                header: found.header,
                messages: end,
                damaged: damaged.clone(),
                halved: Vec::new(),
            });
        }
    })?;
    let Some(mut last) = last else { return Ok(None) };
    last.halved.extend(halved.into_iter().filter(|seq| *seq <= last.header.seq));
    // A commit whose cursor frame is lost can have the last messages.
    let first = last.messages.0;
    for segment in files.numbers(FileKind::Segment)?.into_iter().filter(|it| *it >= first) {
        for (position, header) in frame_headers(&files.open(FileKind::Segment, segment)?, files.log, segment)?
        {
            if header.seq <= last.header.seq {
                last.messages = last.messages.max((segment, position + header.frame_bytes()));
            }
        }
    }
    Ok(Some(last))
}

/// Whether the message frame of a commit is intact. It is in `first` or a later segment.
fn has_messages(files: Files<'_>, first: FileNumber, seq: Seq) -> io::Result<bool> {
    for segment in files.numbers(FileKind::Segment)?.into_iter().filter(|it| *it >= first) {
        let headers = frame_headers(&files.open(FileKind::Segment, segment)?, files.log, segment)?;
        if let Some((position, header)) = headers.into_iter().find(|(_, header)| header.seq >= seq) {
            let at =
                MessageRef { segment, position, body_bytes: header.body_bytes, body_hash: header.body_hash };
            return Ok(matches!(files.messages().frame_of(seq, &at), Ok(Some(_))));
        }
    }
    Ok(false)
}

fn is_ack(record: &Record<'_>) -> bool {
    matches!(record, Record::Delta(Delta::Cursor(it)) if it.cause == Cause::Ack)
}

/// What became of the records of the damaged commits.
#[derive(Default)]
struct Passed {
    lost: Vec<RangeInclusive<u64>>,
    recovered: Vec<String>,
    halved: Vec<Seq>,
}

/// What `each_record` meets.
enum Step<'a, 'b> {
    /// A record, and whether its commit has damaged messages.
    Record(&'a Record<'b>, bool),
    LostCommit,
}

/// Passes on the readable records of some commits, whose messages start in the segment `first`.
///
/// Repaired records that have lost their messages would mark work as done whose result is gone. Only their new timers are kept, so
/// that the work is delivered again. A commit with settings or names is kept all the same, and is reported.
fn each_record(
    files: Files<'_>,
    (first, seqs): (FileNumber, RangeInclusive<Seq>),
    halved: &[Seq],
    each: &mut dyn FnMut(Step<'_, '_>),
) -> Result<Passed, Failure> {
    let (mut passed, mut next, mut failure) = (Passed::default(), *seqs.start(), None);
    each_commit(files, |found| {
        let (seq, body) = (found.header.seq, read_body(&found.body));
        let Some((_, deltas)) = body.ok().filter(|_| (next..=*seqs.end()).contains(&seq)) else { return };
        let records = deltas.map_while(Result::ok);
        let mut damaged = next.0..=seq.0 - 1;
        let last = if damaged.is_empty() { None } else { records.clone().last() };
        let parity = last.as_ref().and_then(previous_parity);
        let repaired = parity.and_then(|it| {
            repaired_records(files, found, it).unwrap_or_else(|error| failure.replace(error).and(None))
        });
        let previous = Seq(*damaged.end());
        let lacks_messages = last.as_ref().is_some_and(follows_messages)
            && !has_messages(files, first, previous).unwrap_or_else(|error| {
                failure = Some(error);
                false
            });
        let mut repaired = repaired.as_deref().map(|records| (Records::new(records), true));
        if let Some((records, _)) = repaired.take_if(|_| lacks_messages) {
            let is_timer = |it: &Record<'_>| matches!(it, Record::Row(row) if row.space == Space::Timers && row.value.is_some());
            records
                .map_while(Result::ok)
                .filter(is_timer)
                .for_each(|record| each(Step::Record(&record, false)));
        }
        if let Some((repeated, is_whole)) = repaired.or_else(|| repeated_records(last.as_ref()?)) {
            let repeated = repeated.map_while(Result::ok);
            repeated.clone().for_each(|record| each(Step::Record(&record, lacks_messages)));
            if is_whole {
                passed
                    .halved
                    .extend((lacks_messages && repeated.clone().any(|it| is_ack(&it))).then_some(previous));
                passed.recovered.push(previous.to_string());
                damaged = next.0..=previous.0 - 1;
            }
        }
        if !damaged.is_empty() {
            passed.lost.push(damaged);
            each(Step::LostCommit);
        }
        next = seq.next();
        let is_halved = halved.contains(&seq);
        records.for_each(|record| each(Step::Record(&record, is_halved)));
    })?;
    failure.map_or(Ok(passed), |error| Err(error.into()))
}

type EachRun<'a> = &'a mut dyn FnMut(&RunHeader, &[(IdHash, MessageId)], Place);

/// Passes on the runs from `from` to `to`. A valid index also has those whose headers are corrupt.
pub(super) fn each_run(
    files: Files<'_>,
    (from, to): ((FileNumber, u64), (FileNumber, u64)),
    each: EachRun<'_>,
) -> Result<(), Failure> {
    let mut each = |run: &RunHeader, ids: &[_], segment, position| {
        if (from..to).contains(&(segment, position)) {
            each(run, ids, Place { segment, position });
        }
    };
    for segment in files.numbers(FileKind::Segment)?.into_iter().filter(|it| (from.0..=to.0).contains(it)) {
        if let Some(index) = files.index(segment)
            && index.contents(&mut |_, _| ()).is_ok()
        {
            let mut each_row = |row: RunRow, ids: &[_]| {
                each(&comb_storage::engine::extraction::header_of(&row), ids, segment, row.position.into());
            };
            index
                .contents(&mut each_row)
                .map_err(|error| Failure::file(&files.layout.index(segment), 0, error))?;
            continue;
        }
        for found in headed(files, segment)? {
            let (found, mut ids) = (found?, Vec::new());
            for item in Runs::new(&found.body).map_while(Result::ok) {
                ids.clear();
                if item.ids(&mut ids).is_err() {
                    break;
                }
                let position = found.position + FRAME_HEADER_BYTES as u64 + u64::from(item.position);
                each(&item.header, &ids, segment, position);
            }
        }
    }
    Ok(())
}

/// Calls `read` with the first readable message of a run.
fn with_first(messages: &mut Messages, run: &RunHeader, place: Place, read: impl FnOnce(&Entry<'_>)) {
    let RunHeader { partition, base, count, bytes, packing, created, logged, .. } = *run;
    let mut read = (run.form != RunForm::Bare).then_some(read);
    if read.is_some() {
        let run = Run { base, count, bytes, packing, created, logged, place };
        messages
            .each_readable(partition, &run, |_, entry| read.take().into_iter().for_each(|read| read(entry)));
    }
}

/// Applies the readable commits after a directory's last one. `None` if there is none to end with; nothing has changed then.
pub(super) fn apply(directory: &mut Directory, known: &Horizon) -> Result<Option<Gap>, Failure> {
    let (layout, log, before) = (&directory.layout.clone(), directory.log(), directory.last_seq);
    let open = |horizon: Horizon| {
        let view = View::new(horizon);
        redo(&view, layout, &directory.superblock).map(|()| view)
    };
    let view = open(known.clone())?;
    let Some(end) = find_end(&view, directory)? else { return Ok(None) };
    let mut horizon = known.clone();
    horizon.ends.insert(layout.path(FileKind::Segment, end.messages.0), end.messages.1);
    let (shortened, range) = (open(horizon)?, (directory.segment_end, end.messages));

    let seqs = (directory.segment_end.0, before.next()..=end.header.seq);
    let (mut replay, files) = (GapReplay::new(&mut directory.state), Files::new(&view, layout, log));
    each_record(files, seqs.clone(), &[], &mut |step| {
        if let Step::Record(record, _) = step {
            replay.foresee(record);
        }
    })?;
    let Passed { lost, recovered, mut halved } =
        each_record(files, seqs, &end.halved, &mut |step| match step {
            Step::Record(record, is_halved) => {
                if is_halved {
                    replay.note_halved_commit(record);
                }
                replay.record(record);
            }
            Step::LostCommit => replay.note_lost_commit(),
        })?;
    halved.extend(end.halved);
    let (mut last_partition, mut messages) = (PartitionId(0), files.messages());
    each_run(files, range, &mut |run, _, place| {
        last_partition = last_partition.max(run.partition);
        if replay.is_lost(run.partition) {
            with_first(&mut messages, run, place, |entry| replay.identify(run.partition, entry));
        }
    })?;
    replay.reserve(last_partition);
    each_run(files, range, &mut |run, ids, place| {
        replay.run(run, ids, place);
        with_first(&mut messages, run, place, |entry| replay.note_key(run, entry));
    })?;
    let repairs = replay.finish(end.messages.0, (!lost.is_empty()).then_some(end.header.log_time));

    let gap = Gap { before: (before, directory.segment_end.0), lost, recovered, halved, repairs };
    directory.with_placeholders.clone_from(&gap.repairs.placeholders);
    // The index file of the last segment can list later runs, so the state supplies a new one.
    let is_damaged = end.damaged.contains(&end.messages.0)
        || has_damage(Files::new(&shortened, layout, log), end.messages.0)?;
    directory.with_placeholders.extend(is_damaged.then_some(end.messages.0));
    (directory.view, directory.segment_end) = (shortened, end.messages);
    (directory.last_seq, directory.log_time) = (end.header.seq, end.header.log_time.max(directory.log_time));
    Ok(Some(gap))
}

fn has_damage(files: Files<'_>, segment: FileNumber) -> Result<bool, Failure> {
    let Some(mut scan) = files.scan(FileKind::Segment, segment)? else { return Ok(true) };
    while scan.next()?.is_some() {}
    Ok(!scan.damaged.is_empty())
}
