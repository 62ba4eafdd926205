//! Stand-ins for lost file headers and indexes, with which recovery and the count of losses can read a corrupt directory.
//!
//! The index of a corrupt segment cannot be rebuilt from it. It is made in two passes instead: first from the readable runs
//! alone, and then with a placeholder for each message that the recovered state expects there. Reading a placeholder
//! reports corruption, so from then on the segment is like any corrupt one whose index has survived.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use comb_broker::config::Config;
use comb_broker::runtime::{broker_settings, replay_unchecked};
use comb_broker::state::expected_messages;
use comb_storage::engine::{Horizon, Layout, View, substitute_for};
use comb_storage::format::checkpoint::CheckpointInfo;
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::FrameKind;
use comb_storage::format::index::SpanRow;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{
    BLOCK_BYTES, DirectFile, Fs as _, FsFile as _, OpenMode, OsFs, ReadAt as _, create_data_dir,
};
use comb_storage::log::walk::{REPLACED_HEADER, Walk};
use comb_storage::log::{Content, Sealed};
use comb_storage::types::{Epoch, FileNumber, LogId, Seq};

use crate::backup::second_checkpoint;
use crate::corruption::frame_repair::FrameRepair;
use crate::directory::files::Files;
use crate::directory::frame_copies::{last_segment, patches};
use crate::directory::history::dropped_segments;
use crate::directory::scan::headed;
use crate::directory::{checkpoint_info, freeze};
use crate::failure::{Failure, failure};

/// Returns the files that need a header, and a horizon with those headers, repaired frames and the indexes that were made.
pub(crate) fn mend(layout: &Layout, block: &Superblock) -> Result<(Vec<Mended>, Horizon), Failure> {
    let (mended, plain) = mend_files(layout, block)?;
    let repair = FrameRepair::new(Files::new(&View::new(plain.clone()), layout, block.log))?;
    Ok((mended, mend_indexes(layout, block, repair.applied_to(plain))?))
}

/// The first half of `mend`: the headers, and the frames that have a copy.
pub(crate) fn mend_files(layout: &Layout, block: &Superblock) -> Result<(Vec<Mended>, Horizon), Failure> {
    let segments = sealed_segments(layout, block);
    let horizon = |files: &[Mended]| Horizon {
        made_up: files.iter().map(|file| (file.path.clone(), file.header)).collect(),
        ..second_checkpoint::horizon(layout, block)
    };
    let first = newest_checkpoint(layout, block).map_or(1, |(info, _)| info.cursor_file);
    let cursors = files(layout, block, FileKind::Cursor, &[], Some(FileNumber(first)))?;
    let last = last_segment(Files::new(&View::new(horizon(&cursors)), layout, block.log))?;
    let mut mended = files(layout, block, FileKind::Segment, &segments, last)?;
    mended.extend(cursors);
    let mut plain = horizon(&mended);
    plain.patches = patches(Files::new(&View::new(plain.clone()), layout, block.log))?;
    Ok((mended, plain))
}

/// The second half of `mend`: the indexes.
pub(crate) fn mend_indexes(layout: &Layout, block: &Superblock, plain: Horizon) -> Result<Horizon, Failure> {
    let (view, mut segments) = (View::new(plain.clone()), sealed_segments(layout, block));
    segments.retain(|segment| needs_index(&view, layout, block.log, *segment));
    let paths: Vec<_> = segments.iter().map(|segment| (*segment, layout.index(*segment))).collect();
    Ok(with_indexes(layout, block, &plain, &paths)?.unwrap_or(plain))
}

