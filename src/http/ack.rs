//! `POST /api/v1/ack` and `POST /api/v1/ack/batch`: both take both shapes.

use hyper::{Response, StatusCode};
use serde_json::value::RawValue;

use super::App;
use super::body::{Answer, Received};
use super::configure::delay_ms;
use super::error::{ApiError, clip};
use super::evidence::late;
use super::evidence::proof::Proof;
use super::json::{Items, Text, envelope, given, lossy_text, parse, put_number, put_text};
use super::names::{check_names, lease_reference, partition_reference};
use crate::broker::ack::UNKNOWN_STATUS_NOTE;
use crate::broker::command::{AckCall, AckItem, AckStatus, AckVerdict};
use crate::broker::handle::Handle;
use crate::config::Limits;
use crate::format::id_hash;
use crate::types::QUEUE_MODE_GROUP;

envelope!(
    /// One acknowledgement.
    Acknowledgement {
        "transactionId" transaction_id: Option<Text<'a>>,
        "partitionId" partition_id: Option<Text<'a>>,
        "status" status: Option<Text<'a>>,
        "leaseId" lease_id: Option<Text<'a>>,
        "error" error: &'a RawValue,
        "retryAfterMs" retry_after_ms: Option<&'a RawValue>,
        "evidence" evidence: Option<Box<Proof<'a>>>,
    }
);

envelope!(
    /// The body: a single acknowledgement, a batch, or both; a batch with items wins.
    Body {
        "acknowledgments" acknowledgments: Option<Items<Acknowledgement<'a>>>,
        "consumerGroup" group: Option<Text<'a>>,
        "transactionId" transaction_id: Option<Text<'a>>,
        "partitionId" partition_id: Option<Text<'a>>,
        "status" status: Option<Text<'a>>,
        "leaseId" lease_id: Option<Text<'a>>,
        "error" error: &'a RawValue,
        "retryAfterMs" retry_after_ms: Option<&'a RawValue>,
        "evidence" evidence: Option<Box<Proof<'a>>>,
    }
);

