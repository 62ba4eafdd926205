//! `combctl export`: messages of a queue, as lines that can be pushed again.

use std::collections::HashMap;
use std::io::{self, IsTerminal as _};
use std::str::FromStr;

use clap::Args;
use comb::broker::state::State;
use comb::cursor::read_body;
use comb::encryption::Keyring;
use comb::format::entry::Entry;
use comb::format::run::{RunForm, Runs};
use comb::http::wire_time;
use comb::telemetry::escape;
use comb::types::{FileNumber, Offset, PartitionId, Seq, WallTime};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::directory::Directory;
use crate::failure::Failure;
use crate::groups::each_group;
use crate::messages::Messages;
use crate::output::{Lines, warn};
use crate::progress::Progress;
use crate::range::Range;
use crate::repeats::Repeats;

/// Which messages are meant.
#[derive(Clone, Debug, Args)]
pub(crate) struct Selection {
    /// Source queue.
    pub(crate) queue: String,
    /// Only this partition.
    #[arg(long)]
    pub(crate) partition: Option<String>,
    /// Only these offsets: 7, 7-9, 7- or -9 (inclusive).
    #[arg(long, default_value = "0-", value_name = "RANGE", allow_hyphen_values = true)]
    pub(crate) offsets: Range,
    /// Only messages created at or after this time: 2026-01-31T08:00:00Z, "2026-01-31 08:00:00" (UTC), a date,
    /// or an age such as 1h.
    #[arg(long, value_name = "TIME", value_parser = crate::arguments::time)]
    pub(crate) since: Option<WallTime>,
    /// Only messages created before this time.
    #[arg(long, value_name = "TIME", value_parser = crate::arguments::time)]
    pub(crate) before: Option<WallTime>,
    /// Only messages of these commits, as shown by `dump`; available back to the oldest restore point.
    #[arg(long, value_name = "RANGE", allow_hyphen_values = true)]
    pub(crate) seq: Option<Range>,
    /// Resume after this message, in partition and offset order.
    #[arg(long, value_name = "PARTITION:OFFSET")]
    pub(crate) after: Option<After>,
}

/// A message that was had already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct After {
    pub(crate) partition: String,
    pub(crate) offset: Offset,
}

impl FromStr for After {
    type Err = String;

    fn from_str(text: &str) -> Result<After, String> {
        // Names may hold colons.
        let place = text.rsplit_once(':').and_then(|(partition, offset)| {
            Some(After { partition: partition.to_owned(), offset: Offset(offset.parse().ok()?) })
        });
        place.ok_or_else(|| {
            format!("{text:?} is not a message position: use partition:offset, such as customer-42:7")
        })
    }
}

/// A message and where it was.
pub(crate) struct Message<'a> {
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) offset: Offset,
    pub(crate) created: WallTime,
    pub(crate) entry: &'a Entry<'a>,
    /// An earlier message of the partition has the same transaction id.
    pub(crate) is_repeat: bool,
}

impl Message<'_> {
    /// The message on one line. Its payload stays as it was pushed, but for line breaks between its parts.
    pub(crate) fn line(&self) -> String {
        let entry = self.entry;
        let head = Head {
            queue: self.queue,
            partition: self.partition,
            offset: self.offset.0,
            transaction_id: &entry.transaction_id,
            message_id: Some(&entry.id.text()),
            created_at: &wire_time(self.created),
            producer_sub: entry.producer,
            repeats_id: self.is_repeat,
        };
        if let Some(field) = crate::keys::encrypted_field(entry.payload) {
            return with_raw(&json!(head), "encryptedPayload", &field.to_string());
        }
        // What the broker keeps for itself is no JSON.
        match std::str::from_utf8(entry.payload) {
            Ok(payload) if serde_json::from_str::<IgnoredAny>(payload).is_ok() => head.line(payload),
            _ => with_raw(&json!(head), "payloadBytes", &entry.payload.len().to_string()),
        }
    }
}

/// The fields of a line other than its payload.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Head<'a> {
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) offset: u64,
    pub(crate) transaction_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) message_id: Option<&'a str>,
    pub(crate) created_at: &'a str,
    pub(crate) producer_sub: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) repeats_id: bool,
}

