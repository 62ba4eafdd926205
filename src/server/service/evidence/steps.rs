//! Steps of operations: one at a time, many in one group commit, and inside of a transaction.
//!
//! Invariants:
//! - A field that a step does not take is refused by name, not passed over.
//! - No value is longer than any contract may allow, and none is a document: whoever sends what a provider answered sends
//!   whatever is in it. What one contract forbids beyond that is the broker's to refuse.

use std::fmt::Display;

use comb_broker::config::Limits;
use comb_broker::evidence::ReadOperation;
pub(crate) use comb_broker::evidence::RepeatAttempts;
use comb_broker::operation::{Rejection, Report, Step, StepKind, Subject};
pub(crate) use comb_broker::protocol::StepVerdict;
use comb_broker::protocol::{OperationView, OwnerProof, StepRequest};
use comb_storage::format::ledger::Evidence;
use comb_storage::types::{LeaseId, OperationId, OwnerToken, WallTime};
use serde::de::IgnoredAny;

use super::contract::VALUE_BYTES_MAX;
use super::model::{LookupFirst, StepResponse, StepResult};
use super::record::summary;
use crate::service::error::clip;
use crate::service::json::schema::{Timestamp, to_value};
use crate::service::json::{Count, Items, Text, envelope, given};
use crate::service::names::uuid;
use crate::service::time::{bad_time, instant};
use crate::service::{Error, Service};

/// Seconds of a claim that does not say.
const CLAIM_SECONDS: u32 = 60;
/// Maximum of `attemptSeconds` and of a lookup claim. They follow from a worker's timeout, not from its lease.
const WINDOW_MAX: (u32, &str) = (1_296_000, "15 days");
const LOOKUP_SECONDS: u32 = 30;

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
        /// The `revision` of the record that the caller has read. The step then applies as stated, or is rejected and changes nothing.
        "revision" revision: Option<Text<'a>>,
        /// The lease on the operation's message.
        "leaseId" lease: Option<Text<'a>>,
        /// The duration of a claim. The default is 60, and 30 for `lookup`.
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
        /// The time from the attempt to `callBefore`, if it is longer than the contract's `attemptMaxSeconds`.
        "attemptSeconds" attempt_seconds: Option<Count> => {"minimum": 1},
        /// The id of the worker that looks the outcome up. An operator's `reconcile` has none.
        "lookupId" lookup: Option<Text<'a>>,
        /// Ends the lookup's claim and the recheck.
        "finished" finished: Option<bool>,
        /// Requires a local commit for this operation, even if the contract does not.
        "requireLocalCommit" require_local_commit: Option<bool>,
        /// Requires a failure step if this operation fails, even if the contract does not.
        "requireFailureStep" require_failure_step: Option<bool>,
    }
);

/// The steps that a client can request, and the fields that each takes.
const STEPS: [(&str, StepKind, &[&str]); 17] = [
    ("reserve", StepKind::Reserve, &["leaseId"]),
    ("claim", StepKind::Claim, &["seconds"]),
    ("handoff", StepKind::Handoff, &["ownerToken", "fence", "reference"]),
    (
        "attempt",
        StepKind::Attempt,
        &["ownerToken", "fence", "attemptId", "attemptSeconds", "requireLocalCommit", "requireFailureStep"],
    ),
    (
        "confirm",
        StepKind::Confirm,
        &["ownerToken", "fence", "resultId", "source", "observedAt", "requireLocalCommit"],
    ),
    ("deny", StepKind::Deny, &["ownerToken", "fence", "attemptId", "reason", "requireFailureStep"]),
    ("unknown", StepKind::Unknown, &["ownerToken", "fence", "attemptId", "reason"]),
    (
        "reconcile",
        StepKind::Reconcile,
        &[
            "outcome",
            "reconciler",
            "reason",
            "resultId",
            "source",
            "observedAt",
            "attemptId",
            "fence",
            "revision",
            "lookupId",
            "requireLocalCommit",
        ],
    ),
    ("terminate", StepKind::Terminate, &["reason", "by", "attemptId", "fence", "revision"]),
    ("reopen", StepKind::Reopen, &["reason", "by", "attemptId", "fence", "revision"]),
    ("heartbeat", StepKind::Heartbeat, &["ownerToken", "fence", "attemptId", "progress"]),
    ("compensate", StepKind::Compensate, &["resultId", "source", "observedAt", "by", "reason", "revision"]),
    ("commit", StepKind::Commit, &["resultId", "by", "reason", "ownerToken", "fence", "revision"]),
    (
        "conclude",
        StepKind::Conclude,
        &["resultId", "source", "observedAt", "by", "reason", "attemptId", "fence", "revision"],
    ),
    ("postpone", StepKind::Postpone, &["ownerToken", "fence", "attemptId", "reason", "requireFailureStep"]),
    (
        "lookup",
        StepKind::Lookup,
        &["lookupId", "seconds", "attemptSeconds", "requireLocalCommit", "requireFailureStep", "finished"],
    ),
    (
        "found",
        StepKind::Found,
        &["resultId", "source", "observedAt", "reconciler", "revision", "requireLocalCommit"],
    ),
];

