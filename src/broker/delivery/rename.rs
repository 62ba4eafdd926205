//! Renames a consumer group.
//!
//! The group keeps its id, so its cursors, dead letters, review queue, contract and operations need no change. Records
//! that refer to the group by name are rewritten in the same commit as the group, one queue at a time. After a crash,
//! repeating the request renames the remaining queues. The old name is reserved in the commit that gives it up, so no
//! consumer can register it in between.

use std::collections::BTreeMap;

use comb_storage::format::attribute::{Audience, ContractVersion, FormerName, Key, LostInterval, Owner};
use comb_storage::format::delta::Delta;
use comb_storage::format::subscription::{Subscription, group_hash};
use comb_storage::types::{Offset, QueueId, WallTime, name_bytes};

use super::controls::change::{rename_bytes, rename_controls};
use super::former_names::reserve;
use super::groups::def;
use super::subscriptions::{move_subscription, resubscribe};
use crate::evidence::catalog;
use crate::evidence::stage::ledger_room;
use crate::protocol::BrokerError;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::{Group, State};

/// Maximum number of queues that one step searches for the group.
const SEARCHED_PER_STEP: usize = 4096;

/// Maximum number of queues or subscriptions in which one step renames the group.
const RENAMED_PER_STEP: usize = 64;

/// Renames a consumer group in one queue, or in all queues that the caller may see.
pub struct RenameGroup {
    from: String,
    to: String,
    queue: Option<String>,
    /// Positions in the queue table below this remain to be searched.
    unsearched: usize,
    /// The queues that remain to be renamed.
    queues: Vec<QueueId>,
    /// The subscriptions that remain to be moved, once all queues are done.
    subscriptions: Option<Vec<Subscription>>,
    renamed: Renamed,
}

/// The numbers of queues, contracts and subscriptions in which the group was renamed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Renamed {
    pub queues: u64,
    pub contracts: u64,
    pub subscriptions: u64,
}

/// Why a group was not renamed in a queue.
#[derive(Debug, PartialEq, Eq)]
pub enum RenameRejection {
    /// The queue has a group with the new name.
    NameTaken { queue: String },
    /// The `Audience` records of the messages that were replayed only to this group do not fit in one commit.
    TooManyReplays { queue: String },
}

/// The key and end of each range of messages that was replayed to one group, by queue.
type Replays = BTreeMap<QueueId, Vec<(Key, Offset)>>;

fn replays_to(state: &State, group: &str) -> Replays {
    let mut replays = Replays::new();
    for (key, audience) in
        state.attributes().range::<Audience>(..).filter(|(_, audience)| audience.group == group)
    {
        if let Owner::Partition(id) = key.owner
            && let Some(partition) = state.loaded(id)
        {
            replays.entry(partition.queue).or_default().push((key, audience.end));
        }
    }
    replays
}

impl Task for RenameGroup {
    type Output = Result<Renamed, RenameRejection>;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        if self.unsearched > 0 {
            for queue in self.search(cx) {
                match self.group_in(cx, queue)? {
                    Ok(group) => self.queues.extend(group.map(|group| group.queue)),
                    Err(rejection) => return Ok(Err(rejection)),
                }
            }
            return Err(Wait::Yield.into());
        }
        let replays = if self.queues.is_empty() { Replays::new() } else { replays_to(cx.state, &self.from) };
        for _ in 0..RENAMED_PER_STEP {
            if let Some(&queue) = self.queues.last() {
                let replays = replays.get(&queue).map_or(&[][..], Vec::as_slice);
                if let Err(rejection) = self.rename_in(cx, queue, replays)? {
                    return Ok(Err(rejection));
                }
                self.queues.pop();
            } else if !self.move_next_subscription(cx)? {
                // If the group returns to one of its former names, the reservation of that name is removed only now,
                // when the group has the name in every queue.
                if self.moves_subscriptions(cx)
                    && cx.state.renamed_to(FormerName::ALL_QUEUES, &self.from) == Some(&self.to)
                    && self.check_new_name(cx.state, FormerName::ALL_QUEUES).is_ok()
                {
                    cx.room(DELTA_BYTES)?;
                    cx.remove_attribute::<FormerName>(FormerName::key(FormerName::ALL_QUEUES, &self.to));
                }
                return Ok(Ok(self.renamed));
            }
        }
        Err(Wait::Yield.into())
    }
}

impl RenameGroup {
    pub fn new(from: String, to: String, queue: Option<String>) -> RenameGroup {
        let (queues, subscriptions, renamed) = Default::default();
        RenameGroup { from, to, queue, unsearched: usize::MAX, queues, subscriptions, renamed }
    }

    /// Returns the next slice of queues to search for the group.
    fn search(&mut self, cx: &Staging<'_>) -> Vec<QueueId> {
        if let Some(queue) = &self.queue {
            self.unsearched = 0;
            return Vec::from_iter(cx.state.queue_named(queue).map(|queue| queue.id));
        }
        // Walking from the end visits every queue at least once, even if the table changes (see `state::Table`).
        let end = self.unsearched.min(cx.state.queues().len());
        self.unsearched = end.saturating_sub(SEARCHED_PER_STEP);
        let slice = (self.unsearched..end).rev().filter_map(|position| cx.state.queues().get_index(position));
        slice.filter(|(_, queue)| cx.sees(&queue.name)).map(|(id, _)| *id).collect()
    }

