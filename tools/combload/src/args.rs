//! The command line.

use std::num::NonZeroU64;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::ids::Ids;

/// A partition's name has seven hexadecimal digits.
const PARTITIONS_MAX: usize = 1 << 28;

/// Generate load for a queue broker and verify what it stored.
///
/// Each run prints one line of JSON; `abuse` prints a table, and `bench` writes an HTML report.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) struct Args {
    /// Host and port of the broker; not for `bench`, which starts its own.
    #[arg(long, global = true, default_value = "127.0.0.1:6632")]
    pub(crate) address: String,
    /// Threads of the load generator; `bench` defaults to a quarter of the cores.
    #[arg(long, global = true, default_value_t = 1, value_parser = one_to(256))]
    pub(crate) threads: usize,
    #[command(flatten)]
    pub(crate) security: crate::security::Options,
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Args {
    /// Exits if the command line is invalid.
    pub(crate) fn from_command_line() -> Args {
        let matches = Args::command().get_matches();
        let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        if matches!(args.command, Command::Bench(_)) {
            if let Some(id) = ["address", "ca_cert", "token_file"].into_iter().find(|id| is_given(id)) {
                let text = format!("`bench` starts its own daemon; remove --{}", id.replace('_', "-"));
                Args::command().error(ErrorKind::ArgumentConflict, text).exit();
            }
            if !is_given("threads") {
                args.threads =
                    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(4));
            }
        }
        args
    }
}

/// What to do.
#[derive(Debug, Serialize, Subcommand)]
#[serde(untagged)]
pub(crate) enum Command {
    /// Measure this host and one of its disks with a scratch daemon, and write an HTML report.
    ///
    /// It takes about three minutes, and uses no existing daemon, data or configuration. It saturates the disk and several
    /// cores, which slows down other programs.
    ///
    /// The exit status is 1 if a request or the verification failed, and 2 if the run could not be completed. It
    /// rejects a path inside a data directory. Only a reboot or a kill of the whole container leaves its
    /// `comb-scratch-*` directory, which the next run names. With `--sustained`, acknowledged messages expire after a
    /// minute and ids after an hour, or proportionally sooner in a run of less than 70 minutes. The summary compares
    /// the p99 of the first and last seventh of the run, and memory and disk use level off if they grow by at most 3%
    /// within the last seventh.
    Bench(crate::bench::Bench),
    /// Push batches at full speed or at a fixed rate.
    Push(Push),
    /// Pop and acknowledge whole batches until the queue is empty.
    Drain(Drain),
    /// Pop batches and acknowledge each message separately until the queue is empty.
    #[command(mut_arg("ack_and_pop", |arg| arg.hide(true).value_parser(drain_only)))]
    Ack(Drain),
    /// Pop batches and commit one transaction per message until the queue is empty.
    ///
    /// A transaction acknowledges the message, pushes it to the queue with the suffix `.out`, and puts its id under
    /// the partition's name in the key-value namespace `load`.
    #[command(mut_arg("ack_and_pop", |arg| arg.hide(true).value_parser(drain_only)))]
    Transact(Drain),
    /// Write key-value entries with 16-byte keys, in random key order.
    Put(Put),
    /// Schedule timers that are all due at the same time.
    Schedule(Schedule),
    /// Push, pop and acknowledge at the same time; latencies are from push to delivery.
    #[command(mut_arg("fixed_payload", |arg| arg.hide(true).value_parser(push_only)))]
    #[command(mut_arg("payload_file", |arg| arg.hide(true).value_parser(push_only)))]
    Pipeline(Pipeline),
    /// Check a queue's contents against the file written by `push --ledger`.
    Verify(Verify),
    /// Push the ids saved by `--id-samples` again, and fail unless all are duplicates.
    Resend(crate::resend::Resend),
    /// Run a server that only returns 204, to measure HTTP overhead.
    Server204(Server204),
    /// Plot latency against offered load from the output of `--rate` runs.
    Plot(Plot),
    /// Start a daemon, overload it and check that its memory stays within bounds.
    Abuse(Abuse),
    /// Create a partition per order faster than consumers finish, then drain the queue and check for loss.
    ///
    /// The daemon may be restarted meanwhile. The run includes dead letters with large reasons, and oversized requests.
    Orders(crate::orders::Options),
}

