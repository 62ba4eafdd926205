//! The last step of `backup`, `restore` and `salvage`: holds the offloaded segments that the new directory refers to, and
//! finds the messages that cannot be read from it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use comb_cluster::archive::{CopyCheck, Dependency, RemoteSegments};
use comb_server::telemetry::escape;
use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::types::{FileNumber, LogId};
use serde_json::{Value, json};

use crate::backup::spool::Spool;
use crate::corruption::frame_repair::FrameRepair;
use crate::corruption::unreadable::Unreadable;
use crate::directory::Directory;
use crate::directory::partitions::LostRows;
use crate::directory::remote;
use crate::failure::Failure;
use crate::inspect::add;
use crate::output::progress::Progress;
use crate::output::table;
use crate::output::{Output, warn};

/// Reading more than this from an archive is announced.
const LONG_CHECK_BYTES: u64 = 1 << 30;

/// What a new directory depends on, and what it lacks.
#[derive(Default)]
pub(crate) struct Completeness {
    pub(crate) text: String,
    /// The unreadable messages in offloaded segments.
    pub(crate) lost_remotely: u64,
    /// Those in local segments.
    pub(crate) lost_locally: u64,
    pub(crate) has_loss: bool,
    /// The segments that were offloaded in the source, and are local in the new directory.
    downloaded: Vec<FileNumber>,
    outage: Option<String>,
    /// The segments that have lost messages, each with the check of its copy if it is offloaded.
    damaged: BTreeMap<FileNumber, Option<CopyCheck>>,
}

impl Completeness {
    /// Checks a new directory with these corrupt segments, and adds the result to the command's document. `log` is set
    /// if it is a new log. With `is_salvage`, an offloaded segment with a corrupt or missing object becomes local, and
    /// markers replace the lost messages.
    pub(crate) fn check(
        target: &Path,
        log: Option<LogId>,
        corrupt: &[FileNumber],
        is_salvage: bool,
        output: &Output,
        document: &mut Value,
    ) -> Result<Completeness, Failure> {
        let damaged = corrupt.iter().map(|segment| (*segment, None)).collect();
        let mut result = Completeness { damaged, ..Completeness::default() };
        let archives = RemoteSegments::dependencies(&Layout::new(target))?;
        // All holds come first, so that the directory is safe if the check is interrupted.
        let rows = archives.iter().map(|(url, needed)| result.hold(target, log, url, needed));
        let mut rows: Vec<Value> = rows.collect::<Result<_, _>>()?;
        for (row, needed) in rows.iter_mut().zip(archives.values()) {
            add(row, "missingSegments", result.read(target, needed).ok().into());
        }
        if is_salvage && remote::check_reachable().is_ok() {
            result.download_corrupt(target)?;
        }
        if rows.is_empty() && !is_salvage {
            result.text += "it is self-contained\n";
        }
        let (lost, ranges) = result.name_messages(target, output)?;
        let count = lost.count();
        let local: Vec<_> = result.damaged.iter().filter(|it| it.1.is_none()).map(|it| *it.0).collect();
        if is_salvage && !local.is_empty() {
            crate::salvage::markers::replace_lost(target, &local, &lost)?;
        }
        result.lost_locally = count.saturating_sub(result.lost_remotely);
        result.outage = remote::check_reachable().err().map(|error| error.to_string());
        add(document, "selfContained", rows.is_empty().into());
        add(document, "remote", rows.into());
        add(document, "lostMessages", count.into());
        add(document, "unreadable", ranges.into());
        add(document, "archiveError", result.outage.clone().into());
        Ok(result)
    }

    fn hold(
        &mut self,
        target: &Path,
        log: Option<LogId>,
        url: &str,
        needed: &Dependency,
    ) -> Result<Value, Failure> {
        let (count, size) = (needed.segments.len(), table::size(needed.bytes));
        let _ = writeln!(self.text, "it is not self-contained: {count} segments ({size}) are only in {url}");
        let name = remote::segments()?.place_hold(url, needed, target, log).unwrap_or_else(|error| {
            if remote::check_reachable().is_ok() {
                warn(&format!(
                    "cannot place a hold: {error}; the source's daemon can delete these segments after archive.retention_seconds, so allow writes to holds/ or make a self-contained copy"
                ));
            }
            None
        });
        self.text.extend(name.as_ref().map(|name| match log {
            Some(_) => {
                format!("{name} keeps them until a daemon on this copy has moved them to its own archive\n")
            }
            None => format!("{name} keeps them; delete that object with this backup\n"),
        }));
        Ok(json!({"url": url, "segments": count, "bytes": needed.bytes, "hold": name}))
    }

