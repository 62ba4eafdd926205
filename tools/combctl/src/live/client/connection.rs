//! The daemon's address and the credentials for it, from flags and the environment.
//!
//! The environment is read only when a command connects, so that it cannot affect offline commands.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper_rustls::ConfigBuilderExt as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::release::Releases;
use crate::arguments;
use crate::failure::{Failure, bail, failure};
use crate::live::input;
use crate::output::warn;

const DEFAULT_URL: &str = "http://127.0.0.1:6632";

// No `Debug`, because it holds the token.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Connection to a daemon")]
pub(crate) struct Connection {
    /// URL of the daemon, or those of one cluster separated by commas [env: COMB_URL] [default: 127.0.0.1:6632]
    #[arg(long, global = true)]
    pub(crate) url: Option<String>,
    /// Address only this shard of a sharded deployment.
    #[arg(long = "shard", global = true, value_name = "N")]
    pub(crate) only_shard: Option<u8>,
    /// Bearer token; visible in the process list [env: COMB_TOKEN]
    #[arg(long = "token", global = true, value_name = "TOKEN")]
    bearer_token: Option<String>,
    /// File that contains the bearer token [env: COMB_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE", value_parser = arguments::path())]
    token_file: Option<PathBuf>,
    /// PEM certificates to trust instead of the system's [env: COMB_CA_CERT]
    #[arg(long, alias = "ca", global = true, value_name = "FILE", value_parser = arguments::path())]
    ca_cert: Option<PathBuf>,
    /// PEM client certificate chain [env: COMB_CLIENT_CERT]
    #[arg(long, global = true, value_name = "FILE", value_parser = arguments::path())]
    client_cert: Option<PathBuf>,
    /// PEM private key, if it is in a separate file [env: COMB_CLIENT_KEY]
    #[arg(long, global = true, value_name = "FILE", value_parser = arguments::path())]
    client_key: Option<PathBuf>,
    /// Timeout for each request [default: 60s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = input::duration)]
    timeout: Option<Duration>,
    /// Ignores the credentials in the environment.
    #[arg(skip)]
    is_anonymous: bool,
    #[arg(skip)]
    pub(crate) releases: Arc<Releases>,
}

/// An environment variable; an empty one counts as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    env::var_os(name).map(|value| value.to_string_lossy().trim().to_owned()).filter(|value| !value.is_empty())
}

fn file(flag: Option<&PathBuf>, name: &str) -> Result<Option<PathBuf>, Failure> {
    let path = flag.cloned().map(Ok).or_else(|| variable(name).map(comb_broker::config::parse::path));
    path.transpose().map_err(|error| failure!("{name}: {error}"))
}

/// Validates a URL, and returns it with a scheme and without a trailing slash.
pub(crate) fn base_url(text: &str) -> Result<String, Failure> {
    if text.contains(['@', '?', '#']) {
        // The URL is not repeated, because it may contain a secret.
        bail!("the URL must not contain credentials, a query or a fragment; pass a token with --token-file");
    }
    let (scheme, rest) = text.trim().split_once("://").unwrap_or(("http", text.trim()));
    let url =
        format!("{}://{}", scheme.to_lowercase(), rest.trim_end_matches('/').trim_end_matches("/api/v1"));
    let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
        // An invalid port would be treated as the scheme's default.
        let has_valid_port = uri.port().is_some() || uri.authority().map(|all| all.as_str()) == uri.host();
        let has_host = uri.host().is_some_and(|host| !host.chars().all(|c| c.is_ascii_digit()));
        matches!(uri.scheme_str(), Some("http" | "https")) && has_host && has_valid_port
    });
    is_valid
        .then_some(url)
        .ok_or_else(|| failure!("the URL is {text:?}; it must look like {DEFAULT_URL} or https://HOST:PORT"))
}

/// Validates a list of URLs, which commas or spaces separate. The result is not empty.
pub(crate) fn base_urls(text: &str) -> Result<Vec<String>, Failure> {
    let urls: Vec<_> = text.split([',', ' ', '\t', '\n']).filter(|url| !url.is_empty()).collect();
    // A password can contain a separator, and no part of it may appear in an error.
    if urls.is_empty() || text.contains(['@', '?', '#']) {
        return base_url(text).map(|url| vec![url]);
    }
    urls.into_iter().map(base_url).collect()
}

impl Connection {
    /// For a daemon that this process has started without authentication.
    pub(crate) fn local() -> Connection {
        Connection { timeout: Some(Duration::from_secs(5)), is_anonymous: true, ..Connection::default() }
    }

    /// The same, for `status` and `cluster`. A rolling upgrade needs them to work with the previous release.
    pub(crate) fn accepting_older(&self) -> Connection {
        Connection { releases: Releases::exempt().into(), ..self.clone() }
    }

