//! Owner tokens. A token follows from the log, the operation and the fence, so none is stored and an earlier one is still recognized.

use std::cell::{Cell, OnceCell};

use crate::broker::protocol::evidence::OwnerProof;
use crate::format::sha256;
use crate::types::{LogId, Offset, OperationId, OwnerToken, PartitionId};

/// Tokens that are remembered, 48 bytes each.
const RECENT_MAX: usize = 8192;

/// The token that proves ownership of an operation under a fence. It cannot be forged without the log's id.
pub(super) fn owner_token(log: LogId, operation: OperationId, fence: u64) -> OwnerToken {
    let mut input = [0; 40];
    input[..16].copy_from_slice(&log.0.to_le_bytes());
    input[16..32].copy_from_slice(&operation.0.to_le_bytes());
    input[32..].copy_from_slice(&fence.to_le_bytes());
    let hash = sha256(&[&input]);
    OwnerToken(hash.first_chunk().map_or(0, |half| u128::from_be_bytes(*half)))
}

/// The caller's fence, if its token is valid for it.
pub(super) fn proved_fence(log: LogId, operation: OperationId, owner: &OwnerProof) -> Option<u64> {
    (owner.token == owner_token(log, operation, owner.fence)).then_some(owner.fence)
}

#[derive(Clone, Copy)]
struct Issued {
    operation: OperationId,
    fence: u64,
    token: Option<OwnerToken>,
}

/// The tokens of one log that were computed last, so that an ack need not hash them again.
#[derive(Default)]
pub(super) struct RecentTokens(OnceCell<Box<[Cell<Issued>]>>);

impl std::fmt::Debug for RecentTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecentTokens").finish_non_exhaustive()
    }
}

impl RecentTokens {
    /// `owner_token`. The message only selects where it is remembered: those of a batch are adjacent.
    pub(super) fn get(
        &self,
        log: LogId,
        (partition, offset): (PartitionId, Offset),
        operation: OperationId,
        fence: u64,
    ) -> OwnerToken {
        let empty = Issued { operation: OperationId(0), fence: 0, token: None };
        let slots = self.0.get_or_init(|| vec![Cell::new(empty); RECENT_MAX].into());
        let index = (partition.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32).wrapping_add(offset.0);
        let slot = slots.get(index as usize % RECENT_MAX).expect("the remainder is below the length");
        let known = slot.get();
        known.token.filter(|_| (known.operation, known.fence) == (operation, fence)).unwrap_or_else(|| {
            let token = owner_token(log, operation, fence);
            slot.set(Issued { operation, fence, token: Some(token) });
            token
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_the_start_of_the_hash_of_log_operation_and_fence() {
        assert_eq!(owner_token(LogId(1), OperationId(2), 3), OwnerToken(0xdc2e43c21323247b4274b1ea97089fab));
    }

    #[test]
    fn a_remembered_token_is_returned_only_for_its_operation_and_fence() {
        let (tokens, log, message) = (RecentTokens::default(), LogId(1), (PartitionId(1), Offset(1)));
        for (operation, fence) in [(0, 0), (0, 0), (0, 1), (2, 1), (2, 1), (0, 0)] {
            let operation = OperationId(operation);
            assert_eq!(tokens.get(log, message, operation, fence), owner_token(log, operation, fence));
        }
    }
}
