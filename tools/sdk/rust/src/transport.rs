//! HTTP requests with tokens, routing, failover and resends.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Url};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::connections::{CONNECT_TIMEOUT, Connections, RESPONSE_TIMEOUT, Settings};
use crate::error::{BoxError, Error};
use crate::positions::Positions;
use crate::router::{Link, Router, Target};
use crate::versions::{Checks, Health};

const WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// Marks a path segment that is not percent-encoded.
const BASE64_PREFIX: &str = "~base64~";
const MAX_WARNINGS: usize = 256;
/// The start and the end of a path, and a field that each of its successful responses has.
const EXPECTED_FIELDS: [(&str, &str, &str); 6] = [
    ("/api/v1/ack-and-pop/", "", "acks"),
    ("/api/v1/operations/batch", "", "results"),
    ("/api/v1/operations?", "", "operations"),
    ("/api/v1/lease/", "/extend", "success"),
    ("/api/v1/lease/", "/permit", "granted"),
    ("/api/v1/transaction", "", "success"),
];
/// Routes that never report a missing resource.
const ALWAYS_FOUND: [&str; 6] = ["ack", "push", "lease/", "operations/batch", "operations?", "transaction"];
/// Routes with errors that have only `success` and `error` in common.
const ERRORS_WITHOUT_CODE: [&str; 4] = ["dlq", "messages", "consumer-groups", "/streams/"];
/// A proxy that responds with one of these rejects the request's size, which a resend cannot change.
const TOO_LARGE: [u16; 3] = [413, 414, 431];

#[derive(Clone)]
pub(crate) enum Token {
    Fixed(String),
    Function(Arc<dyn Fn() -> BoxFuture<'static, Result<String, BoxError>> + Send + Sync>),
}

pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A null body is omitted.
pub(crate) fn encode(body: impl Serialize) -> Result<Vec<u8>, Error> {
    let body = serde_json::to_vec(&body).map_err(Error::Serialize)?;
    Ok(if body == b"null" { Vec::new() } else { body })
}

/// A name as one segment of a path. Proxies decode or normalize some names, so those are sent in Base64.
pub(crate) fn segment(name: &str) -> String {
    let is_fragile = matches!(name, "." | "..")
        || name.starts_with(BASE64_PREFIX)
        || name.contains(|each: char| each.is_control() || "/\\%?#;".contains(each));
    if is_fragile { format!("{BASE64_PREFIX}{}", URL_SAFE_NO_PAD.encode(name)) } else { escape(name) }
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

pub(crate) fn unexpected(status: u16, error: &serde_json::Error) -> Error {
    let remedy = match status {
        _ if TOO_LARGE.contains(&status) => {
            "a proxy limits the size of requests, so raise its limit or send less"
        }
        502..=504 => "a proxy got no response, so check the daemon and the proxy's timeout",
        _ => "check that the URL leads to Comb",
    };
    Error::rejected(status, "error", format!("unexpected response ({error}); {remedy}"))
}

/// Tells the daemon's responses from those of a proxy or of another service.
fn is_from_comb(path: &str, status: u16, body: &[u8]) -> bool {
    let Ok(document) = serde_json::from_slice::<Value>(body) else { return false };
    let has = |name: &str| document.get(name).is_some();
    let (route, code) = (path.trim_start_matches("/api/v1/"), document.get("code").and_then(Value::as_str));
    let is_under = |starts: &[&str]| starts.iter().any(|start| route.starts_with(start));
    match status {
        300.. if !has("error") => false,
        404 if is_under(&ALWAYS_FOUND) => code == Some("no_such_route"),
        300.. => match code {
            Some(code) => code.starts_with(char::is_lowercase) && !code.contains(char::is_uppercase),
            None if is_under(&ERRORS_WITHOUT_CODE) => has("success"),
            None => status != 404 && (has("messages") || (has("reason") && has("detail"))),
        },
        _ if path == "/api/v1/push" => status == 201,
        _ if path == "/api/v1/timers" => has("results"),
        _ => EXPECTED_FIELDS
            .iter()
            .all(|(start, end, name)| !(path.starts_with(start) && path.ends_with(end)) || has(name)),
    }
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
    reason: Option<String>,
    #[serde(default)]
    oversized: bool,
}

impl From<Rejection> for Error {
    fn from(Rejection { status, code, error, detail, reason, oversized }: Rejection) -> Error {
        let (code, mut message) = match detail {
            // The format of the routes for keys, timers and locks.
            Some(detail) if code.is_empty() => (error, detail),
            Some(detail) if status == 403 => (code, format!("{error}: {detail}")),
            _ => (code, error),
        };
        let oversized = oversized && matches!(code.as_str(), "backlog_full" | "quota_exceeded");
        if status == 401 {
            message.push_str("; give the client a valid token, or set COMB_TOKEN");
        }
        Error::Rejected { status, reason: reason.unwrap_or_else(|| code.clone()), code, message, oversized }
    }
}

/// The error in a response that is not a success.
fn rejection(status: u16, body: &[u8]) -> Error {
    match serde_json::from_slice(body) {
        Ok(rejection) => Rejection { status, ..rejection }.into(),
        Err(error) => unexpected(status, &error),
    }
}

pub(crate) async fn back_off(round: usize) {
    let max_ms = 30 << round.min(6);
    tokio::time::sleep(Duration::from_millis(fastrand::u64(max_ms / 2..max_ms))).await;
}

/// A request, for all its resends.
pub(crate) struct Outgoing<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) body: Vec<u8>,
    /// Set if the caller has obtained the token.
    pub(crate) token: Option<&'a str>,
    /// Set at a failure after which the request may have been committed.
    pub(crate) is_in_doubt: AtomicBool,
    pub(crate) is_idempotent: bool,
    /// The time for the first try, and the maximum to which it grows for later ones.
    pub(crate) deadlines: (Duration, Duration),
}

