//! Replaces unreadable message frames with the copies that small commits leave in the cursor files.
//!
//! A start uses a copy only for a frame that may not have been written yet. `salvage` uses every one.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use comb::cursor::read_body;
use comb::engine::Layout;
use comb::format::file_header::FileKind;
use comb::format::frame::FrameKind;
use comb::format::superblock::Superblock;
use comb::io::{BLOCK_BYTES, Fs as _, OpenMode};
use comb::log::walk::{Found, Walk};
use comb::types::{FileNumber, LogId, Seq};
use comb::unstable::{Redo, frame_copy};

use crate::messages::Messages;
use crate::scan::Scan;
use crate::view::View;

/// Calls `each` with every valid frame of the cursor files, also after damage.
fn each_frame(view: &View, layout: &Layout, log: LogId, each: &mut dyn FnMut(&Found)) -> io::Result<()> {
    for number in layout.numbers(view, FileKind::Cursor)?.0 {
        let file = match view.open(&layout.path(FileKind::Cursor, number), OpenMode::Read) {
            // A running daemon has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        let Ok(mut scan) = Walk::open(file, log, FileKind::Cursor, number).map(Scan::new) else { continue };
        while let Some(found) = scan.next()? {
            each(&found);
        }
    }
    Ok(())
}

/// Calls `each` with every valid commit of the cursor files.
pub(crate) fn each_commit(
    view: &View,
    layout: &Layout,
    log: LogId,
    mut each: impl FnMut(&Found),
) -> io::Result<()> {
    each_frame(view, layout, log, &mut |found| {
        if found.header.kind == FrameKind::Commit {
            each(found);
        }
    })
}

/// The last commit that is known to have been durable as a whole, so that damage to it is not a torn write.
pub(crate) fn last_durable(view: &View, layout: &Layout, block: &Superblock) -> io::Result<Seq> {
    let mut last = block.clean_seq;
    each_frame(view, layout, block.log, &mut |found| last = last.max(found.header.watermark))?;
    Ok(last)
}

/// Adds the message frames to a view that a crash left only in the cursor files, for commands that read it without recovery.
pub(crate) fn redo(view: &View, layout: &Layout, block: &Superblock) -> io::Result<()> {
    let mut redo = Redo::new(block);
    each_frame(view, layout, block.log, &mut |found| redo.note(found))?;
    match redo.write(view, layout) {
        // The caller reports missing files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// The newest segment in which a readable commit has stored messages.
pub(crate) fn last_segment(view: &View, layout: &Layout, log: LogId) -> io::Result<Option<FileNumber>> {
    let mut last = None;
    each_commit(view, layout, log, |found| {
        last = last.max(read_body(&found.body).ok().and_then(|(reference, _)| Some(reference?.segment)));
    })?;
    Ok(last)
}

/// The copies of the frames that local segments lack, padded to whole blocks, by file and position.
pub(crate) fn patches(
    view: &View,
    layout: &Layout,
    log: LogId,
) -> io::Result<HashMap<PathBuf, Vec<(u64, Bytes)>>> {
    let (mut messages, mut patches) = (Messages::new(layout, view, log), HashMap::<_, Vec<_>>::new());
    let mut is_local = HashMap::new();
    each_commit(view, layout, log, |found| {
        let Some((at, copy)) = frame_copy(&found.body) else { return };
        let path = messages.path(at.segment);
        let check = || view.open(&path, OpenMode::Read).is_ok_and(|file| file.stub().is_none());
        if *is_local.entry(at.segment).or_insert_with(check)
            && !matches!(messages.frame_of(found.header.seq, &at), Ok(Some(_)))
        {
            let mut frame = copy.to_vec();
            frame.resize(copy.len().next_multiple_of(BLOCK_BYTES), 0);
            patches.entry(path).or_default().push((at.position, frame.into()));
        }
    })?;
    Ok(patches)
}