/// Like the horizon of `mend`, but recovery can also pass corruption in those parts of the checkpoint's own segment and
/// cursor file that the checkpoint covers.
pub(crate) fn mend_covered(
    layout: &Layout,
    block: &Superblock,
    known: &Horizon,
) -> Result<Option<Horizon>, Failure> {
    let Some((info, _)) = newest_checkpoint(layout, block) else { return Ok(None) };
    let (view, mut covered, cursors) =
        (View::new(known.clone()), known.clone(), FileNumber(info.cursor_file));
    if let Ok(file) =
        Content::open(&OsFs::buffered(), &layout.path(FileKind::Cursor, cursors), OpenMode::Read)
    {
        covered.held.insert(substitute_for(layout, FileKind::Cursor, cursors), Arc::new(file));
    }
    let Ok(mut walk) = Files::new(&view, layout, block.log).walk(FileKind::Segment, info.segment) else {
        return Ok(None);
    };
    while walk.resume().position < info.segment_position && walk.next_frame()?.is_some() {}
    if walk.resume().position >= info.segment_position {
        return Ok(Some(covered));
    }
    // The other indexes are made again, because their placeholders need a state too.
    let is_made = |segment: &FileNumber| {
        known.held.contains_key(&layout.index(*segment)) || needs_index(&view, layout, block.log, *segment)
    };
    let sealed = sealed_segments(layout, block).into_iter().filter(is_made);
    let mut paths: Vec<_> = sealed.map(|segment| (segment, layout.index(segment))).collect();
    paths.push((info.segment, substitute_for(layout, FileKind::Segment, info.segment)));
    with_indexes(layout, block, &covered, &paths)
}

/// Adds an index for each of these ascending segments, at its path. `None` if no state can be recovered with them.
fn with_indexes(
    layout: &Layout,
    block: &Superblock,
    plain: &Horizon,
    paths: &[(FileNumber, PathBuf)],
) -> Result<Option<Horizon>, Failure> {
    if paths.is_empty() {
        return Ok(None);
    }
    let (view, mut indexed) = (View::new(plain.clone()), plain.clone());
    let files = Files::new(&view, layout, block.log);
    for (segment, path) in paths {
        indexed.held.insert(path.clone(), make_index(files, *segment, (&[], 0))?);
    }
    let readable = View::new(indexed.clone());
    freeze(&readable, layout, block)?;
    // The caller's own recovery reports the cause.
    let Ok(state) = replay_unchecked(&readable, layout, &broker_settings(&Config::defaults()).engine) else {
        return Ok(None);
    };
    let expected = expected_messages(&state, &paths.iter().map(|(segment, _)| *segment).collect::<Vec<_>>());
    drop((state, readable));
    for ((segment, (spans, total)), (_, path)) in expected.into_iter().zip(paths) {
        indexed.held.insert(path.clone(), make_index(files, segment, (&spans, total))?);
    }
    Ok(Some(indexed))
}

/// The newest valid checkpoint, and the segments that it records as deleted.
fn newest_checkpoint(
    layout: &Layout,
    block: &Superblock,
) -> Option<(CheckpointInfo, Vec<RangeInclusive<u64>>)> {
    let (view, kept) =
        (View::new(second_checkpoint::horizon(layout, block)), [block.checkpoint, block.previous_checkpoint]);
    kept.into_iter().find_map(|seq| dropped_segments(&view, layout, block.log, seq).ok())
}

/// The segments that the newest valid checkpoint covers in full and still needs.
fn sealed_segments(layout: &Layout, block: &Superblock) -> Vec<FileNumber> {
    let Some((info, dropped)) = newest_checkpoint(layout, block) else { return Vec::new() };
    (1..info.segment.0)
        .filter(|number| !dropped.iter().any(|it| it.contains(number)))
        .map(FileNumber)
        .collect()
}

/// Whether a local segment has no valid index, and its frames do not reach a seal.
fn needs_index(view: &View, layout: &Layout, log: LogId, segment: FileNumber) -> bool {
    let index = view.open(&layout.index(segment), OpenMode::Read);
    if index.is_ok_and(|file| {
        file.stub().is_some() || Sealed::open(file, log, segment).and_then(|index| index.verify()).is_ok()
    }) {
        return false;
    }
    Files::new(view, layout, log).local_walk(segment).is_some_and(|mut walk| {
        !std::iter::from_fn(|| walk.next_frame().ok()?).any(|found| found.header.kind == FrameKind::Seal)
    })
}

/// Writes an index to a temporary file, which has no name afterwards.
fn make_index(
    files @ Files { log, .. }: Files<'_>,
    segment: FileNumber,
    expected: (&[SpanRow], u64),
) -> Result<Arc<Content<DirectFile>>, Failure> {
    let frames = headed(files, segment)?;
    let (fs, root) =
        (OsFs::buffered(), std::env::temp_dir().join(format!("combctl-{}", uuid::Uuid::new_v4())));
    let work = Layout::new(&root);
    let index = create_data_dir(&root)
        .and_then(|()| work.create(&fs))
        .and_then(|()| comb_storage::engine::index_file::gather(&fs, &work, (log, segment), frames, expected))
        .and_then(|()| Content::open(&fs, &work.index(segment), OpenMode::Read));
    let _ = std::fs::remove_dir_all(&root);
    index.map(Arc::new).map_err(|error| {
        failure!(
            "cannot make an index for segment {segment}: {error}; check the disk, and that TMPDIR is writable and has space"
        )
    })
}

