//! Lets a client treat a sharded deployment as one daemon.
//!
//! A routing client sends `Comb-Shard: none` to the given URL. A daemon without shards ignores that, and a shard
//! rejects it with the map. From then on `routes` sends each request to the shards that it concerns, and `merge` joins
//! their responses. This file keeps the map, and reaches one shard through any of its URLs.

pub(super) mod differences;
pub(super) mod limits;
mod merge;
mod missing;
mod routes;
pub(crate) mod spread;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use comb_storage::shards::{ShardMap, is_keyless};
use hyper::{Method, Response};
use serde_json::Value;

pub(super) use self::merge::merge;
pub(super) use self::missing::Patience;
pub(super) use self::routes::call;
use super::client::release::Releases;
use super::client::{NoResponse, Pool};
use super::{Client, Connection, Route};
use crate::failure::{Failure, failure};

/// How long the other shards get to say that the first map is out of date.
const CONFIRMATION: Duration = Duration::from_secs(1);

/// What all clients of a command know about the deployment.
#[derive(Default)]
pub(super) struct Known {
    connection: Connection,
    /// The URL that the user gave.
    given: String,
    /// The id of the shard at that URL.
    given_id: Option<String>,
    /// Whether that daemon has said if it is a shard.
    has_responded: bool,
    /// It is a restored copy, whose map describes other daemons.
    is_inactive: bool,
    map: Option<Arc<ShardMap>>,
    /// The URLs of each shard. One that fails moves to the end.
    urls: Vec<Vec<String>>,
    /// The URLs that have not responded to a liveness probe yet.
    silent: BTreeSet<String>,
    /// Connections with TLS, if the given URL has none.
    secure: Option<Pool>,
}

/// The daemons that a client addresses.
#[derive(Clone)]
pub(super) enum Scope {
    Url,
    /// All shards, or the URL if it is not a shard.
    All(Arc<Mutex<Known>>),
    Shard(Arc<Mutex<Known>>, u8),
}

fn lock(known: &Mutex<Known>) -> MutexGuard<'_, Known> {
    known.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Known {
    /// Takes the map in a response if it is the first one, or a newer one of the same deployment.
    fn adopt(&mut self, response: &Value) -> Result<(), Failure> {
        // A replaced daemon has the map that replaced it.
        if response["map"].is_null() || (response["active"] == false && response["state"] != "replaced") {
            return Ok(());
        }
        let map = serde_json::from_value::<ShardMap>(response["map"].clone())
            .map_err(|error| error.to_string())
            .and_then(|map| map.validate().map(|()| map))
            .map_err(|cause| failure!("cannot use the shard map: {cause}; upgrade combctl"))?;
        if self.map.as_ref().is_some_and(|old| old.deployment != map.deployment || old.version >= map.version)
        {
            return Ok(());
        }
        self.urls = map
            .shards
            .iter()
            .map(|shard| if shard.is_removed() { Vec::new() } else { shard.urls.clone() })
            .collect();
        // The given URL can be a tunnel or a proxy, and the only way to its shard.
        let own = response["shard"].as_u64().and_then(|own| map.shards.get(own as usize));
        let id = response["id"].as_str().or(own.map(|own| own.id.as_str())).unwrap_or_default();
        let id = self.given_id.get_or_insert_with(|| id.to_owned());
        if let Some(urls) = map.shards.iter().position(|shard| shard.id == *id).map(|own| &mut self.urls[own])
        {
            urls.retain(|url| *url != self.given);
            urls.insert(0, self.given.clone());
        }
        self.map = Some(Arc::new(map));
        Ok(())
    }
}

/// The body of a response with which a daemon says that it is not the addressed shard.
fn misdirection(response: &Response<Bytes>) -> Option<Value> {
    let body =
        matches!(response.status().as_u16(), 421 | 503).then(|| serde_json::from_slice(response.body()));
    body?.ok().filter(|body: &Value| body["code"] == "wrong_shard" || body["code"] == "shard_inactive")
}

impl Client {
    /// A client for the whole deployment of this URL, or for the shard that `--shard` selects.
    pub(crate) fn routing(url: &str, connection: &Connection) -> Result<Client, Failure> {
        let client = Client::with_map(url, connection, None)?;
        let Some(shard) = connection.only_shard else { return Ok(client) };
        let cause = match client.discover()? {
            Some(map) if map.numbers().contains(&shard) => return Ok(client.shard(shard)),
            Some(map) if usize::from(shard) < map.shards.len() => format!("shard {shard} has been removed"),
            Some(map) => format!("there is no shard {shard}; use --shard 0 to {}", map.shards.len() - 1),
            None => format!("{} is not an active shard, or rejects the token; remove --shard", client.url),
        };
        Err(Failure::Plain(cause))
    }

