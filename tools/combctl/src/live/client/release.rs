//! Stops a command that meets a daemon of an older release, before it sends that daemon a request.
//!
//! An older daemon ignores the fields and parameters that it does not know, so a request could silently do something else.
//! Before its first API request to a URL, a client therefore reads `/health`, which needs no token and responds in every
//! phase. It has the versions of the node and of its leader. If it lacks one, the client reads `/status`, which the leader
//! serves. Only a reported version counts: an error or a foreign page says nothing about the release.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use hyper::Response;
use serde_json::Value;

use super::{NoResponse, Pool};
use crate::failure::Failure;
use crate::live::{Client, Route};

const OWN: &str = env!("CARGO_PKG_VERSION");

/// What all clients of a command know about the releases of its daemons.
#[derive(Default)]
pub(crate) struct Releases {
    /// The command also works with the previous release, so nothing is checked.
    is_exempt: bool,
    accepted: Mutex<BTreeSet<String>>,
    /// The error about the first older daemon. It fails every later request, so that no other shard is changed either.
    older: OnceLock<String>,
}

impl Releases {
    pub(crate) fn exempt() -> Releases {
        Releases { is_exempt: true, ..Releases::default() }
    }

    /// Fails if the command has met an older daemon.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.older.get().map_or(Ok(()), |text| Err(Failure::OlderDaemon(text.clone())))
    }

    /// Has a URL checked again, because its daemon may be replaced while it is down.
    pub(crate) fn forget(&self, url: &str) {
        self.accepted().remove(url);
    }

    fn accepted(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if a field of a report has an older version. Returns whether it has a version at all.
    fn compare(&self, daemon: &str, report: &Value, field: &str) -> Result<bool, Failure> {
        let version = report[field].as_str().filter(|_| report["engine"] == "comb").unwrap_or_default();
        let Some(release) = major_and_minor(version) else { return Ok(false) };
        if Some(release) < major_and_minor(OWN) {
            self.older.get_or_init(|| {
                format!(
                    "{daemon} runs Comb {version}, which is older than this combctl ({OWN}); upgrade the daemon, or use \
                     combctl {version}. Only `combctl status` and `combctl cluster` work with an older daemon"
                )
            });
        }
        self.check().map(|()| true)
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    numbers.next().flatten().zip(numbers.next().flatten())
}

impl Client {
    /// Checks the release of the daemon at a URL, and of its leader, unless that was done before.
    ///
    /// If it returns a response, the daemon is unavailable. The caller reports that response instead of sending its
    /// request, which could otherwise reach an unchecked daemon that has just started or been elected.
    pub(crate) fn admit(&self, pool: &Pool, url: &str) -> Result<Option<Response<Bytes>>, NoResponse> {
        let (releases, unsent) = (&self.releases, |failure| NoResponse { failure, is_sent: false });
        releases.check().map_err(unsent)?;
        if releases.is_exempt || releases.accepted().contains(url) {
            return Ok(None);
        }
        let get = |path| match self.get_at(pool, url, &Route::root(path)) {
            Ok(response) => {
                Ok((serde_json::from_slice::<Value>(response.body()).unwrap_or_default(), response))
            }
            Err(NoResponse { failure, .. }) => Err(unsent(failure)),
        };
        let (health, _) = get("/health")?;
        let is_known = releases.compare(url, &health, "version").map_err(unsent)?;
        let leader = if is_known { &format!("the leader of the cluster at {url}") } else { url };
        if !releases.compare(leader, &health, "leaderVersion").map_err(unsent)? {
            let (status, response) = get("/status")?;
            if response.status().is_server_error() {
                return Ok(Some(response));
            }
            releases.compare(leader, &status, "version").map_err(unsent)?;
        }
        releases.accepted().insert(url.to_owned());
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_number_without_their_patch_level() {
        assert!(major_and_minor("0.9.7") < major_and_minor("0.10.0"));
        assert!(major_and_minor("0.10.0") < major_and_minor("1.0.0-rc.1"));
        assert_eq!(major_and_minor("0.6.0"), major_and_minor("0.6.3"));
        assert_eq!(["", "6", "v0.6.0"].map(major_and_minor), [None; 3]);
    }
}
