//! Rewrites the corrupt segments of a salvaged directory, with a marker in place of each lost message.
//!
//! Every run of the old index keeps its partition, offsets and times, so the spans in the checkpoint and the partition tables
//! stay valid. Only sizes and positions change, and those are in the index, which is built again.

use std::io;
use std::path::Path;

use comb_broker::state::is_on_disk;
use comb_storage::engine::{Machine as _, index_file};
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameKind, chain_after, frame_bytes};
use comb_storage::format::lost::repair_run;
use comb_storage::format::run::{RUN_HEADER_BYTES, RunForm, RunHeader, put_bare};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, DirectFile, Fs as _, FsFile as _, OpenMode, OsFs};
use comb_storage::log::files::UNFINISHED_SALVAGE;
use comb_storage::log::{Appender, Resume, Stamp, empty_body};
use comb_storage::types::{FileNumber, Seq};

use crate::backup::{save_state, write};
use crate::corruption::unreadable::Unreadable;
use crate::directory::Directory;
use crate::directory::partitions::Loading;
use crate::failure::Failure;

/// A frame is written when it has this many bytes of runs.
const FRAME_BYTES: usize = 1 << 20;

/// Records the lost messages in the state, and replaces the segments.
pub(crate) fn replace_lost(target: &Path, segments: &[FileNumber], lost: &Unreadable) -> Result<(), Failure> {
    let (fs, unfinished) = (OsFs::new(target)?, target.join(UNFINISHED_SALVAGE));
    fs.create_dir(&unfinished)?;
    fs.sync_dir(target)?;
    let mut directory = Loading::InPlace.during(|| Directory::open(target))?;
    if lost.ranges().any(|(partition, _)| is_on_disk(&directory.state, partition)) {
        // A partition with a mark stays in memory.
        directory = Loading::All.during(|| Directory::open(target))?;
    }
    comb_broker::state::mark_lost(&mut directory.state, lost.ranges());
    save_state(&mut directory)?;
    for segment in segments.iter().filter(|it| !directory.state.is_dropped(**it)) {
        rewrite(&directory, &fs, *segment)?;
    }
    std::fs::remove_dir(unfinished)?;
    Ok(fs.sync_dir(target)?)
}

fn rewrite(directory: &Directory, fs: &OsFs, segment: FileNumber) -> Result<(), Failure> {
    let (layout, log) = (&directory.layout, directory.log());
    let (path, temporary) =
        (layout.path(FileKind::Segment, segment), layout.spare_dir().join("salvaged.tmp"));
    let invalid = |error: &dyn ToString| Failure::file(&layout.index(segment), 0, error.to_string());
    let index = directory.files().index(segment).ok_or_else(|| invalid(&"the index cannot be read"))?;
    let mut rows = Vec::new();
    let listed = index.contents(&mut |row, ids| {
        let mut bare = Vec::new();
        ids.iter().filter(|_| row.bare).for_each(|(hash, id)| put_bare(*hash, *id, &mut bare));
        rows.push((row, bare));
    });
    listed.map_err(|error| invalid(&error))?;
    rows.sort_by_key(|(row, _)| row.position);
    let mut messages = directory.messages();
    let mut repaired = |(row, bare): &(_, Vec<u8>)| {
        let run = comb_storage::engine::extraction::header_of(row);
        Ok::<_, Failure>(match run.form {
            RunForm::Bare => [&run.encode()[..], bare].concat(),
            _ => {
                let stored = messages.readable_bytes(segment, row.position.into(), stored_bytes(&run))?;
                repair_run(log, &run, &stored).bytes
            }
        })
    };
    // The header states the sizes, and every frame depends on it, so they are measured first.
    let (mut total, mut largest) = (0, 0);
    for row in &rows {
        let bytes = repaired(row)?.len();
        (total, largest) = (total + bytes, largest.max(bytes));
    }
    // Each frame needs a seq of its own.
    let filled = FRAME_BYTES.max(total / directory.last_seq.0.max(1) as usize + 1);
    let old = *directory.files().walk(FileKind::Segment, segment)?.header();
    let max_frame_bytes = old.max_frame_bytes.max(frame_bytes(filled + largest));
    let needed = total + (total / filled + 5) * (BLOCK_BYTES + FRAME_HEADER_BYTES);
    let file_bytes = old.file_bytes.max(needed.next_multiple_of(BLOCK_BYTES) as u64 + max_frame_bytes);
    let header = FileHeader { file_bytes, max_frame_bytes, after_seq: Seq(0), ..old };
    let mut output = Output::create(fs.open(&temporary, OpenMode::Create)?, &header, directory)?;
    for row in &rows {
        output.append(&repaired(row)?, filled)?;
    }
    output.finish()?;
    fs.replace(&temporary, &path)?;
    index_file::rebuild(fs, layout, log, segment).map_err(|error| invalid(&error))
}

fn stored_bytes(run: &RunHeader) -> usize {
    RUN_HEADER_BYTES + run.bytes as usize
}

/// A segment that is being written.
struct Output {
    file: DirectFile,
    appender: Appender<DirectFile>,
    stamp: Stamp,
    body: AlignedBuf,
    runs: u32,
}

impl Output {
    fn create(file: DirectFile, header: &FileHeader, directory: &Directory) -> io::Result<Output> {
        write(&file, 0, &[&header.encode()])?;
        let chain = chain_after(&header.encode());
        let resume = Resume { position: BLOCK_BYTES as u64, chain, frames: 0, last_seq: Seq(0) };
        let stamp =
            Stamp { log: header.log, epoch: header.epoch, watermark: Seq(0), log_time: directory.log_time };
        Ok(Output {
            file,
            appender: Appender::new(header, Vec::new(), resume),
            stamp,
            body: empty_body(),
            runs: 0,
        })
    }

    fn append(&mut self, run: &[u8], filled: usize) -> io::Result<()> {
        self.body.extend_from_slice(run);
        self.runs += 1;
        if self.body.len() >= FRAME_HEADER_BYTES + filled { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        let (runs, body) = (std::mem::take(&mut self.runs), std::mem::replace(&mut self.body, empty_body()));
        if runs == 0 {
            return Ok(());
        }
        let seq = self.appender.last_seq().next();
        let frame = self.appender.frame(FrameKind::Commit, seq, runs, self.stamp, body);
        self.file.write_at(frame.position, &frame.data)
    }

    fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        write(&self.file, self.appender.file_bytes() - BLOCK_BYTES as u64, &[&[0; BLOCK_BYTES]])?;
        let seal = self.appender.seal(self.stamp);
        self.file.write_at(seal.position, &seal.data)?;
        self.file.sync_data()
    }
}
