//! The table of settings: names, kinds, ranges and defaults, each exactly once.
//!
//! Flags, environment variables, TOML keys, error texts and the printed configuration are all derived from it, so
//! none of them can disagree. `limits.body_bytes` is `--limits-body-bytes`, `COMB_LIMITS_BODY_BYTES` and the key
//! `body_bytes` of the table `[limits]`.

use std::time::Duration;

use super::{network, parse};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;

/// The edge cases of settings. Each paragraph is a line with a key, followed by the text for `--help`.
const DETAILS: &str = include_str!("details.txt");

/// The key and the text of each paragraph of `DETAILS`.
fn details() -> impl Iterator<Item = (&'static str, &'static str)> {
    DETAILS.trim_end().split("\n\n").filter_map(|paragraph| paragraph.split_once('\n'))
}

/// What a setting holds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A whole number of this range, and its default.
    Number { min: u64, max: u64, default: u64 },
    /// A truth value, false unless set.
    Flag,
    /// One of these words; the first is the default.
    Word(&'static [&'static str]),
    /// Any text that is not empty, and its default.
    Text(&'static str),
    /// Text that is unset if empty. If the key ends in `_file`, a leading `~` is expanded.
    Optional,
    /// Like `Optional`, but never printed.
    Secret,
    /// A table, empty by default. A flag or variable gives it as a JSON object.
    Table,
    /// A list, empty by default. A flag or variable separates the entries with commas.
    List { normalize: fn(&str) -> Option<String>, entries: &'static str },
}

impl Kind {
    /// What a value may be, for error texts.
    pub(super) fn allowed(&self) -> String {
        match self {
            Kind::Number { min, max, .. } => format!("a whole number from {min} to {max}"),
            Kind::Flag => "true, false, 1, 0, yes, no, on or off".to_owned(),
            Kind::Word(words) => format!("one of {}", words.join(", ")),
            Kind::Text(_) => "text that is not empty".to_owned(),
            Kind::Optional | Kind::Secret => "text".to_owned(),
            Kind::List { entries, .. } => format!("a list of {entries}"),
            Kind::Table => "a TOML table or a JSON object without null values".to_owned(),
        }
    }
}

/// One setting.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    /// TOML path: `table.key`, or `key` at the top.
    pub(super) key: &'static str,
    /// What it holds.
    pub(super) kind: Kind,
    /// One line for `--help`.
    pub(super) help: &'static str,
}

/// What a number measures.
pub(super) enum Unit {
    Bytes,
    Time(Duration),
}

impl Setting {
    /// The unit that the key names: `limits.poll_ms_max` is in milliseconds.
    pub(super) fn unit(&self) -> Option<Unit> {
        self.key.split('_').find_map(|word| match word {
            "bytes" | "memory.limit" => Some(Unit::Bytes),
            "us" => Some(Unit::Time(Duration::from_micros(1))),
            "ms" => Some(Unit::Time(Duration::from_millis(1))),
            "seconds" => Some(Unit::Time(Duration::from_secs(1))),
            "minutes" => Some(Unit::Time(Duration::from_secs(60))),
            _ => None,
        })
    }

    /// Parses a number, or a size or duration that it converts to the setting's unit.
    pub(super) fn parse_number(&self, text: &str) -> Option<u64> {
        match self.unit() {
            Some(Unit::Bytes) => parse::size(text).ok(),
            Some(Unit::Time(unit)) => parse::duration_in(text, unit).ok(),
            None => text.trim().parse().ok(),
        }
    }

    /// The accepted values, for error messages.
    pub(super) fn allowed(&self) -> String {
        self.kind.allowed()
            + match self.unit() {
                Some(Unit::Bytes) => ", or a size in that range with a unit (KiB, MiB, GiB, kB, MB, GB)",
                Some(Unit::Time(_)) => ", or a duration in that range with a unit (ms, s, m, h, d)",
                None => "",
            }
    }

