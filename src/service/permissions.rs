//! Permission checks that need the request body or the ledger. Without a caller, everything is allowed.

use std::sync::Arc;

use super::Error;
use super::error::clip;
use crate::auth::Identity;

/// The protocol fixes the message, so the cause and the remedy are in `reason` and `detail`.
pub(crate) fn denied(reason: &'static str, detail: String) -> Error {
    Error::forbidden("forbidden", "Insufficient permissions".to_owned())
        .with("reason", reason)
        .with("detail", detail)
}

/// Rejects a queue name outside the caller's scope, whether or not the queue exists.
pub(crate) fn check_queue(caller: Option<&Arc<Identity>>, queue: &str) -> Result<(), Error> {
    match caller.and_then(|caller| caller.scope()) {
        Some(scope) if !scope.contains(queue) => {
            Err(denied("scope", format!("the token's queues claim does not include {:?}", clip(queue, 200))))
        }
        _ => Ok(()),
    }
}
