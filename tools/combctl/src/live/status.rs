//! `combctl status`

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::print::{self, Column, plain, rows, seconds, text};
use super::{Client, Route, Session, input};
use crate::failure::Failure;
use crate::output::warn;

const HEALTH: &[Column] = &[
    ("url", "/url", plain),
    ("state", "/state", plain),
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

fn rate(value: &Value) -> String {
    value.as_f64().map_or_else(|| "-".into(), |rate| format!("{rate:.1}/s"))
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Wait up to this long for the daemon to become ready.
    #[arg(long, value_name = "DURATION", value_parser = input::duration)]
    wait: Option<Duration>,
}

/// The health report, which a daemon that is not ready sends with status 503.
fn health(client: &Client) -> Result<Value, Failure> {
    let response = client.send(&Method::GET, &Route::root("/health"), Bytes::new())?;
    let health = serde_json::from_slice::<Value>(response.body()).ok();
    health.filter(|health| health["phase"].is_string()).ok_or_else(|| client.rejection(&response))
}

/// The daemon's phase, unless it is ready but cannot serve its encrypted queues.
fn state(health: &Value) -> &str {
    match text(&health["phase"]) {
        "ready" if !rows(&health["encryptionErrors"]).is_empty() => "encryption key missing",
        phase => phase,
    }
}

impl Status {
    pub(super) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        let started = Instant::now();
        let health = loop {
            let health = health(client);
            if health.as_ref().is_ok_and(|health| state(health) == "ready")
                || started.elapsed() >= self.wait.unwrap_or_default()
            {
                break health?;
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        let is_ready = state(&health) == "ready";
        let overview = matches!(text(&health["phase"]), "ready" | "full")
            .then(|| client.get::<Value>(&Route::api(&["resources", "overview"])))
            .transpose();
        // The health report is public, so it is printed even if the statistics are denied.
        let numbers = overview.as_ref().ok().and_then(Option::as_ref);
        let report = json!({
            "url": client.url,
            "ready": is_ready,
            "state": state(&health),
            "health": health,
            "overview": numbers,
        });
        let numbers = numbers.map(|numbers| print::summary(OVERVIEW, numbers)).unwrap_or_default();
        print::result(*output, &report, &[print::summary(HEALTH, &report), numbers])?;
        if let Some(cause) = health["cause"].as_str() {
            warn(cause);
        }
        rows(&health["encryptionErrors"]).iter().map(text).for_each(warn);
        rows(&report["overview"]["warnings"]).iter().map(text).for_each(warn);
        overview.map(|_| is_ready)
    }
}