    /// Returns the segments that have lost an object. It fails only in an outage.
    fn read(&mut self, target: &Path, needed: &Dependency) -> Result<Vec<u64>, Failure> {
        let (remote, layout, mut missing) = (remote::segments()?, Layout::new(target), Vec::new());
        remote.check_reachable()?;
        if remote.is_quick() {
            self.text += remote::QUICK_NOTE;
        } else if needed.bytes > LONG_CHECK_BYTES {
            warn(&format!(
                "{} is written, and a daemon can start on it now; reading {} from the archive to check it, which --archive-quick-check avoids",
                target.display(),
                table::size(needed.bytes)
            ));
        }
        let progress = Progress::new("checking offloaded segments");
        for (done, segment) in (0..).zip(needed.segments.iter().copied().map(FileNumber)) {
            progress.set(done, needed.segments.len() as u64);
            let copy = remote.examine_copy(&layout, segment)?;
            let objects = [&copy.messages.objects[..], &copy.index.objects].concat().join("; ");
            if objects.is_empty() {
                continue;
            }
            self.has_loss = true;
            missing.push(segment.0);
            if copy.messages.objects.is_empty() {
                let _ = writeln!(self.text, "{objects}; run `combctl reindex` on the new directory");
            } else {
                let _ = writeln!(self.text, "{objects}");
                self.damaged.insert(segment, Some(copy));
            }
        }
        Ok(missing)
    }

    fn download_corrupt(&mut self, target: &Path) -> Result<(), Failure> {
        let mut directory = None;
        for (segment, copy) in &mut self.damaged {
            if copy.is_some() {
                let mut opened = directory.take().map_or_else(|| Directory::open(target), Ok)?;
                let repair = FrameRepair::of_segment(&opened, *segment)?;
                opened.view = View::new(repair.applied_to(Horizon::default()));
                crate::backup::download_segment(directory.insert(opened), *segment, true)?;
                let _ = writeln!(self.text, "what is readable of segment {segment} was downloaded");
                *copy = None;
                self.downloaded.push(*segment);
            }
        }
        Ok(())
    }

    /// Returns the unreadable messages, and their ranges if the output is JSON.
    fn name_messages(&mut self, target: &Path, output: &Output) -> Result<(Unreadable, Vec<Value>), Failure> {
        if self.damaged.is_empty() {
            return Ok(Default::default());
        }
        let (mut directory, mut all) = (Directory::open(target)?, Unreadable::default());
        let (mut messages, state) = (directory.messages(), &mut directory.state);
        for (segment, copy) in &self.damaged {
            let found = Unreadable::find(&mut messages, state, *segment, copy.as_ref());
            if copy.is_none() || remote::check_reachable().is_ok() {
                let was_remote = copy.is_some() || self.downloaded.contains(segment);
                self.lost_remotely += if was_remote { found.count() } else { 0 };
                all.extend(found);
            }
        }
        self.has_loss |= all.count() > 0;
        if output.is_json {
            let rows = all.rows(&mut messages, state);
            return Ok((all, rows));
        }
        let line = |phrase: String| format!("cannot be read: {}\n", escape::text(&phrase));
        let save = || -> Result<String, Failure> {
            let mut list = Spool::beside(target, ".lost.txt")?;
            all.phrases(state).try_for_each(|phrase| list.append(&line(phrase), 1))?;
            list.finish()?;
            Ok(format!("{} lists all", list.path.display()))
        };
        let rest = all.is_long().then(save).and_then(Result::ok);
        let rest = rest.as_deref().unwrap_or("`combctl --json verify` on the new directory lists all");
        self.text.extend(all.summary(state, rest).into_iter().map(line));
        Ok((all, Vec::new()))
    }

    /// Adds what the source lacks: rows of its partition tables, confirmed commits at the end of its data or Raft log, and
    /// what a backup has lacked from the start.
    pub(crate) fn note_source(&mut self, source: &Directory, document: &mut Value) {
        let (lost, problem) = (&source.lost_rows, source.missing_end.as_deref());
        self.has_loss |= !lost.is_empty() || problem.is_some();
        self.text.extend(lost.iter().map(|lost| format!("lost: {}\n", lost.cost())));
        add(document, "lostRows", lost.iter().map(LostRows::cost).collect());
        self.text.extend(problem.map(|problem| format!("{problem}\n")));
        add(document, "raftLogProblem", problem.filter(|_| !source.has_corrupt_tail()).into());
        let gaps = crate::directory::gaps::Gaps::read(source.layout.root());
        if gaps.texts().next().is_some() {
            self.has_loss = true;
            self.text.extend(gaps.texts().map(|text| text + "\n"));
            add(document, "earlierLosses", gaps.texts().collect());
        }
        let may_lack_commits = problem.is_some()
            || !gaps.missing_end.is_empty()
            || source.has_discarded_commit()
            || source.has_open_end();
        add(document, "lostMessagesIsMinimum", may_lack_commits.into());
    }

    /// The first line of a report, without its end.
    pub(crate) fn headline(&self, target: &Path, seq: u64) -> String {
        let target = target.display();
        match (self.has_loss, &self.outage) {
            (true, _) => format!(
                "{target} is INCOMPLETE: it has the state at seq {seq}, except for what is named below"
            ),
            (_, Some(_)) => {
                format!("{target} has the state at seq {seq}, but its offloaded segments were NOT CHECKED")
            }
            _ => format!("{target} contains all commits up to seq {seq}"),
        }
    }

    /// Whether every retained message can be read. An outage leaves that open, and is an error.
    pub(crate) fn verdict(&self) -> Result<bool, Failure> {
        self.outage.as_ref().map_or(Ok(!self.has_loss), |cause| {
            Err(Failure::Outage(format!(
                "the new directory is written, but its offloaded segments are unchecked and may have no hold: {cause}"
            )))
        })
    }
}
