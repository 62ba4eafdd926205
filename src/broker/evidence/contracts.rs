//! Contracts: given to groups, listed, ended.
//!
//! Invariants:
//! - What an operation is recognised by does not change while one is open.
//! - Evidence is kept for at least as long as its message can come back, or the contract says that it is not.
//!
//! Must not: read JSON.

use std::sync::Arc;

use super::ledger::Bound;
use super::steps::{self, Standing};
use super::view::record_bytes;
use crate::broker::command::{BrokerError, ContractQuery, ContractRefusal, ContractView, Gap, Reply};
use crate::broker::core::{Block, Core, Step, Stop, blocked};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::format::contract::Contract;
use crate::format::delta::Delta;
use crate::format::ledger::{ContractDef, LedgerDelta, Operation};
use crate::types::{GroupId, Offset, PartitionId, QueueOptions, name_bytes};

/// Operations that are given up in one step.
const GIVEN_UP_PER_STEP: usize = 256;

/// Bytes that a contract's record takes at most, apart from its texts.
fn contract_bytes(contract: &Contract) -> u64 {
    let lists = contract.fingerprint_fields.iter().chain(&contract.forbidden);
    let lists = lists.chain(contract.retryable_reasons.iter().flatten());
    let texts = [
        &contract.scope,
        &contract.required_effect,
        &contract.evidence_source,
        &contract.reconciler,
        &contract.lookup,
    ];
    let texts = texts.into_iter().chain(&contract.key).chain(lists);
    DELTA_BYTES + texts.map(|text| text.len() as u64 + 5).sum::<u64>()
}

/// The longest time after which a message can come back once it was settled, in seconds; none where there is no limit.
fn redelivery_seconds(options: &QueueOptions) -> Option<u64> {
    let age =
        (options.retention_enabled && options.retention_seconds > 0).then_some(options.retention_seconds);
    let wait = (options.max_wait_seconds > 0).then_some(options.max_wait_seconds);
    age.into_iter().chain(wait).min().map(u64::from)
}

/// Whether two contracts recognise the same operations.
fn recognise_alike(one: &Contract, other: &Contract) -> bool {
    let identity = |contract: &Contract| {
        (
            contract.scope.clone(),
            contract.key.clone(),
            contract.fingerprint_version,
            contract.fingerprint_fields.clone(),
        )
    };
    identity(one) == identity(other)
}

impl<J: Journal> Core<J> {
    /// Gives a group a contract, or another version of it.
    pub(super) fn put_contract(
        &mut self,
        queue: &str,
        group: &str,
        contract: &Contract,
    ) -> Result<Result<Result<Box<ContractView>, ContractRefusal>, BrokerError>, Block> {
        let (bytes, limit) = (name_bytes(queue, "", group), self.settings.name_bytes);
        if bytes > limit {
            return Ok(Err(BrokerError::NameTooLong { bytes, limit }));
        }
        let known = self.state.queue_named(queue);
        let options = known.map_or_else(QueueOptions::created_on_use, |known| known.options.clone());
        let horizon_seconds = u64::from(contract.horizon_seconds);
        if let Some(redelivery_seconds) =
            redelivery_seconds(&options).filter(|longest| *longest > horizon_seconds)
        {
            return Ok(Ok(Err(ContractRefusal::HorizonTooShort { horizon_seconds, redelivery_seconds })));
        }
        let id = known.and_then(|known| known.groups.get(group).copied());
        let registered = id.and_then(|id| self.state.groups.get(&id));
        if registered.is_some_and(|group| group.conflating) {
            return Ok(Ok(Err(ContractRefusal::Conflating)));
        }
        let before = id.and_then(|id| self.state.ledger.contract(id)).and_then(Bound::current).cloned();
        if let (Some(before), Some(id)) = (&before, id) {
            let open = self.state.ledger.open(id);
            if *before.contract == *contract {
                return Ok(Ok(Ok(Box::new(self.contract_view(id, before)))));
            }
            if open > 0 && !recognise_alike(&before.contract, contract) {
                return Ok(Ok(Err(ContractRefusal::OperationsOpen { open })));
            }
        }
        let limit = self.settings.contracts;
        if before.is_none() && self.state.ledger.contracts.len() as u64 >= u64::from(limit) {
            return Ok(Ok(Err(ContractRefusal::TooMany { limit })));
        }
        let names = 3 * queue.len() as u64 + group.len() as u64;
        self.ledger_room(contract_bytes(contract) + 2 * DELTA_BYTES + names)?;
        let queue = self.queue_on_use(queue);
        let id = match id {
            Some(id) => id,
            None => self.register_at_first(queue, group)?,
        };
        let def = ContractDef {
            group: id,
            version: before.as_ref().map_or(1, |before| before.version + 1),
            changed: self.stamp(),
            since: match &before {
                Some(before) => before.since,
                None => self.mint_lease(),
            },
            contract: Arc::new(contract.clone()),
        };
        self.stage_one(&Delta::Ledger(LedgerDelta::Contract(def.clone())));
        // Deletions read this gauge, so it has to be current before the response is sent.
        self.meters.all.contracts.set(self.state.ledger.contracts.len() as u64);
        if before.is_some() {
            self.look_at_group(queue, id); // what holds a partition up may go to the lane from now on
        }
        Ok(Ok(Ok(Box::new(self.contract_view(id, &def)))))
    }

