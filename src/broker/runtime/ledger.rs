//! Routes the calls about contracts and operations.

use super::command::Reply;
use super::pairs::{self, Paired};
use crate::broker::delivery::Dispatcher;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::contracts::{contracts, delete_contract};
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::view::{list_operations, view_of};
use crate::broker::protocol::evidence::{Admitted, LedgerCall, OperationPage};
use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::Journal;

/// A call about the ledger being carried out, and what is done of it.
#[derive(Debug)]
pub struct LedgerWork {
    call: LedgerCall,
    admitted: Vec<Admitted>,
    steps: TakeSteps,
    page: OperationPage,
}

impl LedgerWork {
    /// Work for a call.
    #[must_use]
    pub fn new(call: LedgerCall) -> LedgerWork {
        let steps = match &call {
            LedgerCall::Steps(requests) => requests.iter().cloned().map(Into::into).collect(),
            _ => Vec::new(),
        };
        LedgerWork {
            call,
            admitted: Vec::new(),
            steps: TakeSteps::new(steps),
            page: OperationPage::default(),
        }
    }

    /// How many messages or operations it names.
    pub(super) fn items(&self) -> usize {
        match &self.call {
            LedgerCall::Admit(admit) => admit.messages.len(),
            LedgerCall::Steps(requests) => requests.len(),
            _ => 0,
        }
    }
}

/// Runs one step of a call about contracts or operations.
pub(super) fn call_ledger(
    cx: &mut Staging<'_, impl Journal>,
    dispatcher: &mut Dispatcher,
    keeper: &mut EvidenceKeeper,
    work: &mut LedgerWork,
) -> Result<Reply, Interrupt> {
    let LedgerWork { call, admitted, steps, page } = work;
    Ok(match call {
        LedgerCall::PutContract { queue, group, contract } => {
            let (additions, start) = Default::default();
            let outcome =
                dispatcher.put_contract(cx, keeper, (queue, group), contract, &additions, start)??;
            pairs::PutContractRequest::reply(outcome)
        }
        LedgerCall::Contracts(query) => {
            let mut found = contracts(cx.state, query);
            found.retain(|view| cx.sees(&view.queue));
            pairs::ContractsRequest::reply(found)
        }
        LedgerCall::DeleteContract { queue, group } => {
            if let Some(id) = cx.state.queue_named(queue).and_then(|queue| queue.groups.get(group.as_str())) {
                cx.recheck_contract_owner(*id)?;
            }
            pairs::DeleteContractRequest::reply(delete_contract(cx, queue, group)?)
        }
        LedgerCall::Admit(admit) => pairs::AdmitRequest::reply(
            keeper.admit(cx, admit, &[], admitted)?.then(|| std::mem::take(admitted)),
        ),
        LedgerCall::Steps(_) => {
            let outcomes = steps.step(cx, keeper)?;
            pairs::StepsRequest::reply(outcomes.into_iter().map(|outcome| outcome.verdict).collect())
        }
        LedgerCall::Operation(id) => pairs::OperationRequest::reply(
            keeper.recall_visible(cx, *id)?.map(|operation| Box::new(view_of(cx, &operation))),
        ),
        LedgerCall::Operations(query) => {
            list_operations(cx, query, page, |_| true)?;
            pairs::OperationsRequest::reply(std::mem::take(page))
        }
        LedgerCall::Differing(pushes) => {
            keeper.note_differing(cx, pushes).map(pairs::DifferingRequest::reply)?
        }
    })
}
