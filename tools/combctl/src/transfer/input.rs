//! The file of an import. It is read once to validate and summarize it, and again to send it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;

use comb_broker::encryption::Keyring;
use ring::digest::{Context, SHA256};

use super::line::Line;
use super::ndjson::Lines;
use super::plan::Summary;
use super::progress::identity;
use super::spool::Spool;
use super::{Part, Target};
use crate::export::{EndCheck, parse_time, unfinished_mark};
use crate::failure::{Failure, bail, failure};
use crate::output::progress::Progress;
use crate::transfer::repeats::Repeats;

enum Contents {
    /// With its size when it was opened, so that each pass reads the same lines.
    File(File, u64),
    Spooled(Box<Spool>),
}

pub(super) struct Input {
    contents: Contents,
    skip: u64,
}

fn at_line(number: u64, error: impl std::fmt::Display) -> Failure {
    failure!("line {number}: {error}")
}

impl Input {
    /// `-` is standard input. The first `skip` lines are not imported. Blank lines count, as in an editor.
    pub(super) fn open(path: &Path, skip: u64) -> Result<Input, Failure> {
        if path == Path::new("-") {
            return Ok(Input { contents: Contents::Spooled(Spool::of(io::stdin().lock())?.into()), skip });
        }
        let (file, mark) = (File::open(path), unfinished_mark(path));
        let file = file.map_err(|error| comb_storage::io::with_path(&error, "opening", path))?;
        if mark.exists() {
            bail!(
                "{} shows that the export has not finished, so nothing was stored; complete it with `combctl export \
                 --resume`. If the file was replaced since, delete that mark",
                mark.display()
            );
        }
        let contents = match file.metadata()? {
            metadata if metadata.is_file() => Contents::File(file, metadata.len()),
            _ => Contents::Spooled(Spool::of(file)?.into()),
        };
        Ok(Input { contents, skip })
    }

    /// Visits the valid lines with their numbers and texts, including the skipped ones. Returns the number of all lines.
    fn read(
        &mut self,
        action: &'static str,
        mut visit: impl FnMut(u64, &str, Line<'_>) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let (input, bytes): (Box<dyn Read + '_>, u64) = match &mut self.contents {
            Contents::File(file, bytes) => {
                file.rewind()?;
                (Box::new(file.take(*bytes)), *bytes)
            }
            Contents::Spooled(spool) => (Box::new(spool.reader()), 0),
        };
        let (mut lines, progress, mut number) = (Lines::new(input)?, Progress::new(action), 0);
        loop {
            number += 1;
            let text = match lines.next() {
                Ok(None) if lines.is_interrupted => {
                    bail!("the export that wrote this input has failed; repeat or resume it");
                }
                Ok(None) => return Ok(number - 1),
                Ok(Some(text)) => text,
                Err(error) if number <= self.skip && error.kind() == io::ErrorKind::InvalidData => continue,
                Err(error) => return Err(at_line(number, error)),
            };
            progress.set(lines.bytes_read, bytes);
            match Line::parse(&text) {
                Err(_) if number <= self.skip || text.is_empty() => {}
                line => visit(number, &text, line.map_err(|error| at_line(number, error))?)?,
            }
        }
    }

    pub(super) fn each(
        &mut self,
        mut visit: impl FnMut(u64, &Line<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let skip = self.skip;
        self.read("checking", |number, _, line| if number > skip { visit(number, &line) } else { Ok(()) })
            .map(drop)
    }

    /// Like `each`, but sets `repeats_id` where the input lacks it, as that of `peek` or of `--order log` does.
    pub(super) fn each_with_repeats(
        &mut self,
        target: &Target,
        mut visit: impl FnMut(u64, &Line<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (skip, mut repeats) = (self.skip, Repeats::default());
        let each = |number, _: &str, mut line: Line<'_>| {
            // The daemon generates an id in place of an empty one.
            if line.names_its_source() && line.timer_key.is_none() && !line.transaction_id.is_empty() {
                let partition = (target.queue_for(&line.queue), line.partition());
                line.repeats_id |= repeats.note(partition, &line.transaction_id, &line.identity());
            }
            if number > skip { visit(number, &line) } else { Ok(()) }
        };
        self.read("importing", each).map(drop)
    }

    /// Validates every line, and summarizes those of each target queue.
    pub(super) fn summarize(
        &mut self,
        target: &Target,
        keys: &Keyring,
    ) -> Result<BTreeMap<String, Summary>, Failure> {
        let (skip, mut hash, mut summaries) =
            (self.skip, Context::new(&SHA256), BTreeMap::<_, Summary>::new());
        let (mut ends, needs_end, mut is_empty) = (EndCheck::default(), target.wants(Part::End), true);
        let lines = self.read("reading", |number, text, mut line| {
            is_empty = false;
            if needs_end {
                ends.add(number, text, &line.queue, line.source.is_some())?;
            }
            if number <= skip {
                return Ok(());
            }
            line.contents(keys).map_err(|error| at_line(number, error))?;
            hash.update(&number.to_le_bytes());
            hash.update(text.as_bytes());
            let queue = target.queue_for(&line.queue);
            let summary = summaries.entry(queue.to_owned()).or_default();
            summary.keeps_name |= queue == line.queue;
            summary.description = summary.description.take().or(line.source.take());
            summary.open_work += line.open_work(summary.description.as_ref());
            summary.newest =
                summary.newest.max(line.created_at.as_deref().and_then(parse_time).unwrap_or_default());
            summary.has_timers |= line.timer_key.is_some();
            summary.is_encrypted |= line.encrypted || line.encrypted_payload.is_some();
            summary.is_exported |= line.created_at.is_some();
            summary.finishers.extend(line.finished_by);
            Ok(())
        });
        let lines = lines
            .and_then(|lines| ends.finish().map(|()| lines))
            .map_err(|failure| failure.note("nothing was stored"))?;
        if skip > lines {
            bail!("--skip {skip} passes over the whole file, which has {lines} line(s)");
        } else if needs_end && is_empty && skip == 0 {
            bail!(
                "the input is empty, so the export has failed or has found no message; nothing was stored. To accept an \
                 empty input, add --without end. To move a queue without messages, use `combctl replay` or `combctl config`"
            );
        }
        let id = identity(hash.finish());
        for summary in summaries.values_mut() {
            (summary.id, summary.version) = (id.clone(), id.clone());
        }
        Ok(summaries)
    }
}
