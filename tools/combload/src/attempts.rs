//! The step `attempt`, which a contract requires by default before it accepts the evidence in an acknowledgement.

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::LoadError;
use crate::client::Client;
use crate::consume::{parse, post};
use crate::stats::Tally;
use crate::wire::{Acked, Message};

const PATH: &str = "/api/v1/operations/batch";

#[derive(Serialize)]
struct Steps<'a> {
    steps: Vec<Attempt<'a>>,
}

#[derive(Serialize)]
#[serde(tag = "step", rename = "attempt", rename_all = "camelCase")]
struct Attempt<'a> {
    operation_id: &'a str,
    owner_token: &'a str,
    fence: u64,
    attempt_id: String,
}

#[derive(Deserialize)]
struct Results<'a> {
    #[serde(borrow)]
    results: Vec<Acked<'a>>,
}

/// Whether the contract of the group requires attempts.
///
/// # Errors
/// The group has no contract, or it cannot be read.
pub(crate) async fn are_required(client: &mut Client, queue: &str, group: &str) -> Result<bool, LoadError> {
    let (what, path) = ("reading the contract for --reserve", format!("/api/v1/contracts/{queue}/{group}"));
    let (status, body) =
        client.get(&path).await.map_err(|error| LoadError::Unanswered { what, text: error.to_string() })?;
    if status != StatusCode::OK {
        let text = String::from_utf8_lossy(&body).chars().take(300).collect();
        return Err(LoadError::Unexpected { what, status: status.as_u16(), text });
    }
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    Ok(document.pointer("/contract/attempt").is_none_or(|attempt| attempt != "optional"))
}

/// Records an attempt for each reserved operation of a pop, in one request, and counts the rejected ones.
///
/// # Errors
/// The connection was lost and could not be restored.
pub(crate) async fn record(
    client: &mut Client,
    messages: &[Message<'_>],
    tally: &mut Tally,
) -> Result<(), LoadError> {
    let attempts = messages.iter().filter_map(|message| {
        let operation = message.operation.as_ref()?;
        let (operation_id, owner_token, fence) = (operation.id, operation.owner_token?, operation.fence);
        // Every owner has a new fence, and makes one attempt.
        Some(Attempt { operation_id, owner_token, fence, attempt_id: fence.to_string() })
    });
    let steps = Steps { steps: attempts.collect() };
    if steps.steps.is_empty() {
        return Ok(());
    }
    let body = serde_json::to_vec(&steps).expect("strings always serialise");
    if let Some(response) = post(client, PATH, body.into(), tally).await?
        && let Some(Results { results }) = parse(PATH, &response, tally)
    {
        for result in results.into_iter().filter(|result| !result.success) {
            tally.errors.other("attempt_rejected", PATH, &result.error.unwrap_or_default());
        }
    }
    Ok(())
}
