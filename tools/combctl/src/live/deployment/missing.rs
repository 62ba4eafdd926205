//! Keeps a shard that hangs or is down from holding up a command that concerns several shards.
//!
//! When a client learns the map, it sends a liveness probe to every URL. A URL is silent for as long as its probe has no
//! result. The daemon responds to that probe whatever its storage is doing, so a shard that is only busy is not silent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use super::{Known, complete, lock};
use crate::failure::Failure;
use crate::live::{Client, Route};

/// How long a command waits for the probes.
const PROBE_WAIT: Duration = Duration::from_millis(1500);

/// What a client does about a shard that is missing.
#[derive(Clone)]
pub(in crate::live) enum Patience {
    /// It waits until the request times out.
    Wait,
    /// It fails at once if the shard is silent, unless the user has set a timeout.
    Fail,
    /// The same, but a read returns what the other shards have. The failures are collected here.
    Skip(Arc<Mutex<BTreeMap<u8, String>>>),
}

/// Probes in progress. They continue in the background, so that a long command notices when a shard is back.
pub(super) struct Probes {
    /// Nothing is sent. It disconnects when the last probe has ended.
    ended: mpsc::Receiver<()>,
    deadline: Instant,
}

impl Probes {
    pub(super) fn wait(self) {
        let _ = self.ended.recv_timeout(self.deadline.saturating_duration_since(Instant::now()));
    }
}

impl Client {
    pub(super) fn probe<'a>(
        &self,
        known: &Arc<Mutex<Known>>,
        urls: impl Iterator<Item = &'a String>,
    ) -> Probes {
        let ((running, ended), mut client) = (mpsc::channel(), self.alone());
        client.timeout = Duration::from_secs(86_400);
        for url in urls {
            let Ok(pool) = self.pool_for(known, url) else { continue };
            let (url, client, known, running) =
                (url.clone(), client.clone(), Arc::clone(known), running.clone());
            lock(&known).silent.insert(url.clone());
            std::thread::spawn(move || {
                let _ = client.get_at(&pool, &url, &Route::root("/health/live"));
                lock(&known).silent.remove(&url);
                drop(running);
            });
        }
        Probes { ended, deadline: Instant::now() + PROBE_WAIT }
    }

    /// The URLs at which to try a shard, in order.
    pub(super) fn responsive_urls(&self, known: &Known, shard: usize) -> Result<Vec<String>, Failure> {
        // The probes are not awaited after an older daemon was found.
        self.releases.check()?;
        let urls = known.urls.get(shard).cloned().unwrap_or_default();
        let (silent, mut others): (Vec<_>, Vec<_>) =
            urls.into_iter().partition(|url| known.silent.contains(url));
        if matches!(self.patience, Patience::Wait) || known.connection.has_timeout() {
            others.extend(silent);
        } else if let (true, Some(url)) = (others.is_empty(), silent.first()) {
            return Err(Failure::unavailable(format!(
                "no response from {url} within {PROBE_WAIT:?}; check the daemon, or set --timeout to wait for it"
            )));
        }
        Ok(others)
    }

    /// Whether a shard other than this one accepts the token.
    pub(super) fn is_accepted_elsewhere(&self, known: &Mutex<Known>, shard: usize) -> bool {
        let mut urls = lock(known).urls.clone();
        urls.get_mut(shard).map(std::mem::take);
        let mut client = self.alone();
        client.timeout = PROBE_WAIT;
        urls.iter().flatten().any(|url| {
            let pool = self.pool_for(known, url).ok();
            let response = pool.and_then(|pool| client.get_at(&pool, url, &Route::api(&["shards"])).ok());
            response.is_some_and(|response| response.status().is_success())
        })
    }

    /// The client for a request to these shards.
    pub(super) fn among(&self, shards: &[u8]) -> Client {
        let mut client = self.clone();
        if shards.len() > 1 && matches!(client.patience, Patience::Wait) {
            client.patience = Patience::Fail;
        }
        client
    }

    /// A client whose reads leave out the shards that are missing, unless all are. `skipped` then names them.
    pub(in crate::live) fn skipping(&self) -> Client {
        let mut client = self.clone();
        client.patience = Patience::Skip(Arc::default());
        client
    }

    /// Why shards were left out, if any were.
    pub(in crate::live) fn skipped(&self) -> Option<Failure> {
        let Patience::Skip(skipped) = &self.patience else { return None };
        let causes = Vec::from_iter(skipped.lock().unwrap_or_else(PoisonError::into_inner).values().cloned());
        (!causes.is_empty()).then(|| Failure::unavailable(causes.join("; ")))
    }

    /// Like `complete`, for the results of a read.
    pub(super) fn gather<T>(
        &self,
        mut results: Vec<(u8, Result<T, Failure>)>,
    ) -> Result<Vec<(u8, T)>, Failure> {
        if let (Patience::Skip(skipped), true) =
            (&self.patience, results.iter().any(|(_, result)| result.is_ok()))
        {
            let mut skipped = skipped.lock().unwrap_or_else(PoisonError::into_inner);
            results.retain(|(shard, result)| {
                let Err(Failure::Unavailable { text: cause, .. }) = result else { return true };
                skipped.insert(*shard, cause.clone());
                false
            });
        }
        complete(results)
    }
}