impl Acknowledgement<'_> {
    /// The transaction id as the answer echoes it.
    pub(crate) fn echo(&self) -> &str {
        given(&self.transaction_id).unwrap_or_default()
    }

    fn word(&self) -> Option<&str> {
        self.status.as_ref().and_then(Option::as_ref).map(Text::as_str)
    }

    /// The start of a status word that counts as a failure only because it is unknown.
    fn unknown_word(&self) -> Option<&str> {
        let word = self.word().filter(|word| status(Some(word)) == AckStatus::Failed && *word != "failed")?;
        Some(clip(word, 40))
    }

    /// The reason for a dead letter: the client's text, and a note if the status is unknown.
    fn reason(&self, handle: &Handle, limits: &Limits) -> Option<String> {
        let max_bytes = usize::try_from(limits.error_bytes).unwrap_or(usize::MAX);
        let text = self.error.and_then(lossy_text);
        let Some(word) = self.unknown_word() else {
            return text.map(|text| clip(&text, max_bytes).to_owned());
        };
        handle.status().meters().policies.unknown_statuses.add_shared(1);
        let note = format!("{UNKNOWN_STATUS_NOTE}{word:?})");
        Some(
            clip(text.as_deref().unwrap_or("failed"), max_bytes.saturating_sub(note.len())).to_owned()
                + &note,
        )
    }

    /// The requested redelivery delay in milliseconds.
    pub(crate) fn retry_after(&self) -> Result<Option<u32>, ApiError> {
        let Some(raw) = self.retry_after_ms.flatten() else { return Ok(None) };
        if self.word().is_none() {
            // The default status would complete a message that the client wants to see again.
            return Err(ApiError::bad_option(
                "retryAfterMs",
                "retryAfterMs needs the status failed or retry",
            ));
        }
        let text = clip(raw.get(), 100);
        delay_ms("retryAfterMs", &serde_json::from_str(text).unwrap_or_else(|_| text.into()), 0).map(Some)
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
            None => return,
        };
        out.extend_from_slice(b",\"warning\":");
        put_text(out, &warning);
    }

    /// The command's form of it. `at`: where it stands, for its errors.
    pub(crate) fn item(
        &self,
        handle: &Handle,
        limits: &Limits,
        at: std::fmt::Arguments<'_>,
    ) -> Result<AckItem, ApiError> {
        let evidence = self.evidence.as_ref().and_then(Option::as_ref);
        Ok(AckItem {
            hash: given(&self.transaction_id).map(|text| id_hash(handle.log(), text)),
            partition: partition_reference(given(&self.partition_id)),
            status: status(self.word()),
            lease: lease_reference(given(&self.lease_id)),
            error: self.reason(handle, limits),
            evidence: evidence.map(|proof| proof.evidence(at).map(Box::new)).transpose()?,
            delivered: None,
        })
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
pub(crate) async fn ack(app: &App, received: Received) -> Result<Response<Answer>, ApiError> {
    let handle = app.handle()?;
    let limits = &app.config.limits;
    let body: Body<'_> = parse(&received.bytes, limits.json_depth, "ack")?;
    let group = given(&body.group).unwrap_or(QUEUE_MODE_GROUP);
    check_names("", "", group, limits.name_bytes)?;
    let single = Acknowledgement {
        transaction_id: body.transaction_id,
        partition_id: body.partition_id,
        status: body.status,
        lease_id: body.lease_id,
        error: body.error,
        retry_after_ms: body.retry_after_ms,
        evidence: body.evidence,
    };
    // In a batch, a top-level delay applies to every nack that has none.
    let shared_delay = single.retry_after_ms.flatten();
    let mut list = match body.acknowledgments.flatten() {
        Some(Items(list)) if !list.is_empty() || single.transaction_id.is_none() => list,
        _ => vec![single],
    };
    if list.is_empty() {
        return Ok(super::json_response(StatusCode::OK, b"[]".to_vec()));
    }
    let mut delays = Vec::new();
    if shared_delay.is_some() || list.iter().any(|item| item.retry_after_ms.is_some()) {
        for item in &mut list {
            if matches!(status(item.word()), AckStatus::Failed | AckStatus::Retry) {
                item.retry_after_ms = Some(item.retry_after_ms.flatten().or(shared_delay));
            }
            delays.push(item.retry_after()?);
        }
    }
    let items = list.iter().enumerate();
    let items =
        items.map(|(index, item)| item.item(handle, limits, format_args!("acknowledgments[{index}]: ")));
    let call = AckCall { group: group.to_owned(), items: items.collect::<Result<_, _>>()? };
    let verdicts = app.timed(&app.meters().requests.ack_us, handle.ack_with_delays(call, &delays)).await?;
    if verdicts.len() != list.len() {
        return Err(ApiError::internal("the broker did not return a result for every acknowledgement"));
    }
    let refused = list.iter().zip(&verdicts).filter(|(item, verdict)| {
        verdict.refusal.is_some() && item.evidence.as_ref().is_some_and(Option::is_some)
    });
    let refused = refused.filter_map(|(item, _)| {
        let again = item.item(handle, limits, format_args!("")).ok()?; // it was read before
        Some((item.echo(), again))
    });
    late::keep(app, group, refused).await?;
    let mut out = Vec::with_capacity(2 + list.len() * 160);
    out.push(b'[');
    for (index, (item, verdict)) in list.iter().zip(&verdicts).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        element(&mut out, index, item, verdict);
    }
    out.push(b']');
    Ok(super::json_response(StatusCode::OK, out))
}

fn element(out: &mut Vec<u8>, index: usize, item: &Acknowledgement<'_>, verdict: &AckVerdict) {
    out.extend_from_slice(b"{\"index\":");
    put_number(out, index as u64);
    out.extend_from_slice(b",\"transactionId\":");
    put_text(out, item.echo());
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

/// Appends `,"error":` and the refusal's text or null.
pub(crate) fn put_error(out: &mut Vec<u8>, verdict: &AckVerdict) {
    out.extend_from_slice(b",\"error\":");
    match verdict.refusal {
        None => out.extend_from_slice(b"null"),
        Some(refusal) => put_text(out, &refusal.to_string()),
    }
}

/// Appends `,"key":` and a truth value.
pub(crate) fn put_flag(out: &mut Vec<u8>, key: &str, value: bool) {
    out.push(b',');
    put_text(out, key);
    out.extend_from_slice(if value { b":true" } else { b":false" });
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
