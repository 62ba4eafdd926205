//! Reads that take no lease: browsing, fetching by offset, dead-letter lists and counts.

pub(crate) mod browse;
pub(crate) mod catalog;
pub(crate) mod dead_letters;
mod disk_use;
pub(crate) mod evidence_bytes;
pub(crate) mod links;
pub(crate) mod originals;
pub(crate) mod reads;
pub(crate) mod scoped_traces;
pub(crate) mod segments;
pub(crate) mod survey;
pub(crate) mod survey_slice;
mod tasks;

#[cfg(test)]
mod tests;

pub use self::browse::message::{Message, MessageWork};
pub use self::browse::removed_letters::{RemovedLetter, RemovedLetters, Suspect};
pub use self::browse::search::{Position, SearchStage, Stage};
pub use self::browse::standing::{Reader, Standing, Status};
pub use self::browse::{BrowseQuery, BrowseWork, MessagePage, Mode, Slice, end_of_minute};
pub use self::catalog::{Catalog, FindGroup, FoundGroup, ListCatalog, ListGroups};
pub use self::dead_letters::LetterFilter;
pub use self::dead_letters::by_error::{CountByError, ErrorCounts};
pub use self::dead_letters::list::{DeadLetterPage, DeadLetterRow, ListWork};
pub use self::evidence_bytes::MeasureEvidence;
pub use self::links::{Describe, Located, WithTransactionId};
pub use self::originals::{FindOriginals, Originals};
pub use self::reads::changed::{
    Changed, ChangedEntry, ChangedPartition, ChangedQuery, ChangedQueue, ChangedWork,
};
pub use self::reads::fetch::{Fetch, FetchEntry, FetchWork, Fetched};
pub use self::reads::times::{TimeFound, TimeQuery, TimesWork};
pub use self::reads::{Bounds, ReadFault};
pub use self::scoped_traces::SeesPartition;
pub use self::segments::{FindSegment, LiveSegment};
pub use self::survey::{Counts, GroupRow, PairRow, QueueRow, Survey, SurveyQuery, TakeSurvey};
pub use self::survey_slice::SurveySlice;
