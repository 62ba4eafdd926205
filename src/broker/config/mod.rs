//! Configuration: every setting as a flag, an environment variable and a key of a TOML file.
//!
//! Purpose: turn what was said into one validated `Config`, or into an error that names what is wrong and what would
//! be right. `settings` is the table of them all, `raw` reads it from its three sources.
//!
//! Invariants:
//! - Flags win over the environment, the environment over the file, the file over defaults.
//! - Nothing is accepted and ignored: unknown names, wrong types and values out of range are errors. Only an
//!   environment variable that resembles no setting is a warning.
//! - A `Config` is sound as a whole: limits that depend on each other were compared.
//!
//! Must not: open anything but the configuration file, nor act on a setting.

pub(crate) mod archive;
pub mod cluster;
mod command_line;
mod effective;
mod environment;
mod memory;
mod network;
pub mod parse;
mod raw;
pub(crate) mod security;
mod settings;
mod suggest;

pub use self::archive::{Access, ArchiveLimits, ArchiveSettings};
pub use self::effective::{Startup, Thresholds};
pub use self::network::host_and_port;
pub use self::security::TlsSettings;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

use self::raw::Values;

/// What is wrong with the configuration. The process ends with status 2.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The command line is wrong, or asked for help or the version.
    #[error("{0}")]
    Usage(clap::Error),
    /// The configuration file cannot be read or is not TOML.
    #[error("configuration file {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// A name that is no setting.
    #[error("unknown {what} {name}; allowed are: {allowed}")]
    Unknown {
        /// Where it was found.
        what: &'static str,
        /// The name.
        name: String,
        /// Every name that is one.
        allowed: String,
    },
    /// A value of the wrong type or out of range.
    #[error("{key} is {value}; it must be {allowed}")]
    Value {
        /// The setting as it was written.
        key: String,
        /// The value as it was written.
        value: String,
        /// What it may be.
        allowed: String,
    },
    /// Two settings that cannot both be.
    #[error("{small_key} ({small}) must not be larger than {large_key} ({large})")]
    Conflict {
        /// The setting that is too large.
        small_key: &'static str,
        /// Its value.
        small: u64,
        /// The setting that bounds it.
        large_key: &'static str,
        /// Its value.
        large: u64,
    },
}

impl ConfigError {
    pub fn invalid(key: &str, value: &str, allowed: &str) -> ConfigError {
        ConfigError::Value { key: key.to_owned(), value: value.to_owned(), allowed: allowed.to_owned() }
    }
}

/// Every setting of the daemon, validated. The fields are typed copies of the values that are read often; the other
/// values have accessors.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Data directory.
    pub data: PathBuf,
    /// TCP port; 0 takes a free one.
    pub port: u16,
    /// Address to listen on.
    pub bind: IpAddr,
    /// Filter of the daemon's log.
    pub log_filter: String,
    /// JSON lines instead of text.
    pub log_json: bool,
    /// Bounds of everything a client can make large, many or slow.
    pub limits: Limits,
    /// The storage engine.
    pub log: Log,
    /// Consumer groups.
    pub groups: Groups,
    /// Metrics and their history.
    pub metrics: Metrics,
    /// The HTTP server.
    pub http: Http,
    /// The effective value of every setting.
    values: Values,
    is_check: bool,
}

/// `[limits]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest request body in bytes.
    pub body_bytes: u64,
    /// Most bytes that a compressed body inflates to.
    pub inflate_bytes: u32,
    /// Most bytes that are stored together or not at all.
    pub atomic_group_bytes: u32,
    /// Deepest nesting of a JSON body.
    pub json_depth: u32,
    /// Longest transaction id in bytes, at most 65535.
    pub transaction_id_bytes: u32,
    /// Most bytes of 36 + queue + max(partition, group).
    pub name_bytes: u32,
    /// Bytes kept of a dead letter's reason.
    pub error_bytes: u32,
    /// Most headers of a request.
    pub headers: u32,
    /// Most bytes of a request's line and headers.
    pub header_bytes: u32,
    /// Time for a request's line and headers, in milliseconds.
    pub header_timeout_ms: u32,
    /// Time without progress of a body or an answer, in milliseconds.
    pub body_timeout_ms: u32,
    /// Time that a connection may idle between requests, in milliseconds.
    pub idle_timeout_ms: u32,
    /// Most connections.
    pub connections: u32,
    /// Most long polls that wait.
    pub parked_polls: u32,
    /// Most bytes of bodies and answers in memory.
    pub inflight_bytes: u32,
    /// Longest lease in seconds.
    pub lease_seconds_max: u32,
    /// Longest long poll in milliseconds.
    pub poll_ms_max: u32,
    /// Long poll without timeout, in milliseconds.
    pub poll_ms_default: u32,
    /// Messages of a pop without batch.
    pub pop_batch_default: u32,
    /// Most messages of a pop.
    pub pop_batch_max: u32,
    /// Most partitions of a pop.
    pub pop_partitions_max: u32,
    /// Most rows of partitions in an answer of the admin plane.
    pub list_rows: u32,
    /// Most bytes of a pop's messages, beyond the first.
    pub pop_bytes_max: u32,
    /// Longest trace in bytes, with its names.
    pub trace_bytes: u32,
    /// Most consumer groups that have a contract.
    pub contracts: u32,
    /// Most bytes of messages in a page of messages or dead letters, beyond the first.
    pub page_bytes: u32,
    /// Most messages that a page of messages passes over.
    pub page_offset: u32,
    /// Time for storage to answer, in seconds.
    pub request_seconds: u32,
}

