//! `combctl import` and `replay`: messages to a running daemon over HTTP, or into a data directory that none runs on.
//!
//! Invariants:
//! - One request at a time, in the order of the lines, so that the order within a partition is kept.
//! - A request without an answer is repeated: transaction ids make that harmless.
//!
//! Must not: know how a message is stored.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use comb::Push;
use comb::encryption::Keyring;
use hyper::Method;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::directory::Directory;
use crate::export::{Selection, each_message};
use crate::failure::Failure;
use crate::inside::Inside;
use crate::keys::{KeySource, decrypt_field};
use crate::live::{Client, Connection, Route};
use crate::ndjson::Lines;
use crate::output::Output;
use crate::progress::Progress;
use crate::repeats::Repeats;

/// A request takes no more messages once it has so many bytes.
const REQUEST_BYTES: usize = 4 << 20;

/// Attempts for one request, and the pause between them, for a daemon that starts anew, is full or has too much to do.
pub(crate) const ATTEMPTS: u32 = 60;
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// Where messages go, and how fast.
#[derive(Clone, Debug, Args)]
pub(crate) struct Target {
    /// URL of the target daemon [default: --url, or 127.0.0.1:6632]
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Write to this offline data directory instead of a daemon; created if missing.
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "to", value_parser = crate::arguments::path())]
    to_data: Option<PathBuf>,
    /// Target queue; defaults to each message's original queue.
    #[arg(long, value_name = "QUEUE")]
    into: Option<String>,
    /// Maximum messages per second.
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Maximum messages per request.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    batch: u32,
}

impl Target {
    /// Whether `--to` or `--to-data` was given.
    pub(crate) fn is_explicit(&self) -> bool {
        self.to.is_some() || self.to_data.is_some()
    }
}

/// A line of `export`. What a push does not take is known and left out; anything else is refused.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Line<'a> {
    queue: String,
    partition: Option<String>,
    transaction_id: String,
    #[serde(borrow, default, deserialize_with = "present")]
    payload: Option<&'a RawValue>,
    encrypted_payload: Option<Value>,
    #[serde(default, rename = "offset")]
    _offset: Option<u64>,
    message_id: Option<String>,
    #[serde(default)]
    repeats_id: bool,
    #[serde(default, rename = "createdAt")]
    _created_at: Option<String>,
    #[serde(default, rename = "producerSub")]
    _producer_sub: Option<String>,
}

/// Keeps a `null` payload apart from a missing one.
fn present<'a, D: serde::Deserializer<'a>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

impl Line<'_> {
    fn parse(text: &str) -> Result<Line<'_>, Failure> {
        const FORM: &str = "each line must be one JSON object with queue, transactionId and payload";
        if text.starts_with('[') {
            return Err(Failure::Plain(format!("{FORM}; convert an array with `jq -c '.[]'`")));
        }
        let line: Line<'_> = serde_json::from_str(text).map_err(|error| {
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
}

/// A message that waits to be stored.
struct Item {
    queue: String,
    partition: Option<String>,
    transaction_id: String,
    payload: String,
}

impl Item {
    fn to_push(&self) -> Push {
        Push::raw(&self.queue, &self.payload)
            .partition(self.partition.clone().unwrap_or_default())
            .transaction_id(&self.transaction_id)
    }

    fn to_json(&self, message_id: Option<&str>) -> String {
        let mut item =
            json!({"queue": self.queue, "partition": self.partition, "transactionId": self.transaction_id});
        if let Some((item, id)) = item.as_object_mut().zip(message_id) {
            item.insert("messageId".to_owned(), id.into());
        }
        crate::export::with_raw(&item, "payload", &self.payload)
    }
}

/// Who stores messages.
enum Daemon {
    Running(Box<Client>),
    Inside(Box<Inside>),
}

/// Pushes messages, some at a time.
struct Pusher<'a> {
    target: &'a Target,
    daemon: Daemon,
    keys: Keyring,
    /// Target queues of the messages that were decrypted so far.
    decrypted_into: HashSet<String>,
    /// What `daemon` is called.
    name: String,
    began: Instant,
    /// Items of the next request.
    items: Vec<Item>,
    bytes: usize,
    /// Where the last of them is from, and the last one that is stored.
    place: Option<String>,
    stored_place: Option<String>,
    stored: u64,
    duplicates: u64,
}

