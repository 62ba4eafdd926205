//! Contracts, the ledger of operations, and the gate in front of acknowledgements.
//!
//! Purpose: keep "it happened", "it did not happen" and "nobody knows" apart, durably, and let no cursor of a contracted
//! group pass a message whose effect nobody can prove.
//!
//! Method: `admit` binds each message that is delivered to its operation. `steps` says what becomes of an operation by
//! whatever is said about it, `gate` how far a cursor may go; both are pure. `follow` sees every cursor record of a
//! contracted group and says beside it, in the same group commit, what it means for operations. What waits for a person
//! goes to a `lane` of its own, what is settled to the `archive`.
//!
//! Invariants:
//! - A group without a contract never comes here.
//! - An operation changes by records alone, in the same group commit as the cursors that rest on it.
//! - Nothing here holds a payload, a token or a secret.
//!
//! Must not: read payloads; keys and fingerprints come with the command.

mod acks;
mod admit;
mod alerts;
mod archive;
mod budget;
mod contracts;
pub mod decisions;
mod expiry;
mod extend;
mod fanout;
mod follow;
pub(super) mod gate;
mod horizon;
mod lane;
pub mod ledger;
pub(crate) mod notes;
mod overflow;
mod perform;
pub(super) mod places;
mod privacy;
mod refusal;
pub(crate) mod release;
pub mod restore;
mod rows;
pub mod steps;
#[cfg(test)]
mod table_tests;
mod unproven;
pub(crate) mod unresolved;
mod view;

pub(super) use acks::{Addressed, Ahead, Judged};
pub(super) use admit::Again;
pub(super) use follow::Pending;
pub(super) use perform::step_bytes;
pub use view::LedgerCounts;
pub(super) use view::record_bytes;

use super::command::{Admitted, LedgerCall, LedgerReply, OperationPage, Reply, StepVerdict};
use super::core::{Block, Core, Step};
use super::journal::Journal;

/// Steps end their turn, and let others go first, when their operations have so many messages together.
const MESSAGES_PER_TURN: usize = 1000;

/// A call about the ledger being carried out, and what is done of it.
#[derive(Debug)]
pub struct LedgerWork {
    call: LedgerCall,
    admitted: Vec<Admitted>,
    verdicts: Vec<StepVerdict>,
    page: OperationPage,
    /// The last step is waiting for its fan-out.
    is_fanning_out: bool,
}

impl LedgerWork {
    /// Work for a call.
    #[must_use]
    pub fn new(call: LedgerCall) -> LedgerWork {
        LedgerWork {
            call,
            admitted: Vec::new(),
            verdicts: Vec::new(),
            page: OperationPage::default(),
            is_fanning_out: false,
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

impl<J: Journal> Core<J> {
    /// Carries a call about the ledger on.
    pub(super) fn call_ledger(&mut self, work: &mut LedgerWork) -> Step {
        match self.go_on_with_ledger(work) {
            Ok(Ok(reply)) => Step::Done(Reply::Ledger(reply)),
            Ok(Err(error)) => Step::Done(Reply::Failed(error)),
            Err(block) => Step::Blocked(block),
        }
    }

    /// Waits for the fan-out of a step, then refreshes its verdict: the fan-out may have acknowledged the operation.
    fn finish_step(
        &mut self,
        verdict: Option<&mut StepVerdict>,
        is_fanning_out: &mut bool,
    ) -> Result<(), Block> {
        let Some(view) = verdict.and_then(|verdict| verdict.view.as_deref_mut()) else { return Ok(()) };
        self.await_fanout(view.operation.id).inspect_err(|_| *is_fanning_out = true)?;
        if std::mem::take(is_fanning_out)
            && let Some(known) = self.state.ledger.operations.get(&view.operation.id)
            && (known.fence, known.effect) == (view.operation.fence, view.operation.effect)
        {
            *view = self.view(known);
        }
        Ok(())
    }

    fn go_on_with_ledger(
        &mut self,
        work: &mut LedgerWork,
    ) -> Result<Result<LedgerReply, super::command::BrokerError>, Block> {
        let LedgerWork { call, admitted, verdicts, page, is_fanning_out } = work;
        Ok(Ok(match call {
            LedgerCall::PutContract { queue, group, contract } => {
                return self
                    .put_contract(queue, group, contract)
                    .map(|outcome| outcome.map(LedgerReply::Contract));
            }
            LedgerCall::Contracts(query) => LedgerReply::Contracts(self.contracts(query)),
            LedgerCall::DeleteContract { queue, group } => {
                LedgerReply::ContractDeleted(self.delete_contract(queue, group)?)
            }
            LedgerCall::Admit(admit) => {
                LedgerReply::Admitted(self.admit(admit, admitted)?.then(|| std::mem::take(admitted)))
            }
            LedgerCall::Steps(requests) => {
                let mut messages = 0;
                loop {
                    self.finish_step(verdicts.last_mut(), is_fanning_out)?;
                    let Some(request) = requests.get(verdicts.len()) else { break };
                    if messages >= MESSAGES_PER_TURN {
                        return Err(Block::Yield);
                    }
                    let known = self.state.ledger.operations.get(&request.operation);
                    messages += 1 + known.map_or(0, |operation| operation.deliveries.len());
                    verdicts.push(self.perform(request)?);
                }
                LedgerReply::Steps(std::mem::take(verdicts))
            }
            LedgerCall::Operation(id) => {
                LedgerReply::Operation(self.recall(*id)?.map(|operation| Box::new(self.view(&operation))))
            }
            LedgerCall::Operations(query) => {
                self.list_operations(query, page)?;
                LedgerReply::Operations(std::mem::take(page))
            }
            LedgerCall::Differing(pushes) => {
                self.note_differing(pushes)?;
                LedgerReply::Noted
            }
        }))
    }
}
