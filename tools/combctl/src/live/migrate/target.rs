//! The requests that a migration sends to one queue in Comb.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use uuid::Uuid;

use super::frames::{self, Placed};
use super::source::Group;
use crate::failure::{Failure, bail, failure};
use crate::live::client::found;
use crate::live::messages::fetch::{self, Entry};
use crate::live::messages::partitions::Partitions;
use crate::live::print::{number, rows, text};
use crate::live::{Client, Route};

#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    pub(super) queue: &'a str,
}

/// The partition is not as the migration left it.
pub(super) fn diverged(partition: &str) -> Failure {
    failure!(
        "the messages of partition {partition:?} in Comb are not those that this migration copied; use the --state of \
         the earlier runs, or delete the queue in Comb to start over. Do not migrate a queue after its cut-over"
    )
}

impl Target<'_> {
    /// The end of each partition; empty if the queue does not exist.
    pub(super) fn ends(self) -> Result<BTreeMap<String, u64>, Failure> {
        let mut ends = BTreeMap::new();
        found(Partitions { client: self.client, queue: self.queue, only: None }.pages(None, |page| {
            ends.extend(page.into_iter().map(|partition| (partition.name, partition.end)));
            Ok(true)
        }))?;
        Ok(ends)
    }

    fn fetch<'a>(self, from: impl IntoIterator<Item = (&'a str, u64)>) -> Result<Vec<Entry>, Failure> {
        fetch::read(
            self.client,
            from.into_iter().map(|(partition, offset)| (self.queue, partition, offset)),
            1,
        )
    }

    /// Checks that the partitions have these ends, and returns their retained offsets.
    pub(super) fn verify<'a>(
        self,
        ends: &BTreeMap<&'a str, u64>,
    ) -> Result<BTreeMap<&'a str, Range<u64>>, Failure> {
        let entries = ends.iter().zip(self.fetch(ends.clone())?);
        entries
            .map(|((&name, &end), entry)| {
                (entry.high_watermark == end)
                    .then_some((name, entry.log_start_offset..end))
                    .ok_or_else(|| diverged(name))
            })
            .collect()
    }

    /// Whether the message at this offset has the transaction id, or has expired.
    pub(super) fn holds(self, partition: &str, offset: u64, transaction_id: &str) -> Result<bool, Failure> {
        Ok(self.fetch([(partition, offset)])?.iter().any(|entry| {
            entry.log_start_offset > offset
                || entry.records.first().is_some_and(|record| record.transaction_id == transaction_id)
        }))
    }

    pub(super) fn configure(self, options: Value) -> Result<Value, Failure> {
        self.client.post(&Route::api(&["configure"]), json!({"queue": self.queue, "options": options}))
    }

    /// Turns `autoPartitions` off, because cursors are copied by partition and offset.
    pub(super) fn keep_partitions(self) -> Result<(), Failure> {
        let is_on = |response: Value| !response["options"]["autoPartitions"].is_null();
        if is_on(self.configure(json!({}))?) && is_on(self.configure(json!({"autoPartitions": 0}))?) {
            bail!(
                "a policy forces autoPartitions on queue {:?}; remove that option until the migration is done",
                self.queue
            );
        }
        Ok(())
    }

    /// Turns encryption on, which fails if Comb has no key.
    pub(super) fn require_encryption(self) -> Result<(), Failure> {
        self.configure(json!({"encryptionEnabled": true})).map(drop)
    }

    /// Registers a group at the first message, by popping a partition that does not exist. Returns false if the group
    /// is already registered with another conflation policy.
    pub(super) fn register(self, group: &Group) -> Result<bool, Failure> {
        let route = Route::api(&["pop", "queue", self.queue, "partition", &Uuid::new_v4().to_string()])
            .with("consumerGroup", &group.name)
            .with("subscriptionMode", "all")
            .with("conflation", group.conflation);
        let response = self.client.send(&Method::GET, &route, Bytes::new())?;
        if !response.status().is_success() {
            return Err(self.client.rejection(&response));
        }
        Ok(serde_json::from_slice::<Value>(response.body()).unwrap_or_default()["conflationConflict"] != true)
    }

    /// Stores all of the batch. Returns false, and stores nothing, if it has a duplicate or exceeds a limit.
    pub(super) fn push(self, batch: &[Placed<'_>]) -> Result<bool, Failure> {
        let body = frames::transaction(self.queue, batch)?;
        match self.client.call::<Value>(&Method::POST, &Route::api(&["transaction"]), body.into(), false) {
            Ok(response) => Ok(response["success"] == true),
            Err(Failure::Rejected { .. } | Failure::TooLarge(_)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Stores one message, even if an earlier one has its transaction id.
    pub(super) fn import(self, Placed { partition, offset, message }: &Placed<'_>) -> Result<(), Failure> {
        let describe = |failure: Failure| {
            failure.note(format!("this is message {:?} of partition {partition:?}", message.transaction_id))
        };
        let payload: &serde_json::value::RawValue = serde_json::from_slice(&message.payload)
            .map_err(|_| describe(failure!("a payload in the source is not JSON")))?;
        let body = format!(
            r#"{{"queue":{},"partition":{},"transactionId":{},"messageId":"{}","payload":{payload}}}"#,
            json!(self.queue),
            json!(partition),
            json!(message.transaction_id),
            message.id,
        );
        let response = self.client.post(&Route::api(&["import"]), body).map_err(describe)?;
        if response[0]["offset"] == *offset { Ok(()) } else { Err(diverged(partition)) }
    }

    /// A group's unread messages by partition, for at most `limits.list_rows` partitions.
    pub(super) fn unread(self, group: &str) -> Result<HashMap<String, u64>, Failure> {
        let route = Route::api(&["resources", "queues", self.queue, "depth"]).with("group", group);
        let depth: Value = self.client.get(&route)?;
        let entry = |row: &Value| (text(&row["partition"]).to_owned(), number(&row["pending"]));
        Ok(rows(&depth["partitions"]).iter().map(entry).collect())
    }

    pub(super) fn seek(self, group: &str, partition: &str, offset: u64) -> Result<(), Failure> {
        let route =
            Route::api(&["consumer-groups", group, "queues", self.queue, "partitions", partition, "seek"]);
        self.client.post(&route, json!({"offset": offset})).map(drop)
    }
}