    /// A client for a whole deployment. Without a map, it learns one from the URL.
    pub(super) fn with_map(
        url: &str,
        connection: &Connection,
        map: Option<&ShardMap>,
    ) -> Result<Client, Failure> {
        let mut client = Client::new(url, connection)?;
        let mut known = Known {
            connection: connection.clone(),
            given: client.url.clone(),
            has_responded: map.is_some(),
            ..Known::default()
        };
        known.adopt(&serde_json::json!({"map": map}))?;
        client.scope = Scope::All(Arc::new(Mutex::new(known)));
        Ok(client)
    }

    /// The connection's settings, if they list several URLs of a cluster.
    pub(super) fn cluster_connection(&self) -> Option<Connection> {
        let Scope::All(known) = &self.scope else { return None };
        let known = lock(known);
        (known.map.is_none() && known.connection.live_url().contains(',')).then(|| known.connection.clone())
    }

    /// A client for the first of those URLs that is ready now.
    pub(super) fn reconnect(&self) -> Option<Client> {
        self.cluster_connection()
            .and_then(|connection| Client::routing(&connection.live_url(), &connection).ok())
    }

    /// The map, if this client addresses a whole deployment and has learnt that.
    pub(crate) fn map(&self) -> Option<Arc<ShardMap>> {
        let Scope::All(known) = &self.scope else { return None };
        lock(known).map.clone()
    }

    /// Changes when a response brings a newer map, by which a rejected request should be routed again.
    pub(crate) fn map_version(&self) -> Option<u64> {
        self.map().map(|map| map.version)
    }

    /// The map, which is requested if no response has shown yet whether there is one.
    pub(crate) fn discover(&self) -> Result<Option<Arc<ShardMap>>, Failure> {
        if let Scope::All(known) = &self.scope
            && !lock(known).has_responded
        {
            match self.alone().get(&Route::api(&["shards"])) {
                Ok(response) => self.learn(known, &response)?,
                Err(failure @ (Failure::Unavailable { .. } | Failure::OlderDaemon(_))) => {
                    return Err(failure);
                }
                // The command's own request reports a rejected token or a wrong URL.
                Err(_) => {}
            }
            lock(known).has_responded = true;
        }
        Ok(self.map())
    }

    /// Takes the map of the given URL, or a newer one of another shard: a daemon that was replaced by a restored copy
    /// and started again still serves its old map. This also checks the releases of all shards before any of them is
    /// changed, unless the command addresses only one.
    fn learn(&self, known: &Arc<Mutex<Known>>, response: &Value) -> Result<(), Failure> {
        lock(known).adopt(response)?;
        let urls = lock(known).urls.concat();
        let probes = self.probe(known, urls.iter().filter(|url| **url != self.url));
        let mut asking = self.alone();
        if lock(known).connection.only_shard.is_some() {
            asking.releases = Releases::exempt().into();
        }
        let ask = |url: &String| {
            let mut other = asking.clone();
            (other.url, other.pool, other.timeout) =
                (url.clone(), self.pool_for(known, url).ok()?, CONFIRMATION);
            let response = other.send(&Method::GET, &Route::api(&["shards"]), Bytes::new()).ok()?;
            lock(known).adopt(&serde_json::from_slice(response.body()).ok()?).ok()
        };
        in_parallel(urls.iter().filter(|url| **url != self.url), ask);
        self.releases.check()?;
        probes.wait();
        Ok(())
    }

    /// A client that addresses only one daemon or shard.
    pub(super) fn alone(&self) -> Client {
        let mut client = self.clone();
        if let Scope::All(_) = self.scope {
            client.scope = Scope::Url;
        }
        client
    }

    /// The client for one shard. Without a map, it is this client.
    pub(crate) fn shard(&self, shard: u8) -> Client {
        let mut client = self.clone();
        if let Scope::All(known) = &self.scope
            && let Some(url) = lock(known).urls.get(usize::from(shard)).and_then(|urls| urls.first())
        {
            (client.url, client.scope) = (url.clone(), Scope::Shard(known.clone(), shard));
        }
        client
    }

    /// The client for the shard from which an item of a response came.
    pub(super) fn of(&self, item: &Value) -> Client {
        self.shard(shard_of(item))
    }

