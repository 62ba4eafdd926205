//! Puts a consumer group under a contract, registering the group if necessary.

use std::sync::Arc;

use comb_storage::format::attribute::{ContractOptions, ContractVersion, IdOrigin, Quota};
use comb_storage::format::contract::{Contract, Order};
use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::format::ledger::{ContractDef, LedgerDelta};
use comb_storage::types::{GroupId, name_bytes};

use super::Dispatcher;
use super::registration::start_policy;
use crate::evidence::catalog::contract_bytes;
use crate::evidence::contracts::{contract_view, redelivery_seconds};
use crate::evidence::details::{same_fingerprint, same_provider_keys};
use crate::evidence::lost_interval::waiting;
use crate::evidence::stage::ledger_room;
use crate::evidence::{EvidenceKeeper, catalog};
use crate::protocol::BrokerError;
use crate::protocol::evidence::{ContractRefusal, ContractView};
use crate::protocol::pop::StartRequest;
use crate::protocol::step::Interrupt;
use crate::rules::create::{options_on_use, queue_on_use};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::consumers::Consumer;
use crate::state::journal::DELTA_BYTES;
use crate::state::store::counts::Position;
use crate::state::{Queue, State};

/// Maximum number of partitions in memory that `history_of` examines.
const COUNTED_PARTITIONS_MAX: usize = 16_384;

/// Whether two contracts derive the same provider keys and fingerprints, so that open operations stay valid under both.
fn recognise_alike(one: &Contract, other: &Contract) -> bool {
    same_provider_keys(one, other) && same_fingerprint(one, other)
}

/// Rejects a contract whose operation ids would collide with those of another consumer group. This can happen only
/// after a rename.
fn check_distinct(
    state: &State,
    queue: &Queue,
    group: &str,
    (origin, scope): (&IdOrigin, &str),
) -> Result<(), BrokerError> {
    let others = queue.groups.iter().filter(|(name, _)| ***name != *group);
    let sharing = others.filter(|(_, id)| {
        state
            .current_version(**id)
            .is_some_and(|version| version.def.contract.scope == scope && state.id_origin(version) == *origin)
    });
    let Some(other) = sharing.map(|(name, _)| name).min() else { return Ok(()) };
    Err(BrokerError::GroupRenamed(format!(
        "the groups {group:?} and {other:?} are two names of one renamed group, and {other:?} has its contract and \
         evidence; use that name, or set another operationScope for a different effect"
    )))
}

/// A lower bound of the number of retained messages that a consumer group will receive. It is 0 if the group has
/// already consumed any, or does not start at the first message.
fn history_of(state: &mut State, group: GroupId) -> u64 {
    let known = state.groups().get(&group).filter(|group| group.start == StartPolicy::All);
    let Some(queue) = known.map(|group| group.queue) else { return 0 };
    let (stored, others) =
        (state.stored_sum(queue, Position::Of(Consumer::Registered(group))), state.uncounted(queue));
    if stored.messages < state.stored_sum(queue, Position::Start).messages {
        return 0;
    }
    let ids = others.iter().take(COUNTED_PARTITIONS_MAX);
    let unread = ids.filter_map(|id| state.resident(id)).map(|partition| {
        let has_passed =
            state.cursor((partition.id, group)).is_some_and(|cursor| cursor.next > partition.start);
        (!has_passed).then(|| partition.next.0.saturating_sub(partition.start.0))
    });
    unread.sum::<Option<u64>>().map_or(0, |unread| unread + stored.messages)
}

