//! Images of a simulated disk, and the counterpart of `combctl restore` for them.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use comb_broker::evidence::mark_lost_interval;
use comb_broker::runtime::recover_paged;
use comb_broker::runtime::start::BrokerSettings;
use comb_broker::state::{State, copy_tables, is_stored_in, load_contracted};
use comb_storage::engine::recovery::Recovered;
use comb_storage::engine::{Layout, Snapshot, Writing, superblock};
use comb_storage::format::checkpoint::{CheckpointInfo, Encoder};
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::FrameKind;
use comb_storage::format::ledger::Operation;
use comb_storage::format::record::Record;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::sim::{Faults, SimDisk, SimFile};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode};
use comb_storage::log::files::{Blank, prepare};
use comb_storage::log::walk::Walk;
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq};

/// Added to the epoch of a restored member, as in `combctl`.
const EPOCH_MARGIN: u64 = 10_000;

type Fallible<T> = Result<T, Box<dyn Error>>;

/// The files of a disk at one instant.
#[derive(Clone)]
pub(super) struct Image(BTreeMap<PathBuf, Bytes>);

impl Image {
    pub(super) fn of(disk: &SimDisk) -> Image {
        Image(
            disk.files().into_iter().filter_map(|path| Some((path.clone(), disk.contents(&path)?))).collect(),
        )
    }

    /// Copies the selected files to a disk, durably.
    pub(super) fn write(&self, disk: &SimDisk, is_selected: impl Fn(&Path) -> bool) -> io::Result<()> {
        let fs = disk.fs();
        for (path, bytes) in self.0.iter().filter(|(path, _)| is_selected(path)) {
            let file = fs.open(path, OpenMode::Create)?;
            file.write_at(0, &AlignedBuf::from(&bytes[..]))?;
            file.sync_data()?;
            path.parent().map_or(Ok(()), |dir| fs.sync_dir(dir))?;
        }
        Ok(())
    }
}

/// A recovered image that is being restored.
pub(super) struct Source {
    layout: Layout,
    scratch: SimDisk,
    recovered: Recovered<State, SimFile>,
    is_member: bool,
}

impl Source {
    /// `None` if the image has no commit.
    pub(super) fn open(image: &Image, settings: &BrokerSettings) -> Fallible<Option<Source>> {
        let (layout, scratch) = (Layout::new(&settings.data), SimDisk::new(0, Faults::none()));
        image.write(&scratch, |_| true)?;
        let (engine, version) = (&settings.engine, comb_storage::format::FORMAT_VERSION);
        let mut recovered = recover_paged(&scratch.fs(), &layout, engine, LogId(1), &|_, _| (), version)?;
        recovered.machine.note_stamp(recovered.last_stamp);
        let is_member = image.0.keys().any(|path| path.starts_with(layout.raft_dir()));
        Ok((recovered.parts.last_seq > Seq(0)).then_some(Source { layout, scratch, recovered, is_member }))
    }

    /// The operations in each commit that a later state of the same directory has in addition, oldest first.
    pub(super) fn later_commits(&self, later: &SimDisk) -> Fallible<Vec<Vec<Arc<Operation>>>> {
        let (fs, parts, mut commits) = (later.fs(), &self.recovered.parts, Vec::new());
        for number in self.layout.numbers(&fs, FileKind::Cursor)?.0 {
            let file = fs.open(&self.layout.path(FileKind::Cursor, number), OpenMode::Read)?;
            let Ok(mut walk) = Walk::open(file, parts.log, FileKind::Cursor, number) else { continue };
            while let Some(frame) = walk.next_frame()? {
                if frame.header.kind != FrameKind::Commit || frame.header.seq <= parts.last_seq {
                    continue;
                }
                let mut operations = Vec::new();
                for record in comb_storage::cursor::read_body(&frame.body)?.1 {
                    if let Record::Delta(Delta::Ledger(delta)) = record? {
                        operations.extend(delta.operations().iter().cloned());
                    }
                }
                commits.push(operations);
            }
        }
        Ok(commits)
    }

    pub(super) fn mark(&mut self, later: impl IntoIterator<Item = Arc<Operation>>) -> io::Result<()> {
        let Recovered { machine, parts, .. } = &mut self.recovered;
        load_contracted(machine)?;
        mark_lost_interval(machine, parts.log_time, later);
        Ok(())
    }

    /// Writes the directory of a single node: the segments and tables, and one checkpoint of the state.
    pub(super) fn write(mut self, target: &SimDisk) -> Fallible<()> {
        let (fs, layout, first) = (target.fs(), &self.layout, FileNumber(1));
        let Recovered { machine: state, parts, .. } = &mut self.recovered;
        let (log, seq, active) = (parts.log, parts.last_seq, parts.segments.active.number());
        let mut kept = Vec::new();
        for number in layout.numbers(&self.scratch.fs(), FileKind::Segment)?.0 {
            if number <= active && !parts.dropped.contains(&number) {
                kept.extend([layout.path(FileKind::Segment, number), layout.index(number)]);
            }
        }
        Image::of(&self.scratch).write(target, |path| kept.iter().any(|kept| kept == path))?;
        let empty_file = |kind, like, number| -> Fallible<()> {
            let file = self.scratch.fs().open(&layout.path(kind, like), OpenMode::Read)?;
            let header = *Walk::open(file, log, kind, like)?.header();
            let header = FileHeader { number, epoch: parts.epoch, after_seq: seq, ..header };
            Ok(prepare(&fs, layout, &header, Blank::Filled)?)
        };
        empty_file(FileKind::Cursor, parts.cursors.active.number(), first)?;
        // A table may refer only to segments that have an index file.
        let mut end = (active, parts.segments.active.position());
        if is_stored_in(state, active) {
            end = (active.next(), BLOCK_BYTES as u64);
            empty_file(FileKind::Segment, active, end.0)?;
            if !layout.indexes(&fs)?.contains(&active) {
                comb_storage::engine::index_file::rebuild(&fs, layout, log, active)?;
            }
        }

        let mut encoder = Encoder::new(log, seq);
        copy_tables(state, end.0, &fs, layout)?.iter().for_each(|record| encoder.push_record(record));
        Snapshot::default().slice(state, usize::MAX, &mut |record| encoder.push_record(&expired(record)));
        let info = CheckpointInfo {
            seq,
            until: seq,
            log_time: parts.log_time,
            last_stamp: state.last_stamp(),
            cursor_file: first.0,
            records: 0,
            segment: end.0,
            segment_position: end.1,
        };
        Writing::begin(&fs, layout, seq)?.end(&fs, layout, &encoder.finish(info, parts.epoch))?;
        let block = Superblock {
            epoch: Epoch(parts.epoch.0 + u64::from(self.is_member) * EPOCH_MARGIN),
            checkpoint: seq,
            previous_checkpoint: Seq(0),
            clean_seq: seq,
            ..self.recovered.superblock.0
        };
        Ok(superblock::create(&fs, layout, &block.encode())?)
    }
}

/// The record with its lease expired. The shop has no relays, whose claims would expire too.
fn expired<'a>(record: &Record<'a>) -> Record<'a> {
    let mut record = record.clone();
    if let Record::Delta(Delta::Cursor(cursor)) = &mut record {
        cursor.state.lease.iter_mut().for_each(|lease| lease.expires = LogTime(0));
    }
    record
}
