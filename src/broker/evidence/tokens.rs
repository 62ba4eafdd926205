//! Owner tokens. A token follows from the log, the operation and the fence, so none is stored and an earlier one is still recognized.
//!
//! A token is a SipHash-2-4 with the log's secret id as its key. Releases before format version 6 know only the SHA-256 of
//! the same values. A cluster therefore issues that until all its nodes are upgraded, and both kinds are always accepted.

use siphasher::sip128::SipHasher24;

use crate::broker::protocol::evidence::OwnerProof;
use crate::broker::state::State;
use crate::format::sha256;
use crate::types::{LogId, OperationId, OwnerToken};

const SIPHASH_SINCE_FORMAT: u16 = 6;

/// The token that proves ownership of an operation under a fence. It cannot be forged without the log's id.
pub(super) fn owner_token(state: &State, operation: OperationId, fence: u64) -> OwnerToken {
    let derive = if state.allows_format(SIPHASH_SINCE_FORMAT) { siphash_token } else { sha256_token };
    derive(state.log(), operation, fence)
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
    use crate::broker::tests::bench::Bench;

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

    #[test]
    fn a_cluster_issues_the_released_kind_until_it_is_upgraded() {
        let mut bench = Bench::new();
        let (state, id) = (&mut bench.core.state, OperationId(2));
        assert_eq!(owner_token(state, id, 3), siphash_token(state.log(), id, 3));
        state.set_format_version(5);
        assert_eq!(owner_token(state, id, 3), sha256_token(state.log(), id, 3));
    }
}
