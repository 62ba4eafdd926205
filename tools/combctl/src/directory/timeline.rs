//! Dates group commits: finds the commit for `restore --to-time`, and the oldest state that can be restored.
//!
//! A frame carries log time, and the latest `Timeline` record converts that to wall time. Format version 1 has no such
//! records. There the conversion comes from the latest push or pop of the same process, and earlier commits are undated.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use comb_server::http::wire_time;
use comb_storage::cursor::read_body;
use comb_storage::engine::{Layout, View, ViewFile};
use comb_storage::format::attribute::{Owner, Timeline};
use comb_storage::format::delta::{Cause, Delta};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FrameKind, MessageRef};
use comb_storage::format::record::Record;
use comb_storage::format::run::{RunForm, Runs};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::ReadAt as _;
use comb_storage::log::walk::{Found, Walk};
use comb_storage::types::{Epoch, FileNumber, Seq, WallTime};

use crate::directory::files::Files;
use crate::directory::member::{self, Until};
use crate::directory::messages::Messages;
use crate::directory::{Directory, WINDOW_ADVICE, open_checkpoint, with_history};
use crate::failure::{Failure, bail, failure};
use crate::output::warn;

/// Within this many microseconds of the requested time, the creation times of a commit's messages are checked as well.
const MARGIN_US: u64 = 1000;

/// A commit and its wall time.
#[derive(Clone, Debug)]
pub(crate) struct Point {
    pub(crate) seq: Seq,
    time: WallTime,
    /// If the time is only a lower bound: the file that contains the commit.
    undated_in: Option<PathBuf>,
}

impl Point {
    /// Its time, unless it is undated.
    pub(crate) fn known_time(&self) -> Option<WallTime> {
        self.undated_in.is_none().then_some(self.time)
    }

    /// Whether the commit is known not to be later than a time. A file's modification time bounds its undated commits.
    fn is_by(&self, time: WallTime) -> bool {
        let modified = |path: &Path| path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
        let is_older =
            |path| modified(path).is_some_and(|modified| modified.as_micros() <= u128::from(time.0));
        self.time <= time && self.undated_in.as_deref().is_none_or(is_older)
    }
}

/// Where replay can start: a checkpoint, or the beginning of the log.
struct Base {
    point: Point,
    /// The first commit that can be restored from it.
    until: Seq,
    cursor_file: FileNumber,
    timeline: Option<Timeline>,
}

/// Recovers the state after the last commit that is not later than a time.
///
/// # Errors
/// The files do not reach back that far, they are corrupt before that time, or the commits around it are undated.
pub(crate) fn open_at(path: &Path, time: WallTime) -> Result<Directory, Failure> {
    with_history(path, |layout, block, live, horizon| {
        let log = Log { layout: &layout, block: &block, view: View::new(horizon.clone()) };
        let (seq, is_last) = match log.commit_at(time) {
            Ok(found) => found,
            // A member's first commits may be only in its Raft log.
            Err(error) => {
                let data =
                    comb_cluster::replication::is_member(path).then(|| Directory::open(path).ok()).flatten();
                let empty = data.filter(|data| data.last_seq == Seq(0));
                let whole = empty.map(|empty| member::extend(empty, Until::Time(time))).transpose()?;
                return whole.filter(|whole| whole.last_seq > Seq(0)).ok_or(error);
            }
        };
        if !is_last {
            return Directory::at(layout, block, live, seq, &horizon);
        }
        // Only a recovery can tell the end of the log from corruption that hides more commits.
        let whole = Directory::open(path)?;
        if whole.last_seq <= seq {
            let whole = member::extend(whole.with_cut_noted(), Until::Time(time))?;
            if !whole.is_rewound {
                warn(&format!(
                    "the source has no commit after {}; restoring all of it, which can end much earlier",
                    wire_time(time)
                ));
            }
            return Ok(whole);
        }
        if live.is_none() || seq < block.checkpoint {
            bail!(
                "the commits after seq {seq} cannot be read, so their times are unknown; run `combctl verify`, or use --to-seq"
            );
        }
        drop(whole);
        // A running member can have confirmed more commits before that time than its files had when they were searched.
        member::extend(Directory::at(layout, block, live, seq, &horizon)?, Until::Time(time))
    })
}

/// The oldest commit that can be restored, if there is any.
///
/// # Errors
/// The files cannot be read.
pub(crate) fn oldest(path: &Path) -> Result<Option<Point>, Failure> {
    with_history(path, |layout, block, _, horizon| {
        Log { layout: &layout, block: &block, view: View::new(horizon) }.oldest()
    })
}

