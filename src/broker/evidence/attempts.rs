//! Writes an attempt a second time before its worker learns that it may call the provider (`docs/adr/0109`).
//!
//! After a power cut, a last commit that the disk has erased leaves no trace. The second record is staged only when the first is
//! durable, so it is in a later commit, and the loss of one of them cannot hide the attempt.

use std::sync::Arc;

use comb_storage::format::ledger::Effect;
use comb_storage::types::OperationId;

use super::holes::step_bytes;
use super::keeper::MESSAGES_PER_TURN;
use super::stage::{ledger_room, stage_operation};
use crate::operation::step::Step;
use crate::protocol::evidence::StepRequest;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::tasks;

/// The operations and the ids of the attempts among the steps of a request. Run it after that request's commit.
pub struct RepeatAttempts(Vec<(OperationId, String)>);

impl RepeatAttempts {
    /// `None` if no step is an attempt.
    pub fn among(steps: &[StepRequest]) -> Option<RepeatAttempts> {
        let attempts = steps.iter().filter_map(|it| match &it.step {
            Step::Attempt { id } => Some((it.operation, id.clone())),
            _ => None,
        });
        Some(RepeatAttempts(attempts.collect())).filter(|it| !it.0.is_empty())
    }

    fn stage(&mut self, cx: &mut Staging<'_>) -> Result<(), Interrupt> {
        let mut messages = 0;
        while let Some((operation, id)) = self.0.last() {
            if messages >= MESSAGES_PER_TURN {
                return Err(Wait::Yield.into());
            }
            // A rejected attempt needs no record, and one that has ended has a later one.
            let open = cx.state.ledger().operations.get(operation).filter(|it| {
                it.effect == Effect::Attempted && it.attempt.as_ref().is_some_and(|attempt| attempt.id == *id)
            });
            if let Some(open) = open.map(Arc::clone) {
                ledger_room(cx, step_bytes(&open))?;
                messages += 1 + open.deliveries.len();
                stage_operation(cx, open);
            }
            self.0.pop();
        }
        Ok(())
    }
}

tasks! {
    impl Task for RepeatAttempts => () {
        |task, cx| task.stage(cx);
    }
}
