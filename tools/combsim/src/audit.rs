//! Whether anything that is durable, or was promised, rests on something that is not.
//!
//! A crash shows a missing barrier only where it falls between two writes; this looks at the barriers themselves, at
//! any moment: at what the tracker of the simulated disk knows of every byte and name.
//!
//! Must not: change the disk.

use std::collections::BTreeSet;
use std::path::Path;

use comb_storage::cursor::read_body;
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, body_hash, frame_bytes, mark};
use comb_storage::format::record::Record;
use comb_storage::format::run::Runs;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::BLOCK_BYTES;
use comb_storage::io::sim::SimDisk;
use comb_storage::log::files::Layout;
use comb_storage::types::{LogId, Seq};

/// Kinds of frames, runs and records, by the numbers that they have on disk or in the code.
pub type Kinds = BTreeSet<(&'static str, u8)>;

/// Looks at everything. `watermark`: the highest seq that the daemon has promised. What kinds of things are there.
///
/// # Errors
/// What is not durable, and who promises that it is.
pub fn audit(disk: &SimDisk, layout: &Layout, log: LogId, watermark: Seq) -> Result<Kinds, String> {
    let mut kinds = Kinds::new();
    let frames = frames(disk, log, &mut kinds);
    let mut promised = (watermark, "the daemon".to_owned());
    for frame in &frames {
        if frame.header.watermark > promised.0 && frame.durable.is_ok() {
            promised = (frame.header.watermark, format!("a frame of seq {}", frame.header.seq));
        }
    }
    let newest = frames.iter().map(|frame| frame.header.seq).max().unwrap_or(Seq(0));
    if newest < promised.0 {
        return Err(format!("{} vouches for seq {}, and frames end at seq {newest}", promised.1, promised.0));
    }
    // A copy stands in for a message frame until a frame says that the segment has it.
    let written =
        frames.iter().filter(|frame| !frame.is_commit_record).map(|frame| frame.header.watermark).max();
    let copies = frames.iter().filter(|frame| frame.has_copy && frame.durable.is_ok());
    let copies: BTreeSet<_> =
        copies.map(|frame| frame.header.seq).filter(|seq| Some(*seq) > written).collect();
    for frame in frames.iter().filter(|frame| frame.header.kind == FrameKind::Commit) {
        if frame.header.seq <= promised.0
            && !copies.contains(&frame.header.seq)
            && let Err(error) = &frame.durable
        {
            let (seq, who) = (frame.header.seq, &promised.1);
            return Err(format!("{who} vouches for seq {}, and of seq {seq}, {error}", promised.0));
        }
    }
    let block = BLOCK_BYTES as u64;
    let superblock = layout.superblock();
    let bytes = disk.contents(&superblock).unwrap_or_default();
    for slot in 0..2_u64 {
        let at = usize::try_from(slot * block).unwrap_or(usize::MAX);
        let Some(Ok(known)) = bytes.get(at..at + BLOCK_BYTES).map(Superblock::decode) else { continue };
        if disk.is_durable(&superblock, slot * block, block).is_err() {
            continue;
        }
        for seq in [known.checkpoint, known.previous_checkpoint].into_iter().filter(|seq| *seq > Seq(0)) {
            let path = layout.checkpoint(seq);
            // The older slot may name one that is gone.
            let Some(whole) = disk.contents(&path) else { continue };
            disk.is_durable(&path, 0, whole.len() as u64)
                .map_err(|error| format!("slot {slot} of the superblock names a checkpoint: {error}"))?;
        }
    }
    Ok(kinds)
}

struct Frame {
    header: FrameHeader,
    durable: Result<(), String>,
    is_commit_record: bool,
    has_copy: bool,
}

fn frames(disk: &SimDisk, log: LogId, kinds: &mut Kinds) -> Vec<Frame> {
    let mut frames = Vec::new();
    for path in disk.files() {
        let Some(bytes) = disk.contents(&path) else { continue };
        kinds.extend((bytes.starts_with(b"CbZs") && !is_aside(&path)).then_some(("compressed file", 6)));
        let Some(file) = bytes.get(..BLOCK_BYTES).and_then(|block| FileHeader::decode_any(block).ok()) else {
            continue;
        };
        if file.kind == FileKind::Checkpoint || file.log != log || is_aside(&path) {
            continue;
        }
        let mut position = BLOCK_BYTES;
        while let Some(block) = bytes.get(position..position + BLOCK_BYTES) {
            let header = FrameHeader::decode(block, file.number).ok();
            let Some(header) = header.filter(|header| header.mark == mark(log, file.number)) else {
                position += BLOCK_BYTES;
                continue;
            };
            let length = frame_bytes(header.body_bytes as usize);
            let durable = disk.is_durable(&path, position as u64, length);
            let body = bytes.get(position + FRAME_HEADER_BYTES..).unwrap_or_default();
            let body = body.get(..header.body_bytes as usize).unwrap_or_default();
            if body_hash(log, file.number, header.seq, body) == header.body_hash {
                note_kinds(file.kind, header.kind, body, kinds);
            }
            let is_commit_record = (file.kind, header.kind) == (FileKind::Cursor, FrameKind::Commit);
            let has_copy = is_commit_record && body.first() == Some(&2);
            frames.push(Frame { header, durable, is_commit_record, has_copy });
            position += usize::try_from(length).unwrap_or(usize::MAX);
        }
    }
    frames
}

fn note_kinds(file: FileKind, frame: FrameKind, body: &[u8], kinds: &mut Kinds) {
    kinds.insert(("frame", frame as u8));
    match (file, frame) {
        (FileKind::Cursor, FrameKind::Commit) => {
            let records = read_body(body).into_iter().flat_map(|(_, records)| records);
            kinds.extend(records.filter_map(|record| match record {
                Ok(Record::Delta(delta)) => Some(("record", delta.kind())),
                _ => None,
            }));
        }
        (FileKind::Segment, FrameKind::Commit) => {
            let runs = Runs::new(body).flatten().map(|run| run.header);
            kinds.extend(runs.flat_map(|run| {
                [("run", run.form as u8), ("packed run", u8::from(run.packing.is_packed()))]
            }));
        }
        _ => {}
    }
}

/// Files that are being prepared, or that are dead.
fn is_aside(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "tmp")
}
