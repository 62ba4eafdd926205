//! Keeps the newest map and the nodes of each shard.
//!
//! The client learns the map from a 421 response, so a deployment without shards costs no additional request.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::Error;
use crate::nodes::Nodes;
use crate::shards::Map;

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The part of a queue that one shard has.
#[derive(Default)]
pub(crate) struct Placement {
    pub(crate) queue: String,
    pub(crate) shard: u8,
    /// All shards of the queue.
    pub(crate) shards: Vec<u8>,
    pub(crate) start_up: Option<StartUp>,
}

/// Repeats a subscription's start-up on a shard that was replaced, which may lack the queue, group and contract.
pub(crate) struct StartUp {
    /// The id of the shard that has had it. Empty while there is no map.
    pub(crate) prepared: tokio::sync::Mutex<String>,
    pub(crate) run: Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
}

impl StartUp {
    pub(crate) async fn ensure(&self, router: &Router, shard: u8) -> Result<(), Error> {
        let mut prepared = self.prepared.lock().await;
        let routes = router.routes();
        if let Some(current) = routes.map.shards.get(usize::from(shard)).filter(|it| it.id != *prepared) {
            if !prepared.is_empty() {
                tracing::warn!(shard, "the shard was replaced; repeating the start-up there");
                (self.run)().await?;
            }
            prepared.clone_from(&current.id);
        }
        Ok(())
    }
}

/// Where a request goes. If a newer map makes the choice obsolete, the request fails with [`Error::rerouted`].
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    /// The shard of the configured URLs, or the owner that it names.
    Any,
    Shard(u8),
    /// A shard that was chosen from a map with this many rules.
    Routed(u8, usize),
    Queue(&'a Placement),
}

pub(crate) struct Link {
    /// The value of `Comb-Shard`.
    pub(crate) header: String,
    pub(crate) nodes: Arc<Nodes>,
}

pub(crate) struct Routes {
    pub(crate) map: Map,
    /// The shard of the configured URLs.
    home: u8,
    /// By shard, with an error for one that must not be used.
    links: Vec<Result<Link, String>>,
}

impl Routes {
    pub(crate) fn shard(&self, target: Target<'_>) -> Option<u8> {
        match target {
            Target::Any => Some(self.home),
            Target::Shard(shard) => Some(shard),
            Target::Routed(shard, rules) => (self.map.rules.len() == rules).then_some(shard),
            Target::Queue(part) => (self.map.shards_of(&part.queue) == part.shards).then_some(part.shard),
        }
    }

    pub(crate) fn link(&self, shard: u8) -> Result<&Link, Error> {
        let link = self.links.get(usize::from(shard));
        let link = link.ok_or_else(|| Error::Unavailable(format!("the map has no shard {shard}")))?;
        link.as_ref().map_err(|text| Error::Configuration(text.clone()))
    }
}

/// A 421 response, or that of `GET /api/v1/shards`.
#[derive(Deserialize)]
struct Description {
    shard: u8,
    map: Map,
    active: Option<bool>,
    owner: Option<Owner>,
}

#[derive(Deserialize)]
struct Owner {
    shard: u8,
}

pub(crate) struct Router {
    http: reqwest::Client,
    pub(crate) configured: Arc<Nodes>,
    routes: watch::Sender<Arc<Routes>>,
    next_refresh: Mutex<Instant>,
}

impl Router {
    pub(crate) fn new(http: reqwest::Client, urls: Vec<String>) -> Arc<Router> {
        let configured = Nodes::new(http.clone(), urls);
        let links = vec![Ok(Link { header: "none".to_owned(), nodes: Arc::clone(&configured) })];
        let routes = watch::Sender::new(Arc::new(Routes { map: Map::default(), home: 0, links }));
        Arc::new(Router { http, configured, routes, next_refresh: Mutex::new(Instant::now()) })
    }

    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    pub(crate) fn has_rules(&self) -> bool {
        !self.routes.borrow().map.rules.is_empty()
    }

    pub(crate) async fn until(&self, condition: impl Fn(&Map) -> bool) {
        drop(self.routes.subscribe().wait_for(|routes| condition(&routes.map)).await);
    }

