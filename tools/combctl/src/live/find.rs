//! `combctl find`

use clap::Args;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::input::{name, time};
use super::print::{self, Column, Listing, Paging, count, number, plain, rows, short};
use super::{Route, Session, queues};
use crate::failure::Failure;
use crate::output::warn;

/// The last one is shown only if the message has headers.
const MESSAGE: &[Column] = &[
    ("transaction id", "/transactionId", plain),
    ("queue", "/queue", plain),
    ("partition", "/partition", plain),
    ("offset", "/offset", plain),
    ("pushed", "/createdAt", plain),
    ("status", "/status", plain),
    ("payload", "/payload", plain),
    ("headers", "/headers", plain),
];

const TIMER: &[Column] = &[
    ("transaction id", "/transactionId", plain),
    ("queue", "/queue", plain),
    ("partition", "/partition", plain),
    ("status", "/status", plain),
    ("delayed until", "/deliverAt", plain),
    ("timer key", "/timerKey", plain),
];

const GROUPS: &[Column] = &[
    ("GROUP", "/name", plain),
    ("STATE", "/state", plain),
    ("REASON", "/delivery/reason", plain),
    (">AT OFFSET", "/delivery/headOffset", plain),
    ("NEXT RETRY", "/delivery/nextRetryAt", plain),
    ("LAST ERROR", "/delivery/lastError", short),
];

const REPLAYS: &[Column] = &[
    ("REPLAYED AS", "/transactionId", plain),
    ("AT", "/createdAt", plain),
    ("QUEUE", "/queue", plain),
    ("PARTITION", "/partition", plain),
    (">OFFSET", "/offset", plain),
    ("STATUS", "/status", plain),
];

#[derive(Debug, Args)]
pub(crate) struct Find {
    /// A transaction id, or with --pointer a value in the payload.
    #[arg(value_parser = name, allow_negative_numbers = true)]
    value: String,
    /// Only this queue.
    #[arg(short, long, value_parser = name)]
    queue: Option<String>,
    /// Only partitions with this name.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Search payloads at this JSON pointer, such as /order/id.
    #[arg(long, value_parser = name)]
    pointer: Option<String>,
    /// Only messages pushed since a time, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    since: Option<Timestamp>,
    /// Only messages pushed until a time, or an age.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    until: Option<Timestamp>,
    /// Stop after reading this many payloads.
    #[arg(long, default_value = "1000000", value_name = "MESSAGES")]
    scan_limit: u64,
    #[command(flatten)]
    paging: Paging,
}

#[derive(Deserialize)]
struct Page {
    messages: Vec<Box<RawValue>>,
    search: Value,
}

/// A message, each group's state, and the commands that show more.
fn describe(json: &RawValue) -> String {
    // Fields are parsed one by one, so that the payload's numbers and nesting stay as they are.
    let fields: std::collections::BTreeMap<String, &RawValue> =
        serde_json::from_str(json.get()).unwrap_or_default();
    let parse = |(name, json): (String, &RawValue)| match name.as_str() {
        "payload" | "data" | "headers" => (name, Value::from(print::one_line(json.get()))),
        _ => (name, serde_json::from_str(json.get()).unwrap_or_default()),
    };
    let mut message: Value = fields.into_iter().map(parse).collect();
    if message["payloadAvailable"] == false {
        message["payload"] = "(cannot be read or decrypted; see `combctl status`)".into();
    }
    let groups = rows(&message["consumerGroups"]);
    let of_groups = groups.iter().flat_map(|group| {
        let own = rows(&group["caveats"]).iter().filter(|caveat| !rows(&message["caveats"]).contains(caveat));
        own.map(|caveat| format!("Uncertain for {}: {}.\n", plain(&group["name"]), plain(caveat)))
    });
    let notes = rows(&message["caveats"])
        .iter()
        .map(|caveat| format!("Uncertain: {}.\n", plain(caveat)))
        .chain(of_groups);
    let letters = groups.iter().filter(|group| group["deadLetterId"].is_string()).map(|group| {
        let [name, id] = [&group["name"], &group["deadLetterId"]].map(plain);
        format!("Dead letter of {name}: combctl dlq show {id}\n")
    });
    let operations = rows(&message["operations"]).iter().map(|link| {
        let [group, state, id] = [&link["group"], &link["state"], &link["operationId"]].map(plain);
        format!("Operation of {group} ({state}): combctl operations show {id}\n")
    });
    let table = if groups.is_empty() {
        "No consumer group reads it.".into()
    } else {
        print::sparse_table(GROUPS, groups)
    };
    let replays = rows(&message["replays"]);
    if replays.iter().any(|replay| replay["inferred"] == true) {
        warn(
            "a replay from before version 0.4.0 was matched by its payload and time; it may belong to an identical message",
        );
    }
    let replays = if replays.is_empty() { String::new() } else { print::table(REPLAYS, replays) };
    let columns = MESSAGE.split_at(MESSAGE.len() - usize::from(message["headers"].is_null())).0;
    print::sections(&[
        print::summary(columns, &message),
        table,
        replays,
        notes.chain(letters).chain(operations).collect(),
    ])
}

