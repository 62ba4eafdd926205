//! Reads the description, the cursors and the timers of an export from a running daemon.

use std::collections::{BTreeSet, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb_broker::state::QueuePart;
use comb_server::http::wire_time;
use serde_json::{Value, json};

use crate::export::{Contract, Description, Group, Marks, Selection, TimerHead, Whole, parse_time};
use crate::failure::Failure;
use crate::keys::encrypted_field;
use crate::live::client::found;
use crate::live::messages::partitions::{Partition, Partitions};
use crate::live::print::record;
use crate::live::print::{number, text};
use crate::live::queues::{self, inventory};
use crate::live::{Client, Route, contracts, groups};

#[derive(Default)]
pub(crate) struct LiveQueue {
    pub(crate) description: Option<Description>,
    pub(crate) marks: Marks,
    /// The queue is encrypted, or the token cannot read that.
    pub(crate) needs_protection: bool,
    /// The cursors of each tracked group in the partitions that the daemon lists, which are those with the largest lag.
    cursors: Vec<(String, HashMap<String, u64>)>,
}

/// A time as the lines of an export have it.
fn line_time(time: &Value) -> Option<String> {
    parse_time(text(time)).map(wire_time)
}

fn group_of(row: &Value, contracts: &[Value]) -> Group {
    let contract = contracts.iter().find(|it| it["group"] == row["name"]).map(|it| Contract {
        version: number(&it["version"]),
        operation_key: it["contract"]["operationKey"].as_str().unwrap_or("transactionId").to_owned(),
        operation_scope: text(&it["contract"]["operationScope"]).to_owned(),
        former_group: None,
    });
    Group {
        name: text(&row["name"]).to_owned(),
        since: line_time(&row["subscriptionTimestamp"]).filter(|_| row["subscriptionMode"] != "all"),
        pending: number(&row["totalLag"]) > 0,
        paused: inventory::is_paused(row),
        paused_until: line_time(&row["pausedUntil"]),
        conflating: row["conflation"] == true,
        contract,
    }
}

/// The groups with a contract whose lag is less than the retained messages.
fn advanced_contracts(
    client: &Client,
    queue: &str,
    groups: &[Value],
    contracts: &[Value],
) -> Result<BTreeSet<String>, Failure> {
    let mut retained = 0;
    if !contracts.is_empty() {
        Partitions { client, queue, only: None }.pages(None, |page| {
            retained += page.iter().map(|it| it.end.saturating_sub(it.next)).sum::<u64>();
            Ok(true)
        })?;
    }
    let bound = groups.iter().filter(|row| contracts.iter().any(|it| it["group"] == row["name"]));
    Ok(bound
        .filter(|row| number(&row["totalLag"]) < retained)
        .map(|row| text(&row["name"]).to_owned())
        .collect())
}

impl LiveQueue {
    /// It describes nothing if the queue does not exist, or if the token may only read its messages.
    pub(crate) fn read(client: &Client, selection: &Selection) -> Result<LiveQueue, Failure> {
        match LiveQueue::describe(client, selection) {
            Err(Failure::Denied(_) | Failure::NotFound(_)) => {
                Ok(LiveQueue { needs_protection: true, ..LiveQueue::default() })
            }
            result => result,
        }
    }

    fn describe(client: &Client, selection: &Selection) -> Result<LiveQueue, Failure> {
        let queue = &*selection.queue;
        let detail: Value = client.get(&Route::api(&["resources", "queues", queue]))?;
        let preview: Value = client.query(&queues::preview_route(), &json!({"queue": queue}))?;
        let (listed, contracts) =
            (groups::matching(client, Some(queue), None)?, contracts::matching(client, Some(queue), None)?);
        let count = |part| match inventory::count(client, queue, &listed, part) {
            // Such a token cannot use that feature either.
            Err(Failure::Denied(_)) => Ok(0),
            count => count.map(Option::unwrap_or_default),
        };
        let whole = match selection.is_whole_queue() {
            false => None,
            true => Some(Whole {
                options: preview["options"].as_object().cloned().unwrap_or_default(),
                dead_letters: count(QueuePart::DeadLetters)?,
                schedules: count(QueuePart::Schedules)?,
                streams: count(QueuePart::Streams)?,
                advanced_contracts: advanced_contracts(client, queue, &listed, &contracts)?,
                ..Whole::default()
            }),
        };
        let description = Description {
            created_at: line_time(&detail["createdAt"]).unwrap_or_default(),
            shard: client.spread_shard(queue).map(u64::from),
            groups: listed.iter().map(|row| group_of(row, &contracts)).collect(),
            whole,
        };
        let mut cursors = Vec::new();
        for group in description.tracked() {
            let listed = found(groups::cursors(client, queue, &group.name))?.unwrap_or_default();
            cursors.push((group.name.clone(), listed));
        }
        let is_encrypted = preview["options"]["encryptionEnabled"] == true;
        // The output that a run resumes has the description.
        let marks =
            Marks { description: selection.after.is_none().then(|| description.clone()), is_encrypted };
        Ok(LiveQueue { description: Some(description), marks, needs_protection: is_encrypted, cursors })
    }

    /// For each tracked group, the offset of its first unfinished message in a partition.
    pub(crate) fn cursors(
        &self,
        client: &Client,
        queue: &str,
        partition: &Partition,
    ) -> Result<Vec<(String, u64)>, Failure> {
        let cursor = |(group, listed): &(String, HashMap<_, _>)| {
            let ask = || {
                let route =
                    Route::api(&["consumer-groups", group, "queues", queue, "partitions", &partition.name]);
                found(client.get::<Value>(&route))
                    .map(|it| it.map_or(0, |it| it["headOffset"].as_u64().unwrap_or(partition.end)))
            };
            Ok((group.clone(), listed.get(&partition.name).copied().map_or_else(ask, Ok)?))
        };
        self.cursors.iter().map(cursor).collect()
    }
}

/// The message id and the line of each selected timer, in the order in which they fire.
///
/// Call it before the messages are listed, so that those include every timer that has fired meanwhile. The daemon's
/// `timers.memory_bytes` bounds the result.
pub(crate) fn timers(client: &Client, selection: &Selection) -> Result<Vec<(String, String)>, Failure> {
    let mut timers = Vec::new();
    for row in record::each(client, Route::api(&["timers", &selection.queue])) {
        let row = row?;
        let [due, set] =
            ["deliverAt", "updatedAt"].map(|name| parse_time(text(&row[name])).unwrap_or_default());
        if selection.has_timer(text(&row["partition"]), set) {
            timers.push((due, set, text(&row["timerKey"]).to_owned()));
        }
    }
    timers.sort_unstable();
    timers.iter().filter_map(|(.., key)| timer_line(client, &selection.queue, key).transpose()).collect()
}

/// `None` if the timer has ended.
fn timer_line(client: &Client, queue: &str, key: &str) -> Result<Option<(String, String)>, Failure> {
    let timer: Value = client.get(&Route::api(&["timers", queue, key]))?;
    let Some(payload) = timer["payload"].as_str().and_then(|text| STANDARD.decode(text).ok()) else {
        return Ok(None);
    };
    let head = TimerHead {
        created_at: line_time(&timer["updatedAt"]).unwrap_or_default(),
        deliver_at: text(&timer["deliverAt"]).to_owned(),
        message_id: text(&timer["messageId"]),
        partition: text(&timer["partition"]),
        producer_sub: timer["producerSub"].as_str(),
        queue,
        timer_key: key,
        client_encrypted: timer["encrypted"] == true && encrypted_field(&payload).is_none(),
        transaction_id: text(&timer["txn"]),
        headers: serde_json::from_value(timer["headers"].clone()).unwrap_or_default(),
    };
    Ok(Some((head.message_id.to_owned(), head.line(&payload))))
}
