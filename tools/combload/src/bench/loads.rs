//! The loads of the benchmark. Each runs on an empty daemon, which is then killed, restarted and read to its end.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Parser;
use serde::Serialize;

use super::Bench;
use super::host::{isolated, proc_field};
use super::space::Budget;
use crate::args::{Args, Command, Push};
use crate::ledger::Ledger;
use crate::scratch::{Daemon, Directory, failed};
use crate::stats::{Report, Sample, Tally};
use crate::{LoadError, consume, push, verify};

#[derive(Clone, Copy, PartialEq, Serialize)]
pub(super) enum Kind {
    Push,
    /// Two requests for each batch.
    PopThenAck,
    /// One request for each batch.
    AckAndPop,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Load {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) kind: Kind,
    pub(super) batch: u64,
    pub(super) connections: u64,
    #[serde(skip)]
    pub(super) has_curve: bool,
}

const fn load(name: &'static str, title: &'static str, kind: Kind, batch: u64, connections: u64) -> Load {
    Load { name, title, kind, batch, connections, has_curve: false }
}

const BATCHES: Load = load("push-100x16", "push batches of 100", Kind::Push, 100, 16);

/// The names are those of the comparison in `benches`.
pub(super) const LOADS: [Load; 8] = [
    load("push-1x1", "single pushes, 1 connection", Kind::Push, 1, 1),
    Load { has_curve: true, ..load("push-1x64", "single pushes, 64 connections", Kind::Push, 1, 64) },
    load("push-1x256", "single pushes, 256 connections", Kind::Push, 1, 256),
    Load { has_curve: true, ..BATCHES },
    load("drain-100x16", "pop and ack batches of 100", Kind::PopThenAck, 100, 16),
    load("drain-10x16", "pop and ack batches of 10", Kind::PopThenAck, 10, 16),
    load("drain-1x16", "pop and ack single messages", Kind::PopThenAck, 1, 16),
    load("drain-1x16-combined", "ack and pop single messages, one request", Kind::AckAndPop, 1, 16),
];

/// The offered loads of a curve, as fractions of the measured throughput.
const FRACTIONS: [f64; 6] = [0.1, 0.25, 0.5, 0.75, 0.9, 1.1];

#[derive(Serialize)]
pub(super) struct Throughput {
    pub(super) load: Load,
    pub(super) sample: Sample,
    /// Whether the disk budget ended the pushes.
    pub(super) is_capped: bool,
    pub(super) verified: u64,
}

#[derive(Serialize)]
pub(super) struct Curve {
    pub(super) load: Load,
    /// Offered messages per second, and the outcome.
    pub(super) points: Vec<(f64, Sample)>,
    pub(super) verified: u64,
}

pub(super) struct Runner<'a, 'b> {
    pub(super) options: &'a Bench,
    executable: &'b Path,
    pub(super) directory: &'b Directory,
    budget: Budget,
    /// The title of the current load.
    title: &'static str,
    pub(super) backend: String,
    pub(super) failures: Vec<String>,
}

impl<'a, 'b> Runner<'a, 'b> {
    pub(super) fn new(
        options: &'a Bench,
        executable: &'b Path,
        directory: &'b Directory,
        budget: Budget,
    ) -> Self {
        Runner {
            options,
            executable,
            directory,
            budget,
            title: "",
            backend: String::new(),
            failures: Vec::new(),
        }
    }

    /// Runs a load at full speed.
    pub(super) async fn throughput(&mut self, load: Load) -> Result<Throughput, LoadError> {
        let daemon = self.begin(load).await?;
        let Load { kind, batch, connections, .. } = load;
        let seconds = self.options.seconds;
        let (pushes, length) = match kind {
            Kind::Push => (load, seconds),
            // Smaller batches drain more slowly, so a shorter backlog lasts as long.
            _ => (BATCHES, seconds * (batch as f64 / BATCHES.batch as f64).sqrt()),
        };
        let limit = self.budget.messages(pushes.batch, self.options.payload);
        let mut sample = self.push(&daemon, pushes, length, limit, None).await?;
        let is_capped = sample.messages >= limit;
        let ledger = self.read_ledger()?;
        if kind != Kind::Push {
            settle(&daemon).await;
            let form = if kind == Kind::AckAndPop { "--ack-and-pop" } else { "" };
            let flags = format!("--batch={batch} --connections={connections} --seconds={seconds} {form}");
            sample = self.drain(&daemon, &flags, &ledger).await?;
        }
        Ok(Throughput { load, sample, is_capped, verified: self.verify(daemon, &ledger).await? })
    }

    /// Pushes at fixed rates up to a little more than `maximum` messages per second.
    pub(super) async fn curve(&mut self, load: Load, maximum: f64) -> Result<Curve, LoadError> {
        let daemon = self.begin(load).await?;
        let share =
            self.budget.messages(load.batch, self.options.payload) as f64 / FRACTIONS.iter().sum::<f64>();
        let mut points = Vec::new();
        for fraction in FRACTIONS {
            let (offered, limit) = (maximum * fraction, (share * fraction) as u64);
            let rate = Some(offered / load.batch as f64);
            points.push((offered, self.push(&daemon, load, self.options.seconds / 2.0, limit, rate).await?));
        }
        let ledger = self.read_ledger()?;
        Ok(Curve { load, points, verified: self.verify(daemon, &ledger).await? })
    }

