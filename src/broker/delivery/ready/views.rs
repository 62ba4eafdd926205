//! Indexes for pops by namespace or task that match many queues.
//!
//! A *view* belongs to one filter and one consumer group name. Its *members* are the groups of that name in the
//! matching queues. The view keeps the members sorted by the first entry of their ready lists, so the cost of a pop
//! depends on the number of partitions that it claims, and not on the number of queues.
//!
//! Views are derived from the state and are never stored. The first pop builds a view over several steps, and the view
//! is dropped with its last member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use comb_storage::types::{GroupId, LogTime, QueueId};
use smallvec::SmallVec;

use super::INLINE_PARTITIONS;
use super::deferred::{Freshness, spend};
use super::list::ReadyList;
use crate::delivery::Dispatcher;
use crate::delivery::autopilot::{GroupLoad, RateCounter, partitions_wanted};
use crate::delivery::claim::PopStop;
use crate::delivery::matching::Labels;
use crate::delivery::pop::PopGroups;
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::Pop;
use crate::staging::Staging;
use crate::state::{Group, Queue};

/// Units of work charged for adding a queue to a view, which may register a group and scan a few partitions.
const JOIN_UNITS: usize = 6;

/// Maximum number of members whose index lookups one pop requests.
const UNKNOWN_MEMBERS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ViewId(u64);

/// The summary of a member group's ready list that a view keeps: its first position and timer, and its totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ListHead {
    front: Option<u64>,
    timer: Option<LogTime>,
    has_unknown: bool,
    claimable: usize,
    holders: usize,
}

impl ListHead {
    fn with_list(self, list: &ReadyList) -> ListHead {
        ListHead {
            front: list.order().first().map(|(position, _)| *position),
            timer: list.first_timer().map(|(time, _)| time),
            has_unknown: !list.unknown().is_empty(),
            claimable: list.order().len(),
            ..self
        }
    }
}

#[derive(Debug)]
struct ViewMember {
    summary: ListHead,
    /// The views that contain this group. They can select its queue by namespace, by task or by both.
    views: SmallVec<[ViewId; 2]>,
}

#[derive(Debug, Default)]
struct DiscoveryView {
    key: (Labels, Arc<str>),
    /// While the view is being built, this holds the pop that started it and the last queue visited. That pop's start
    /// position applies to every queue, even if a later pop continues the work.
    building: Option<(Arc<Pop>, QueueId)>,
    /// Matching queues that were created or changed since the last pop.
    changed: BTreeSet<QueueId>,
    /// The member groups, each with its conflation flag, so that the conflating ones sort last.
    members: BTreeSet<(bool, GroupId)>,
    /// The member groups whose ready lists may be out of date because of deferred work.
    behind: BTreeSet<GroupId>,
    fronts: BTreeSet<(u64, GroupId)>,
    timers: BTreeSet<(LogTime, GroupId)>,
    unknown: BTreeSet<GroupId>,
    claimable: usize,
    holders: usize,
    delivered: RateCounter,
    last_pop: Option<LogTime>,
}

/// Replaces one optional element of a set with another.
pub(super) fn replace<T: Ord>(set: &mut BTreeSet<T>, old: Option<T>, new: Option<T>) {
    if old != new {
        if let Some(old) = old {
            set.remove(&old);
        }
        set.extend(new);
    }
}

impl DiscoveryView {
    fn update(&mut self, group: GroupId, old: ListHead, new: ListHead) {
        replace(&mut self.fronts, old.front.zip(Some(group)), new.front.zip(Some(group)));
        replace(&mut self.timers, old.timer.zip(Some(group)), new.timer.zip(Some(group)));
        replace(&mut self.unknown, old.has_unknown.then_some(group), new.has_unknown.then_some(group));
        self.claimable = self.claimable + new.claimable - old.claimable;
        self.holders = self.holders + new.holders - old.holders;
    }
}

/// All views of discovery pops, indexed by id, by filter and by member group.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryViews {
    by_id: BTreeMap<ViewId, DiscoveryView>,
    by_filter: BTreeMap<Labels, BTreeMap<Arc<str>, ViewId>>,
    members: BTreeMap<GroupId, ViewMember>,
    last_id: ViewId,
}

impl DiscoveryViews {
    fn id_of(&self, pop: &Pop) -> Option<ViewId> {
        self.by_filter.get(&Labels::of_pop(pop)?)?.get(pop.group.as_str()).copied()
    }

    /// The views that match a queue with these labels.
    fn matching(&self, labels: &Labels) -> Vec<ViewId> {
        let views = labels.filters().into_iter().flat_map(|filter| {
            self.by_filter.range(&filter..).take_while(move |(known, _)| known.equals_without_scope(&filter))
        });
        views.flat_map(|(_, by_group)| by_group.values()).copied().collect()
    }

