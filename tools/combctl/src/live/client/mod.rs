//! A blocking client for the daemon's API.
//!
//! It uses hyper directly because URL libraries resolve `.` and `..`, which are valid names, into another route.

pub(crate) mod connection;
pub(crate) mod release;
pub(crate) mod revisions;

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Method, Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::Runtime;

use self::connection::{Connection, base_urls};
use self::release::Releases;
use self::revisions::Revisions;
use super::deployment::{self, Patience, Scope};
use super::print::text;
use crate::failure::{Code, Failure, failure};
use crate::output::warn;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// Starts a path segment that has its name in base64url.
const BASE64_PREFIX: &str = "~base64~";

/// Retries of a request that the daemon rejected because it is overloaded.
const RETRIES: u32 = 5;

/// How long each of several URLs may take to report its health.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of the daemon's warnings that one run prints.
const WARNINGS_MAX: usize = 20;

/// The codes of warnings that are not printed. A command checks the name of its group itself, and on shards it also reaches
/// those that lack the group. A group that a command creates is a reader beside the others, or a copy of one.
const EXPECTED_WARNINGS: [&str; 3] = ["group_created", "group_missing", "group_deleted"];

/// A percent-encoded path and query.
#[derive(Clone, Debug)]
pub(crate) struct Route(String);

impl Route {
    /// A path below `/api/v1`.
    pub(crate) fn api(segments: &[&str]) -> Route {
        let encode = |segment: &&str| match *segment {
            // Unencoded, a consumer group with this name would select the route that lists lagging partitions.
            "lagging" => "%6Cagging".to_owned(),
            name if needs_base64(name) => format!("{BASE64_PREFIX}{}", URL_SAFE_NO_PAD.encode(name)),
            _ => utf8_percent_encode(segment, ESCAPED).to_string(),
        };
        Route(format!("/api/v1/{}", segments.iter().map(encode).collect::<Vec<_>>().join("/")))
    }

    pub(super) fn root(path: &'static str) -> Route {
        Route(path.into())
    }

    pub(crate) fn with(&self, key: &str, value: impl Display) -> Route {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        Route(format!("{}{separator}{key}={}", self.0, utf8_percent_encode(&value.to_string(), ESCAPED)))
    }

    pub(crate) fn optional(&self, key: &str, value: &Option<impl Display>) -> Route {
        value.as_ref().map_or_else(|| self.clone(), |value| self.with(key, value))
    }

    pub(super) fn is_api(&self) -> bool {
        self.0.starts_with("/api/v1/")
    }

    /// The decoded path below `/api/v1`.
    pub(super) fn segments(&self) -> Vec<String> {
        self.0.split('?').take(1).flat_map(|path| path.split('/').skip(3)).map(decode_segment).collect()
    }

    pub(super) fn parameter(&self, key: &str) -> Option<String> {
        self.0
            .split(['?', '&'])
            .skip(1)
            .find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
            .map(decode)
    }

    pub(super) fn without(&self, key: &str) -> Route {
        let kept =
            self.0.split(['?', '&']).filter(|pair| pair.split_once('=').is_none_or(|pair| pair.0 != key));
        Route(kept.collect::<Vec<_>>().join("&").replacen('&', "?", 1))
    }
}

/// Whether a proxy might rewrite a percent-encoded name, or the daemon would take it for the other form.
fn needs_base64(name: &str) -> bool {
    matches!(name, "." | "..")
        || name.starts_with(BASE64_PREFIX)
        || name.contains(|it: char| it.is_control() || "/\\%?#;".contains(it))
}

