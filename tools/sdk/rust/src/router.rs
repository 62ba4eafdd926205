//! Keeps the newest map and the nodes of each shard.
//!
//! The client learns the map from a 421 response, so a deployment without shards costs no additional request.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connections::Connections;
use crate::error::Error;
use crate::nodes::Nodes;
use crate::shards::{Map, Shard};

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A call that can do without a shard waits this long for it, and less if the shard is already failing.
const SKIP: Duration = Duration::from_secs(2);
const SKIP_FAILING: Duration = Duration::from_millis(500);

fn bit(shard: u8) -> u64 {
    1 << (shard % 64)
}

/// The part of a queue that one shard has.
#[derive(Default)]
pub(crate) struct Placement {
    pub(crate) queue: String,
    pub(crate) shard: u8,
    /// All shards of the queue.
    pub(crate) shards: Vec<u8>,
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
    /// The id of shard 0 in the first map.
    original: String,
    /// By shard, with an error for one that must not be used.
    links: Vec<Result<Link, String>>,
}

impl Routes {
    pub(crate) fn shard(&self, target: Target<'_>) -> Option<u8> {
        match target {
            Target::Any if self.map.shards.get(usize::from(self.home)).is_some_and(Shard::is_removed) => {
                Some(0)
            }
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

/// The response to `GET /api/v1/shards`.
enum Reply {
    Map(Vec<u8>),
    TokenRejected,
    Failed,
}

impl Reply {
    fn description(&self) -> Option<Description> {
        let Reply::Map(body) = self else { return None };
        serde_json::from_slice(body).ok()
    }
}

pub(crate) struct Router {
    http: Arc<Connections>,
    pub(crate) configured: Arc<Nodes>,
    routes: watch::Sender<Arc<Routes>>,
    next_refresh: Mutex<Instant>,
    /// A bit for each shard whose latest request failed, or was skipped for its slowness.
    failing: AtomicU64,
}

impl Router {
    pub(crate) fn new(http: Arc<Connections>, urls: Vec<String>) -> Arc<Router> {
        let configured = Nodes::new(http.clone(), urls);
        let links = vec![Ok(Link { header: "none".to_owned(), nodes: Arc::clone(&configured) })];
        let routes = watch::Sender::new(Arc::new(Routes {
            map: Map::default(),
            home: 0,
            original: String::new(),
            links,
        }));
        Arc::new(Router {
            http,
            configured,
            routes,
            next_refresh: Mutex::new(Instant::now()),
            failing: AtomicU64::new(0),
        })
    }

    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    pub(crate) fn has_rules(&self) -> bool {
        !self.routes.borrow().map.rules.is_empty()
    }

    pub(crate) fn set_failing(&self, shard: u8, is_failing: bool) {
        if self.is_failing(shard) != is_failing {
            match is_failing {
                true => self.failing.fetch_or(bit(shard), Ordering::Relaxed),
                false => self.failing.fetch_and(!bit(shard), Ordering::Relaxed),
            };
        }
    }

    fn is_failing(&self, shard: u8) -> bool {
        self.failing.load(Ordering::Relaxed) & bit(shard) != 0
    }

    pub(crate) fn skip_after(&self, shard: u8) -> Duration {
        if self.is_failing(shard) { SKIP_FAILING } else { SKIP }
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
            let mut asked = Vec::new();
            for (number, link) in (0..=u8::MAX).zip(&routes.links).filter(|(number, _)| *number != shard) {
                let Ok(Link { nodes, .. }) = link else { continue };
                asked.push(async move {
                    let replies = self.ask_all(nodes, token).await;
                    self.set_failing(number, !replies.iter().any(|reply| matches!(reply, Reply::Map(_))));
                    replies
                });
            }
            for other in join_all(asked).await.iter().flatten().filter_map(Reply::description) {
                let is_same = other.active != Some(false) && other.map.deployment == first.map.deployment;
                if is_same && other.map.version > first.map.version {
                    (first.map, first.owner) = (other.map, None);
                }
            }
        }
        self.adopt(first)
    }

    /// Whether `url`, which has responded with 401 or 403, rejects the token itself while some shard does not.
    pub(crate) async fn is_misconfigured(&self, url: &str, status: u16, token: Option<&str>) -> bool {
        let is_sharded = || self.routes().links.iter().flatten().count() > 1;
        let routes = self.routes();
        if !(is_sharded() || (routes.map.version == 0 && self.configured.count() > 1)) {
            return false;
        }
        // Every role may read the map.
        if status == 403 && !matches!(self.ask(url, token, CONFIRM_TIMEOUT).await, Reply::TokenRejected) {
            return false;
        }
        if routes.map.version == 0 {
            for reply in self.ask_all(&self.configured, token).await {
                if let Reply::Map(body) = reply {
                    self.learn(&body, token).await;
                }
            }
            return is_sharded();
        }
        for link in &routes.links {
            let Some(link) = link.as_ref().ok().filter(|link| !link.nodes.urls().eq([url])) else { continue };
            let replies = self.ask_all(&link.nodes, token).await;
            let accepts = replies.iter().any(|reply| matches!(reply, Reply::Map(_)));
            if accepts || !replies.iter().any(|reply| matches!(reply, Reply::TokenRejected)) {
                return true;
            }
        }
        false
    }

    async fn ask_all(&self, nodes: &Nodes, token: Option<&str>) -> Vec<Reply> {
        join_all((0..nodes.count()).map(|node| self.ask(nodes.url(node), token, CONFIRM_TIMEOUT))).await
    }

    async fn ask(&self, url: &str, token: Option<&str>, timeout: Duration) -> Reply {
        let Ok(pool) = self.http.pool(url) else { return Reply::Failed };
        let request = pool.get(format!("{url}/api/v1/shards")).timeout(timeout);
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        let Ok(response) = request.send().await else { return Reply::Failed };
        match response.status().as_u16() {
            200 => response.bytes().await.map_or(Reply::Failed, |body| Reply::Map(body.into())),
            401 | 403 => Reply::TokenRejected,
            _ => Reply::Failed,
        }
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
        let original = match map.shards.first() {
            Some(first) if previous.map.version == 0 => first.id.clone(),
            _ => previous.original.clone(),
        };
        let links = map.shards.iter().enumerate().map(|(number, shard)| {
            // The first map must not stall a running client, which may be unable to reach the URLs in it.
            let is_configured = number == 0 && home == 0 && map.rules.is_empty();
            let nodes = if is_configured && shard.id == original {
                Arc::clone(&self.configured)
            } else if is_configured {
                let urls = shard.urls.iter().map(String::as_str).filter(|url| !needs_tls || is_secure(url));
                Nodes::new(self.http.clone(), urls.chain(self.configured.urls()).map(str::to_owned).collect())
            } else if shard.is_removed() {
                return Err(format!("shard {number} was removed from the deployment"));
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
        Routes { links: links.collect(), map, home, original }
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
                router.adopt(router.ask(&url, token.as_deref(), 2 * REFRESH_INTERVAL).await.description()?)
            });
        }
    }
}
