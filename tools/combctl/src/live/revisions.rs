//! Makes a confirmed change apply only to what its prompt showed.
//!
//! A command reads the revision of its object before it builds the plan. If the user then confirms a prompt, the change
//! carries that revision, and the daemon rejects it if the object has changed. Each shard has its own revision.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, Response};

pub(super) const HEADER: &str = "comb-revision";

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Reading,
    Confirmed,
}

/// What all clients of a command share.
#[derive(Default)]
pub(super) struct Revisions(Mutex<State>);

#[derive(Default)]
struct State {
    phase: Phase,
    by_shard: HashMap<String, HeaderValue>,
}

/// The shard's id in a `Comb-Shard` header. It is empty for a daemon without shards.
fn shard_id(header: Option<&str>) -> &str {
    header.and_then(|text| text.split_once('/')).map_or("", |(id, _)| id)
}

impl Revisions {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the revisions of the responses that `read` gets.
    pub(super) fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        self.lock().phase = Phase::Reading;
        let result = read();
        self.lock().phase = Phase::Idle;
        result
    }

    /// Makes the next change on each shard conditional.
    pub(super) fn confirm(&self) {
        self.lock().phase = Phase::Confirmed;
    }

    /// The header for a request.
    pub(super) fn header(&self, shard: Option<&str>, method: &Method) -> Option<HeaderValue> {
        let state = self.lock();
        match state.phase {
            Phase::Reading => Some(HeaderValue::from_static("?")),
            Phase::Confirmed if method != Method::GET => state.by_shard.get(shard_id(shard)).cloned(),
            _ => None,
        }
    }

    /// Takes note of the response to a request that had the header.
    pub(super) fn note(&self, shard: Option<&str>, response: &Response<Bytes>) {
        let mut state = self.lock();
        match response.headers().get(HEADER) {
            Some(revision) => drop(state.by_shard.insert(shard_id(shard).to_owned(), revision.clone())),
            None if state.phase == Phase::Confirmed && response.status().is_success() => {
                state.by_shard.remove(shard_id(shard));
            }
            None => {}
        }
    }
}
