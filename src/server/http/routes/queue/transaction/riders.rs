//! Reads the `kv`, `timers` and `positions` of a transaction, and writes their results.

use hyper::StatusCode;
use serde_json::json;

use super::{TransactionRequest, rolled_back};
use crate::http::codec::kv::{outcome_bytes, put_outcome, put_precondition};
use crate::http::codec::response::{Reply, json_response};
use crate::http::model::timers::TimerResult;
use crate::service::inflight::account::grow;
use crate::service::json::{items, put_flag, put_json, put_number, put_text};
use crate::service::kv::Origin;
use crate::service::timers::{TimerLimits, TimerOperation};
use crate::service::transaction::{PositionError, RiderRejection, RiderResults, Riders};
use crate::service::{Error, ErrorKind, Service};

/// The parts of the riders that their results repeat.
pub(super) struct Sent<'a> {
    timers: Vec<TimerOperation<'a>>,
    positions: usize,
}

pub(super) fn read<'a>(
    service: &Service,
    body: &TransactionRequest<'a>,
) -> Result<(Riders, Sent<'a>), Error> {
    let positions = service.positions(items(&body.positions))?;
    let kv = service.kv_ops(items(&body.kv), Origin::Transaction).map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => Error::new(error.kind(), error.code(), format!("kv: {error}")),
        _ => error,
    })?;
    let (sent, timers) = service.timer_ops(items(&body.timers), TimerLimits::TRANSACTION)?;
    let sent = Sent { timers: sent, positions: positions.len() };
    Ok((Riders { positions, kv, timers, is_split: body.is_split == Some(Some(true)) }, sent))
}

/// Adds the fields of a rollback to the error of a rider, with its specific code as the `reason`.
pub(super) fn invalid(own_id: &str, error: Error) -> Error {
    let reason = error.code();
    let error = match error.kind() {
        ErrorKind::InvalidInput => Error::bad_request(error.into_text()),
        _ if reason == "forbidden" => return error,
        _ => error,
    };
    error
        .with("reason", reason)
        .with("transactionId", own_id)
        .with("success", false)
        .with("results", json!([]))
}

/// The response to a transaction that a rider rolled back. `first_index` is the number of its pushes and acks.
pub(super) fn rejected(own_id: &str, first_index: usize, rejection: RiderRejection) -> Reply {
    match rejection {
        RiderRejection::Full(full) => Err(invalid(own_id, full.into()).into()),
        RiderRejection::Position(index, error) => {
            let reason = match error {
                PositionError::NoQueue => "queue_not_found",
                PositionError::AfterEnd(_) => "bad_request",
                PositionError::Unproven(_) => "skips_messages",
            };
            Ok(rolled_back(
                own_id,
                reason,
                format!("positions[{index}]: {error}; the transaction rolled back"),
            ))
        }
        RiderRejection::Precondition(failed) => {
            let (index, reason) = (failed.index, failed.reason.name());
            let mut out = b"{\"transactionId\":".to_vec();
            put_text(&mut out, own_id);
            out.extend_from_slice(b",\"success\":false,\"results\":[],\"error\":");
            put_text(
                &mut out,
                &format!(
                    "kv[{index}] is required and was not applied ({reason}); the transaction rolled back"
                ),
            );
            put_precondition(&mut out, &failed, first_index + index);
            out.push(b'}');
            Ok(json_response(StatusCode::OK, out))
        }
    }
}

/// The riders' elements of `results`, separated by commas.
pub(super) async fn results(
    service: &Service,
    sent: &Sent<'_>,
    results: &RiderResults,
    first_index: usize,
) -> Result<Vec<u8>, Error> {
    let differences = service.compare_timers(&sent.timers, &results.timers).await;
    let (mut out, mut index) = (Vec::new(), first_index as u64);
    let mut begin = |out: &mut Vec<u8>, kind, op_index: usize| {
        out.extend_from_slice(if out.is_empty() { b"{\"index\":" } else { b",{\"index\":" });
        put_number(out, index);
        out.extend_from_slice(b",\"type\":");
        put_text(out, kind);
        out.extend_from_slice(b",\"opIndex\":");
        put_number(out, op_index as u64);
        index += 1;
    };
    for (op_index, outcome) in results.kv.iter().enumerate() {
        grow(&mut out, outcome_bytes(outcome));
        begin(&mut out, "kv", op_index);
        put_outcome(&mut out, outcome);
        out.push(b'}');
    }
    for (op_index, (sent, outcome)) in sent.timers.iter().zip(&results.timers).enumerate() {
        begin(&mut out, "timer", op_index);
        let brace = out.len();
        put_json(&mut out, &TimerResult::new(sent, outcome, differences.get(op_index))?);
        out.splice(brace..=brace, *b","); // continues the open object
    }
    for op_index in 0..sent.positions {
        begin(&mut out, "position", op_index);
        put_flag(&mut out, "success", true);
        out.push(b'}');
    }
    Ok(out)
}