fn decode_segment(segment: &str) -> String {
    let bytes = segment.strip_prefix(BASE64_PREFIX).and_then(|rest| URL_SAFE_NO_PAD.decode(rest).ok());
    bytes.map_or_else(|| decode(segment), |bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Prints the warnings of a response, unless an earlier response had them too.
fn print_warnings(headers: &HeaderMap) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut codes = headers.get_all("comb-warning-code").iter();
    for warning in headers.get_all("comb-warning") {
        if codes.next().is_some_and(|code| EXPECTED_WARNINGS.iter().any(|expected| code == expected)) {
            continue;
        }
        let text = String::from_utf8_lossy(warning.as_bytes());
        let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
        if printed.len() < WARNINGS_MAX && printed.insert(text.to_string()) {
            warn(&format!("the daemon warns: {text}"));
        }
    }
}

pub(super) type Pool = legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// Connections for URLs with the scheme of this one.
pub(super) fn pool(url: &str, connection: &Connection) -> Result<Pool, Failure> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let tls = HttpsConnectorBuilder::new().with_tls_config(connection.tls(url)?).https_or_http();
    Ok(legacy::Client::builder(TokioExecutor::new()).build(tls.enable_http1().wrap_connector(tcp)))
}

pub(crate) struct NoResponse {
    pub(super) failure: Failure,
    /// Whether the request may have arrived.
    pub(super) is_sent: bool,
}

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) url: String,
    pub(super) scope: Scope,
    pub(super) pool: Pool,
    authorization: Option<HeaderValue>,
    pub(super) timeout: Duration,
    pub(super) patience: Patience,
    pub(super) releases: Arc<Releases>,
    pub(super) revisions: Arc<Revisions>,
    runtime: Arc<Runtime>,
}

impl Client {
    /// A client for the daemon at this URL, even if it is a shard. Of several URLs, it takes the first that is ready, or else
    /// the first that responds.
    pub(crate) fn new(url: &str, connection: &Connection) -> Result<Client, Failure> {
        let urls = base_urls(url)?;
        let mut responding = None;
        for url in urls.iter().filter(|_| urls.len() > 1) {
            let client = Client::at(url.clone(), connection)?;
            let probe =
                Client { timeout: client.timeout.min(PROBE_TIMEOUT), authorization: None, ..client.clone() };
            match probe.get_at(&probe.pool, url, &Route::root("/health")) {
                Ok(response) if response.status().is_success() => return Ok(client),
                Ok(_) => responding = responding.or(Some(client)),
                Err(_) => {}
            }
        }
        responding.map_or_else(|| Client::at(urls[0].clone(), connection), Ok)
    }

    fn at(url: String, connection: &Connection) -> Result<Client, Failure> {
        Ok(Client {
            pool: pool(&url, connection)?,
            url,
            scope: Scope::Url,
            authorization: connection.authorization()?,
            timeout: connection.timeout(),
            patience: Patience::Wait,
            releases: Arc::clone(&connection.releases),
            revisions: Arc::default(),
            // The worker thread notices if the daemon closes the connection while a prompt is waiting.
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?
                .into(),
        })
    }

    pub(super) fn has_token(&self) -> bool {
        self.authorization.is_some()
    }

