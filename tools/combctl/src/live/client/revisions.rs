//! Makes a confirmed change apply only to what its prompt showed.
//!
//! A command reads the revision of its object before it builds the plan. If the user then confirms a prompt, the change
//! carries that revision, and the daemon rejects it if the object has changed. Each shard has its own revision, so
//! the reads are repeated first: a change must not reach one shard and then be rejected by the next.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, Response};

use super::Pool;
use crate::failure::Failure;
use crate::live::{Client, Route};

pub(crate) const HEADER: &str = "comb-revision";

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Reading,
    Checking,
    Confirmed,
}

/// What all clients of a command share.
#[derive(Default)]
pub(crate) struct Revisions(Mutex<State>);

#[derive(Default)]
struct State {
    phase: Phase,
    by_shard: HashMap<String, (HeaderValue, Read)>,
}

/// The request that has returned a revision.
#[derive(Clone)]
pub(crate) struct Read {
    pub(crate) pool: Pool,
    pub(crate) url: String,
    pub(crate) shard: Option<String>,
    pub(crate) request: (Method, Route, Bytes),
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
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        self.lock().phase = Phase::Reading;
        let result = read();
        self.lock().phase = Phase::Idle;
        result
    }

    /// Makes the next change on each shard conditional. It fails if one of several shards would reject it.
    pub(crate) fn confirm(&self, client: &Client) -> Result<(), Failure> {
        let reads: Vec<Read> = self.lock().by_shard.values().map(|(_, read)| read.clone()).collect();
        self.lock().phase = Phase::Checking;
        for Read { pool, url, shard, request: (method, route, body) } in
            reads.iter().filter(|_| reads.len() > 1)
        {
            // Any other failure is left to the change, which can try further URLs.
            let response = client.exchange(pool, url, shard.as_deref(), (method, route, body.clone()));
            if let Some(rejection) = response.ok().filter(|it| it.status() == 412) {
                return Err(client.rejection(&rejection));
            }
        }
        self.lock().phase = Phase::Confirmed;
        Ok(())
    }

    /// The header for a request.
    pub(crate) fn header(&self, shard: Option<&str>, method: &Method) -> Option<HeaderValue> {
        let state = self.lock();
        match state.phase {
            Phase::Idle => None,
            Phase::Reading => Some(HeaderValue::from_static("?")),
            Phase::Confirmed if method == Method::GET => None,
            Phase::Checking | Phase::Confirmed => Some(state.by_shard.get(shard_id(shard))?.0.clone()),
        }
    }

    /// Takes note of the response to a request that had the header.
    pub(crate) fn note(&self, read: Read, response: &Response<Bytes>) {
        let (mut state, shard) = (self.lock(), shard_id(read.shard.as_deref()).to_owned());
        match response.headers().get(HEADER) {
            Some(revision) => drop(state.by_shard.insert(shard, (revision.clone(), read))),
            None if state.phase == Phase::Confirmed && response.status().is_success() => {
                state.by_shard.remove(&shard);
            }
            None => {}
        }
    }
}
