//! `POST /api/v1/ack` and `POST /api/v1/ack/batch`: both take both shapes.

pub(super) mod scan;

use comb_storage::types::QUEUE_MODE_GROUP;
use hyper::StatusCode;
use serde_json::value::RawValue;

use crate::http::App;
use crate::http::codec::response::{Reply, json_response_in};
use crate::http::model::rendered::AckResult;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::ack::{
    AckItem, AckRefusal, AckSource, AckStatus, AckVerdict, RetryAfter, UNKNOWN_STATUS_NOTE,
};
use crate::service::configure::delay_ms;
use crate::service::error::clip;
use crate::service::evidence::proof::Proof;
use crate::service::ignored::{NO_STATUS, check_beside_list, hint};
use crate::service::inflight::account::grow;
#[cfg(test)]
use crate::service::json::schema::NumberOrDuration;
use crate::service::json::{Items, Text, envelope, given, lossy_text, parse, put_flag, put_number, put_text};
use crate::service::names::{lease_reference, partition_reference};
use crate::service::{Error, Service};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/ack", ack)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("ack")
            .summary("Acknowledge messages")
            .details(
                "`success`, `acked` and `ok` also mean `completed`, and `dlq` needs a live lease. If a \
                 file cannot be read, a request for several partitions can get 500 after some were \
                 acknowledged. If the earliest of several failures has no retry left, it is \
                 dead-lettered and the others are redelivered. Items with a repeated transaction id \
                 refer to successive open messages of the batch, or without a live lease all to the \
                 earliest. A message that has expired can still be completed or failed under its lease, \
                 but is skipped instead of dead-lettered, and `dlq` then reports `dlq rejected`; so \
                 does a `dlq` on a full disk once the reserve is used up. An id is remembered for the \
                 longest of `dedupWindowSeconds`, `completedRetentionSeconds` and 15 minutes, and until \
                 every registered group has passed it; a message whose id is forgotten is completed by \
                 the ack of a later one.",
            )
            .body::<AckRequest>()
            .returns::<Vec<AckResult>>()
            .example_body(ACK_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::post("/api/v1/ack/batch", ack)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("ackBatch")
            .summary("Acknowledge messages")
            .body::<AckRequest>()
            .returns::<Vec<AckResult>>()
            .example_body(ACK_EXAMPLE)
            .strictness(Strictness::Lenient),
    ]
}

const ACK_EXAMPLE: &str = r#"{"consumerGroup":"billing","acknowledgments":[{"transactionId":"order-4711","partitionId":"17",
    "leaseId":"0193aaaa-0000-7000-8000-000000000001","retryAfterMs":null,"postpone":false,"status":"failed","error":"no such customer"}]}"#;

envelope!(
    /// One acknowledgement.
    Acknowledgement {
        /// The message's transaction id.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// The `partitionId` of the delivery.
        "partitionId" partition_id: Option<Text<'a>>,
        /// `completed` (default), `failed`, `retry` or `dlq`. An unknown status counts as `failed`.
        "status" status: Option<Text<'a>>,
        /// The `leaseId` of the delivery.
        "leaseId" lease_id: Option<Text<'a>>,
        /// The reason for a failure, kept with the dead letter.
        "error" error: &'a RawValue,
        /// With `failed` or `retry`: the delay before redelivery.
        "retryAfterMs" retry_after_ms: Option<&'a RawValue> as Option<NumberOrDuration>,
        /// With `failed` and `retryAfterMs`: use no retry, for up to a day in total.
        "postpone" postpone: Option<bool>,
        /// Under a contract: the evidence of the message's effect.
        "evidence" evidence: Option<Proof<'a>>,
        /// It selects no group. If it names one, the request must name its group too.
        "consumerGroup" group: Option<Text<'a>>,
    }
);

