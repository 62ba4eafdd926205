//! Lists a queue's partitions and finds offsets in them, for `peek`, `tail` and `groups seek`.

use std::collections::HashMap;

use comb_storage::types::WallTime;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::fetch::Entry;
use crate::export::parse_time;
use crate::failure::{Failure, bail, failure};
use crate::live::print::{number, rows, text};
use crate::live::{Client, Route, deployment, queues};

/// The offsets `next..end` of a partition. A listing returns all that are retained.
#[derive(Clone)]
pub(crate) struct Partition {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) next: u64,
    pub(crate) end: u64,
    /// When the message before `end` was stored.
    pub(crate) written: Option<WallTime>,
}

impl Partition {
    /// Fails if the partition has been created again since the listing, so that its offsets belong to other messages.
    /// Those are newer than the listed ones.
    pub(crate) fn check_identity(&self, entry: &Entry) -> Result<(), Failure> {
        let first = entry.records.first().filter(|record| record.offset < self.end);
        // The listing has whole milliseconds.
        match first.and_then(|record| parse_time(&record.ts)).zip(self.written) {
            Some((stored, listed)) if stored.0 / 1000 > listed.0 / 1000 => Err(failure!(
                "partition {:?} was removed and created again while it was read, so the output is incomplete; discard it, and \
                 repeat the command",
                self.name
            )),
            _ => Ok(()),
        }
    }
}

/// A position in each partition.
pub(crate) enum Position {
    Start,
    /// This many messages before the end.
    BeforeEnd(u64),
    Offset(u64),
    Time(Timestamp),
    /// Offsets by partition name; other partitions are at their end.
    Cursors(HashMap<String, u64>),
}

/// All partitions of a queue, or one.
#[derive(Clone, Copy)]
pub(crate) struct Partitions<'a> {
    pub(crate) client: &'a Client,
    pub(crate) queue: &'a str,
    pub(crate) only: Option<&'a str>,
}

impl Partitions<'_> {
    /// A client for each shard that has some of these partitions. The other methods need such a client.
    pub(crate) fn shards(self) -> Result<Vec<Client>, Failure> {
        let shards = self.client.shards(Some(self.queue), self.only)?;
        if shards.len() == 1 {
            return Ok(shards);
        }
        let probe = |client: Client| {
            (0, Partitions { client: &client, ..self }.pages(None, |_| Ok(false)).map(|_| client))
        };
        Ok(deployment::complete(shards.into_iter().map(probe).collect())?
            .into_iter()
            .map(|it| it.1)
            .collect())
    }

    /// Calls `each` with pages of the partitions written `since` a time, until it returns false. Returns the
    /// `since` with which a later call misses no write.
    pub(crate) fn pages(
        self,
        since: Option<&str>,
        mut each: impl FnMut(Vec<Partition>) -> Result<bool, Failure>,
    ) -> Result<String, Failure> {
        let (mut after, mut safe_time) = (Value::Null, None);
        loop {
            let request = json!({"entries": [{"queue": self.queue, "since": since, "after": after}]});
            let response: Value = self.client.query(&Route::api(&["partitions", "changed"]), &request)?;
            let entry = &response["entries"][0];
            if entry["error"].is_string() {
                return Err(queues::missing(self.queue));
            }
            let safe_time = safe_time.get_or_insert_with(|| text(&response["safeTime"]).to_owned());
            let page: Vec<_> = rows(&entry["partitions"])
                .iter()
                .filter(|row| self.only.is_none_or(|name| row["name"] == name))
                .map(|row| Partition {
                    id: text(&row["id"]).to_owned(),
                    name: text(&row["name"]).to_owned(),
                    next: number(&row["logStart"]),
                    end: row["lastOffset"].as_u64().map_or(0, |last| last + 1),
                    written: row["lastWriteAt"].as_str().and_then(parse_time),
                })
                .collect();
            if !page.is_empty() && (!each(page)? || self.only.is_some()) {
                return Ok(safe_time.clone());
            }
            after = entry["next"].clone();
            if after.is_null() {
                return match self.only.filter(|_| since.is_none()) {
                    None => Ok(safe_time.clone()),
                    Some(name) => Err(Failure::NotFound(format!(
                        "queue {:?} has no partition {name:?}; see `combctl queues show`",
                        self.queue
                    ))),
                };
            }
        }
    }

    /// Advances `next` of each partition to the position.
    pub(crate) fn locate(self, page: &mut [Partition], position: &Position) -> Result<(), Failure> {
        let mut by_time = Value::Null;
        if let Position::Time(time) = position {
            let entry = |partition: &Partition| json!({"queue": self.queue, "partition": partition.name, "timestamp": time.to_string()});
            let entries: Value = page.iter().map(entry).collect();
            by_time = self.client.query(&Route::api(&["fetch", "offsets"]), &json!({"entries": entries}))?;
        }
        for (index, Partition { name, next, end, .. }) in page.iter_mut().enumerate() {
            let offset = match position {
                Position::Start => 0,
                Position::BeforeEnd(count) => end.saturating_sub(*count),
                Position::Time(_) => by_time["entries"][index]["offset"].as_u64().unwrap_or(*end),
                Position::Cursors(cursors) => *cursors.get(name).unwrap_or(end),
                Position::Offset(offset) if (*next..=*end).contains(offset) => *offset,
                Position::Offset(offset) => {
                    bail!(
                        "offset {offset} is outside partition {name:?}; use {next} (the oldest retained message) to {end} (the end)"
                    );
                }
            };
            *next = offset.max(*next);
        }
        Ok(())
    }
}
