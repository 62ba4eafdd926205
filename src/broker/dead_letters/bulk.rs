//! The tasks of a replay: select dead letters, locate their payloads, and move them in order.
//!
//! Payloads are read and re-encoded between the last two tasks, outside the storage thread.

use std::collections::VecDeque;

use super::{DeadLetterRow, LetterFilter, Replay, Replayed, Walk};
use crate::broker::command::{BrokerError, Reply};
use crate::broker::core::{Block, Core, Step};
use crate::broker::handle::Handle;
use crate::broker::journal::Journal;
use crate::broker::policy::backlog::BacklogFull;
use crate::broker::state::LetterKey;
use crate::broker::task::{Interrupt, Task};

/// Maximum dead letters, and approximate maximum payload bytes, that are moved at a time.
const BATCH_LETTERS: usize = 128;
const BATCH_BYTES: u64 = 1 << 20;

/// Which consumer groups receive a replayed message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplayScope {
    /// All groups of the queue.
    #[default]
    Queue,
    /// Only the group that dead-lettered it.
    Group,
}

/// Finds the oldest dead letters that match a filter, and counts all matches.
pub(crate) struct SelectLetters {
    walk: Walk,
    limit: usize,
    oldest: VecDeque<LetterKey>,
    matched: u64,
}

impl SelectLetters {
    pub(crate) fn new(filter: LetterFilter, limit: usize) -> SelectLetters {
        SelectLetters { walk: Walk::new(filter), limit, oldest: VecDeque::new(), matched: 0 }
    }
}

impl Task for SelectLetters {
    type Output = (VecDeque<LetterKey>, u64);
    const READ_ONLY: bool = true;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        for key in core.walk_letters(&mut self.walk)? {
            self.matched += 1;
            self.oldest.push_front(key);
        }
        self.oldest.truncate(self.limit);
        if self.walk.is_over() {
            Ok((std::mem::take(&mut self.oldest), self.matched))
        } else {
            Err(Block::Yield.into())
        }
    }
}

/// Describes the next batch of selected dead letters, and returns the keys that are left. Letters that are gone are skipped.
#[derive(Default)]
pub(crate) struct LocateLetters {
    keys: VecDeque<LetterKey>,
    rows: Vec<DeadLetterRow>,
    bytes: u64,
}

impl LocateLetters {
    pub(crate) fn new(keys: VecDeque<LetterKey>) -> LocateLetters {
        LocateLetters { keys, ..LocateLetters::default() }
    }
}

impl Task for LocateLetters {
    type Output = (Vec<DeadLetterRow>, VecDeque<LetterKey>);
    const READ_ONLY: bool = true;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        for _ in self.rows.len()..BATCH_LETTERS {
            let Some(key) = self.keys.front().filter(|_| self.bytes < BATCH_BYTES) else { break };
            if let Some(row) = core.letter_row(*key)? {
                self.bytes += row.copy.run.read_bytes();
                self.rows.push(row);
            }
            self.keys.pop_front();
        }
        let LocateLetters { keys, rows, .. } = std::mem::take(self);
        Ok((rows, keys))
    }
}

/// Why a dead letter was not moved.
#[derive(Debug)]
pub(crate) enum ReplayError {
    Broker(BrokerError),
    Backlog(BacklogFull),
}

/// Moves dead letters in order. Each move is atomic, and the first error ends the task.
pub(crate) struct ReplayLetters {
    replays: Vec<Replay>,
    scope: ReplayScope,
    results: Vec<Result<Replayed, ReplayError>>,
}

impl ReplayLetters {
    pub(crate) fn new(replays: Vec<Replay>, scope: ReplayScope) -> ReplayLetters {
        ReplayLetters { replays, scope, results: Vec::new() }
    }
}

impl Task for ReplayLetters {
    type Output = Vec<Result<Replayed, ReplayError>>;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        while self.results.last().is_none_or(Result::is_ok)
            && let Some(replay) = self.replays.get(self.results.len())
        {
            let step = core.replay(replay, self.scope);
            self.results.push(match (core.backlog_rejection(&step), step) {
                (Some(full), _) => Err(ReplayError::Backlog(full)),
                (None, Step::Done(Reply::Replay(replayed))) => Ok(replayed),
                (None, Step::Done(Reply::Failed(error))) if !self.results.is_empty() => {
                    Err(ReplayError::Broker(error))
                }
                (None, step) => return Err(step.into()),
            });
        }
        Ok(std::mem::take(&mut self.results))
    }
}

impl Handle {
    /// Like [`Handle::replay`], with a scope.
    ///
    /// # Errors
    /// See [`Handle::replay`]. A full backlog is reported as `BrokerError::Overloaded`.
    pub async fn replay_to(&self, replay: Replay, scope: ReplayScope) -> Result<Replayed, BrokerError> {
        self.replay_checked(replay, scope).await?.map_err(|error| match error {
            ReplayError::Broker(error) => error,
            ReplayError::Backlog(_) => BrokerError::Overloaded { retry_seconds: 1 },
        })
    }

    pub(crate) async fn replay_checked(
        &self,
        replay: Replay,
        scope: ReplayScope,
    ) -> Result<Result<Replayed, ReplayError>, BrokerError> {
        if scope == ReplayScope::Queue && !self.has_backlog_limits() {
            return self.replay(replay).await.map(Ok);
        }
        Ok(self.run(ReplayLetters::new(vec![replay], scope)).await?.pop().expect("one result per replay"))
    }
}
