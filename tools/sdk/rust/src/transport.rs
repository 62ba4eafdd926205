//! HTTP requests with tokens, failover and resends.

use std::error::Error as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, Url};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::error::{BoxError, Error};

/// The daemon responds within 25 seconds, even if its storage stalls. A worker's long polls are shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) enum Token {
    Fixed(String),
    Function(Box<dyn Fn() -> BoxFuture<'static, Result<String, BoxError>> + Send + Sync>),
}

pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A name as one segment of a path.
pub(crate) fn segment(name: &str) -> Result<String, Error> {
    if matches!(name, "" | "." | "..") {
        return Err(Error::Configuration(format!("{name:?} cannot be used in a URL; choose another name")));
    }
    Ok(escape(name))
}

fn base_url(text: &str) -> Result<String, Error> {
    let url = Url::parse(text).ok().filter(|url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.password().or(url.query()).or(url.fragment()).is_none()
    });
    let text = "invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a query";
    Ok(url.ok_or_else(|| Error::Configuration(text.to_owned()))?.as_str().trim_end_matches('/').to_owned())
}

pub(crate) fn root_cause(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().unwrap_or(error).to_string()
}

/// The body of an error response.
#[derive(Deserialize)]
pub(crate) struct Rejection {
    #[serde(default)]
    status: u16,
    #[serde(default)]
    code: String,
    error: String,
    detail: Option<String>,
}

impl From<Rejection> for Error {
    fn from(Rejection { status, code, error: mut message, detail }: Rejection) -> Error {
        message.extend(detail.map(|detail| format!(": {detail}")));
        if status == 401 {
            message.push_str("; give the client a valid token, or set COMB_TOKEN");
        }
        Error::Rejected { status, code, message }
    }
}

pub(crate) struct Transport {
    http: reqwest::Client,
    urls: Vec<String>,
    current: AtomicUsize,
    token: Option<Token>,
    next_warning: Mutex<Instant>,
}

impl Transport {
    pub(crate) fn new(
        http: reqwest::ClientBuilder,
        urls: &str,
        token: Option<Token>,
    ) -> Result<Transport, Error> {
        let http = http.no_proxy().http1_only().redirect(reqwest::redirect::Policy::none());
        let http = http.connect_timeout(CONNECT_TIMEOUT).timeout(RESPONSE_TIMEOUT).build();
        Ok(Transport {
            http: http.map_err(|error| {
                Error::Configuration(format!("cannot set up TLS: {}", root_cause(&error)))
            })?,
            urls: urls.split(',').map(base_url).collect::<Result<_, _>>()?,
            current: AtomicUsize::new(0),
            token,
            next_warning: Mutex::new(Instant::now()),
        })
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Sends a request, and resends it for `retry_for`. Each URL is tried at least once. A null body is omitted.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
        retry_for: Duration,
    ) -> Result<T, Error> {
        let body = serde_json::to_vec(&body).map_err(Error::Serialize)?;
        let body = if body == b"null" { Vec::new() } else { body };
        let (start, count, mut failures) = (Instant::now(), self.urls.len(), 0);
        loop {
            let index = self.current.load(Ordering::Relaxed);
            let base = self.urls.get(index).map_or("", String::as_str);
            let error = match self.send(method.clone(), base, path, body.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            failures += 1;
            let may_refresh = error.status() == Some(401) && matches!(self.token, Some(Token::Function(_)));
            if !(error.is_transient() || may_refresh) || (failures >= count && start.elapsed() >= retry_for) {
                return Err(error);
            }
            self.warn(&error);
            // A concurrent request may have moved on already.
            let _ = self.current.compare_exchange(
                index,
                (index + 1) % count,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            if failures % count == 0 {
                let max_ms = 30 << (failures / count).min(6);
                tokio::time::sleep(Duration::from_millis(fastrand::u64(max_ms / 2..max_ms))).await;
            }
        }
    }

    fn warn(&self, error: &Error) {
        let mut next = self.next_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if Instant::now() >= *next {
            *next = Instant::now() + WARNING_INTERVAL;
            tracing::warn!("{error}; retrying");
        }
    }

    async fn token(&self) -> Result<Option<String>, Error> {
        let token = match &self.token {
            None => return Ok(None),
            Some(Token::Fixed(token)) => token.clone(),
            Some(Token::Function(function)) => function()
                .await
                .map_err(|error| Error::Unavailable(format!("the token function failed: {error}")))?,
        };
        let token = token.trim_start_matches('\u{feff}').trim();
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let text = "the token contains invalid characters; use the output of `combctl token`";
            return Err(Error::Configuration(text.to_owned()));
        }
        Ok(Some(token.to_owned()))
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        base: &str,
        path: &str,
        body: Vec<u8>,
    ) -> Result<T, Error> {
        let mut request =
            self.http.request(method, format!("{base}{path}")).header(CONTENT_TYPE, "application/json");
        if let Some(token) = self.token().await? {
            request = request.bearer_auth(token);
        }
        let failed = |error| match root_cause(&error) {
            cause if self.urls.len() == 1 && cause.contains("invalid peer certificate") => {
                Error::Configuration(format!(
                    "cannot verify the certificate of {base}: {cause}; check the host name, and set ca_file or COMB_CA_CERT"
                ))
            }
            cause => Error::Unavailable(format!("no response from {base}: {cause}")),
        };
        let response = request.body(body).send().await.map_err(failed)?;
        let status = response.status().as_u16();
        let body = response.bytes().await.map_err(failed)?;
        let parsed = match status {
            204 => serde_json::from_str("null").map(Ok),
            ..300 => serde_json::from_slice(&body).map(Ok),
            _ => serde_json::from_slice(&body).map(|rejection| Err(Rejection { status, ..rejection }.into())),
        };
        parsed.unwrap_or_else(|error| {
            let message = format!("unexpected response ({error}); check that the URL leads to Comb");
            Err(Error::Rejected { status, code: "error".to_owned(), message })
        })
    }
}