    /// Sends one request to a URL, with `shard` as the header `Comb-Shard`.
    pub(super) fn exchange(
        &self,
        pool: &Pool,
        url: &str,
        shard: Option<&str>,
        (method, route, body): (&Method, &Route, Bytes),
    ) -> Result<Response<Bytes>, NoResponse> {
        if route.is_api()
            && let Some(outage) = self.admit(pool, url)?
        {
            return Ok(outage);
        }
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{url}{}", route.0))
            .header(USER_AGENT, concat!("combctl/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if let Some(shard) = shard {
            request = request.header("comb-shard", shard);
        }
        let revision = self.revisions.header(shard, method).filter(|_| route.is_api());
        if let Some(revision) = &revision {
            request = request.header(revisions::HEADER, revision);
        }
        let request = request
            .body(Full::new(body.clone()))
            .map_err(|error| NoResponse { failure: Failure::Plain(error.to_string()), is_sent: false })?;
        let exchange = async {
            let (head, body) =
                pool.request(request).await.map_err(|error| Client::unreachable(url, &error))?.into_parts();
            print_warnings(&head.headers);
            Ok(Response::from_parts(
                head,
                body.collect().await.map_err(|error| Client::unreachable(url, &error))?.to_bytes(),
            ))
        };
        let timed = self.runtime.block_on(async { tokio::time::timeout(self.timeout, exchange).await });
        let result = timed.unwrap_or_else(|_| {
            let text = format!(
                "no response from {url} within {:?}; check the daemon, or raise --timeout",
                self.timeout
            );
            Err(NoResponse { failure: Failure::Unavailable { code: Code::NoResponse, text }, is_sent: true })
        });
        if let (Some(_), Ok(response)) = (revision, &result) {
            let (request, shard) = ((method.clone(), route.clone(), body), shard.map(str::to_owned));
            self.revisions
                .note(revisions::Read { pool: pool.clone(), url: url.to_owned(), shard, request }, response);
        }
        result.inspect_err(|_| self.releases.forget(url))
    }

    fn unreachable(url: &str, mut error: &(dyn Error + 'static)) -> NoResponse {
        let is_connect = error.downcast_ref().is_some_and(legacy::Error::is_connect);
        let mut was_closed = false;
        // The `source` of an I/O error skips the error that it wraps.
        while let Some(inner) = match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        } {
            error = inner;
            let kind = error.downcast_ref().map(io::Error::kind);
            was_closed |= matches!(kind, Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset));
        }
        let tls = error.downcast_ref::<rustls::Error>();
        let remedy = if matches!(tls, Some(rustls::Error::InvalidCertificate(_))) {
            "set --ca-cert to the CA that issued the daemon's certificate, and use a host name that it lists"
        } else if matches!(tls, Some(rustls::Error::AlertReceived(_))) {
            "check --client-cert and --client-key"
        } else if is_connect && tls.is_none() && !was_closed {
            "check that combd is running and that the URL (--url or COMB_URL) is correct"
        } else if url.starts_with("https:") {
            "use http:// if the daemon has no TLS, or --client-cert if it requires a certificate"
        } else {
            "check that combd is running, and use https:// if it has TLS"
        };
        NoResponse {
            failure: Failure::unavailable(format!("cannot reach {url}: {error}; {remedy}")),
            is_sent: !is_connect,
        }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, route: &Route) -> Result<T, Failure> {
        self.call(&Method::GET, route, Bytes::new(), false)
    }

    /// One GET from one node.
    pub(super) fn get_at(
        &self,
        pool: &Pool,
        url: &str,
        route: &Route,
    ) -> Result<Response<Bytes>, NoResponse> {
        self.exchange(pool, url, None, (&Method::GET, route, Bytes::new()))
    }

    /// A POST that only reads.
    pub(crate) fn query<T: DeserializeOwned>(&self, route: &Route, body: &Value) -> Result<T, Failure> {
        self.call(&Method::POST, route, body.to_string().into(), false)
    }

    /// A request that changes state. It is never resent if its outcome is unknown.
    pub(crate) fn change(&self, method: Method, route: &Route, body: impl Display) -> Result<Value, Failure> {
        self.change_as(method, route, body)
    }

