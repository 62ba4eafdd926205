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
use comb::io::{BLOCK_BYTES, Fs as _, OpenMode};
use comb::log::walk::{Found, Walk};
use comb::types::{FileNumber, LogId};
use comb::unstable::frame_copy;

use crate::messages::Messages;
use crate::scan::Scan;
use crate::view::View;

/// Calls `each` with every valid commit of the cursor files, also after damage.
pub(crate) fn each_commit(
    view: &View,
    layout: &Layout,
    log: LogId,
    mut each: impl FnMut(&Found),
) -> io::Result<()> {
    for number in layout.numbers(view, FileKind::Cursor)?.0 {
        let file = view.open(&layout.path(FileKind::Cursor, number), OpenMode::Read)?;
        let Ok(mut scan) = Walk::open(file, log, FileKind::Cursor, number).map(Scan::new) else { continue };
        while let Some(found) = scan.next()? {
            if found.header.kind == FrameKind::Commit {
                each(&found);
            }
        }
    }
    Ok(())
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