impl Dispatcher {
    /// Stores the first contract of a consumer group, or a new version of its contract.
    fn put_contract(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        (queue, group): (&str, &str),
        contract: &Contract,
        start: StartRequest,
    ) -> Result<Result<ContractView, ContractRefusal>, Interrupt> {
        cx.settings.check_name_bytes(name_bytes(queue, "", group))?;
        cx.check_contract(queue, contract.key.as_deref())??;
        if contract.unknown_order == Order::BlockNamed {
            cx.require_format(7, "the indeterminate.order block_named")?;
        }
        let known = cx.state.queue_named(queue);
        let options = known.map_or_else(|| options_on_use(cx, queue), |known| known.options.clone());
        let horizon_seconds = u64::from(contract.horizon_seconds);
        if let Some(redelivery_seconds) =
            redelivery_seconds(&options).filter(|longest| *longest > horizon_seconds)
        {
            return Ok(Err(ContractRefusal::HorizonTooShort { horizon_seconds, redelivery_seconds }));
        }
        let id = known.and_then(|known| known.groups.get(group).copied());
        let registered = id.and_then(|id| cx.state.groups().get(&id));
        if registered.is_some_and(|group| group.conflating) {
            return Ok(Err(ContractRefusal::Conflating));
        }
        let before = id.and_then(|id| cx.state.ledger().current(id)).cloned();
        if let (Some(before), Some(id)) = (&before, id) {
            let open = cx.state.ledger().open(id);
            if *before.contract == *contract {
                return Ok(Ok(contract_view(cx.state, id, before)));
            }
            cx.recheck_contract_owner(id)?;
            if open > 0 && !recognise_alike(&before.contract, contract) {
                return Ok(Err(ContractRefusal::OperationsOpen { open }));
            }
            if let Some(version) = cx.state.ledger().displaced_version(id) {
                return Err(Interrupt::Failed(BrokerError::LimitReached(format!(
                    "another version of this contract would displace version {version}, under which operations are still \
                     open; settle or terminate those operations first"
                ))));
            }
        }
        let origin = catalog::next_origin(cx.state, queue, group, id);
        if let Some(known) = known {
            check_distinct(cx.state, known, group, (&origin, &contract.scope))?;
        }
        let limit = cx.settings.contracts;
        if before.is_none() && cx.state.ledger().contracts.len() as u64 >= u64::from(limit) {
            return Ok(Err(ContractRefusal::TooMany { limit }));
        }
        if before.is_none() {
            cx.admit_one(Quota::Contracts, queue)?;
        }
        let names = 3 * queue.len() as u64 + group.len() as u64;
        let stored = catalog::stored_bytes(cx, contract) + catalog::options_bytes(contract);
        ledger_room(cx, contract_bytes(contract) + stored + 2 * DELTA_BYTES + names + waiting::MARK_BYTES)?;
        let known = cx.state.queue_named(queue);
        let admitted = match (known.map(|known| known.id), id) {
            (None, _) => cx.admit_queue_for(queue, group),
            (Some(known), None) => cx.admit_group(known, group, true),
            (Some(_), Some(_)) => Ok(()),
        };
        let after_loss = waiting::start_after_loss(cx.view(), keeper)
            .filter(|_| known.is_some() && id.is_none() && start == StartRequest::New);
        let held_until = after_loss.map(|_| cx.state.last_stamp());
        let is_first_group = known.is_some_and(|known| known.groups.is_empty());
        admitted.and_then(|()| cx.admit_contract(stored + names, is_first_group))?;
        let queue = queue_on_use(cx, queue);
        let id = match id {
            Some(id) => id,
            None => {
                let subscribed =
                    cx.state.queues().get(&queue).and_then(|queue| cx.state.subscribed_since(group, queue));
                let start = start_policy(cx, start, subscribed.into_iter().chain(after_loss).min());
                self.register_at(cx, keeper, queue, group, start)?
            }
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
        let was_covered = waiting::is_covered(cx, id);
        cx.stage_one(&Delta::Ledger(LedgerDelta::Contract(def.clone())));
        catalog::store(cx, &def, def.changed);
        cx.set_attribute(ContractVersion::key(queue, def.changed), origin);
        if let Some(options) = ContractOptions::of(contract) {
            cx.set_attribute(ContractVersion::key(queue, def.changed), options);
        }
        if !was_covered {
            waiting::mark_new_contract(cx, id, held_until);
        }
        cx.meters.all.contracts.set(cx.state.ledger().contracts.len() as u64);
        if before.is_some() {
            self.scan_group(cx, keeper, queue, id); // blocking messages may now go to the review queue
        }
        Ok(Ok(contract_view(cx.state, id, &def)))
    }
}

/// The task that stores a contract.
pub struct PutContract {
    pub queue: String,
    pub group: String,
    pub contract: Contract,
    /// Applies if the contract registers the group.
    pub start: StartRequest,
}

/// The effects of storing a contract about which the response warns the client.
#[derive(Debug, Default)]
pub struct Consequences {
    /// The number of retained messages that a newly contracted group begins with.
    pub history: u64,
    pub changes_provider_keys: bool,
}

impl Task for PutContract {
    type Output = Result<(ContractView, Consequences), ContractRefusal>;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (dispatcher, keeper): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let PutContract { queue, group, contract, start } = &*self;
        let id = cx.state.queue_named(queue).and_then(|queue| queue.groups.get(group.as_str()));
        let before = id.and_then(|id| cx.state.ledger().current(*id));
        let is_first = before.is_none();
        let changes_provider_keys =
            before.is_some_and(|before| !same_provider_keys(&before.contract, contract));
        let outcome = dispatcher.put_contract(cx, keeper, (queue, group), contract, *start)?;
        Ok(outcome.map(|view| {
            let history = if is_first { history_of(cx.state, view.ids.1) } else { 0 };
            (view, Consequences { history, changes_provider_keys })
        }))
    }
}
