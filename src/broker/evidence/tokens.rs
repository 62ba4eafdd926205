//! Owner tokens. A token follows from the log, the operation and the fence, so none is stored and an earlier one is still recognized.
//!
//! A token is a SipHash-2-4 with the log's secret id as its key. The SHA-256 of the same values is accepted too,
//! because a worker can still hold such a token for a fence that was given out before format version 6.

use comb_storage::format::sha256;
use comb_storage::types::{LogId, OperationId, OwnerToken};
use siphasher::sip128::SipHasher24;

use crate::protocol::evidence::OwnerProof;
use crate::state::State;

/// The token that proves ownership of an operation under a fence. It cannot be forged without the log's id.
pub(super) fn owner_token(state: &State, operation: OperationId, fence: u64) -> OwnerToken {
    siphash_token(state.log(), operation, fence)
}

/// The caller's fence, if its token is valid for it.
pub(super) fn proved_fence(log: LogId, operation: OperationId, owner: &OwnerProof) -> Option<u64> {
    let is_valid = owner.token == siphash_token(log, operation, owner.fence)
        || owner.token == sha256_token(log, operation, owner.fence);
    is_valid.then_some(owner.fence)
}

fn siphash_token(log: LogId, operation: OperationId, fence: u64) -> OwnerToken {
    let mut input = [0; 24];
    input[..16].copy_from_slice(&operation.0.to_le_bytes());
    input[16..].copy_from_slice(&fence.to_le_bytes());
    OwnerToken(SipHasher24::new_with_key(&log.0.to_le_bytes()).hash(&input).as_u128())
}

fn sha256_token(log: LogId, operation: OperationId, fence: u64) -> OwnerToken {
    let hash = sha256(&[&log.0.to_le_bytes(), &operation.0.to_le_bytes(), &fence.to_le_bytes()]);
    OwnerToken(hash.first_chunk().map_or(0, |half| u128::from_be_bytes(*half)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Workers hold tokens across restarts and upgrades, so neither value may ever change.
    const TOKENS: [OwnerToken; 2] =
        [OwnerToken(0xdc2e43c21323247b4274b1ea97089fab), OwnerToken(0xf73a267dbc18d85586b4355f40276110)];

    #[test]
    fn both_kinds_of_token_prove_only_their_own_log_operation_and_fence() {
        for token in TOKENS {
            let proved =
                |log, id, fence| proved_fence(LogId(log), OperationId(id), &OwnerProof { fence, token });
            assert_eq!(
                [proved(1, 2, 3), proved(9, 2, 3), proved(1, 9, 3), proved(1, 2, 9)],
                [Some(3), None, None, None]
            );
        }
    }
}
