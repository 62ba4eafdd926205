//! Steps of operations: one at a time, many in one group commit, and inside of a transaction.
//!
//! Invariants:
//! - A field that a step does not take is refused by name, not passed over.
//! - No value is longer than any contract may allow, and none is a document: whoever sends what a provider answered sends
//!   whatever is in it. What one contract forbids beyond that is the broker's to refuse.

use std::fmt::Display;
use std::time::Duration;

use serde::de::IgnoredAny;

use super::contract::VALUE_BYTES_MAX;
use super::model::{StepResponse, StepResult};
use super::record::summary;
use crate::broker::evidence::annotation::{Annotation, AnyStep, Outcome, Rejection, TakeSteps};
use crate::broker::evidence::decisions::{Subject, explain, is_decision};
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::steps::{Step, StepKind};
use crate::broker::protocol::evidence::{OperationView, OwnerProof, StepRequest, StepVerdict};
use crate::config::Limits;
use crate::format::ledger::Evidence;
use crate::format::note::{Event, EventKind};
use crate::service::error::clip;
use crate::service::json::schema::{Timestamp, to_value};
use crate::service::json::{Count, Items, Text, envelope, given};
use crate::service::names::uuid;
use crate::service::permissions::decided_operation;
use crate::service::time::{bad_time, instant};
use crate::service::{Error, Service};
use crate::types::{LeaseId, OperationId, OwnerToken, WallTime};

/// Seconds of a claim that does not say.
const CLAIM_SECONDS: u32 = 60;

envelope!(
    /// An evidence step. Each step accepts only the fields listed for its own route.
    strict EvidenceStep {
        /// The operation's id.
        "operationId" operation: Option<Text<'a>> [required] => {"format": "uuid"},
        /// The step's name, as in the path of its own route.
        "step" step: Option<Text<'a>> [required] => {"enum": step_names()},
        /// Returned by `reserve`, `claim` and a pop with `reserve=true`.
        "ownerToken" token: Option<Text<'a>>,
        /// The operation's fence, as last seen by the caller.
        "fence" fence: Option<Count>,
        /// The lease on the operation's message.
        "leaseId" lease: Option<Text<'a>>,
        /// The duration of a claim. The default is 60.
        "seconds" seconds: Option<Count> => {"minimum": 1},
        /// Where the data needed to resume is stored.
        "reference" reference: Option<Text<'a>>,
        /// The caller's id for a call to the provider.
        "attemptId" attempt: Option<Text<'a>>,
        /// The provider's id of the result, such as a charge id.
        "resultId" result: Option<Text<'a>>,
        /// The system that reported the result.
        "source" source: Option<Text<'a>>,
        /// When the result was observed.
        "observedAt" observed: Option<Text<'a>> => {"format": "date-time"},
        /// What the reconciler found.
        "outcome" outcome: Option<Text<'a>> => {"enum": ["happened", "did_not_happen"]},
        /// Who established the outcome.
        "reconciler" reconciler: Option<Text<'a>>,
        /// Why, in a short text without sensitive data.
        "reason" reason: Option<Text<'a>>,
        /// Who made the decision.
        "by" by: Option<Text<'a>>,
        /// A description of the progress so far.
        "progress" progress: Option<Text<'a>>,
    }
);

/// Steps that somebody can ask for, and the fields that each takes.
const STEPS: [(&str, StepKind, &[&str]); 10] = [
    ("reserve", StepKind::Reserve, &["leaseId"]),
    ("claim", StepKind::Claim, &["seconds"]),
    ("handoff", StepKind::Handoff, &["ownerToken", "fence", "reference"]),
    ("attempt", StepKind::Attempt, &["ownerToken", "fence", "attemptId"]),
    ("confirm", StepKind::Confirm, &["ownerToken", "fence", "resultId", "source", "observedAt"]),
    ("deny", StepKind::Deny, &["ownerToken", "fence", "attemptId", "reason"]),
    ("unknown", StepKind::Unknown, &["ownerToken", "fence", "attemptId", "reason"]),
    (
        "reconcile",
        StepKind::Reconcile,
        &["outcome", "reconciler", "reason", "resultId", "source", "observedAt", "attemptId", "fence"],
    ),
    ("terminate", StepKind::Terminate, &["reason", "by", "attemptId", "fence"]),
    ("reopen", StepKind::Reopen, &["reason", "by", "attemptId", "fence"]),
];

