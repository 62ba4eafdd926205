//! One line of an export, and the item that a request makes of it.

use std::borrow::Cow;

use comb_broker::encryption::Keyring;
use comb_storage::types::{DEFAULT_PARTITION, WallTime};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::destination::Destination;
use super::letter_replays::{REPLAY_PREFIX, time_in};
use super::plan::Plan;
use super::progress::identity;
use crate::arguments::headers::{Headers, ORIGINAL_ID};
use crate::export::{Description, parse_time, with_payload};
use crate::failure::{Failure, bail, failure};
use crate::keys::decrypt_field;

/// With this header, a restored daemon holds a message under a contract like the other work of its lost interval.
const IN_DOUBT: &str = "comb-in-doubt";

/// A line of `export` or `peek --json`. Other fields are rejected.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Line<'a> {
    pub(super) queue: String,
    partition: Option<String>,
    pub(super) transaction_id: String,
    #[serde(borrow, default, deserialize_with = "present")]
    payload: Option<&'a RawValue>,
    pub(super) encrypted_payload: Option<Value>,
    pub(super) headers: Option<Headers>,
    offset: Option<u64>,
    pub(super) message_id: Option<String>,
    #[serde(default)]
    pub(super) repeats_id: bool,
    /// The message is a dead letter that was replayed to this group alone.
    pub(super) only_for_group: Option<String>,
    pub(super) created_at: Option<String>,
    #[serde(default, rename = "producerSub")]
    _producer_sub: Option<String>,
    /// The source stored it encrypted.
    #[serde(default)]
    pub(super) encrypted: bool,
    #[serde(default)]
    pub(super) finished_by: Vec<String>,
    pub(super) timer_key: Option<String>,
    deliver_at: Option<String>,
    #[serde(default)]
    client_encrypted: bool,
    pub(super) source: Option<Description>,
}

/// Keeps a `null` payload apart from a missing one.
fn present<'a, D: serde::Deserializer<'a>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

impl Line<'_> {
    pub(super) fn parse(text: &str) -> Result<Line<'_>, Failure> {
        const FORM: &str = "each line must be one JSON object with queue, transactionId and payload";
        if text.starts_with('[') {
            bail!("{FORM}; convert an array with `jq -c '.[]'`");
        }
        let line: Line<'_> = serde_json::from_str(text).map_err(|error| {
            if error.is_eof() {
                return failure!(
                    "the line is incomplete; {FORM}. If an export was interrupted there, later messages are missing, so repeat it"
                );
            }
            if text.contains("}\r{") {
                return failure!("the lines end with CR alone; save the file with LF or CRLF");
            }
            failure!("{}; {FORM}", error.to_string().replace(" at line 1 column ", " at column "))
        })?;
        match (line.payload, &line.encrypted_payload) {
            (None, None) => Err(failure!("missing field `payload`; {FORM}")),
            (Some(_), Some(_)) => Err(failure!("give only one of payload and encryptedPayload")),
            _ if line.timer_key.is_some() != line.deliver_at.as_deref().and_then(parse_time).is_some() => {
                Err(failure!("a timer needs both timerKey and a time as deliverAt"))
            }
            _ => Ok(line),
        }
    }

    pub(super) fn partition(&self) -> &str {
        self.partition.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT_PARTITION)
    }

    /// The payload, unless it is encrypted.
    pub(super) fn payload(&self) -> &str {
        self.payload.map_or("null", RawValue::get)
    }

    /// Whether the line says which stored message it is a copy of.
    pub(super) fn names_its_source(&self) -> bool {
        self.message_id.is_some() || self.offset.is_some()
    }

    /// The message id. A line without a UUID gets an id that depends only on the line, so that an import can be repeated.
    pub(super) fn identity(&self) -> String {
        self.kept_id().map_or_else(
            || {
                let content = self.offset.is_none().then(|| self.payload());
                let (queue, id) = (&self.queue, &self.transaction_id);
                let fields = json!([queue, self.partition(), id, self.offset, self.created_at, content]);
                identity(format!("{fields}{}", self.message_id.as_deref().unwrap_or_default()))
            },
            str::to_owned,
        )
    }

    fn kept_id(&self) -> Option<&str> {
        self.message_id
            .as_deref()
            .map(str::trim)
            .filter(|id| id.len() == 36 && uuid::Uuid::try_parse(id).is_ok())
    }

    /// The plaintext headers and payload.
    pub(super) fn contents(&self, keys: &Keyring) -> Result<(Headers, Cow<'_, str>), Failure> {
        let Some(field) = &self.encrypted_payload else {
            return Ok((self.headers.clone().unwrap_or_default(), self.payload().into()));
        };
        decrypt_field(keys, field, self.message_id.as_deref())
            .map(|(headers, payload)| (headers, payload.into()))
    }

    /// When its source stored it, or set the timer that has become this message.
    pub(super) fn first_seen(&self) -> WallTime {
        let times = [self.created_at.as_deref().and_then(parse_time), self.kept_id().and_then(time_in)];
        times.into_iter().flatten().min().unwrap_or_default()
    }

    /// The number of groups that have yet to finish it, or 1 in a queue without groups. It stays when a timer fires.
    pub(super) fn open_work(&self, source: Option<&Description>) -> u64 {
        let groups = source.map_or(0, |source| source.tracked().count());
        groups.max(1).saturating_sub(self.finished_by.len()) as u64
    }
}

