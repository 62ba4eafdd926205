//! Issues the [`Registration`] of a worker, and compares it with the state at each of its pops.
//!
//! A missing group or contract was either deleted on purpose, and must stay so, or lost by a restore, and must be created
//! again. A group was lost if it is newer than the restored data. If the daemon has not noticed the loss, the group's id
//! shows it: the id is unused, or belongs to another group. A contract was deleted if the catalog retains a version of it.
//!
//! A registration from a lost history is rejected even if another worker has already created the group again. Otherwise
//! its worker would keep it, and take a later deletion for that loss.

use comb_storage::format::ledger::ContractDef;
use comb_storage::types::{GroupId, QueueId, WallTime};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::evidence::lost_interval::period;
use crate::protocol::BrokerError;
use crate::protocol::pop::{Pop, PopTarget};
use crate::protocol::registration::{RegisteredContract, Registration, StaleRegistration};
use crate::state::{Group, State};

pub(super) fn issue(state: &State, group: &Group) -> Option<Registration> {
    Some(Registration {
        queue_created: state.queues().get(&group.queue)?.created,
        group: group.id,
        group_created: if group.is_starting() { state.last_stamp() } else { group.created },
        last_loss: period::latest(state).map_or(WallTime(0), |period| period.began_at),
        contract: state.ledger().current(group.id).map(|def| RegisteredContract {
            identity: identity(def),
            version: def.version.into(),
            provider_keys: provider_keys(def),
        }),
    })
}

fn identity(def: &ContractDef) -> u64 {
    xxh3_64(&def.since.0.to_le_bytes())
}

fn provider_keys(def: &ContractDef) -> u64 {
    let key = def.contract.key.as_deref().unwrap_or_default();
    xxh3_64_with_seed(key.as_bytes(), xxh3_64(def.contract.scope.as_bytes()))
}

/// Rejects a pop whose registration does not describe its group.
#[inline]
pub(super) fn check_pop(state: &State, pop: &Pop) -> Result<(), BrokerError> {
    let (Some(registration), PopTarget::Queue(queue) | PopTarget::Partition { queue, .. }) =
        (&pop.registration, &pop.target)
    else {
        return Ok(());
    };
    check(state, queue, &pop.group, registration).or_else(|cause| {
        state.check_group_name(queue, &pop.group)?;
        Err(BrokerError::StaleRegistration {
            queue: queue.as_str().into(),
            group: pop.group.as_str().into(),
            cause,
        })
    })
}

fn check(state: &State, queue: &str, group: &str, known: &Registration) -> Result<(), StaleRegistration> {
    let queue = state.queue_named(queue).filter(|queue| queue.created == known.queue_created);
    let queue = queue.ok_or(StaleRegistration::Lost)?;
    let loss = period::latest(state).filter(|period| period.began_at != known.last_loss);
    let is_newer_than_data = loss.is_some_and(|period| period.first_since < known.group_created);
    let Some(&id) = queue.groups.get(group) else {
        let is_lost = match state.groups().get(&known.group) {
            // The same group has another name if a rename was lost, or if its old name was freed.
            Some(other) => other.created != known.group_created || loss.is_some(),
            None => is_newer_than_data || known.group >= state.next_group(),
        };
        return Err(if is_lost { StaleRegistration::Lost } else { StaleRegistration::GroupDeleted });
    };
    if let Some(contract) = &known.contract {
        check_contract(state, queue.id, id, contract)?;
    }
    if is_newer_than_data || (loss.is_some() && id != known.group) {
        Err(StaleRegistration::Lost)
    } else {
        Ok(())
    }
}

fn check_contract(
    state: &State,
    queue: QueueId,
    group: GroupId,
    known: &RegisteredContract,
) -> Result<(), StaleRegistration> {
    let Some(def) = state.ledger().current(group) else {
        let mut retained = state.versions(queue, WallTime(0), WallTime(u64::MAX));
        return Err(match retained.any(|version| identity(&version.def) == known.identity) {
            true => StaleRegistration::ContractDeleted,
            false => StaleRegistration::Lost,
        });
    };
    if identity(def) != known.identity {
        Err(StaleRegistration::Lost)
    } else if u64::from(def.version) <= known.version && provider_keys(def) != known.provider_keys {
        Err(StaleRegistration::KeysUndone)
    } else {
        Ok(())
    }
}
