//! Chooses among several URLs: prefers the leader, and follows it when it changes.
//!
//! Requests start the probes, so an idle client sends nothing. Followers forward requests, so a wrong choice only
//! costs time.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::connections::Connections;
use crate::error::{BoxError, Error};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_millis(250);

#[derive(Deserialize)]
struct Health {
    raft: Raft,
}

#[derive(Deserialize)]
struct Raft {
    role: String,
    term: u64,
}

#[derive(Deserialize)]
struct Identity {
    id: String,
    map: Option<Deployment>,
}

#[derive(Deserialize)]
struct Deployment {
    deployment: String,
}

/// The result of probing a node, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Silent,
    Responds,
    Leads { term: u64 },
}

struct Node {
    url: String,
    replaced: Notify,
}

pub(crate) struct Nodes {
    http: Arc<Connections>,
    nodes: Vec<Node>,
    current: AtomicUsize,
    /// The start of the last probe. It is locked while one runs.
    probed_at: Arc<Mutex<Option<Instant>>>,
    has_chosen: watch::Sender<bool>,
    is_unrelated: AtomicBool,
}

impl Nodes {
    pub(crate) fn new(http: Arc<Connections>, urls: Vec<String>) -> Arc<Nodes> {
        Arc::new(Nodes {
            http,
            has_chosen: watch::Sender::new(urls.len() == 1),
            nodes: urls.into_iter().map(|url| Node { url, replaced: Notify::new() }).collect(),
            current: AtomicUsize::new(0),
            probed_at: Arc::default(),
            is_unrelated: AtomicBool::new(false),
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub(crate) fn url(&self, index: usize) -> &str {
        self.nodes.get(index).map_or("", |node| &node.url)
    }

    pub(crate) fn urls(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.url.as_str())
    }

    /// The node for a request. Only the first requests wait for a probe.
    pub(crate) async fn choose(self: &Arc<Self>, token: Option<&str>) -> Result<usize, Error> {
        self.start_probe(PROBE_INTERVAL, token);
        if !*self.has_chosen.borrow() {
            // The probe may belong to a runtime that has stopped.
            let _ = timeout(PROBE_INTERVAL, self.has_chosen.subscribe().wait_for(|chosen| *chosen)).await;
        }
        if self.is_unrelated.load(Ordering::Relaxed) {
            return Err(Error::Configuration(format!(
                "{} are not one cluster or deployment, so a failover between them strands messages and can repeat \
                 effects; list only URLs that belong together",
                Vec::from_iter(self.urls()).join(", ")
            )));
        }
        Ok(self.current())
    }

    /// Moves to the next node after a failure, unless a concurrent request has moved on already.
    pub(crate) fn failed(self: &Arc<Self>, index: usize, token: Option<&str>) {
        let next = (index + 1) % self.count();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
        self.start_probe(INTERVAL_AFTER_FAILURE, token);
    }

    /// Keeps probing, and returns when this node is silent while another one leads.
    pub(crate) async fn replaced(self: &Arc<Self>, index: usize, token: Option<&str>) {
        let Some(node) = self.nodes.get(index).filter(|_| self.count() > 1) else {
            return std::future::pending().await;
        };
        let mut replaced = std::pin::pin!(node.replaced.notified());
        loop {
            tokio::select! {
                () = &mut replaced => return,
                () = sleep(PROBE_INTERVAL / 4) => self.start_probe(PROBE_INTERVAL, token),
            }
        }
    }

    fn start_probe(self: &Arc<Self>, interval: Duration, token: Option<&str>) {
        if self.count() > 1
            && let Ok(mut probed_at) = Arc::clone(&self.probed_at).try_lock_owned()
            && probed_at.is_none_or(|time| time.elapsed() >= interval)
        {
            *probed_at = Some(Instant::now());
            let (nodes, token) = (Arc::clone(self), token.map(str::to_owned));
            tokio::spawn(async move {
                let leaders = nodes.probe(token.as_deref()).await;
                let is_unrelated = leaders.len() > 1 && nodes.are_unrelated(&leaders, token.as_deref()).await;
                nodes.is_unrelated.store(is_unrelated, Ordering::Relaxed);
                drop(probed_at);
            });
        }
    }

    /// Returns the URLs that claim to lead.
    async fn probe(&self, token: Option<&str>) -> Vec<&str> {
        let standings = join_all((0..self.count()).map(|index| async move {
            let standing = self.standing(index, token).await.unwrap_or(Standing::Silent);
            if standing > Standing::Responds && !*self.has_chosen.borrow() {
                self.select(index);
            }
            standing
        }))
        .await;
        let current = self.current();
        let best = standings.iter().enumerate().max_by_key(|&(index, standing)| (standing, index == current));
        let Some((index, &best)) = best else { return Vec::new() };
        self.select(index);
        for (node, &standing) in self.nodes.iter().zip(&standings) {
            if standing == Standing::Silent && best > Standing::Responds {
                node.replaced.notify_waiters();
            }
        }
        self.urls()
            .zip(standings)
            .filter(|(_, standing)| *standing > Standing::Responds)
            .map(|(url, _)| url)
            .collect()
    }

    /// Several URLs may lead if they belong to one log, or to the shards of one deployment.
    async fn are_unrelated(&self, leaders: &[&str], token: Option<&str>) -> bool {
        let responses = join_all(leaders.iter().map(|url| self.read(url, "/api/v1/shards", token))).await;
        let known: Vec<Identity> = responses.into_iter().filter_map(|response| response.ok()?).collect();
        let logs: HashSet<_> = known.iter().map(|each| &each.id).collect();
        let deployments: HashSet<_> =
            known.iter().map(|each| each.map.as_ref().map_or(&each.id, |map| &map.deployment)).collect();
        logs.len() > 1 && deployments.len() > 1
    }

    fn select(&self, index: usize) {
        if self.current.swap(index, Ordering::Relaxed) != index {
            tracing::info!(url = self.url(index), "using another node");
        }
        self.has_chosen.send_replace(true);
    }

    /// Returns `None` for a response that is not a `T`.
    async fn read<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &str,
        token: Option<&str>,
    ) -> Result<Option<T>, BoxError> {
        let request = self.http.pool(url)?.get(format!("{url}{path}")).timeout(PROBE_TIMEOUT);
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        Ok(serde_json::from_slice(&request.send().await?.bytes().await?).ok())
    }

    async fn standing(&self, index: usize, token: Option<&str>) -> Result<Standing, BoxError> {
        // A leader with a full disk responds with 503, and still serves consumers.
        Ok(match self.read(self.url(index), "/health", token).await? {
            Some(Health { raft: Raft { role, term } }) if role == "leader" => Standing::Leads { term },
            _ => Standing::Responds,
        })
    }
}
