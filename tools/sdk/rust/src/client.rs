//! Connection settings and individual requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::{Certificate, Identity, Method};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::call::with_doubt;
use crate::claim::Claim;
use crate::connections::Settings;
use crate::delays::{MAX_OPERATIONS, withdraw};
use crate::error::{BoxError, Error};
use crate::message::{Push, PushResult};
use crate::producer::{Gathered, Producer, reject_differing};
use crate::resends::{WRITE_PATHS, repeats_when_resent};
use crate::router::Target;
use crate::telemetry::Span;
use crate::transport::{Outgoing, Token, Transport, encode, root_cause, segment};

const RETRY_FOR: Duration = Duration::from_secs(30);

/// Configures a [`Client`].
#[derive(Default)]
#[must_use]
pub struct ClientBuilder {
    urls: Vec<String>,
    token: Option<Token>,
    ca_file: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    retry_for: Option<Duration>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn invalid_pem(path: &Path, cause: impl std::fmt::Display) -> Error {
    Error::Configuration(format!("cannot load {}: {cause}; pass readable PEM files", path.display()))
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|error| invalid_pem(path, error))
}

impl ClientBuilder {
    /// Adds the address of a node. The client prefers the leader, and follows a failover. The default is `COMB_URL`,
    /// or the local daemon.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.urls.push(url.into());
        self
    }

    /// Sets the bearer token. The default is `COMB_TOKEN`, or the current content of `COMB_TOKEN_FILE`.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(Token::Fixed(token.into())), ..self }
    }

    /// Calls `function` for the token of each request, and resends requests that get 401.
    ///
    /// A worker calls it on its own thread, so it must not block.
    pub fn token_with<F>(self, function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, BoxError>> + Send + 'static,
    {
        Self { token: Some(Token::Function(Arc::new(move || Box::pin(function())))), ..self }
    }

    /// Trusts the certificates in a PEM file instead of the system's. The default is `COMB_CA_CERT`.
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { ca_file: Some(path.into()), ..self }
    }

    /// Presents a client certificate. Both files are PEM. The defaults are `COMB_CLIENT_CERT` and `COMB_CLIENT_KEY`.
    pub fn identity(self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        Self { identity: Some((cert_file.into(), key_file.into())), ..self }
    }

    /// Sets how long a request that fails temporarily is resent; 30 seconds by default. A worker has no such limit.
    pub fn retry_for(self, duration: Duration) -> Self {
        Self { retry_for: Some(duration), ..self }
    }

    /// Validates the settings. The first request connects.
    pub fn build(mut self) -> Result<Client, Error> {
        self.token = self.token.or_else(|| variable("COMB_TOKEN").map(Token::Fixed));
        if let Some(path) = variable("COMB_TOKEN_FILE").filter(|_| self.token.is_none()) {
            let read = move || std::fs::read_to_string(&path);
            read().map_err(|error| {
                Error::Configuration(format!(
                    "cannot read COMB_TOKEN_FILE: {error}; name a readable UTF-8 file"
                ))
            })?;
            self = self.token_with(move || std::future::ready(read().map_err(Into::into)));
        }
        if let Some(cert) = variable("COMB_CLIENT_CERT").filter(|_| self.identity.is_none()) {
            self = self.identity(cert.clone(), variable("COMB_CLIENT_KEY").unwrap_or(cert));
        }
        let urls = match self.urls.is_empty() {
            true => variable("COMB_URL").unwrap_or_else(|| "http://127.0.0.1:6632".to_owned()),
            false => self.urls.join(","),
        };
        let (mut roots, mut identity) = (Vec::new(), None);
        if let Some(path) = self.ca_file.or_else(|| variable("COMB_CA_CERT").map(PathBuf::from)) {
            roots = Certificate::from_pem_bundle(&read(&path)?).unwrap_or_default();
            if roots.is_empty() {
                return Err(invalid_pem(&path, "it has no valid certificate"));
            }
        }
        if let Some((cert, key)) = self.identity {
            let parsed = Identity::from_pem(&[read(&cert)?, read(&key)?].join(&b'\n'));
            identity = Some(parsed.map_err(|error| invalid_pem(&cert, root_cause(&error)))?);
        }
        let tls: Settings = Arc::new(move |http| {
            let http = identity.iter().cloned().fold(http, reqwest::ClientBuilder::identity);
            roots
                .iter()
                .fold(http, |http, it| http.tls_built_in_root_certs(false).add_root_certificate(it.clone()))
        });
        Ok(Client::over(Transport::new(tls, &urls, self.token)?, self.retry_for.unwrap_or(RETRY_FOR)))
    }
}

