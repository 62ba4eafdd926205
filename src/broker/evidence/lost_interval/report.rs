//! Shows the lookup period, and counts the work that is held.

use std::sync::Arc;

use comb_storage::format::attribute::{LostInterval, PeriodPhase};
use comb_storage::types::{GroupId, OperationId, WallTime};

use super::count::UndeliveredCount;
use super::period::{self, LossCause};
use super::provider_keys::{has_changed_key, has_new_contract};
use super::waiting::lost_since;
use crate::evidence::keeper::{EvidenceKeeper, MESSAGES_PER_TURN};
use crate::operation::decisions::digest;
use crate::operation::held::is_held;
use crate::protocol::evidence::ContractQuery;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;

/// A lookup period that has not ended.
pub struct PeriodView {
    pub cause: LossCause,
    pub may_be_move: bool,
    /// See `period::fresh`.
    pub is_fresh: bool,
    pub since: WallTime,
    pub first_since: WallTime,
    pub began: WallTime,
    pub ends: WallTime,
}

/// A group that has not been released, or that has held work.
pub struct HeldGroup {
    pub id: GroupId,
    pub queue: Arc<str>,
    pub group: Arc<str>,
    pub since: WallTime,
    pub operations: u64,
    /// The sum of the ids of those operations. Ids are hashes, so it identifies the set.
    id_sum: u128,
    pub undelivered: u64,
    /// The group of which it may be the successor; see `provider_keys`.
    pub predecessor: Option<Arc<str>>,
    pub has_changed_key: bool,
    pub has_new_contract: bool,
}

impl HeldGroup {
    /// An opaque value that changes with what a release would cover.
    pub fn revision(&self) -> String {
        let numbers = [self.since.0, self.undelivered].map(u64::to_le_bytes);
        format!("{:016x}", digest(&[numbers.as_flattened(), &self.id_sum.to_le_bytes()]))
    }
}

#[derive(Default)]
pub struct LossReport {
    pub period: Option<PeriodView>,
    /// An operator has ended the period before its time.
    pub was_ended: bool,
    /// Ordered by id.
    pub groups: Vec<HeldGroup>,
}

/// Reports on the matching groups that the caller may see.
pub struct ShowLoss {
    query: Option<ContractQuery>,
    /// The last indeterminate operation that was examined. `None` if operations are not counted.
    counted: Option<(WallTime, OperationId)>,
    /// The counts of the first groups of the report, which have no result yet.
    counts: Vec<UndeliveredCount>,
    report: LossReport,
}

impl ShowLoss {
    pub fn new(query: ContractQuery, counts_operations: bool) -> ShowLoss {
        let counted = counts_operations.then(Default::default);
        ShowLoss { query: Some(query), counted, counts: Vec::new(), report: LossReport::default() }
    }
}

fn held_groups(cx: &Staging<'_>, query: &ContractQuery) -> Vec<HeldGroup> {
    let state = &*cx.state;
    // A released group has held work again if some was pushed again.
    let latest = period::latest(state).map(|period| period.since);
    if state.attributes().count::<LostInterval>() == 0 && latest.is_none() {
        return Vec::new();
    }
    let matches = |wanted: &Option<String>, name: &str| wanted.as_ref().is_none_or(|wanted| wanted == name);
    let describe = |id: &GroupId| {
        let (since, group) = (lost_since(state, *id).or(latest)?, state.groups().get(id)?);
        let queue = &state.queues().get(&group.queue)?.name;
        (matches(&query.queue, queue) && matches(&query.group, &group.name) && cx.sees(queue)).then(|| {
            HeldGroup {
                id: *id,
                queue: Arc::clone(queue),
                group: Arc::clone(&group.name),
                since,
                operations: 0,
                id_sum: 0,
                undelivered: 0,
                predecessor: None,
                has_changed_key: has_changed_key(cx.view(), *id),
                has_new_contract: has_new_contract(state, *id),
            }
        })
    };
    let mut groups: Vec<HeldGroup> = state.ledger().contracts.keys().filter_map(describe).collect();
    groups.sort_by_key(|group| group.id);
    groups
}

impl Task for ShowLoss {
    type Output = LossReport;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<LossReport, Interrupt> {
        let LossReport { period, was_ended, groups } = &mut self.report;
        if let Some(query) = self.query.take() {
            *groups = held_groups(cx, &query);
            for group in groups.iter_mut() {
                self.counts.push(UndeliveredCount::of(cx.state, group.id));
                group.predecessor =
                    keeper.possible_predecessor(cx.state, group.id).map(|it| Arc::clone(&it.name));
            }
        }
        while let Some((count, earlier)) = self.counts.split_last_mut()
            && let Some(group) = groups.get_mut(earlier.len())
        {
            group.undelivered = count.finish(cx.state)?;
            self.counts.pop();
        }
        if let Some(last) = self.counted.as_mut().filter(|_| !groups.is_empty()) {
            let mut unknown = cx.state.ledger().unknown_after(*last);
            for (since, operation) in unknown.by_ref().take(MESSAGES_PER_TURN) {
                *last = (since, operation.id);
                let at = groups.binary_search_by_key(&operation.group, |group| group.id);
                if let Some(group) = at.ok().and_then(|at| groups.get_mut(at))
                    && is_held(operation)
                {
                    group.operations += 1;
                    group.id_sum = group.id_sum.wrapping_add(operation.id.0);
                }
            }
            if unknown.next().is_some() {
                return Err(Wait::Yield.into());
            }
        }
        groups.retain(|group| group.operations > 0 || lost_since(cx.state, group.id).is_some());
        let current = period::current(cx.view()).filter(|period| period.phase != PeriodPhase::Recorded);
        *was_ended =
            period::unexpired(cx.view()).is_some_and(|it| it.is_certain && it.phase == PeriodPhase::Ended);
        *period = current.map(|period| PeriodView {
            cause: period.cause,
            may_be_move: period.cause == LossCause::Copy && !period.is_certain,
            is_fresh: period::fresh(cx.view()).is_some(),
            since: period.since,
            first_since: period.first_since,
            began: period.began_at,
            ends: cx.wall_of(period.ends),
        });
        Ok(std::mem::take(&mut self.report))
    }
}
