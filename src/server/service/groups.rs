//! Changes consumer groups and their subscriptions.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use comb_broker::delivery::{
    CountSubscriptions, DeleteSubscriptions, FreeName, GroupWork, InvalidSeek, ListFormerNames, PreviewSeek,
    RenameGroup, SeekEffect, TableUsage,
};
pub(crate) use comb_broker::delivery::{
    DELETED_QUEUE_GROUPS_MAX, RenameRejection, Renamed, SUBSCRIPTIONS_MAX, Seek, SeekOffset, SeekPosition,
    Selection,
};
use comb_broker::protocol::GroupReply;
pub(crate) use comb_broker::protocol::{GroupChange, SeekTo};
use comb_broker::query::{FindGroup, FoundGroup};
pub(crate) use comb_storage::format::attribute::FormerName;
use comb_storage::types::{Offset, WallTime};

use super::ignored::{hint, warn};
use super::{Error, Service};

/// What a request has done to a group, if that may be intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupHint {
    /// It has created a group whose name resembles no other.
    Created,
    /// It names a group which its queue lacks, and whose name resembles no other.
    Missing,
    /// It has deleted a group with cursors.
    Deleted,
}

impl GroupHint {
    /// Tells the client about the group that its request names in `field`.
    pub(crate) fn note(self, field: &str) {
        let code = match self {
            GroupHint::Created => "group_created",
            GroupHint::Missing => "group_missing",
            GroupHint::Deleted => "group_deleted",
        };
        warn(code, format!("\"{field}\" {}", self.text()));
    }

    /// The text that follows the name of the field.
    fn text(self) -> &'static str {
        match self {
            GroupHint::Created => {
                "is new, so none of the queue's other groups has moved; if one of them was meant, seek it and delete the new one"
            }
            GroupHint::Missing => {
                "has no cursor there, so no worker is affected; if another group or queue was meant, repeat the request with its name"
            }
            GroupHint::Deleted => {
                "has lost its progress, so a worker that later pops under this or another name can repeat what it \
                 had finished, or skip its backlog; to change a name, use `combctl groups rename`"
            }
        }
    }
}

/// Whether `name` is probably a misspelling of one of `others`.
fn resembles<'a>(name: &str, mut others: impl Iterator<Item = &'a Arc<str>>) -> bool {
    // Numbered groups are not misspellings of each other.
    let letters = |name: &str| name.replace(|it: char| it.is_ascii_digit(), "");
    let wanted = letters(name);
    let is_near = |other: String| {
        other != wanted
            && other.len().abs_diff(wanted.len()) <= 1
            && wanted.len() < 64
            && strsim::osa_distance(&other.to_lowercase(), &wanted.to_lowercase())
                <= usize::from(other.len() > 4)
    };
    others.any(|it| is_near(letters(it)))
}

/// Warns that a request found nothing to change in the group `name`. It is a problem if it probably meant one of `others`.
pub(crate) fn warn_of_missed_group<'a>(name: &str, others: impl Iterator<Item = &'a Arc<str>>) {
    if resembles(name, others) {
        hint(
            "group",
            "has no cursor, but resembles another group, which is unchanged; if that one was meant, repeat the request with its name",
        );
    } else {
        GroupHint::Missing.note("group");
    }
}

/// Warns that a seek or a position has registered the group `name` beside `others`. `field` is where the request names it.
pub(crate) fn warn_of_new_group(field: &str, name: &str, others: &[Arc<str>]) {
    if resembles(name, others.iter()) {
        hint(
            field,
            "is new, but resembles another group of the queue, which has not moved; if that one was meant, seek it and delete the new one",
        );
    } else if !others.is_empty() {
        GroupHint::Created.note(field);
    }
}

fn offset_outside(offset: Offset, valid: &RangeInclusive<Offset>) -> Error {
    let (first, end) = (valid.start(), valid.end());
    Error::bad_request(format!(
        "offset is {offset}; it must be from {first} (the oldest retained message) to {end} (the end)"
    ))
}

impl Service {
    pub(crate) async fn change_group(&self, change: GroupChange) -> Result<GroupReply, Error> {
        self.change(GroupWork::new(change)).await
    }

    pub(crate) async fn find_group(&self, queue: &str, name: &str) -> Result<FoundGroup, Error> {
        self.run(FindGroup { queue: queue.to_owned(), name: name.to_owned() }).await
    }

    pub(crate) async fn seek_offset(&self, seek: SeekOffset) -> Result<GroupReply, Error> {
        let offset = seek.offset;
        self.change(seek).await?.map_err(|valid| offset_outside(offset, &valid))
    }

    pub(crate) async fn preview_seek(&self, seek: Seek) -> Result<SeekEffect, Error> {
        let offset = if let SeekPosition::Offset(offset) = seek.position { offset } else { Offset(0) };
        self.run(PreviewSeek::new(seek)).await?.map_err(|invalid| match invalid {
            InvalidSeek::NoQueue => Error::not_found("there is no such queue; see `combctl queues list`"),
            InvalidSeek::NoPartition => {
                Error::not_found("the queue has no partition of this name; see `combctl queues show`")
            }
            InvalidSeek::Offset(valid) => offset_outside(offset, &valid),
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
    ) -> Result<BTreeMap<Arc<str>, (TableUsage, WallTime)>, Error> {
        self.run(CountSubscriptions::new(selection)).await
    }

    pub(crate) async fn delete_subscriptions(&self, selection: Selection) -> Result<u64, Error> {
        self.run(DeleteSubscriptions::new(selection)).await
    }
}