impl<'a> Pusher<'a> {
    fn new(target: &'a Target, connection: &Connection, keys: &KeySource) -> Result<Pusher<'a>, Failure> {
        let (daemon, name) = match &target.to_data {
            None => {
                let client = Client::new(connection.import_url(target.to.as_deref()), connection)?;
                let name = client.url.clone();
                (Daemon::Running(Box::new(client)), name)
            }
            Some(path) => (Daemon::Inside(Box::new(Inside::open(path, keys)?)), path.display().to_string()),
        };
        Ok(Pusher {
            target,
            daemon,
            keys: keys.load()?,
            decrypted_into: HashSet::new(),
            name,
            began: Instant::now(),
            items: Vec::new(),
            bytes: 0,
            place: None,
            stored_place: None,
            stored: 0,
            duplicates: 0,
        })
    }

    /// The plaintext of a line that goes to `queue`.
    fn payload(&mut self, line: &Line<'_>, queue: &str) -> Result<String, Failure> {
        let Some(field) = &line.encrypted_payload else {
            return Ok(line.payload.map_or("null", RawValue::get).to_owned());
        };
        let payload = decrypt_field(&self.keys, field, line.message_id.as_deref())?;
        if self.decrypted_into.insert(queue.to_owned()) {
            match &self.daemon {
                Daemon::Inside(inside) => inside.encrypt(queue)?,
                Daemon::Running(_) => crate::output::warn(&format!(
                    "decrypting messages for queue {queue:?}; the daemon encrypts them again only if that queue is encrypted"
                )),
            }
        }
        Ok(payload)
    }

    /// Adds a message. `place` is the value of `--skip` or `--after` that resumes after it.
    fn add(&mut self, line: &Line<'_>, place: String) -> Result<(), Failure> {
        if line.repeats_id {
            self.send()?;
        }
        self.place = Some(place);
        let queue = self.target.into.as_ref().unwrap_or(&line.queue);
        let item = Item {
            queue: queue.clone(),
            partition: line.partition.clone(),
            transaction_id: line.transaction_id.clone(),
            payload: self.payload(line, queue)?,
        };
        self.bytes += item.to_json(None).len();
        self.items.push(item);
        if line.repeats_id {
            return self.store(Some(line.message_id.as_deref().unwrap_or_default()));
        }
        if self.items.len() >= self.target.batch as usize || self.bytes >= REQUEST_BYTES {
            self.send()?;
        }
        Ok(())
    }

    /// Sends what there is.
    fn send(&mut self) -> Result<(), Failure> {
        if self.items.is_empty() {
            return Ok(());
        }
        self.store(None)
    }

    /// Stores the waiting items. With a `message_id`, there is one item, and it reuses another message's transaction id.
    fn store(&mut self, message_id: Option<&str>) -> Result<(), Failure> {
        let duplicates = match &self.daemon {
            Daemon::Running(client) => self.post(client, message_id)?,
            Daemon::Inside(inside) => {
                let messages: Vec<Push> = self.items.iter().map(Item::to_push).collect();
                inside.store(&messages, message_id).map_err(|cause| self.stopped(&cause))?
            }
        };
        self.stored += self.items.len() as u64;
        self.duplicates += duplicates as u64;
        self.stored_place.clone_from(&self.place);
        self.items.clear();
        self.bytes = 0;
        if let Some(rate) = self.target.rate {
            let due = Duration::from_secs_f64(self.stored as f64 / f64::from(rate));
            thread::sleep(due.saturating_sub(self.began.elapsed()));
        }
        Ok(())
    }

    /// Posts the waiting items until they are stored, and returns the number of duplicates.
    fn post(&self, client: &Client, message_id: Option<&str>) -> Result<usize, Failure> {
        let items = self.items.iter().map(|item| item.to_json(message_id)).collect::<Vec<_>>().join(",");
        let (route, body) = match message_id {
            Some(_) => ("import", Bytes::from(items)),
            None => ("push", Bytes::from(format!("{{\"items\":[{items}]}}"))),
        };
        let post = || -> Result<(u16, String), String> {
            let response = client
                .send(&Method::POST, &Route::api(&[route]), body.clone())
                .map_err(|error| error.to_string())?;
            Ok((response.status().as_u16(), String::from_utf8_lossy(response.body()).into_owned()))
        };
        let mut attempt = 1;
        let answer = loop {
            match post() {
                Ok((201, answer)) => break answer,
                Ok((404, _)) if route == "import" => {
                    return Err(self.stopped(
                        "this daemon cannot store two messages with one transaction id; upgrade it",
                    ));
                }
                // The request alone exceeds the queue's maxBacklog, so a retry cannot succeed.
                Ok((429, answer)) if answer.contains("send smaller requests") => {
                    return Err(self.stopped(&format!("answered 429: {answer}; use a smaller --batch")));
                }
                Ok((status, answer)) if status != 429 && status < 500 => {
                    return Err(self.stopped(&format!("answered {status}: {answer}")));
                }
                Ok((status, answer)) if attempt == ATTEMPTS => {
                    return Err(self.stopped(&format!("still returns {status}: {answer}")));
                }
                Err(error) if attempt == ATTEMPTS => return Err(self.stopped(&error)),
                Err(error) if attempt == 1 => {
                    crate::output::warn(&format!("{error}; retrying"));
                    thread::sleep(PAUSE);
                }
                Ok(_) | Err(_) => thread::sleep(PAUSE),
            }
            attempt += 1;
        };
        let verdicts: Vec<Value> = serde_json::from_str(&answer)
            .map_err(|error| self.stopped(&format!("the response is not a list of push results: {error}")))?;
        Ok(verdicts.iter().filter(|verdict| verdict["status"] == "duplicate").count())
    }

    fn stopped(&self, why: &str) -> Failure {
        Failure::Plain(format!("{}: {why}; {} messages are stored", self.name, self.stored))
    }

    /// Pushes the lines after the first `skip`. Blank lines count, so that numbers match those of an editor.
    fn add_file(&mut self, (mut lines, bytes): (Lines, u64), skip: u64) -> Result<(), Failure> {
        let progress = Progress::new("importing");
        // Exports of earlier versions do not mark repeated ids.
        let mut repeats = Repeats::default();
        for number in 1_u64.. {
            let at_line = |error: Failure| Failure::Plain(format!("line {number}: {error}"));
            let text = match lines.next() {
                Ok(None) => break,
                Ok(Some(text)) => text,
                Err(error) if number <= skip && error.kind() == io::ErrorKind::InvalidData => continue,
                Err(error) => return Err(at_line(error.into())),
            };
            progress.set(lines.bytes_read(), bytes);
            let mut line = match Line::parse(&text) {
                Err(_) if number <= skip || text.is_empty() => continue,
                line => line.map_err(at_line)?,
            };
            if let Some(id) = &line.message_id {
                let queue = self.target.into.as_ref().unwrap_or(&line.queue);
                line.repeats_id |= repeats.note((queue, &line.partition), &line.transaction_id, id);
            }
            if number > skip {
                self.add(&line, number.to_string()).map_err(at_line)?;
            }
        }
        self.send()
    }

    fn end(mut self, output: &Output) -> Result<(), Failure> {
        self.send()?;
        let (new, known) = (self.stored - self.duplicates, self.duplicates);
        match output.is_json {
            true => output.json(&json!({"stored": new, "duplicates": known}))?,
            false => output.text(&format!("stored: {new}, there already: {known}\n"))?,
        }
        Ok(())
    }
}

/// The lines of a file or of standard input, and its size if that is known.
fn open(file: &Path) -> io::Result<(Lines, u64)> {
    let (input, bytes): (Box<dyn Read>, u64) = match file.to_str() {
        Some("-") => (Box::new(io::stdin().lock()), 0),
        _ => (Box::new(File::open(file)?), file.metadata()?.len()),
    };
    Ok((Lines::new(input)?, bytes))
}

/// Pushes the lines of a file behind the first `skip`.
///
/// # Errors
/// A line is none of `export`'s, or the daemon does not take it. The text says how many lines are stored.
pub(crate) fn import(
    file: &Path,
    skip: u64,
    target: &Target,
    connection: &Connection,
    keys: &KeySource,
    output: &Output,
) -> Result<bool, Failure> {
    let input = open(file).map_err(|error| comb::io::with_path(&error, "opening", file))?;
    let mut pusher = Pusher::new(target, connection, keys)?;
    pusher.add_file(input, skip).map_err(|error| {
        let stored = pusher.stored_place.clone().unwrap_or_else(|| skip.to_string());
        Failure::Plain(format!("{error}; resume with --skip {stored}"))
    })?;
    pusher.end(output)?;
    Ok(true)
}

/// Stores all lines of a file in a data directory.
///
/// # Errors
/// As `import`.
pub(crate) fn import_into(file: &Path, data: &Path, keys: &KeySource) -> Result<(), Failure> {
    let to_data = Some(data.to_owned());
    let target = Target { to: None, to_data, into: None, rate: None, batch: 1000 };
    Pusher::new(&target, &Connection::default(), keys)?.add_file(open(file)?, 0)
}

/// Pushes selected messages of a data directory.
///
/// # Errors
/// They cannot be read, or the daemon does not take them. The text says behind which message it goes on.
pub(crate) fn replay(
    directory: &mut Directory,
    selection: &Selection,
    target: &Target,
    connection: &Connection,
    keys: &KeySource,
    output: &Output,
) -> Result<bool, Failure> {
    let root = directory.layout.root();
    if let Some(path) = &target.to_data
        && path.canonicalize().is_ok_and(|path| root.canonicalize().is_ok_and(|root| root == path))
    {
        return Err(Failure::Plain(format!(
            "{} is the source directory; name another target",
            path.display()
        )));
    }
    let mut pusher = Pusher::new(target, connection, keys)?;
    let progress = Progress::new("replaying");
    let pushed = each_message(directory, selection, &progress, |message| {
        pusher.add(&Line::parse(&message.line())?, format!("{}:{}", message.partition, message.offset))
    });
    let pushed = pushed.and_then(|lost| pusher.send().map(|()| lost));
    let lost = pushed.map_err(|error| match &pusher.stored_place {
        Some(place) => Failure::Plain(format!("{error}; resume with --after {place:?}")),
        None => error,
    })?;
    drop(progress);
    pusher.end(output)?;
    Ok(lost == 0)
}
