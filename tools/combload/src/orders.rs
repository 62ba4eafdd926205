//! `orders`: a partition per order, produced faster than it is consumed, against a daemon that may be restarted at any time.
//!
//! Producers resend until a push is confirmed. Consumers dead-letter some orders, which an operator replays or purges.
//! Another client sends requests that are costly to parse. At the end the backlog is drained, and every confirmed order
//! must be accounted for. The checker keeps one byte per order.

mod book;
mod clients;
mod connection;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

use self::book::Book;
use self::connection::Connection;
use crate::LoadError;
use crate::args::{name, one_to, seconds};

/// Options of `orders`.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub(crate) struct Options {
    /// Queue. It must be new or empty, and gets a `completedRetentionSeconds` of 1 and a `partitionIdleSeconds` of 5.
    #[arg(long, default_value = "orders", value_parser = name)]
    queue: String,
    /// How long producers run, in seconds.
    #[arg(long, default_value_t = 60.0, value_parser = seconds)]
    seconds: f64,
    /// Maximum time for draining the backlog afterwards, in seconds.
    #[arg(long, default_value_t = 600.0, value_parser = seconds)]
    drain_seconds: f64,
    /// Producers go on after `--seconds` until this many pushes have been rejected for memory, but not after
    /// half of `--drain-seconds`.
    #[arg(long, default_value_t = 0)]
    rejections: u64,
    /// Likewise, until the daemon has this many partitions on disk.
    #[arg(long, default_value_t = 0)]
    stored_partitions: u64,
    /// Orders per second that consumers finish while producers run. Producers run at full speed.
    #[arg(long, default_value_t = 1000, value_parser = one_to(10_000_000))]
    consume_rate: usize,
    /// One order in this many becomes a dead letter. Half of those are replayed, and half purged.
    #[arg(long, default_value_t = 20, value_parser = one_to(1_000_000))]
    fail_one_in: usize,
    /// Size of a dead letter's reason.
    #[arg(long, default_value_t = 8000, value_parser = one_to(1 << 20))]
    reason_bytes: usize,
    /// Size of the requests that consist of tiny items.
    #[arg(long, default_value_t = 8 << 20, value_parser = one_to(64 << 20))]
    hostile_bytes: usize,
}

/// What all clients of a run share.
struct Run {
    options: Options,
    address: String,
    started: Instant,
    book: Mutex<Book>,
}

impl Run {
    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_producing(&self) -> bool {
        let (elapsed, Options { seconds, drain_seconds, rejections, stored_partitions, .. }) =
            (self.started.elapsed().as_secs_f64(), &self.options);
        let is_short = |book: &Book| {
            book.rejected_pushes() < *rejections || book.stored_partitions_max < *stored_partitions
        };
        elapsed < *seconds || (elapsed < seconds + drain_seconds / 2.0 && is_short(&self.book()))
    }

    /// Whether the backlog has drained, or the time for that is up.
    fn is_over(&self) -> bool {
        let is_late =
            self.started.elapsed().as_secs_f64() > self.options.seconds + self.options.drain_seconds;
        is_late || self.book().is_drained
    }
}

/// Prints one line of JSON, and returns whether every check passed.
///
/// # Errors
/// The daemon stayed unreachable, or sent a response that the protocol does not allow.
pub(crate) async fn run(address: &str, options: &Options) -> Result<bool, LoadError> {
    let (options, address) = (options.clone(), address.to_owned());
    let run = Arc::new(Run { options, address, started: Instant::now(), book: Mutex::default() });
    let retention =
        json!({"retentionEnabled": true, "completedRetentionSeconds": 1, "partitionIdleSeconds": 5});
    let body = json!({"queue": run.options.queue, "options": retention}).to_string();
    let mut setup = Connection::new(&run);
    setup.until_accepted("configure", "POST", "/api/v1/configure", body.as_bytes()).await?;

    let mut clients = JoinSet::new();
    for _ in 0..2 {
        clients.spawn(clients::produce(Connection::new(&run)));
    }
    for _ in 0..4 {
        clients.spawn(clients::consume(Connection::new(&run)));
    }
    clients.spawn(clients::resend(Connection::new(&run)));
    clients.spawn(clients::operate(Connection::new(&run)));
    clients.spawn(clients::overload(Connection::new(&run)));
    clients.spawn(clients::watch_memory(Connection::new(&run)));
    let mut outcome = Ok(());
    while outcome.is_ok()
        && let Some(ended) = clients.join_next().await
    {
        outcome = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
    }
    let drained_after = run.started.elapsed().saturating_sub(Duration::from_secs_f64(run.options.seconds));
    let book = run.book();
    let (results, failures) = (book.results(), book.failures());
    let line = json!({
        "mode": "orders", "options": run.options, "drainedAfterSeconds": drained_after.as_secs(), "results": results,
        "failures": failures,
    });
    println!("{line}");
    outcome.map(|()| failures.is_empty())
}
