//! Steps that add to an operation's record without changing its state: heartbeats and evidence of compensation.

use std::sync::Arc;

use smol_str::SmolStr;

use super::perform::{contract_for, ledger_room, stage_operation};
use super::tokens::proved_fence;
use super::view::{record_bytes, view_of};
use super::{EvidenceKeeper, MESSAGES_PER_TURN, privacy};
use crate::broker::operation::history;
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::steps::{self, Context, Standing, StepKind};
use crate::broker::operation::verdict::Verdict;
use crate::broker::protocol::evidence::{OwnerProof, StepRequest, StepVerdict};
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::Journal;
use crate::format::ledger::Operation;
use crate::format::note::{self, Event, Heartbeat};
use crate::types::OperationId;

/// No compensation is added once there are this many, or their texts are this long.
const COMPENSATIONS_MAX: usize = 32;
const COMPENSATION_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug)]
pub(crate) enum Annotation {
    /// Empty fields were not given.
    Heartbeat { owner: Option<OwnerProof>, attempt: SmolStr, progress: SmolStr },
    /// The broker sets the time and the subject.
    Compensate(Box<Event>),
}

/// Any step. `Step` is a released type that cannot gain variants.
#[derive(Clone, Debug)]
pub(crate) enum AnyStep {
    Transition(StepRequest),
    Annotation(OperationId, Annotation),
}

impl AnyStep {
    pub(crate) fn into_transition(self) -> Option<StepRequest> {
        match self {
            AnyStep::Transition(request) => Some(request),
            AnyStep::Annotation(..) => None,
        }
    }
}

/// Why a step was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Transition(Refusal, StepKind),
    Annotation(Refusal),
    NothingToCompensate,
    TooManyCompensations,
}

/// The result of any step.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) verdict: StepVerdict,
    pub(crate) rejection: Option<Rejection>,
}

impl Outcome {
    pub(crate) fn of(verdict: StepVerdict, kind: StepKind) -> Outcome {
        Outcome { rejection: verdict.refusal.map(|refusal| Rejection::Transition(refusal, kind)), verdict }
    }
}

/// Takes steps of both kinds in order.
pub(crate) struct TakeSteps {
    steps: Vec<AnyStep>,
    outcomes: Vec<Outcome>,
    /// The progress of the current transition.
    verdicts: Vec<StepVerdict>,
    is_fanning_out: bool,
}

impl TakeSteps {
    pub(crate) fn new(steps: Vec<AnyStep>) -> TakeSteps {
        TakeSteps { steps, outcomes: Vec::new(), verdicts: Vec::new(), is_fanning_out: false }
    }
}

impl Task for TakeSteps {
    type Output = Vec<Outcome>;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        keeper: Self::Uses<'_>,
    ) -> Result<Vec<Outcome>, Interrupt> {
        let mut messages = 0;
        while messages < MESSAGES_PER_TURN {
            match self.steps.get(self.outcomes.len()) {
                None => return Ok(std::mem::take(&mut self.outcomes)),
                Some(AnyStep::Annotation(id, annotation)) => {
                    self.outcomes.push(keeper.annotate(cx, *id, annotation)?)
                }
                Some(AnyStep::Transition(request)) => {
                    let verdicts = keeper.take_steps(
                        cx,
                        std::slice::from_ref(request),
                        &mut self.verdicts,
                        &mut self.is_fanning_out,
                    )?;
                    self.outcomes.extend(
                        verdicts.into_iter().map(|verdict| Outcome::of(verdict, request.step.kind())),
                    );
                }
            }
            let view = self.outcomes.last().and_then(|outcome| outcome.verdict.view.as_ref());
            messages += 1 + view.map_or(0, |view| view.operation.deliveries.len());
        }
        Err(Block::Yield.into())
    }
}

impl EvidenceKeeper {
    /// Records an annotation. A repeated one succeeds and changes nothing.
    fn annotate(
        &self,
        cx: &mut Staging<'_, impl Journal>,
        id: OperationId,
        annotation: &Annotation,
    ) -> Result<Outcome, Block> {
        let outcome = |view, rejection| Outcome {
            verdict: StepVerdict { view, token: None, refusal: None },
            rejection,
        };
        let known = self.recall_visible(cx, id)?;
        let Some(known) = known else { return Ok(outcome(None, None)) };
        let context = self.step_context(cx, contract_for(cx.state, &known), &known, None);
        let mut next = Arc::clone(&known);
        let result = match annotation {
            Annotation::Heartbeat { owner, attempt, progress } => {
                let proved = owner.and_then(|owner| proved_fence(cx.state.log(), known.id, &owner));
                heartbeat(&mut next, attempt, progress, &Context { proved, ..context })
                    .map_err(Rejection::Annotation)
            }
            Annotation::Compensate(event) => {
                let subject = cx.subject().unwrap_or_default().into();
                compensate(&mut next, Event { at: context.stamp, subject, ..Event::clone(event) }, &context)
            }
        };
        if !Arc::ptr_eq(&next, &known) {
            ledger_room(cx, record_bytes(&next))?;
            stage_operation(cx, Arc::clone(&next));
        }
        Ok(outcome(Some(Box::new(view_of(cx, &next))), result.err()))
    }
}

fn heartbeat(
    operation: &mut Arc<Operation>,
    attempt: &str,
    progress: &str,
    context: &Context<'_>,
) -> Result<(), Refusal> {
    privacy::check_value(context.contract, "progress", progress)?;
    let standing = Standing::of(operation);
    steps::rule(standing, StepKind::Attempt)?;
    steps::active(operation, context)?;
    let open = operation.attempt.as_ref().filter(|_| standing == Standing::AttemptOpen);
    if !attempt.is_empty() && open.is_none_or(|open| open.id != attempt) {
        return Err(Refusal::AttemptOver);
    }
    let last = note::HEARTBEAT.get(operation).unwrap_or_default();
    let is_same_work =
        note::HEARTBEAT.time(operation) > Some(operation.times.reserved.max(operation.times.effect));
    if progress.is_empty() || last.progress != progress || !is_same_work {
        let next = Heartbeat { count: last.count + 1, progress: progress.into() };
        note::HEARTBEAT.set(Arc::make_mut(operation), &next, context.stamp);
    }
    Ok(())
}

fn compensate(operation: &mut Arc<Operation>, event: Event, context: &Context<'_>) -> Result<(), Rejection> {
    for (field, text) in
        [("resultId", &event.result), ("source", &event.source), ("by", &event.by), ("reason", &event.reason)]
    {
        privacy::check_value(context.contract, field, text).map_err(Rejection::Annotation)?;
    }
    let mut recorded = note::COMPENSATIONS.get(operation).unwrap_or_default();
    if recorded.list.iter().any(|known| (&known.result, &known.source) == (&event.result, &event.source)) {
        return Ok(());
    }
    if Standing::of(operation) != Standing::Terminal && Verdict::of(operation) != Verdict::DoubleEffect {
        return Err(Rejection::NothingToCompensate);
    }
    if recorded.list.len() >= COMPENSATIONS_MAX || recorded.text_bytes() >= COMPENSATION_BYTES_MAX {
        return Err(Rejection::TooManyCompensations);
    }
    let operation = Arc::make_mut(operation);
    history::record(operation, event.clone());
    recorded.list.push(event);
    note::COMPENSATIONS.set(operation, &recorded, context.stamp);
    Ok(())
}