impl Limits {
    /// `header_timeout_ms` as a duration.
    #[must_use]
    pub fn header_timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.header_timeout_ms))
    }

    /// `body_timeout_ms` as a duration.
    #[must_use]
    pub fn body_timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.body_timeout_ms))
    }

    /// `idle_timeout_ms` as a duration.
    #[must_use]
    pub fn idle_timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.idle_timeout_ms))
    }
}

/// `[log]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Log {
    /// Size of a segment in bytes, a multiple of 4096.
    pub segment_bytes: u64,
    /// Size of a cursor file in bytes, a multiple of 4096.
    pub cursor_file_bytes: u64,
    /// Bytes kept free on the file system; below, pushes are refused.
    pub reserve_bytes: u64,
    /// Time between two sweeps of retention, in milliseconds.
    pub retention_sweep_ms: u32,
}

/// `[groups]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Groups {
    /// Where a new consumer group begins when its pop does not say.
    pub default_subscription: Subscription,
}

/// Where a new consumer group begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscription {
    /// With the first message that another group has not finished. The first group skips nothing.
    Unfinished,
    /// With what is pushed from now on.
    New,
    /// With the first kept message.
    All,
}

/// `[metrics]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metrics {
    /// Minutes for which series are kept.
    pub history_minutes: u32,
    /// Memory for series of single queues.
    pub history_bytes: u64,
    /// Most queues by name in one family of a scrape.
    pub queues: u32,
    /// A push, pop or ack that takes longer counts as slow, in milliseconds.
    pub slow_ms: u32,
}

/// `[http]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http {
    /// Threads, at least 1.
    pub workers: u32,
}

impl Config {
    /// The defaults with nothing set anywhere.
    ///
    /// # Panics
    /// Never: the table's defaults are sound.
    #[must_use]
    pub fn defaults() -> Config {
        static DEFAULTS: std::sync::OnceLock<Config> = std::sync::OnceLock::new();
        DEFAULTS
            .get_or_init(|| Config::resolve(Values::defaults(), false).expect("the defaults are valid"))
            .clone()
    }

    fn resolve(mut values: Values, is_check: bool) -> Result<Config, ConfigError> {
        values.set_number("http.workers", workers(&values));
        let config = Config {
            data: PathBuf::from(values.text("data")),
            port: u16::try_from(values.number("port")).expect("the table bounds it"),
            bind: values.text("bind").parse().map_err(|_| {
                let allowed =
                    "localhost or an IP address, with an optional port: 0.0.0.0, ::1, 127.0.0.1:7000";
                ConfigError::invalid("bind", &format!("{:?}", values.text("bind")), allowed)
            })?,
            log_filter: values.text("log_filter").to_owned(),
            log_json: values.flag("log_json"),
            limits: limits(&values),
            log: Log {
                segment_bytes: blocks(&values, "log.segment_bytes")?,
                cursor_file_bytes: blocks(&values, "log.cursor_file_bytes")?,
                reserve_bytes: values.number("log.reserve_bytes"),
                retention_sweep_ms: values.number32("log.retention_sweep_ms"),
            },
            groups: Groups {
                default_subscription: match values.text("groups.default_subscription") {
                    "all" => Subscription::All,
                    "new" => Subscription::New,
                    _ => Subscription::Unfinished,
                },
            },
            metrics: Metrics {
                history_minutes: values.number32("metrics.history_minutes"),
                history_bytes: values.number("metrics.history_bytes"),
                queues: values.number32("metrics.queues"),
                slow_ms: values.number32("metrics.slow_ms"),
            },
            http: Http { workers: values.number32("http.workers") },
            values,
            is_check,
        };
        config.check()?;
        Ok(config)
    }

