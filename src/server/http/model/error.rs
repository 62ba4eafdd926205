//! The body of an error response.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

#[cfg(test)]
use super::rendered::ErrorDetails;

/// An error.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ErrorResponse<'a> {
    /// A stable identifier, such as `backlog_full`. Absent when a pop rejects its parameters, or if `error` is an identifier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    /// The cause, for people. Key-value, timer and lock routes may put an identifier here, and the cause in `detail`.
    pub(crate) error: String,
    /// Empty, when a pop rejects its parameters.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<Vec<Value>>"))]
    pub(crate) messages: Option<[u8; 0]>,
    /// False, when a pop rejects its parameters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) success: Option<bool>,
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "ErrorDetails"))]
    pub(crate) details: BTreeMap<&'static str, &'a Value>,
}
