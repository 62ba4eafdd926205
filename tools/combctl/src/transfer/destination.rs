//! Where `import` and `replay` store messages: a running daemon, or an offline data directory. Both take the same requests.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use comb_server::service::ErrorKind;
use comb_storage::types::WallTime;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Target;
use super::progress::CopyProgress;
use crate::failure::{Failure, failure};
use crate::keys::KeySource;
use crate::live::deployment::spread;
use crate::live::{Client, Connection, Route, has_group};
use crate::output::warn;
use crate::transfer::inside::{Inside, explain};

/// Attempts of one request, and the pause between them, while the daemon restarts, is full or is overloaded.
const ATTEMPTS: u32 = 60;
const PAUSE: Duration = Duration::from_millis(500);

/// What became of a line.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Verdict {
    Stored,
    Duplicate,
    Differs,
    Unreadable,
}

#[derive(Deserialize)]
pub(super) struct Response {
    /// `None` if an earlier attempt has stored the request.
    pub(super) results: Option<Vec<Verdict>>,
    target: Option<ShardState>,
}

/// A target queue on one daemon or shard.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ShardState {
    pub(super) created_at: Option<String>,
    pub(super) has_partitions: bool,
    pub(super) has_contract: bool,
    pub(super) restored: bool,
    pub(super) lost_since: Option<String>,
    copies: Vec<StoredCopy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredCopy {
    copy_id: String,
    progress: String,
}

impl ShardState {
    /// The ids and the progress of the copies that this tool has made.
    pub(super) fn copies(&self) -> impl Iterator<Item = (&str, CopyProgress)> {
        self.copies.iter().filter_map(|it| Some((&*it.copy_id, serde_json::from_str(&it.progress).ok()?)))
    }

    pub(super) fn text_of(&self, id: &str) -> Option<String> {
        self.copies.iter().find(|it| it.copy_id == id).map(|it| it.progress.clone())
    }
}

/// The options that a queue has or would get, and their defaults.
#[derive(Deserialize)]
pub(super) struct Options {
    pub(super) options: Map<String, Value>,
    pub(super) defaults: Map<String, Value>,
}

pub(super) enum Destination {
    Running(Box<Client>),
    Offline(Box<Inside>),
}

/// Repeats a harmless request while the daemon is unavailable.
fn patiently<T>(mut request: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    for attempt in 1..ATTEMPTS {
        match request() {
            Err(Failure::Unavailable { text, .. }) if attempt == 1 => warn(&format!("{text}; retrying")),
            Err(Failure::Unavailable { .. }) => {}
            result => return result,
        }
        thread::sleep(PAUSE);
    }
    request()
}

/// Classifies a rejection for which the daemon advises a retry.
fn temporary(cause: String, code: &str, oversized: bool, items: usize) -> Failure {
    match (code, oversized) {
        ("encryption_key_missing", _) => Failure::Plain(cause),
        // A request that exceeds maxBacklog by itself never fits. One message that lacks memory may fit later.
        ("backlog_full", true) => Failure::TooLarge(cause),
        (_, true) if items > 1 => Failure::TooLarge(cause),
        ("backlog_full", _) => {
            Failure::unavailable(format!("{cause} (raise maxBacklog until the copy is complete)"))
        }
        _ => Failure::unavailable(cause),
    }
}

fn offline_failure(error: &comb_server::service::Error, items: usize) -> Failure {
    let cause = format!("{} ({})", explain(error), error.code());
    match error.kind() {
        ErrorKind::TooLarge => Failure::TooLarge(cause),
        kind if kind == ErrorKind::StorageFull || error.retry_after().is_some() => {
            let oversized = error.details().any(|(key, value)| key == "oversized" && *value == true);
            temporary(cause, error.code(), oversized, items)
        }
        _ => Failure::Plain(cause),
    }
}

fn post(client: &Client, request: &str, items: usize) -> Result<Value, Failure> {
    let response = client.send(&Method::POST, &Route::api(&["copy"]), request.to_owned().into());
    let response = response.map_err(|failure| failure.reword(|text| client.label(text)))?;
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if response.status().is_success() {
        return Ok(body);
    }
    Err(match client.rejection(&response).reword(|text| client.label(text)) {
        Failure::Unavailable { text, .. } => {
            temporary(text, body["code"].as_str().unwrap_or_default(), body["oversized"] == true, items)
        }
        failure => failure,
    })
}

fn decode<T: serde::de::DeserializeOwned>(response: Value) -> Result<T, Failure> {
    serde_json::from_value(response).map_err(|error| failure!("unexpected response: {error}"))
}

impl Destination {
    pub(super) fn open(
        target: &Target,
        connection: &Connection,
        keys: &KeySource,
    ) -> Result<Destination, Failure> {
        Ok(match &target.to_data {
            Some(path) => Destination::Offline(Inside::open(path, keys)?.into()),
            None => Destination::Running(
                Client::routing(&connection.import_url(target.to.as_deref()), connection)?.into(),
            ),
        })
    }

    pub(super) fn client(&self) -> Option<&Client> {
        if let Destination::Running(client) = self { Some(client) } else { None }
    }

