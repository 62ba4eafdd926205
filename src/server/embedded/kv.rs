//! Reading and writing single keys.

use std::time::Duration;

use comb_broker::kv::{Outcome, Precondition};
use comb_broker::state::Row;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::{Comb, only, seconds};
use crate::service::Error;
use crate::service::json::{exact_time, parse, payload_depth};
use crate::service::kv::{KvOperation, Origin};

/// A key-value write.
///
/// ```
/// # use comb_server::embedded::{Comb, Put};
/// # use serde_json::json;
/// # let directory = tempfile::tempdir()?;
/// # let comb = Comb::open(&directory)?;
/// let version = comb.put_key(Put::new("orders", "4711", json!("open")).if_absent())?;
/// comb.put_key(Put::new("orders", "4711", json!("paid")).if_version(version))?;
/// assert!(comb.get_key("orders", "4711")?.is_some_and(|entry| entry.json == r#""paid""#));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens until it is passed to Comb::put_key"]
pub struct Put {
    namespace: String,
    key: String,
    json: String,
    ttl: Option<Duration>,
    expect: Option<u64>,
}

impl Put {
    /// Creates or replaces a key that never expires.
    pub fn new(namespace: impl Into<String>, key: impl Into<String>, value: Value) -> Put {
        Put { namespace: namespace.into(), key: key.into(), json: value.to_string(), ttl: None, expect: None }
    }

    /// Lets the key expire after this time, rounded up to whole seconds.
    pub fn ttl(self, ttl: Duration) -> Put {
        Put { ttl: Some(ttl), ..self }
    }

    /// Writes only if the key has this version.
    pub fn if_version(self, version: u64) -> Put {
        Put { expect: Some(version), ..self }
    }

    /// Writes only if the key does not exist.
    pub fn if_absent(self) -> Put {
        self.if_version(0)
    }
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The value as JSON text.
    pub json: String,
    /// Increases with every write of the key, and is never reused.
    pub version: u64,
    /// An RFC 3339 time, or `None` if the key never expires.
    pub expires_at: Option<String>,
}

impl Comb {
    /// Reads a key. Returns `None` if it does not exist or has expired.
    ///
    /// # Errors
    /// The namespace or the key is invalid.
    pub fn get_key(&self, namespace: &str, key: &str) -> Result<Option<Entry>, Error> {
        let outcome = self.run_on_key(KvOperation::on("get", namespace, key), None)?;
        Ok(outcome.rows().first().map(|row| Entry {
            json: String::from_utf8_lossy(row.value()).into_owned(),
            version: row.version(),
            expires_at: row.deadline().map(exact_time),
        }))
    }

    /// Writes a key and returns its new version.
    ///
    /// # Errors
    /// The input is invalid, the condition is not met (`kv_precondition`), or `kv.memory_bytes` is reached (`kv_quota_exceeded`).
    pub fn put_key(&self, put: Put) -> Result<u64, Error> {
        let ttl = put.ttl.map(seconds).map(number);
        let operation = KvOperation {
            value: Some(parse(put.json.as_bytes(), payload_depth(&self.service.config.limits), "kv")?),
            ttl_seconds: Some(ttl.as_deref()),
            forever: Some(Some(ttl.is_none())),
            ..KvOperation::on("put", &put.namespace, &put.key)
        };
        only(self.run_on_key(operation, put.expect)?.rows().iter().map(Row::version).collect())
    }

    /// Deletes a key and returns whether it existed.
    ///
    /// # Errors
    /// The input is invalid, or a `version` is given and the key does not have it (`kv_precondition`).
    pub fn delete_key(&self, namespace: &str, key: &str, version: Option<u64>) -> Result<bool, Error> {
        Ok(!self.run_on_key(KvOperation::on("delete", namespace, key), version)?.rows().is_empty())
    }

    fn run_on_key(&self, operation: KvOperation<'_>, expect: Option<u64>) -> Result<Outcome, Error> {
        let expect = expect.map(number);
        let operation =
            KvOperation { expect: expect.as_deref(), required: Some(Some(expect.is_some())), ..operation };
        let ops = self.service.kv_ops(&[operation], Origin::Call)?;
        only(self.executor.run(self.service.kv(ops))?.map_err(conflict)?)
    }
}

fn number(value: impl Into<i128>) -> Box<RawValue> {
    to_raw_value(&value.into()).expect("an integer is valid JSON")
}

fn conflict(Precondition { reason, current, .. }: Precondition) -> Error {
    let version = current.as_ref().map(Row::version);
    let state = version.map_or("does not exist".to_owned(), |version| format!("has version {version}"));
    Error::conflict("kv_precondition", format!("the key {state}, so nothing was changed; read it again"))
        .with("reason", reason.name())
        .with("version", version.unwrap_or(0))
}