/// The steps that change no state, and their fields.
const ANNOTATIONS: [(&str, &[&str]); 2] = [
    ("heartbeat", &["ownerToken", "fence", "attemptId", "progress"]),
    ("compensate", &["resultId", "source", "observedAt", "by", "reason"]),
];

fn step_names() -> Vec<&'static str> {
    STEPS.iter().map(|(name, ..)| *name).chain(ANNOTATIONS.map(|(name, _)| name)).collect()
}

/// A field that may be there.
type Field<'a> = Option<Option<Text<'a>>>;

/// Reads the fields of one step. Its errors begin with where it stands.
struct Reader<'f, 'a> {
    asked: &'f EvidenceStep<'a>,
    at: String,
}

impl Reader<'_, '_> {
    fn refuse(&self, fault: impl std::fmt::Display) -> Error {
        Error::bad_request(format!("{}{fault}", self.at))
    }

    /// A text for the ledger, which may be empty.
    fn text(&self, name: &'static str, field: &Field<'_>) -> Result<String, Error> {
        value(&self.at, name, given(field).unwrap_or_default()).map(str::to_owned)
    }

    fn required(&self, name: &'static str, field: &Field<'_>) -> Result<String, Error> {
        let text = self.text(name, field)?;
        if text.is_empty() { Err(self.refuse(format_args!("{name} is required"))) } else { Ok(text) }
    }

    fn evidence(&self) -> Result<Evidence, Error> {
        evidence(&self.at, &self.asked.result, &self.asked.source, &self.asked.observed)
    }

    /// What the owner shows, where an owner acts.
    fn owner(&self) -> Result<Option<OwnerProof>, Error> {
        let missing = |name: &str| {
            self.refuse(format_args!(
                "{name} is required: it is returned by reserve, claim and pops with reserve=true"
            ))
        };
        let token = given(&self.asked.token).ok_or_else(|| missing("ownerToken"))?;
        let Count(fence) = self.asked.fence.flatten().ok_or_else(|| missing("fence"))?;
        Ok(proof(token, fence))
    }

    fn annotation(&self, name: &str) -> Result<Annotation, Error> {
        let asked = self.asked;
        if name == "heartbeat" {
            let (attempt, progress) = (
                self.text("attemptId", &asked.attempt)?.into(),
                self.text("progress", &asked.progress)?.into(),
            );
            return Ok(Annotation::Heartbeat { owner: self.owner()?, attempt, progress });
        }
        self.required("resultId", &asked.result)?;
        let (by, reason) = (self.required("by", &asked.by)?, self.text("reason", &asked.reason)?);
        Ok(Annotation::Compensate(Box::new(
            Event::reporting(EventKind::Compensated, &self.evidence()?).decided(&by, &reason),
        )))
    }

