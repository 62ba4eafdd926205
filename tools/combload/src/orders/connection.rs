//! A connection that outlasts restarts of the daemon, and counts rejections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Run;
use crate::LoadError;
use crate::client::Client;

/// Maximum time for a restart, and for a response.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The pause after a rejection or a failed connection attempt.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Connection {
    pub(super) run: Arc<Run>,
    client: Option<Client>,
}

pub(super) fn unexpected(what: &'static str, status: StatusCode, body: &[u8]) -> LoadError {
    let text = String::from_utf8_lossy(body).chars().take(300).collect();
    LoadError::Unexpected { what, status: status.as_u16(), text }
}

pub(super) fn parse<T: DeserializeOwned>(what: &'static str, body: &[u8]) -> Result<T, LoadError> {
    serde_json::from_slice(body).map_err(|_| unexpected(what, StatusCode::OK, body))
}

impl Connection {
    pub(super) fn new(run: &Arc<Run>) -> Connection {
        Connection { run: Arc::clone(run), client: None }
    }

    /// Sends a request once. `None` means that the connection was lost.
    pub(super) async fn exchange(
        &mut self,
        what: &'static str,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Option<(StatusCode, Bytes)>, LoadError> {
        let started = Instant::now();
        let mut client = loop {
            match self.client.take() {
                Some(client) => break client,
                None => match Client::connect(&self.run.address).await {
                    Ok(client) => break client,
                    Err(error) if started.elapsed() > TIMEOUT => return Err(error),
                    Err(_) => tokio::time::sleep(PAUSE).await,
                },
            }
        };
        let response = tokio::time::timeout(TIMEOUT, client.send(method, path, body)).await;
        let response =
            response.map_err(|error| LoadError::Unanswered { what, text: error.to_string() })?.ok();
        match &response {
            None => self.run.book().rejected(what, "connection lost".to_owned()),
            Some((status, _)) if status.is_success() => {}
            Some((status, body)) => {
                let error: Value = serde_json::from_slice(body).unwrap_or_default();
                let code = error.get("code").and_then(Value::as_str).unwrap_or_default();
                self.run.book().rejected(what, format!("{} {code}", status.as_u16()));
            }
        }
        self.client = response.as_ref().map(|_| client);
        Ok(response)
    }

    /// The body of a successful response. `None`, after a pause, means that the request should be repeated.
    pub(super) async fn attempt(
        &mut self,
        what: &'static str,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Option<Bytes>, LoadError> {
        match self.exchange(what, method, path, body).await? {
            Some((status, body)) if status.is_success() => return Ok(Some(body)),
            None | Some((StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE, _)) => {}
            Some((status, body)) => return Err(unexpected(what, status, &body)),
        }
        tokio::time::sleep(PAUSE).await;
        Ok(None)
    }

    /// Repeats a request until it succeeds.
    pub(super) async fn until_accepted(
        &mut self,
        what: &'static str,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Bytes, LoadError> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if let Some(body) = self.attempt(what, method, path, body).await? {
                return Ok(body);
            }
        }
        Err(LoadError::Unanswered { what, text: format!("it was rejected for {} s", TIMEOUT.as_secs()) })
    }
}
