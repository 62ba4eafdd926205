//! Puts a consumer group under a contract, registering the group if necessary.

use std::sync::Arc;

use super::Dispatcher;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::catalog;
use crate::broker::evidence::contracts::{contract_bytes, contract_view, redelivery_seconds};
use crate::broker::evidence::perform::ledger_room;
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::evidence::{ContractRefusal, ContractView};
use crate::broker::protocol::rejection::Rejection;
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::rules::create::queue_on_use;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::broker::state::ledger::Bound;
use crate::format::contract::Contract;
use crate::format::delta::Delta;
use crate::format::ledger::{ContractDef, LedgerDelta};
use crate::types::{QueueOptions, name_bytes};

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

impl Dispatcher {
    /// Gives a group a contract, or another version of it.
    pub(in crate::broker) fn put_contract(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        keeper: &mut EvidenceKeeper,
        queue: &str,
        group: &str,
        contract: &Contract,
        schema_pointer: Option<Arc<str>>,
    ) -> Result<Result<Result<Box<ContractView>, ContractRefusal>, BrokerError>, Block> {
        let (bytes, limit) = (name_bytes(queue, "", group), cx.settings.name_bytes);
        if bytes > limit {
            return Ok(Err(BrokerError::NameTooLong { bytes, limit }));
        }
        let known = cx.state.queue_named(queue);
        let options = known.map_or_else(QueueOptions::created_on_use, |known| known.options.clone());
        let horizon_seconds = u64::from(contract.horizon_seconds);
        if let Some(redelivery_seconds) =
            redelivery_seconds(&options).filter(|longest| *longest > horizon_seconds)
        {
            return Ok(Ok(Err(ContractRefusal::HorizonTooShort { horizon_seconds, redelivery_seconds })));
        }
        let id = known.and_then(|known| known.groups.get(group).copied());
        let registered = id.and_then(|id| cx.state.groups.get(&id));
        if registered.is_some_and(|group| group.conflating) {
            return Ok(Ok(Err(ContractRefusal::Conflating)));
        }
        let before = id.and_then(|id| cx.state.ledger.contract(id)).and_then(Bound::current).cloned();
        if let (Some(before), Some(id)) = (&before, id) {
            let open = cx.state.ledger.open(id);
            let pointer = known.and_then(|queue| catalog::schema_pointer(cx.state, queue.id, before.changed));
            if *before.contract == *contract && pointer == schema_pointer {
                return Ok(Ok(Ok(Box::new(contract_view(cx.state, id, before)))));
            }
            if let Err(error) = cx.recheck_contract_owner(id) {
                return Ok(Err(error));
            }
            if open > 0 && !recognise_alike(&before.contract, contract) {
                return Ok(Ok(Err(ContractRefusal::OperationsOpen { open })));
            }
            if let Some(version) = cx.state.ledger.displaced_version(id) {
                return Ok(Err(Rejection::LimitReached.because(format_args!(
                    "another version of this contract would displace version {version}, under which operations are still \
                     open; settle or terminate those operations first"
                ))));
            }
        }
        let limit = cx.settings.contracts;
        if before.is_none() && cx.state.ledger.contracts.len() as u64 >= u64::from(limit) {
            return Ok(Ok(Err(ContractRefusal::TooMany { limit })));
        }
        let names = 3 * queue.len() as u64 + group.len() as u64;
        ledger_room(
            cx,
            contract_bytes(contract) + catalog::stored_bytes(cx, contract) + 2 * DELTA_BYTES + names,
        )?;
        let admitted = match (cx.state.queue_named(queue).map(|known| known.id), id) {
            (None, _) => cx.admit_queue_for(queue, group),
            (Some(known), None) => cx.admit_group(known, group, true),
            (Some(_), Some(_)) => Ok(()),
        };
        if let Err(error) = admitted {
            return Ok(Err(error));
        }
        let queue = queue_on_use(cx, queue);
        let id = match id {
            Some(id) => id,
            None => self.register_at_first(cx, keeper, queue, group)?,
        };
        let def = ContractDef {
            group: id,
            version: before.as_ref().map_or(1, |before| before.version + 1),
            changed: cx.stamp(),
            since: match &before {
                Some(before) => before.since,
                None => cx.mint_lease(),
            },
            contract: Arc::new(contract.clone()),
        };
        cx.stage_one(&Delta::Ledger(LedgerDelta::Contract(def.clone())));
        catalog::store(cx, &def, schema_pointer, def.changed);
        // Deletions read this gauge, so it has to be current before the response is sent.
        cx.meters.all.contracts.set(cx.state.ledger.contracts.len() as u64);
        if before.is_some() {
            self.look_at_group(cx, keeper, queue, id); // what holds a partition up may go to the lane from now on
        }
        Ok(Ok(Ok(Box::new(contract_view(cx.state, id, &def)))))
    }
}

/// Puts a contract with a pointer to the schema version, for which the released command has no field.
pub(crate) struct PutContract {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) contract: Contract,
    pub(crate) schema_pointer: Arc<str>,
}

impl Task for PutContract {
    type Output = Result<ContractView, ContractRefusal>;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper);

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        (dispatcher, keeper): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let pointer = Some(Arc::clone(&self.schema_pointer));
        let outcome =
            dispatcher.put_contract(cx, keeper, &self.queue, &self.group, &self.contract, pointer)??;
        Ok(outcome.map(|view| *view))
    }
}
