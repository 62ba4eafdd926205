//! `combctl push`

pub(crate) mod spreadsheet;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hyper::Method;
use jiff::Timestamp;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use uuid::Uuid;

use self::spreadsheet::{Csv, Sheet};
use super::deployment::spread::{self, Stored};
use super::input::{self, name};
use super::print::{self, count, plain, rows};
use super::{Client, Route, Session, deployment, timers};
use crate::arguments::headers::HeaderArgs;
use crate::export::{is_same_json, with_raw};
use crate::failure::{Code, Failure, bail};
use crate::output::progress::Progress;
use crate::output::warn;

/// Maximum size of a request with more than one message, until the daemon rejects one as too large.
const REQUEST_BYTES: usize = 1 << 20;

/// So many messages in the default partition get a warning.
const MANY_MESSAGES: usize = 1000;

#[derive(Debug, Args)]
pub(crate) struct Push {
    /// Queue name; the queue is created if it does not exist.
    #[arg(value_parser = name)]
    queue: String,
    /// JSON payload. Without it, payloads are read from --file or standard input.
    #[arg(allow_negative_numbers = true)]
    payload: Option<String>,
    /// File of CSV, or of JSON payloads that each start on a new line; - reads standard input.
    #[arg(short, long, conflicts_with = "payload", value_parser = crate::arguments::path())]
    file: Option<PathBuf>,
    /// Send the argument, or each input line that is not blank, as a JSON string.
    #[arg(long)]
    text: bool,
    /// If the input is one JSON array: push each element, or the array as one message.
    #[arg(long, value_name = "MODE", conflicts_with = "text", value_parser = ["split", "whole"])]
    array: Option<String>,
    /// Partition name.
    #[arg(short, long, default_value = "Default", value_parser = name)]
    partition: String,
    /// Take each partition name from this payload field or CSV column: a name or a JSON pointer.
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["partition", "text"], value_parser = name)]
    partition_field: Option<String>,
    /// Transaction id of a single message, for deduplication.
    #[arg(long, alias = "id", value_name = "ID", value_parser = name)]
    transaction_id: Option<String>,
    /// Take each transaction id from this payload field: a name or a JSON pointer. The exit status is 1 if the queue
    /// has one of the ids with another payload, also in a delayed message.
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["transaction_id", "text"], value_parser = name)]
    id_field: Option<String>,
    #[command(flatten)]
    headers: HeaderArgs,
    /// Deliver after this delay. Until then, `combctl timers cancel --id` cancels a message.
    #[arg(long, alias = "in", value_name = "DURATION", value_parser = input::duration)]
    delay: Option<Duration>,
    /// Deliver at this time; UTC unless it has an offset.
    #[arg(long, value_name = "TIME", conflicts_with = "delay", value_parser = input::future_time)]
    at: Option<Timestamp>,
    /// Skip the first N messages, to resume a push that failed.
    #[arg(long, default_value_t = 0, value_name = "N")]
    skip: usize,
    #[command(flatten)]
    stored: Stored,
    /// Maximum messages per request.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    batch: u16,
    /// Print the messages, one JSON object per line, and push nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    csv: Csv,
}

struct Message {
    partition: String,
    /// Empty if the input has none.
    id: String,
    payload: String,
}

/// What the daemon has confirmed.
#[derive(Default)]
struct Tally {
    sent: usize,
    duplicates: u64,
    /// The duplicates whose id is stored with another payload, and the first of these ids.
    conflicts: u64,
    first_conflict: Option<String>,
    partitions: BTreeSet<String>,
    last: Value,
}

