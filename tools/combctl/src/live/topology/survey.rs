//! Finds the shards and the newest map, and sends a changed map to them.

use comb::unstable::shards::{Shard, ShardMap};
use hyper::Method;
use serde::Deserialize;
use serde_json::json;

use crate::failure::Failure;
use crate::live::connection::base_url;
use crate::live::{Client, Connection, Route, members};
use crate::output::warn;

/// A daemon or cluster, and what it says of itself.
pub(super) struct Found {
    pub(super) client: Client,
    urls: Vec<String>,
    pub(super) id: String,
    instance: String,
    pub(super) shard: Option<u8>,
    pub(super) active: bool,
    pub(super) map: Option<ShardMap>,
}

#[derive(Deserialize)]
struct Reported {
    id: String,
    instance: String,
    shard: Option<u8>,
    active: bool,
    map: Option<ShardMap>,
}

/// Whether a request timed out, so that the daemon may only hang.
pub(super) fn is_silent(failure: &Failure) -> bool {
    failure.to_string().starts_with("no response from")
}

impl Found {
    /// Asks the URLs in turn, until one responds.
    pub(super) fn at(urls: &[String], connection: &Connection) -> Result<Found, Failure> {
        let mut failure = Failure::Plain("the shard has no URL".into());
        for url in urls {
            let client = Client::new(url, connection)?;
            match client.get(&Route::api(&["shards"])) {
                Ok(Reported { id, instance, shard, active, map }) => {
                    return Ok(Found { client, urls: urls.to_vec(), id, instance, shard, active, map });
                }
                Err(_) if is_silent(&failure) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Groups URLs by their daemon or cluster. Each must respond, so that no mistyped one enters the map.
    pub(super) fn all(urls: &[String], connection: &Connection) -> Result<Vec<Found>, Failure> {
        let mut all: Vec<Found> = Vec::new();
        for url in urls.iter().filter(|url| !url.trim().is_empty()) {
            let url = base_url(url)?;
            let found = Found::at(std::slice::from_ref(&url), connection)?;
            match all.iter_mut().find(|known| known.id == found.id) {
                Some(known) if known.urls.contains(&url) => {}
                Some(known) => {
                    known.check_same(&found)?;
                    known.urls.push(url);
                }
                None => all.push(found),
            }
        }
        for found in all.iter().filter(|found| found.urls.len() == 1 && members::local(&found.client).is_ok())
        {
            warn(&format!(
                "{} is a cluster; unless this URL is a load balancer, list every node, so that clients survive its loss",
                found.client.url
            ));
        }
        Ok(all)
    }

    /// Fails if `other` runs on a copy of the same directory.
    pub(super) fn check_same(&self, other: &Found) -> Result<(), Failure> {
        match self.id == other.id && self.instance != other.instance {
            true => Err(Failure::Plain(format!(
                "{} and {} run on copies of one data directory, so both would own its partitions; stop the outdated one \
                 for good, or repeat the command if a cluster has just changed its leader",
                self.client.url, other.client.url
            ))),
            false => Ok(()),
        }
    }

    pub(super) fn one(urls: &[String], connection: &Connection) -> Result<Found, Failure> {
        let several = |_| Failure::Plain("the URLs must belong to exactly one daemon or cluster".into());
        <[Found; 1]>::try_from(Found::all(urls, connection)?).map(|[found]| found).map_err(several)
    }

    pub(super) fn reopen(&self, connection: &Connection) -> Result<Found, Failure> {
        Found::at(&self.urls, connection)
    }

    pub(super) fn entry(&self) -> Shard {
        Shard { id: self.id.clone(), urls: self.urls.clone() }
    }

    pub(super) fn assign(&mut self, shard: usize, map: &ShardMap) -> Result<(), Failure> {
        let stored =
            self.client.change_as(Method::PUT, &Route::api(&["shards"]), json!({"shard": shard, "map": map}));
        let reported: Reported =
            stored.map_err(|error| error.note(format!("this was {}", self.client.url)))?;
        (self.shard, self.active, self.map) = (reported.shard, reported.active, reported.map);
        Ok(())
    }

    /// Its map, if that belongs to this deployment.
    pub(super) fn map_of(&self, deployment: &str) -> Option<&ShardMap> {
        self.map.as_ref().filter(|map| map.deployment == deployment)
    }
}

/// The newest map, and what responds at the URLs of each of its shards.
pub(super) struct Survey<'a> {
    pub(super) connection: &'a Connection,
    pub(super) map: ShardMap,
    pub(super) shards: Vec<Result<Found, Failure>>,
}

impl<'a> Survey<'a> {
    /// Follows the map of an active shard.
    pub(super) fn from(seed: Found, connection: &'a Connection) -> Result<Survey<'a>, Failure> {
        let url = &seed.client.url;
        match seed.map.clone() {
            None => Err(Failure::Plain(format!("{url} is not a shard; run `combctl shards init` first"))),
            Some(_) if !seed.active => Err(Failure::Plain(format!(
                "{url} is a restored copy of shard {}, and takes no writes; run `combctl shards rejoin {url}`, with \
                 --new-deployment if it is a copy for staging",
                seed.shard.unwrap_or_default()
            ))),
            Some(map) => Ok(Survey::of(map, url.starts_with("https:"), connection)),
        }
    }

    /// Like `of`, for the map of a daemon that may have missed the moves of other shards. `--url` can lead to them.
    pub(super) fn from_outdated(
        map: ShardMap,
        needs_tls: bool,
        connection: &'a Connection,
    ) -> Result<Survey<'a>, Failure> {
        let is_named = connection.url.is_some() || Connection::is_in_environment();
        let named = is_named.then(|| Found::at(&[connection.live_url()], connection).ok()?.map).flatten();
        if named.as_ref().is_some_and(|named| named.deployment != map.deployment) {
            return Err(Failure::Plain(format!(
                "{} belongs to another deployment than the given daemons; nothing was changed: check their URLs, and --url \
                 or COMB_URL",
                connection.live_url()
            )));
        }
        Ok(Survey::of(
            named.filter(|named| named.version > map.version).unwrap_or(map),
            needs_tls,
            connection,
        ))
    }

    /// Asks every shard, and starts again with any newer map that it finds. With `needs_tls`, the token is never sent to
    /// a plain URL.
    fn of(mut map: ShardMap, needs_tls: bool, connection: &'a Connection) -> Survey<'a> {
        loop {
            let find =
                |shard: &Shard| match shard.urls.iter().find(|url| needs_tls && !url.starts_with("https:")) {
                    Some(url) => {
                        Err(Failure::Plain(format!("{url} does not use TLS, so it is not contacted")))
                    }
                    None => Found::at(&shard.urls, connection),
                };
            let shards: Vec<_> = map.shards.iter().map(find).collect();
            let maps = shards.iter().flatten().filter_map(|found| found.map_of(&map.deployment));
            // Of equal versions, that of shard 0 wins: a shard whose addition was interrupted has a longer list.
            let newest = maps.rev().max_by_key(|other| other.version);
            match newest.filter(|other| (other.version, map.shards.len()) > (map.version, other.shards.len()))
            {
                Some(newer) => map = newer.clone(),
                None => return Survey { connection, map, shards },
            }
        }
    }

    /// Why a shard cannot take the map.
    pub(super) fn fault(&self, number: usize) -> Option<String> {
        match &self.shards[number] {
            Err(error) => Some(error.to_string()),
            Ok(found) if found.id == self.map.shards[number].id => None,
            Ok(found) if !found.active => {
                Some(format!("it was restored; run `combctl shards rejoin {}`", found.client.url))
            }
            Ok(found) => Some(format!("{} is another daemon; check its data directory", found.client.url)),
        }
    }

    pub(super) fn require(&self, shards: &[u8]) -> Result<(), Failure> {
        let missing = shards.iter().find_map(|number| Some((number, self.fault(usize::from(*number))?)));
        missing.map_or(Ok(()), |(number, fault)| {
            Err(Failure::Unavailable(format!(
                "nothing was changed, because shard {number} is missing: {fault}"
            )))
        })
    }

    /// Changes the map on shard 0, and then sends it to the others. Without a change it only does the latter.
    pub(super) fn commit(mut self, change: impl FnOnce(&mut ShardMap)) -> Result<Survey<'a>, Failure> {
        let old = self.map.clone();
        change(&mut self.map);
        let is_changed = self.map != old;
        if is_changed {
            self.map.version = self.map.version.max(old.version + 1);
            self.require(&[0])?;
        }
        let mut missed = Vec::new();
        for number in 0..self.shards.len() {
            let sent = match (self.fault(number), &mut self.shards[number]) {
                (None, Ok(found)) if found.map.as_ref() == Some(&self.map) => Ok(()),
                (None, Ok(found)) => found.assign(number, &self.map),
                (fault, _) => Err(Failure::Plain(fault.unwrap_or_default())),
            };
            match sent {
                Err(error) if number == 0 && is_changed => return Err(error),
                Err(error) => missed.push(format!("shard {number}: {error}")),
                Ok(()) => {}
            }
        }
        match missed.is_empty() {
            true => Ok(self),
            false => Err(Failure::Unavailable(format!(
                "version {} of the map is committed, but did not reach {}; when that is fixed, run `combctl shards sync`",
                self.map.version,
                missed.join("; ")
            ))),
        }
    }
}