/// A segment or cursor file that is missing or too short, or whose header is damaged.
pub(crate) struct Mended {
    pub(crate) path: PathBuf,
    /// The header that it is read with.
    pub(crate) header: FileHeader,
    /// From this byte to that one it has nothing to read.
    pub(crate) lost: (u64, u64),
    pub(crate) why: String,
}

/// Finds such files of one kind, and headers for them. Frames are looked for behind them as behind any damage.
/// The `sealed` segments must exist, and `named` is the newest file that a commit or the checkpoint refers to.
fn files(
    layout: &Layout,
    block: &Superblock,
    kind: FileKind,
    sealed: &[FileNumber],
    named: Option<FileNumber>,
) -> Result<Vec<Mended>, Failure> {
    let disk = OsFs::buffered();
    let numbers = layout.numbers(&disk, kind)?.0;
    let (mut template, mut broken, mut mended) = (None, Vec::new(), Vec::new());
    for number in numbers.iter().copied() {
        let path = layout.path(kind, number);
        let file = Content::open(&disk, &path, OpenMode::Read)?;
        let bytes = file.bytes()?;
        let own = file.read_at(0, BLOCK_BYTES).ok();
        let own = own.and_then(|bytes| FileHeader::decode(&bytes, kind, number).ok());
        match Walk::open(file, block.log, kind, number) {
            Ok(walk) => template = Some(*walk.header()),
            Err(error) => {
                broken.push((number, own.filter(|own| own.log == block.log), bytes, error.to_string()))
            }
        }
    }
    let oldest = numbers.first().copied().into_iter().chain(named).min();
    let mut wanted = needed(layout, block, kind, oldest, named.max(template.map(|header| header.number)));
    if kind == FileKind::Segment {
        // An index goes with its segment, so one that is alone misses it.
        wanted.extend(layout.indexes(&disk)?);
        wanted.extend(sealed.iter().copied());
    }
    // The copies in the cursor files need a segment, even if none is left.
    let engine = broker_settings(&Config::defaults()).engine;
    let template = template.or(named.map(|number| engine.header(kind, block.log, number, Epoch(1), Seq(0))));
    let missing = wanted.into_iter().filter(|number| numbers.binary_search(number).is_err());
    broken.extend(missing.map(|number| (number, None, 0, "the file is missing".to_owned())));
    for (number, own, bytes, why) in broken {
        let replacement = template.map(|header| FileHeader { after_seq: REPLACED_HEADER, ..header });
        let Some(header) = own.or(replacement) else { continue };
        let header = FileHeader { number, ..header };
        let lost = match bytes < header.file_bytes {
            true => (bytes, header.file_bytes),
            false => (0, BLOCK_BYTES as u64),
        };
        mended.push(Mended { path: layout.path(kind, number), header, lost, why });
    }
    Ok(mended)
}

/// Files that must be there, up to the last one that is known: a daemon removes only what is in front of its checkpoints.
fn needed(
    layout: &Layout,
    block: &Superblock,
    kind: FileKind,
    oldest: Option<FileNumber>,
    last: Option<FileNumber>,
) -> BTreeSet<FileNumber> {
    let view = View::new(second_checkpoint::horizon(layout, block));
    let info = |seq| checkpoint_info(&view, layout, block.log, seq).ok();
    let mut whole = [block.checkpoint, block.previous_checkpoint].into_iter().filter_map(info);
    let first = match kind {
        FileKind::Cursor => whole.next().map(|info| FileNumber(info.cursor_file)),
        FileKind::Segment | FileKind::Checkpoint => whole.next_back().map(|info| info.segment),
    };
    let first = first.or(oldest.filter(|_| block.checkpoint == Seq(0)));
    let Some((first, last)) = first.zip(last) else { return BTreeSet::new() };
    (first.0..=last.max(first).0).map(FileNumber).collect()
}
