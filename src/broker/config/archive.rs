//! The `[archive]` table.

use std::path::PathBuf;
use std::time::Duration;

use super::raw::Values;
use super::{Config, ConfigError};

/// How to reach an S3 bucket. Each unset field falls back to its `AWS_` variable.
#[derive(Clone, Default)]
pub struct Access {
    /// The URL of an S3-compatible server.
    pub endpoint: Option<String>,
    /// The region of the bucket.
    pub region: Option<String>,
    /// The access key id.
    pub access_key_id: Option<String>,
    /// The secret access key.
    pub secret_access_key: Option<String>,
    /// A file with the secret access key.
    pub secret_access_key_file: Option<PathBuf>,
    /// Without keys, use the role of the pod, container or instance.
    pub instance_credentials: bool,
}

/// Where the archive is, as given. The `archive` module validates it.
pub struct ArchiveSettings {
    pub url: String,
    pub access: Access,
    pub limits: ArchiveLimits,
}

#[derive(Clone, Copy)]
pub struct ArchiveLimits {
    pub interval: Duration,
    pub snapshot_interval: Duration,
    pub snapshot_bytes: u64,
    pub retention: Duration,
    pub backlog_bytes: u64,
    pub check_us: u64,
}

/// Warns if `archive.url` is a word that was probably meant to turn the archive on or off.
pub(super) fn switch_warning(values: &Values) -> Option<String> {
    let url = values.text("archive.url");
    let mut words = "none null nil false off no disabled 0 true on yes 1".split(' ');
    words.any(|word| word.eq_ignore_ascii_case(url.trim())).then(|| {
        format!("archive.url is {url:?}, which is taken for a directory of that name; to run without an archive, leave it empty")
    })
}

/// The `[tiering]` table. A limit of 0 is none.
pub struct TieringSettings {
    pub local_bytes: u64,
    pub local_seconds: u64,
    pub cache_bytes: u64,
    /// The interval between checks of the archive, which also run without `archive.url`.
    pub check_us: u64,
}

impl TieringSettings {
    fn of(values: &Values) -> TieringSettings {
        let [local_bytes, local_seconds, cache_bytes] =
            ["tiering.local_bytes", "tiering.local_seconds", "tiering.cache_bytes"]
                .map(|key| values.number(key));
        TieringSettings {
            local_bytes,
            local_seconds,
            cache_bytes,
            check_us: values.number("archive.check_seconds") * 1_000_000,
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.local_bytes > 0 || self.local_seconds > 0
    }
}

impl Config {
    pub fn tiering(&self) -> TieringSettings {
        TieringSettings::of(&self.values)
    }

    /// `None` if archiving is off.
    pub fn archive(&self) -> Option<ArchiveSettings> {
        let values = &self.values;
        let optional = |key| values.optional(key).map(str::to_owned);
        Some(ArchiveSettings {
            url: optional("archive.url")?,
            access: Access {
                endpoint: optional("archive.endpoint"),
                region: optional("archive.region"),
                access_key_id: optional("archive.access_key_id"),
                secret_access_key: optional("archive.secret_access_key"),
                secret_access_key_file: optional("archive.secret_access_key_file").map(PathBuf::from),
                instance_credentials: values.flag("archive.instance_credentials"),
            },
            limits: ArchiveLimits {
                interval: Duration::from_millis(values.number("archive.interval_ms")),
                snapshot_interval: Duration::from_secs(values.number("archive.snapshot_interval_seconds")),
                snapshot_bytes: values.number("archive.snapshot_bytes"),
                retention: Duration::from_secs(values.number("archive.retention_seconds")),
                backlog_bytes: values.number("archive.backlog_bytes"),
                check_us: self.tiering().check_us,
            },
        })
    }
}

/// Rejects a bucket without its URL, and credentials in a URL, which would be printed with the configuration.
pub(super) fn validate(values: &Values) -> Result<(), ConfigError> {
    for key in ["archive.url", "archive.endpoint"] {
        let is_remote = |url: &&str| url.contains("://") && !url.starts_with("file:");
        if values.optional(key).filter(is_remote).is_some_and(|url| url.contains(['@', '?'])) {
            let allowed =
                "a plain URL; keys belong in archive.access_key_id and archive.secret_access_key_file";
            return Err(ConfigError::invalid(key, "a URL with credentials or a query", allowed));
        }
    }
    let tiering = TieringSettings::of(values);
    if tiering.is_enabled() && values.optional("archive.url").is_none() {
        return Err(ConfigError::invalid(
            "archive.url",
            "not set",
            "s3://BUCKET/PREFIX or a directory, because tiering moves segments there",
        ));
    }
    if tiering.is_enabled() && tiering.cache_bytes < 2 * values.number("log.segment_bytes") {
        return Err(ConfigError::invalid(
            "tiering.cache_bytes",
            &tiering.cache_bytes.to_string(),
            "at least twice log.segment_bytes",
        ));
    }
    let needs_url =
        ["archive.endpoint", "archive.access_key_id"].into_iter().find(|key| values.optional(key).is_some());
    match needs_url.filter(|_| values.optional("archive.url").is_none()) {
        Some(key) => Err(ConfigError::invalid(
            "archive.url",
            "not set",
            &format!("s3://BUCKET/PREFIX, because {key} is set"),
        )),
        None => Ok(()),
    }
}
