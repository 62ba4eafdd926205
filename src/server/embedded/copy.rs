//! What `combctl` needs to copy a queue into a data directory.

use serde_json::{Value, json};

use super::Comb;
use crate::service::Error;
use crate::service::configure::QueueSettings;
use crate::service::json::schema::to_value;

/// Runs a request of `POST /api/v1/copy`, and returns its response.
///
/// # Errors
/// As that route.
pub fn copy(comb: &Comb, request: &str) -> Result<Value, Error> {
    Ok(to_value(&comb.executor.run(comb.service.copy(request.as_bytes()))?))
}

/// The `options` and the `defaults` of a queue, which need not exist.
///
/// # Errors
/// The name is invalid, or the directory is closed.
pub fn preview_options(comb: &Comb, queue: &str) -> Result<Value, Error> {
    let request = json!({"queue": queue}).to_string();
    let change = comb.executor.run(comb.service.preview_configure(request.as_bytes()))?.change;
    Ok(json!({"options": QueueSettings::of(&change.after), "defaults": QueueSettings::of(&change.defaults)}))
}
