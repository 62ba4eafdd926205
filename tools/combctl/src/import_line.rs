//! One line of an import file.

use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::headers::Headers;

/// A line of `export` or `peek --json`. Other fields are rejected.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Line<'a> {
    pub(crate) queue: String,
    partition: Option<String>,
    pub(crate) transaction_id: String,
    #[serde(borrow, default, deserialize_with = "present")]
    payload: Option<&'a RawValue>,
    pub(crate) encrypted_payload: Option<Value>,
    pub(crate) headers: Option<Headers>,
    offset: Option<u64>,
    pub(crate) message_id: Option<String>,
    #[serde(default)]
    pub(crate) repeats_id: bool,
    /// The message is a dead letter that was replayed to this group alone.
    pub(crate) only_for_group: Option<String>,
    pub(crate) created_at: Option<String>,
    #[serde(default, rename = "producerSub")]
    _producer_sub: Option<String>,
}

/// Keeps a `null` payload apart from a missing one.
fn present<'a, D: serde::Deserializer<'a>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

impl Line<'_> {
    pub(crate) fn parse(text: &str) -> Result<Line<'_>, Failure> {
        const FORM: &str = "each line must be one JSON object with queue, transactionId and payload";
        if text.starts_with('[') {
            return Err(Failure::Plain(format!("{FORM}; convert an array with `jq -c '.[]'`")));
        }
        let line: Line<'_> = serde_json::from_str(text).map_err(|error| {
            if error.is_eof() {
                return Failure::Plain(format!(
                    "the line is incomplete; {FORM}. If an export was interrupted there, later messages are missing, so repeat it"
                ));
            }
            if text.contains("}\r{") {
                return Failure::Plain("the lines end with CR alone; save the file with LF or CRLF".into());
            }
            Failure::Plain(format!(
                "{}; {FORM}",
                error.to_string().replace(" at line 1 column ", " at column ")
            ))
        })?;
        match (line.payload, &line.encrypted_payload) {
            (None, None) => Err(Failure::Plain(format!("missing field `payload`; {FORM}"))),
            (Some(_), Some(_)) => Err(Failure::Plain("give only one of payload and encryptedPayload".into())),
            _ => Ok(line),
        }
    }

    pub(crate) fn partition(&self) -> &str {
        self.partition.as_deref().filter(|name| !name.is_empty()).unwrap_or(comb::types::DEFAULT_PARTITION)
    }

    /// The payload, unless it is encrypted.
    pub(crate) fn payload(&self) -> &str {
        self.payload.map_or("null", RawValue::get)
    }

    /// Whether the line says which stored message it is a copy of.
    pub(crate) fn names_its_source(&self) -> bool {
        self.message_id.is_some() || self.offset.is_some()
    }

    /// The message id. A line without one gets an id that depends only on the line, so that an import can be repeated.
    pub(crate) fn identity(&self) -> String {
        self.message_id.clone().unwrap_or_else(|| {
            let content = self.offset.is_none().then(|| self.payload());
            let fields = json!([
                self.queue,
                self.partition(),
                self.transaction_id,
                self.offset,
                self.created_at,
                content
            ]);
            let hash = digest(&SHA256, fields.to_string().as_bytes());
            let bytes = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
            uuid::Builder::from_custom_bytes(*bytes).into_uuid().to_string()
        })
    }
}
