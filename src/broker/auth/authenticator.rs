//! Turns a bearer token into an identity, and keeps the keys current.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comb_storage::cache::Cache;
use comb_storage::io::Clock;
use comb_storage::problems::{Code, Problem};
use comb_storage::types::WallTime;
use jsonwebtoken::{Algorithm, AlgorithmFamily};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::jwks::Endpoint;
use super::keys::{self, ALGORITHMS, Key};
use super::subjects::Subjects;
use super::{Identity, KeyError, Rejection, claims, files};
use crate::config::security::{AuthSettings, KeySource};
use crate::tasks;

/// Minimum time between JWKS fetches that requests or failures cause.
const REFETCH_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum combined length of the cached tokens.
const VERIFIED_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must understand. None is supported.
    crit: Option<IgnoredAny>,
}

/// The current keys and the tokens that they verified. Replaced as a whole, so a removed key's tokens leave the cache.
#[derive(Default)]
struct KeyRing {
    configured: Vec<Key>,
    /// `None` before the first successful fetch.
    fetched: Option<Vec<Key>>,
    verified: RwLock<Cache<Arc<[u8]>, Arc<Identity>>>,
}

/// Verifies tokens.
#[derive(Default)]
pub struct Authenticator {
    settings: AuthSettings,
    algorithms: Vec<Algorithm>,
    ring: ArcSwap<KeyRing>,
    subjects: Subjects,
    jwks: Option<Endpoint>,
    /// Why the last fetch failed or found no key.
    fetch_error: ArcSwapOption<KeyError>,
    /// When the last fetch for an unknown key ended. Locked during every fetch.
    last_refetch: Mutex<Option<Instant>>,
}

impl Authenticator {
    /// Loads the configured keys. The JWKS is fetched later, because its server may be down.
    pub fn new(settings: AuthSettings) -> Result<Authenticator, KeyError> {
        let algorithms = allowed_algorithms(&settings)?;
        let is_asymmetric = algorithms.iter().any(|algorithm| algorithm.family() != AlgorithmFamily::Hmac);
        if !is_asymmetric && (settings.public_key.is_some() || settings.jwks_url.is_some()) {
            tracing::warn!("the public keys are not used; set auth.algorithm to auto to accept their tokens");
        }
        let url = settings.jwks_url.as_ref().filter(|_| is_asymmetric && settings.public_key.is_none());
        let jwks = url.map(|url| Endpoint::new(url, settings.jwks_timeout)).transpose()?;
        let subjects = Subjects::new(&settings.subjects)?;
        let authenticator =
            Authenticator { subjects, settings, algorithms, jwks, ..Authenticator::default() };
        authenticator.reload()?;
        Ok(authenticator)
    }

    /// Reads the key files again. After an error the previous keys stay in use.
    pub fn reload(&self) -> Result<(), KeyError> {
        let AuthSettings { secret, public_key, .. } = &self.settings;
        let mut keys = load("auth.public_key", public_key.as_ref(), Key::from_pem)?.unwrap_or_default();
        keys.extend(load("auth.secret", secret.as_ref(), Key::from_secret)?);
        if self.jwks.is_none() && !keys.iter().any(|key| self.accepts(key)) {
            return Err(KeyError::new(format!(
                "authentication is on, but there is no key for {:?}; HS algorithms need auth.secret_file or JWT_SECRET, the others auth.public_key_file, JWT_PUBLIC_KEY or auth.jwks_url",
                self.algorithms
            )));
        }
        self.ring.rcu(|old| KeyRing {
            configured: keys.clone(),
            fetched: old.fetched.clone(),
            ..KeyRing::default()
        });
        Ok(())
    }

    /// Identifies the secret or the public keys that are in use, regardless of their order and source.
    pub fn key_digests(&self, of_secret: bool) -> Vec<u8> {
        let ring = self.ring.load();
        let keys = ring.configured.iter().filter(|key| key.supports(Algorithm::HS256) == of_secret);
        let digests: BTreeSet<Vec<u8>> = keys.map(|key| key.digest().as_ref().to_vec()).collect();
        digests.into_iter().flatten().collect()
    }

    pub fn problem(&self) -> Option<Problem> {
        let error = self.fetch_error.load_full()?;
        let has_keys = self.ring.load().fetched.as_ref().is_some_and(|keys| !keys.is_empty());
        let code = if has_keys { Code::TokenKeysStale } else { Code::TokenKeysUnavailable };
        Some(code.because(format!("{}: {error}", code.generic().cause)))
    }

    /// Whether every token is rejected. Until the first fetch has ended, requests wait for it instead.
    pub fn has_no_keys(&self) -> bool {
        self.problem().is_some_and(|problem| problem.code == Code::TokenKeysUnavailable)
            && !self.ring.load().configured.iter().any(|key| self.accepts(key))
    }

    fn accepts(&self, key: &Key) -> bool {
        self.algorithms.iter().any(|algorithm| key.supports(*algorithm))
    }

    /// Whether `auth.skip_paths` exempts a path.
    pub fn skips(&self, path: &str) -> bool {
        let is_prefix = |entry: &str| entry.len() > 1 && entry.ends_with('/');
        self.settings
            .skip_paths
            .iter()
            .any(|entry| entry == path || (is_prefix(entry) && path.starts_with(entry)))
    }

    /// Verifies the value of an `Authorization` header. Waits only if the JWKS lacks the token's key.
    pub async fn authenticate(self: &Arc<Self>, header: &[u8]) -> Result<Arc<Identity>, Rejection> {
        let token = match header.split_at_checked("bearer".len()) {
            Some((scheme, token @ ([] | [b' ' | b'\t', ..]))) if scheme.eq_ignore_ascii_case(b"bearer") => {
                token.trim_ascii()
            }
            _ => header,
        };
        match self.identify(token) {
            Err(Rejection::UnknownKey | Rejection::KeysUnavailable) => {}
            result => return result,
        }
        // A separate task, so that a client cannot cancel the fetch by disconnecting.
        let _ = tasks::spawn(Arc::clone(self).refetch()).await;
        self.identify(token)
    }

