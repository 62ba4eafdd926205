//! Reads a small pop from the page cache on the calling thread, because a blocking thread costs more than the read.

use super::{Loaded, is_inflated, without_header};
use crate::broker::protocol::pop::{Piece, Source};
use crate::format::run::RUN_HEADER_BYTES;

const PIECES_MAX: usize = 2;
const RUN_BYTES_MAX: u32 = 64 << 10;

/// Returns `None` if the pieces are large or need a device read.
pub(super) fn load(pieces: &[Piece]) -> Option<Vec<Loaded>> {
    let is_small = |piece: &Piece| piece.run.bytes <= RUN_BYTES_MAX && !is_inflated(piece);
    if pieces.len() > PIECES_MAX || !pieces.iter().all(is_small) {
        return None;
    }
    let load = |piece: &Piece| match &piece.source {
        Source::Memory(bytes) => Some((piece.clone(), Ok(bytes.clone()))),
        Source::File { file, position, bytes } => {
            let run =
                file.try_read_at(position - RUN_HEADER_BYTES as u64, RUN_HEADER_BYTES + *bytes as usize)?;
            Some((piece.clone(), without_header(piece, run)))
        }
    };
    pieces.iter().map(load).collect()
}
