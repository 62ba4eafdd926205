//! Reads messages by offset, which takes no lease, moves no cursor and creates nothing.

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::arguments::headers::Headers;
use crate::export::Head;
use crate::failure::Failure;
use crate::live::{Client, Route};

/// Maximum entries of a request.
pub(crate) const ENTRIES_MAX: usize = 1024;

/// Maximum bytes of messages in a response.
pub(crate) const RESPONSE_BYTES: u64 = 1 << 20;

#[derive(Deserialize)]
struct Fetched {
    entries: Vec<Entry>,
}

/// Consecutive messages of a partition.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) partition: String,
    pub(crate) records: Vec<Record>,
    pub(crate) log_start_offset: u64,
    pub(crate) high_watermark: u64,
    pub(crate) error: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) offset: u64,
    pub(crate) transaction_id: String,
    pub(crate) message_id: String,
    original_transaction_id: Option<String>,
    only_for_group: Option<String>,
    producer_sub: Option<String>,
    pub(crate) ts: String,
    #[serde(default)]
    pub(crate) headers: Headers,
    pub(crate) payload: Box<RawValue>,
}

impl Record {
    /// Whether this is the marker of a lost message, which is addressed to no group.
    pub(crate) fn is_lost(&self) -> bool {
        self.only_for_group.as_deref() == Some("")
    }

    pub(crate) fn head<'a>(&'a self, queue: &'a str, partition: &'a str) -> Head<'a> {
        Head {
            only_for_group: self.only_for_group.as_deref(),
            queue,
            partition,
            offset: self.offset,
            transaction_id: &self.transaction_id,
            message_id: &self.message_id,
            created_at: &self.ts,
            producer_sub: self.producer_sub.as_deref(),
            repeats_id: false,
            headers: &self.headers,
        }
    }
}

/// Reads from each queue, partition and offset up to `bytes`, or one message if that is larger. Later entries are empty
/// if the response is full.
pub(crate) fn read<'a>(
    client: &Client,
    places: impl IntoIterator<Item = (&'a str, &'a str, u64)>,
    bytes: u64,
) -> Result<Vec<Entry>, Failure> {
    let entry = |(queue, partition, offset)| json!({"queue": queue, "partition": partition, "offset": offset, "maxBytes": bytes});
    let entries: Value = places.into_iter().map(entry).collect();
    let request = json!({"entries": entries, "maxBytes": RESPONSE_BYTES});
    let mut entries =
        client.query::<Fetched>(&Route::api(&["fetch"]).with("inspect", true), &request)?.entries;
    // An export has the original id of a replayed message in its stored form, so that an import keeps it.
    for record in entries.iter_mut().flat_map(|entry| &mut entry.records) {
        record.headers.extend(
            record
                .original_transaction_id
                .take()
                .map(|id| (crate::arguments::headers::ORIGINAL_ID.to_owned(), id)),
        );
    }
    Ok(entries)
}

/// A message that was found by its transaction id.
#[derive(Deserialize)]
pub(crate) struct Message {
    pub(crate) payload: Box<RawValue>,
    /// The `name` and the `state` of each group that receives it, or its latest replay.
    #[serde(default, rename = "consumerGroups")]
    pub(crate) groups: Vec<Value>,
}

/// The messages of a queue, or of one partition, that have this transaction id.
pub(crate) fn with_id(
    client: &Client,
    queue: &str,
    partition: Option<&str>,
    transaction_id: &str,
) -> Result<Vec<Message>, Failure> {
    #[derive(Deserialize)]
    struct Found {
        messages: Vec<Message>,
    }
    let route = Route::api(&["messages"]).with("queue", queue).with("transactionId", transaction_id);
    Ok(client.get::<Found>(&route.optional("partition", &partition))?.messages)
}
