//! The settings for authentication, TLS and encryption, and the environment variables that the protocol defines for them.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zeroize::Zeroizing;

use super::raw::Values;
use super::settings::{Kind, SETTINGS};
use super::{Config, ConfigError};

/// Settings and their variables in the protocol. A `COMB_` variable takes precedence.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("auth.enabled", "JWT_ENABLED"),
    ("auth.secret", "JWT_SECRET"),
    ("auth.public_key", "JWT_PUBLIC_KEY"),
    ("auth.algorithm", "JWT_ALGORITHM"),
    ("auth.jwks_url", "JWT_JWKS_URL"),
    ("auth.jwks_refresh_seconds", "JWT_JWKS_REFRESH_INTERVAL"),
    ("auth.jwks_timeout_ms", "JWT_JWKS_TIMEOUT_MS"),
    ("auth.issuer", "JWT_ISSUER"),
    ("auth.audience", "JWT_AUDIENCE"),
    ("auth.clock_skew_seconds", "JWT_CLOCK_SKEW"),
    ("auth.skip_paths", "JWT_SKIP_PATHS"),
    ("auth.roles_claim", "JWT_ROLES_CLAIM"),
    ("auth.roles_array_claim", "JWT_ROLES_ARRAY_CLAIM"),
    ("auth.role_admin", "JWT_ROLE_ADMIN"),
    ("auth.role_read_write", "JWT_ROLE_READ_WRITE"),
    ("auth.role_read_only", "JWT_ROLE_READ_ONLY"),
    ("auth.role_write_only", "JWT_ROLE_WRITE_ONLY"),
    ("tls.cert_file", "QUEEN_TLS_CERT"),
    ("tls.key_file", "QUEEN_TLS_KEY"),
    ("encryption.key", "QUEEN_ENCRYPTION_KEY"),
    ("archive.url", "COMB_ARCHIVE"),
];

/// The settings that provide keys for verifying tokens.
pub(super) const KEYS: [&str; 5] =
    ["auth.secret_file", "auth.secret", "auth.public_key_file", "auth.public_key", "auth.jwks_url"];

/// Printed in place of a secret.
pub(super) const REDACTED: &str = "<redacted>";

/// Text that `Debug` does not show.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Secret(pub(crate) Zeroizing<String>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { "" } else { REDACTED }.fmt(f)
    }
}

/// Key material that is given in the configuration or in a file.
#[derive(Clone, Debug)]
pub(crate) enum KeySource {
    Text(Secret),
    File(PathBuf),
}

/// The `[auth]` table.
#[derive(Clone, Debug, Default)]
pub struct AuthSettings {
    pub(crate) secret: Option<KeySource>,
    pub(crate) public_key: Option<KeySource>,
    pub(crate) algorithm: Option<String>,
    pub(crate) jwks_url: Option<String>,
    pub(crate) jwks_refresh: Duration,
    pub(crate) jwks_timeout: Duration,
    pub issuer: Option<String>,
    pub audience: Option<String>,
    pub(crate) audience_claim: String,
    pub(crate) queues_claim: String,
    pub(crate) subjects: serde_json::Value,
    pub(crate) clock_skew_seconds: u64,
    pub skip_paths: Vec<String>,
    pub(crate) role_claims: [String; 2],
    /// Admin, read-write, read-only, write-only.
    pub(crate) role_names: [String; 4],
}

/// The `[tls]` table.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub client_ca_file: Option<PathBuf>,
    pub requires_client_cert: bool,
    pub handshake_timeout: Duration,
    pub handshakes: u32,
}

impl Config {
    /// `None` if authentication is off.
    pub fn auth(&self) -> Option<AuthSettings> {
        let values = &self.values;
        let optional = |key| values.optional(key).map(str::to_owned);
        let text = |key| values.text(key).to_owned();
        let source = |text, file| {
            let text = optional(text).map(|text| KeySource::Text(Secret(text.into())));
            optional(file).map(|path| KeySource::File(path.into())).or(text)
        };
        values.flag("auth.enabled").then(|| AuthSettings {
            secret: source("auth.secret", "auth.secret_file"),
            public_key: source("auth.public_key", "auth.public_key_file"),
            algorithm: optional("auth.algorithm"),
            jwks_url: optional("auth.jwks_url"),
            jwks_refresh: Duration::from_secs(values.number("auth.jwks_refresh_seconds")),
            jwks_timeout: Duration::from_millis(values.number("auth.jwks_timeout_ms")),
            issuer: optional("auth.issuer"),
            audience: optional("auth.audience"),
            audience_claim: text("auth.audience_claim"),
            queues_claim: text("auth.queues_claim"),
            subjects: values.json("auth.subjects"),
            clock_skew_seconds: values.number("auth.clock_skew_seconds"),
            skip_paths: values.list("auth.skip_paths").to_vec(),
            role_claims: ["auth.roles_claim", "auth.roles_array_claim"].map(text),
            role_names: [
                "auth.role_admin",
                "auth.role_read_write",
                "auth.role_read_only",
                "auth.role_write_only",
            ]
            .map(text),
        })
    }

