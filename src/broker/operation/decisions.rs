//! Protects `reconcile`, `reopen` and `terminate` from delayed and repeated requests.
//!
//! A decision about one attempt must not apply to a later one. A request can name its attempt. In addition, a request that
//! allowed another attempt is remembered by its digest and never applied twice.

use comb_storage::format::ledger::{Decisions, Operation};
use comb_storage::format::sha256;
use comb_storage::types::WallTime;

use super::rejection::Rejection;
use super::step::Step;

/// Digests kept per operation. With this many, a request has to name its attempt.
const DIGESTS_MAX: usize = 32;

/// Part of the stored digest of a request that names its subject. Bit 0 is set for a fence, and bit 1 for an attempt.
const SUBJECT_TAG: u64 = u64::from_be_bytes(*b"subject\0");

pub(crate) fn digest(parts: &[&[u8]]) -> u64 {
    let mut input = Vec::new();
    for part in parts {
        input.extend_from_slice(&(part.len() as u64).to_le_bytes());
        input.extend_from_slice(part);
    }
    sha256(&[&input]).first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The attempt and fence that a decision is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    attempt: Option<u64>,
    fence: Option<u64>,
}

impl Subject {
    /// Names an attempt, a fence, or both.
    #[must_use]
    pub fn new(attempt: Option<&str>, fence: Option<u64>) -> Subject {
        Subject { attempt: attempt.map(|id| digest(&[id.as_bytes()])), fence }
    }

    /// The latest attempt and the fence of an operation.
    #[must_use]
    pub fn of(operation: &Operation) -> Subject {
        Subject::new(operation.attempt.as_ref().map(|attempt| attempt.id.as_str()), Some(operation.fence))
    }

    /// The two numbers that stand for the subject in the digest of a request. Digests are stored, so they must not change.
    fn digest_input(self) -> (u64, u128) {
        let present = u64::from(self.fence.is_some()) | u64::from(self.attempt.is_some()) << 1;
        let tagged = u128::from(SUBJECT_TAG | present) << 64 | u128::from(self.attempt.unwrap_or(0));
        (self.fence.unwrap_or(0), if present == 0 { 0 } else { tagged })
    }
}

/// The digest of a request that allows another attempt.
fn request_digest(step: &Step, named: Subject) -> Option<u64> {
    let (step, by, reason) = match step {
        Step::Reconcile { happened: None, by, reason } => ("reconcile", by, reason),
        Step::Reopen { reason, by } => ("reopen", by, reason),
        _ => return None,
    };
    let (fence, tagged) = named.digest_input();
    let parts =
        [step.as_bytes(), by.as_bytes(), reason.as_bytes(), &fence.to_le_bytes(), &tagged.to_le_bytes()];
    Some(digest(&parts))
}

fn applied(operation: &Operation) -> impl Iterator<Item = u64> {
    operation.trail.decisions.iter().flat_map(|decisions| &decisions.digests).copied()
}

/// Rejects a decision that is not about the operation's current attempt.
pub(crate) fn check_subject(operation: &Operation, named: Subject) -> Result<(), Rejection> {
    let current = Subject::of(operation);
    if named.attempt.is_some() && named.attempt != current.attempt {
        return Err(Rejection::StaleAttempt);
    }
    if named.fence.is_some() && named.fence != current.fence {
        return Err(Rejection::StaleDecision);
    }
    Ok(())
}

/// Like `check_subject`, and also rejects a decision that was already applied.
pub(crate) fn check(operation: &Operation, step: &Step, named: Subject) -> Result<(), Rejection> {
    check_subject(operation, named)?;
    let Some(digest) = request_digest(step, named) else { return Ok(()) };
    let may_be_forgotten = named == Subject::default() && applied(operation).count() >= DIGESTS_MAX;
    if may_be_forgotten || applied(operation).any(|known| known == digest) {
        return Err(Rejection::RepeatedDecision);
    }
    Ok(())
}

/// Remembers an applied decision.
pub(crate) fn remember(operation: &mut Operation, step: &Step, named: Subject, time: WallTime) {
    let Some(digest) = request_digest(step, named) else { return };
    let digests = [digest].into_iter().chain(applied(operation)).take(DIGESTS_MAX).collect();
    operation.trail.edit().decisions = Some(Box::new(Decisions { digests, at: time }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_digests_of_requests_do_not_change() {
        let step = Step::Reopen { reason: "r".into(), by: "b".into() };
        let subjects = [(None, None), (None, Some(7)), (Some("a"), None), (Some("a"), Some(7))];
        let digests = subjects.map(|(attempt, fence)| request_digest(&step, Subject::new(attempt, fence)));
        assert_eq!(
            digests,
            [0xfbd6670c5cb929f, 0x35a933e63575210e, 0x6447599775a408e5, 0x2a309cd58fab475c].map(Some)
        );
    }
}
