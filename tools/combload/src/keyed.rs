//! `put` and `schedule`: batches of key-value writes or timers from many connections.
//!
//! A request costs a few copies of prepared text and the digits of its keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::Deserialize;
use tokio::task::JoinSet;

use crate::LoadError;
use crate::args::{Args, Put, Schedule, Writes};
use crate::body::{json_string, patch};
use crate::client::Client;
use crate::consume::{parse, post};
use crate::push::gather;
use crate::stats::{Pacer, Report, Tally};

/// A kind of operation.
trait Operations: Send + Sync + 'static {
    const PATH: &str;

    /// Appends the JSON of the run's operation with this number.
    fn write(&self, body: &mut Vec<u8>, number: u64);
}

/// A 16-byte key. Distinct numbers give distinct keys, scattered over the key space.
fn key(number: u64) -> [u8; 16] {
    let mut digits = [0; 16];
    patch(&mut digits, number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    digits
}

struct Puts {
    /// Everything before the key.
    head: String,
    keys: u64,
}

impl Operations for Puts {
    const PATH: &str = "/api/v1/kv";

    fn write(&self, body: &mut Vec<u8>, number: u64) {
        body.extend_from_slice(self.head.as_bytes());
        body.extend_from_slice(&key(number % self.keys));
        body.extend_from_slice(b"\"}");
    }
}

struct Timers {
    /// The fields that all timers share.
    head: String,
    partitions: u64,
    /// Since the Unix epoch.
    due: Duration,
}

impl Operations for Timers {
    const PATH: &str = "/api/v1/timers";

    fn write(&self, body: &mut Vec<u8>, number: u64) {
        let delay =
            self.due.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default()).as_micros().div_ceil(1000);
        let (key, partition) = (key(number), number % self.partitions);
        let key = String::from_utf8_lossy(&key);
        let tail =
            format!(r#""timerKey":"{key}","txn":"{key}","partition":"p{partition:07x}","delayMs":{delay}}}"#);
        body.extend_from_slice(self.head.as_bytes());
        body.extend_from_slice(tail.as_bytes());
    }
}

/// Runs `put`.
///
/// # Errors
/// The server is unreachable, or the payload is too small.
pub(crate) async fn put(args: &Args, options: &Put) -> Result<Report, LoadError> {
    let (namespace, value) = (&options.namespace, json_string(options.writes.payload)?);
    let expiry =
        options.ttl.map_or_else(|| r#""forever":true"#.to_owned(), |ttl| format!(r#""ttlSeconds":{ttl}"#));
    let head = format!(r#"{{"op":"put","ns":"{namespace}",{expiry},"value":{value},"key":""#);
    run(args, &options.writes, Puts { head, keys: options.keys.map_or(u64::MAX, u64::from) }).await
}

/// Runs `schedule`.
///
/// # Errors
/// The server is unreachable, or the payload is too small.
pub(crate) async fn schedule(args: &Args, options: &Schedule) -> Result<Report, LoadError> {
    let (queue, payload) = (&options.queue, BASE64_STANDARD.encode(json_string(options.writes.payload)?));
    let head = format!(r#"{{"op":"schedule","queue":"{queue}","payload":"{payload}","#);
    let timers =
        Timers { head, partitions: options.partitions as u64, due: Duration::from_secs(options.due_at) };
    run(args, &options.writes, timers).await
}

async fn run(args: &Args, options: &Writes, operations: impl Operations) -> Result<Report, LoadError> {
    let mut clients = Vec::with_capacity(options.connections);
    for _ in 0..options.connections {
        clients.push(Client::connect(&args.address).await?);
    }
    let (batch, count) = (options.batch as u64, options.count.unwrap_or(u64::MAX));
    let load = Arc::new(Load { operations, batch, count, next: AtomicU64::new(0) });
    let (start, length) = (Instant::now(), Duration::from_secs_f64(options.seconds));
    let mut workers = JoinSet::new();
    for (worker, client) in clients.into_iter().enumerate() {
        let pacer = Pacer::new(options.rate, options.connections, worker, start, length);
        workers.spawn(Arc::clone(&load).work(client, pacer));
    }
    Ok(gather(workers).await?.report(start.elapsed()))
}

/// What the workers of a run share.
struct Load<O> {
    operations: O,
    batch: u64,
    count: u64,
    /// The first operation that no worker has taken.
    next: AtomicU64,
}

#[derive(Deserialize)]
struct Response {
    results: Vec<Outcome>,
}

#[derive(Deserialize)]
struct Outcome {
    #[serde(alias = "ok")]
    applied: bool,
}

impl<O: Operations> Load<O> {
    async fn work(self: Arc<Self>, mut client: Client, mut pacer: Pacer) -> Result<Tally, LoadError> {
        let (mut tally, mut capacity) = (Tally::new(), 0);
        while let Some(begun) = pacer.turn().await {
            let Some((body, sent)) = self.next_body(capacity) else { return Ok(tally) };
            capacity = body.len();
            let response = post(&mut client, O::PATH, body, &mut tally).await?;
            tally.latency.record(begun.elapsed());
            if let Some(Response { results }) = response.and_then(|body| parse(O::PATH, &body, &mut tally)) {
                let applied = results.iter().filter(|outcome| outcome.applied).count() as u64;
                tally.messages += applied;
                tally.errors.add("not_applied", sent.abs_diff(applied));
            }
        }
        tally.unsent(&pacer, 1);
        Ok(tally)
    }

    /// The next request and the number of its operations, unless all have been sent.
    fn next_body(&self, capacity: usize) -> Option<(Bytes, u64)> {
        let first = self.next.fetch_add(self.batch, Ordering::Relaxed);
        let count = self.count.saturating_sub(first).min(self.batch);
        let mut body = Vec::with_capacity(capacity);
        for number in first..first + count {
            body.extend_from_slice(if number == first { br#"{"operations":["# } else { b"," });
            self.operations.write(&mut body, number);
        }
        body.extend_from_slice(b"]}");
        (count > 0).then(|| (body.into(), count))
    }
}