    /// The shards of a queue; 0 without shards.
    fn shards(&self, queue: &str) -> Result<Vec<u8>, Failure> {
        let Some(client) = self.client() else { return Ok(vec![0]) };
        Ok(patiently(|| client.discover())?.map_or(vec![0], |map| map.shards_of(queue).to_vec()))
    }

    /// The shard of a message. An empty `id` is replaced if the shard depends on it; see `spread::route`.
    pub(super) fn route(&self, (queue, partition): (&str, &str), id: &mut String, seed: &[&str]) -> u8 {
        self.client().and_then(Client::map).map_or(0, |map| spread::route(&map, queue, partition, id, seed))
    }

    /// Sends a request with so many items, and repeats it after a temporary failure, which its progress makes harmless.
    pub(super) fn send(&self, shard: u8, request: &str, items: usize) -> Result<Response, Failure> {
        decode(patiently(|| match self {
            Destination::Running(client) => post(&client.shard(shard), request, items),
            Destination::Offline(inside) => inside
                .write(items, |comb| comb_server::embedded::copy(comb, request))
                .map_err(|error| offline_failure(&error, items)),
        })?)
    }

    pub(super) fn read(&self, queue: &str) -> Result<BTreeMap<u8, ShardState>, Failure> {
        let read = |shard| {
            let state = self.send(shard, &json!({"queue": queue}).to_string(), 0)?.target;
            Ok((shard, state.ok_or_else(|| failure!("the response does not describe the queue"))?))
        };
        self.shards(queue)?.into_iter().map(read).collect()
    }

    /// Runs the variant of a change that fits the destination.
    fn change(
        &self,
        mut online: impl FnMut(&Client) -> Result<Value, Failure>,
        offline: impl Fn(&comb_server::embedded::Comb) -> Result<Value, comb_server::service::Error>,
    ) -> Result<Value, Failure> {
        match self {
            Destination::Running(client) => patiently(|| online(client)),
            Destination::Offline(inside) => {
                inside.write(0, offline).map_err(|error| offline_failure(&error, 0))
            }
        }
    }

    pub(super) fn options(&self, queue: &str) -> Result<Options, Failure> {
        decode(self.change(
            |client| client.query(&Route::api(&["configure", "preview"]), &json!({"queue": queue})),
            |comb| comb_server::embedded::preview_options(comb, queue),
        )?)
    }

    pub(super) fn configure(&self, queue: &str, options: Map<String, Value>) -> Result<(), Failure> {
        let options = Value::from(options);
        let body = json!({"queue": queue, "options": options});
        let online = |client: &Client| client.post(&Route::api(&["configure"]), &body);
        self.change(online, |comb| Ok(comb.configure(queue, options.clone())?.options)).map(drop)
    }

    /// Creates a spread queue on the shards that lack it. Any other queue is created by its first request.
    pub(super) fn create(&self, queue: &str) -> Result<(), Failure> {
        self.client().map_or(Ok(()), |client| patiently(|| spread::configure(client, queue, true)))
    }

    pub(super) fn has_group(&self, queue: &str, group: &str) -> bool {
        self.client().is_some_and(|client| has_group(client, queue, group))
    }

    /// Sends a request about a group to every shard of its queue.
    fn control(
        &self,
        client: &Client,
        (queue, group): (&str, &str),
        action: &str,
        body: &Value,
    ) -> Result<Value, Failure> {
        self.create(queue)?;
        let route = Route::api(&["consumer-groups", group, "queues", queue, action]);
        self.shards(queue)?
            .into_iter()
            .try_fold(Value::Null, |_, shard| client.shard(shard).query(&route, body))
    }

    /// Registers a group unless it exists. It starts at `since`, or else at the first message.
    pub(super) fn register(&self, queue: &str, group: &str, since: Option<WallTime>) -> Result<(), Failure> {
        let body = json!({"start": since.map_or("all".to_owned(), comb_server::http::wire_time)});
        let online = |client: &Client| self.control(client, (queue, group), "register", &body);
        self.change(online, |comb| {
            comb_server::embedded::register_group(comb, queue, group, since).map(Value::from)
        })
        .map(drop)
    }

    /// In a data directory, the pause always lasts until the group is resumed.
    pub(super) fn pause(&self, queue: &str, group: &str, until: Option<&str>) -> Result<(), Failure> {
        let body = json!({"until": until, "reason": "it was paused in the source of the copy"});
        let online = |client: &Client| self.control(client, (queue, group), "pause", &body);
        self.change(online, |comb| comb.pause(queue, group).map(Value::from)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_classified_by_its_fields_and_not_by_names_in_its_text() {
        let text = r#"queue "encryption_key_missing", group "send smaller requests""#;
        let of = |code, oversized, items| temporary(text.into(), code, oversized, items);
        assert!(matches!(of("backlog_full", false, 2), Failure::Unavailable { .. }));
        assert!(matches!(of("backlog_full", true, 1), Failure::TooLarge(_)));
        assert!(matches!(of("memory_full", true, 2), Failure::TooLarge(_)));
        assert!(matches!(of("memory_full", true, 1), Failure::Unavailable { .. }));
        assert!(matches!(of("encryption_key_missing", false, 1), Failure::Plain(_)));
    }
}
