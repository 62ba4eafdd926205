//! The table of states and steps, pair by pair, and the gate over small spans.

use comb_storage::types::Offset;

use super::gate::{self, Passage};
use crate::operation::rejection::Rejection;
use crate::operation::step::StepKind;
use crate::operation::steps::{Standing, rule};
use crate::protocol::{AckRefusal, AckStatus};
use crate::rules::decide::Found;

/// One line for each state, one word for each step in the order of `StepKind::BY_STATE`: `ok`, or the code of the refusal.
const TABLE: [(Standing, &str); 10] = [
    (
        Standing::Received,
        "ok nothing_pending not_reserved not_reserved not_reserved no_attempt no_attempt ok ok ok not_terminal",
    ),
    (
        Standing::Conflicting,
        "conflicting conflicting conflicting conflicting conflicting conflicting conflicting ok conflicting ok not_terminal",
    ),
    (Standing::Reserved, "ok reserved ok ok ok no_attempt no_attempt ok ok ok not_terminal"),
    (Standing::PendingEffect, "ok ok ok ok ok ok no_attempt ok ok ok not_terminal"),
    (
        Standing::AttemptOpen,
        "attempt_open attempt_open attempt_open ok ok ok ok ok attempt_open ok not_terminal",
    ),
    (
        Standing::Indeterminate,
        "effect_unknown effect_unknown effect_unknown effect_unknown ok effect_unknown ok ok ok ok not_terminal",
    ),
    (
        Standing::Confirmed,
        "effect_exists effect_exists effect_exists effect_exists ok effect_exists effect_exists ok ok effect_exists not_terminal",
    ),
    (
        Standing::AckPending,
        "effect_exists effect_exists effect_exists effect_exists ok effect_exists effect_exists ok ok effect_exists not_terminal",
    ),
    (
        Standing::Acknowledged,
        "effect_exists effect_exists effect_exists effect_exists ok effect_exists effect_exists ok ok effect_exists not_terminal",
    ),
    (Standing::Terminal, "terminal terminal terminal terminal ok terminal terminal ok terminal ok ok"),
];

#[test]
fn every_pair_of_state_and_step_is_allowed_or_refused_with_its_code() {
    assert_eq!(TABLE.map(|(standing, _)| standing), Standing::ALL);
    for (standing, line) in TABLE {
        let codes: Vec<&str> = StepKind::BY_STATE
            .iter()
            .map(|step| rule(standing, *step).err().map_or("ok", Rejection::code))
            .collect();
        assert_eq!(codes.join(" "), line, "{}", standing.name());
    }
}

const DONE: AckStatus = AckStatus::Completed;

fn item(status: AckStatus, offset: u64) -> gate::Item {
    gate::Item { status, found: Found::In(Offset(offset)), refusal: None }
}

/// Decides over messages from offset 0 on, of which this is known.
fn decide(known: &[Passage], items: &[gate::Item], waiting: Option<u64>) -> gate::Decision {
    let passage = |offset: Offset| {
        let known = usize::try_from(offset.0).ok().and_then(|offset| known.get(offset));
        known.copied().unwrap_or(Passage::Unproven)
    };
    gate::decide(Offset(0), items, waiting.map(Offset), passage)
}

#[test]
fn a_cursor_goes_as_far_as_everything_is_proven() {
    use Passage::{Aside, Proven, Unproven};
    let passes = |known: &[Passage], ack: u64, waiting: Option<u64>| {
        let decided = decide(known, &[item(DONE, ack)], waiting);
        (decided.next.0, decided.verdicts.iter().filter(|verdict| verdict.pending).count())
    };
    assert_eq!(passes(&[Proven, Proven, Proven], 2, None), (3, 0), "silent ones below are proven, too");
    assert_eq!(passes(&[Proven, Unproven, Proven], 2, None), (1, 1), "it stops below what nobody proved");
    assert_eq!(passes(&[Proven, Aside, Proven], 2, None), (3, 0), "what went elsewhere holds nobody up");
    assert_eq!(passes(&[Proven, Proven, Proven], 0, Some(2)), (3, 0), "and takes what waited along");
    assert_eq!(passes(&[Proven, Unproven, Proven], 0, Some(2)), (1, 0));
    assert_eq!(passes(&[Proven, Proven, Proven], 1, None), (2, 0), "and no further than somebody said");
}

#[test]
fn what_nobody_knows_can_neither_be_completed_nor_fail() {
    for (passage, completed, failed) in [
        (Passage::Unproven, Some(AckRefusal::NoEvidence), None),
        (Passage::Attempted, Some(AckRefusal::AttemptOpen), Some(AckRefusal::AttemptOpen)),
        (Passage::Unknown, Some(AckRefusal::EffectUnknown), Some(AckRefusal::EffectUnknown)),
        (Passage::Proven, None, Some(AckRefusal::EffectExists)),
        (Passage::Aside, None, Some(AckRefusal::AlreadyCommitted)),
    ] {
        for (status, refusal) in [
            (DONE, completed),
            (AckStatus::Failed, failed),
            (AckStatus::Retry, failed),
            (AckStatus::DeadLetter, failed),
        ] {
            let decided = decide(&[passage], &[item(status, 0)], None);
            assert_eq!(
                decided.verdicts.first().and_then(|verdict| verdict.refusal),
                refusal,
                "{passage:?} {status:?}"
            );
            assert_eq!(decided.head.is_some(), status != DONE && failed.is_none(), "{passage:?} {status:?}");
        }
    }
}

#[test]
fn a_failure_is_never_passed_by_a_completed_message_of_the_same_call() {
    let known = [Passage::Proven; 4];
    let mut with_hole = known;
    if let Some(hole) = with_hole.get_mut(1) {
        *hole = Passage::Unproven;
    }
    let items = [item(DONE, 0), item(AckStatus::Failed, 1), item(DONE, 3)];
    let decided = decide(&with_hole, &items, None);
    assert_eq!((decided.next, decided.head), (Offset(1), Some((Offset(1), AckStatus::Failed))));
    assert_eq!(decided.verdicts.last().and_then(|verdict| verdict.refusal), Some(AckRefusal::HeldUp));
    assert!(decided.intended.is_empty(), "the lease goes with the failure, and nothing waits without it");
    // Also where the failure itself is refused.
    assert_eq!(decide(&known, &items, None).next, Offset(1));
}
