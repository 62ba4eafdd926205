//! Finds the shards and the newest map, and sends a changed map to them.

use comb_storage::shards::{Shard, ShardMap};
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::failure::{Code, Failure, bail, failure};
use crate::live::client::connection::base_url;
use crate::live::deployment::in_parallel;
use crate::live::print::text;
use crate::live::{Client, Connection, Route, members};
use crate::output::warn;

/// Maximum size of the certificates that a shard stores.
const AUTHORITIES_BYTES_MAX: usize = 16 << 10;

/// A daemon or cluster, and what it says of itself.
pub(super) struct Found {
    pub(super) client: Client,
    urls: Vec<String>,
    pub(super) reported: Reported,
    /// The certificates that it needs in order to reach the other shards.
    authorities: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reported {
    pub(super) id: String,
    instance: String,
    pub(super) shard: Option<u8>,
    pub(super) active: bool,
    pub(super) map: Option<ShardMap>,
    pub(super) state: Option<String>,
    pub(super) cause: Option<String>,
    pub(super) checked: bool,
    unconfirmed_by: Vec<Value>,
    pub(super) settings: Option<String>,
}

/// What a map means to the daemon that gets it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Use,
    /// It stays inactive.
    Join,
    /// The operator declares it current.
    Decide,
}

impl Found {
    /// Asks the URLs in turn, until one responds.
    pub(super) fn at(urls: &[String], connection: &Connection) -> Result<Found, Failure> {
        let mut failure = failure!("the shard has no URL");
        for url in urls {
            let client = Client::new(url, connection)?;
            match client.get(&Route::api(&["shards"])) {
                Ok(reported) => {
                    let authorities =
                        if url.starts_with("https:") { connection.authorities()? } else { None };
                    return Ok(Found { client, urls: urls.to_vec(), reported, authorities });
                }
                Err(_) if failure.code() == Code::NoResponse => {}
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
            match all.iter_mut().find(|known| known.reported.id == found.reported.id) {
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
        match self.reported.id == other.reported.id && self.reported.instance != other.reported.instance {
            true => Err(failure!(
                "{} and {} run on copies of one data directory, so both would own its partitions; stop the outdated one \
                 for good, or repeat the command if a cluster has just changed its leader",
                self.client.url,
                other.client.url
            )),
            false => Ok(()),
        }
    }

    pub(super) fn one(urls: &[String], connection: &Connection) -> Result<Found, Failure> {
        let several = |_| failure!("the URLs must belong to exactly one daemon or cluster");
        <[Found; 1]>::try_from(Found::all(urls, connection)?).map(|[found]| found).map_err(several)
    }

    pub(super) fn reopen(&self, connection: &Connection) -> Result<Found, Failure> {
        Found::at(&self.urls, connection)
    }

    pub(super) fn entry(&self) -> Shard {
        Shard { id: self.reported.id.clone(), urls: self.urls.clone() }
    }

    pub(super) fn is(&self, state: &str) -> bool {
        self.reported.state.as_deref() == Some(state)
    }

    /// Whether it needs another shard or the operator to say that it is current.
    pub(super) fn awaits_confirmation(&self) -> bool {
        self.is("copy") || self.is("unconfirmed")
    }

    /// Why no other shard has confirmed it.
    pub(super) fn unconfirmed_because(&self) -> Option<String> {
        let cause = |it: &Value| format!("shard {} does not confirm it: {}", it["shard"], text(&it["cause"]));
        let first =
            self.reported.unconfirmed_by.first().map_or("no other shard has confirmed it".to_owned(), cause);
        (self.awaits_confirmation() || (self.is("active") && !self.reported.checked)).then_some(first)
    }

    pub(super) fn assign(&mut self, shard: usize, map: &ShardMap, purpose: Purpose) -> Result<(), Failure> {
        let body = json!({
            "shard": shard,
            "map": map,
            "joining": purpose == Purpose::Join,
            "current": purpose == Purpose::Decide,
            // A larger file is a copy of the system's certificates, which the daemon has too.
            "authorities": self.authorities.as_ref().filter(|text| text.len() <= AUTHORITIES_BYTES_MAX),
        });
        let stored = self.client.change_as(Method::PUT, &Route::api(&["shards"]), body);
        self.reported = stored.map_err(|error| error.note(format!("this was {}", self.client.url)))?;
        Ok(())
    }

    /// Whether it has this map, and nothing else to gain from getting it again.
    fn is_in_sync(&self, map: &ShardMap) -> bool {
        let may_lack_trust = self.authorities.is_some() && !self.reported.unconfirmed_by.is_empty();
        self.reported.map.as_ref() == Some(map) && !self.is("joining") && !may_lack_trust
    }

    /// Its map, if that belongs to this deployment.
    pub(super) fn map_of(&self, deployment: &str) -> Option<&ShardMap> {
        self.reported.map.as_ref().filter(|map| map.deployment == deployment)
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
        match seed.reported.map.clone() {
            _ if !seed.reported.active && !seed.is("restored") && seed.reported.cause.is_some() => {
                Err(failure!("{url}: {}", seed.reported.cause.unwrap_or_default()))
            }
            None => Err(failure!("{url} is not a shard; run `combctl shards init` first")),
            Some(_) if !seed.reported.active => Err(failure!(
                "{url} is a restored copy of shard {}, and takes no writes; run `combctl shards rejoin {url}`, with \
                 --new-deployment if it is a copy for staging",
                seed.reported.shard.unwrap_or_default()
            )),
            Some(map) => Survey::of(map, url.starts_with("https:"), connection),
        }
    }

    /// Like `of`, for the map of a daemon that may have missed the moves of other shards. `--url` can lead to them.
    pub(super) fn from_outdated(
        map: ShardMap,
        needs_tls: bool,
        connection: &'a Connection,
    ) -> Result<Survey<'a>, Failure> {
        let is_named = connection.url.is_some() || Connection::is_in_environment();
        let named =
            is_named.then(|| Found::at(&[connection.live_url()], connection).ok()?.reported.map).flatten();
        if named.as_ref().is_some_and(|named| named.deployment != map.deployment) {
            bail!(
                "{} belongs to another deployment than the given daemons; nothing was changed: check their URLs, and --url \
                 or COMB_URL",
                connection.live_url()
            );
        }
        Survey::of(named.filter(|named| named.version > map.version).unwrap_or(map), needs_tls, connection)
    }

    /// Asks every shard, and starts again with any newer map that it finds. With `needs_tls`, the token is never sent to
    /// a plain URL.
    fn of(mut map: ShardMap, needs_tls: bool, connection: &'a Connection) -> Result<Survey<'a>, Failure> {
        loop {
            let find =
                |shard: &Shard| match shard.urls.iter().find(|url| needs_tls && !url.starts_with("https:")) {
                    _ if shard.is_removed() => Err(failure!("it has been removed")),
                    Some(url) => Err(failure!("{url} does not use TLS, so it is not contacted")),
                    None => Found::at(&shard.urls, connection),
                };
            let shards = in_parallel(&map.shards, find);
            connection.releases.check()?;
            // A joining daemon has a map that is not committed, under the version of the committed one.
            let (joining, others): (Vec<_>, Vec<_>) =
                shards.iter().flatten().partition(|found| found.is("joining"));
            let is_provisional = |other: &ShardMap| {
                *other != map && joining.iter().any(|it| it.reported.map.as_ref() == Some(&map))
            };
            // Of equal versions, that of shard 0 wins: a shard whose addition was interrupted has a longer list.
            let newest = others
                .iter()
                .filter_map(|found| found.map_of(&map.deployment))
                .rev()
                .max_by_key(|it| it.version);
            match newest.filter(|other| {
                (other.version, map.shards.len()) > (map.version, other.shards.len())
                    || (other.version == map.version && is_provisional(other))
            }) {
                Some(newer) => map = newer.clone(),
                None => return Ok(Survey { connection, map, shards }),
            }
        }
    }

    /// A client that routes by a map of this deployment.
    pub(super) fn client(&self, map: &ShardMap) -> Result<Client, Failure> {
        let mut map = map.clone();
        // The URL that has responded comes first.
        for (shard, found) in map.shards.iter_mut().zip(&self.shards) {
            shard.urls.sort_by_key(|url| !found.as_ref().is_ok_and(|found| found.client.url == *url));
        }
        Client::with_map(&map.shards[0].urls[0], self.connection, Some(&map))
    }

    /// The shards that respond and are active, with shard 0 first.
    pub(super) fn established(&self) -> Vec<(u8, &Found)> {
        let responding =
            (0..).zip(&self.shards).filter_map(|(number, found)| Some((number, found.as_ref().ok()?)));
        responding
            .filter(|(number, found)| found.reported.active && self.fault(usize::from(*number)).is_none())
            .collect()
    }

    /// Why a shard cannot take the map.
    pub(super) fn fault(&self, number: usize) -> Option<String> {
        match &self.shards[number] {
            Err(error) => Some(error.to_string()),
            Ok(found) if found.reported.id == self.map.shards[number].id => None,
            Ok(found) if !found.reported.active && found.reported.map.is_some() && !found.is("replaced") => {
                let what = if found.is("outdated") { "is an outdated copy" } else { "was restored" };
                Some(format!("it {what}; run `combctl shards rejoin {}`", found.client.url))
            }
            Ok(found) => Some(format!("{} is another daemon; check its data directory", found.client.url)),
        }
    }

    pub(super) fn require(&self, shards: &[u8]) -> Result<(), Failure> {
        let missing = shards.iter().find_map(|number| Some((number, self.fault(usize::from(*number))?)));
        missing.map_or(Ok(()), |(number, fault)| {
            Err(Failure::unavailable(format!(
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
        for number in self.map.numbers().into_iter().map(usize::from) {
            let sent = match (self.fault(number), &mut self.shards[number]) {
                (None, Ok(found)) if found.is_in_sync(&self.map) => Ok(()),
                (None, Ok(found)) => found.assign(number, &self.map, Purpose::Use),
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
            false => Err(Failure::unavailable(format!(
                "version {} of the map is committed, but did not reach {}; when that is fixed, run `combctl shards sync`",
                self.map.version,
                missed.join("; ")
            ))),
        }
    }
}