    fn create(&mut self, filter: Labels, pop: &Pop) -> ViewId {
        self.last_id.0 += 1;
        let name: Arc<str> = pop.group.as_str().into();
        self.by_filter.entry(filter.clone()).or_default().insert(Arc::clone(&name), self.last_id);
        let building = Some((Arc::new(pop.clone()), QueueId(0)));
        self.by_id.insert(
            self.last_id,
            DiscoveryView { key: (filter, name), building, ..DiscoveryView::default() },
        );
        self.last_id
    }

    fn drop_if_empty(&mut self, id: ViewId) {
        if self.by_id.get(&id).is_some_and(|view| view.members.is_empty() && view.building.is_none())
            && let Some(DiscoveryView { key: (filter, name), .. }) = self.by_id.remove(&id)
            && let Some(views) = self.by_filter.get_mut(&filter)
        {
            views.remove(&name);
            if views.is_empty() {
                self.by_filter.remove(&filter);
            }
        }
    }

    fn join(&mut self, id: ViewId, group: &Group, list: Option<&ReadyList>) {
        let Some(view) = self.by_id.get_mut(&id) else { return };
        if view.members.insert((group.conflating, group.id)) {
            let summary = ListHead { holders: group.holders as usize, ..ListHead::default() };
            let summary = list.map_or(summary, |list| summary.with_list(list));
            let member =
                self.members.entry(group.id).or_insert(ViewMember { summary, views: SmallVec::new() });
            member.views.push(id);
            view.update(group.id, ListHead::default(), member.summary);
            view.behind.insert(group.id);
        }
    }

    /// Removes a group from all its views.
    pub(super) fn remove_member(&mut self, group: GroupId) {
        let Some(member) = self.members.remove(&group) else { return };
        for id in member.views {
            let Some(view) = self.by_id.get_mut(&id) else { continue };
            view.update(group, member.summary, ListHead::default());
            view.behind.remove(&group);
            view.members.remove(&(false, group));
            view.members.remove(&(true, group));
            self.drop_if_empty(id);
        }
    }

    fn update(&mut self, group: GroupId, change: impl FnOnce(ListHead) -> ListHead) {
        let Some(member) = self.members.get_mut(&group) else { return };
        let new = change(member.summary);
        let old = std::mem::replace(&mut member.summary, new);
        for id in &member.views {
            if let Some(view) = self.by_id.get_mut(id) {
                view.update(group, old, new);
            }
        }
    }

    pub(super) fn list_changed(&mut self, group: GroupId, list: &ReadyList) {
        self.update(group, |summary| summary.with_list(list));
    }

    pub(super) fn holders_changed(&mut self, group: GroupId, holders: impl FnOnce() -> usize) {
        self.update(group, |summary| ListHead { holders: holders(), ..summary });
    }

    /// Records that a group has deferred updates.
    pub(super) fn mark_behind(&mut self, group: GroupId) {
        for id in self.members.get(&group).into_iter().flat_map(|member| &member.views) {
            if let Some(view) = self.by_id.get_mut(id) {
                view.behind.insert(group);
            }
        }
    }

    /// Records that every group of a queue has deferred updates.
    pub(super) fn mark_queue_behind(&mut self, queue: &Queue) {
        for id in self.matching(&Labels::of_queue(queue)) {
            if let Some(group) = self.by_id.get(&id).and_then(|view| queue.groups.get(&view.key.1)) {
                self.mark_behind(*group);
            }
        }
    }

    /// Updates the views after a queue was created, changed or deleted. `former` holds the namespace and task that the
    /// queue no longer has.
    pub(super) fn queue_changed(&mut self, id: QueueId, former: Option<&Labels>, queue: Option<&Queue>) {
        for view in former.map(|labels| self.matching(labels)).unwrap_or_default() {
            let Some(view) = self.by_id.get_mut(&view) else { continue };
            view.changed.remove(&id);
            if let Some(group) = queue.and_then(|queue| queue.groups.get(&view.key.1)) {
                self.remove_member(*group);
            }
        }
        for view in queue.map(|queue| self.matching(&Labels::of_queue(queue))).unwrap_or_default() {
            if let Some(view) = self.by_id.get_mut(&view) {
                view.changed.insert(id);
            }
        }
    }

    /// Whether the view of a pop is partly built.
    pub(in crate::delivery) fn is_building(&self, pop: &Pop) -> bool {
        self.id_of(pop).and_then(|id| self.by_id.get(&id)).is_some_and(|view| view.building.is_some())
    }

    /// The totals over all member groups of the pop's view, if it has one.
    pub(crate) fn load(&self, pop: &Pop, now: LogTime) -> Option<GroupLoad> {
        let view = self.by_id.get(&self.id_of(pop)?)?;
        Some(GroupLoad {
            claimable: view.claimable,
            holders: view.holders,
            rate: view.delivered.per_second(now),
        })
    }

