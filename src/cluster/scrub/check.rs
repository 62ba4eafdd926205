//! Verifies the checksums of one file. Clients' batches are not decompressed, and payloads are not decrypted.

use comb_storage::engine::check_copy;
use comb_storage::format::checkpoint::Decoder;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::format::index::open_page;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, FsFile, ReadAt};
use comb_storage::log::walk::Walk;
use comb_storage::log::{Content, Resume, Sealed};
use comb_storage::types::{FileNumber, LogId, Seq};
use serde::{Deserialize, Serialize};

use super::files::{Kind, LiveFile};

const INDEX_READ_BYTES: u64 = 128 << 10;

/// Why a file is invalid or unreadable.
type Problem = Box<dyn std::error::Error>;

/// The end of the verified part of a file.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    byte: u64,
    chain: u64,
    seq: u64,
    records: u64,
}

/// Verifies a file from a position on, and reports each position from which a later check can resume.
pub(super) fn check(
    file: impl FsFile,
    log: LogId,
    live: &LiveFile,
    from: Position,
    mut advance: impl FnMut(Position),
) -> Result<(), Problem> {
    let number = FileNumber(live.id.number);
    if matches!(live.id.kind, Kind::Segment | Kind::Index) && comb_storage::log::read_stub(&file)?.is_some() {
        return Ok(());
    }
    match live.id.kind {
        Kind::Segment => frames(Walk::open(file, log, FileKind::Segment, number)?, live, from, advance),
        Kind::Cursor => frames(Walk::open(file, log, FileKind::Cursor, number)?, live, from, advance),
        Kind::Index => pages(&Sealed::open(file, log, number)?, from, advance),
        Kind::Checkpoint => {
            let read = |position, bytes| file.read_at(position, bytes).map_err(Problem::from);
            Decoder::new(read, file.bytes()?, log, Seq(number.0)).map(drop)
        }
        Kind::Table | Kind::TableCopy => {
            let bytes = live.table.as_ref().map_or(0, |table| table.file.bytes);
            Ok(check_copy(&file, number.0, bytes, from.byte, |byte| advance(Position { byte, ..from }))?)
        }
        // One invalid slot is normal during an update and after a crash.
        Kind::Superblock => {
            let slots = file.read_at(0, 2 * BLOCK_BYTES)?;
            let (first, second) = slots.split_at(BLOCK_BYTES);
            Ok(Superblock::pick(first, second).map(drop)?)
        }
    }
}

fn frames(
    mut walk: Walk<impl FsFile>,
    live: &LiveFile,
    mut at: Position,
    mut advance: impl FnMut(Position),
) -> Result<(), Problem> {
    if at.byte > 0 {
        walk.rewind(Resume { position: at.byte, chain: at.chain, frames: 0, last_seq: Seq(at.seq) });
    }
    let has_all_durable = |at: Position| match live.id.kind {
        Kind::Segment => !live.is_sealed && at.records >= live.runs,
        _ => at.seq >= live.watermark.0,
    };
    while !has_all_durable(at) {
        advance(at);
        let Some(frame) = walk.next_frame()? else {
            // A tail of zeros looks like a normal end, so the number of runs is compared too.
            if at.records < live.runs || !walk.ends_here()? {
                return Err(
                    format!("the frame at byte {} is corrupt or missing", walk.resume().position).into()
                );
            }
            break;
        };
        if frame.header.kind == FrameKind::Seal {
            break;
        }
        let Resume { position, chain, last_seq, .. } = walk.resume();
        at = Position {
            byte: position,
            chain,
            seq: last_seq.0,
            records: at.records + u64::from(frame.header.records),
        };
    }
    redundancy(walk.content())
}

fn redundancy(content: &Content<impl FsFile>) -> Result<(), Problem> {
    match content.check_redundancy()? {
        Some((byte, problem)) => Err(format!("{problem} at stored byte {byte}; no message is lost").into()),
        None => Ok(()),
    }
}

fn pages(
    index: &Sealed<impl FsFile>,
    from: Position,
    mut advance: impl FnMut(Position),
) -> Result<(), Problem> {
    let (block, end) = (BLOCK_BYTES as u64, index.content().bytes()?);
    let mut byte = from.byte.max(block);
    while byte < end {
        for page in
            index.content().read_at(byte, INDEX_READ_BYTES.min(end - byte) as usize)?.chunks(BLOCK_BYTES)
        {
            open_page(index.info(), u32::try_from(byte / block - 1)?, page)
                .map_err(|error| format!("the page at byte {byte} is corrupt: {error}"))?;
            byte += block;
        }
        advance(Position { byte, ..Position::default() });
    }
    redundancy(index.content())
}