/// The timeline for a copy's checkpoint. That checkpoint has the log time of the last idle frame, but its state has
/// been the same since the last commit, so it gets that commit's wall time.
pub(crate) fn for_copy(directory: &Directory) -> Option<Timeline> {
    let mut timeline = *directory.state.attributes().get::<Timeline>(Owner::Log)?;
    let log = Log { layout: &directory.layout, block: &directory.superblock, view: directory.view.clone() };
    let files = (1..=directory.cursor_file.0).rev().map_while(|number| log.walk(FileNumber(number)));
    let mut frames =
        files.flat_map(|mut walk| std::iter::from_fn(move || Some(walk.next_frame().ok()??.header)));
    let last = frames.find(|frame| frame.kind == FrameKind::Commit && frame.seq == directory.last_seq)?;
    (timeline.wall_time, timeline.log_time) = (timeline.wall_time_at(last.log_time), directory.log_time);
    Some(timeline)
}

struct Log<'a> {
    layout: &'a Layout,
    block: &'a Superblock,
    view: View,
}

impl Log<'_> {
    /// The usable bases, oldest first.
    fn bases(&self) -> Result<impl Iterator<Item = Base>, Failure> {
        let numbers = |kind| self.layout.numbers(&self.view, kind).map(|(numbers, _)| numbers);
        let has_all_segments =
            numbers(FileKind::Segment)?.iter().zip(1..).all(|(number, expected)| number.0 == expected);
        // Nothing is removed before the second checkpoint, so a gap until then is corruption and recovery reports it.
        let has_beginning = numbers(FileKind::Cursor)?.first() == Some(&FileNumber(1))
            && (has_all_segments || self.block.previous_checkpoint == Seq(0))
            && self.is_original();
        let point = Point { seq: Seq(0), time: WallTime(0), undated_in: None };
        let beginning = Base { point, until: Seq(1), cursor_file: FileNumber(1), timeline: None };
        let checkpoints = numbers(FileKind::Checkpoint)?.into_iter().map(|number| Seq(number.0));
        let checkpoints = checkpoints.filter(|seq| *seq <= self.block.checkpoint);
        Ok(has_beginning
            .then_some(beginning)
            .into_iter()
            .chain(checkpoints.filter_map(|seq| self.checkpoint(seq).ok())))
    }

    /// Whether cursor file 1 starts with the first commit. In a backup or a restored log it starts after a checkpoint.
    fn is_original(&self) -> bool {
        self.walk(FileNumber(1)).is_some_and(|walk| walk.header().after_seq == Seq(0))
    }

    fn walk(&self, number: FileNumber) -> Option<Walk<ViewFile>> {
        Files::new(&self.view, self.layout, self.block.log).walk(FileKind::Cursor, number).ok()
    }

    fn checkpoint(&self, seq: Seq) -> Result<Base, Failure> {
        let path = self.layout.checkpoint(seq);
        let mut decoder = open_checkpoint(&self.view, self.layout, self.block.log, seq)?;
        let mut timeline = None;
        decoder.for_each_record(|record| {
            timeline = timeline_in(record).or(timeline);
            Ok(())
        })?;
        let info = decoder.info();
        let time = timeline.map_or(info.last_stamp, |timeline| timeline.wall_time_at(info.log_time));
        let point = Point { seq, time, undated_in: timeline.is_none().then_some(path) };
        Ok(Base { point, until: info.until, cursor_file: FileNumber(info.cursor_file), timeline })
    }

    fn oldest(&self) -> Result<Option<Point>, Failure> {
        let Some(base) = self.bases()?.next() else { return Ok(None) };
        let found = self.find(&base, WallTime(0), |point| point.seq >= base.until)?;
        // Times are printed in milliseconds, and the printed time must be restorable.
        Ok(found.map(|point| Point { time: WallTime(point.time.0.saturating_add(MARGIN_US)), ..point }))
    }

    /// The last commit that is not later than a time, and whether no readable commit follows it.
    fn commit_at(&self, time: WallTime) -> Result<(Seq, bool), Failure> {
        let mut bases = self.bases()?;
        let first = bases.next().ok_or_else(|| failure!("no checkpoint is usable; run `combctl salvage`"))?;
        let oldest = first.until;
        let base = bases.take_while(|base| base.point.is_by(time)).last().unwrap_or(first);
        let (mut certain, mut possible) = (Seq(0), Seq(0));
        let later = self.find(&base, time, |point| {
            certain = if point.is_by(time) { point.seq } else { certain };
            possible = if point.time <= time { point.seq } else { possible };
            point.time > time
        })?;
        let time = wire_time(time);
        if possible < oldest {
            return Err(Failure::Plain(match self.oldest()? {
                None => "the log has no commit that can be restored; run `combctl verify`".to_owned(),
                Some(first) if first.seq == Seq(1) => {
                    format!("the log was empty at {time}; it starts at {}", wire_time(first.time))
                }
                Some(first) => format!(
                    "the state at {time} is no longer in the files: they reach back to {} (seq {}); {WINDOW_ADVICE}",
                    wire_time(first.time),
                    first.seq
                ),
            }));
        }
        if certain < possible {
            bail!(
                "seq {} to {possible} may be before or after {time}, because format version 1 dates only pushes and pops; \
                 choose a commit with `combctl dump` and use --to-seq",
                certain.next().max(base.point.seq)
            );
        }
        Ok((certain, later.is_none()))
    }

    /// Visits the base and the commits after it, up to the first gap, and returns the first that matches.
    fn find(
        &self,
        base: &Base,
        target: WallTime,
        mut matches: impl FnMut(&Point) -> bool,
    ) -> Result<Option<Point>, Failure> {
        if matches(&base.point) {
            return Ok(Some(base.point.clone()));
        }
        let messages = Messages::new(self.layout, &self.view, self.block.log);
        let mut clock = CommitClock { messages, target, timeline: base.timeline, inferred: None };
        let mut last = base.point.seq;
        for mut walk in (base.cursor_file.0..).map_while(|number| self.walk(FileNumber(number))) {
            while let Some(found) = walk.next_frame()? {
                if found.header.seq > last.next() {
                    return Ok(None);
                }
                if found.header.kind != FrameKind::Commit {
                    continue;
                }
                let path = walk.file().path();
                let point = clock.date(path, &found).map_err(|error| error.within(path))?;
                if point.seq > last && matches(&point) {
                    return Ok(Some(point));
                }
                last = last.max(point.seq);
            }
        }
        Ok(None)
    }
}