    /// The clients for the shards that can hold a partition, a queue, or without a name anything.
    pub(super) fn shards(
        &self,
        queue: Option<&str>,
        partition: Option<&str>,
    ) -> Result<Vec<Client>, Failure> {
        let shards = self.discover()?.map_or(vec![0], |map| holders(&map, queue, partition));
        let client = self.among(&shards);
        Ok(shards.into_iter().map(|shard| client.shard(shard)).collect())
    }

    /// Splits items, each with its shard, into batches for one shard.
    pub(super) fn batches<T: Clone>(&self, mut items: Vec<(u8, T)>, size: usize) -> Vec<(Client, Vec<T>)> {
        items.sort_by_key(|(shard, _)| *shard);
        let batches = items.chunk_by(|a, b| a.0 == b.0).flat_map(|items| items.chunks(size));
        batches.map(|batch| (self.shard(batch[0].0), batch.iter().map(|it| it.1.clone()).collect())).collect()
    }

    /// Calls `each` for these shards in parallel.
    pub(super) fn on_each<T: Send>(
        &self,
        shards: &[u8],
        each: impl Fn(u8, &Client) -> T + Sync,
    ) -> Vec<(u8, T)> {
        let client = &self.among(shards);
        in_parallel(shards, |&shard| (shard, each(shard, &client.shard(shard))))
    }

    /// The number of the shard that this client addresses.
    pub(super) fn number(&self) -> Option<u8> {
        if let Scope::Shard(_, shard) = self.scope { Some(shard) } else { None }
    }

    /// That number, if other shards have parts of this queue.
    pub(super) fn spread_shard(&self, queue: &str) -> Option<u8> {
        let Scope::Shard(known, shard) = &self.scope else { return None };
        lock(known).map.as_ref().filter(|map| map.shards_of(queue).len() > 1).map(|_| *shard)
    }

    /// Puts that number before a text.
    pub(crate) fn label(&self, text: &str) -> String {
        self.number().map_or_else(|| text.to_owned(), |shard| format!("shard {shard}: {text}"))
    }

    /// Sends one request to one daemon or shard, and returns the response whatever its status.
    pub(crate) fn send(
        &self,
        method: &Method,
        route: &Route,
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let exchange = |header| {
            self.exchange(&self.pool, &self.url, header, (method, route, body.clone()))
                .map_err(|it| it.failure)
        };
        match &self.scope {
            Scope::All(known) if route.is_api() && !lock(known).is_inactive => {
                let response = exchange(Some("none"))?;
                match misdirection(&response) {
                    None => lock(known).has_responded |= response.status().is_success(),
                    Some(body) if body["code"] == "wrong_shard" => self.learn(known, &body)?,
                    Some(_) => {
                        lock(known).is_inactive = true;
                        crate::output::warn(&format!(
                            "{} is not an active shard, so only its own data is shown",
                            self.url
                        ));
                        return exchange(None);
                    }
                }
                Ok(response)
            }
            Scope::Shard(known, shard) => {
                self.send_to_shard(known, usize::from(*shard), (method, route, body))
            }
            _ => exchange(None),
        }
    }

    /// Tries the shard's URLs in turn, as long as that cannot repeat a change.
    fn send_to_shard(
        &self,
        known: &Mutex<Known>,
        shard: usize,
        request: (&Method, &Route, Bytes),
    ) -> Result<Response<Bytes>, Failure> {
        let header = || {
            let map = lock(known).map.clone();
            map.and_then(|map| Some(format!("{}/{}", map.shards.get(shard)?.id, map.version)))
        };
        let (sent_header, urls) = (header(), self.responsive_urls(&lock(known), shard)?);
        let version = lock(known).map.as_ref().map(|map| map.version);
        let mut outcome = Err(Failure::unavailable("the map no longer has this shard".into()));
        for url in &urls {
            let named = sent_header.as_deref().filter(|_| request.1.is_api());
            let may_have_run;
            (outcome, may_have_run) =
                match self.exchange(&self.pool_for(known, url)?, url, named, request.clone()) {
                    Err(NoResponse { failure, is_sent }) => (Err(failure), is_sent),
                    Ok(response) => match misdirection(&response) {
                        None if response.status() == 503 => (Ok(response), true),
                        None if response.status() == 401 && self.is_accepted_elsewhere(known, shard) => {
                            let cause = format!(
                                "{url} rejects a token that another shard accepts; check its auth settings"
                            );
                            (Err(Failure::unavailable(cause)), false)
                        }
                        None => return Ok(response),
                        Some(body)
                            if body["owner"].is_object() && body["map"]["version"].as_u64() < version =>
                        {
                            let cause = "its map is out of date; run `combctl shards sync`";
                            return Err(Failure::Plain(cause.into()));
                        }
                        Some(body) if body["owner"].is_object() => return Ok(response),
                        Some(body) => {
                            lock(known).adopt(&body)?;
                            (
                                Err(Failure::unavailable(format!("{url}: {}", self.rejection(&response)))),
                                false,
                            )
                        }
                    },
                };
            if header() != sent_header && !may_have_run {
                return self.send_to_shard(known, shard, request);
            }
            if let Some(urls) = lock(known).urls.get_mut(shard) {
                urls.sort_by_key(|other| other == url);
            }
            if may_have_run && request.0 != Method::GET {
                return outcome;
            }
        }
        // The shard may have moved since the map was read.
        let mut given = self.clone();
        (given.url, given.scope) = (lock(known).given.clone(), Scope::Url);
        if !urls.contains(&given.url)
            && let Ok(response) = given.get(&Route::api(&["shards"]))
        {
            lock(known).adopt(&response)?;
        }
        if header() == sent_header { outcome } else { self.send_to_shard(known, shard, request) }
    }

