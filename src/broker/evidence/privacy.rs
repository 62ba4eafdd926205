//! What a contract keeps out of the ledger, and the encryption of the errors that workers report.
//!
//! Invariant: of what is refused nothing is stored. Must not: know payloads; whole documents were refused before.

use std::borrow::Cow;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{Evidence, Operation};

use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::staging::Staging;

/// Looks at every text that a step brings.
///
/// # Errors
/// The field, and why it may not enter.
pub(super) fn check(contract: &Contract, step: &Step) -> Result<(), Rejection> {
    let value = |field, text: &str| check_value(contract, field, text);
    match step {
        Step::Handoff { reference } => value("reference", reference),
        Step::Attempt { id } => value("attemptId", id),
        Step::Confirm { evidence } => check_evidence(contract, evidence),
        Step::Deny { id, reason } | Step::Unknown { id, reason } | Step::Postpone { id, reason } => {
            value("attemptId", id).and_then(|()| value("reason", reason))
        }
        Step::Reconcile { happened, by, reason } => {
            if let Some(evidence) = happened {
                check_evidence(contract, evidence)?;
            }
            value("reconciler", by).and_then(|()| value("reason", reason))
        }
        Step::Terminate { reason, by } | Step::Reopen { reason, by } => {
            value("reason", reason).and_then(|()| value("by", by))
        }
        Step::Found { evidence, by } => check_evidence(contract, evidence).and(value("reconciler", by)),
        Step::Commit(report) | Step::Conclude(report) | Step::Compensate(report) => {
            value("resultId", &report.result)?;
            value("source", &report.source)?;
            value("by", &report.by)?;
            value("reason", &report.reason)
        }
        Step::Heartbeat { progress, .. } => value("progress", progress),
        // Only the digest of a lookup's id is stored.
        Step::Lookup { .. } | Step::Reserve { .. } | Step::Claim { .. } | Step::LeaseEnd { .. } => Ok(()),
    }
}

/// The stored form of a worker's error. `view_of` decrypts it.
pub(super) fn stored_error<'a>(cx: &Staging<'_>, operation: &Operation, error: &'a str) -> Cow<'a, str> {
    let key = operation.deliveries.last().and_then(|last| cx.state.key_at(last.partition, last.offset));
    cx.stored_error(operation.group, key, operation.id.0, error)
}

/// The step with the stored form of its reason, if it reports a worker's error.
pub(super) fn stored_step(cx: &Staging<'_>, operation: &Operation, step: &Step) -> Option<Step> {
    let stored = |reason: &str| stored_error(cx, operation, reason).into_owned();
    match step {
        Step::Deny { id, reason } => Some(Step::Deny { id: id.clone(), reason: stored(reason) }),
        Step::Unknown { id, reason } => Some(Step::Unknown { id: id.clone(), reason: stored(reason) }),
        Step::Postpone { id, reason } => Some(Step::Postpone { id: id.clone(), reason: stored(reason) }),
        _ => None,
    }
}

pub(super) fn check_evidence(contract: &Contract, evidence: &Evidence) -> Result<(), Rejection> {
    check_value(contract, "resultId", &evidence.result)?;
    check_value(contract, "source", &evidence.source)
}

/// Checks one text.
pub(super) fn check_value(contract: &Contract, field: &'static str, text: &str) -> Result<(), Rejection> {
    let (bytes, limit) = (u32::try_from(text.len()).unwrap_or(u32::MAX), contract.value_bytes_max);
    if limit > 0 && bytes > limit {
        return Err(Rejection::ValueTooLong { field, bytes, limit });
    }
    match contract.forbidden.iter().any(|place| says(text, place)) {
        true => Err(Rejection::ValueForbidden { field }),
        false => Ok(()),
    }
}

/// Whether a text gives the value of a field: its name, and behind it an equals sign or a colon.
fn says(text: &str, place: &str) -> bool {
    let name = place.rsplit('/').next().unwrap_or(place);
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    !name.is_empty()
        && text.match_indices(name).any(|(at, _)| {
            let (before, behind) = (text.get(..at), text.get(at + name.len()..));
            let begins = before.is_some_and(|before| !before.ends_with(is_word));
            let behind = behind.unwrap_or_default().trim_start_matches(['"', '\'', ' ']);
            begins && behind.starts_with([':', '='])
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_refused_by_the_name_of_its_field_and_by_its_length() {
        let contract = Contract {
            forbidden: vec!["/card/number".to_owned()],
            value_bytes_max: 40,
            ..Contract::default()
        };
        let check = |text: &str| check(&contract, &Step::Attempt { id: text.to_owned() });
        assert_eq!(check("the number of tries is over"), Ok(()));
        let forbidden = Err(Rejection::ValueForbidden { field: "attemptId" });
        for text in ["number=4111", "card \"number\": 4111", "x,number : 1"] {
            assert_eq!(check(text), forbidden, "{text}");
        }
        assert_eq!(check("phonenumber=1"), Ok(()), "another field");
        let long = Err(Rejection::ValueTooLong { field: "attemptId", bytes: 41, limit: 40 });
        assert_eq!(check(&"x".repeat(41)), long);
    }
}