impl Push {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (client, mut messages) = (&session.client, self.messages()?);
        let mut stored = self.stored.checked(client)?;
        if self.dry_run {
            let parts = self.split(client, &mut messages, self.skip, &stored);
            for message in parts.into_values().flatten() {
                session.output.text(&(print::one_line(&self.item(message)) + "\n"))?;
            }
            return Ok(true);
        }
        if messages.len() >= MANY_MESSAGES
            && self.partition_field.is_none()
            && self.partition == "Default"
            && !self.is_spread(session)
        {
            warn(
                "all messages go to one partition, which one worker consumes at a time; --partition-field spreads them, and so does the queue option autoPartitions",
            );
        }
        let (progress, total) = (Progress::new("pushing"), messages.len());
        let (mut tally, mut skip) = (Tally::default(), self.skip);
        let failure = loop {
            let (map, mut failed) = (client.map(), Vec::new());
            // A shard that fails does not stop the others.
            for (shard, part) in self.split(client, &mut messages, skip, &stored) {
                let before = tally.sent;
                let advance = |sent| progress.set((self.skip + sent) as u64, total as u64);
                failed.push((shard, self.send_all(client, shard, &part, &mut tally, advance)));
                match map.as_ref().filter(|map| map.shards_of(&self.queue).len() > 1) {
                    Some(_) => stored.add(shard, tally.sent - before),
                    None => skip += tally.sent - before,
                }
            }
            match deployment::complete(failed) {
                // The rejection has brought a newer map.
                Err(Failure::Plain(_) | Failure::Rejected { .. })
                    if client.map_version() != map.as_ref().map(|map| map.version) => {}
                result => break result.err(),
            }
        };
        drop(progress);
        if let Some(failure) = failure {
            return Err(match (tally.sent, stored.option()) {
                (0, _) => failure,
                (_, None) => {
                    failure.note(format!("earlier messages are stored, so resume with --skip {skip}"))
                }
                (_, Some(option)) => failure.note(format!("{stored}, so resume with --skip {skip} {option}")),
            });
        }
        let Tally { sent, duplicates, conflicts, first_conflict, partitions, last } = tally;
        let stored = sent as u64 - duplicates;
        let place = match partitions.first().filter(|_| partitions.len() == 1) {
            // `autoPartitions` chooses the partition when the timer fires.
            Some(only) if self.is_delayed() && only == "Default" => format!("queue {:?}", self.queue),
            Some(only) => format!("partition {only:?} of queue {:?}", self.queue),
            None => format!("{} partitions of queue {:?}", partitions.len(), self.queue),
        };
        let messages = count(stored, "message");
        let text = match ((stored, duplicates), self.is_delayed()) {
            ((1, 0), false) => {
                format!("Pushed {} to {place} at offset {}", last["transaction_id"], last["offset"])
            }
            ((1, 0), true) => {
                format!("Scheduled {} for {place} at {}", last["txn"], plain(&last["deliverAt"]))
            }
            (_, false) => format!("Pushed {messages} to {place}"),
            (_, true) => format!("Scheduled {messages} for {place}"),
        };
        let text = match duplicates {
            0 => format!("{text}."),
            _ => format!("{text}; skipped {}.", count(duplicates, "duplicate")),
        };
        session.report(&json!({"stored": stored, "duplicates": duplicates, "last": last}), text)?;
        if let Some(id) = first_conflict {
            warn(&match self.id_field {
                Some(_) => format!(
                    "skipped messages whose id the queue has with other contents: {conflicts}, the first of them {id:?}; to \
                     store them, choose a unique --id-field"
                ),
                None => format!(
                    "the queue has the id {id:?} with other contents; to store this message, use a new id"
                ),
            });
        }
        // Scripts push a fixed --id with changing contents, and expect success.
        Ok(conflicts == 0 || self.id_field.is_none())
    }

    fn is_delayed(&self) -> bool {
        self.delay.is_some() || self.at.is_some()
    }

    /// The messages that are not stored yet, by shard.
    fn split<'a>(
        &self,
        client: &Client,
        messages: &'a mut [Message],
        skip: usize,
        stored: &Stored,
    ) -> BTreeMap<u8, Vec<&'a Message>> {
        let (map, mut stored, mut parts) = (client.map(), stored.clone(), BTreeMap::<_, Vec<_>>::new());
        for (index, message) in messages.iter_mut().enumerate().skip(skip) {
            let Message { partition, id, payload } = message;
            let shard = map.as_ref().map_or(0, |map| {
                spread::route(map, &self.queue, partition, id, &[&index.to_string(), payload])
            });
            if !stored.take(shard) {
                parts.entry(shard).or_default().push(&*message);
            }
        }
        parts
    }

    /// Sends messages in order to one daemon or shard.
    fn send_all(
        &self,
        client: &Client,
        shard: u8,
        mut messages: &[&Message],
        tally: &mut Tally,
        advance: impl Fn(usize),
    ) -> Result<(), Failure> {
        let batch_max = if self.is_delayed() { timers::OPERATIONS_PER_REQUEST } else { usize::MAX };
        let (mut request_bytes, mut is_configured) = (REQUEST_BYTES, false);
        while !messages.is_empty() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for item in messages.iter().take(batch_max.min(self.batch.into())).map(|it| self.item(it)) {
                if !batch.is_empty() && bytes + item.len() > request_bytes {
                    break;
                }
                bytes += item.len();
                batch.push(item);
            }
            let response = match self.send(&client.shard(shard), &batch.join(",")) {
                Err(Failure::TooLarge(_)) if batch.len() > 1 => {
                    request_bytes = bytes / 2;
                    continue;
                }
                Err(Failure::Rejected { code: Code::QueueNotConfigured, text }) if !is_configured => {
                    spread::configure(client, &self.queue, true).map_err(|cause| cause.note(text))?;
                    is_configured = true;
                    continue;
                }
                response => response?,
            };
            for (result, message) in rows(&response).iter().zip(messages) {
                tally.duplicates += u64::from(result["status"] == "duplicate");
                tally
                    .partitions
                    .insert(result["partition"].as_str().unwrap_or(&message.partition).to_owned());
            }
            if self.id_field.is_some() || self.transaction_id.is_some() {
                for (_, message) in
                    rows(&response).iter().zip(messages).filter(|(it, _)| it["payloadDiffers"] == true)
                {
                    tally.conflicts += 1;
                    tally.first_conflict.get_or_insert_with(|| message.id.clone());
                }
            }
            tally.last = rows(&response).last().cloned().unwrap_or_default();
            tally.sent += batch.len();
            messages = &messages[batch.len()..];
            advance(tally.sent);
        }
        Ok(())
    }

    /// Sends items that are separated by commas, and returns the array of their results.
    fn send(&self, client: &Client, items: &str) -> Result<Value, Failure> {
        let post = |route, list| {
            let body = format!("{{\"{list}\":[{items}]}}");
            client.call_one::<Value>(&Method::POST, &Route::api(&[route]), &body.into(), true)
        };
        if !self.is_delayed() {
            return post("push", "items");
        }
        Ok(post("timers", "operations")?["results"].take())
    }

    /// The item of a push request, or the timer operation of a delayed one.
    fn item(&self, Message { partition, id, payload }: &Message) -> String {
        let id = Some(id.clone()).filter(|id| !id.is_empty());
        let mut item = self.headers.added_to(json!({"queue": self.queue, "partition": partition}));
        match (self.delay, self.at) {
            (Some(delay), _) => item["delayMs"] = timers::millis(delay).into(),
            (_, Some(at)) => item["at"] = at.to_string().into(),
            (None, None) => {
                item["transactionId"] = id.into();
                return with_raw(&item, "payload", payload);
            }
        }
        item["op"] = "push".into();
        item["txn"] = id.unwrap_or_else(|| Uuid::now_v7().to_string()).into();
        with_raw(&item, "data", payload)
    }

    /// Reads and validates all messages.
    fn messages(&self) -> Result<Vec<Message>, Failure> {
        if self.payload.is_none() && self.file.is_none() && std::io::stdin().is_terminal() {
            bail!("no payload; pass it as an argument, with --file or on standard input");
        }
        let argument = self.payload.as_deref().filter(|payload| *payload != "-");
        let source =
            self.file.as_deref().unwrap_or(Path::new(if argument.is_some() { "payload" } else { "-" }));
        let (text, sheet) = argument.map_or_else(|| self.read(source), |text| Ok((text.to_owned(), None)))?;
        let invalid = |cause: &str| input::invalid(source, cause).note("nothing was pushed");
        let quoted = |text: &str| Cow::Owned(Value::from(text).to_string());
        let payloads = match (self.text, argument) {
            (true, Some(text)) => vec![quoted(text)],
            (true, None) => {
                text.split(['\n', '\r']).filter(|line| !line.trim().is_empty()).map(quoted).collect()
            }
            (false, _) => match &sheet {
                Some(sheet) => sheet.payloads.iter().map(Cow::from).collect(),
                None => documents(&text).map_err(|cause| invalid(&cause))?,
            },
        };
        let payloads = match (payloads.as_slice(), self.array.as_deref()) {
            ([only], None) if only.starts_with('[') && argument.is_none() => {
                return Err(invalid(
                    "it is one JSON array; add --array split for a message per element, or --array whole",
                ));
            }
            (_, None) if payloads.iter().any(|payload| is_sqs_response(payload)) => {
                return Err(invalid(
                    "it is the output of SQS's receive-message; push its bodies with `jq -c '.Messages[].Body | fromjson? // .'`, \
                     or add --array whole to push it as one message",
                ));
            }
            (_, Some("split")) => {
                let elements: Vec<&RawValue> =
                    serde_json::from_str(&text).map_err(|_| invalid("--array split needs one JSON array"))?;
                elements.into_iter().map(|element| element.get().into()).collect()
            }
            _ => payloads,
        };
        if payloads.is_empty() {
            return Err(invalid("it is empty"));
        }
        if payloads.len() > 1 && self.transaction_id.is_some() {
            return Err(invalid("--transaction-id applies to one message; for several, use --id-field"));
        }
        let column = |field: &Option<String>| match (field, &sheet) {
            (Some(field), Some(sheet)) => sheet.column(field).map(Some).map_err(|cause| invalid(&cause)),
            _ => Ok(field.clone()),
        };
        let (id_field, partition_field) = (column(&self.id_field)?, column(&self.partition_field)?);
        let place = |index: usize| {
            let line = sheet.as_ref().and_then(|sheet| sheet.lines.get(index));
            line.map_or_else(|| format!("message {}", index + 1), |line| format!("line {line}"))
        };
        let item = |(index, payload): (usize, &Cow<'_, str>)| {
            let value_of = |field: &String| {
                id_in(payload, field).ok_or_else(|| {
                    invalid(&format!("{} has no string or 64-bit integer in {field:?}", place(index)))
                })
            };
            let id = id_field.as_ref().map(value_of).transpose()?.or_else(|| self.transaction_id.clone());
            let partition = partition_field.as_ref().map_or_else(|| Ok(self.partition.clone()), value_of)?;
            Ok(Message { partition, id: id.unwrap_or_default(), payload: payload.to_string() })
        };
        let messages = payloads.iter().enumerate().map(item).collect::<Result<Vec<_>, Failure>>()?;
        match first_conflict(&messages) {
            None => Ok(messages),
            Some((earlier, later)) => Err(invalid(&format!(
                "{} and {} have the id {:?} but different contents, so the second would be skipped as a duplicate; choose a \
                 unique --id-field, or omit it",
                place(earlier),
                place(later),
                messages[later].id
            ))),
        }
    }

    /// Whether the queue is known to have automatic partitions.
    fn is_spread(&self, session: &Session) -> bool {
        let queue = session.client.get::<Value>(&Route::api(&["resources", "queues", &self.queue]));
        let option = &queue.unwrap_or_default()["options"]["autoPartitions"];
        *option == "each" || option.as_u64() > Some(1)
    }

    /// The input's text, and its rows if it is CSV.
    fn read(&self, source: &Path) -> Result<(String, Option<Sheet>), Failure> {
        let extension = source.extension().unwrap_or_default().to_ascii_lowercase();
        if !self.csv.is_requested() && (self.text || (extension != "csv" && extension != "tsv")) {
            return Ok((input::read(source)?, None));
        }
        let text = self.csv.decode(source)?;
        let keys: Vec<&str> = self.id_field.iter().chain(&self.partition_field).map(String::as_str).collect();
        // JSON is read as JSON whatever the file's name, but a quoted column name is a JSON string too.
        if !self.csv.is_requested() && !text.starts_with('"') && documents(&text).is_ok() {
            return Ok((text, None));
        }
        let sheet = self
            .csv
            .parse(&text, &keys)
            .map_err(|cause| input::invalid(source, cause).note("nothing was pushed"))?;
        Ok((text, Some(sheet)))
    }
}