    /// Lists contracts by queue and group.
    pub(super) fn contracts(&self, query: &ContractQuery) -> Vec<ContractView> {
        let fits = |asked: &Option<String>, known: &str| asked.as_deref().is_none_or(|asked| asked == known);
        let all = self.state.ledger.contracts.iter();
        let mut views: Vec<ContractView> = all
            .filter_map(|(group, bound)| Some(self.contract_view(*group, bound.current()?)))
            .filter(|view| fits(&query.queue, &view.queue) && fits(&query.group, &view.group))
            .collect();
        views.sort_unstable_by(|one, other| (&one.queue, &one.group).cmp(&(&other.queue, &other.group)));
        views
    }

    fn contract_view(&self, group: GroupId, def: &ContractDef) -> ContractView {
        let known = self.state.groups.get(&group);
        let queue = known.and_then(|group| self.state.queues.get(&group.queue));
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
            open: self.state.ledger.open(group),
        }
    }

    /// Ends a contract; whether there was one.
    pub(super) fn delete_contract(
        &mut self,
        queue: &str,
        group: &str,
    ) -> Result<Result<bool, ContractRefusal>, Block> {
        let group = self.state.queue_named(queue).and_then(|queue| queue.groups.get(group)).copied();
        let Some(group) = group.filter(|group| self.state.ledger.contract(*group).is_some()) else {
            return Ok(Ok(false));
        };
        let open = self.state.ledger.open(group);
        if open > 0 {
            return Ok(Err(ContractRefusal::OperationsOpen { open }));
        }
        self.ledger_room(DELTA_BYTES)?;
        self.stage_one(&Delta::Ledger(LedgerDelta::ContractDeleted(group)));
        Ok(Ok(true))
    }

    /// Groups are to go: their open operations are given up, or keep them.
    pub(in crate::broker) fn end_operations(&mut self, groups: &[GroupId], force: bool) -> Result<(), Stop> {
        let open: u64 = groups.iter().map(|group| self.state.ledger.open(*group)).sum();
        if open > 0 && !force {
            return Err(Box::new(Step::Done(Reply::Failed(BrokerError::OperationsOpen { open }))));
        }
        groups.iter().try_for_each(|group| self.give_up_open(*group, None, "deleted")).map_err(blocked)
    }

    /// Gives up what is open of a group, or of a span of one of its partitions. Call again after a wait.
    pub(in crate::broker) fn give_up_open(
        &mut self,
        group: GroupId,
        span: Option<(PartitionId, std::ops::Range<Offset>)>,
        reason: &str,
    ) -> Result<(), Block> {
        let is_open = |operation: &&Arc<Operation>| !Standing::of(operation).is_settled();
        let ledger = &self.state.ledger;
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
            if !self.state.ledger.operations.get(&operation.id).is_some_and(|known| is_open(&known)) {
                continue;
            }
            if messages >= super::MESSAGES_PER_TURN {
                return Err(Block::Yield);
            }
            messages += operation.deliveries.len();
            self.ledger_room(record_bytes(&operation) + reason.len() as u64)?;
            let mut operation = operation;
            steps::give_up(Arc::make_mut(&mut operation), reason, "", self.moment());
            self.stage_operation(operation);
        }
        if is_all { Ok(()) } else { Err(Block::Yield) }
    }

    /// Stages the contract of a group for the one that takes its place.
    pub(in crate::broker) fn hand_contract_on(&mut self, bound: &Bound, group: GroupId) {
        if let Some(current) = bound.current() {
            let def = ContractDef { group, ..current.clone() };
            self.stage_one(&Delta::Ledger(LedgerDelta::Contract(def)));
        }
    }
}
