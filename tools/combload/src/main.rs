//! Load generator and judge for the HTTP protocol that Comb speaks.
//!
//! Purpose: figures about a running broker as one JSON line per run, and the verdict whether what it accepted is
//! still there. `abuse` and `bench` start their own brokers.
//!
//! Invariants:
//! - Memory is bounded by the options: connections, batch and payload; `verify` and `pipeline` add one bit per
//!   message and 56 bytes per request, or per message with `--spread`, and `orders` one byte per order.
//!   `bench --sustained` keeps these only for undelivered messages.
//! - Every latency of a paced run counts from the moment at which the request was due, so that a stalled server
//!   cannot hide requests that were never sent.
//! - A run that met any error ends with a failing exit code.
//!
//! Must not: link the daemon. It knows the wire only.

mod abuse;
mod args;
mod attempts;
mod bare;
mod bench;
mod body;
mod client;
mod consume;
mod ids;
mod keyed;
mod keys;
mod ledger;
mod orders;
mod pipeline;
mod plot;
mod push;
mod resend;
mod samples;
mod scratch;
mod security;
mod stats;
mod transact;
mod verify;
mod wire;

use std::process::ExitCode;

use thiserror::Error;

use crate::args::{Args, Command};
use crate::stats::Report;

/// Why a run could not be made at all.
#[derive(Debug, Error)]
pub(crate) enum LoadError {
    /// Nothing answers at the address.
    #[error("connecting to {address}: {source}; start the server first, or give its address with --address")]
    Connect {
        /// Where.
        address: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The benchmark cannot start or continue.
    #[error("{0}")]
    Bench(String),
    /// The benchmark got SIGINT or SIGTERM.
    #[error("interrupted before the report was complete")]
    Interrupted,
    /// A certificate, key or token cannot be used.
    #[error("{0}")]
    Security(Box<dyn std::error::Error + Send + Sync>),
    /// The ledger cannot be read or written.
    #[error("ledger {path}: {source}")]
    Ledger {
        /// Which file.
        path: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The ledger holds something that is no ledger line.
    #[error("ledger {path}, line {line}: not a line that `push --ledger` writes")]
    LedgerLine {
        /// Which file.
        path: String,
        /// Which line, from 1.
        line: usize,
    },
    /// The sample file cannot be written.
    #[error("writing {path}: {source}; give --samples a writable path")]
    Samples {
        /// The file.
        path: std::path::PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// No picture.
    #[error("{text}")]
    Plot {
        /// Which file, and why.
        text: String,
    },
    /// The payload is too small for what has to be in it.
    #[error("--payload {asked}: at least {least} bytes are needed for producer, sequence and time")]
    Payload {
        /// What was asked for.
        asked: usize,
        /// What is possible.
        least: usize,
    },
    /// A daemon of our own cannot be started, read or watched.
    #[error("{text}: {source}")]
    Daemon {
        /// What was tried.
        text: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// An answer that the load does not allow.
    #[error("{what} was answered {status}: {text}")]
    Unexpected {
        /// The request.
        what: &'static str,
        /// Its status.
        status: u16,
        /// The beginning of its body.
        text: String,
    },
    /// An answer that did not come.
    #[error("{what} was not answered: {text}")]
    Unanswered {
        /// The request.
        what: &'static str,
        /// Why.
        text: String,
    },
    /// This process may not open enough files.
    #[error(
        "{needed} open files are needed and {allowed} are allowed: raise the limit (ulimit -Hn), or ask for fewer connections"
    )]
    Files {
        /// What the load takes.
        needed: u64,
        /// The hard limit.
        allowed: u64,
    },
    /// The runtime could not be started.
    #[error("starting the runtime: {source}")]
    Runtime {
        /// What the system said.
        source: std::io::Error,
    },
    /// A port cannot be listened on.
    #[error("listening on port {port}: {source}; choose another one with --port")]
    Listen {
        /// Which port.
        port: u16,
        /// What the system said.
        source: std::io::Error,
    },
}

/// Runs the subcommand and prints its line; whether everything went well.
async fn run(args: &Args) -> Result<bool, LoadError> {
    args.security.install().map_err(LoadError::Security)?;
    let report: Report = match &args.command {
        Command::Bench(options) => return bench::run(options, args.threads).await,
        Command::Push(options) => push::run(args, options).await?,
        Command::Drain(options) => consume::drain(args, options).await?,
        Command::Ack(options) => consume::ack(args, options).await?,
        Command::Transact(options) => consume::transact(args, options).await?,
        Command::Put(options) => keyed::put(args, options).await?,
        Command::Schedule(options) => keyed::schedule(args, options).await?,
        Command::Pipeline(options) => pipeline::run(args, options, None).await?,
        Command::Verify(options) => verify::run(args, options).await?,
        Command::Resend(options) => resend::run(&args.address, options).await?,
        Command::Server204(options) => bare::run(options).await?,
        Command::Plot(options) => return plot::run(options).map(|()| true),
        Command::Orders(options) => return orders::run(&args.address, options).await,
        Command::Abuse(options) => return abuse::run(options).await,
    };
    println!("{}", report.line(args.command.name(), &args.command));
    Ok(!report.failed())
}

fn main() -> ExitCode {
    let args = Args::from_command_line();
    let runtime = if args.threads == 1 {
        tokio::runtime::Builder::new_current_thread().enable_all().build()
    } else {
        tokio::runtime::Builder::new_multi_thread().worker_threads(args.threads).enable_all().build()
    };
    let outcome = match runtime {
        Ok(runtime) => runtime.block_on(run(&args)),
        Err(source) => Err(LoadError::Runtime { source }),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("combload: {error}");
            ExitCode::from(2)
        }
    }
}