    fn pool_for(&self, known: &Mutex<Known>, url: &str) -> Result<Pool, Failure> {
        let mut known = lock(known);
        match (known.given.starts_with("https:"), url.starts_with("https:"), &known.secure) {
            (true, false, _) => Err(failure!(
                "the map has the URL {url}, which lacks TLS although {} has it; give the shard an https URL",
                known.given
            )),
            (false, true, Some(pool)) => Ok(pool.clone()),
            (false, true, None) => {
                let pool = super::client::pool(url, &known.connection)?;
                Ok(known.secure.insert(pool).clone())
            }
            _ => Ok(self.pool.clone()),
        }
    }
}

/// The shard from which an item of a response came; 0 without shards.
pub(super) fn shard_of(item: &Value) -> u8 {
    item["shard"].as_u64().unwrap_or_default() as u8
}

/// The shards that can hold a partition, a queue, or without a name anything. The rule's first shard comes first.
pub(super) fn holders(map: &ShardMap, queue: Option<&str>, partition: Option<&str>) -> Vec<u8> {
    let Some(queue) = queue else { return map.numbers() };
    // Each shard has automatic partitions with the same names.
    let is_automatic =
        |name: &str| is_keyless(name) && map.rule(queue).is_some_and(|rule| rule.auto_partitions);
    match partition.filter(|name| !is_automatic(name)) {
        Some(partition) => vec![map.owner_of_message(queue, partition, "")],
        None => map.shards_of(queue).to_vec(),
    }
}

/// The different lists of shards that the names with a prefix can have.
fn placements<'a>(map: &'a ShardMap, prefix: &str) -> Vec<&'a [u8]> {
    let longer = map.rules.iter().filter(|rule| rule.prefix.starts_with(prefix));
    longer.map(|rule| rule.shards.as_slice()).chain([map.shards_of(prefix)]).collect()
}

fn union(lists: &[&[u8]]) -> Vec<u8> {
    lists.concat().into_iter().collect::<BTreeSet<_>>().into_iter().collect()
}

/// `shard 1`, `shards 0, 2`.
pub(crate) fn named(shards: &[u8]) -> String {
    let numbers: Vec<_> = shards.iter().map(u8::to_string).collect();
    format!("shard{} {}", if shards.len() == 1 { "" } else { "s" }, numbers.join(", "))
}

/// The rejection of something that works only on one shard at a time.
pub(super) fn needs_one_shard(cause: &str) -> Failure {
    failure!("{cause}; select one shard with --shard N")
}

/// The results of the shards that have an item. Fails with every other failure, or if no shard has it.
pub(super) fn complete<T>(results: Vec<(u8, Result<T, Failure>)>) -> Result<Vec<(u8, T)>, Failure> {
    let (mut found, mut absent, mut failed) = (Vec::new(), None, None::<Failure>);
    for (shard, result) in results {
        match result {
            Ok(value) => found.push((shard, value)),
            Err(failure @ Failure::NotFound(_)) => absent = absent.or(Some(failure)),
            Err(failure) => {
                failed = Some(match (failed, failure) {
                    (Some(earlier), missing @ Failure::Unavailable { .. }) => earlier.note(missing),
                    (earlier, failure) => earlier.unwrap_or(failure),
                });
            }
        }
    }
    failed.or(absent.filter(|_| found.is_empty())).map_or(Ok(found), Err)
}

/// Calls `each` with every item on a thread of its own, and returns the results in order.
pub(super) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    each: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| each(item))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