    fn step(&self, kind: StepKind, limits: &Limits) -> Result<Step, Error> {
        let asked = self.asked;
        Ok(match kind {
            StepKind::Reserve => {
                let lease = self.required("leaseId", &asked.lease)?;
                // What is no id is as unknown as the lease that nobody has.
                Step::Reserve { lease: LeaseId(uuid(&lease).unwrap_or_default()) }
            }
            StepKind::Claim => {
                let limit = limits.lease_seconds_max;
                let seconds = match asked.seconds.flatten() {
                    None => Some(CLAIM_SECONDS),
                    Some(Count(seconds)) => {
                        u32::try_from(seconds).ok().filter(|seconds| (1..=limit).contains(seconds))
                    }
                };
                let seconds = seconds.ok_or_else(|| {
                    self.refuse(format_args!("seconds must be from 1 to {limit} (limits.lease_seconds_max)"))
                })?;
                Step::Claim { seconds }
            }
            StepKind::Handoff => Step::Handoff { reference: self.required("reference", &asked.reference)? },
            StepKind::Attempt => Step::Attempt { id: self.required("attemptId", &asked.attempt)? },
            StepKind::Confirm => Step::Confirm { evidence: self.evidence()? },
            StepKind::Deny => Step::Deny {
                id: self.required("attemptId", &asked.attempt)?,
                reason: self.text("reason", &asked.reason)?,
            },
            StepKind::Unknown => Step::Unknown {
                id: self.required("attemptId", &asked.attempt)?,
                reason: self.text("reason", &asked.reason)?,
            },
            StepKind::Reconcile => {
                let happened = match given(&asked.outcome) {
                    Some("happened") => Some(self.evidence()?),
                    Some("did_not_happen") => None,
                    _ => return Err(self.refuse("outcome must be happened or did_not_happen")),
                };
                Step::Reconcile {
                    happened,
                    by: self.required("reconciler", &asked.reconciler)?,
                    reason: self.text("reason", &asked.reason)?,
                }
            }
            StepKind::Terminate => Step::Terminate {
                reason: self.required("reason", &asked.reason)?,
                by: self.required("by", &asked.by)?,
            },
            StepKind::Reopen => Step::Reopen {
                reason: self.required("reason", &asked.reason)?,
                by: self.required("by", &asked.by)?,
            },
            StepKind::LeaseEnd => {
                return Err(self.refuse("this step cannot be requested"));
            }
        })
    }
}

/// A value that may enter the ledger, as far as that can be said without a contract.
pub(crate) fn value<'t>(at: &dyn Display, name: &'static str, text: &'t str) -> Result<&'t str, Error> {
    if text.len() > VALUE_BYTES_MAX as usize {
        let fault = format!("{at}{name} takes {} bytes, the limit is {VALUE_BYTES_MAX}", text.len());
        return Err(Error::unprocessable("value_too_long", fault).with("invalid", name));
    }
    if text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok() {
        let fault = format!(
            "{at}{name} is a JSON document, which may contain sensitive data; send a reference or a sentence"
        );
        return Err(Error::unprocessable("value_forbidden", fault).with("invalid", name));
    }
    Ok(text)
}

/// Evidence as a step or an acknowledgement carries it.
pub(super) fn evidence(
    at: &dyn Display,
    result: &Field<'_>,
    source: &Field<'_>,
    observed: &Field<'_>,
) -> Result<Evidence, Error> {
    let observed = match given(observed) {
        None => WallTime(0),
        Some(text) => instant(text).ok_or_else(|| bad_time(&format!("{at}observedAt"), text))?,
    };
    Ok(Evidence {
        result: value(at, "resultId", given(result).unwrap_or_default())?.into(),
        source: value(at, "source", given(source).unwrap_or_default())?.into(),
        observed,
        recorded: WallTime(0),
    })
}

/// What an owner shows; nothing where the token cannot be one of ours.
pub(super) fn proof(token: &str, fence: u64) -> Option<OwnerProof> {
    Some(OwnerProof { fence, token: OwnerToken(uuid(token)?) })
}