    /// The limits and edge cases that follow `help` in `--help`.
    pub(super) fn details(&self) -> Option<&'static str> {
        details().find(|(key, _)| *key == self.key).map(|(_, text)| text)
    }

    /// The flag without its dashes.
    pub(super) fn flag(&self) -> String {
        self.key.replace(['.', '_'], "-")
    }

    /// The environment variable.
    pub(super) fn variable(&self) -> String {
        format!("COMB_{}", self.key.replace('.', "_").to_ascii_uppercase())
    }
}

const fn number(key: &'static str, min: u64, max: u64, default: u64, help: &'static str) -> Setting {
    Setting { key, kind: Kind::Number { min, max, default }, help }
}

const fn optional(key: &'static str, help: &'static str) -> Setting {
    Setting { key, kind: Kind::Optional, help }
}

const fn text(key: &'static str, default: &'static str, help: &'static str) -> Setting {
    Setting { key, kind: Kind::Text(default), help }
}

/// Every setting. Keys at the top come first, then table by table: TOML needs it so, and printing follows it.
pub(super) const SETTINGS: &[Setting] = &[
    Setting { key: "data", kind: Kind::Text("./data"), help: "Data directory; created if missing" },
    number("port", 0, 65_535, 6632, "TCP port; 0 picks a free port"),
    Setting {
        key: "bind",
        kind: Kind::Text("127.0.0.1"),
        help: "IP address or localhost, with an optional port",
    },
    Setting { key: "log_filter", kind: Kind::Text("info"), help: "Log level, or target=level,..." },
    Setting { key: "log_json", kind: Kind::Flag, help: "Log one JSON object per line" },
    Setting {
        key: "io.backend",
        kind: Kind::Word(&["auto", "uring", "threads"]),
        help: "I/O backend for writes; auto uses io_uring if the kernel allows it",
    },
    Setting {
        key: "io.index_reads",
        kind: Kind::Word(&["mapped", "positional"]),
        help: "How sealed index files are read",
    },
    number("io.spin_us", 0, 10_000, 250, "Maximum time to poll for a single fast client; 0 disables polling"),
    number("limits.body_bytes", KIB, GIB, 64 * MIB, "Maximum request body size"),
    number("limits.inflate_bytes", KIB, GIB, 64 * MIB, "Maximum size of a request body after decompression"),
    number("limits.atomic_group_bytes", 4 * KIB, GIB, 32 * MIB, "Maximum size of an atomic write"),
    number("limits.json_depth", 8, 1000, 120, "Maximum nesting depth of a JSON body"),
    number("limits.transaction_id_bytes", 1, 65_535, 65_535, "Maximum length of a transaction id"),
    number(
        "limits.name_bytes",
        64,
        447,
        447,
        "Maximum combined name length: 36 + queue + the longer of partition and group",
    ),
    number(
        "limits.error_bytes",
        64,
        8 * KIB,
        8 * KIB,
        "Maximum length of a dead letter's reason; longer text is truncated",
    ),
    number("limits.headers", 8, 1000, 64, "Maximum number of request headers"),
    number("limits.header_bytes", KIB, MIB, 16 * KIB, "Maximum size of the request line and headers"),
    number(
        "limits.header_timeout_ms",
        10,
        600_000,
        10_000,
        "Timeout for receiving the request line and headers",
    ),
    number(
        "limits.body_timeout_ms",
        10,
        600_000,
        10_000,
        "Timeout for a request body or response that makes no progress",
    ),
    number("limits.idle_timeout_ms", 10, 86_400_000, 75_000, "Keep-alive timeout for idle connections"),
    number(
        "limits.connections",
        1,
        1_000_000,
        15_000,
        "Maximum open connections; further ones wait to be accepted",
    ),
    number(
        "limits.parked_polls",
        1,
        10_000_000,
        100_000,
        "Maximum waiting long polls; each entry of a waiting fetch counts as one",
    ),
    number(
        "limits.inflight_bytes",
        64 * KIB,
        4 * GIB - 1,
        256 * MIB,
        "Maximum memory for request and response bodies",
    ),
    number("limits.lease_seconds_max", 1, 31_536_000, 604_800, "Maximum lease duration"),
    number("limits.poll_ms_max", 1, 600_000, 60_000, "Maximum long-poll timeout; larger values are clamped"),
    number("limits.poll_ms_default", 1, 600_000, 30_000, "Default long-poll timeout"),
    number("limits.pop_batch_default", 1, 1_000_000, 200, "Default number of messages per pop"),
    number(
        "limits.pop_batch_max",
        1,
        1_000_000,
        10_000,
        "Maximum messages per pop or fetch; larger values are clamped",
    ),
    number("limits.pop_partitions_max", 1, 1024, 64, "Maximum partitions per pop; larger values are clamped"),
    number(
        "limits.remembered_messages",
        0,
        100_000_000,
        250_000,
        "Maximum delivered messages cached so that acks need no index lookup; 40 bytes each",
    ),
    number(
        "limits.list_rows",
        1,
        1_000_000,
        10_000,
        "Maximum partition rows in an admin response; longer lists are marked as truncated",
    ),
    number(
        "limits.pop_bytes_max",
        64 * KIB,
        GIB,
        64 * MIB,
        "Maximum message bytes per pop or fetch; the first message is always returned",
    ),
    number("limits.trace_bytes", KIB, 256 * KIB, 32 * KIB, "Maximum size of a trace, including its names"),
    number(
        "limits.traces_kept_bytes",
        MIB,
        64 * GIB,
        64 * MIB,
        "Maximum memory for traces; the oldest are evicted first",
    ),
    number("limits.contracts", 1, 1_000_000, 10_000, "Maximum number of consumer groups with a contract"),
    number(
        "limits.page_bytes",
        64 * KIB,
        GIB,
        16 * MIB,
        "Maximum message bytes per page of messages or dead letters; the first is always returned",
    ),
    number("limits.page_offset", 0, 100_000_000, 100_000, "Maximum offset when listing messages"),
    number(
        "limits.page_lookups",
        64,
        10_000_000,
        10_000,
        "Maximum lookups in sealed segments per page of messages",
    ),
    number("limits.request_seconds", 1, 60, 25, "Timeout for a request that is waiting for storage"),
    number("limits.queue_commands", 16, 1_000_000, 65_536, "Maximum commands queued for the storage thread"),
    number("log.segment_bytes", MIB, GIB, 64 * MIB, "Size of a segment; a multiple of 4096"),
    Setting {
        key: "log.compression",
        kind: Kind::Word(&["idle", "eager", "off"]),
        help: "When sealed segments are compressed; idle waits 30 seconds and uses only spare CPU time",
    },
    number("log.cursor_file_bytes", 256 * KIB, GIB, 16 * MIB, "Size of a cursor file; a multiple of 4096"),
    number("log.group_bytes", 64 * KIB, GIB, 8 * MIB, "Size at which a group commit is closed"),
    number("log.pipeline_depth", 1, 8, 2, "Maximum group commits in flight"),
    number(
        "log.spare_segments",
        0,
        64,
        2,
        "Number of segments and cursor files to preallocate; 0 counts as 1",
    ),
    number("log.noop_idle_ms", 1, 60_000, 100, "Idle time before the durability watermark is written"),
    number("log.tail_cache_bytes", 0, 64 * GIB, 128 * MIB, "Size of the cache of recently written log data"),
    number("log.resident_index_bytes", 0, 64 * GIB, 64 * MIB, "Size of the index cache for sealed segments"),
    number(
        "log.reserve_bytes",
        0,
        1024 * TIB,
        128 * MIB,
        "Minimum free disk space; pushes are rejected below it",
    ),
    number(
        "log.checkpoint_cursor_bytes",
        MIB,
        64 * GIB,
        256 * MIB,
        "Cursor bytes written between checkpoints",
    ),
    number(
        "log.checkpoint_message_bytes",
        MIB,
        64 * GIB,
        256 * MIB,
        "Message bytes written between checkpoints",
    ),
    number("log.retention_sweep_ms", 10, 86_400_000, 60_000, "Interval between retention sweeps"),
    number(
        "log.consumed_warning_bytes",
        0,
        1024 * TIB,
        64 * MIB,
        "Warn when a queue without retention keeps this much consumed data; 0 disables the warning",
    ),
    number("log.trace_retention_seconds", 1, 31_536_000, 604_800, "Trace retention period"),
    number(
        "log.recovery_window_seconds",
        0,
        31_536_000,
        0,
        "Minimum period that a point-in-time restore can reach back",
    ),
    number(
        "log.erase_within_seconds",
        0,
        31_536_000,
        0,
        "Maximum time that deleted and expired payloads stay in the files; 0 sets no deadline",
    ),
    number(
        "log.scrub_bytes_per_second",
        0,
        4 * GIB,
        8 * MIB,
        "Maximum read rate of the background scrub; 0 disables it",
    ),
    number("log.scrub_interval_seconds", 0, 31_536_000, 3600, "Pause between two scrub passes"),
    optional("archive.url", "Copy all commits to this archive: s3://BUCKET/PREFIX or a directory"),
    optional("archive.endpoint", "URL of an S3-compatible server [default: AWS_ENDPOINT_URL, or Amazon S3]"),
    optional("archive.region", "Region of the bucket [default: AWS_REGION, or us-east-1]"),
    optional("archive.access_key_id", "Access key id [default: AWS_ACCESS_KEY_ID]"),
    optional(
        "archive.secret_access_key_file",
        "File with the secret access key [default: AWS_SECRET_ACCESS_KEY]",
    ),
    Setting {
        key: "archive.secret_access_key",
        kind: Kind::Secret,
        help: "The secret access key itself; other local users can read a command line, so prefer the file",
    },
    Setting {
        key: "archive.instance_credentials",
        kind: Kind::Flag,
        help: "Without keys, use the role of this pod, container or instance",
    },
    number("archive.interval_ms", 10, 3_600_000, 500, "Interval between uploads of new commits"),
    number("archive.check_seconds", 1, 86_400, 60, "Interval between checks that the archive is complete"),
    number("archive.snapshot_interval_seconds", 1, 31_536_000, 3600, "Interval between snapshots"),
    number(
        "archive.snapshot_bytes",
        MIB,
        1024 * TIB,
        4 * GIB,
        "Log growth after which a snapshot is taken early",
    ),
    number(
        "archive.retention_seconds",
        1,
        3_153_600_000,
        604_800,
        "Minimum period that a restore can reach back",
    ),
    number(
        "archive.backlog_bytes",
        MIB,
        1024 * TIB,
        4 * GIB,
        "Maximum size of obsolete log files kept while the archive is behind",
    ),
    number(
        "tiering.local_bytes",
        0,
        1024 * TIB,
        0,
        "Size of the sealed segments above which the oldest move to the archive; 0 is no limit",
    ),
    number(
        "tiering.local_seconds",
        0,
        3_153_600_000,
        0,
        "Age at which a sealed segment moves to the archive; 0 is no limit",
    ),
    number(
        "tiering.cache_bytes",
        8 * MIB,
        TIB,
        GIB,
        "Maximum disk space for messages that were read back from the archive",
    ),
    Setting {
        key: "queues.defaults",
        kind: Kind::Table,
        help: "Options of new queues, named as in POST /api/v1/configure",
    },
    Setting {
        key: "groups.default_subscription",
        kind: Kind::Word(&["unfinished", "new", "all"]),
        help: "Start position of a new consumer group if its first pop specifies none",
    },
    number(
        "memory.limit",
        0,
        64 * TIB,
        0,
        "Maximum memory of the process; 0 uses the limit of the cgroup, or the memory of the machine",
    ),
    number(
        "memory.partitions",
        0,
        1 << 40,
        0,
        "Partitions that stay in memory while idle; 0 derives it from memory.limit",
    ),
    number("kv.memory_bytes", 0, TIB, GIB, "Maximum memory for key-value entries and locks"),
    number("timers.memory_bytes", 0, TIB, 512 * MIB, "Maximum memory for pending timers"),
    number("streams.memory_bytes", 0, TIB, 512 * MIB, "Maximum memory for stream state"),
    number("metrics.history_minutes", 10, 129_600, 10_080, "Retention period of metric time series"),
    number(
        "metrics.history_bytes",
        64 * KIB,
        GIB,
        32 * MIB,
        "Maximum memory for per-queue time series; the oldest are evicted first",
    ),
    number("metrics.queues", 0, 100_000, 1000, "Maximum queue labels per Prometheus metric family"),
    number(
        "metrics.groups",
        0,
        100_000,
        1000,
        "Maximum consumer groups per scrape; those in trouble come first",
    ),
    number("metrics.lag_seconds", 1, 31_536_000, 300, "Lag at which a consumer group is reported as behind"),
    number(
        "metrics.late_seconds",
        1,
        31_536_000,
        60,
        "Delay at which timers, the archive or a blocked schedule are reported",
    ),
    number("metrics.slow_ms", 1, 60_000, 50, "Latency above which a push, pop or ack counts as slow"),
    number("http.workers", 0, 1024, 0, "Number of HTTP threads; 0 uses the number of cores minus one"),
    Setting {
        key: "http.allowed_origins",
        kind: Kind::List {
            normalize: network::origin,
            entries: "origins such as https://app.example.com, or *",
        },
        help: "Origins of web pages that may call the API from a browser",
    },
    Setting {
        key: "http.allowed_hosts",
        kind: Kind::List { normalize: network::host, entries: "host names such as comb.example.com, or *" },
        help: "Host names that requests may use; if empty, only browsers and loopback deletions are checked",
    },
    Setting {
        key: "auth.enabled",
        kind: Kind::Flag,
        help: "Require tokens; implied by a secret, a public key or a JWKS URL",
    },
    optional("auth.secret_file", "File with the shared secret for HS256, HS384 and HS512"),
    Setting {
        key: "auth.secret",
        kind: Kind::Secret,
        help: "The shared secret itself; other local users can read a command line, so prefer the file",
    },
    optional("auth.public_key_file", "PEM file with one or more RSA, P-256 or Ed25519 public keys"),
    optional("auth.public_key", "The public keys as PEM text"),
    optional(
        "auth.algorithm",
        "HS256, HS384, HS512, RS256, RS384, RS512, ES256, EdDSA or auto [default: HS256 with a secret, else auto]",
    ),
    optional("auth.jwks_url", "URL of a JSON Web Key Set; used if no public key is set"),
    number("auth.jwks_refresh_seconds", 1, 31_536_000, 3600, "Interval between fetches of the key set"),
    number("auth.jwks_timeout_ms", 10, 60_000, 5000, "Timeout for fetching the key set"),
    optional("auth.issuer", "Required value of the iss claim"),
    optional("auth.audience", "Required value of the aud claim"),
    text("auth.audience_claim", "aud", "Claim that auth.audience is compared with, such as client_id"),
    number("auth.clock_skew_seconds", 0, 86_400, 30, "Tolerance for the exp, nbf and iat claims"),
    Setting {
        key: "auth.skip_paths",
        kind: Kind::List {
            normalize: |path| path.starts_with('/').then(|| path.to_owned()),
            entries: "paths such as /metrics/prometheus",
        },
        help: "Paths that need no token; a trailing slash makes a prefix",
    },
    text(
        "auth.roles_claim",
        "role",
        "Claim that holds one role; scope and scp hold several, separated by spaces",
    ),
    text("auth.roles_array_claim", "roles", "Claim that holds a list of roles, such as realm_access.roles"),
    text("auth.queues_claim", "queues", "Claim that limits a token to some queues"),
    Setting {
        key: "auth.subjects",
        kind: Kind::Table,
        help: "Roles and queues by subject, for tokens that carry none",
    },
    text("auth.role_admin", "admin", "Name of the admin role in tokens"),
    text("auth.role_read_write", "read-write", "Name of the read-write role in tokens"),
    text("auth.role_read_only", "read-only", "Name of the read-only role in tokens"),
    text("auth.role_write_only", "write-only", "Name of the write-only role in tokens"),
    optional("tls.cert_file", "PEM certificate chain, server certificate first; enables HTTPS"),
    optional("tls.key_file", "PEM private key of the server certificate"),
    optional("tls.client_ca_file", "PEM certificates of the authorities that sign client certificates"),
    Setting {
        key: "tls.client_auth",
        kind: Kind::Word(&["required", "optional"]),
        help: "Whether clients need a certificate when tls.client_ca_file is set",
    },
    number("tls.handshake_timeout_ms", 10, 600_000, 5000, "Timeout for a TLS handshake"),
    number("tls.handshakes", 1, 1_000_000, 1024, "Maximum concurrent TLS handshakes; further ones wait"),
    number(
        "tls.reload_ms",
        0,
        86_400_000,
        2000,
        "Interval between checks of all key and certificate files for changes; 0 reloads only on SIGHUP",
    ),
    optional("cluster.address", "host:port at which the other nodes reach this one; enables cluster mode"),
    optional(
        "cluster.bind",
        "IP address for the peer port, with an optional port [default: cluster.address]",
    ),
    optional("cluster.ca_file", "PEM certificates of the authorities that sign the nodes' certificates"),
    optional(
        "cluster.cert_file",
        "PEM certificate chain of this node, valid for the host of cluster.address",
    ),
    optional("cluster.key_file", "PEM private key of this node's certificate"),
    number("cluster.heartbeat_ms", 10, 10_000, 100, "Interval between the leader's heartbeats"),
    number("cluster.election_ms", 30, 60_000, 1000, "Minimum time without a leader before an election"),
    number("cluster.retained_bytes", 0, TIB, 256 * MIB, "Raft log that is kept for lagging followers"),
    optional(
        "encryption.key_file",
        "File with keys for encrypted queues, one per line; the first encrypts, and all decrypt",
    ),
    Setting {
        key: "encryption.key",
        kind: Kind::Secret,
        help: "Keys as text, separated by commas; they follow the keys in the file",
    },
    number("ephemeral.max_bytes", 64 * KIB, TIB, 256 * MIB, "Memory for all ephemeral queues"),
    number(
        "ephemeral.idle_seconds",
        1,
        31_536_000,
        300,
        "Idle time after which an undeclared queue is removed",
    ),
    number("ephemeral.queue_max_bytes", 1, TIB, 16 * MIB, "Default maxBytes of an ephemeral queue"),
    number("ephemeral.queue_max_length", 1, 1 << 32, 10_000, "Default maxLength of an ephemeral queue"),
    number("ephemeral.lease_seconds", 1, 31_536_000, 30, "Default leaseSeconds of an ephemeral queue"),
    number("ephemeral.retry_limit", 0, 1_000_000, 5, "Default retryLimit of an ephemeral queue"),
    number(
        "ephemeral.subscription_idle_seconds",
        0,
        31_536_000,
        0,
        "Default subscriptionIdleSeconds of an ephemeral queue; 0 disables it",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_derived() {
        let setting = number("limits.body_bytes", 0, 1, 0, "");
        assert_eq!(setting.flag(), "limits-body-bytes");
        assert_eq!(setting.variable(), "COMB_LIMITS_BODY_BYTES");
    }

    #[test]
    fn no_two_settings_share_a_name() {
        let mut names: Vec<String> = SETTINGS.iter().flat_map(|s| [s.flag(), s.variable()]).collect();
        let all = names.len();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), all);
    }

    #[test]
    fn every_paragraph_of_the_details_belongs_to_a_setting() {
        let described = SETTINGS.iter().filter(|setting| setting.details().is_some()).count();
        assert_eq!(described, DETAILS.split("\n\n").count(), "a key is unknown or repeated");
    }

    #[test]
    fn defaults_are_allowed() {
        for setting in SETTINGS {
            if let Kind::Number { min, max, default } = setting.kind {
                assert!((min..=max).contains(&default), "{}", setting.key);
            }
        }
    }
}