impl Command {
    /// Its word on the command line.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Command::Bench(_) => "bench",
            Command::Push(_) => "push",
            Command::Drain(_) => "drain",
            Command::Ack(_) => "ack",
            Command::Transact(_) => "transact",
            Command::Put(_) => "put",
            Command::Schedule(_) => "schedule",
            Command::Pipeline(_) => "pipeline",
            Command::Verify(_) => "verify",
            Command::Resend(_) => "resend",
            Command::Server204(_) => "server204",
            Command::Plot(_) => "plot",
            Command::Abuse(_) => "abuse",
            Command::Orders(_) => "orders",
        }
    }
}

/// What messages are pushed.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub(crate) struct Messages {
    /// Queue.
    #[arg(long, default_value = "load", value_parser = name)]
    pub(crate) queue: String,
    /// Number of partitions, used round-robin: one per request, or one per message with `--spread`.
    #[arg(long, default_value_t = 16, value_parser = one_to(PARTITIONS_MAX))]
    pub(crate) partitions: usize,
    /// Messages per push request.
    #[arg(long, default_value_t = 100, value_parser = one_to(100_000))]
    pub(crate) batch: usize,
    /// Payload size in bytes; `pipeline` and `verify` need at least 73 to identify messages.
    #[arg(long, default_value_t = 256, value_parser = one_to(1 << 20))]
    pub(crate) payload: usize,
    /// Send this JSON document as every payload. Such messages do not name their producer, so `verify` cannot check them.
    #[arg(long, value_name = "JSON", value_parser = document, conflicts_with = "payload")]
    pub(crate) fixed_payload: Option<String>,
    /// Send the lines of this file as payloads, in rotation. Like `--fixed-payload`, this rules out `verify`.
    #[arg(long, value_name = "FILE", value_parser = documents, conflicts_with_all = ["payload", "fixed_payload"])]
    #[serde(skip)]
    pub(crate) payload_file: Option<std::sync::Arc<[String]>>,
    /// Send each message of a request to a different partition.
    #[arg(long)]
    pub(crate) spread: bool,
    /// Choose partitions at random from a Zipf distribution with this exponent; 0 is uniform, 1 is a typical skew.
    /// With `--spread`, a request can then contain several messages for one partition.
    #[arg(long, value_name = "EXPONENT", value_parser = exponent)]
    pub(crate) zipf: Option<f64>,
    /// Runs with the same seed choose the same random partitions.
    #[arg(long, default_value_t = 0, requires = "zipf")]
    pub(crate) seed: u32,
    /// Use the binary push format, whose response contains only counts.
    #[arg(long)]
    pub(crate) binary: bool,
    /// Kind of transaction id.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) ids: Ids,
    /// Append one id from about 1% of the confirmed requests to this file, for `resend`.
    #[arg(long, value_name = "FILE")]
    pub(crate) id_samples: Option<PathBuf>,
}

/// Options of `push`.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub(crate) struct Push {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) messages: Messages,
    /// Connections, each with one request in flight.
    #[arg(long, default_value_t = 16, value_parser = one_to(4096))]
    pub(crate) connections: usize,
    /// Duration in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Stop early after this many messages, rounded to whole requests.
    #[arg(long)]
    pub(crate) messages_max: Option<u64>,
    /// Total requests per second; unlimited by default.
    #[arg(long, value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Append every completed request to this file, for `verify`.
    #[arg(long, conflicts_with_all = ["fixed_payload", "payload_file"])]
    pub(crate) ledger: Option<PathBuf>,
    /// Append one line per request to this file: connection, due time (Unix microseconds), latency (microseconds),
    /// and `stored` or `unknown`.
    #[arg(long)]
    pub(crate) samples: Option<PathBuf>,
    /// Count status 204 as success, for use with `server204`.
    #[arg(long)]
    pub(crate) target_204: bool,
}

/// Options that `put` and `schedule` share.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Writes {
    /// Connections, each with one request in flight.
    #[arg(long, default_value_t = 16, value_parser = one_to(4096))]
    pub(crate) connections: usize,
    /// Operations per request.
    #[arg(long, default_value_t = 1, value_parser = one_to(256))]
    pub(crate) batch: usize,
    /// Size of a value or payload in bytes.
    #[arg(long, default_value_t = 256, value_parser = one_to(1 << 20))]
    pub(crate) payload: usize,
    /// Duration in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Stop early after this many operations.
    #[arg(long)]
    pub(crate) count: Option<u64>,
    /// Total requests per second; unlimited by default.
    #[arg(long, value_parser = rate)]
    pub(crate) rate: Option<f64>,
}

/// Options of `put`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Put {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) writes: Writes,
    /// Key-value namespace.
    #[arg(long, default_value = "load", value_parser = name)]
    pub(crate) namespace: String,
    /// Overwrite this many keys in turn, at least `--batch`; by default a run never repeats a key.
    #[arg(long)]
    pub(crate) keys: Option<NonZeroU64>,
    /// Time to live in seconds; by default keys do not expire.
    #[arg(long)]
    pub(crate) ttl: Option<NonZeroU64>,
}

