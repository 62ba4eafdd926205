//! The tasks about contracts and operations that consist of one call.

use comb_storage::types::{Offset, OperationId};

use super::EvidenceKeeper;
use super::audit::Filter;
use super::contracts::{contracts, delete_contract};
use super::view::{is_overdue, list_operations, view_of};
use crate::protocol::evidence::{
    ContractQuery, ContractRefusal, ContractView, DifferingPush, OperationPage, OperationQuery, OperationView,
};
use crate::staging::task::tasks;
use crate::state::cursors::CursorKey;

/// Ends a contract, and returns whether there was one.
pub struct DeleteContract {
    pub queue: String,
    pub group: String,
}

pub struct ReadOperation(pub OperationId);

/// Lists a page of the operations in memory.
pub struct ListOperations(pub OperationQuery, pub Filter, pub OperationPage);

/// Records pushes that repeated a transaction id with another payload.
pub struct NoteDiffering(pub Vec<DifferingPush>);

/// Moves a message to the review queue.
pub(crate) struct MoveToReview(pub(crate) CursorKey, pub(crate) Offset);

tasks! {
    impl Task for ContractQuery => Vec<ContractView> {
        |query, cx| Ok(contracts(cx.state, query).into_iter().filter(|view| cx.sees(&view.queue)).collect());
    }
    impl Task for DeleteContract => Result<bool, ContractRefusal> {
        |DeleteContract { queue, group }, cx| delete_contract(cx, queue, group);
    }
    impl Task for ReadOperation => Option<OperationView> {
        |ReadOperation(id), cx, keeper: EvidenceKeeper| Ok(keeper.recall_visible(cx, *id)?.map(|found| view_of(cx, &found)));
    }
    impl Task for ListOperations => OperationPage {
        |ListOperations(query, filter, page), cx| {
            list_operations(cx, query, page, |it| filter.matches(it) && (!filter.is_overdue || is_overdue(cx, it)))?;
            Ok(std::mem::take(page))
        };
        const READ_ONLY: bool = true;
    }
    impl Task for NoteDiffering => () {
        |NoteDiffering(pushes), cx, keeper: EvidenceKeeper| Ok(keeper.note_differing(cx, pushes)?);
    }
    impl Task for MoveToReview => () {
        |MoveToReview(key, offset), cx, keeper: EvidenceKeeper| keeper.park_message(cx, *key, *offset);
    }
}
