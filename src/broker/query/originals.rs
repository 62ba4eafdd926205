//! Locates the messages that duplicates repeat, so that the caller can compare their payloads.

use comb_storage::types::{Offset, PartitionId};

use crate::protocol::pop::Piece;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{Original, PushVerdict};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::rows::Row;

const DUPLICATES_PER_STEP: usize = 512;

/// Maximum timers with one identity that are returned for a duplicate.
const TWINS_MAX: usize = 4;

/// The originals that still exist, possibly among other messages.
#[derive(Default)]
pub struct Originals {
    pub pieces: Vec<(PartitionId, Piece)>,
    pub timers: Vec<Row>,
}

/// Finds the originals of these duplicates. Neighbours in the list that are in one run share a piece.
pub struct FindOriginals {
    duplicates: Vec<PushVerdict>,
    done: usize,
    found: Originals,
}

impl FindOriginals {
    pub fn new(duplicates: Vec<PushVerdict>) -> FindOriginals {
        FindOriginals { duplicates, done: 0, found: Originals::default() }
    }

    fn locate(&mut self, cx: &Staging<'_>, id: PartitionId, offset: Offset) -> Result<(), Wait> {
        let Some(partition) = cx.state.partition(id)?.filter(|it| (it.start..it.next).contains(&offset))
        else {
            return Ok(());
        };
        let run = cx.state.runs(partition, offset).next().transpose().map_err(|it| Wait::Index(vec![it]))?;
        let Some(run) = run.filter(|run| run.base <= offset) else { return Ok(()) };
        let is_neighbour = |(known, piece): &mut (PartitionId, Piece)| {
            *known == id && (run.base..run.end()).contains(&piece.first) && piece.last < run.end()
        };
        let neighbour = self.found.pieces.pop_if(is_neighbour);
        let (first, last) =
            neighbour.map_or((offset, offset), |(_, it)| (it.first.min(offset), it.last.max(offset)));
        self.found.pieces.push((id, cx.piece(id, &run, first, last)));
        Ok(())
    }
}

impl Task for FindOriginals {
    type Output = Originals;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Originals, Interrupt> {
        for _ in 0..DUPLICATES_PER_STEP {
            let Some(&PushVerdict { offset, original, .. }) = self.duplicates.get(self.done) else {
                return Ok(std::mem::take(&mut self.found));
            };
            match original {
                Original::Unknown => {}
                Original::Stored(partition) | Original::Contracted(partition) => {
                    self.locate(cx, partition, offset)?
                }
                Original::Timer(identity) => {
                    self.found.timers.extend(cx.state.timer_ids().get(identity).take(TWINS_MAX).cloned());
                }
            }
            self.done += 1;
        }
        Err(Wait::Yield.into())
    }
}