impl<'a> Outgoing<'a> {
    pub(crate) fn new(method: Method, path: &'a str, body: Vec<u8>, token: Option<&'a str>) -> Outgoing<'a> {
        let (is_in_doubt, deadlines) = (AtomicBool::new(false), (RESPONSE_TIMEOUT, RESPONSE_TIMEOUT));
        Outgoing { method, path, body, token, is_in_doubt, is_idempotent: true, deadlines }
    }
}

pub(crate) struct Transport {
    http: Arc<Connections>,
    pub(crate) router: Arc<Router>,
    pub(crate) positions: Arc<Positions>,
    token: Option<Token>,
    next_warning: Mutex<Instant>,
    warned: Arc<Mutex<BTreeSet<String>>>,
    has_reached_comb: AtomicBool,
    versions: Checks,
}

impl Transport {
    pub(crate) fn new(tls: Settings, urls: &str, token: Option<Token>) -> Result<Transport, Error> {
        let http = Connections::new(tls);
        http.pool(urls)?; // validates the TLS settings
        let router = Router::new(http.clone(), urls.split(',').map(base_url).collect::<Result<_, _>>()?);
        Ok(Transport {
            http,
            router,
            positions: Arc::default(),
            token,
            next_warning: Mutex::new(Instant::now()),
            warned: Arc::default(),
            has_reached_comb: AtomicBool::new(false),
            versions: Checks::default(),
        })
    }

    pub(crate) fn url(&self) -> &str {
        self.router.configured.url(self.router.configured.current())
    }

    /// A transport for another runtime. It shares no connection or task with this one, whose runtime may be blocked.
    pub(crate) fn fork(&self) -> Result<Transport, Error> {
        let urls = Vec::from_iter(self.router.configured.urls()).join(",");
        Ok(Transport {
            positions: Arc::clone(&self.positions),
            warned: Arc::clone(&self.warned),
            has_reached_comb: self.has_reached_comb.load(Ordering::Relaxed).into(),
            ..Transport::new(Arc::clone(&self.http.settings), &urls, self.token.clone())?
        })
    }