/// A connection pool for one daemon, cluster or sharded deployment. Clones share it.
#[derive(Clone)]
pub struct Client {
    pub(crate) transport: Arc<Transport>,
    producer: Arc<Producer>,
    delayed_producer: Arc<Producer>,
    pub(crate) retry_for: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// A client for one URL, or several separated by commas.
    pub fn new(url: impl Into<String>) -> Result<Client, Error> {
        Client::builder().url(url).build()
    }

    /// A client configured by `COMB_URL` and the other variables that [`ClientBuilder`] lists.
    pub fn from_env() -> Result<Client, Error> {
        Client::builder().build()
    }

    /// Starts with the settings of [`Client::from_env`].
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// A client for HTTP without TLS that takes nothing from the environment.
    pub(crate) fn plain(url: &str) -> Result<Client, Error> {
        Ok(Client::over(Transport::new(Arc::new(|http| http), url, None)?, RETRY_FOR))
    }

    fn over(transport: Transport, retry_for: Duration) -> Client {
        let transport = Arc::new(transport);
        let [producer, delayed_producer] =
            [false, true].map(|delayed| Producer::new(Arc::clone(&transport), retry_for, delayed));
        Client { transport, producer, delayed_producer, retry_for }
    }

    /// The configured URL that is in use. With shards, requests also go to the URLs of the map.
    #[must_use]
    pub fn url(&self) -> &str {
        self.transport.url()
    }