impl EvidenceStep<'_> {
    /// The step's name, operation id and outcome as they were sent, for the audit log.
    pub(crate) fn summary(&self) -> Option<(&str, &str, Option<&str>)> {
        Some((given(&self.step)?, given(&self.operation)?, given(&self.outcome)))
    }

    /// Every field that is there.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        let texts = [
            ("operationId", &self.operation),
            ("step", &self.step),
            ("ownerToken", &self.token),
            ("leaseId", &self.lease),
            ("reference", &self.reference),
            ("attemptId", &self.attempt),
            ("resultId", &self.result),
            ("source", &self.source),
            ("observedAt", &self.observed),
            ("outcome", &self.outcome),
            ("reconciler", &self.reconciler),
            ("reason", &self.reason),
            ("by", &self.by),
            ("progress", &self.progress),
        ];
        let numbers = [("fence", self.fence), ("seconds", self.seconds)];
        let texts = texts.into_iter().filter(|(_, field)| field.as_ref().is_some_and(Option::is_some));
        let numbers = numbers.into_iter().filter(|(_, field)| field.flatten().is_some());
        texts.map(|(name, _)| name).chain(numbers.map(|(name, _)| name))
    }

    /// The request for a step that a path names.
    fn request(
        &self,
        id: &str,
        name: &str,
        at: String,
        own: &[&str],
        limits: &Limits,
    ) -> Result<AnyStep, Error> {
        let reader = Reader { asked: self, at };
        let transitions = STEPS.into_iter().map(|(name, kind, takes)| (name, Some(kind), takes));
        let all = transitions.chain(ANNOTATIONS.map(|(name, takes)| (name, None, takes)));
        let Some((_, kind, takes)) = all.clone().find(|(known, ..)| *known == name) else {
            let known: Vec<&str> = all.map(|(name, ..)| name).collect();
            return Err(reader.refuse(format_args!(
                "step is {:?}, it must be one of {}",
                clip(name, 100),
                known.join(", ")
            )));
        };
        if let Some(field) = self.names().find(|field| !takes.contains(field) && !own.contains(field)) {
            return Err(reader.refuse(format_args!("{field} is not a field of {name}")));
        }
        let Some(kind) = kind else {
            return Ok(AnyStep::Annotation(operation_id(id), reader.annotation(name)?));
        };
        let owner = if takes.contains(&"ownerToken") {
            reader.owner()?
        } else if is_decision(kind) {
            Subject::new(given(&self.attempt), self.fence.flatten().map(|Count(fence)| fence)).encode()
        } else {
            None
        };
        // What is no id is as unknown as the id that no operation has.
        Ok(AnyStep::Transition(StepRequest {
            operation: operation_id(id),
            step: reader.step(kind, limits)?,
            owner,
        }))
    }
}

/// An operation's id. A text that is none becomes zero, which no operation has.
pub(super) fn operation_id(text: &str) -> OperationId {
    OperationId(uuid(text).unwrap_or_default())
}

/// Like `any_requests`, where only steps that change the state are allowed.
pub(crate) fn requests(steps: &Items<EvidenceStep<'_>>, limits: &Limits) -> Result<Vec<StepRequest>, Error> {
    let transition = |(index, step): (usize, AnyStep)| {
        step.into_transition().ok_or_else(|| {
Error::bad_request(format!("steps[{index}]: heartbeat and compensate cannot be part of this request; send them separately"))
})
    };
    any_requests(steps, limits)?.into_iter().enumerate().map(transition).collect()
}

/// The requests of a list of steps that name their operations.
pub(crate) fn any_requests(
    Items(steps): &Items<EvidenceStep<'_>>,
    limits: &Limits,
) -> Result<Vec<AnyStep>, Error> {
    let limit = limits.pop_batch_max as usize;
    if steps.len() > limit {
        return Err(Error::bad_request(format!(
            "there are {} steps, the limit is {limit} (limits.pop_batch_max)",
            steps.len()
        )));
    }
    let request = |(index, asked): (usize, &EvidenceStep<'_>)| {
        let at = format!("steps[{index}]: ");
        let missing = |name: &str| Error::bad_request(format!("{at}{name} is required"));
        let id = given(&asked.operation).ok_or_else(|| missing("operationId"))?;
        let name = given(&asked.step).ok_or_else(|| missing("step"))?;
        asked.request(id, name, at.clone(), &["operationId", "step"], limits)
    };
    steps.iter().enumerate().map(request).collect()
}

impl Service {
    /// Takes the step called `name`, and returns the operation's record with the step's results.
    pub(crate) async fn step(
        &self,
        id: &str,
        name: &str,
        asked: &EvidenceStep<'_>,
    ) -> Result<StepResponse, Error> {
        let request = asked.request(id, name, String::new(), &[], &self.config.limits)?;
        let outcome = self
            .take_steps(vec![request])
            .await?
            .pop()
            .ok_or_else(|| Error::internal("the broker did not return a result"))?;
        let operation = told(&outcome.verdict).ok_or_else(no_such_operation)?;
        match outcome.rejection {
            None => Ok(operation),
            Some(rejection) => Err(rejected(rejection).with("operation", to_value(&operation))),
        }
    }

