//! Replaces unreadable message frames with the copies that small commits leave in the cursor files.
//!
//! A start uses a copy only for a frame that may not have been written yet. `salvage` uses every one.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use comb_broker::state::repeated_records;
use comb_storage::cursor::{read_body, read_copy};
use comb_storage::engine::{Layout, Redo, View};
use comb_storage::format::attribute::Parity;
use comb_storage::format::entry::find_entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, MessageRef, frame_bytes, mark,
};
use comb_storage::format::record::Record;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, ReadAt as _};
use comb_storage::log::walk::Found;
use comb_storage::types::{FileNumber, Seq};

use crate::directory::files::Files;

/// No cursor frame has a larger copy.
const COPY_BYTES_MAX: u64 = 32 << 10;

/// No record ends in more zeros.
const TRAILING_ZEROS_MAX: usize = 64;

/// Calls `each` with every valid frame of the cursor files, also after damage.
fn each_frame(files: Files<'_>, each: &mut dyn FnMut(&Found)) -> io::Result<()> {
    for number in files.numbers(FileKind::Cursor)? {
        let scan = match files.scan(FileKind::Cursor, number) {
            // A running daemon has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            scan => scan?,
        };
        let Some(mut scan) = scan else { continue };
        while let Some(found) = scan.next()? {
            each(&found);
        }
    }
    Ok(())
}

/// Calls `each` with every valid commit of the cursor files.
pub(crate) fn each_commit(files: Files<'_>, mut each: impl FnMut(&Found)) -> io::Result<()> {
    each_frame(files, &mut |found| {
        if found.header.kind == FrameKind::Commit {
            each(found);
        }
    })
}

/// The last commit that is known to have been durable as a whole, so that damage to it is not a torn write.
pub(crate) fn last_durable(view: &View, layout: &Layout, block: &Superblock) -> io::Result<Seq> {
    let mut last = block.clean_seq;
    each_frame(Files::new(view, layout, block.log), &mut |found| last = last.max(found.header.watermark))?;
    Ok(last)
}

