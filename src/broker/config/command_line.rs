//! The flags and help text of `combd`, derived from the table of settings.

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::settings::{Kind, SETTINGS, Setting, Unit};

/// The headings of `--help`, in order, with their key prefixes. The longest matching prefix decides.
const HEADINGS: &[(&str, &[&str])] = &[
    ("HTTP server", &["http.", "limits.header", "limits.connections", "limits.idle_", "limits.body_timeout"]),
    (
        "Queues and delivery",
        &["queues.", "groups.", "limits.pop_", "limits.poll_", "limits.parked_", "limits.lease_"],
    ),
    ("Keys, timers, streams and ephemeral queues", &["kv.", "timers.", "streams.", "ephemeral."]),
    ("Authentication and TLS", &["auth.", "tls."]),
    ("Encryption at rest", &["encryption."]),
    ("Cluster", &["cluster."]),
    ("Storage", &["log.", "io."]),
    ("Continuous archive", &["archive.", "tiering."]),
    ("Request and memory limits", &["limits.", "memory."]),
    ("Admin queries", &["limits.page_", "limits.list_"]),
    ("Metrics and traces", &["metrics.", "limits.trace", "log.trace_"]),
];

/// The settings that lead the help even if a heading matches them, with a text that fits on one line.
const EVERYDAY: &[(&str, &str)] = &[
    ("data", "Data directory [default: ./data]"),
    ("bind", "Address to listen on [default: 127.0.0.1]"),
    ("memory.limit", "Memory that the daemon may use"),
    ("archive.url", "Archive in S3 or a path"),
    ("auth.secret_file", "Require tokens signed with this secret"),
    ("tls.cert_file", "PEM certificate chain; enables HTTPS"),
    ("tls.key_file", "PEM private key of that certificate"),
];

const SHORT_FOOTER: &str = "Run combd --help for the HTTP, security, queue, storage and other settings.";

const LONG_FOOTER: &str = "\
Each setting can be given in three ways, from highest to lowest precedence:
  flag                  --limits-body-bytes 64MiB
  environment variable  COMB_LIMITS_BODY_BYTES=64MiB
  configuration file    body_bytes = \"64MiB\" under [limits]

Sizes and durations accept units (64MiB, 30s); a plain number is in the unit
that the setting's name states. PORT is used if COMB_PORT is not set.

An empty variable counts as unset. A list is a TOML array, or entries
separated by commas. 64M and 64MB are powers of 1000; TOML needs quotes around
a value with a unit. A duration is never rounded, so 1500ms is rejected for
seconds. An unknown COMB_ variable is a warning, or an error if it resembles a
setting; those of clients, such as COMB_URL, are ignored. QUEEN_TENANCY_HEADER
and QUEEN_PROXY_EMBEDDED stop the start if they are on. A _file setting takes
precedence over the text that it replaces. Key and certificate files can be
UTF-8 or UTF-16 with any line endings; invalid key material stops the start
with status 2.";

/// Parses the command line. Composing the long help takes longer than parsing, so that is done only if it may be shown.
pub(super) fn parse_flags(arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let parse = |flag| grammar(flag).try_get_matches_from(arguments);
    parse(described_flag).or_else(|_| parse(flag_with_details))
}