pub(crate) fn timeline_in(record: &Record<'_>) -> Option<Timeline> {
    match record {
        Record::Attribute(record) => record.value().copied(),
        _ => None,
    }
}

/// Dates consecutive commits.
struct CommitClock {
    messages: Messages,
    /// The time that is being searched for.
    target: WallTime,
    timeline: Option<Timeline>,
    /// Without a timeline: the process of the latest push or pop, and its wall time minus its log time.
    inferred: Option<(Epoch, u64)>,
}

impl CommitClock {
    fn date(&mut self, path: &Path, commit: &Found) -> Result<Point, Failure> {
        let (seq, epoch, log_time) = (commit.header.seq, commit.header.epoch, commit.header.log_time);
        let (reference, deltas) = read_body(&commit.body)?;
        let mut leased = None;
        for record in deltas {
            match record? {
                // A lease id is a UUIDv7, whose first 48 bits are Unix milliseconds.
                Record::Delta(Delta::Cursor(cursor)) if cursor.cause == Cause::Claim => {
                    leased = leased
                        .max(cursor.state.lease.map(|lease| WallTime((lease.id.0 >> 80) as u64 * 1000)));
                }
                record => self.timeline = timeline_in(&record).or(self.timeline),
            }
        }
        if let Some(timeline) = self.timeline {
            let time = timeline.wall_time_at(log_time);
            let pushed = self.pushed(seq, reference.filter(|_| time.0.abs_diff(self.target.0) <= MARGIN_US));
            return Ok(Point { seq, time: time.max(pushed.unwrap_or(time)), undated_in: None });
        }
        if let Some(time) = self.pushed(seq, reference).max(leased) {
            self.inferred = Some((epoch, time.0.saturating_sub(log_time.0)));
        }
        let time = WallTime(self.inferred.map_or(0, |(_, offset)| offset.saturating_add(log_time.0)));
        let is_dated = self.inferred.is_some_and(|(process, _)| process == epoch);
        Ok(Point { seq, time, undated_in: (!is_dated).then(|| path.to_owned()) })
    }

    /// The creation time of the newest readable message that a commit stored.
    fn pushed(&mut self, seq: Seq, reference: Option<MessageRef>) -> Option<WallTime> {
        let frame = self.messages.frame_of(seq, &reference?).ok()??;
        let runs = Runs::new(&frame.body).map_while(Result::ok).map(|run| run.header);
        runs.filter(|run| run.form == RunForm::Pushed).map(|run| run.created).max()
    }
}
