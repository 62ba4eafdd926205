//! `combctl status`

pub(crate) mod problems;
mod shards;

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use self::problems::Severity;
use super::contracts::lost_interval;
use super::print::{self, Column, number, plain, rows, seconds, size, text};
use super::{Client, Route, Session, input};
use crate::failure::Failure;

/// Without `--wait`, how long a daemon with many partitions may take to check its queues. It starts that on request.
const CHECK_WAIT: Duration = Duration::from_secs(30);

const HEALTH: &[Column] = &[
    ("url", "/url", plain),
    ("state", "/state", plain),
    ("problems", "/problems", problems::codes),
    ("version", "/health/version", plain),
    ("I/O backend", "/health/backend", plain),
];

const OVERVIEW: &[Column] = &[
    ("queues", "/queues", plain),
    ("partitions", "/partitions", plain),
    ("messages", "/messages/total", plain),
    ("pending", "/messages/pending", plain),
    ("leased", "/messages/processing", plain),
    ("dead letters", "/messages/deadLetter", plain),
    ("largest lag", "/lag/offset/max", plain),
    ("oldest unread", "/lag/time/max", seconds),
    ("pushed", "/throughput/ingestedPerSecond", rate),
    ("processed", "/throughput/processedPerSecond", rate),
];

/// The counts, with their age if they are not new.
fn overview(counts: &Value) -> String {
    let age: &[Column] = &[("age of these counts", "/statsAge", seconds)];
    print::summary(&[OVERVIEW, if number(&counts["statsAge"]) > 0 { age } else { &[] }].concat(), counts)
}

const DISK: &[Column] = &[("reclaimable disk space", "/reclaimableBytes", size)];

const MEMORY: &[Column] = &[
    ("memory limit", "", limit),
    ("memory in use", "/anonymousBytes", size),
    ("memory accounted", "/accountedBytes", size),
    ("memory reserved", "/reservedBytes", size),
];

const MEMORY_PARTS: &[Column] = &[("MEMORY PART", "/name", plain), (">SIZE", "/bytes", size)];

fn limit(memory: &Value) -> String {
    match number(&memory["limitBytes"]) {
        0 => "none".to_owned(),
        _ => format!("{} ({})", size(&memory["limitBytes"]), plain(&memory["limitSource"])),
    }
}

/// The memory limit with its use, and the parts that are not empty, largest first.
fn memory_sections(memory: &Value) -> [String; 2] {
    let mut parts = rows(&memory["parts"]).to_vec();
    parts.retain(|part| number(&part["bytes"]) > 0);
    parts.sort_by_key(|part| std::cmp::Reverse(number(&part["bytes"])));
    [print::summary(MEMORY, memory), print::table(MEMORY_PARTS, &parts)]
}

fn rate(value: &Value) -> String {
    value.as_f64().map_or_else(|| "-".into(), |rate| format!("{rate:.1}/s"))
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Wait up to this long for the daemon to become ready. Problems then fail the command only with --fail-on.
    #[arg(long, value_name = "DURATION", value_parser = input::duration)]
    wait: Option<Duration>,
    /// Exit with status 1 if a problem is at least this severe [default: critical]. With --wait, wait until none is.
    #[arg(long, value_name = "SEVERITY")]
    fail_on: Option<Severity>,
}

/// The health report, which a daemon that is not ready sends with status 503.
fn health(client: &Client) -> Result<Value, Failure> {
    let response = client.send(&Method::GET, &Route::root("/health"), Bytes::new())?;
    let health = serde_json::from_slice::<Value>(response.body()).ok();
    health.filter(|health| health["phase"].is_string()).ok_or_else(|| client.rejection(&response))
}

/// The daemon's phase, unless its storage is ready and only a key is missing.
fn state(health: &Value) -> &str {
    match text(&health["phase"]) {
        "ready" if !rows(&health["encryptionErrors"]).is_empty() => "encryption key missing",
        "recovering" if health["raft"]["storageReady"] == true => "token keys unavailable",
        phase => phase,
    }
}

/// The status of one daemon or shard.
struct Report {
    json: Value,
    problems: problems::Found,
    /// The command's result.
    result: Result<bool, Failure>,
}

/// Whether the daemon serves requests.
pub(super) fn serves(health: &Value) -> bool {
    matches!(text(&health["phase"]), "ready" | "full")
}

impl Status {
    fn threshold(&self) -> Option<Severity> {
        self.fail_on.or(self.wait.is_none().then_some(Severity::Critical))
    }

    fn passes(&self, health: &Value, found: &problems::Found) -> bool {
        state(health) == "ready" && self.threshold().is_none_or(|threshold| !found.reaches(threshold))
    }

    /// Waits as long as the options say, and returns the problems and the health of one daemon or shard.
    fn check(&self, client: &Client, started: Instant) -> Result<(problems::Found, Value), Failure> {
        loop {
            let checked = health(client).map(|health| (problems::fetch(client, &health), health));
            let wait = match &checked {
                Ok((found, health)) if self.passes(health, found) => match self.threshold() {
                    Some(_) if found.is_checking => self.wait.unwrap_or(CHECK_WAIT),
                    _ => Duration::ZERO,
                },
                _ => self.wait.unwrap_or_default(),
            };
            if started.elapsed() >= wait {
                return checked;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Reads the statistics of one daemon or shard.
    fn report(&self, client: &Client, (problems, health): (problems::Found, Value)) -> Report {
        let is_ready = state(&health) == "ready";
        let route = Route::api(&["resources", "overview"]).with("recent", true);
        let overview = serves(&health).then(|| client.get::<Value>(&route)).transpose();
        // The health report is public, so it is printed even if the statistics are denied.
        let numbers = overview.as_ref().ok().and_then(Option::as_ref);
        let memory = numbers.map(|_| client.get::<Value>(&Route::api(&["status", "memory"]))).transpose();
        // A scoped token may not read it.
        let compaction = numbers.and_then(|_| super::compact::status(client).ok());
        let json = json!({
            "url": client.url,
            "ready": is_ready,
            "state": if is_ready && problems.reaches(Severity::Critical) { "degraded" } else { state(&health) },
            "problems": problems.rows,
            "health": health,
            "overview": numbers,
            "memory": memory.as_ref().ok(),
            "compaction": compaction,
            "lookupPeriod": numbers.map(|_| lost_interval::period(client)),
        });
        let is_undecided = self.fail_on.is_some() && problems.is_checking;
        Report {
            json,
            result: overview.and(memory).map(|_| self.passes(&health, &problems) && !is_undecided),
            problems,
        }
    }

    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (Session { client, output }, started) = (session, Instant::now());
        let checked = self.check(&client.alone(), started)?;
        // The status of a replaced daemon must not show the deployment that runs without it.
        if serves(&checked.1)
            && !checked.0.rows.iter().any(|problem| problem["code"] == "shard_inactive")
            && let Ok(Some(map)) = client.discover()
        {
            return shards::run(self, session, &map, started);
        }
        let Report { json: report, problems, result } = self.report(&client.alone(), checked);
        let part = |key: &str| Some(&report[key]).filter(|part| !part.is_null());
        let numbers = part("overview").map(overview).unwrap_or_default();
        let [limit, parts] = part("memory").map(memory_sections).unwrap_or_default();
        let disk = part("compaction").map(|it| print::summary(DISK, it)).unwrap_or_default();
        let period = lost_interval::describe(&report["lookupPeriod"]);
        print::result(
            *output,
            &report,
            &[print::summary(HEALTH, &report), period, numbers, disk, limit, parts],
        )?;
        problems.print(client);
        result
    }
}