    fn identify(&self, token: &[u8]) -> Result<Arc<Identity>, Rejection> {
        let (ring, now) = (self.ring.load(), WallTime(Clock::system().wall_us()));
        if let Some(identity) = ring.verified.read().unwrap_or_else(PoisonError::into_inner).get(token) {
            return claims::check_expiry(&identity, &self.settings, now).map(|()| identity);
        }
        let claims = self.verify(&ring, str::from_utf8(token).map_err(|_| Rejection::Header)?)?;
        let identity = Arc::new(claims::validate(claims, &self.settings, &self.subjects, now)?);
        let mut verified = ring.verified.write().unwrap_or_else(PoisonError::into_inner);
        verified.insert(token.into(), Arc::clone(&identity), token.len(), VERIFIED_BYTES_MAX);
        Ok(identity)
    }

    /// Checks the algorithm and the signature, and only then parses the claims.
    fn verify(&self, ring: &KeyRing, token: &str) -> Result<claims::Claims, Rejection> {
        if token.is_empty() {
            return Err(Rejection::Missing);
        }
        let (message, signature) = token.rsplit_once('.').ok_or(Rejection::Header)?;
        let (header, payload) = message.split_once('.').ok_or(Rejection::Header)?;
        let header =
            decode::<Header>(header).filter(|header| header.crit.is_none()).ok_or(Rejection::Header)?;
        let algorithm = header.alg.parse().ok().filter(|algorithm| self.algorithms.contains(algorithm));
        let algorithm: Algorithm = algorithm.ok_or(Rejection::Algorithm)?;
        let supports = |key: &&Key| key.supports(algorithm);
        let candidates: Vec<&Key> = if self.jwks.is_some() && algorithm.family() != AlgorithmFamily::Hmac {
            let id = header.kid.unwrap_or_default();
            let fetched = ring.fetched.as_ref().ok_or(Rejection::KeysUnavailable)?;
            let mut named = fetched.iter().filter(|key| id.is_empty() || key.has_id(&id)).peekable();
            named.peek().ok_or(Rejection::UnknownKey)?;
            named.filter(supports).take(1).collect()
        } else {
            ring.configured.iter().filter(supports).collect()
        };
        if candidates.is_empty() {
            return Err(Rejection::Algorithm);
        }
        if !candidates.iter().any(|key| key.verifies(message, signature, algorithm)) {
            return Err(Rejection::Signature);
        }
        decode(payload).ok_or(Rejection::Claims("the payload must be a JSON object"))
    }

    /// Fetches the JWKS now and then at every refresh interval. Returns at once if there is none.
    pub async fn refresh_periodically(self: Arc<Self>) {
        while self.jwks.is_some() {
            let interval = self.settings.jwks_refresh;
            let pause = if self.refresh().await { interval } else { interval.min(REFETCH_INTERVAL) };
            tokio::time::sleep(pause).await;
        }
    }

    /// Fetches the JWKS, if there is one. Returns whether that succeeded.
    pub async fn refresh(&self) -> bool {
        let _fetching = self.last_refetch.lock().await;
        self.fetch().await
    }

    async fn refetch(self: Arc<Self>) {
        let Ok(mut last) = self.last_refetch.try_lock() else {
            // Use the result of the fetch in progress.
            return drop(self.last_refetch.lock().await);
        };
        if last.is_none_or(|ended| ended.elapsed() >= REFETCH_INTERVAL) {
            self.fetch().await;
            *last = Some(Instant::now());
        }
    }

    async fn fetch(&self) -> bool {
        let Some(endpoint) = &self.jwks else { return true };
        match endpoint.fetch().await {
            Ok(keys) => {
                self.ring.rcu(|old| KeyRing {
                    configured: old.configured.clone(),
                    fetched: Some(keys.clone()),
                    ..KeyRing::default()
                });
                let error = keys.is_empty().then(|| Arc::new(KeyError::new("the set has no usable key")));
                self.fetch_error.store(error);
                !keys.is_empty()
            }
            Err(error) => {
                tracing::warn!(%error, "cannot fetch auth.jwks_url; any previous keys stay in use");
                self.fetch_error.store(Some(Arc::new(error)));
                false
            }
        }
    }
}

fn allowed_algorithms(settings: &AuthSettings) -> Result<Vec<Algorithm>, KeyError> {
    let name =
        settings.algorithm.as_deref().unwrap_or(if settings.secret.is_some() { "HS256" } else { "auto" });
    if name.trim().eq_ignore_ascii_case("auto") {
        return Ok(ALGORITHMS.to_vec());
    }
    Ok(match keys::algorithm(name).map_err(|error| error.about("auth.algorithm (JWT_ALGORITHM)"))? {
        Algorithm::RS256 => vec![Algorithm::RS256, Algorithm::RS384, Algorithm::RS512],
        other => vec![other],
    })
}

fn load<T>(
    setting: &str,
    source: Option<&KeySource>,
    parse: fn(&str) -> Result<T, KeyError>,
) -> Result<Option<T>, KeyError> {
    let loaded = source.map(|source| match source {
        KeySource::Text(text) => parse(&text.0).map_err(|error| error.about(setting)),
        KeySource::File(path) => {
            files::parse_file(path, parse).map_err(|error| error.about(format_args!("{setting}_file")))
        }
    });
    loaded.transpose()
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}