    pub(crate) fn is_in_environment() -> bool {
        variable("COMB_URL").is_some()
    }

    /// The daemon of a live command.
    pub(crate) fn live_url(&self) -> String {
        self.url.clone().or_else(|| variable("COMB_URL")).unwrap_or_else(|| DEFAULT_URL.into())
    }

    /// The daemon of `import` and `replay`.
    pub(crate) fn import_url(&self, to: Option<&str>) -> String {
        // An import next to a data directory may not expect the variable to name its target.
        if let (None, None, Some(text)) =
            (to, &self.url, variable("COMB_URL").filter(|url| url != DEFAULT_URL))
            && let Ok(urls) = base_urls(&text)
        {
            warn(&format!("sending to {}, the daemon in COMB_URL; use --to for another one", urls.join(",")));
        }
        to.map_or_else(|| self.live_url(), str::to_owned)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(60))
    }

    /// Whether the user has said how long to wait.
    pub(crate) fn has_timeout(&self) -> bool {
        self.timeout.is_some()
    }

    /// The same, with another default for the timeout.
    pub(crate) fn waiting(&self, timeout: Duration) -> Connection {
        Connection { timeout: self.timeout.or(Some(timeout)), ..self.clone() }
    }

    /// The certificates that are trusted instead of the system's, in PEM. Anything else in their file is left out.
    pub(crate) fn authorities(&self) -> Result<Option<String>, Failure> {
        let Some(path) = file(self.ca_cert.as_ref(), "COMB_CA_CERT")? else { return Ok(None) };
        let block = |certificate: &CertificateDer<'_>| {
            format!(
                "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
                STANDARD.encode(certificate)
            )
        };
        Ok(Some(certificates(&path)?.iter().map(block).collect()))
    }

    /// The value of the `Authorization` header.
    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>, Failure> {
        let sources = match (&self.bearer_token, &self.token_file) {
            (None, None) if !self.is_anonymous => (variable("COMB_TOKEN"), file(None, "COMB_TOKEN_FILE")?),
            (token, path) => (token.clone(), path.clone()),
        };
        let (text, source) = match sources {
            (None, None) => return Ok(None),
            (Some(token), None) => (token, "--token or COMB_TOKEN".to_owned()),
            (None, Some(path)) => (input::read(&path)?, path.display().to_string()),
            (Some(_), Some(_)) => {
                bail!("both a token and a token file are set; use only one");
            }
        };
        let token = text.trim().trim_matches(['"', '\'']).trim_start_matches("Bearer ").trim();
        let is_token = !token.is_empty()
            && token.trim_end_matches('=').chars().all(|c| c.is_ascii_alphanumeric() || "-._~+/".contains(c));
        let header = HeaderValue::from_str(&format!("Bearer {token}")).ok().filter(|_| is_token);
        let mut header = header
            .ok_or_else(|| failure!("{source} must contain one token on one line, and nothing else"))?;
        header.set_sensitive(true);
        Ok(Some(header))
    }

    pub(crate) fn tls(&self, url: &str) -> Result<ClientConfig, Failure> {
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but the daemon uses it too")]
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| Failure::Plain(error.to_string()))?;
        let mut roots = RootCertStore::empty();
        if !url.starts_with("https:") {
            if self.ca_cert.is_some() || self.client_cert.is_some() || self.client_key.is_some() {
                bail!("{url} does not use TLS; certificate options need an https:// URL");
            }
            return Ok(builder.with_root_certificates(roots).with_no_client_auth());
        }
        let builder = match file(self.ca_cert.as_ref(), "COMB_CA_CERT")? {
            None => builder.with_native_roots().map_err(|error| failure!("{error}; set --ca-cert"))?,
            Some(path) => {
                for certificate in certificates(&path)? {
                    roots.add(certificate).map_err(|error| input::invalid(&path, error))?;
                }
                builder.with_root_certificates(roots)
            }
        };
        match (
            file(self.client_cert.as_ref(), "COMB_CLIENT_CERT")?,
            file(self.client_key.as_ref(), "COMB_CLIENT_KEY")?,
        ) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (None, Some(_)) => Err(failure!("a client key needs its certificate; set --client-cert")),
            (Some(chain), key) => {
                let path = key.as_ref().unwrap_or(&chain);
                let key = PrivateKeyDer::from_pem_slice(input::read(path)?.as_bytes()).map_err(|_| {
                    input::invalid(path, "no unencrypted PEM private key found; set --client-key")
                })?;
                builder.with_client_auth_cert(certificates(&chain)?, key).map_err(|error| {
                    input::invalid(path, format!("{error}; the key must belong to --client-cert"))
                })
            }
        }
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(input::read(path)?.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| {
        input::invalid(path, "expected PEM certificates, which start with -----BEGIN CERTIFICATE-----")
    })
}