    /// The time of the last pop through any view that contains this consumer group.
    pub(in crate::delivery) fn last_pop(&self, group: GroupId) -> Option<LogTime> {
        self.members.get(&group)?.views.iter().filter_map(|id| self.by_id.get(id)?.last_pop).max()
    }

    /// Counts delivered messages towards the rate of the pop's view.
    pub(in crate::delivery) fn count_delivered(&mut self, pop: &Pop, messages: u32, now: LogTime) {
        if let Some(view) = self.id_of(pop).and_then(|id| self.by_id.get_mut(&id)) {
            view.delivered.add(u64::from(messages), now);
            view.last_pop = Some(now);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty() && self.by_filter.is_empty() && self.members.is_empty()
    }
}

impl Dispatcher {
    /// The filter of a pop, if it is served through a view.
    pub(in crate::delivery) fn view_filter(&self, pop: &Pop) -> Option<Labels> {
        let ready = &self.ready;
        Labels::of_pop(pop)
            .filter(|filter| ready.matching.is_wide(filter) || ready.views.id_of(pop).is_some())
    }

    /// Registers the pop's group in the matching queues and adds them to its view; returns whether that is complete.
    pub(in crate::delivery) fn build_view(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        filter: &Labels,
        pop: &Pop,
        units: &mut usize,
    ) -> Result<bool, PopStop> {
        let views = &mut self.ready.views;
        let id = views.id_of(pop).unwrap_or_else(|| views.create(filter.clone(), pop));
        while let Some(view) = self.ready.views.by_id.get_mut(&id) {
            let first_pop = view.building.as_ref().map(|(pop, _)| Arc::clone(pop));
            let unvisited = view
                .building
                .as_ref()
                .and_then(|(_, last)| self.ready.matching.candidate_after(filter, *last));
            if unvisited.is_none() {
                view.building = None;
            }
            let Some(queue) = unvisited.or(view.changed.first().copied()) else { break };
            if *units == 0 {
                return Ok(false);
            }
            let known = cx.state.queues().get(&queue).filter(|queue| filter.matches(queue));
            let scanned = known.map(|queue| queue.partitions.len().min(INLINE_PARTITIONS));
            *units = units.saturating_sub(scanned.map_or(1, |scanned| JOIN_UNITS + scanned));
            if scanned.is_some()
                && let Some(group) = self.register(cx, keeper, queue, first_pop.as_deref().unwrap_or(pop))?
                && let Some(group) = cx.state.groups().get(&group)
            {
                self.ready.views.join(id, group, self.ready.lists.get(&group.id));
            }
            if let Some(view) = self.ready.views.by_id.get_mut(&id) {
                view.changed.remove(&queue);
                if let Some((_, last)) = &mut view.building {
                    *last = queue;
                }
            }
        }
        self.ready.views.drop_if_empty(id);
        Ok(true)
    }

    /// Brings the lists of all members up to date, as far as `units` allow.
    pub(in crate::delivery) fn refresh_view(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        pop: &Pop,
        units: &mut usize,
    ) -> Freshness {
        let Some(id) = self.ready.views.id_of(pop) else { return Freshness::Current };
        while let Some(view) = self.ready.views.by_id.get_mut(&id) {
            let due = view.timers.first().filter(|(time, _)| *time <= cx.now).map(|(_, group)| *group);
            let Some(group) = due.or_else(|| view.behind.pop_first()) else { break };
            let freshness = match cx.state.groups().get(&group) {
                Some(known) if spend(units) => self.refresh(cx, keeper, known.queue, group, units),
                _ => Freshness::Behind,
            };
            if freshness != Freshness::Current {
                self.ready.views.mark_behind(group);
                return freshness;
            }
        }
        Freshness::Current
    }

    /// Selects the member groups that determine the response to a pop: those with the oldest claimable partitions, and
    /// those that wait for lookups. It adds one example of each kind of group (conflating, not conflating, with a
    /// contract), because the kinds affect the conflation status and whether auto-ack is allowed.
    pub(in crate::delivery) fn view_groups(&self, cx: &Staging<'_>, pop: &Pop) -> PopGroups {
        let views = &self.ready.views;
        let Some(view) = views.id_of(pop).and_then(|id| views.by_id.get(&id)) else {
            return PopGroups::new();
        };
        let oldest = view.fronts.iter().take(partitions_wanted(cx, pop)).map(|(_, group)| group);
        let unknown = view.unknown.iter().take(UNKNOWN_MEMBERS_MAX);
        let policies = view.members.first().into_iter().chain(view.members.last()).map(|(_, group)| group);
        let mut contracts = cx.state.ledger().contracts.keys();
        let contracted =
            pop.auto_ack.then(|| contracts.find(|group| view.members.contains(&(false, **group))));
        let selected = oldest.chain(unknown).chain(policies).chain(contracted.flatten());
        let mut groups: PopGroups =
            selected.filter_map(|group| Some((cx.state.groups().get(group)?.queue, *group))).collect();
        groups.sort();
        groups.dedup();
        groups
    }
}