    /// Adopts the map in a response if it is newer. Returns the owner that it names, unless its map is out of date.
    ///
    /// A shard that was replaced can be started again by mistake, so the first map is compared with those of the others.
    pub(crate) async fn learn(&self, body: &[u8], token: Option<&str>) -> Option<u8> {
        let (mut first, known): (Description, _) = (serde_json::from_slice(body).ok()?, self.routes());
        if known.map.version == 0 && first.map.shards.len() > 1 {
            let Description { shard, map, .. } = serde_json::from_slice(body).ok()?;
            let routes = self.connect(map, shard, &known);
            let others = routes.links.iter().enumerate().filter(|(number, _)| *number != usize::from(shard));
            let urls = others.filter_map(|(_, link)| link.as_ref().ok()).flat_map(|link| link.nodes.urls());
            for other in
                join_all(urls.map(|url| self.ask(url, token, CONFIRM_TIMEOUT))).await.into_iter().flatten()
            {
                let is_same = other.active != Some(false) && other.map.deployment == first.map.deployment;
                if is_same && other.map.version > first.map.version {
                    (first.map, first.owner) = (other.map, None);
                }
            }
        }
        self.adopt(first)
    }

    async fn ask(&self, url: &str, token: Option<&str>, timeout: Duration) -> Option<Description> {
        let request = self.http.get(format!("{url}/api/v1/shards")).timeout(timeout);
        let response =
            token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth).send().await.ok()?;
        serde_json::from_slice(&response.bytes().await.ok()?).ok()
    }

    fn adopt(&self, Description { shard, map, active, owner }: Description) -> Option<u8> {
        let mut is_current = false;
        self.routes.send_if_modified(|routes| {
            let (known, is_first) = (&routes.map, routes.map.version == 0);
            let is_trusted = active != Some(false) && (is_first || known.deployment == map.deployment);
            is_current = is_trusted && map.version >= known.version;
            let is_newer = is_trusted && map.version > known.version;
            if is_newer {
                tracing::info!(version = map.version, shards = map.shards.len(), "using a new shard map");
                *routes = Arc::new(self.connect(map, if is_first { shard } else { routes.home }, routes));
            }
            is_newer
        });
        owner.filter(|_| is_current).map(|owner| owner.shard)
    }

    fn all_nodes<'a>(&'a self, routes: &'a Routes) -> impl Iterator<Item = &'a Arc<Nodes>> {
        routes.links.iter().flatten().map(|link| &link.nodes).chain([&self.configured])
    }

    fn connect(&self, map: Map, home: u8, previous: &Routes) -> Routes {
        let is_secure = |url: &str| url.starts_with("https://");
        let needs_tls = self.configured.urls().any(is_secure);
        let links = map.shards.iter().enumerate().map(|(number, shard)| {
            // The first map must not stall a running client, which may be unable to reach the URLs in it.
            let nodes = if number == 0 && home == 0 && map.rules.is_empty() {
                Arc::clone(&self.configured)
            } else if let Some(url) = shard.urls.iter().find(|url| needs_tls && !is_secure(url)) {
                return Err(format!(
                    "shard {number} has the URL {url:?}, but this client uses TLS; put https URLs in the shard map"
                ));
            } else if shard.urls.is_empty() {
                return Err(format!("shard {number} has no URL; correct the shard map"));
            } else {
                let known = self.all_nodes(previous).find(|nodes| nodes.urls().eq(&shard.urls));
                known.cloned().unwrap_or_else(|| Nodes::new(self.http.clone(), shard.urls.clone()))
            };
            Ok(Link { header: format!("{}/{}", shard.id, map.version), nodes })
        });
        Routes { links: links.collect(), map, home }
    }

    /// Asks a random node of each shard for its map in the background, because a shard that fails may have moved.
    pub(crate) fn refresh(self: &Arc<Self>, token: Option<&str>) {
        let (routes, now) = (self.routes(), Instant::now());
        let mut next = self.next_refresh.lock().unwrap_or_else(PoisonError::into_inner);
        if routes.map.version == 0 || now < *next {
            return;
        }
        *next = now + REFRESH_INTERVAL;
        for nodes in self.all_nodes(&routes) {
            let url = nodes.url(fastrand::usize(..nodes.count())).to_owned();
            let (router, token) = (Arc::clone(self), token.map(str::to_owned));
            tokio::spawn(async move {
                router.adopt(router.ask(&url, token.as_deref(), 2 * REFRESH_INTERVAL).await?)
            });
        }
    }
}
