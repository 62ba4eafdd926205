//! Rejects a result id that stands for a failure or a missing value, so that neither can confirm an effect.

use std::sync::LazyLock;

use comb_storage::format::ledger::Operation;
use regex::bytes::{Regex, RegexBuilder};

use super::rejection::Rejection;
use super::step::Step;

/// Matches the texts that are not accepted as a result id. It is applied as a search that ignores case.
///
/// Workers receive it and apply it too, so its syntax must be common to Python, JavaScript and Rust.
pub const UNUSABLE_RESULT_PATTERN: &str = concat!(
    r#"^[\s"]*(?:"#,
    // A missing value that was converted to text, also after a prefix. "plan-none" can be an id.
    r"false|no|missing|<?nil>?|#?n/a|[-?]+|(?:[a-z]+[_:])?none|(?:[a-z]+[_:-])?(?:null|undefined|nan)",
    // A failure status, also at the end of a phrase or before an explanation.
    r"|(?:[a-z]+[_ ])*(?:declined|rejected|denied|failed|failure|error|not[ _-]?found|timeout|timed[ _-]out|unknown)",
    r"(?:\.|: [\s\S]*)?|0|-1|[45][0-9][0-9]",
    // An object or a list that was converted to text.
    r"|\{(?:[^:]*:[\s\S]*)?\}|\[[\s\S]*\]",
    r#")?[\s"]*$"#,
);

/// The longest word that counts as the status of a write, such as "completed".
const STATUS_LETTERS_MAX: usize = 9;

static UNUSABLE: LazyLock<Regex> = LazyLock::new(|| {
    let mut builder = RegexBuilder::new(UNUSABLE_RESULT_PATTERN);
    builder.unicode(false).case_insensitive(true).build().expect("the pattern is valid")
});

/// Whether the daemon rejects this result id. An empty text means that none was sent, which the contract may allow.
#[must_use]
pub fn is_unusable_result(id: &str) -> bool {
    !id.is_empty() && UNUSABLE.is_match(id.as_bytes())
}

/// Whether the result of a failure step is what a database returns for a write, such as `UPDATE 1`, `done` or `1`.
fn is_write_status(id: &str) -> bool {
    id == "1"
        || id.contains(char::is_whitespace)
        || ((1..=STATUS_LETTERS_MAX).contains(&id.len()) && id.bytes().all(|it| it.is_ascii_alphabetic()))
}

/// Checks the id that a step reports. One that the operation already has stays valid, so that it can be sent again.
pub(crate) fn check(operation: &Operation, step: &Step) -> Result<(), Rejection> {
    match step {
        Step::Confirm { evidence }
        | Step::Found { evidence, .. }
        | Step::Reconcile { happened: Some(evidence), .. }
            if is_unusable_result(&evidence.result)
                && operation.evidence.as_ref().is_none_or(|stored| stored.result != evidence.result) =>
        {
            Err(Rejection::InvalidResult { field: "resultId" })
        }
        Step::Handoff { reference }
            if is_unusable_result(reference)
                && operation.handoff.as_ref().is_none_or(|stored| stored != reference) =>
        {
            Err(Rejection::InvalidResult { field: "reference" })
        }
        Step::Conclude(report) if is_unusable_result(&report.result) || is_write_status(&report.result) => {
            Err(Rejection::InvalidCompensation)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::format::ledger::Evidence;
    use comb_storage::types::WallTime;

    use super::*;

    #[test]
    fn placeholders_statuses_and_documents_are_unusable() {
        let unusable = r#" |""|None|"null"| undefined |False|NaN|ch_None|ch:None|ch-null|ch_undefined|declined|DECLINED
            |card_declined|Your card was declined.|failed|Error: no card|NOT_FOUND|not found|notFound|"timeout"|timed-out
            |rejected|unknown|N/A|#N/A|-|<nil>|0|-1|400|402|599|{}|{"id": 1}|{'error': 'declined'}|[]|['a']|[object Object]"#;
        for text in unusable.split('|').chain(["error: first line\nsecond line"]) {
            assert!(is_unusable_result(text), "{text}");
        }
    }

    #[test]
    fn ids_are_usable() {
        let ids = "1|7|200|399|600|4020|-2|ch_402|id-402|ch_3Nq|abcdef|failed-payment-4711|error-17|plan-none|id-declined\
            |order-17-None|ch_Nonesuch|cancelled|reports/failed|a@example.com|<a@example.com>|é客|{3F2504E0-4F89-11D3}";
        for id in ids.split('|') {
            assert!(!is_unusable_result(id), "{id}");
        }
    }

    #[test]
    fn an_id_that_is_already_stored_can_be_sent_again() {
        let evidence = Evidence {
            result: "402".into(),
            source: "".into(),
            observed: WallTime(0),
            recorded: WallTime(0),
        };
        let stored =
            Operation { evidence: Some(evidence.clone()), handoff: Some("0".into()), ..Operation::default() };
        for step in [Step::Confirm { evidence }, Step::Handoff { reference: "0".into() }] {
            assert_eq!(check(&stored, &step), Ok(()));
            assert!(check(&Operation::default(), &step).is_err());
        }
    }

    #[test]
    fn the_status_of_a_write_is_told_from_a_compensation() {
        for status in ["UPDATE 1", "INSERT 0 1", "3 rows affected", "OK", "True", "done", "completed", "1"] {
            assert!(is_write_status(status), "{status}");
        }
        for id in ["", "re_3Nq", "refund-alice", "refunds/a", "4711", "qwhfkzmxpa"] {
            assert!(!is_write_status(id), "{id}");
        }
    }
}
