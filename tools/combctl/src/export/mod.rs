//! `combctl export`: messages of a queue, as lines that can be pushed again.

mod description;
mod earlier;
mod ends;
pub(crate) mod left_behind;
mod order;
mod pipeline;
mod printer;
mod render;
mod resume;
mod scope;
mod stretches;
mod timers;

use std::fmt;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use comb_broker::encryption::Keyring;
use comb_broker::state::{State, load_named};
use comb_server::http::wire_time;
use comb_storage::format::entry::Entry;
use comb_storage::types::{Offset, WallTime};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

pub(crate) use self::description::{Contract, Description, Group, Marks, StoredQueue, Whole};
pub(crate) use self::ends::EndCheck;
pub(crate) use self::pipeline::{Exported, Position, each_line};
pub(crate) use self::printer::Printer;
pub(crate) use self::resume::{OutputFile, unfinished_mark};
pub(crate) use self::timers::{TimerHead, stored_timers};
use crate::arguments::headers::{self, Headers};
use crate::arguments::range::Range;
use crate::directory::Directory;
use crate::directory::partitions::{Loading, PartitionWalk};
use crate::failure::{Failure, failure};
use crate::output::progress::Progress;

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
    /// Resume after this message, in partition and offset order. Use the value that an interrupted command prints.
    #[arg(long, value_name = "PARTITION:OFFSET")]
    pub(crate) after: Option<After>,
    /// How many messages earlier runs have copied, if a file records that.
    #[arg(skip)]
    pub(crate) copied: Option<u64>,
    /// The text of `since` and of `before`.
    #[arg(skip)]
    pub(crate) typed_times: [Option<String>; 2],
    /// Skipped messages are not named, because a second pass will do so.
    #[arg(skip)]
    pub(crate) is_quiet: bool,
}

impl Selection {
    /// One partition is read without recovering the others.
    pub(crate) fn loading(&self) -> Loading {
        let only =
            self.partition.clone().filter(|name| self.after.as_ref().is_none_or(|it| it.partition == *name));
        only.map_or(Loading::Checked, |name| Loading::Only(self.queue.clone().leak(), name.leak()))
    }
}

/// The order of exported messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// One partition after the other.
    #[default]
    Partition,
    /// As stored. This reads the segments sequentially, but cannot be resumed, and must be imported whole.
    Log,
}

impl Order {
    /// A file in log order would pass for one that `--resume` can continue, which would then skip messages.
    pub(crate) fn check(
        self,
        selection: &Selection,
        file: &OutputFile,
        is_live: bool,
    ) -> Result<(), Failure> {
        let error = match self {
            Order::Log if is_live => "--order log reads the log's files; use --data, or omit --order",
            Order::Log if file.output.is_some() || selection.after.is_some() => {
                "an export in log order cannot be resumed, so it takes no --output or --after; redirect its output with `> FILE`"
            }
            _ => return Ok(()),
        };
        Err(Failure::Plain(error.into()))
    }
}

/// A message that was had already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct After {
    pub(crate) partition: String,
    pub(crate) offset: Offset,
    /// A time at which the partition existed, and after which no copied message was created. It tells the partition from
    /// a later one with the same name, and reveals the messages that were added before this position since.
    pub(crate) seen: Option<WallTime>,
}

impl After {
    /// The position of a name is its place in the order of creation, so it means nothing once the name is reused.
    pub(crate) fn lost(&self) -> Failure {
        failure!(
            "cannot resume after offset {} of partition {:?}: that message is gone, and its partition may have been created \
             again, so later messages could be skipped; start again without --after, and with a new --output",
            self.offset,
            self.partition
        )
    }
}