envelope!(
    /// One ack, or a batch in `acknowledgments`.
    AckRequest {
        /// Several acks, instead of the top-level fields.
        "acknowledgments" acknowledgments: Option<Items<Acknowledgement<'a>>>,
        /// The consumer group. Omit it for queue mode.
        "consumerGroup" group: Option<Text<'a>>,
        /// The message's transaction id.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// The `partitionId` of the delivery.
        "partitionId" partition_id: Option<Text<'a>>,
        /// `completed` (default), `failed`, `retry` or `dlq`. An unknown status counts as `failed`.
        "status" status: Option<Text<'a>>,
        /// The `leaseId` of the delivery.
        "leaseId" lease_id: Option<Text<'a>>,
        /// The reason for a failure, kept with the dead letter.
        "error" error: &'a RawValue,
        /// With `failed` or `retry`: the delay before redelivery. From 0 to 7 days. At the top level of a batch it
        /// applies to every failure without its own, and the longest delay of a partition wins.
        "retryAfterMs" retry_after_ms: Option<&'a RawValue> as Option<NumberOrDuration>,
        /// With `failed` and a `retryAfterMs` above 0: use no retry and no delivery, if the delay ends within a day of the
        /// message's first postponement. It has no effect under a contract. At the top level of a batch it applies to
        /// every failure without its own.
        "postpone" postpone: Option<bool>,
        /// Under a contract: the evidence of the message's effect.
        "evidence" evidence: Option<Proof<'a>>,
    }
);

impl Acknowledgement<'_> {
    fn word(&self) -> Option<&str> {
        self.status.as_ref().and_then(Option::as_ref).map(Text::as_str)
    }

    fn postpones(&self) -> bool {
        self.postpone.flatten() == Some(true)
    }

    fn has_error(&self) -> bool {
        self.error.is_some_and(|error| !matches!(error.get(), "null" | "false" | "\"\""))
    }

    /// The start of a status word that counts as a failure only because it is unknown.
    fn unknown_word(&self) -> Option<&str> {
        let word = self.word().filter(|word| status(Some(word)) == AckStatus::Failed && *word != "failed")?;
        Some(clip(word, 40))
    }

    /// The reason for a dead letter: the client's text, and a note if the status is unknown.
    fn reason(&self, service: &Service) -> Option<String> {
        let max_bytes = usize::try_from(service.config.limits.error_bytes).unwrap_or(usize::MAX);
        let text = self.error.and_then(lossy_text);
        let Some(word) = self.unknown_word() else {
            return text.map(|text| clip(&text, max_bytes).to_owned());
        };
        service.meters().policies.unknown_statuses.add_shared(1);
        let note = format!("{UNKNOWN_STATUS_NOTE}{word:?})");
        Some(
            clip(text.as_deref().unwrap_or("failed"), max_bytes.saturating_sub(note.len())).to_owned()
                + &note,
        )
    }

    /// Appends `,"warning":` and a text if the ack probably does not do what the client intended.
    pub(crate) fn put_warning(&self, out: &mut Vec<u8>) {
        let is_final = || matches!(status(self.word()), AckStatus::Completed | AckStatus::DeadLetter);
        let warning = match self.unknown_word() {
            Some(word) => format!(
                "unknown status {word:?} counts as failed; use completed, failed, retry or dlq, in lower case"
            ),
            None if self.retry_after_ms.flatten().is_some() && is_final() => {
                "retryAfterMs applies only to the statuses failed and retry".to_owned()
            }
            None if self.postpones()
                && (self.word() != Some("failed") || self.retry_after_ms.flatten().is_none()) =>
            {
                "postpone applies only to the status failed with retryAfterMs".to_owned()
            }
            None => return,
        };
        out.extend_from_slice(b",\"warning\":");
        put_text(out, &warning);
    }
}

