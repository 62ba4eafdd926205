//! Recognizes a status that was sent in place of a result id.

/// What providers say if something has not happened, or not yet, in lower case and without separators.
const STATUSES: &str = "0 declined denied rejected refused cancelled canceled voided expired invalid unpaid fail failed \
    failure error notfound timeout unknown pending processing inprogress incomplete requiresaction requirespaymentmethod \
    insufficientfunds carddeclined badrequest unauthorized forbidden paymentrequired internalservererror badgateway \
    serviceunavailable objectobject";

/// A result of several words is a status if one of them is among these, such as `payment_failed` or `NOT_CHARGED`.
const REFUSALS: &str = "declined denied rejected refused cancelled canceled expired invalid unpaid fail failed failure error \
    timeout timed pending insufficient limited exceeded unavailable blocked not too requires";

/// What programs return in place of an id if the effect has happened.
const SUCCESSES: &str =
    "ok done sent success successful succeeded completed confirmed accepted approved created paid delivered";

/// What programs return if they had nothing to do, in lower case and without separators.
const NO_ACTIONS: &str = "noop na noaction norefund notneeded nothingtodo alreadydone";

const HTTP_ERRORS: &str = "400 401 402 403 404 408 409 410 422 429 500 502 503 504";

/// Whether a result id is probably a status. If so, it is short and in printable ASCII, without quotes.
#[inline]
pub(super) fn is_status(result: &str) -> bool {
    // A usual id is one word with a digit.
    let is_usual = result.len() > 3 && result.bytes().any(|it| it.is_ascii_digit()) && !result.contains(' ');
    !is_usual && result.len() <= 40 && is_listed(result)
}

/// Whether a result id is a word or a sentence, and is not known to report a success. No list has all refusals, in all languages.
#[inline]
pub(super) fn is_prose(result: &str) -> bool {
    (result.contains(' ') || result.chars().all(|it| it.is_alphabetic() || "_.,!'".contains(it)))
        && result.chars().any(char::is_alphabetic)
        && !SUCCESSES.split(' ').any(|it| it.eq_ignore_ascii_case(result))
}

/// Whether a result of a failure step is probably what its last call returned, such as the status or the recipient of a mail.
pub(super) fn is_no_compensation(result: &str) -> bool {
    result.contains('@')
        || (matches!(result.len(), 1..=3) && result.bytes().all(|it| it.is_ascii_digit()))
        || SUCCESSES.split(' ').any(|it| it.eq_ignore_ascii_case(result))
        || is_status(result)
        || is_prose(result)
        || NO_ACTIONS.split(' ').any(|it| it.eq_ignore_ascii_case(&result.replace(['-', '/'], "")))
}

fn is_listed(result: &str) -> bool {
    let mut word = result.to_ascii_lowercase();
    word.retain(|it| it.is_ascii_alphanumeric());
    // The search for a substring rules out most words far sooner than a comparison with each.
    let is_in = |list: &str, word: &str| list.contains(word) && list.split(' ').any(|it| it == word);
    let code =
        ["http", "response", "status"].iter().find_map(|start| word.strip_prefix(start)).unwrap_or(&word);
    let code =
        if result.contains(' ') { code.trim_end_matches(|it: char| it.is_ascii_alphabetic()) } else { code };
    // A single name with a digit, a path or an address is an id, whatever words it has.
    let has_refusal = || {
        (result.contains(' ') || result.bytes().all(|it| it.is_ascii_alphabetic() || b"_-.,:".contains(&it)))
            && result
                .split(|it: char| !it.is_ascii_alphabetic())
                .any(|part| is_in(REFUSALS, &part.to_ascii_lowercase()))
    };
    !word.is_empty()
        && (is_in(STATUSES, &word)
            || (word.len() < result.len() && has_refusal())
            // A database has changed or found no row.
            || result.ends_with(" 0")
            || result.starts_with("0 ")
            || result == "-1"
            || (code.len() == 3 && is_in(HTTP_ERRORS, code)))
        && result.bytes().all(|it| matches!(it, b' '..=b'~') && it != b'"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_told_from_ids() {
        for status in [
            "0",
            "-1",
            "402",
            "Declined",
            "in_progress",
            "402 Payment Required",
            "<Response [402]>",
            "[object Object]",
            "payment_failed",
            "NOT_CHARGED",
            "Too Many Requests",
            "expired_card",
            "UPDATE 0",
            "0 rows",
            "declined (51)",
            "timeout of 5000ms exceeded",
        ] {
            assert!(is_status(status), "{status}");
        }
        for id in [
            "",
            "7",
            "4020",
            "402abc",
            "ch_402",
            "order 402",
            "succeeded",
            "pending\n",
            "mail_sent",
            "reports/failed",
            "failed-7",
        ] {
            assert!(!is_status(id), "{id}");
        }
    }

    #[test]
    fn a_failure_step_that_did_nothing_is_told_from_a_compensation() {
        for words in
            ["skipped", "no-op", "N/A", "nothing to refund", "not_needed", "not-found", "None", "ok", "1"]
        {
            assert!(is_no_compensation(words), "{words}");
        }
        for id in ["re_3Nq", "refund-alice", "refunds/a", "4711"] {
            assert!(!is_no_compensation(id), "{id}");
        }
    }

    #[test]
    fn words_are_told_from_ids_and_from_successes() {
        for words in [
            "KO",
            "nope",
            "Zahlung abgelehnt.",
            "refusé",
            "do_not_honor",
            "doNotHonor",
            "connect ECONNREFUSED 127.0.0.1:443",
        ] {
            assert!(is_prose(words), "{words}");
        }
        for other in ["", "OK", "ch_3Nq", "mail-alice", "shipments/a", "a@example.com"] {
            assert!(!is_prose(other), "{other}");
        }
    }
}
