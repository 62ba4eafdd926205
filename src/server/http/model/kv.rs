//! The schemas of the key-value responses that `codec::kv` writes.
#![expect(dead_code, reason = "these types only describe what the renderer writes")]

use serde_json::Value;

use crate::service::json::schema::ExactTimestamp;

/// The results of all operations, or the required operation that was not applied.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(untagged))]
pub(crate) enum KvResponse {
    Results(KvResults),
    Failed(KvPrecondition),
}

/// The result of a write, in another form if it was required and not applied.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(untagged))]
pub(crate) enum KvWriteResponse {
    Result(Box<KvResult>),
    Failed(KvPrecondition),
}

/// One result per operation, in request order.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct KvResults {
    results: Vec<KvResult>,
}

/// The result of a key-value operation.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct KvResult {
    index: u64,
    op: String,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    key: Option<String>,
    /// Whether a `get` found the key.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    found: Option<bool>,
    /// Whether a write took effect, or a check passed.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    applied: Option<bool>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    reason: Option<KvReason>,
    /// The value that was read, written or deleted. If the operation was not applied, the current value.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    value: Option<Value>,
    /// 0 if the key does not exist. It is the time of the write in microseconds, raised above every earlier version,
    /// so none is issued twice, even after a deletion or restart. It is below 2^53. A restore carries over the
    /// highest version that it can read, and relies on the clock to exceed the others.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    version: Option<u64>,
    /// Null if the key never expires.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    expires_at: Option<ExactTimestamp>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    updated_at: Option<ExactTimestamp>,
    /// In key order.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    rows: Option<Vec<KvRow>>,
    /// The keys of a `getMany` that do not exist.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    missing: Option<Vec<String>>,
    /// Whether rows were left out.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    truncated: Option<bool>,
    /// The `after` of the next page.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    next_after: Option<String>,
}

/// Why an operation was not applied.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "lowercase"))]
pub(crate) enum KvReason {
    Exists,
    Absent,
    Version,
    Limit,
    Type,
}

/// A required operation was not applied, so nothing was changed.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct KvPrecondition {
    /// Always false.
    ok: bool,
    /// Always `kv_precondition`.
    reason: String,
    failed_index: u64,
    kv_reason: KvReason,
    /// The current version; 0 if the key does not exist.
    version: u64,
    value: Value,
}

/// A key-value entry.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct KvRow {
    key: String,
    /// Absent with `keysOnly`.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    value: Option<Value>,
    version: u64,
    /// Null if the key never expires.
    expires_at: Option<ExactTimestamp>,
    updated_at: ExactTimestamp,
}

/// A page of entries, in key order.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct KvPage {
    rows: Vec<KvRow>,
    truncated: bool,
    /// The `after` of the next page; null on the last one.
    next_after: Option<String>,
}