impl AckSource for Acknowledgement<'_> {
    fn transaction_id(&self) -> &str {
        given(&self.transaction_id).unwrap_or_default()
    }

    fn has_evidence(&self) -> bool {
        self.evidence.as_ref().is_some_and(Option::is_some)
    }

    fn retry_after(&self) -> Result<Option<RetryAfter>, Error> {
        if self.postpones() && self.word().is_none() {
            return Err(Error::bad_option("postpone", "postpone needs the status failed and retryAfterMs"));
        }
        let Some(raw) = self.retry_after_ms.flatten() else { return Ok(None) };
        if self.word().is_none() {
            // The default status would complete a message that the client wants to see again.
            return Err(Error::bad_option("retryAfterMs", "retryAfterMs needs the status failed or retry"));
        }
        let text = clip(raw.get(), 100);
        let ms = delay_ms("retryAfterMs", &serde_json::from_str(text).unwrap_or_else(|_| text.into()), 0)?;
        Ok(Some(RetryAfter { ms, postpones: self.postpones() }))
    }

    fn item(&self, service: &Service, at: std::fmt::Arguments<'_>) -> Result<AckItem, Error> {
        if self.has_error() && self.word().is_none() {
            return Err(Error::bad_request(format!("{at}\"error\" needs a status; {NO_STATUS}")));
        }
        let evidence = self.evidence.as_ref().and_then(Option::as_ref);
        Ok(AckItem {
            hash: given(&self.transaction_id).map(|text| service.id_hash(text)).transpose()?,
            partition: partition_reference(given(&self.partition_id)),
            status: status(self.word()),
            lease: lease_reference(given(&self.lease_id)),
            error: self.reason(service),
            evidence: evidence.map(|proof| proof.evidence(at).map(Box::new)).transpose()?,
            delivered: None,
        })
    }
}

/// Warns about an unknown status on a route whose results have no place for that.
pub(in crate::http::routes) fn check_status(word: Option<&str>) {
    if status(word) == AckStatus::Failed && word != Some("failed") {
        hint(
            "status",
            "is unknown and counts as failed, so the message is delivered again; use completed, in lower case",
        );
    }
}

/// Status words are exact. A word that nobody knows is a failure, so that a typing error never loses a message.
fn status(word: Option<&str>) -> AckStatus {
    match word {
        None | Some("completed" | "success" | "acked" | "ok") => AckStatus::Completed,
        Some("retry") => AckStatus::Retry,
        Some("dlq") => AckStatus::DeadLetter,
        Some(_) => AckStatus::Failed,
    }
}

/// Acknowledges: 200 with one element per acknowledgement.
async fn ack(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (bytes, depth) = (&received.bytes, app.config.limits.json_depth);
    let body = scan::batch(bytes, depth)?.map_or_else(|| parse(bytes, depth, "ack"), Ok)?;
    let results = acknowledge(app, body).await?;
    request.clear_head();
    Ok(json_response_in(std::mem::take(&mut request.parts.headers), StatusCode::OK, results.into()))
}

/// Applies the acks of a body, and renders their results as a JSON array.
pub(super) async fn acknowledge(app: &App, body: AckRequest<'_>) -> Result<Vec<u8>, Error> {
    let group = given(&body.group).unwrap_or(QUEUE_MODE_GROUP);
    let single = Acknowledgement {
        transaction_id: body.transaction_id,
        partition_id: body.partition_id,
        status: body.status,
        lease_id: body.lease_id,
        error: body.error,
        retry_after_ms: body.retry_after_ms,
        postpone: body.postpone,
        evidence: body.evidence,
        group: None,
    };
    // In a batch, a top-level delay applies to every nack that has none.
    let (shared_delay, postpones) = (single.retry_after_ms.flatten(), single.postpones());
    let mut list = match body.acknowledgments.flatten() {
        Some(Items(list)) if !list.is_empty() || single.transaction_id.is_none() => {
            let is_lost = |field: for<'a> fn(&'a Acknowledgement<'a>) -> Option<&'a str>| {
                field(&single).is_some() && list.iter().any(|item| field(item).is_none())
            };
            check_beside_list([
                ("status", is_lost(|ack| ack.word())),
                ("leaseId", is_lost(|ack| given(&ack.lease_id))),
                ("partitionId", is_lost(|ack| given(&ack.partition_id))),
                ("error", single.has_error() && list.iter().any(|item| item.word().is_none())),
            ])?;
            if shared_delay.is_some() && !list.is_empty() && list.iter().all(|item| item.word().is_none()) {
                return Err(Error::bad_option(
                    "retryAfterMs",
                    "retryAfterMs has no effect, because acks without a status complete their messages; set the status retry",
                ));
            }
            check_group(group, &list, "at the top level of the JSON body")?;
            list
        }
        _ => vec![single],
    };
    if shared_delay.is_some() || postpones {
        for item in &mut list {
            if matches!(status(item.word()), AckStatus::Failed | AckStatus::Retry) {
                item.retry_after_ms = Some(item.retry_after_ms.flatten().or(shared_delay));
                item.postpone = Some(item.postpone.flatten().or(Some(postpones)));
            }
        }
    }
    let verdicts = app.ack(group, &list).await?;
    let mut out = Vec::with_capacity(results_bytes(&list));
    put_results(&mut out, &list, &verdicts);
    Ok(out)
}

