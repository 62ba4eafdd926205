//! Producing messages.

use std::fmt::Arguments;

use comb_broker::config::Limits;
use comb_broker::protocol::PushVerdict;
use comb_storage::types::MessageId;
use serde_json::Value;

use super::{Comb, only};
use crate::service::Error;
use crate::service::batch::{Item, Place, PushBatch};
use crate::service::duplicates::Differences;
use crate::service::json::{document, payload_depth};
use crate::service::names::uuid;
use crate::service::push::verdict;

/// A message to store. Its queue and partition are created on first use.
#[derive(Clone, Debug)]
#[must_use]
pub struct Push {
    queue: String,
    partition: String,
    transaction_id: String,
    payload: String,
    /// A JSON object, or empty.
    headers: String,
}

impl Push {
    /// A message for the queue's default partition.
    pub fn new(queue: impl Into<String>, payload: Value) -> Push {
        Push::raw(queue, payload.to_string())
    }

    /// Like [`Push::new`], for one JSON document that is already serialized. Its key order and digits are preserved.
    pub fn raw(queue: impl Into<String>, json: impl Into<String>) -> Push {
        Push {
            queue: queue.into(),
            partition: String::new(),
            transaction_id: String::new(),
            payload: json.into(),
            headers: String::new(),
        }
    }

    /// Selects the partition. The messages of one partition are delivered in order.
    pub fn partition(self, partition: impl Into<String>) -> Push {
        Push { partition: partition.into(), ..self }
    }

    /// Sets the deduplication key, which makes the push safe to repeat within the queue's `dedupWindowSeconds`.
    pub fn transaction_id(self, id: impl Into<String>) -> Push {
        Push { transaction_id: id.into(), ..self }
    }

    /// Adds a header. A message can have 64 with different names, and 8 KiB in all.
    pub fn header(mut self, name: &str, value: &str) -> Push {
        let separator = if self.headers.pop().is_some() { ',' } else { '{' };
        self.headers += &format!("{separator}{}:{}}}", Value::from(name), Value::from(value));
        self
    }

    fn item(&self, limits: &Limits, at: Arguments<'_>) -> Result<Item<'_>, Error> {
        let Push { queue, partition, transaction_id, payload, headers } = self;
        let payload = document(payload.as_bytes(), payload_depth(limits))
            .map_err(|cause| Error::bad_body(format!("{at}: {cause}")))?;
        Ok(Item { queue, partition, transaction_id, id: None, trace: None, payload, headers })
    }
}

/// The result for one pushed message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pushed {
    /// The message's UUID; for a duplicate, that of the original.
    pub message_id: String,
    /// The given or generated transaction id.
    pub transaction_id: String,
    /// The position in the partition; for a duplicate, that of the original, or `u64::MAX` if that is a pending timer.
    pub offset: u64,
    /// The partition already has this transaction id, so nothing was stored.
    pub duplicate: bool,
    /// The duplicate has another payload than the original. It is false if the original is gone.
    pub payload_differs: bool,
}

impl Comb {
    /// Stores one message.
    ///
    /// # Errors
    /// See [`Comb::push_batch`].
    pub fn push(&self, message: Push) -> Result<Pushed, Error> {
        only(self.push_batch(&[message])?)
    }

    /// Stores messages, and returns their results in the same order. Each partition's messages are stored atomically.
    ///
    /// # Errors
    /// A message is invalid or too large, or the backlog or the disk is full.
    pub fn push_batch(&self, messages: &[Push]) -> Result<Vec<Pushed>, Error> {
        let limits = &self.service.config.limits;
        let mut batch = PushBatch::new(self.service.handle()?, limits);
        add_all(&mut batch, messages, limits)?;
        let (groups, places) = batch.finish();
        let stored = self.executor.run(self.service.push(groups, &places, || Ok(payloads(messages))))?;
        results(&places, &stored.verdicts, &stored.differences)
    }

    /// Stores an exported message under its original UUID, even if another message has its transaction id.
    /// It is a duplicate only if both ids match.
    ///
    /// # Errors
    /// An id is missing or malformed, or see [`Comb::push_batch`].
    pub fn import(&self, message: Push, message_id: &str) -> Result<Pushed, Error> {
        let id = uuid(message_id).map(MessageId).filter(|_| !message.transaction_id.is_empty());
        let id =
            id.ok_or_else(|| Error::bad_body("an import needs a transactionId, and a UUID as messageId"))?;
        let item = message.item(&self.service.config.limits, format_args!("message"))?;
        let imported = self.executor.run(self.service.import(Item { id: Some(id), ..item }, None))?;
        Ok(Pushed {
            message_id: id.text(),
            transaction_id: message.transaction_id,
            offset: imported.offset.0,
            duplicate: imported.duplicate,
            payload_differs: false,
        })
    }
}

pub(super) fn payloads(messages: &[Push]) -> Vec<&str> {
    messages.iter().map(|message| message.payload.trim_ascii()).collect()
}

pub(super) fn add_all<'a>(
    batch: &mut PushBatch<'a>,
    messages: &'a [Push],
    limits: &Limits,
) -> Result<(), Error> {
    for (index, message) in messages.iter().enumerate() {
        let at = format_args!("items[{index}]");
        batch.put(message.item(limits, at)?, at)?;
    }
    Ok(())
}

pub(super) fn results(
    places: &[Place<'_>],
    verdicts: &[Vec<PushVerdict>],
    differences: &Differences,
) -> Result<Vec<Pushed>, Error> {
    let result = |(index, place)| {
        let PushVerdict { id, offset, duplicate, .. } = verdict(verdicts, place)?;
        Ok(Pushed {
            message_id: id.text(),
            transaction_id: place.transaction_id.to_string(),
            offset: offset.0,
            duplicate,
            payload_differs: differences.get(index) == Some(true),
        })
    };
    places.iter().enumerate().map(result).collect()
}