    /// The same, with a typed response.
    pub(super) fn change_as<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &Route,
        body: impl Display,
    ) -> Result<T, Failure> {
        self.call(&method, route, body.to_string().into(), true)
    }

    /// A `change` by POST.
    pub(crate) fn post(&self, route: &Route, body: impl Display) -> Result<Value, Failure> {
        self.change(Method::POST, route, body)
    }

    /// A `change` by DELETE.
    pub(super) fn delete(&self, route: &Route) -> Result<Value, Failure> {
        self.change(Method::DELETE, route, "")
    }

    /// A `change` by PUT.
    pub(super) fn put(&self, route: &Route, body: impl Display) -> Result<Value, Failure> {
        self.change(Method::PUT, route, body)
    }

    /// Has the daemon validate a change without making it.
    pub(super) fn dry_run<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &Route,
        body: &str,
    ) -> Result<T, Failure> {
        self.call(&method, &route.with("dryRun", true), body.to_owned().into(), false)
    }

    pub(super) fn call<T: DeserializeOwned>(
        &self,
        method: &Method,
        route: &Route,
        body: Bytes,
        is_change: bool,
    ) -> Result<T, Failure> {
        loop {
            let map = self.map().filter(|_| route.is_api());
            let result = match &map {
                None => self.call_one(method, route, &body, is_change),
                Some(map) => {
                    deployment::call(self, map, (method, route, &body), is_change).and_then(|json| {
                        serde_json::from_str(&json)
                            .map_err(|error| failure!("unexpected response from the shards: {error}"))
                    })
                }
            };
            // With a newer map, the request may concern other shards.
            let is_misdirected = result.as_ref().is_err_and(|failure| failure.code() == Code::WrongShard);
            let is_outdated = route.is_api() && self.map_version() != map.map(|map| map.version);
            if !is_outdated || (is_change && !is_misdirected) {
                return result;
            }
        }
    }

    /// A request to one daemon or shard, which is not routed.
    pub(super) fn call_one<T: DeserializeOwned>(
        &self,
        method: &Method,
        route: &Route,
        body: &Bytes,
        is_change: bool,
    ) -> Result<T, Failure> {
        let labelled = |failure: Failure| failure.reword(|text| self.label(text));
        let no_response = |failure: Failure| match failure {
            Failure::OlderDaemon(_) => failure,
            _ if is_change => labelled(failure.note("if the request arrived, it may have been applied")),
            _ => labelled(failure),
        };
        let mut retries = 0;
        loop {
            let response = self.send(method, route, body.clone()).map_err(no_response)?;
            if response.headers().contains_key("x-comb-truncated") {
                warn("the daemon lists only the partitions with the largest backlog (limits.list_rows)");
            }
            if response.status().is_success() {
                return serde_json::from_slice(response.body())
                    .map_err(|_| labelled(self.rejection(&response)));
            }
            let error: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            if error["code"] != "overloaded" || retries == RETRIES {
                return Err(labelled(self.rejection(&response)));
            }
            retries += 1;
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    /// Describes an error response, or one that did not come from Comb.
    pub(crate) fn rejection(&self, response: &Response<Bytes>) -> Failure {
        let status = response.status();
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        // The key-value, timer and lock routes put the code in `error` and the text in `detail`.
        let code =
            body["code"].as_str().or(body["detail"].as_str().and(body["error"].as_str())).unwrap_or_default();
        let message = match (
            body["detail"].as_str().or(body["message"].as_str()).unwrap_or(text(&body["error"])),
            code,
        ) {
            ("", _) => {
                format!("unexpected response from {} ({status}); check that this is a Comb daemon", self.url)
            }
            (error, "") => error.to_owned(),
            (error, _) => format!("{error} ({code})"),
        };
        let cause = Code::of(code, text(&body["reason"]));
        let rejected = |text| Failure::Rejected { code: cause, text };
        match (status.as_u16(), code) {
            (401, _) => Failure::Denied(message).note("pass a valid token with --token-file or COMB_TOKEN"),
            (403, _) if code.ends_with("_exceeded") => rejected(message),
            (403, _) if !self.has_token() => Failure::Denied(message),
            (403, _) => Failure::Denied(message).note("use a token that permits this command and queue"),
            (_, "no_such_route") => rejected(message).note(format!("check the URL {}", self.url)),
            (_, "skips_messages") => rejected(message).note("to terminate their operations, add --skip"),
            (_, "precondition_failed") => rejected(message).note("repeat the command"),
            (_, "operations_open") => rejected(message).note("see `combctl operations list`"),
            (404, _) if body["error"].is_string() => Failure::NotFound(message),
            (413, _) => Failure::TooLarge(message),
            (429 | 500.., _) => Failure::Unavailable { code: cause, text: message },
            _ => rejected(message),
        }
    }
}

/// Converts "not found" to `None`.
pub(super) fn found<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(Failure::NotFound(_)) => Ok(None),
        other => other.map(Some),
    }
}
