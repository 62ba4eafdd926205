//! Compares the identities of messages, operations and contracts.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::Operation;

use crate::protocol::evidence::{Admission, PushedAgain};
use crate::state::ledger::places;

/// Whether two contracts of a group give a message the same operation id, and thus the same provider key.
pub(crate) fn same_provider_keys(one: &Contract, other: &Contract) -> bool {
    one.scope == other.scope && one.key == other.key
}

/// Whether two contracts give a payload the same fingerprint.
pub(crate) fn same_fingerprint(one: &Contract, other: &Contract) -> bool {
    one.fingerprint_version == other.fingerprint_version && one.fingerprint_fields == other.fingerprint_fields
}

/// Whether a message with the key of `known` asks for the same work, under the contract version that `known` cites.
pub(super) fn repeats(message: &Admission, known: &Operation, cited: impl FnOnce() -> Arc<Contract>) -> bool {
    let Some(details) = &message.details else { return known.fingerprint == message.intent.fingerprint };
    let cited = (!details.former.is_empty()).then(cited);
    let former = cited
        .and_then(|cited| details.former.iter().find(|(contract, _)| same_fingerprint(contract, &cited)));
    known.fingerprint == former.map_or(message.intent.fingerprint, |(_, fingerprint)| *fingerprint)
// An old operation may have no substitute, and one that stands for a message's place changes with a replay.
|| (details.lacks_fields && places::search(known, message.partition, message.offset).is_some())
}

/// Whether the new operations of two messages differ only in what their intents say.
pub(super) fn admits_alike(one: &Admission, other: &Admission) -> bool {
    fn recorded(message: &Admission) -> (&str, bool, Option<PushedAgain>) {
        message
            .details
            .as_ref()
            .map_or(("", false, None), |it| (&it.schema_version, it.is_unsupported, it.pushed_again))
    }
    one.details.as_ref().map(Arc::as_ptr) == other.details.as_ref().map(Arc::as_ptr)
        || recorded(one) == recorded(other)
}