    /// Calls any route. `path` is URL-encoded, `()` sends no body, and the request must be safe to resend.
    /// A push without a transaction id and an unguarded `incr` are not resent if they may have been committed.
    ///
    /// With shards, it goes to the shard of the configured URLs, or to the owner that this shard names.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
    ) -> Result<T, Error> {
        if !path.starts_with('/') {
            return Err(Error::Configuration(format!("the path {path:?} must start with a slash")));
        }
        let is_write = path.split('?').next().is_some_and(|route| WRITE_PATHS.contains(&route));
        let mut request = Outgoing::new(method, path, encode(body)?, None);
        request.is_idempotent =
            !(is_write && serde_json::from_slice(&request.body).is_ok_and(|it| repeats_when_resent(&it)));
        self.transport.send(Target::Any, &request, self.retry_for).await
    }

    /// Stores a message durably.
    ///
    /// Concurrent calls share requests. Those for one partition are stored in the order of their first poll.
    /// A call starts at that poll; keep polling it, or drop it.
    pub async fn push<T: Serialize>(&self, message: Push<T>) -> Result<PushResult, Error> {
        Ok(self.store(&[message]).await?.pop().expect("every message has a result"))
    }

    /// Stores messages with one request per shard. Those for the same partition are stored atomically and in order.
    ///
    /// Delayed messages follow in requests of their own, so after an error a part may be stored. With shards, the
    /// error is [`Error::Partial`] if a part was stored. So it is if only some ids are in use with other data.
    pub async fn push_many<T: Serialize>(&self, messages: &[Push<T>]) -> Result<Vec<PushResult>, Error> {
        if messages.is_empty() { Ok(Vec::new()) } else { self.store(messages).await }
    }

    async fn store<T: Serialize>(&self, items: &[Push<T>]) -> Result<Vec<PushResult>, Error> {
        if items.iter().any(|item| item.transaction_id.is_empty()) {
            return Err(Error::Configuration(
                "a transaction id is empty; omit it to have one generated".to_owned(),
            ));
        }
        if items.iter().any(|item| item.delay.is_some() && item.at.is_some()) {
            return Err(Error::Configuration("delay and at are both set; use only one".to_owned()));
        }
        match with_doubt(items) {
            Some(marked) => Box::pin(self.store_traced(&marked)).await,
            None => self.store_traced(items).await,
        }
    }

    async fn store_traced<T: Serialize>(&self, items: &[Push<T>]) -> Result<Vec<PushResult>, Error> {
        let span = Span::send(items);
        let result = match items.iter().any(Push::is_delayed) {
            true => Box::pin(self.store_with_delays(items, &span)).await,
            false => self.producer.store(items, span.inject(items)).await,
        };
        let result = reject_differing(result);
        span.sent(self.url(), result.as_deref());
        result
    }

    async fn store_with_delays<T: Serialize>(
        &self,
        items: &[Push<T>],
        span: &Span,
    ) -> Result<Vec<PushResult>, Error> {
        let (delayed, immediate): (Vec<_>, Vec<_>) =
            items.iter().enumerate().partition(|(_, item)| item.is_delayed());
        // The immediate messages go first, to keep their position among concurrent calls.
        let parts = immediate.chunks(usize::MAX).map(|part| (&self.producer, part));
        let parts = parts.chain(delayed.chunks(MAX_OPERATIONS).map(|part| (&self.delayed_producer, part)));
        let (mut gathered, mut stores) = (Gathered::new(items.len()), Vec::new());
        for (producer, part) in parts {
            let (indexes, messages): (Vec<_>, Vec<_>) =
                part.iter().map(|(index, item)| (*index, item.borrowed())).unzip();
            stores.push(async move { (indexes, producer.store(&messages, span.inject(&messages)).await) });
        }
        // With shards the parts are independent, so that one that fails delays no others.
        if self.transport.router.has_rules() {
            join_all(stores).await.into_iter().for_each(|(indexes, outcome)| gathered.add(&indexes, outcome));
        } else {
            for store in stores {
                match store.await {
                    (_, Err(error)) if !self.transport.router.has_rules() => return Err(error),
                    (indexes, outcome) => gathered.add(&indexes, outcome),
                }
            }
        }
        gathered.finish()
    }

    /// Cancels a delayed message, in any partition unless one is named. Returns false if none with this id was pending.
    ///
    /// Returns [`Error::Unavailable`] if it is not pending after a request without a response, which may have cancelled it.
    ///
    /// The call is rejected if several partitions or shards have the id. A copy on a shard that is down is not noticed.
    /// A `write-only` token cannot read the shards first, so it cancels on each shard that has the id in one partition.
    pub async fn cancel(
        &self,
        queue: &str,
        transaction_id: &str,
        partition: Option<&str>,
    ) -> Result<bool, Error> {
        withdraw(&self.transport, self.retry_for, queue, transaction_id, partition).await
    }

    /// Takes over the operation with this key after its [handoff](crate::Effect::handoff), for `duration` in whole
    /// seconds. The `code` of a rejection says why the provider must not be called.
    pub async fn claim(&self, key: &str, duration: Duration) -> Result<Claim, Error> {
        Claim::take(self.clone(), key, duration).await
    }

    /// The proof that the operation with this provider key is complete, or what is missing.
    pub async fn statement(&self, key: &str) -> Result<Value, Error> {
        let path = format!("/api/v1/operations/{}/statement", segment(key));
        let request = Outgoing::new(Method::GET, &path, Vec::new(), None);
        Ok(self.transport.ask_operation(&request, self.retry_for).await?.1)
    }
}