    /// Sends a request, and resends it for `retry_for`. If nodes fail, it is sent at least as many times as there are
    /// nodes.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        method: Method,
        path: &str,
        body: impl Serialize,
        retry_for: Duration,
    ) -> Result<T, Error> {
        self.send(target, &Outgoing::new(method, path, encode(body)?, None), retry_for).await
    }

    /// `request` with an encoded body. A new map, a named owner and a created queue cause a resend at once.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        request: &Outgoing<'_>,
        retry_for: Duration,
    ) -> Result<T, Error> {
        let (start, mut failures, mut owner, mut has_created) = (Instant::now(), 0, None, false);
        loop {
            let (routes, mut named) = (self.router.routes(), None);
            let shard = owner.or_else(|| routes.shard(target)).ok_or_else(Error::rerouted)?;
            let link = routes.link(shard)?;
            let (count, (first, max)) = (link.nodes.count(), request.deadlines);
            let deadline = max.min(first.saturating_mul(1 + (failures / count) as u32));
            let mut error = match self.send_once(shard, link, request, deadline, &mut named).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if error.status() == Some(421) && self.router.routes().map.version > routes.map.version {
                owner = None;
                continue;
            } else if let (Target::Any, Some(named)) = (target, named) {
                // If the owner names another one, the request has names of several shards.
                match owner.replace(named) {
                    Some(_) => return Err(error),
                    None => continue,
                }
            } else if error.lacks_queue() && !std::mem::take(&mut has_created) {
                let created = self.create_queues(target, shard, request).await;
                has_created = created.is_ok();
                let Err(cause) = created else { continue };
                error = error.or_cause(cause);
            }
            if routes.map.version > 0
                && error.is_node_failure()
                && let Error::Unavailable(text) | Error::Rejected { message: text, .. } = &mut error
            {
                *text = format!("shard {shard} is unavailable: {text}");
            }
            // The same node is asked again only after a pause.
            failures += if error.is_node_failure() { 1 } else { count - failures % count };
            let may_repeat = !request.is_idempotent && request.is_in_doubt.load(Ordering::Relaxed);
            if may_repeat || !self.may_resend(&error) || (failures >= count && start.elapsed() >= retry_for) {
                return Err(error);
            }
            self.warn(&error);
            if failures % count == 0 {
                back_off(failures / count).await;
            }
        }
    }

    /// The time that it can take to try every node once.
    pub(crate) fn round_timeout(&self, shard: u8) -> Duration {
        let count = self.router.routes().link(shard).map_or(1, |link| link.nodes.count());
        (CONNECT_TIMEOUT + RESPONSE_TIMEOUT) * count as u32
    }

    pub(crate) fn may_resend(&self, error: &Error) -> bool {
        error.is_transient()
            || (error.status() == Some(401) && matches!(self.token, Some(Token::Function(_))))
    }

    pub(crate) fn warn(&self, error: &Error) {
        let mut next = self.next_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if Instant::now() >= *next {
            *next = Instant::now() + WARNING_INTERVAL;
            tracing::warn!("{error}; retrying");
        }
    }

    /// Logs each distinct text once, up to a limit.
    pub(crate) fn warn_once(&self, text: &str) {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.len() < MAX_WARNINGS && warned.insert(text.to_owned()) {
            let last = if warned.len() == MAX_WARNINGS { "; further warnings are not logged" } else { "" };
            drop(warned);
            tracing::warn!("{}{last}", text.replace(char::is_control, " "));
        }
    }

    pub(crate) async fn token(&self) -> Result<Option<String>, Error> {
        let token = match &self.token {
            None => return Ok(None),
            Some(Token::Fixed(token)) => token.clone(),
            Some(Token::Function(function)) => timeout(RESPONSE_TIMEOUT, function())
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .map_err(|error| Error::Unavailable(format!("the token function failed: {error}")))?,
        };
        let token = token.trim_start_matches('\u{feff}').trim();
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let text = "the token contains invalid characters; use the output of `combctl token`";
            return Err(Error::Configuration(text.to_owned()));
        }
        Ok(Some(token.to_owned()))
    }

    /// Sets `owner` if the response names one.
    async fn send_once<T: DeserializeOwned>(
        &self,
        shard: u8,
        Link { header, nodes }: &Link,
        Outgoing { method, path, body, token, is_in_doubt, .. }: &Outgoing<'_>,
        deadline: Duration,
        owner: &mut Option<u8>,
    ) -> Result<T, Error> {
        let current = if token.is_none() { self.token().await? } else { None };
        let token = token.or(current.as_deref());
        let node = nodes.choose(token).await?;
        let (base, pool) = (nodes.url(node), self.http.pool(nodes.url(node))?);
        let request = pool.request(method.clone(), format!("{base}{path}"));
        let mut request = request.header(CONTENT_TYPE, "application/json").header("comb-shard", header);
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let request = self.positions.add_to(request, shard, path).body(body.clone());
        let failed = |error: reqwest::Error| match root_cause(&error) {
            cause if nodes.count() == 1 && cause.contains("invalid peer certificate") => {
                Error::Configuration(format!(
                    "cannot verify the certificate of {base}: {cause}; check the host name, and set ca_file or COMB_CA_CERT"
                ))
            }
            cause => {
                if !error.is_connect() {
                    self.http.discard(&pool);
                }
                let is_refused = ["received corrupt message", "received fatal alert"]
                    .iter()
                    .any(|text| cause.contains(text));
                let remedy =
                    if is_refused { "; check the URL's scheme and the client certificate" } else { "" };
                Error::Unavailable(format!("no response from {base}: {cause}{remedy}"))
            }
        };
        let exchange = self.exchange(shard, base, &failed, path, request, (token, owner));
        let mut error = tokio::select! {
            biased;
            result = exchange => match result {
                Ok(response) => {
                    self.router.set_failing(shard, false);
                    return Ok(response);
                }
                Err(error) => error,
            },
            () = tokio::time::sleep(deadline) => {
                self.http.discard(&pool);
                Error::Unavailable(format!("no response from {base}: timed out"))
            }
            () = nodes.replaced(node, token) => {
                Error::Unavailable(format!("no response from {base}, and another node leads"))
            }
        };
        is_in_doubt.fetch_or(error.may_be_committed(), Ordering::Relaxed);
        if let Some(status @ (401 | 403)) = error.status()
            && Box::pin(self.router.is_misconfigured(base, status, token)).await
        {
            let remedy = "not all shards reject this token, so compare their auth settings";
            error = Error::Unavailable(format!("{base} responds with: {error}; {remedy}"));
        }
        self.router.set_failing(shard, error.is_node_failure() && error.status() != Some(421));
        if error.is_node_failure() {
            nodes.failed(node, token);
            self.versions.forget(base);
            self.router.refresh(token);
        }
        Err(error)
    }

    async fn check_version(
        &self,
        base: &str,
        failed: &(impl Fn(reqwest::Error) -> Error + Sync),
        token: Option<&str>,
    ) -> Result<(), Error> {
        let request = token
            .into_iter()
            .fold(self.http.pool(base)?.get(format!("{base}/health")), RequestBuilder::bearer_auth);
        let response = request.send().await.map_err(failed)?;
        let (status, body) = (response.status().as_u16(), response.bytes().await.map_err(failed)?);
        match (Health::parse(&body), rejection(status, &body)) {
            (None, error) if error.is_transient() => Err(error),
            (health, _) => self.versions.record(base, health),
        }
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        shard: u8,
        base: &str,
        failed: &(impl Fn(reqwest::Error) -> Error + Sync),
        path: &str,
        request: RequestBuilder,
        (token, owner): (Option<&str>, &mut Option<u8>),
    ) -> Result<T, Error> {
        if path != "/api/v1/shards" && self.versions.is_due(base) {
            Box::pin(self.check_version(base, failed, token)).await?;
        }
        let start_by = self.versions.start_by(base).filter(|_| path != "/api/v1/shards");
        let request =
            start_by.into_iter().fold(request, |request, time| request.header("comb-start-by", time));
        let response = request.send().await.map_err(failed)?;
        self.positions.update(shard, &response);
        for warning in response.headers().get_all("comb-warning") {
            self.warn_once(&format!("the daemon warns: {}", String::from_utf8_lossy(warning.as_bytes())));
        }
        let status = response.status().as_u16();
        let body = response.bytes().await.map_err(failed)?;
        let body: &[u8] = if status == 204 { b"null" } else { &body };
        if status == 421 {
            *owner = self.router.learn(body, token).await;
        }
        let result = match status {
            // Validating UTF-8 once is cheaper than validating each string.
            ..300 => str::from_utf8(body)
                .map_or_else(|_| serde_json::from_slice(body), serde_json::from_str)
                .map_err(|error| unexpected(status, &error)),
            _ => Err(rejection(status, body)),
        };
        if result.is_ok() || is_from_comb(path, status, body) {
            self.has_reached_comb.store(true, Ordering::Relaxed);
            return result;
        }
        self.versions.forget(base);
        if self.has_reached_comb.load(Ordering::Relaxed)
            && !(result.as_ref().is_err_and(Error::is_transient) || TOO_LARGE.contains(&status))
        {
            let start = String::from_utf8_lossy(body.get(..100).unwrap_or(body));
            return Err(Error::Unavailable(format!(
                "the response from {base} is not Comb's: HTTP {status} {start:?}"
            )));
        }
        result
    }
}
