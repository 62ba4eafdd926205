//! Downloads a JSON Web Key Set, within limits on time and size.

use std::error::Error;
use std::time::Duration;

use serde::Deserialize;

use super::KeyError;
use super::keys::Key;

const BYTES_MAX: usize = 1 << 20;
const KEYS_MAX: usize = 256;

#[derive(Deserialize)]
struct Document {
    keys: Vec<serde_json::Value>,
}

pub(super) struct Endpoint {
    client: reqwest::Client,
    url: String,
}

impl Endpoint {
    pub(super) fn new(url: &str, timeout: Duration) -> Result<Endpoint, KeyError> {
        let mut client = reqwest::Client::builder()
            .timeout(timeout)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("combd/", env!("CARGO_PKG_VERSION")))
            .pool_max_idle_per_host(0);
        if reqwest::Url::parse(url).is_ok_and(|url| url.scheme() == "http") {
            tracing::warn!(
                "auth.jwks_url uses http://, so anyone on the network path can replace the keys; use https://"
            );
            client = client.no_proxy().tls_built_in_root_certs(false);
        }
        Ok(Endpoint { client: client.build().map_err(describe)?, url: url.to_owned() })
    }

    /// The usable keys of the set.
    pub(super) async fn fetch(&self) -> Result<Vec<Key>, KeyError> {
        let mut response = self.client.get(&self.url).send().await.map_err(describe)?;
        if !response.status().is_success() {
            return Err(KeyError::new(format!("the server responded with {}", response.status())));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(describe)? {
            if body.len() + chunk.len() > BYTES_MAX {
                return Err(KeyError::new("the response is larger than 1 MiB"));
            }
            body.extend_from_slice(&chunk);
        }
        let document: Document = serde_json::from_slice(
            body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body),
        )
        .map_err(|_| {
            KeyError::new(
                "the response is not a JSON object with a list of keys; use the provider's jwks_uri",
            )
        })?;
        if document.keys.len() > KEYS_MAX {
            return Err(KeyError::new(format!("the set has more than {KEYS_MAX} keys")));
        }
        let keys: Vec<Key> = document.keys.iter().filter_map(Key::from_jwk).collect();
        tracing::info!(usable = keys.len(), ignored = document.keys.len() - keys.len(), "fetched the JWKS");
        Ok(keys)
    }
}

fn describe(error: reqwest::Error) -> KeyError {
    let error: &dyn Error = &error.without_url();
    let causes = std::iter::successors(Some(error), |&error| error.source());
    KeyError::new(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}