    /// Takes steps in order. If the caller may not take one of them, none is taken.
    pub(crate) async fn take_steps(&self, mut steps: Vec<AnyStep>) -> Result<Vec<Outcome>, Error> {
        let decided = steps
            .iter_mut()
            .filter_map(|step| match step {
                AnyStep::Transition(request) => decided_operation(request),
                AnyStep::Annotation(id, Annotation::Compensate(_)) => Some(id),
                AnyStep::Annotation(_, Annotation::Heartbeat { .. }) => None,
            })
            .collect();
        self.check_decisions(decided).await?;
        if steps.iter().any(|step| matches!(step, AnyStep::Annotation(..))) {
            return self.within(Duration::ZERO, self.handle()?.run(TakeSteps::new(steps))).await;
        }
        let requests: Vec<StepRequest> = steps.into_iter().filter_map(AnyStep::into_transition).collect();
        let kinds: Vec<StepKind> = requests.iter().map(|request| request.step.kind()).collect();
        let verdicts = self.within(Duration::ZERO, self.handle()?.take_steps(requests)).await?;
        Ok(verdicts.into_iter().zip(kinds).map(|(verdict, kind)| Outcome::of(verdict, kind)).collect())
    }

    /// Looks up an operation.
    pub(crate) async fn operation(&self, id: &str) -> Result<OperationView, Error> {
        let found = self.within(Duration::ZERO, self.handle()?.operation(operation_id(id))).await?;
        found.ok_or_else(no_such_operation)
    }
}

/// The verdict on one of many steps, unless it was rejected.
pub(crate) fn result(verdict: &StepVerdict) -> StepResult {
    let Some(operation) = told(verdict) else {
        let (code, text) = NO_SUCH_OPERATION;
        return StepResult {
            success: false,
            code: Some(code),
            error: Some(text.to_owned()),
            operation: None,
        };
    };
    StepResult { success: true, code: None, error: None, operation: Some(operation) }
}

/// Code and text for an operation that is not there.
const NO_SUCH_OPERATION: (&str, &str) = (
    "no_such_operation",
    "no such operation: it never existed, or its evidence is beyond its retention horizon",
);

/// An operation that is not there.
pub(super) fn no_such_operation() -> Error {
    let (code, text) = NO_SUCH_OPERATION;
    Error::missing(code, text)
}

/// The record of a step's operation, with what only this answer says.
pub(crate) fn told(verdict: &StepVerdict) -> Option<StepResponse> {
    let view = verdict.view.as_deref()?;
    Some(StepResponse {
        record: summary(view),
        owner_token: verdict.token.map(|token| token.text()),
        call_before: view.call_before.map(Timestamp),
    })
}

pub(crate) fn refused(refusal: Refusal, kind: StepKind) -> Error {
    let (code, text) = explain(refusal, kind);
    match refusal {
        // What a contract keeps out of the ledger is wrong in every state.
        Refusal::ValueForbidden { field } | Refusal::ValueTooLong { field, .. } => {
            Error::unprocessable(code, text).with("invalid", field)
        }
        _ => Error::conflict(code, text),
    }
}

fn rejected(rejection: Rejection) -> Error {
    match rejection {
        Rejection::Transition(refusal, kind) => refused(refusal, kind),
        Rejection::Annotation(refusal) => refused(refusal, StepKind::Attempt),
        Rejection::NothingToCompensate => Error::conflict(
            "not_terminal",
            "only a terminated operation or a double effect can be compensated",
        ),
        Rejection::TooManyCompensations => Error::conflict(
            "too_many_compensations",
            "the operation's list of compensations is full; record further ones in your own system",
        ),
    }
}

/// One result of a batch.
pub(crate) fn batch_result(outcome: &Outcome) -> StepResult {
    let Some(error) = outcome.rejection.map(rejected) else { return result(&outcome.verdict) };
    StepResult {
        success: false,
        code: Some(error.code()),
        error: Some(error.into_text()),
        operation: told(&outcome.verdict),
    }
}
