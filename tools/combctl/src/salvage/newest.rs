//! Finds the newest state that has no damage before it.

use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, OpenMode, OsFs, ReadAt as _};
use comb_storage::log::Content;
use comb_storage::types::{Epoch, Seq};

use crate::directory::{Directory, checkpoint_info, last_in_a_row};
use crate::failure::Failure;

/// Has a superblock name the newest checkpoints that are whole. An older copy of it, or its older slot, names those before, and
/// what they need is gone. A checkpoint is whole only once all that it knows of is durable, so it counts, named or not.
pub(super) fn name_newest(layout: &Layout, block: &mut Superblock) {
    let disk = OsFs::buffered();
    let mut checkpoints = layout.numbers(&disk, FileKind::Checkpoint).unwrap_or_default().0;
    checkpoints.retain(|number| checkpoint_info(&disk, layout, block.log, Seq(number.0)).is_ok());
    let mut newest = checkpoints.into_iter().rev().map(|number| Seq(number.0));
    if let Some(checkpoint) = newest.next().filter(|newest| *newest > block.checkpoint) {
        (block.checkpoint, block.previous_checkpoint) = (checkpoint, newest.next().unwrap_or_default());
    }
}

/// A superblock as the headers of files let it be. It names no checkpoint.
pub(super) fn make_up(layout: &Layout) -> Result<Superblock, Failure> {
    let disk = OsFs::buffered();
    let mut found: Option<FileHeader> = None;
    for kind in [FileKind::Cursor, FileKind::Segment, FileKind::Checkpoint] {
        // A copy may lack an empty directory.
        for number in layout.numbers(&disk, kind).unwrap_or_default().0 {
            let file = Content::open(&disk, &layout.path(kind, number), OpenMode::Read)?;
            let header =
                file.read_at(0, BLOCK_BYTES).ok().and_then(|block| FileHeader::decode_any(&block).ok());
            let epoch = found.map_or(Epoch(0), |found| found.epoch);
            found = found.or(header).map(|known| FileHeader {
                epoch: epoch.max(header.map_or(Epoch(0), |it| it.epoch)),
                ..known
            });
        }
    }
    let found = found.ok_or_else(|| Failure::NoDirectory(layout.root().to_owned()))?;
    Ok(Superblock {
        generation: 1,
        log: found.log,
        epoch: found.epoch,
        checkpoint: Seq(0),
        previous_checkpoint: Seq(0),
        clean_seq: Seq(0),
    })
}

/// The state at the newest moment that has nothing damaged in front of it, or why there is none.
///
/// # Errors
/// The files cannot be read.
pub(super) fn newest(
    layout: &Layout,
    block: &Superblock,
    known: &Horizon,
) -> Result<Result<Directory, String>, Failure> {
    // With a horizon, even if nothing is behind it, this superblock is the one that is seen.
    let (mut damaged, mut why) = match Directory::recover(layout.clone(), *block, None, Some(known.clone())) {
        Ok(directory) => return Ok(Ok(directory)),
        Err(Failure::Refused { seq, why, .. }) => (seq, why),
        Err(other) => return Err(other),
    };
    let is_whole = |seq: &Seq| checkpoint_info(&View::new(known.clone()), layout, block.log, *seq).is_ok();
    // The older checkpoint stands in where the newest one needs what is gone; in front of the only one, nothing was removed yet.
    let older = Superblock { checkpoint: block.previous_checkpoint, previous_checkpoint: Seq(0), ..*block };
    for block in [*block, older] {
        let named = [block.checkpoint, block.previous_checkpoint].into_iter().find(is_whole);
        let (checkpoint, previous_checkpoint) = (named.unwrap_or_default(), Seq(0));
        let in_a_row = last_in_a_row(layout, &Superblock { checkpoint, previous_checkpoint, ..block }, known);
        let mut seq = match damaged.take() {
            // Recovery notices a missing commit only at the next one that is there.
            Some(damaged) => damaged.0.saturating_sub(1).min(in_a_row.map_or(u64::MAX, |seq| seq.0)),
            None => in_a_row?.0,
        };
        while seq > 0 {
            match Directory::at(layout.clone(), block, None, Seq(seq), known) {
                Ok(directory) => return Ok(Ok(directory)),
                Err(Failure::Refused { seq: damaged, why: text, .. }) => {
                    why = text;
                    let Some(damaged) = damaged.filter(|damaged| damaged.0 <= seq) else { break };
                    seq = damaged.0.saturating_sub(1);
                }
                Err(Failure::Io(error)) => return Err(Failure::Io(error)),
                Err(_) => break,
            }
        }
    }
    Ok(Err(why))
}