/// Options of `schedule`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Schedule {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) writes: Writes,
    /// Destination queue.
    #[arg(long, default_value = "load", value_parser = name)]
    pub(crate) queue: String,
    /// Number of destination partitions, used round-robin.
    #[arg(long, default_value_t = 16, value_parser = one_to(PARTITIONS_MAX))]
    pub(crate) partitions: usize,
    /// When the timers are due, in seconds since the Unix epoch.
    #[arg(long)]
    pub(crate) due_at: u64,
}

fn drain_only(flag: &str) -> Result<bool, &'static str> {
    if flag == "false" { Ok(false) } else { Err("it acknowledges whole batches; use `drain`") }
}

/// Options of `drain`, `ack` and `transact`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Drain {
    /// Queue.
    #[arg(long, default_value = "load", value_parser = name)]
    pub(crate) queue: String,
    /// Consumer group; queue mode by default.
    #[arg(long, value_parser = name)]
    pub(crate) group: Option<String>,
    /// Connections.
    #[arg(long, default_value_t = 16, value_parser = one_to(4096))]
    pub(crate) connections: usize,
    /// Messages per pop.
    #[arg(long, default_value_t = 100, value_parser = one_to(100_000))]
    pub(crate) batch: usize,
    /// Maximum partitions per pop.
    #[arg(long, default_value_t = 1, value_parser = one_to(64))]
    pub(crate) claim: usize,
    /// For a group with a contract: reserve operations, record attempts unless they are optional, and acknowledge with evidence.
    #[arg(long, requires = "group")]
    pub(crate) reserve: bool,
    /// Acknowledge each batch in the request that pops the next one (Comb only).
    #[arg(long)]
    pub(crate) ack_and_pop: bool,
    /// Check for lost, repeated and misordered messages against this file, written by `push --ledger`.
    #[arg(long)]
    pub(crate) ledger: Option<PathBuf>,
    /// Stop after this many seconds even if the queue is not empty.
    #[arg(long, default_value_t = 3600.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Total pops per second (acknowledgements per second for `ack` and `transact`); unlimited by default.
    #[arg(long, value_parser = rate)]
    pub(crate) rate: Option<f64>,
}

/// Options of `pipeline`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Pipeline {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) messages: Messages,
    /// Number of producer connections.
    #[arg(long, default_value_t = 8, value_parser = one_to(4096))]
    pub(crate) producers: usize,
    /// Number of consumer connections. To test long-poll fan-out, use thousands with a low rate and a long
    /// `--wait`.
    #[arg(long, default_value_t = 8, value_parser = one_to(15_000))]
    pub(crate) consumers: usize,
    /// Messages per pop.
    #[arg(long, default_value_t = 100, value_parser = one_to(100_000))]
    pub(crate) pop_batch: usize,
    /// Maximum partitions per pop.
    #[arg(long, default_value_t = 1, value_parser = one_to(64))]
    pub(crate) claim: usize,
    /// Consumer group; queue mode by default.
    #[arg(long, value_parser = name)]
    pub(crate) group: Option<String>,
    /// Seconds to push for.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Seconds to wait for the remaining messages after the last push.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub(crate) grace: f64,
    /// Push requests per second over all producers.
    #[arg(long, value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Long-poll timeout in seconds.
    #[arg(long, default_value_t = 0.5, value_parser = seconds)]
    pub(crate) wait: f64,
    /// Seconds to wait before the first push, so that consumers can start polling.
    #[arg(long, value_parser = seconds)]
    pub(crate) head_start: Option<f64>,
    /// Maximum unconsumed push requests before producers pause.
    #[arg(long, default_value_t = 64, value_parser = one_to(1_000_000))]
    pub(crate) ahead: usize,
    /// Pause the consumers for this many seconds and report how long they take to catch up. Producers continue,
    /// regardless of `--ahead`. Consumers have caught up when the backlog is at most one full pop per consumer.
    #[arg(long, value_parser = seconds)]
    pub(crate) pause: Option<f64>,
    /// Seconds between the first push and the pause; by default consumers start paused.
    #[arg(long, requires = "pause", value_parser = seconds)]
    pub(crate) pause_after: Option<f64>,
    /// Stop pushing when the consumers have caught up; fail if they have not within `--seconds`.
    #[arg(long, requires = "pause")]
    pub(crate) until_caught_up: bool,
}

