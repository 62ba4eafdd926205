//! Changes consumer groups and their subscriptions.

use std::sync::Arc;

use super::{Error, Service};
use crate::broker::delivery::former_names::{FreeName, ListFormerNames};
use crate::broker::delivery::groups::GroupWork;
use crate::broker::delivery::rename::RenameGroup;
pub(crate) use crate::broker::delivery::rename::{RenameRejection, Renamed};
use crate::broker::delivery::subscriptions::TableUsage;
pub(crate) use crate::broker::delivery::subscriptions::admin::Selection;
use crate::broker::delivery::subscriptions::admin::{CountSubscriptions, DeleteSubscriptions};
pub(crate) use crate::broker::delivery::subscriptions::{DELETED_QUEUE_GROUPS_MAX, SUBSCRIPTIONS_MAX};
pub(crate) use crate::broker::delivery::unreadable::SeekOffset;
use crate::broker::protocol::GroupReply;
pub(crate) use crate::broker::protocol::{GroupChange, SeekTo};
use crate::broker::query::catalog::ListGroups;
pub(crate) use crate::format::attribute::former_name::FormerName;
use crate::sorted::SortedMap;
use crate::types::WallTime;

impl Service {
    pub(crate) async fn change_group(&self, change: GroupChange) -> Result<GroupReply, Error> {
        self.run(GroupWork::new(change)).await
    }

    /// Whether a name is new in a queue, but looks like the misspelling of one of its groups. Numbered groups do not count.
    pub(crate) async fn is_misspelled_group(&self, queue: &str, name: &str) -> Result<bool, Error> {
        let groups = self.run(ListGroups(queue.to_owned())).await?;
        let letters = |name: &str| name.replace(|it: char| it.is_ascii_digit(), "");
        let wanted = letters(name);
        let is_near = |other: String| {
            other != wanted
                && other.len().abs_diff(wanted.len()) <= 1
                && wanted.len() < 64
                && strsim::osa_distance(&other.to_lowercase(), &wanted.to_lowercase())
                    <= usize::from(other.len() > 4)
        };
        Ok(groups.iter().all(|(it, _)| **it != *name) && groups.iter().any(|(it, _)| is_near(letters(it))))
    }

    pub(crate) async fn seek_offset(&self, seek: SeekOffset) -> Result<GroupReply, Error> {
        let offset = seek.offset;
        self.run(seek).await?.map_err(|valid| {
            let (first, end) = valid.into_inner();
            Error::bad_request(format!(
                "offset is {offset}; it must be from {first} (the oldest retained message) to {end} (the end)"
            ))
        })
    }

    /// Renames a group in one queue, or in all.
    pub(crate) async fn rename_group(
        &self,
        group: &str,
        name: &str,
        queue: Option<String>,
    ) -> Result<Result<Renamed, RenameRejection>, Error> {
        self.run(RenameGroup::new(group.to_owned(), name.to_owned(), queue)).await
    }

    /// The reserved old names of renamed groups, and whether the list is truncated.
    pub(crate) async fn former_names(&self, group: Option<String>) -> Result<(Vec<FormerName>, bool), Error> {
        self.run(ListFormerNames(group)).await
    }

    /// Returns the number of reservations that ended.
    pub(crate) async fn free_group_name(&self, group: String, queue: Option<String>) -> Result<u64, Error> {
        self.run(FreeName { group, queue, freed: 0 }).await
    }

    /// The subscriptions of each group, and their last use.
    pub(crate) async fn count_subscriptions(
        &self,
        selection: Selection,
    ) -> Result<SortedMap<Arc<str>, (TableUsage, WallTime)>, Error> {
        self.run(CountSubscriptions::new(selection)).await
    }

    pub(crate) async fn delete_subscriptions(&self, selection: Selection) -> Result<u64, Error> {
        self.run(DeleteSubscriptions::new(selection)).await
    }
}
