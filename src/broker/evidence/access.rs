//! Which operations a caller may see, and who may decide them.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::Operation;
use comb_storage::types::OperationId;

use super::keeper::EvidenceKeeper;
use super::view::{sees_operation, view_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;

const OPERATIONS_PER_STEP: usize = 256;

impl EvidenceKeeper {
    /// Like `recall`, for an id that comes from a request.
    pub(crate) fn recall_visible(
        &self,
        cx: &Staging<'_>,
        id: OperationId,
    ) -> Result<Option<Arc<Operation>>, Wait> {
        Ok(self.recall(cx, id)?.filter(|operation| sees_operation(cx, operation)))
    }
}

/// Finds the contract that names each operation's owner: its group's current one, or else the one that it ran under.
pub struct GoverningContracts {
    operations: Vec<OperationId>,
    found: Vec<Option<Arc<Contract>>>,
}

impl GoverningContracts {
    pub fn new(operations: Vec<OperationId>) -> GoverningContracts {
        GoverningContracts { operations, found: Vec::new() }
    }
}

impl Task for GoverningContracts {
    /// `None` for an unknown operation.
    type Output = Vec<Option<Arc<Contract>>>;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for _ in 0..OPERATIONS_PER_STEP {
            let Some(id) = self.operations.get(self.found.len()) else {
                return Ok(std::mem::take(&mut self.found));
            };
            self.found.push(keeper.recall_visible(cx, *id)?.map(|operation| {
                let current = cx.state.ledger().current(operation.group);
                current
                    .map_or_else(|| view_of(cx, &operation).contract, |current| Arc::clone(&current.contract))
            }));
        }
        Err(Wait::Yield.into())
    }
}