    /// The group, if it is registered in this queue and may be renamed there.
    fn group_in(
        &self,
        cx: &Staging<'_>,
        queue: QueueId,
    ) -> Result<Result<Option<Group>, RenameRejection>, BrokerError> {
        let Some(queue) = cx.state.queues().get(&queue) else { return Ok(Ok(None)) };
        let Some(group) = queue.groups.get(self.from.as_str()) else { return Ok(Ok(None)) };
        cx.settings.check_name_bytes(name_bytes(&queue.name, "", &self.to))?;
        cx.recheck_contract_owner(*group)?;
        // If only some shards had renamed the group, workers with the new name would repeat effects that were performed
        // under the old name.
        if cx.state.ledger().contract(*group).is_some() {
            cx.check_owner(|parts| parts.pinned(&queue.name, "renaming a group with a contract"))?;
        }
        if queue.groups.contains_key(self.to.as_str()) {
            return Ok(Err(RenameRejection::NameTaken { queue: queue.name.to_string() }));
        }
        self.check_new_name(cx.state, &queue.name)?;
        Ok(Ok(cx.state.groups().get(group).cloned()))
    }

    /// Rejects the new name if it is reserved, unless it is a former name of this same group.
    fn check_new_name(&self, state: &State, queue: &str) -> Result<(), BrokerError> {
        let is_its_own = state.later_names(queue, &self.to).any(|name| name == self.from);
        if is_its_own { Ok(()) } else { state.check_group_name(queue, &self.to) }
    }

    fn rename_in(
        &mut self,
        cx: &mut Staging<'_>,
        queue: QueueId,
        replays: &[(Key, Offset)],
    ) -> Result<Result<(), RenameRejection>, Interrupt> {
        let group = match self.group_in(cx, queue)? {
            Ok(Some(group)) => group,
            other => return Ok(other.map(drop)),
        };
        // When a group is reset, its dead letters stay with a retired group of the same name, which is renamed too.
        let retired = cx
            .state
            .groups()
            .retired()
            .values()
            .filter(|known| known.queue == queue && known.name == group.name);
        let retired: Vec<Group> = retired.cloned().collect();
        let version = cx
            .state
            .versions(queue, WallTime(0), WallTime(u64::MAX))
            .rfind(|known| known.def.group == group.id)
            .cloned();
        let name = cx.state.queues().get(&queue).map(|queue| queue.name.to_string()).unwrap_or_default();
        let records = (8 + retired.len() + replays.len()) as u64;
        let bytes = records * (DELTA_BYTES + self.from.len().max(self.to.len()) as u64)
            + name.len() as u64
            + rename_bytes(cx.state, queue, &self.from, &self.to)
            + version.as_ref().map_or(0, |version| catalog::stored_bytes(cx, &version.def.contract));
        if !replays.is_empty() && matches!(cx.journal.fits(0, bytes), Fit::TooLarge { .. }) {
            return Ok(Err(RenameRejection::TooManyReplays { queue: name }));
        }
        ledger_room(cx, bytes)?;
        let reserved_in = if self.moves_subscriptions(cx) { FormerName::ALL_QUEUES } else { &name };
        reserve(cx, reserved_in, &self.from, &self.to)?;
        cx.remove_attribute::<FormerName>(FormerName::key(&name, &self.to));
        for (old, is_retired) in retired.iter().map(|old| (old, true)).chain([(&group, false)]) {
            let new = Group { name: self.to.as_str().into(), ..old.clone() };
            cx.stage(&Delta::Group(def(&new, new.id, new.start, is_retired, new.created)));
        }
        for &(key, end) in replays {
            cx.set_attribute(key, Audience { end, group: self.to.as_str().into() });
        }
        rename_controls(cx, queue, &self.from, &self.to);
        let lost = LostInterval::key(queue, &self.from);
        if let Some(since) = cx.state.attributes().get::<LostInterval>(lost).map(|lost| lost.0) {
            cx.remove_attribute::<LostInterval>(lost);
            cx.set_attribute(LostInterval::key(queue, &self.to), LostInterval(since));
        }
        if let Some(version) = version {
            // The origin of the operation ids is stored under both names, so that a later contract keeps the same ids.
            let (origin, now) = (cx.state.id_origin(&version), cx.stamp());
            cx.set_attribute(ContractVersion::key(queue, version.def.changed), origin);
            catalog::store(cx, &version.def, now);
        }
        if !self.moves_subscriptions(cx) {
            resubscribe(cx, &self.from, queue);
        }
        self.renamed.queues += 1;
        self.renamed.contracts += u64::from(cx.state.ledger().contract(group.id).is_some());
        Ok(Ok(()))
    }

    /// Subscriptions belong to no queue, so they move only if the group is renamed everywhere.
    fn moves_subscriptions(&self, cx: &Staging<'_>) -> bool {
        self.queue.is_none() && cx.scope().is_none()
    }

    /// Moves one subscription to the new group name. Returns `false` if none is left to move.
    fn move_next_subscription(&mut self, cx: &mut Staging<'_>) -> Result<bool, Interrupt> {
        if !self.moves_subscriptions(cx) {
            return Ok(false);
        }
        let old = group_hash(cx.state.log(), &self.from);
        let left = self.subscriptions.get_or_insert_with(|| cx.state.subscriptions_of(old).collect());
        let Some(&subscription) = left.last() else { return Ok(false) };
        cx.room(4 * DELTA_BYTES + (self.from.len() + 2 * self.to.len()) as u64)?;
        self.check_new_name(cx.state, FormerName::ALL_QUEUES)?;
        reserve(cx, FormerName::ALL_QUEUES, &self.from, &self.to)?;
        move_subscription(cx, subscription, &self.to);
        self.subscriptions.as_mut().map(Vec::pop);
        self.renamed.subscriptions += 1;
        Ok(true)
    }
}