/// The first two messages of one partition that have the same id and different payloads.
fn first_conflict(messages: &[Message]) -> Option<(usize, usize)> {
    let mut first = HashMap::new();
    messages.iter().enumerate().filter(|(_, it)| !it.id.is_empty()).find_map(|(index, message)| {
        let earlier = *first.entry((&message.partition, &message.id)).or_insert(index);
        (earlier < index && !is_same_json(&messages[earlier].payload, &message.payload))
            .then_some((earlier, index))
    })
}

/// Splits text into JSON documents without reformatting them.
fn documents(text: &str) -> Result<Vec<Cow<'_, str>>, String> {
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
    let mut documents = Vec::new();
    while let Some(document) = stream.next() {
        let document = document.map_err(|error| {
            format!("invalid JSON: {error}; for plain text, add --text, and for CSV, --csv")
        })?;
        let (before, after) = text.split_at(stream.byte_offset());
        if after.trim_start_matches([' ', '\t']).starts_with(|c| c != '\n' && c != '\r') {
            return Err(format!(
                "line {} continues after a JSON value; start each payload on a new line, or add --text or --csv",
                before.lines().count()
            ));
        }
        documents.push(document.get().into());
    }
    Ok(documents)
}

/// Whether a payload is a batch of messages from `aws sqs receive-message`.
fn is_sqs_response(payload: &str) -> bool {
    let first = || serde_json::from_str::<Value>(payload).unwrap_or_default()["Messages"][0].clone();
    payload.contains("\"ReceiptHandle\"") && first()["ReceiptHandle"].is_string()
}

fn id_in(payload: &str, field: &str) -> Option<String> {
    let payload: Value = serde_json::from_str(payload).ok()?;
    match payload.pointer(field).or(payload.get(field))? {
        Value::String(id) if !id.is_empty() => Some(id.clone()),
        // Rounding could give different messages the same id.
        Value::Number(id) if !id.is_f64() => Some(id.to_string()),
        _ => None,
    }
}