/// The command line. `-h` lists only the settings without a heading.
fn grammar(flag: fn(&Setting) -> Arg) -> Command {
    let mut settings: Vec<_> = SETTINGS.iter().map(|setting| (heading(setting), setting)).collect();
    settings.sort_by_key(|(heading, _)| *heading);
    Command::new("combd")
        .about("Comb: a durable queue daemon")
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(SHORT_FOOTER)
        .after_long_help(LONG_FOOTER)
        .args(settings.into_iter().map(|(_, setting)| flag(setting)))
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .help("TOML configuration file [env: COMB_CONFIG]"),
        )
        .arg(
            Arg::new("print-config")
                .long("print-config")
                .action(ArgAction::SetTrue)
                .help("Print the effective configuration and exit")
                .long_help(
                    "Print the effective configuration and exit\n\
                     It prints TOML, with secrets as `<redacted>`. Defaults that follow `memory.limit`\n\
                     can differ at a start, whose log shows the values in use.",
                ),
        )
        .arg(
            Arg::new("check-config")
                .long("check-config")
                .action(ArgAction::SetTrue)
                .conflicts_with("print-config")
                .help("Check that the daemon could start, and exit")
                .long_help(
                    "Check that the daemon could start, and exit\n\
                     It loads keys and certificates, binds the ports, sets up the I/O backend, checks\n\
                     permissions and cluster membership, and recovers the log in memory, which takes as\n\
                     much time and memory as a start. Beside a running daemon it accepts that daemon's\n\
                     lock and ports, and only estimates the memory. An unreachable JWKS server is a\n\
                     warning.",
                ),
        )
}

/// The position and title of a setting's heading.
fn heading(setting: &Setting) -> Option<(usize, &'static str)> {
    if everyday_text(setting).is_some() {
        return None;
    }
    let matches = HEADINGS.iter().enumerate().flat_map(|(position, (title, prefixes))| {
        let matching = prefixes.iter().filter(|prefix| setting.key.starts_with(**prefix));
        matching.map(move |prefix| (prefix.len(), (position, *title)))
    });
    matches.max().map(|(_, heading)| heading)
}

fn everyday_text(setting: &Setting) -> Option<&'static str> {
    EVERYDAY.iter().find(|(key, _)| *key == setting.key).map(|(_, text)| *text)
}

fn flag_with_details(setting: &Setting) -> Arg {
    let flag = described_flag(setting);
    let mut long = flag.get_long_help().or(flag.get_help()).map(ToString::to_string).unwrap_or_default();
    if let Some(details) = setting.details() {
        long = format!("{long}\n{details}");
    }
    match everyday_text(setting) {
        Some(text) => flag.help(text).long_help(long),
        None => flag.long_help(long),
    }
}

fn described_flag(setting: &Setting) -> Arg {
    let title = heading(setting).map(|(_, title)| title);
    let flag = Arg::new(setting.key)
        .long(setting.flag())
        .allow_hyphen_values(true)
        .help_heading(title)
        .hide_short_help(title.is_some());
    let help = setting.help;
    match setting.kind {
        Kind::Flag => flag
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL")
            .help(help),
        Kind::Number { min, max, default } => {
            let (name, show): (_, fn(u64) -> String) = match setting.unit() {
                Some(Unit::Bytes) => ("SIZE", size),
                Some(Unit::Time(_)) => ("DURATION", |number| number.to_string()),
                None => ("N", |number| number.to_string()),
            };
            let [min, max, default] = [min, max, default].map(show);
            flag.value_name(name)
                .help(format!("{help} [default: {default}]"))
                .long_help(format!("{help}\n[default: {default}] [range: {min} to {max}]"))
        }
        Kind::Word(words) => {
            let default = words.first().copied().unwrap_or_default();
            flag.value_name(words.join("|")).help(format!("{help}\n[default: {default}]"))
        }
        Kind::Text(default) => flag.value_name("TEXT").help(format!("{help} [default: {default}]")),
        Kind::Optional if setting.key == "archive.url" => {
            flag.visible_alias("archive").value_name("URL").help(help)
        }
        Kind::Optional if setting.key.ends_with("_file") => flag.value_name("FILE").help(help),
        Kind::Optional | Kind::Secret => flag.value_name("TEXT").help(help),
        Kind::Table => flag.value_name("JSON").help(help),
        Kind::List { .. } => flag.value_name("A,B").help(help),
    }
}

/// A size in the largest unit that represents it exactly.
fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(bits, _)| bytes > 0 && bytes.trailing_zeros() >= *bits) {
        Some((bits, unit)) => format!("{}{unit}", bytes >> bits),
        None => bytes.to_string(),
    }
}