    /// Rejects an address at which other hosts would be administrators, unless `auth.enabled` is explicitly false.
    /// It is not part of loading, because the embedded API and `combctl` read the same file and do not listen.
    pub fn check_exposure(&self) -> Result<(), ConfigError> {
        let needs_certificate =
            self.tls().is_some_and(|tls| tls.client_ca_file.is_some() && tls.requires_client_cert);
        let is_chosen = self.values.flag("auth.enabled") || self.values.is_explicit("auth.enabled");
        if self.bind.to_canonical().is_loopback() || needs_certificate || is_chosen {
            return Ok(());
        }
        Err(ConfigError::invalid(
            "bind",
            &format!("{}, and without tokens anyone who can reach it is an administrator", self.bind),
            "a loopback address, unless you set auth.secret_file (see docs/SECURITY.md) or auth.enabled=false",
        ))
    }

    /// The files that a reload reads.
    pub fn key_files(&self) -> Vec<PathBuf> {
        let is_reloaded = |key: &&str| {
            key.ends_with("_file")
                && ["auth.", "tls.", "cluster.", "encryption."].iter().any(|it| key.starts_with(it))
        };
        let keys = SETTINGS.iter().map(|setting| setting.key).filter(is_reloaded);
        keys.filter_map(|key| self.values.optional(key)).map(PathBuf::from).collect()
    }

    pub fn reload_interval(&self) -> Duration {
        Duration::from_millis(self.values.number("tls.reload_ms"))
    }

    pub fn encryption_key_file(&self) -> Option<&Path> {
        self.values.optional("encryption.key_file").map(Path::new)
    }

    pub(crate) fn encryption_key(&self) -> Option<&str> {
        self.values.optional("encryption.key")
    }

    /// `None` if TLS is off.
    pub fn tls(&self) -> Option<TlsSettings> {
        let path = |key| self.values.optional(key).map(PathBuf::from);
        Some(TlsSettings {
            cert_file: path("tls.cert_file")?,
            key_file: path("tls.key_file")?,
            client_ca_file: path("tls.client_ca_file"),
            requires_client_cert: self.values.text("tls.client_auth") == "required",
            handshake_timeout: Duration::from_millis(self.values.number("tls.handshake_timeout_ms")),
            handshakes: self.values.number32("tls.handshakes"),
        })
    }
}

/// The protocol's variable for a setting. Other programs use `JWT_SECRET` too, so it counts only if authentication is on.
pub(super) fn alias(key: &str, is_auth_enabled: bool) -> Option<&'static str> {
    let applies = is_auth_enabled || key == "auth.enabled" || !key.starts_with("auth.");
    ALIASES.iter().find(|(known, _)| applies && *known == key).map(|(_, alias)| *alias)
}

/// A warning if the environment has a key and does not say whether to use it.
pub(super) fn unused_variable(values: &Values, environment: &HashMap<String, String>) -> Option<String> {
    let name = KEYS.iter().filter_map(|key| alias(key, true)).find(|name| environment.contains_key(*name))?;
    (!values.flag("auth.enabled") && !environment.contains_key("JWT_ENABLED")).then(|| {
        format!("{name} is ignored and authentication is off; set JWT_ENABLED=true to require tokens")
    })
}

/// Whether a configuration file may assign a secret, so that an error must not quote it.
pub(super) fn may_hold_secret(file: &str) -> bool {
    let secrets = SETTINGS.iter().filter(|setting| matches!(setting.kind, Kind::Secret));
    let mut names = secrets.filter_map(|setting| setting.key.rsplit('.').next());
    names.any(|name| file.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name))
}

/// Rejects combinations that would leave the daemon less protected than its operator expects.
pub(super) fn validate(values: &Values) -> Result<(), ConfigError> {
    let first_set = |keys: &[&'static str]| keys.iter().copied().find(|key| values.optional(key).is_some());
    if !values.flag("auth.enabled")
        && let Some(key) = first_set(&KEYS).or_else(|| first_set(&["auth.issuer", "auth.audience"]))
    {
        return Err(ConfigError::invalid("auth.enabled", "false", &format!("true, because {key} is set")));
    }
    if !values.flag("auth.enabled") && values.json("auth.subjects") != serde_json::json!({}) {
        return Err(ConfigError::invalid("auth.enabled", "false", "true, because auth.subjects is set"));
    }
    if values.text("auth.audience_claim") != "aud" && values.optional("auth.audience").is_none() {
        return Err(ConfigError::invalid(
            "auth.audience",
            "not set",
            "the required value, because auth.audience_claim is set",
        ));
    }
    if let Some(set) = first_set(&["tls.cert_file", "tls.key_file", "tls.client_ca_file"])
        && let Some(key) =
            ["tls.cert_file", "tls.key_file"].into_iter().find(|key| values.optional(key).is_none())
    {
        return Err(ConfigError::invalid(
            key,
            "not set",
            &format!("the path of a PEM file, because {set} is set"),
        ));
    }
    if let Some(url) = values.optional("auth.jwks_url")
        && !reqwest::Url::parse(url)
            .is_ok_and(|url| matches!(url.scheme(), "http" | "https") && !url.authority().contains('@'))
    {
        return Err(ConfigError::invalid(
            "auth.jwks_url",
            "invalid",
            "an https:// or http:// URL without a user name or password",
        ));
    }
    Ok(())
}
