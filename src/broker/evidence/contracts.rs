//! Contracts: given to groups, listed, ended.
//!
//! Invariants:
//! - What an operation is recognised by does not change while one is open.
//! - Evidence is kept for at least as long as its message can come back, or the contract says that it is not.
//!
//! Must not: read JSON.

use std::sync::Arc;

use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::{ContractDef, LedgerDelta, Operation};
use comb_storage::types::{GroupId, Offset, PartitionId, QueueOptions};

use super::catalog;
use super::judge::{follow_termination, note_live_run};
use super::keeper::MESSAGES_PER_TURN;
use super::stage::{ledger_room, stage_operation};
use super::view::record_bytes;
use crate::operation::history;
use crate::operation::steps::{self, Standing};
use crate::protocol::BrokerError;
use crate::protocol::evidence::{ContractQuery, ContractRefusal, ContractView, Gap};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;
use crate::state::ledger::Bound;

/// Operations that are given up in one step.
const GIVEN_UP_PER_STEP: usize = 256;

/// The longest time after which a message can come back once it was settled, in seconds; none where there is no limit.
pub(crate) fn redelivery_seconds(options: &QueueOptions) -> Option<u64> {
    let age =
        (options.retention_enabled && options.retention_seconds > 0).then_some(options.retention_seconds);
    let wait = (options.max_wait_seconds > 0).then_some(options.max_wait_seconds);
    age.into_iter().chain(wait).min().map(u64::from)
}

/// Lists contracts by queue and group.
pub(crate) fn contracts(state: &State, query: &ContractQuery) -> Vec<ContractView> {
    let all = state.ledger().contracts.iter();
    let mut views: Vec<ContractView> = all
        .filter_map(|(group, bound)| Some(contract_view(state, *group, bound.current()?)))
        .filter(|view| query.matches(&view.queue, &view.group))
        .collect();
    views.sort_by(|one, other| (&one.queue, &one.group).cmp(&(&other.queue, &other.group)));
    views
}

pub(crate) fn contract_view(state: &State, group: GroupId, def: &ContractDef) -> ContractView {
    let known = state.groups().get(&group);
    let queue = known.and_then(|group| state.queues().get(&group.queue));
    let contract = &def.contract;
    let horizon_seconds = u64::from(contract.horizon_seconds);
    let redelivery = queue.and_then(|queue| redelivery_seconds(&queue.options));
    let mut gaps = Vec::new();
    match redelivery {
        None => gaps.push(Gap::UnboundedRedelivery { horizon_seconds }),
        Some(redelivery_seconds) if redelivery_seconds > horizon_seconds => {
            gaps.push(Gap::HorizonTooShort { horizon_seconds, redelivery_seconds });
        }
        Some(_) => {}
    }
    let window_seconds = u64::from(contract.provider_dedup_seconds);
    if window_seconds > 0 && redelivery.is_none_or(|redelivery| redelivery > window_seconds) {
        gaps.push(Gap::ProviderWindow { window_seconds });
    }
    ContractView {
        queue: queue.map_or_else(|| "".into(), |queue| Arc::clone(&queue.name)),
        group: known.map_or_else(|| "".into(), |group| Arc::clone(&group.name)),
        ids: (known.map(|group| group.queue).unwrap_or_default(), group),
        version: def.version,
        contract: Arc::clone(contract),
        changed: def.changed,
        gaps,
        open: state.ledger().open(group),
    }
}

/// Ends a contract; whether there was one.
pub(crate) fn delete_contract(
    cx: &mut Staging<'_>,
    queue: &str,
    group: &str,
) -> Result<Result<bool, ContractRefusal>, Interrupt> {
    let group = cx.state.queue_named(queue).and_then(|queue| queue.groups.get(group)).copied();
    let Some(group) = group.filter(|group| cx.state.ledger().contract(*group).is_some()) else {
        return Ok(Ok(false));
    };
    cx.recheck_contract_owner(group)?;
    let open = cx.state.ledger().unfinished(group);
    if open > 0 {
        return Ok(Err(ContractRefusal::OperationsOpen { open }));
    }
    ledger_room(cx, DELTA_BYTES)?;
    cx.stage_one(&Delta::Ledger(LedgerDelta::ContractDeleted(group)));
    Ok(Ok(true))
}

/// Groups are to go: their open operations are given up, or keep them.
pub(crate) fn end_operations(cx: &mut Staging<'_>, groups: &[GroupId], force: bool) -> Result<(), Interrupt> {
    let open: u64 = groups.iter().map(|group| cx.state.ledger().unfinished(*group)).sum();
    if open > 0 && !force {
        return Err(BrokerError::OperationsOpen { open }.into());
    }
    groups.iter().try_for_each(|group| give_up_open(cx, *group, None, "deleted")).map_err(Interrupt::Blocked)
}

/// Gives up what is open of a group, or of a span of one of its partitions. Call again after a wait.
pub(crate) fn give_up_open(
    cx: &mut Staging<'_>,
    group: GroupId,
    span: Option<(PartitionId, std::ops::Range<Offset>)>,
    reason: &str,
) -> Result<(), Wait> {
    let is_open = |operation: &&Arc<Operation>| !Standing::of(operation).is_settled();
    let ledger = cx.state.ledger();
    let open: Vec<Arc<Operation>> = match span {
        Some((partition, span)) => {
            let all = ledger.within(group, partition, span).map(|(_, operation)| operation);
            all.filter(is_open).take(GIVEN_UP_PER_STEP).cloned().collect()
        }
        None => ledger.all_open(group).take(GIVEN_UP_PER_STEP).cloned().collect(),
    };
    let is_all = open.len() < GIVEN_UP_PER_STEP;
    let mut messages = 0;
    for operation in open {
        // Several messages of a span can share one operation.
        if !cx.state.ledger().operations.get(&operation.id).is_some_and(|known| is_open(&known)) {
            continue;
        }
        if messages >= MESSAGES_PER_TURN {
            return Err(Wait::Yield);
        }
        messages += operation.deliveries.len();
        let mut ended = Operation::clone(&operation);
        steps::give_up(&mut ended, reason, "", cx.moment());
        note_live_run(cx, &operation, &mut ended);
        follow_termination(cx.state, &operation, &mut ended);
        history::attribute(&operation, &mut ended, cx.subject());
        ledger_room(cx, record_bytes(&ended))?;
        stage_operation(cx, Arc::new(ended));
    }
    if is_all { Ok(()) } else { Err(Wait::Yield) }
}

/// Stages the contract of a group for the one that takes its place.
pub(crate) fn hand_contract_on(cx: &mut Staging<'_>, bound: &Bound, group: GroupId) {
    if let Some(current) = bound.current() {
        let def = ContractDef { group, ..current.clone() };
        let from = cx.stamp();
        cx.stage_one(&Delta::Ledger(LedgerDelta::Contract(def.clone())));
        catalog::store(cx, &def, from);
    }
}
