//! The latest `Comb-Position` of each shard. Sending it back lets a daemon notice that it has lost commits.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use reqwest::header::HeaderValue;
use reqwest::{RequestBuilder, Response, StatusCode};

const HEADER: &str = "comb-position";

#[derive(Default)]
pub(crate) struct Positions {
    is_enabled: AtomicBool,
    latest: Mutex<HashMap<u8, HeaderValue>>,
}

impl Positions {
    /// Called by a worker that has an effect.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    fn latest(&self) -> MutexGuard<'_, HashMap<u8, HeaderValue>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add_to(&self, request: RequestBuilder, shard: u8, path: &str) -> RequestBuilder {
        if !self.is_enabled.load(Ordering::Relaxed) || matches!(path, "/health" | "/api/v1/shards") {
            return request;
        }
        request.header(HEADER, self.latest().get(&shard).cloned().unwrap_or(HeaderValue::from_static("none")))
    }

    /// Ignores a 421, which may come from another shard.
    pub(crate) fn update(&self, shard: u8, response: &Response) {
        if response.status() != StatusCode::MISDIRECTED_REQUEST
            && let Some(value) = response.headers().get(HEADER)
            && value.to_str().is_ok_and(|text| (1..100).contains(&text.len()))
            // A clone would keep the connection's read buffer alive.
            && let Ok(value) = HeaderValue::from_bytes(value.as_bytes())
        {
            self.latest().insert(shard, value);
        }
    }
}