/// An item of `POST /api/v1/copy`.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Item<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<&'a str>,
    pub(super) transaction_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) repeats_id: bool,
    #[serde(skip_serializing_if = "Headers::is_empty")]
    pub(super) headers: Headers,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) only_for_group: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    finished_by: Vec<&'a String>,
    #[serde(flatten)]
    timer: Option<TimerFields<'a>>,
    #[serde(skip)]
    pub(super) payload: Cow<'a, str>,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct TimerFields<'a> {
    timer_key: &'a str,
    deliver_at: &'a str,
    client_encrypted: bool,
}

impl<'a> Item<'a> {
    pub(super) fn of(line: &'a Line<'_>, keys: &Keyring, plan: &Plan) -> Result<Item<'a>, Failure> {
        let (mut headers, payload) = line.contents(keys)?;
        let timer = line.timer_key.as_deref().zip(line.deliver_at.as_deref());
        // Under a contract, the id of a replay would be new work with another provider key.
        let is_replay = plan.restores_ids && line.transaction_id.starts_with(REPLAY_PREFIX);
        let original = is_replay.then(|| headers.remove(ORIGINAL_ID)).flatten();
        let repeats_id = line.repeats_id || original.is_some();
        // The source shows that a timer has neither fired nor been cancelled.
        if plan.holds_work && timer.is_none() {
            headers.insert(IN_DOUBT.to_owned(), "import".to_owned());
        }
        Ok(Item {
            // An exported message keeps its order, even if the target has `autoPartitions`.
            partition: line
                .partition
                .as_deref()
                .filter(|name| *name != DEFAULT_PARTITION || line.names_its_source()),
            transaction_id: original.unwrap_or_else(|| line.transaction_id.clone()),
            message_id: (repeats_id || line.kept_id().is_some()).then(|| line.identity()),
            repeats_id,
            headers,
            only_for_group: line.only_for_group.as_deref().filter(|group| !group.is_empty()),
            finished_by: line.finished_by.iter().filter(|group| plan.finishers.contains(*group)).collect(),
            timer: timer.map(|(timer_key, deliver_at)| TimerFields {
                timer_key,
                deliver_at,
                client_encrypted: line.client_encrypted,
            }),
            payload,
        })
    }

    /// Its shard in a target queue. It gets a transaction id from the `name` of its line if the shard depends on one.
    pub(super) fn route(
        &mut self,
        destination: &Destination,
        (queue, line): (&str, &Line<'_>),
        name: &str,
    ) -> u8 {
        destination.route((queue, line.partition()), &mut self.transaction_id, &[name, line.payload()])
    }

    pub(super) fn to_json(&self) -> String {
        with_payload(self, &self.payload)
    }
}
