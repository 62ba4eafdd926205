//! Renders key-value results. Each function appends members, with a leading comma, to an open JSON object.

use comb_broker::kv::{Outcome, Page, Precondition, Reason, Verb, name_of};
use comb_broker::state::Row;
use comb_storage::types::WallTime;

use crate::service::json::{exact_time, put_flag, put_json, put_number, put_optional, put_text};

pub(crate) fn put_outcome(out: &mut Vec<u8>, outcome: &Outcome) {
    match outcome {
        Outcome::Get(entry) => {
            out.extend_from_slice(br#","op":"get","key":"#);
            put_text(out, entry.name());
            put_flag(out, "found", entry.row().is_some());
            if let Some(row) = entry.row() {
                put_contents(out, row, false);
            }
        }
        Outcome::Many { rows, missing, truncated } => {
            out.extend_from_slice(br#","op":"getMany","missing":"#);
            put_json(out, &missing.iter().map(|key| key.name()).collect::<Vec<_>>());
            put_rows(out, rows, false);
            put_flag(out, "truncated", *truncated);
        }
        Outcome::Page(page) => {
            out.extend_from_slice(br#","op":"getPrefix""#);
            put_page(out, page);
        }
        Outcome::Decided { verb, entry, failure } => {
            out.extend_from_slice(match verb {
                Verb::Put => br#","op":"put","key":"#,
                Verb::PutIfAbsent => br#","op":"putIfAbsent","key":"#,
                Verb::Delete => br#","op":"delete","key":"#,
                Verb::Incr => br#","op":"incr","key":"#,
                Verb::Check => br#","op":"check","key":"#,
            });
            put_text(out, entry.name());
            put_flag(out, "applied", failure.is_none());
            if let Some(reason) = failure {
                out.extend_from_slice(br#","reason":"#);
                put_text(out, reason.name());
            }
            if *verb != Verb::Check || failure.is_some() {
                put_value(out, entry.row(), *failure);
            }
            put_version(out, entry.row());
        }
    }
}

pub(crate) fn put_precondition(out: &mut Vec<u8>, failed: &Precondition, failed_index: usize) {
    out.extend_from_slice(br#","ok":false,"reason":"kv_precondition","failedIndex":"#);
    put_number(out, failed_index as u64);
    out.extend_from_slice(br#","kvReason":"#);
    put_text(out, failed.reason.name());
    put_value(out, failed.current.as_ref(), Some(failed.reason));
    put_version(out, failed.current.as_ref());
}

pub(crate) fn put_page(out: &mut Vec<u8>, page: &Page) {
    put_rows(out, &page.rows, page.keys_only);
    put_flag(out, "truncated", page.next_after.is_some());
    out.extend_from_slice(br#","nextAfter":"#);
    put_optional(out, page.next_after.as_ref().map(name_of));
}

fn put_rows(out: &mut Vec<u8>, rows: &[Row], keys_only: bool) {
    out.extend_from_slice(br#","rows":["#);
    for (index, row) in rows.iter().enumerate() {
        out.extend_from_slice(if index == 0 { br#"{"key":"# } else { br#",{"key":"# });
        put_text(out, name_of(row));
        put_contents(out, row, keys_only);
        out.push(b'}');
    }
    out.push(b']');
}

fn put_contents(out: &mut Vec<u8>, row: &Row, keys_only: bool) {
    if !keys_only {
        put_value(out, Some(row), None);
    }
    put_version(out, Some(row));
    out.extend_from_slice(br#","expiresAt":"#);
    put_optional(out, row.deadline().map(exact_time).as_deref());
    out.extend_from_slice(br#","updatedAt":"#);
    put_text(out, &exact_time(WallTime(row.version())));
}

/// An absent counter has the value 0.
fn put_value(out: &mut Vec<u8>, row: Option<&Row>, failure: Option<Reason>) {
    let absent: &[u8] = if failure == Some(Reason::Limit) { b"0" } else { b"null" };
    out.extend_from_slice(br#","value":"#);
    out.extend_from_slice(row.map_or(absent, Row::value));
}

fn put_version(out: &mut Vec<u8>, row: Option<&Row>) {
    out.extend_from_slice(br#","version":"#);
    put_number(out, row.map_or(0, Row::version));
}

/// The expected size of a result.
pub(crate) fn outcome_bytes(outcome: &Outcome) -> usize {
    /// The fields of a row, without its key and value.
    const FIELD_BYTES: usize = 160;
    let has_values = !matches!(outcome, Outcome::Page(Page { keys_only: true, .. }));
    let rows = outcome
        .rows()
        .iter()
        .map(|row| FIELD_BYTES + row.key().len() + if has_values { row.value().len() } else { 0 });
    rows.sum::<usize>().max(FIELD_BYTES)
}