    async fn begin(&mut self, load: Load) -> Result<Daemon, LoadError> {
        self.title = load.title;
        let daemon = self.start().await?;
        settle(&daemon).await;
        self.backend = daemon.logged("backend").unwrap_or_else(|| "unknown".to_owned());
        Ok(daemon)
    }

    async fn start(&self) -> Result<Daemon, LoadError> {
        let mut command = isolated(self.executable);
        command.arg("--log-json=true");
        Daemon::start(command, self.directory, 0).await
    }

    fn ledger_path(&self) -> PathBuf {
        self.directory.path.join("ledger")
    }

    fn read_ledger(&self) -> Result<Arc<Mutex<Ledger>>, LoadError> {
        Ledger::read(&self.ledger_path()).map(Mutex::new).map(Arc::new)
    }

    async fn push(
        &mut self,
        daemon: &Daemon,
        Load { batch, connections, .. }: Load,
        seconds: f64,
        limit: u64,
        rate: Option<f64>,
    ) -> Result<Sample, LoadError> {
        let (partitions, payload) = (connections.min(64), self.options.payload);
        let flags = format!(
            "--batch={batch} --connections={connections} --partitions={partitions} --payload={payload}"
        );
        let args = arguments(&daemon.address, "push", &flags);
        let Command::Push(defaults) = &args.command else { unreachable!() };
        let ledger = Some(self.ledger_path());
        let mut options = Push { seconds, rate, messages_max: Some(limit), ledger, ..defaults.clone() };
        options.messages.ids = self.options.ids;
        self.complete(push::run(&args, &options)).await
    }

    async fn drain(
        &mut self,
        daemon: &Daemon,
        flags: &str,
        ledger: &Arc<Mutex<Ledger>>,
    ) -> Result<Sample, LoadError> {
        let args = arguments(&daemon.address, "drain", flags);
        let Command::Drain(options) = &args.command else { unreachable!() };
        self.complete(consume::drain_part(&args, options, ledger)).await
    }

    async fn complete(
        &mut self,
        run: impl Future<Output = Result<Report, LoadError>>,
    ) -> Result<Sample, LoadError> {
        let timeout = Duration::from_secs_f64(120.0 + 20.0 * self.options.seconds);
        while_responding(self.title, self.directory, timeout, run).await.map(|report| self.record(&report))
    }

    fn record(&mut self, report: &Report) -> Sample {
        let sample = report.sample();
        self.failures
            .extend(sample.errors.iter().map(|(kind, count)| format!("{}: {count} {kind}", self.title)));
        sample
    }

    /// After SIGKILL, exactly the confirmed messages that were not acknowledged must arrive. Deletes the data, and returns
    /// the number of confirmed messages.
    async fn verify(&mut self, daemon: Daemon, ledger: &Arc<Mutex<Ledger>>) -> Result<u64, LoadError> {
        drop(daemon);
        let daemon = self.start().await?;
        let batch = ((1 << 20) / self.options.payload).min(1000);
        self.drain(&daemon, &format!("--batch={batch} --connections=8 --seconds=86400"), ledger).await?;
        drop(daemon);
        let ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
        let mut tally = Tally::new();
        verify::conclude(&ledger, &mut tally);
        self.record(&tally.report(Duration::ZERO));
        std::fs::remove_dir_all(self.directory.path.join("data"))
            .and_then(|()| std::fs::remove_file(self.ledger_path()))
            .map_err(failed("emptying", &self.directory.path))?;
        Ok(ledger.remainder().stored)
    }
}

/// Awaits a load, and quotes the daemon's log if it hangs or has exited.
pub(super) async fn while_responding<T>(
    title: &str,
    directory: &Directory,
    timeout: Duration,
    run: impl Future<Output = Result<T, LoadError>>,
) -> Result<T, LoadError> {
    if let Ok(outcome) = tokio::time::timeout(timeout, run).await
        && !matches!(outcome, Err(LoadError::Connect { .. }))
    {
        return outcome;
    }
    let last = directory.last_log_line();
    Err(LoadError::Bench(format!(
        "{title}: the daemon stopped responding; look for disk errors or lack of memory in the kernel log. \
         Its own log ends with: {last}"
    )))
}

/// Parses a command line, so that every other option has its default.
pub(super) fn arguments(address: &str, subcommand: &str, flags: &str) -> Args {
    let words = ["combload", "--address", address, subcommand].into_iter().chain(flags.split_whitespace());
    Args::try_parse_from(words).expect("the flags of a load are valid")
}

/// Waits up to ten seconds until the daemon has stopped preallocating files and writing indexes.
async fn settle(daemon: &Daemon) {
    let written = || proc_field(daemon.proc_file("io"), "wchar");
    for _ in 0..100 {
        let before = written();
        tokio::time::sleep(Duration::from_millis(100)).await;
        if written() == before {
            return;
        }
    }
}