/// Rejects acks that name a group, if their request does not and would give them to the default group. The request takes
/// its group at `place`.
pub(super) fn check_group(group: &str, acks: &[Acknowledgement<'_>], place: &str) -> Result<(), Error> {
    let names_other = |ack: &Acknowledgement<'_>| given(&ack.group).is_some_and(|named| named != group);
    if group == QUEUE_MODE_GROUP && acks.iter().any(names_other) {
        return Err(Error::bad_request(format!(
            "\"consumerGroup\" has no effect inside an ack; put it {place}"
        )));
    }
    Ok(())
}

/// The size of a result without its transaction id, error and warning.
const RESULT_BYTES: usize = 128;

/// The expected size of the results.
pub(super) fn results_bytes(list: &[Acknowledgement<'_>]) -> usize {
    2 + list.iter().map(|ack| RESULT_BYTES + ack.transaction_id().len()).sum::<usize>()
}

pub(super) fn put_results(out: &mut Vec<u8>, list: &[Acknowledgement<'_>], verdicts: &[AckVerdict]) {
    out.push(b'[');
    for (index, (item, verdict)) in list.iter().zip(verdicts).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        grow(out, RESULT_BYTES + item.transaction_id().len());
        element(out, index, item, verdict);
    }
    out.push(b']');
}

fn element(out: &mut Vec<u8>, index: usize, item: &Acknowledgement<'_>, verdict: &AckVerdict) {
    out.extend_from_slice(b"{\"index\":");
    put_number(out, index as u64);
    out.extend_from_slice(b",\"transactionId\":");
    put_text(out, item.transaction_id());
    put_flag(out, "success", verdict.success());
    put_error(out, verdict);
    put_flag(out, "leaseReleased", verdict.lease_released);
    put_flag(out, "dlq", verdict.dead_lettered);
    put_flag(out, "noop", verdict.noop);
    if verdict.pending {
        put_flag(out, "pending", true);
    }
    if let Some(older) = verdict.conflated {
        out.extend_from_slice(b",\"conflated\":");
        put_number(out, older);
    }
    item.put_warning(out);
    out.push(b'}');
}

/// Appends `,"error":` and the text of the rejection or null, and its `code` if it has one.
pub(crate) fn put_error(out: &mut Vec<u8>, verdict: &AckVerdict) {
    out.extend_from_slice(b",\"error\":");
    match verdict.refusal {
        None => out.extend_from_slice(b"null"),
        Some(refusal) => {
            put_text(out, &refusal.to_string());
            if refusal == AckRefusal::NoCursor {
                out.extend_from_slice(b",\"code\":\"no_cursor\"");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_words_are_exact() {
        for word in [None, Some("completed"), Some("success"), Some("acked"), Some("ok")] {
            assert_eq!(status(word), AckStatus::Completed, "{word:?}");
        }
        for word in ["failed", "", "nope", "COMPLETED", "Ok", " completed", "dead"] {
            assert_eq!(status(Some(word)), AckStatus::Failed, "{word:?}");
        }
        assert_eq!(status(Some("retry")), AckStatus::Retry);
        assert_eq!(status(Some("dlq")), AckStatus::DeadLetter);
    }
}
