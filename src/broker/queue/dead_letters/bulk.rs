//! The tasks of a replay that follow `select`: locate the payloads of dead letters, and move them in order.
//!
//! Payloads are read and re-encoded between the two tasks, outside the storage thread.

use std::collections::VecDeque;

use super::removal::{Replay, Replayed, replay_letter};
use crate::evidence::EvidenceKeeper;
use crate::protocol::BrokerError;
use crate::protocol::step::Interrupt;
use crate::query::dead_letters::list::{DeadLetterRow, letter_row};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::letters::LetterKey;

/// Maximum dead letters, and approximate maximum payload bytes, that are moved at a time.
const BATCH_LETTERS: usize = 128;

const BATCH_BYTES: u64 = 1 << 20;

/// Which consumer groups receive a replayed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayScope {
    /// All groups of the queue.
    Queue,
    /// Only the group that dead-lettered it.
    Group,
    /// The same while that group exists. Otherwise the replay is rejected, unless no other group is left to repeat it.
    ExistingGroup,
}

/// Describes the next batch of selected dead letters, and returns the keys that are left. Dead letters that no
/// longer exist are skipped. Long reasons are not read from disk, so a row may have only the start of its reason.
#[derive(Default)]
pub struct LocateLetters {
    keys: VecDeque<LetterKey>,
    rows: Vec<DeadLetterRow>,
    bytes: u64,
}

impl LocateLetters {
    pub fn new(keys: VecDeque<LetterKey>) -> LocateLetters {
        LocateLetters { keys, ..LocateLetters::default() }
    }
}

impl Task for LocateLetters {
    type Output = (Vec<DeadLetterRow>, VecDeque<LetterKey>);
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        for _ in self.rows.len()..BATCH_LETTERS {
            let Some(key) = self.keys.front().filter(|_| self.bytes < BATCH_BYTES) else { break };
            cx.state.need_letter(key)?;
            if let Some(row) = letter_row(cx, *key)? {
                self.bytes += row.copy.run.read_bytes();
                self.rows.push(row);
            }
            self.keys.pop_front();
        }
        let LocateLetters { keys, rows, .. } = std::mem::take(self);
        Ok((rows, keys))
    }
}

/// Replays dead letters in order. Each replay is atomic, and the first error ends the task.
pub struct ReplayLetters {
    pub replays: Vec<Replay>,
    pub(crate) scope: ReplayScope,
    results: Vec<Result<Replayed, BrokerError>>,
}

impl ReplayLetters {
    pub fn new(replays: Vec<Replay>, scope: ReplayScope) -> ReplayLetters {
        ReplayLetters { replays, scope, results: Vec::new() }
    }
}

impl Task for ReplayLetters {
    type Output = Vec<Result<Replayed, BrokerError>>;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (keeper, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        if self.results.is_empty() {
            // Load the dead letters and their destinations for the whole batch, instead of waiting for each in turn.
            cx.state.need_letter_ids(self.replays.iter().map(|replay| replay.letter))?;
            cx.state.need_named(
                self.replays.iter().map(|replay| (&*replay.group.queue, &*replay.group.partition)),
            )?;
        }
        while self.results.last().is_none_or(Result::is_ok)
            && let Some(replay) = self.replays.get_mut(self.results.len())
        {
            let result = replay_letter(cx, keeper, retention, replay, self.scope);
            self.results.push(match result {
                Ok(replayed) => Ok(replayed),
                Err(Interrupt::Failed(error)) if !self.results.is_empty() => Err(error),
                Err(interrupt) => return Err(interrupt),
            });
        }
        Ok(std::mem::take(&mut self.results))
    }
}