/// Options of `verify`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Verify {
    /// Queue.
    #[arg(long, default_value = "load", value_parser = name)]
    pub(crate) queue: String,
    /// File written by `push --ledger`.
    #[arg(long)]
    pub(crate) ledger: PathBuf,
    /// Consumer group to read with; defaults to a new group, which leaves other consumers unaffected.
    #[arg(long, value_parser = name)]
    pub(crate) group: Option<String>,
    /// Messages per pop.
    #[arg(long, default_value_t = 1000, value_parser = one_to(100_000))]
    pub(crate) batch: usize,
}

/// Options of `server204`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Server204 {
    /// Port on 127.0.0.1; 0 picks a free port and prints it to standard error.
    #[arg(long, default_value_t = 6699)]
    pub(crate) port: u16,
    /// Stop after this many seconds; by default, run until interrupted.
    #[arg(long, value_parser = seconds)]
    pub(crate) seconds: Option<f64>,
}

/// Options of `plot`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Plot {
    /// Input file with one line of JSON per run.
    pub(crate) lines: PathBuf,
    /// Output SVG file.
    #[arg(long)]
    pub(crate) out: PathBuf,
}

/// Options of `abuse`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Abuse {
    /// Daemon executable; defaults to the `combd` next to this program. Each case starts it on the loopback
    /// with an empty directory; `--address` is ignored.
    #[arg(long)]
    pub(crate) daemon: Option<PathBuf>,
    /// Parent of the data directories; defaults to the system's temporary directory.
    #[arg(long)]
    pub(crate) data: Option<PathBuf>,
    /// Cases to run; all by default.
    #[arg(long, value_delimiter = ',')]
    pub(crate) case: Vec<Case>,
    /// Milliseconds added to each fsync during pushes, to simulate a slow disk. Requires `strace` unless 0.
    #[arg(long, default_value_t = 500)]
    pub(crate) sync_ms: u64,
    /// Scale factor for connections, clients, queues and duration.
    #[arg(long, default_value_t = 1.0, value_parser = scale)]
    pub(crate) scale: f64,
    /// Seconds between the end of the load and the final memory measurement.
    #[arg(long, default_value_t = 30.0, value_parser = seconds)]
    pub(crate) rest: f64,
    /// Arguments for the daemon, after `--`.
    #[arg(last = true)]
    pub(crate) flags: Vec<String>,
}

/// A way to hurt a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Case {
    /// 15,000 connections, each with a waiting long poll.
    Polls,
    /// 500 clients that push bodies of 4 MiB for 20 seconds, faster than the disk takes them.
    Bodies,
    /// 100,000 queues, created and deleted.
    Queues,
}

fn scale(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number > 0.0 && number <= 1.0 => Ok(number),
        _ => Err("a number above 0 and up to 1 is needed".to_owned()),
    }
}

fn document(text: &str) -> Result<String, String> {
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!("expected one JSON document: {error}")),
    }
}

fn documents(path: &str) -> Result<std::sync::Arc<[String]>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    if text.is_empty() {
        return Err("expected one JSON document per line".to_owned());
    }
    Ok(text.lines().map(str::to_owned).collect())
}

fn push_only(_: &str) -> Result<String, String> {
    Err("pipeline reads the time of each push from its payload; use --payload".to_owned())
}

fn exponent(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number| (0.0..=10.0).contains(number));
    number.ok_or_else(|| "expected a number from 0 to 10".to_owned())
}

pub(crate) fn one_to(most: usize) -> impl Fn(&str) -> Result<usize, String> + Clone + Send + Sync + 'static {
    move |text| match text.parse() {
        Ok(number) if (1..=most).contains(&number) => Ok(number),
        _ => Err(format!("a whole number from 1 to {most} is needed")),
    }
}

pub(crate) fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number > 0.0 && number <= 86_400.0 => Ok(number),
        _ => Err("seconds above 0 and up to 86400 are needed".to_owned()),
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.01..=10_000_000.0).contains(&number) => Ok(number),
        _ => Err("requests per second from 0.01 to 10000000 are needed".to_owned()),
    }
}

/// Names go into paths, queries and JSON as they are, so only characters that need no escape anywhere.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if !text.is_empty() && text.len() <= 200 && text.bytes().all(plain) {
        Ok(text.to_owned())
    } else {
        Err("1 to 200 letters, digits, '-', '_' or '.' are needed".to_owned())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn names_need_no_escapes() {
        assert_eq!(name("orders.eu-1_x").unwrap(), "orders.eu-1_x");
        for bad in ["", "a b", "a/b", "a\"b", "ü"] {
            assert!(name(bad).is_err(), "{bad}");
        }
    }
}