impl Head<'_> {
    pub(crate) fn line(&self, payload: &str) -> String {
        with_raw(&json!(self), "payload", &payload.replace(['\n', '\r'], " "))
    }
}

/// Prints exported lines. A file or pipe gets payloads byte for byte, and a terminal gets them escaped.
pub(crate) struct Printer {
    lines: Lines,
    is_terminal: bool,
}

impl Printer {
    pub(crate) fn new() -> Printer {
        Printer { lines: Lines::new(), is_terminal: io::stdout().is_terminal() }
    }

    pub(crate) fn put(&mut self, line: &str) -> io::Result<()> {
        if self.is_terminal { self.lines.put(&escape::json(line)) } else { self.lines.put(line) }
    }

    pub(crate) fn end(self) -> io::Result<()> {
        self.lines.end()
    }
}

/// An object on one line, with one more field whose value is JSON already.
pub(crate) fn with_raw(object: &Value, field: &str, json: &str) -> String {
    let object = object.to_string();
    format!("{},\"{field}\":{json}}}", object.strip_suffix('}').unwrap_or(&object))
}

/// Hands out the selected messages, partition by partition in the order of offsets. How many cannot be read; each is
/// named on standard error.
///
/// # Errors
/// There is no such queue or partition, or the first error of `each`.
pub(crate) fn each_message(
    directory: &mut Directory,
    selection: &Selection,
    progress: &Progress,
    mut each: impl FnMut(&Message<'_>) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let committed = selection.seq.map(|seqs| committed(directory, seqs)).transpose()?;
    let mut messages = directory.messages();
    let state = &mut directory.state;
    let queue = state.queue_named(&selection.queue);
    let queue = queue.ok_or_else(|| Failure::Plain(format!("there is no queue {:?}", selection.queue)))?;
    let named = |name: &str| {
        let known = queue.partitions.get(&state.partitions, name);
        known.ok_or_else(|| Failure::Plain(format!("the queue has no partition {name:?}")))
    };
    let partitions: Vec<PartitionId> = match &selection.partition {
        None => queue.partitions.values().collect(),
        Some(name) => vec![named(name)?],
    };
    let after = selection.after.as_ref();
    let after = after.map(|after| Ok::<_, Failure>((named(&after.partition)?, after.offset))).transpose()?;
    let mut stretches = Vec::new();
    for partition in partitions.iter().filter_map(|id| state.partitions.get(id)) {
        let (mut first, mut last) = (selection.offsets.first, selection.offsets.last);
        match after {
            // They come in the order of their creation, whatever was created since.
            Some((reached, _)) if partition.id < reached => continue,
            Some((reached, offset)) if partition.id == reached => {
                first = first.max(offset.0.saturating_add(1))
            }
            _ => {}
        }
        if let Some(committed) = &committed {
            let Some(only) = committed.get(&partition.id) else { continue };
            (first, last) = (first.max(only.first), last.min(only.last));
        }
        let first = partition.start.max(Offset(first));
        let end = partition.next.min(Offset(last.saturating_add(1)));
        stretches.push((partition.id, first, end.max(first)));
    }
    let all = stretches.iter().map(|(_, first, end)| end.0 - first.0).sum();
    let (mut lost, mut before) = (0, 0);
    for (partition, first, end) in stretches {
        let told = |offset: Offset| progress.set(before + offset.0.saturating_sub(first.0), all);
        lost += of_partition(&mut messages, state, partition, (first, end), selection, &told, &mut each)?;
        before += end.0 - first.0;
    }
    Ok(lost)
}

/// Which offsets of which partitions these group commits stored. Those of one partition have no gap.
fn committed(directory: &Directory, seqs: Range) -> Result<HashMap<PartitionId, Range>, Failure> {
    let (after, first) = directory.checkpoints.first().copied().unwrap_or((Seq(0), FileNumber(1)));
    if seqs.first.max(1) <= after.0 {
        let (wanted, oldest) = (seqs.first.max(1), after.next());
        return Err(Failure::Plain(format!(
            "seq {wanted} is no longer in the files: they reach back to seq {oldest}"
        )));
    }
    let mut messages = directory.messages();
    let mut committed: HashMap<PartitionId, Range> = HashMap::new();
    each_group(directory, (first, after), |path, found| {
        let seq = found.header.seq;
        if !seqs.contains(seq.0) {
            return Ok(());
        }
        let (reference, _) =
            read_body(&found.body).map_err(|error| Failure::file(path, found.position, error))?;
        let Some(reference) = reference else { return Ok(()) };
        let path = messages.path(reference.segment);
        let frame = messages.frame_of(seq, &reference)?;
        let frame =
            frame.ok_or_else(|| Failure::file(&path, 0, "it was removed while it was read; try again"))?;
        for run in Runs::new(&frame.body) {
            let run = run.map_err(|error| Failure::file(&path, frame.position, error))?.header;
            if run.form != RunForm::Pushed {
                continue; // it was moved here, and belongs to an earlier group
            }
            let (first, last) = (run.base.0, run.end().0 - 1);
            let known = committed.entry(run.partition).or_insert(Range { first, last });
            *known = Range { first: known.first.min(first), last: known.last.max(last) };
        }
        Ok(())
    })?;
    Ok(committed)
}

fn of_partition(
    messages: &mut Messages,
    state: &mut State,
    id: PartitionId,
    (mut offset, end): (Offset, Offset),
    selection: &Selection,
    told: &dyn Fn(Offset),
    each: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let Some(partition) = state.partitions.get(&id) else { return Ok(0) };
    let name = partition.name.clone();
    if let Some(since) = selection.since {
        offset = offset.max(messages.first_since(state, partition, since)?);
    }
    if offset >= end {
        return Ok(0);
    }
    let start = partition.start;
    let mut repeats = ids_before(messages, state, id, start..offset);
    let mut lost = 0;
    while offset < end {
        told(offset);
        let Some(run) = messages.run(state, id, offset)? else { break };
        if selection.before.is_some_and(|before| run.created >= before) {
            break;
        }
        let last = Offset(run.end().min(end).0 - 1);
        let mut next = offset.max(run.base);
        while next <= last {
            let mut result = Ok(());
            let read = messages.read(id, &run, (next, last), |offset, entry| {
                let (queue, partition, created) = (&*selection.queue, &*name, run.created);
                if result.is_ok() {
                    let is_repeat = repeats.note(id, &entry.transaction_id, &entry.id.text());
                    result = each(&Message { queue, partition, offset, created, entry, is_repeat });
                }
                next = offset.next();
            });
            result?;
            // One damaged message does not hide those behind it.
            if let Err(error) = read {
                lost += 1;
                let place = format!("message {next} of partition {name} of queue {}", selection.queue);
                warn(&format!("{place} is lost: {error}"));
                next = next.next();
            }
        }
        offset = run.end();
    }
    Ok(lost)
}

/// The ids of the readable messages before a selection, which an earlier replay may have stored in the same target.
fn ids_before(
    messages: &mut Messages,
    state: &mut State,
    id: PartitionId,
    mut offsets: std::ops::Range<Offset>,
) -> Repeats {
    let mut repeats = Repeats::default();
    while !offsets.is_empty()
        && let Ok(Some(run)) = messages.run(state, id, offsets.start)
    {
        let last = Offset(run.end().min(offsets.end).0 - 1);
        // Corruption outside the selection is not an error of this export.
        let _ = messages.read(id, &run, (offsets.start.max(run.base), last), |_, entry| {
            repeats.note(id, &entry.transaction_id, &entry.id.text());
        });
        offsets.start = run.end();
    }
    repeats
}

/// Runs the command; whether every message could be read.
///
/// # Errors
/// As `each_message`.
pub(crate) fn run(directory: &mut Directory, selection: &Selection, keys: &Keyring) -> Result<bool, Failure> {
    let mut lines = Printer::new();
    let progress = Progress::beside_output("exporting");
    let mut decryptor = keys.decryptor();
    let lost = each_message(directory, selection, &progress, |message| {
        let line = Message { entry: &decryptor.entry(message.entry)?, ..*message }.line();
        Ok(lines.put(&line)?)
    })?;
    lines.end()?;
    Ok(lost == 0)
}
