//! Loads the configuration of a daemon, and prints it.
//!
//! A new setting is a row in `settings.rs`, from which its flag, variable, TOML key and printed form follow. Code that runs
//! rarely reads it by its key; a request path needs a field of `Config`.

use std::ffi::OsString;
use std::fmt::Write as _;

use super::settings::SETTINGS;
use super::{Config, ConfigError, raw};

/// What the command line, the environment and the configuration file request.
#[derive(Clone, Debug)]
pub struct Startup {
    /// The effective settings.
    pub settings: Config,
    /// Print the settings and exit.
    pub print: bool,
    /// Problems that do not prevent a start. The caller logs them.
    pub warnings: Vec<String>,
}

/// The delays that count as problems.
#[derive(Clone, Copy)]
pub struct Thresholds {
    pub lag_seconds: u64,
    pub late_seconds: u64,
    pub erase_within_seconds: u64,
    pub recovery_window_seconds: u64,
    /// How long the archive can keep erased data: until the next snapshot, then for its retention, then until a sweep.
    pub archived_seconds: Option<u64>,
}

impl Startup {
    /// Reads the configuration of a process with these arguments (the program's name first) and this environment.
    ///
    /// # Errors
    /// A setting is unknown or invalid. `ConfigError::Usage` also carries `--help` and `--version`.
    pub fn load(
        arguments: impl Iterator<Item = OsString>,
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Startup, ConfigError> {
        raw::read(arguments, environment)
    }
}

impl Config {
    /// Whether `--check-config` was given, so that running the daemon only checks that it could start.
    #[must_use]
    pub fn is_check(&self) -> bool {
        self.is_check
    }

    /// `io.spin_us`, or 0 if the process has only one core.
    pub fn spin_us(&self) -> u32 {
        match std::thread::available_parallelism().map_or(1, usize::from) {
            1 => 0,
            _ => u32::try_from(self.values.number("io.spin_us")).unwrap_or(0),
        }
    }

    /// `log.recovery_window_seconds`.
    pub(crate) fn recovery_window_seconds(&self) -> u64 {
        self.values.number("log.recovery_window_seconds")
    }

    /// What defeats `log.erase_within_seconds`, or makes it expensive.
    pub fn erasure_warnings(&self) -> Vec<String> {
        let Thresholds { erase_within_seconds: deadline @ 1.., archived_seconds, .. } = self.thresholds()
        else {
            return Vec::new();
        };
        let longer = [
            (self.recovery_window_seconds(), "the recovery window", "log.recovery_window_seconds"),
            (archived_seconds.unwrap_or(0), "the archive", "archive.retention_seconds"),
        ];
        let longer = longer.into_iter().filter(|(seconds, ..)| *seconds > 0).map(|(seconds, place, setting)| {
            format!("{place} keeps deleted data for up to {seconds} seconds after log.erase_within_seconds; lower {setting} if that is too long")
        });
        let costly = "log.erase_within_seconds is below an hour, and each segment with a deleted message is rewritten twice in that time";
        longer.chain((deadline < 3600).then(|| costly.to_owned())).collect()
    }

    pub fn thresholds(&self) -> Thresholds {
        Thresholds {
            lag_seconds: self.values.number("metrics.lag_seconds"),
            late_seconds: self.values.number("metrics.late_seconds"),
            erase_within_seconds: self.values.number("log.erase_within_seconds"),
            recovery_window_seconds: self.recovery_window_seconds(),
            archived_seconds: self.archive().map(|archive| {
                let kept = archive.limits.retention.as_secs().max(self.recovery_window_seconds());
                kept + 2 * archive.limits.snapshot_interval.as_secs()
            }),
        }
    }

    /// `queues.defaults`, as a JSON object with the option names of `POST /api/v1/configure`.
    pub fn queue_defaults(&self) -> serde_json::Value {
        self.values.json("queues.defaults")
    }

    /// `http.allowed_origins`, in the form in which browsers send an origin.
    pub fn allowed_origins(&self) -> &[String] {
        self.values.list("http.allowed_origins")
    }

    /// `http.allowed_hosts`, in lower case and without ports.
    pub fn allowed_hosts(&self) -> &[String] {
        self.values.list("http.allowed_hosts")
    }

    /// The settings as a TOML file that loads back to the same settings.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        let mut table = "";
        for (key, value) in self.pairs() {
            // A saved copy must not permit a public address without tokens.
            let is_comment = key == "auth.enabled" && value == "false" && !self.values.is_explicit(key);
            let (inside, key) = key.split_once('.').unwrap_or(("", key));
            if inside != table {
                table = inside;
                let _ = write!(text, "\n[{table}]\n");
            }
            let _ = writeln!(text, "{}{key} = {value}", if is_comment { "#" } else { "" });
        }
        text
    }

    /// The data directory and the settings that differ from their defaults, as `key=value` pairs for the log.
    pub fn changes_in_one_line(&self) -> String {
        let defaults = Config::defaults();
        let changed =
            self.pairs().filter(|(key, value)| *key == "data" || *value != defaults.values.shown(key));
        changed.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
    }

    /// Each key with its value in TOML. Secrets are redacted.
    pub fn pairs(&self) -> impl Iterator<Item = (&'static str, String)> {
        SETTINGS.iter().map(|setting| (setting.key, self.values.shown(setting.key)))
    }
}
