//! Finds the blocks of a damaged range that a disk has written there as well as to their own place.
//!
//! Such a block can have valid headers of frames and runs, which would be taken for those of the damaged frame.

use std::collections::HashMap;
use std::io;

use comb_storage::format::frame::FRAME_HEADER_BYTES;
use comb_storage::format::run::{RUN_HEADER_BYTES, RunForm, RunHeader, Runs};
use comb_storage::io::{BLOCK_BYTES, FsFile as _, ReadAt as _};
use comb_storage::types::{FileNumber, Offset};

use crate::directory::files::Files;

/// Blocks with only payloads can be equal by chance, but a header occurs once.
fn has_header(block: &[u8]) -> bool {
    (0..block.len()).any(|at| block.get(at..).is_some_and(|rest| RunHeader::decode(rest).is_ok()))
}

/// The position of the first invalid header or entry in a frame.
fn valid_end(frame: &[u8]) -> usize {
    let mut end = FRAME_HEADER_BYTES;
    for run in Runs::new(frame.get(end..).unwrap_or_default()).map_while(Result::ok) {
        let RunHeader { form, base, .. } = run.header;
        let last = Offset(run.header.end().0 - 1);
        end += RUN_HEADER_BYTES;
        match run.header.messages(run.entries, base, last, |_, _| ()) {
            Err(damage) if form != RunForm::Bare => return end + damage.at as usize,
            _ => end += run.entries.len(),
        }
    }
    end
}

/// The positions in `range`, which starts at `start` in a segment, of the blocks that are also in another place of that segment
/// or of a neighbouring one. Of two equal blocks in the range, the first is in its place if the bytes before it lead into it.
pub(crate) fn stray_blocks(
    files: Files<'_>,
    (segment, start): (FileNumber, u64),
    range: &[u8],
) -> io::Result<Vec<usize>> {
    let (mut suspects, mut strays) = (HashMap::new(), Vec::new());
    for (at, block) in (0..).step_by(BLOCK_BYTES).zip(range.chunks(BLOCK_BYTES)).filter(|it| has_header(it.1))
    {
        if let Some(first) = suspects.insert(block, at) {
            strays.push(if first == 0 || valid_end(range) > first { at } else { first });
        }
    }
    for number in (segment.0 - 1..=segment.0 + 1).map(FileNumber).filter(|_| !suspects.is_empty()) {
        let Some(file) = files.local(number) else { continue };
        let is_outside = |at: &u64| number != segment || !(start..start + range.len() as u64).contains(at);
        for position in (0..file.bytes()?).step_by(BLOCK_BYTES).filter(is_outside) {
            strays.extend(suspects.get(&*file.read_at(position, BLOCK_BYTES)?));
        }
    }
    Ok(strays)
}