/// Adds the message frames to a view that a crash left only in the cursor files, for commands that read it without recovery.
pub(crate) fn redo(view: &View, layout: &Layout, block: &Superblock) -> io::Result<()> {
    let mut redo = Redo::new(block);
    each_frame(Files::new(view, layout, block.log), &mut |found| redo.note(found))?;
    match redo.write(view, layout) {
        // The caller reports missing files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// The newest segment in which a readable commit has stored messages.
pub(crate) fn last_segment(files: Files<'_>) -> io::Result<Option<FileNumber>> {
    let mut last = None;
    each_commit(files, |found| {
        last = last.max(read_body(&found.body).ok().and_then(|(reference, _)| Some(reference?.segment)));
    })?;
    Ok(last)
}

/// The copies of the frames that local segments lack, padded to whole blocks, by file and position.
pub(crate) fn patches(files: Files<'_>) -> io::Result<HashMap<PathBuf, Vec<(u64, Bytes)>>> {
    let (mut messages, mut patches) = (files.messages(), HashMap::<_, Vec<_>>::new());
    let mut is_local = HashMap::new();
    let mut add = |(segment, position): Place, copy: &[u8]| {
        let mut frame = copy.to_vec();
        frame.resize(copy.len().next_multiple_of(BLOCK_BYTES), 0);
        patches
            .entry(files.layout.path(FileKind::Segment, segment))
            .or_default()
            .push((position, frame.into()));
    };
    each_commit(files, |found| {
        let Some((at, copy)) = read_copy(&found.body) else { return };

        if *is_local.entry(at.segment).or_insert_with(|| files.local(at.segment).is_some())
            && !matches!(messages.frame_of(found.header.seq, &at), Ok(Some(_)))
        {
            add((at.segment, at.position), copy);
        }
    })?;
    for (at, copy) in damaged_copies(files)? {
        add(at, &copy);
    }
    Ok(patches)
}

/// The records of the damaged commit before `next`, if its parity can repair them.
pub(crate) fn repaired_records(
    files: Files<'_>,
    next: &Found,
    parity: &Parity,
) -> io::Result<Option<Vec<u8>>> {
    if let Some(records) = parity.copy() {
        return Ok(Some(records.to_vec()));
    }
    // The last damaged stretch before `next`, which can end the previous file.
    let (mut frame, numbers) = (Bytes::new(), FileNumber(next.header.file.0 - 1)..=next.header.file);
    for number in files.numbers(FileKind::Cursor)?.into_iter().filter(|it| numbers.contains(it)) {
        let Some(mut scan) = files.scan(FileKind::Cursor, number)? else { continue };
        while scan.next()?.is_some_and(|found| found.header.seq < next.header.seq) {}
        if let Some((from, to)) = scan.damaged.pop().filter(|(from, to)| from < to) {
            frame = files.open(FileKind::Cursor, number)?.read_at(from, (to - from) as usize)?;
        }
    }
    if frame.is_empty() {
        return Ok(None);
    }
    let (first, blocks) = (FRAME_HEADER_BYTES + MessageRef::BYTES, frame.len().div_ceil(BLOCK_BYTES) + 1);
    let copy_bytes = frame.get(FRAME_HEADER_BYTES..).and_then(read_copy).map_or(0, |(_, copy)| copy.len());
    // If the first block is the damaged one, the size of a copy before the records is unknown. Their end shows it: they are
    // followed by the frame's own repetition, or by its padding.
    let padding = frame.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let may_start = |start: &usize| {
        let end = start + parity.bytes();
        let next = frame.get(end..).and_then(|mut rest| Record::decode(&mut rest).ok());
        (padding..padding + TRAILING_ZEROS_MAX).contains(&end)
            || next.is_some_and(|it| repeated_records(&it).is_some())
    };
    let mut starts = (first..first + COPY_BYTES_MAX as usize).filter(may_start);
    let repaired = parity.repair(&frame, first + copy_bytes, 0..blocks);
    Ok(repaired.or_else(|| starts.find_map(|start| parity.repair(&frame, start, 0..1))))
}

/// A segment, and a position in it.
type Place = (FileNumber, u64);

/// The copies in damaged cursor frames whose message frames were never written. The checksums of their messages show what is intact.
///
/// If the reference of such a frame is damaged too, its copy belongs after the previous message frame.
fn damaged_copies(files: Files<'_>) -> io::Result<Vec<(Place, Bytes)>> {
    // Each damaged stretch with the end of the messages before it, and the start of those after it.
    let (mut stretches, mut end) = (Vec::<(Bytes, Option<Place>, Option<Place>)>::new(), None);
    for number in files.numbers(FileKind::Cursor)? {
        let Ok(Some(mut scan)) = files.scan(FileKind::Cursor, number) else { continue };
        loop {
            let found = scan.next()?;
            for (from, to) in scan.damaged.drain(..).filter(|(from, to)| from < to) {
                let size = (to - from).min(COPY_BYTES_MAX) as usize;
                stretches.push((
                    files.open(FileKind::Cursor, number)?.read_at(from, size)?,
                    end.take(),
                    None,
                ));
            }
            let Some(found) = found else { break };
            if let (FrameKind::Commit, Ok((Some(at), _))) = (found.header.kind, read_body(&found.body)) {
                stretches.last_mut().map(|(.., next)| next.get_or_insert((at.segment, at.position)));
                end = Some((at.segment, at.position + frame_bytes(at.body_bytes as usize)));
            }
        }
    }
    // `Err` if the segment is not a local file. `None` if no frame starts there.
    let kind_at = |(segment, position): Place| {
        let header = files.local(segment).ok_or(())?.read_at(position, FRAME_HEADER_BYTES).map_err(drop)?;
        let header =
            FrameHeader::decode(&header, segment).ok().filter(|it| it.mark == mark(files.log, segment));
        Ok::<_, ()>(header.map(|it| it.kind))
    };
    let locate = |(bytes, previous, next): (Bytes, Option<Place>, Option<Place>)| {
        let body = bytes.slice(FRAME_HEADER_BYTES.min(bytes.len())..);
        let is_own = |(at, copy): &(MessageRef, &[u8])| {
            FrameHeader::decode(copy, at.segment).is_ok_and(|it| it.body_hash == at.body_hash)
        };
        let (place, size) = match read_copy(&body).filter(is_own) {
            Some((at, copy)) => ((at.segment, at.position), copy.len() as u64),
            None => {
                let mut place = previous.filter(|previous| next.is_none_or(|next| previous.0 == next.0))?;
                while kind_at(place) == Ok(Some(FrameKind::Noop)) {
                    place.1 += BLOCK_BYTES as u64;
                }
                // The records after the copy can have timers, which must not pass for messages.
                let copy =
                    body.get(MessageRef::BYTES..).filter(|it| find_entry(it, files.log, true).is_some())?;
                let size = find_entry(copy, files.log, false).unwrap_or(copy.len()) as u64;
                (place, next.map_or(Some(size), |next| Some(size.min(next.1.checked_sub(place.1)?)))?)
            }
        };
        let fits =
            previous.is_none_or(|it| it <= place) && next.is_none_or(|it| (place.0, place.1 + size) <= it);
        let copy = body.get(MessageRef::BYTES..)?;
        let copy = body.slice_ref(copy.get(..size as usize).unwrap_or(copy));
        (fits && size > 0 && kind_at(place) == Ok(None)).then_some((place, copy))
    };
    Ok(stretches.into_iter().filter_map(locate).collect())
}
