//! `combctl dump`: records and messages as they stand in the files, one a line.
//!
//! A file that is named is read without the state, so that one of a directory with damage can be looked at, too.

pub(crate) mod records;

use std::io::{BufWriter, StdoutLock, Write as _};
use std::path::Path;

use clap::Args;
use comb_broker::encryption::Keyring;
use comb_broker::state::{State, TableFiles};
use comb_server::telemetry::escape;
use comb_storage::cursor::read_body;
use comb_storage::engine::{Horizon, View};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameKind};
use comb_storage::format::record::Record;
use comb_storage::format::run::{RunForm, Runs};
use comb_storage::log::walk::Found;
use comb_storage::types::{FileNumber, Offset, OperationId, Seq};
use serde_json::{Value, json};

use self::records::{attribute_fields, described, names};
use crate::arguments::range::Range;
use crate::directory::files::Files;
use crate::directory::groups::each_group;
use crate::directory::scan::Scan;
use crate::directory::{Directory, identify};
use crate::export::{Message, with_raw};
use crate::failure::{Failure, bail};
use crate::output::{Output, buffered, relative, warn};

/// What is to be shown.
#[derive(Clone, Debug, Args)]
pub(crate) struct Selection {
    /// Only commits with these sequence numbers: 7, 7-9, 7- or -9 (inclusive).
    #[arg(long, default_value = "0-", value_name = "RANGE", allow_hyphen_values = true)]
    seq: Range,
    /// Only this file, such as cursors/0000000000000001.wal or segments/0000000000000001.seg.
    #[arg(long)]
    file: Option<String>,
    /// Only records of this operation.
    #[arg(long)]
    operation: Option<uuid::Uuid>,
    /// Only the partition with this id, as shown by `inspect --queue`.
    #[arg(long, conflicts_with = "operation")]
    partition: Option<u64>,
    /// Only messages with these offsets.
    #[arg(
        long,
        default_value = "0-",
        value_name = "RANGE",
        allow_hyphen_values = true,
        requires = "partition"
    )]
    offsets: Range,
}

/// Runs the command; whether no damage was met.
///
/// # Errors
/// The files cannot be read, or are damaged; what stands in front of the damage was printed.
pub(crate) fn run(
    path: &Path,
    selection: &Selection,
    keys: &Keyring,
    output: &Output,
) -> Result<bool, Failure> {
    let mut dump =
        Dump { selection, keys, is_json: output.is_json, state: State::default(), lines: buffered() };
    let result = match &selection.file {
        Some(file) => dump.file(path, file),
        None => dump.groups(path).map(|()| true),
    };
    // Not lost with an error that came behind it.
    dump.lines.flush()?;
    result
}

struct Dump<'a> {
    selection: &'a Selection,
    keys: &'a Keyring,
    is_json: bool,
    /// For names. Empty where a file is read alone.
    state: State,
    lines: BufWriter<StdoutLock<'static>>,
}

/// A frame's place.
struct At<'a> {
    file: &'a str,
    found: &'a Found,
}