impl Find {
    pub(super) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        let client = &client.skipping();
        let route = Route::api(&["messages"])
            .with(if self.pointer.is_some() { "value" } else { "transactionId" }, &self.value)
            .with("limit", self.paging.page())
            .optional("pointer", &self.pointer)
            .optional("queue", &self.queue)
            .optional("partition", &self.partition)
            .optional("from", &self.since)
            .optional("to", &self.until);
        let mut listing = Listing::new(*output, "messages", &[], self.paging.limit());
        let (mut cursor, mut found, mut scanned, mut unreadable) = (None::<String>, 0, 0, 0);
        let mut lacks_replays = false;
        let is_cut_short = 'search: loop {
            let left = self.scan_limit.saturating_sub(scanned).min(u32::MAX.into());
            let page: Page = client.get(&route.optional("cursor", &cursor).with("scanLimit", left))?;
            let search = page.search;
            lacks_replays |= search["replaysIncomplete"] == true;
            let timers = rows(&search["timers"]).iter().map(|timer| {
                let mut timer = timer.clone();
                (timer["transactionId"], timer["status"]) = (timer["txn"].clone(), "scheduled".into());
                (timer.to_string(), (!output.is_json).then(|| print::summary(TIMER, &timer)))
            });
            let messages =
                page.messages.iter().map(|it| (it.to_string(), (!output.is_json).then(|| describe(it))));
            for (json, text) in timers.chain(messages) {
                if !listing.add(Value::Null, json)? {
                    break 'search false;
                }
                if let Some(text) = text {
                    output.text(&format!("{}{text}", if found > 0 { "\n" } else { "" }))?;
                }
                found += 1;
            }
            scanned += number(&search["scanned"]);
            unreadable += number(&search["unreadable"]);
            cursor = search["next"].as_str().map(str::to_owned);
            if cursor.is_none() || (self.pointer.is_some() && scanned >= self.scan_limit) {
                break cursor.is_some();
            }
        };
        if let Some(missing) = client.skipped() {
            if found > 0 {
                listing.finish()?;
            }
            return Err(missing.note("only the other shards were searched"));
        }
        if let Some(queue) = self.queue.as_ref().filter(|_| found == 0) {
            queues::require(client, queue)?;
        }
        listing.finish()?;
        if found == 0 && !output.is_json {
            warn("expired messages in a review queue are listed by `combctl operations find`");
        }
        if unreadable > 0 {
            warn(&format!(
                "{} could not be read or decrypted; see `combctl status`",
                count(unreadable, "payload")
            ));
        }
        if lacks_replays {
            warn(
                "not all replays could be searched, so the message may be elsewhere by now; search its payload with --pointer and --since",
            );
        }
        if is_cut_short {
            warn(&format!(
                "the search stopped after {}; narrow it with --queue, --partition or --since, or raise --scan-limit",
                count(scanned, "payload")
            ));
        }
        Ok(found > 0)
    }
}