fn step_names() -> Vec<&'static str> {
    STEPS.iter().map(|(name, ..)| *name).collect()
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

    fn revision(&self) -> Result<Option<u64>, Error> {
        let text = self.asked.revision.as_ref().and_then(Option::as_ref);
        let revision = text.map(|text| u64::from_str_radix(text.as_str(), 16)).transpose();
        revision.map_err(|_| self.refuse("revision must be the value in the operation's record"))
    }

    /// A duration of at most `limit` seconds, which `origin` explains.
    fn seconds(
        &self,
        name: &str,
        field: Option<Option<Count>>,
        (limit, origin): (u32, &str),
    ) -> Result<Option<u32>, Error> {
        let Some(Count(seconds)) = field.flatten() else { return Ok(None) };
        let seconds = u32::try_from(seconds).ok().filter(|seconds| (1..=limit).contains(seconds));
        seconds
            .map(Some)
            .ok_or_else(|| self.refuse(format_args!("{name} must be from 1 to {limit} ({origin})")))
    }

    fn report(&self, by: String) -> Result<Report, Error> {
        let reason = self.text("reason", &self.asked.reason)?.into();
        let Evidence { result, source, observed, .. } = self.evidence()?;
        Ok(Report { result, source, observed, by: by.into(), reason })
    }

    fn step(&self, kind: StepKind, limits: &Limits) -> Result<Step, Error> {
        let asked = self.asked;
        if matches!(kind, StepKind::Compensate | StepKind::Found) {
            self.required("resultId", &asked.result)?;
        }
        Ok(match kind {
            StepKind::Reserve => {
                let lease = self.required("leaseId", &asked.lease)?;
                // What is no id is as unknown as the lease that nobody has.
                Step::Reserve { lease: LeaseId(uuid(&lease).unwrap_or_default()) }
            }
            StepKind::Claim => Step::Claim {
                seconds: self
                    .seconds(
                        "seconds",
                        asked.seconds,
                        (limits.lease_seconds_max, "limits.lease_seconds_max"),
                    )?
                    .unwrap_or(CLAIM_SECONDS),
            },
            StepKind::Handoff => Step::Handoff { reference: self.required("reference", &asked.reference)? },
            StepKind::Attempt => Step::Attempt { id: self.required("attemptId", &asked.attempt)? },
            StepKind::Confirm => Step::Confirm { evidence: self.evidence()? },
            StepKind::Deny => Step::Deny {
                id: match given(&asked.attempt) {
                    Some(_) => self.required("attemptId", &asked.attempt)?,
                    None => String::new(),
                },
                reason: self.text("reason", &asked.reason)?,
            },
            StepKind::Unknown => Step::Unknown {
                id: self.required("attemptId", &asked.attempt)?,
                reason: self.text("reason", &asked.reason)?,
            },
            StepKind::Reconcile => {
                let happened = match given(&asked.outcome) {
                    Some("happened") => Some(self.evidence()?),
                    Some("did_not_happen") => {
                        if given(&asked.result).is_some() {
                            return Err(self.refuse(
                                "resultId contradicts did_not_happen, which allows another attempt; if you found the \
                                 effect, send the outcome happened",
                            ));
                        }
                        None
                    }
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
            StepKind::Postpone => Step::Postpone {
                id: self.text("attemptId", &asked.attempt)?,
                reason: self.text("reason", &asked.reason)?,
            },
            StepKind::Heartbeat => Step::Heartbeat {
                attempt: self.text("attemptId", &asked.attempt)?.into(),
                progress: self.text("progress", &asked.progress)?.into(),
            },
            StepKind::Lookup => {
                let seconds = self.seconds("seconds", asked.seconds, WINDOW_MAX)?.unwrap_or(LOOKUP_SECONDS);
                Step::Lookup {
                    id: self.required("lookupId", &asked.lookup)?.into(),
                    seconds: (asked.finished.flatten() != Some(true)).then_some(seconds),
                }
            }
            StepKind::Found => Step::Found {
                evidence: self.evidence()?,
                by: self.required("reconciler", &asked.reconciler)?,
            },
            StepKind::Commit => Step::Commit(self.report(self.text("by", &asked.by)?)?),
            StepKind::Conclude => Step::Conclude(self.report(self.text("by", &asked.by)?)?),
            StepKind::Compensate => Step::Compensate(self.report(self.required("by", &asked.by)?)?),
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
            ("revision", &self.revision),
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
            ("lookupId", &self.lookup),
        ];
        let others = [
            ("fence", self.fence.flatten().is_some()),
            ("seconds", self.seconds.flatten().is_some()),
            ("attemptSeconds", self.attempt_seconds.flatten().is_some()),
            ("finished", self.finished.flatten().is_some()),
            ("requireLocalCommit", self.require_local_commit.flatten().is_some()),
            ("requireFailureStep", self.require_failure_step.flatten().is_some()),
        ];
        let texts = texts.map(|(name, field)| (name, field.as_ref().is_some_and(Option::is_some)));
        texts.into_iter().chain(others).filter_map(|(name, is_given)| is_given.then_some(name))
    }

    /// The request for a step that a path names.
    fn request(
        &self,
        id: &str,
        name: &str,
        at: String,
        own: &[&str],
        limits: &Limits,
    ) -> Result<StepRequest, Error> {
        let reader = Reader { asked: self, at };
        let Some((_, kind, takes)) = STEPS.into_iter().find(|(known, ..)| *known == name) else {
            return Err(reader.refuse(format_args!(
                "step is {:?}, it must be one of {}",
                clip(name, 100),
                step_names().join(", ")
            )));
        };
        if let Some(field) = self.names().find(|field| !takes.contains(field) && !own.contains(field)) {
            return Err(reader.refuse(format_args!("{field} is not a field of {name}")));
        }
        let subject = match kind.is_decision() || kind == StepKind::Conclude {
            true => Subject::new(given(&self.attempt), self.fence.flatten().map(|Count(fence)| fence)),
            false => Subject::default(),
        };
        let owner =
            if takes.contains(&"ownerToken") && kind != StepKind::Commit { reader.owner()? } else { None };
        let lookup = reader.text("lookupId", &self.lookup)?;
        Ok(StepRequest {
            subject,
            revision: reader.revision()?,
            attempt_seconds: reader.seconds("attemptSeconds", self.attempt_seconds, WINDOW_MAX)?,
            lookup: (!lookup.is_empty()).then(|| lookup.into()),
            requires_local_commit: self.require_local_commit.flatten() == Some(true),
            requires_failure_step: self.require_failure_step.flatten() == Some(true),
            ..StepRequest::new(operation_id(id), reader.step(kind, limits)?, owner)
        })
    }
}

/// An operation's id. A text that is none becomes zero, which no operation has.
pub(super) fn operation_id(text: &str) -> OperationId {
    OperationId(uuid(text).unwrap_or_default())
}

/// The requests of a list of steps that name their operations.
pub(crate) fn requests(
    Items(steps): &Items<EvidenceStep<'_>>,
    limits: &Limits,
) -> Result<Vec<StepRequest>, Error> {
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
        let operation = told(&outcome).ok_or_else(no_such_operation)?;
        match outcome.rejection {
            None => Ok(operation),
            Some(rejection) => Err(rejected(rejection).with("operation", to_value(&operation))),
        }
    }

    /// Takes steps in order. If the caller may not take one of them, none is taken.
    pub(crate) async fn take_steps(&self, mut steps: Vec<StepRequest>) -> Result<Vec<StepVerdict>, Error> {
        self.check_decisions(&mut steps).await?;
        self.check_may_attempt(&steps)?;
        let attempts = RepeatAttempts::among(&steps);
        let outcomes = self.take_controlled(steps).await?;
        self.repeat_attempts(attempts).await.map(|()| outcomes)
    }

    /// Call it between the commit of a request's steps and its response.
    pub(crate) async fn repeat_attempts(&self, attempts: Option<RepeatAttempts>) -> Result<(), Error> {
        match attempts {
            Some(attempts) => Box::pin(self.run(attempts)).await,
            None => Ok(()),
        }
    }

    /// Looks up an operation.
    pub(crate) async fn operation(&self, id: &str) -> Result<OperationView, Error> {
        let found = self.run(ReadOperation(operation_id(id))).await?;
        found.ok_or_else(no_such_operation)
    }
}

/// The result of one step of a batch.
pub(crate) fn result(verdict: &StepVerdict) -> StepResult {
    let operation = told(verdict);
    let error = verdict.rejection.map(rejected).or_else(|| operation.is_none().then(no_such_operation));
    StepResult {
        success: error.is_none(),
        code: error.as_ref().map(Error::code),
        error: error.map(Error::into_text),
        operation,
    }
}

/// The error for an unknown operation.
pub(super) fn no_such_operation() -> Error {
    Error::missing(
        "no_such_operation",
        "no such operation: it never existed, or its evidence is beyond its retention horizon",
    )
}

/// The record of a step's operation, with what only this answer says.
pub(crate) fn told(verdict: &StepVerdict) -> Option<StepResponse> {
    let view = verdict.view.as_deref()?;
    Some(StepResponse {
        record: summary(view),
        unchanged: verdict.is_redundant.then_some(true),
        owner_token: verdict.token.map(|token| token.text()),
        call_before: view.call_before.map(Timestamp),
        lookup_first: verdict
            .seconds_since_restore
            .map(|seconds_since_restore| LookupFirst { seconds_since_restore }),
    })
}

pub(crate) fn rejected(rejection: Rejection) -> Error {
    let (code, text) = (rejection.code(), rejection.to_string());
    match rejection {
        // What a contract keeps out of the ledger is wrong in every state.
        Rejection::ValueForbidden { field }
        | Rejection::ValueTooLong { field, .. }
        | Rejection::InvalidResult { field } => Error::unprocessable(code, text).with("invalid", field),
        Rejection::InvalidCompensation => Error::unprocessable(code, text).with("invalid", "resultId"),
        _ => Error::conflict(code, text),
    }
}
