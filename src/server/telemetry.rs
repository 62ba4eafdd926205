//! The daemon's log: lines or JSON on standard error, times in UTC.
//!
//! Invariant: nobody waits for whoever reads the log. A thread of its own writes it, and lines that find no place there are left out.
//!
//! Must not: hold anything a client sent without bounding it; that is up to whoever logs.

pub mod escape;

use comb_broker::config::Config;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::time::SystemTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Lines that may wait to be written.
const WAITING_LINES: usize = 10_000;

/// Installs the log of this process. A second call does nothing. What waits to be written is, for a second at most, when the guard goes.
pub fn init(config: &Config) -> WorkerGuard {
    // The filter was checked when the configuration was validated.
    let filter = config.log_targets().unwrap_or_else(|_| Targets::new().with_default(LevelFilter::INFO));
    let lines = NonBlockingBuilder::default().buffered_lines_limit(WAITING_LINES).thread_name("log");
    let (writer, guard) = lines.finish(escape::Events(std::io::stderr()));
    let layer = tracing_subscriber::fmt::layer()
        .with_timer(SystemTime)
        .with_writer(writer)
        // It would say so on standard error, and panic where that is what fails: a full disk, or nobody who reads it.
        .log_internal_errors(false)
        .with_ansi(false);
    // It fails only where another log is installed already, as in tests.
    let log = tracing_subscriber::registry().with(filter);
    let _ = if config.log_json { log.with(layer.json()).try_init() } else { log.with(layer).try_init() };
    guard
}
