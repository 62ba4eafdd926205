//! Lists, counts and removes dead letters. `replay` moves them back to a queue.

use std::collections::VecDeque;

use super::{Error, Service};
pub(crate) use crate::broker::query::dead_letters::LetterFilter;
use crate::broker::query::dead_letters::by_error::{CountByError, ErrorCounts};
use crate::broker::query::dead_letters::list::{DeadLetterPage, ListWork};
pub(crate) use crate::broker::query::dead_letters::list::{DeadLetterQuery, DeadLetterRow};
pub(crate) use crate::broker::queue::dead_letters::bulk::SelectLetters;
use crate::broker::queue::dead_letters::removal::RemovalWork;
use crate::broker::state::LetterKey;

impl Service {
    pub(crate) async fn dead_letters(&self, query: DeadLetterQuery) -> Result<DeadLetterPage, Error> {
        self.run(ListWork::new(query)).await
    }

    pub(crate) async fn count_by_error(&self, filter: LetterFilter) -> Result<ErrorCounts, Error> {
        self.run(CountByError::new(filter)).await
    }

    /// The keys of the first matching dead letters, and the number of all matches.
    pub(crate) async fn select_letters(
        &self,
        select: SelectLetters,
    ) -> Result<(VecDeque<LetterKey>, u64), Error> {
        self.run(select).await
    }

    pub(crate) async fn remove_letters(&self, filter: LetterFilter) -> Result<u64, Error> {
        self.run(RemovalWork::new(filter)).await
    }
}