impl Dump<'_> {
    fn put(&mut self, at: &At<'_>, position: u64, kind: &str, fields: &str) -> Result<(), Failure> {
        self.line((at.file, at.found.header.seq), position, kind, fields)
    }

    fn line(
        &mut self,
        (file, seq): (&str, Seq),
        position: u64,
        kind: &str,
        fields: &str,
    ) -> Result<(), Failure> {
        let line = match self.is_json {
            true => {
                let head = json!({"seq": seq.0, "file": file, "position": position, "kind": kind});
                with_raw(&head, "fields", fields)
            }
            false => format!("{seq}  {file}:{position}  {kind}  {fields}"),
        };
        Ok(writeln!(self.lines, "{}", escape::json(&line))?)
    }

    /// Groups from the cursor files that are kept, each with its messages.
    fn groups(&mut self, path: &Path) -> Result<(), Failure> {
        let mut directory = Directory::open(path)?;
        crate::directory::member::warn_of_omitted(&directory)?;
        let mut messages = directory.messages();
        self.state = std::mem::take(&mut directory.state);
        let (after, first) = directory.checkpoints.first().copied().unwrap_or((Seq(0), FileNumber(1)));
        each_group(&directory, (first, after), |path, found| {
            if !self.selection.seq.contains(found.header.seq.0) {
                return Ok(());
            }
            let file = relative(&directory.layout, path);
            self.records(&At { file: &file, found })?;
            let (reference, _) =
                read_body(&found.body).map_err(|error| Failure::file(path, found.position, error))?;
            let Some(reference) = reference else { return Ok(()) };
            let Some(frame) = messages.frame_of(found.header.seq, &reference)? else { return Ok(()) };
            let file = relative(&directory.layout, &messages.path(reference.segment));
            self.messages(&At { file: &file, found: &frame })
        })
    }

    /// The whole frames of one file; whether nothing else is in it.
    fn file(&mut self, root: &Path, name: &str) -> Result<bool, Failure> {
        let (layout, superblock, _) = identify(root)?;
        let view = View::new(Horizon::default());
        if let Some(table) =
            TableFiles::present(&view, &layout)?.iter().find(|it| it.paths.contains(&root.join(name)))
        {
            table.each_record(|record| self.record((name, Seq(0)), 0, record))?;
            let invalid = table.check(&view);
            invalid.iter().for_each(|(.., error)| warn(&error.to_string()));
            return Ok(invalid.is_empty());
        }
        let known = [FileKind::Segment, FileKind::Cursor].into_iter().find_map(|kind| {
            let numbers = layout.numbers(&view, kind).ok()?.0;
            let number = numbers.into_iter().find(|number| layout.path(kind, *number) == root.join(name))?;
            Some((kind, number))
        });
        let Some((kind, number)) = known else {
            bail!(
                "{name:?} is neither a segment nor a cursor file or partition table of {}; use a name such as cursors/0000000000000001.wal",
                root.display()
            );
        };
        if kind == FileKind::Segment {
            crate::directory::frame_copies::redo(&view, &layout, &superblock)?;
        }
        let mut scan = Scan::new(Files::new(&view, &layout, superblock.log).walk(kind, number)?);
        while let Some(found) = scan.next()? {
            if !self.selection.seq.contains(found.header.seq.0) {
                continue;
            }
            let at = At { file: name, found: &found };
            match found.header.kind {
                FrameKind::Noop | FrameKind::Seal => {
                    let fields = json!({"watermark": found.header.watermark.0}).to_string();
                    let kind = if found.header.kind == FrameKind::Seal { "seal" } else { "noop" };
                    if self.selection.operation.is_none() && self.selection.partition.is_none() {
                        self.put(&at, found.position, kind, &fields)?;
                    }
                }
                _ if kind == FileKind::Segment => self.messages(&at)?,
                _ => self.records(&at)?,
            }
        }
        for (from, to) in &scan.damaged {
            warn(&format!("{name}, bytes {from} to {to}: no valid frame"));
        }
        Ok(scan.damaged.is_empty())
    }

    fn records(&mut self, at: &At<'_>) -> Result<(), Failure> {
        let damaged = |error| Failure::file(Path::new(at.file), at.found.position, error);
        let (_, mut deltas) = read_body(&at.found.body).map_err(damaged)?;
        let origin = (at.file, at.found.header.seq);
        deltas.try_for_each(|record| self.record(origin, at.found.position, &record.map_err(damaged)?))
    }

    fn record(&mut self, origin: (&str, Seq), position: u64, record: &Record<'_>) -> Result<(), Failure> {
        let operation = self.selection.operation.map(|id| OperationId(id.as_u128()));
        let (kind, fields) = match record {
            Record::Delta(delta) if operation.is_none_or(|id| names(delta, id)) => {
                described(delta, &self.state)
            }
            Record::Attribute(record) if operation.is_none() => (record.name(), attribute_fields(record)),
            Record::Row(row) if operation.is_none() && self.selection.partition.is_none() => {
                let (kind, fields) = crate::inspect::rows::described(row);
                return self.line(origin, position, kind, &fields);
            }
            _ => return Ok(()),
        };
        let is_of = |partition| fields.get("partition").and_then(Value::as_u64) == Some(partition);
        if self.selection.partition.is_none_or(is_of) {
            self.line(origin, position, kind, &fields.to_string())?;
        }
        Ok(())
    }

    fn messages(&mut self, at: &At<'_>) -> Result<(), Failure> {
        if self.selection.operation.is_some() {
            return Ok(());
        }
        let begins = at.found.position + FRAME_HEADER_BYTES as u64;
        for run in Runs::new(&at.found.body) {
            let run = run.map_err(|error| Failure::file(Path::new(at.file), begins, error))?;
            let (header, position) = (run.header, begins + u64::from(run.position));
            let wanted = self.selection.partition.is_none_or(|partition| partition == header.partition.0);
            if !wanted || header.form == RunForm::Bare {
                continue;
            }
            let known = comb_broker::state::peek_partition(&self.state, header.partition)?;
            let queue = known.as_ref().and_then(|(queue, ..)| self.state.queues().get(queue));
            let queue = queue.map(|queue| queue.name.to_string()).unwrap_or_default();
            let partition = known.map_or_else(|| header.partition.to_string(), |(_, name, _)| name);
            let (mut lines, mut decryptor) = (Vec::new(), self.keys.decryptor());
            let last = Offset(header.end().0 - 1);
            let read = header.messages(run.entries, header.base, last, |offset, entry| {
                if self.selection.offsets.contains(offset.0) {
                    let (queue, partition, created) = (&*queue, &*partition, header.created);
                    // Without its key, the line has `encryptedPayload` instead of `payload`.
                    let entry = &decryptor.entry(entry).unwrap_or_else(|_| entry.clone());
                    lines.push(Message { queue, partition, offset, created, entry, is_repeat: false }.line());
                }
            });
            for line in lines {
                self.put(at, position, "message", &line)?;
            }
            read.map_err(|damage| Failure::file(Path::new(at.file), position + damage.at, damage.error))?;
        }
        Ok(())
    }
}
