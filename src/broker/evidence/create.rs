//! Creates the operation that a message asks for.

use comb_storage::format::ledger::{Operation, Times};
use comb_storage::format::sha256;
use comb_storage::types::{GroupId, OperationId, QueueId};

use crate::protocol::evidence::Intent;
use crate::staging::Staging;

/// What an operation is about before anybody did anything.
pub(super) struct Asked {
    pub(super) id: OperationId,
    pub(super) queue: QueueId,
    pub(super) group: GroupId,
    pub(super) fingerprint: [u8; 32],
    pub(super) conflicting: bool,
}

/// An operation that nobody has begun.
pub(super) fn new_operation(cx: &Staging<'_>, asked: &Asked) -> Operation {
    let Asked { id, queue, group, fingerprint, conflicting } = *asked;
    let contract = cx.state.ledger().current(group);
    let reason =
        if conflicting { "the operation's key was used before with another fingerprint" } else { "" };
    Operation {
        id,
        queue,
        group,
        version: contract.map_or(0, |def| def.version),
        fingerprint,
        conflicting,
        horizon_seconds: contract.map_or(0, |def| def.contract.horizon_seconds),
        reason: reason.into(),
        times: Times { received: cx.moment(), ..Times::default() },
        ..Operation::default()
    }
}

/// The operation of an intent whose key means something else already.
pub(super) fn another(intent: &Intent) -> OperationId {
    let hash = sha256(&[&intent.operation.0.to_le_bytes(), &intent.fingerprint]);
    OperationId(hash.first_chunk().map_or(0, |half| u128::from_be_bytes(*half)))
}
