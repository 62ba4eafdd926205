//! Warns when a retry does not wait as long as the queue or the handler has asked for.

use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use crate::error::Failure;
use crate::message::MAX_DURATION;
use crate::subscription::{MAX_BACKOFF, Session, Subscription};

pub(crate) const DEFAULT_BACKOFF: Duration = Duration::from_secs(1);

/// The option of a queue that asks for other delays than the default does.
fn overridden_option(options: &Value) -> Option<&'static str> {
    if let Some(backoff) = options.get("retryBackoff").and_then(Value::as_object) {
        let millis = |name| backoff.get(name).and_then(Value::as_u64).map(Duration::from_millis);
        let is_default = millis("initialMs") == Some(DEFAULT_BACKOFF)
            && millis("maxMs") == Some(MAX_BACKOFF)
            && backoff.get("multiplier").and_then(Value::as_f64) == Some(2.0);
        return (!is_default).then_some("retryBackoff");
    }
    let is_enforced = options.get("retryDelayEnforced")?.as_bool()?;
    (is_enforced && options.get("retryDelay")?.as_u64()? > 0).then_some("retryDelay")
}

/// Reads the queue's options only at the first failure, so that it costs a healthy worker nothing.
pub(crate) async fn warn_of_queue_backoff(session: &Session, subscription: &Subscription) {
    let Subscription { queue, options, has_failed, .. } = subscription;
    if options.has_backoff || has_failed.swap(true, Ordering::Relaxed) {
        return;
    }
    let body = json!({"queue": queue, "options": {}});
    let request =
        session.try_request::<Value>(Method::POST, "/api/v1/configure/preview", body, Duration::ZERO);
    if let Some(option) = request.await.ok().and_then(|preview| overridden_option(preview.get("options")?)) {
        session.transport.warn_once(&format!(
            "the worker's default backoff of 1 s overrides the {option} of {queue:?}; call Options::backoff with None \
             to use the queue's, or with a duration to keep the worker's"
        ));
    }
}

pub(crate) fn warn_if_clamped(session: &Session, failure: &Failure) {
    if failure.retry_after > Some(MAX_DURATION) {
        session
            .transport
            .warn_once("retry_after is clamped to 7 days; push a delayed message to wait longer");
    }
}