impl Selection {
    /// Names and returns the number of selected messages before the resume position that no earlier run has copied.
    ///
    /// `late` of them are newer than all copies. The totals alone would miss these if as many old ones had expired.
    pub(crate) fn report_passed(&self, preceding: u64, late: u64) -> u64 {
        if let Some(After { partition, .. }) = self.after.as_ref().filter(|_| self.is_unchecked()) {
            crate::output::warn(&format!(
                "messages that --after passes over: {preceding}. If the earlier run has copied fewer, partition {partition:?} \
                 may have been created again; start again without --after"
            ));
        }
        let missing = self.copied.map_or(0, |copied| preceding.saturating_sub(copied)).max(late);
        if missing > 0 {
            crate::output::warn(&format!(
                "messages before the resume position that no run has copied: at least {missing}. They were unreadable or not \
                 selected, or were added to finished partitions; to get them, start again without --after, \
                 and with a new --output. A target must then start empty, or it stores them out of order"
            ));
        }
        missing
    }

    /// The time from which selected messages are newer than all that earlier runs have copied.
    pub(crate) fn late_since(&self) -> Option<WallTime> {
        Some(WallTime(self.after.as_ref()?.seen?.0 + 1))
            .map(|time| self.since.map_or(time, |since| since.max(time)))
    }

    /// Whether `--after` was typed without the time that identifies its partition.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.after.as_ref().is_some_and(|after| after.seen.is_none())
    }

    /// Fails if the range of times selects nothing.
    pub(crate) fn check_times(&self) -> Result<(), Failure> {
        match self.since.zip(self.before).is_some_and(|(since, before)| since >= before) {
            false => Ok(()),
            true => Err(failure!(
                "--since is not earlier than --before, so no message is selected; a date means the start of that day"
            )),
        }
    }

    /// Whether it has all messages of the queue, together with the run that it resumes.
    pub(crate) fn is_whole_queue(&self) -> bool {
        let Selection { partition, offsets, since, before, seq, .. } = self;
        (offsets.first, offsets.last) == (0, u64::MAX)
            && partition.is_none()
            && since.or(*before).is_none()
            && seq.is_none()
    }

    /// A walk over the selected partitions.
    pub(crate) fn walk(&self, state: &mut State) -> Result<PartitionWalk, Failure> {
        let Selection { queue, partition, .. } = self;
        let only = partition.as_ref().map(|name| load_named(state, queue, name)).transpose()?.flatten();
        let queue = state.queue_named(queue).map(|queue| queue.id).unwrap_or_default();
        Ok(only.map_or(PartitionWalk::new(queue), |id| PartitionWalk::between(queue, id, id)))
    }
}

impl fmt::Display for After {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.partition, self.offset)?;
        self.seen.map_or(Ok(()), |time| write!(f, "@{}", time.0))
    }
}

impl FromStr for After {
    type Err = String;

    fn from_str(text: &str) -> Result<After, String> {
        // Names may hold colons.
        let place = text.rsplit_once(':').and_then(|(partition, offset)| {
            let (offset, seen) =
                offset.split_once('@').map_or((offset, None), |(offset, seen)| (offset, Some(seen)));
            let seen = seen.map(str::parse).transpose().ok()?.map(WallTime);
            Some(After { partition: partition.to_owned(), offset: Offset(offset.parse().ok()?), seen })
        });
        place.ok_or_else(|| {
            format!("{text:?} is not a message position: use partition:offset, such as customer-42:7")
        })
    }
}

/// Reads a time from a line or a response.
pub(crate) fn parse_time(text: &str) -> Option<WallTime> {
    text.parse::<jiff::Timestamp>().ok()?.as_microsecond().try_into().ok().map(WallTime)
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
        let (headers, payload) = headers::split(entry.payload);
        let head = Head {
            only_for_group: None,
            headers: &headers,
            queue: self.queue,
            partition: self.partition,
            offset: self.offset.0,
            transaction_id: &entry.transaction_id,
            message_id: &entry.id.text(),
            created_at: &wire_time(self.created),
            producer_sub: entry.producer,
            repeats_id: self.is_repeat,
        };
        if let Some(field) = crate::keys::encrypted_field(entry.payload) {
            return with_raw(&json!(head), "encryptedPayload", &field.to_string());
        }
        // What the broker keeps for itself is no JSON.
        match std::str::from_utf8(payload) {
            Ok(payload) if serde_json::from_str::<IgnoredAny>(payload).is_ok() => head.line(payload),
            _ => with_raw(&json!(head), "payloadBytes", &entry.payload.len().to_string()),
        }
    }
}