    /// The levels that `log_filter` selects. Without a level of its own, a target logs its errors.
    ///
    /// # Errors
    /// It is not a list of levels and `target=level` pairs.
    pub fn log_targets(&self) -> Result<Targets, ConfigError> {
        let invalid = |why: String| {
            let allowed = "error, warn, info, debug, trace, off, or target=level pairs with commas";
            ConfigError::invalid("log_filter", &format!("{:?} ({why})", self.log_filter), allowed)
        };
        let level = |text: &str| -> Result<LevelFilter, ConfigError> {
            let parsed = Some(text.trim()).filter(|text| !text.is_empty()).and_then(|text| text.parse().ok());
            parsed.ok_or_else(|| invalid(format!("{text:?} is not a log level")))
        };
        let is_path =
            |text: &str| !text.is_empty() && text.chars().all(|it| it.is_alphanumeric() || "_:".contains(it));
        let (mut targets, mut default) = (Targets::new(), LevelFilter::ERROR);
        for part in self.log_filter.split(',').filter(|part| !part.trim().is_empty()) {
            match part.split_once('=').map(|(target, text)| (target.trim(), text)) {
                None => default = level(part)?,
                Some((target, text)) if is_path(target) => {
                    targets = targets.with_target(target, level(text)?)
                }
                Some((target, _)) => {
                    return Err(invalid(format!("{target:?} is not a target, such as comb_server::daemon")));
                }
            }
        }
        Ok(targets.with_default(default))
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.log_targets()?;
        let setting = |key| (key, self.number(key));
        for (small_key, (large_key, large)) in [
            ("limits.body_bytes", setting("limits.inflight_bytes")),
            ("limits.inflate_bytes", setting("limits.inflight_bytes")),
            ("limits.atomic_group_bytes", setting("limits.inflight_bytes")),
            ("limits.pop_bytes_max", setting("limits.inflight_bytes")),
            ("limits.page_bytes", setting("limits.inflight_bytes")),
            ("limits.poll_ms_default", setting("limits.poll_ms_max")),
            ("limits.pop_batch_default", setting("limits.pop_batch_max")),
            ("limits.trace_bytes", ("an eighth of log.cursor_file_bytes", self.log.cursor_file_bytes / 8)),
        ] {
            let small = self.number(small_key);
            if small > large {
                return Err(ConfigError::Conflict { small_key, small, large_key, large });
            }
        }
        Ok(())
    }

    /// The value of a numeric setting. An unknown key panics.
    pub fn number(&self, key: &str) -> u64 {
        self.values.number(key)
    }

    /// The value of a setting that is a word or a text. An unknown key panics.
    pub fn text(&self, key: &str) -> &str {
        self.values.text(key)
    }

    /// Fits a limit to the machine, and updates the fields that copy such a limit.
    pub fn set_number(&mut self, key: &'static str, number: u64) {
        self.values.set_number(key, number);
        self.limits = limits(&self.values);
        self.metrics.history_bytes = self.number("metrics.history_bytes");
    }
}

fn limits(values: &Values) -> Limits {
    Limits {
        body_bytes: values.number("limits.body_bytes"),
        inflate_bytes: values.number32("limits.inflate_bytes"),
        atomic_group_bytes: values.number32("limits.atomic_group_bytes"),
        json_depth: values.number32("limits.json_depth"),
        transaction_id_bytes: values.number32("limits.transaction_id_bytes"),
        name_bytes: values.number32("limits.name_bytes"),
        error_bytes: values.number32("limits.error_bytes"),
        headers: values.number32("limits.headers"),
        header_bytes: values.number32("limits.header_bytes"),
        header_timeout_ms: values.number32("limits.header_timeout_ms"),
        body_timeout_ms: values.number32("limits.body_timeout_ms"),
        idle_timeout_ms: values.number32("limits.idle_timeout_ms"),
        connections: values.number32("limits.connections"),
        parked_polls: values.number32("limits.parked_polls"),
        inflight_bytes: values.number32("limits.inflight_bytes"),
        lease_seconds_max: values.number32("limits.lease_seconds_max"),
        poll_ms_max: values.number32("limits.poll_ms_max"),
        poll_ms_default: values.number32("limits.poll_ms_default"),
        pop_batch_default: values.number32("limits.pop_batch_default"),
        pop_batch_max: values.number32("limits.pop_batch_max"),
        pop_partitions_max: values.number32("limits.pop_partitions_max"),
        list_rows: values.number32("limits.list_rows"),
        pop_bytes_max: values.number32("limits.pop_bytes_max"),
        trace_bytes: values.number32("limits.trace_bytes"),
        contracts: values.number32("limits.contracts"),
        page_bytes: values.number32("limits.page_bytes"),
        page_offset: values.number32("limits.page_offset"),
        request_seconds: values.number32("limits.request_seconds"),
    }
}

/// A size of whole blocks.
fn blocks(values: &Values, key: &'static str) -> Result<u64, ConfigError> {
    let bytes = values.number(key);
    if bytes.is_multiple_of(comb_storage::types::BLOCK_BYTES as u64) {
        return Ok(bytes);
    }
    Err(ConfigError::invalid(
        key,
        &bytes.to_string(),
        &format!("a multiple of {}", comb_storage::types::BLOCK_BYTES),
    ))
}

/// The storage thread has a core for itself where there is more than one.
fn workers(values: &Values) -> u64 {
    match values.number("http.workers") {
        0 => {
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            cores.saturating_sub(1).clamp(1, 1024) as u64
        }
        workers => workers,
    }
}

#[cfg(test)]
mod tests;
