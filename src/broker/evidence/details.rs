//! What the service layer found in a claimed message besides its `Intent`, which is released and cannot gain fields.

use std::sync::Arc;

use smol_str::SmolStr;

use crate::broker::protocol::evidence::Admission;
use crate::broker::state::ledger::places;
use crate::format::contract::Contract;
use crate::format::ledger::Operation;

/// The default suits a message under a contract that needs none of this.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageDetails {
    /// Empty if it is not recorded.
    pub(crate) schema_version: SmolStr,
    /// The contract lists the supported schema versions, and the message has none of them.
    pub(crate) is_unsupported: bool,
    /// The payload has none of the fingerprint's fields, so its fingerprint is a substitute.
    pub(crate) lacks_fields: bool,
    /// Its fingerprints under earlier versions of the contract that define the fingerprint differently.
    pub(crate) former: Vec<(Arc<Contract>, [u8; 32])>,
    /// A header marks it as a possible repeat of a message from a lost interval.
    pub(crate) pushed_again: Option<PushedAgain>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushedAgain {
    /// By a repeated `confirmed` step.
    ByStep,
    /// By `combctl import` or `replay`.
    ByImport,
}

/// Whether two contracts of a group give a message the same operation id, and thus the same provider key.
pub(crate) fn same_provider_keys(one: &Contract, other: &Contract) -> bool {
    one.scope == other.scope && one.key == other.key
}

/// Whether two contracts give a payload the same fingerprint.
pub(crate) fn same_fingerprint(one: &Contract, other: &Contract) -> bool {
    one.fingerprint_version == other.fingerprint_version && one.fingerprint_fields == other.fingerprint_fields
}

impl MessageDetails {
    /// Whether a message with the key of `known` asks for the same work, under the contract version that `known` cites.
    pub(crate) fn repeats(
        &self,
        message: &Admission,
        known: &Operation,
        cited: impl FnOnce() -> Arc<Contract>,
    ) -> bool {
        let cited = (!self.former.is_empty()).then(cited);
        let former = cited
            .and_then(|cited| self.former.iter().find(|(contract, _)| same_fingerprint(contract, &cited)));
        known.fingerprint == former.map_or(message.intent.fingerprint, |(_, fingerprint)| *fingerprint)
            // Earlier releases stored no substitute, and one that stands for a message's place changes with a replay.
            || (self.lacks_fields && places::search(known, message.partition, message.offset).is_some())
    }

    /// Whether the new operations of two messages differ only in what their intents say.
    pub(super) fn admits_alike(&self, other: &MessageDetails) -> bool {
        self.schema_version == other.schema_version
            && self.is_unsupported == other.is_unsupported
            && self.pushed_again == other.pushed_again
    }
}