/// The fields of a line other than its payload.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Head<'a> {
    /// The first field, where `mark_recipient` puts it too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) only_for_group: Option<&'a str>,
    pub(crate) created_at: &'a str,
    pub(crate) message_id: &'a str,
    pub(crate) offset: u64,
    pub(crate) partition: &'a str,
    pub(crate) producer_sub: Option<&'a str>,
    pub(crate) queue: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) repeats_id: bool,
    pub(crate) transaction_id: &'a str,
    /// After `transaction_id`, so that `add_field` cannot match the name of a header.
    #[serde(skip_serializing_if = "Headers::is_empty")]
    pub(crate) headers: &'a Headers,
}

impl Head<'_> {
    pub(crate) fn line(&self, payload: &str) -> String {
        with_payload(self, payload)
    }
}

/// An object on one line, with a payload that is unchanged except for line breaks.
pub(crate) fn with_payload(head: &impl Serialize, payload: &str) -> String {
    let mut line = Vec::with_capacity(payload.len() + 320);
    serde_json::to_writer(&mut line, head).expect("strings and numbers can be serialized");
    line.pop();
    line.extend_from_slice(br#","payload":"#);
    line.extend(payload.bytes().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { byte }));
    line.push(b'}');
    String::from_utf8(line).expect("only ASCII characters were replaced")
}

/// Whether two payloads have the same value. An export replaces line breaks between tokens.
pub(crate) fn is_same_json(a: &str, b: &str) -> bool {
    let parse = |text| serde_json::from_str::<Value>(text).ok();
    a.replace(['\n', '\r'], " ") == b.replace(['\n', '\r'], " ")
        || parse(a).is_some_and(|a| Some(a) == parse(b))
}

pub(crate) fn now() -> WallTime {
    WallTime(jiff::Timestamp::now().as_microsecond().unsigned_abs())
}

/// Adds a field to a line, before its transaction id. The pattern cannot occur in an earlier text, where quotes are escaped.
fn add_field(line: &mut String, name: &str, value: &Value) {
    let at = line.find(r#","transactionId":"#).expect("every line has a transaction id");
    line.insert_str(at, &format!(",\"{name}\":{value}"));
}

/// Sets `onlyForGroup` in a line.
pub(crate) fn mark_recipient(line: &mut String, group: &str) {
    line.insert_str(1, &format!("\"onlyForGroup\":{},", json!(group)));
}

/// An object on one line, with one more field whose value is JSON already.
pub(crate) fn with_raw(object: &Value, field: &str, json: &str) -> String {
    let object = object.to_string();
    format!("{},\"{field}\":{json}}}", object.strip_suffix('}').unwrap_or(&object))
}

/// Runs the command; whether every message could be read.
///
/// # Errors
/// As `each_line`.
pub(crate) fn run(
    directory: &mut Directory,
    selection: &Selection,
    order: Order,
    keys: &Keyring,
    mut lines: Printer,
) -> Result<bool, Failure> {
    if order == Order::Log {
        crate::output::warn(
            "log order does not mark reused transaction ids, so an import in several parts would drop such messages as \
             duplicates; to split or combine exports, omit --order",
        );
    }
    let stored = StoredQueue::read(directory, selection)?;
    if stored.is_encrypted {
        lines.protect()?;
    }
    let progress =
        if lines.is_file() { Progress::new("exporting") } else { Progress::beside_output("exporting") };
    let mut is_described = selection.after.is_some();
    let lost = each_line(directory, (selection, &stored), order, keys, &progress, |exported| {
        lines.put(exported.line)?;
        is_described = true;
        if let Some(offset) = exported.offset.filter(|_| order == Order::Partition) {
            lines.note_place(exported.partition, offset, exported.seen);
        }
        Ok(())
    })?;
    lines.end()?;
    // Only a line can carry the description.
    let description = stored.description.as_ref().filter(|_| is_described);
    left_behind::report(&directory.state, &selection.queue, selection.is_whole_queue(), description);
    Ok(lost == 0)
}
