//! `combsim`: histories by seed from the command line.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use clap::{Parser, Subcommand};
use combsim::cluster::Counts;
use combsim::damage::{Ended, Hurt};
use combsim::failure::{Failure, Invariant};
use combsim::history::{Broken, History};

/// Runs the daemon's core over a simulated disk and judges every answer and every restart.
///
/// Exit status: 0 when every history keeps every rule, 1 with the seed and the rule otherwise.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run many histories, and corrupt the files of one in eleven.
    ///
    /// The first failure of each kind is minimized and printed as an argument for `seed`.
    Run {
        /// Range of seeds, excluding the end: `0..1000`.
        #[arg(long, default_value = "0..1000", value_parser = range)]
        seeds: std::ops::Range<u64>,
        /// Continue with further seeds for this many hours; `inf` for no limit.
        #[arg(long, default_value_t = 0.0)]
        hours: f64,
        /// Number of threads; one per core by default.
        #[arg(long)]
        threads: Option<usize>,
        /// Append failures to this file, in the format of `tools/combsim/bugs.txt`.
        #[arg(long)]
        bugs: Option<PathBuf>,
    },
    /// Run histories and corrupt their files.
    Damage {
        /// Range of seeds, excluding the end: `0..1000`.
        #[arg(long, default_value = "0..100", value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
    /// Run histories of key-value state, locks, timers and streams, up to the first failure.
    State {
        /// Range of seeds, excluding the end: `0..1000`.
        #[arg(long, default_value = "0..100", value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
    /// Run histories of effects, lookups and local commits, up to the first failure.
    Effects {
        /// Range of seeds, excluding the end: `0..1000`.
        #[arg(long, default_value = "0..100", value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
    /// Compare a broker in memory with one that pages, compresses, offloads and restarts.
    Equivalence {
        /// Range of seeds, excluding the end: `0..1000`.
        #[arg(long, default_value = "0..100", value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
    /// Run histories of three or five replicated nodes, with network and disk faults.
    Cluster(Counted),
    /// Run histories of a shop whose daemon or cluster is restored and rolled back.
    Restores(Counted),
    /// Write the data directory of a killed history, for upgrade tests.
    Leave {
        /// The seed.
        seed: u64,
        /// Directory to create.
        dir: PathBuf,
    },
    /// Run one history. A failure is minimized, except with `--trace`.
    Seed {
        /// A seed, or an entry from the output of `run` or from `tools/combsim/bugs.txt`.
        history: History,
        /// Print each event and the daemon's log.
        #[arg(long)]
        trace: bool,
    },
}

/// Histories that count their events.
#[derive(Debug, clap::Args)]
struct Counted {
    /// Range of seeds, excluding the end: `0..1000`.
    #[arg(long, default_value = "0..1000", value_parser = range)]
    seeds: std::ops::Range<u64>,
    /// Number of threads.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Print each event and the nodes' logs; use it with one seed.
    #[arg(long)]
    trace: bool,
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let (first, end) = text.split_once("..").ok_or("write first..end")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let range = number(first)?..number(end)?;
    if range.is_empty() { Err("the range is empty".to_owned()) } else { Ok(range) }
}

fn main() -> ExitCode {
    match Args::parse().command {
        Command::Run { seeds, hours, threads, bugs } => run(seeds, hours, threads, bugs.as_deref()),
        Command::Damage { seeds } => damage(seeds),
        Command::State { seeds } => state(seeds),
        Command::Effects { seeds } => effects(seeds),
        Command::Equivalence { seeds } => equivalence(seeds),
        Command::Cluster(options) => counted(options, combsim::cluster::run),
        Command::Restores(options) => counted(options, combsim::restores::run),
        Command::Leave { seed, dir } => leave(seed, &dir),
        Command::Seed { history, trace } => one(&history, trace),
    }
}

fn effects(mut seeds: std::ops::Range<u64>) -> ExitCode {
    if let Some((seed, failure)) = seeds.find_map(|seed| Some((seed, combsim::effects::run(seed).err()?))) {
        println!("seed {seed}: {failure}");
        return ExitCode::FAILURE;
    }
    println!("the ledger, the provider and the application agree in every history");
    ExitCode::SUCCESS
}

fn equivalence(seeds: std::ops::Range<u64>) -> ExitCode {
    let mut failed = 0;
    for seed in seeds.clone() {
        // A wide history takes several times as long.
        let run =
            if seed.is_multiple_of(10) { combsim::equivalence::run_wide } else { combsim::equivalence::run };
        match std::panic::catch_unwind(|| run(seed).map(drop)) {
            Ok(Ok(())) => continue,
            Ok(Err(failure)) => println!("seed {seed}: {failure}"),
            Err(_) => println!("seed {seed}: a broker panicked"),
        }
        failed += 1;
    }
    println!("seeds {seeds:?}: {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn state(seeds: std::ops::Range<u64>) -> ExitCode {
    let (mut responses, mut interrupted) = (0, 0);
    for seed in seeds {
        match combsim::state::run(seed) {
            Ok(summary) => {
                responses += summary.responses;
                interrupted += summary.interrupted;
            }
            Err(failure) => {
                println!("seed {seed}: {failure}");
                return ExitCode::FAILURE;
            }
        }
    }
    println!("every rule holds for {responses} responses and {interrupted} interrupted requests");
    ExitCode::SUCCESS
}

fn counted(Counted { seeds, threads, trace }: Counted, run: fn(u64) -> Result<Counts, Failure>) -> ExitCode {
    if trace {
        print_log();
    }
    let (began, count) = (Instant::now(), seeds.end - seeds.start);
    let (totals, failures) = combsim::cluster::run_each(seeds, threads, run);
    for (seed, failure) in &failures {
        println!("seed {seed}: {failure}");
    }
    println!("{count} seeds in {:.1} s, {} failed", began.elapsed().as_secs_f64(), failures.len());
    for (event, count) in totals {
        println!("{count:>10} {event}");
    }
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_log() {
    let lines = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).without_time();
    lines.with_target(false).with_ansi(false).with_writer(std::io::stdout).init();
}

fn leave(seed: u64, dir: &Path) -> ExitCode {
    match combsim::leave(seed, dir) {
        Ok(files) => {
            println!("{files} files in {}", dir.display());
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("seed {seed}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn one(history: &History, trace: bool) -> ExitCode {
    if trace {
        print_log();
    }
    match history.run() {
        Ok(finished) => {
            println!("{history}: every rule holds, {:?}", finished.stats);
            ExitCode::SUCCESS
        }
        Err(broken) => {
            if trace {
                println!("{history}: {}", broken.failure);
            } else {
                report(*broken, None);
            }
            ExitCode::FAILURE
        }
    }
}

fn damage(seeds: std::ops::Range<u64>) -> ExitCode {
    let mut failed = 0_u64;
    let mut ends: BTreeMap<String, u64> = BTreeMap::new();
    for seed in seeds {
        for hurt in Hurt::ALL {
            match combsim::run_damaged(seed, hurt) {
                Ok(Ended::Isolated(pieces)) => {
                    let what = if pieces > 0 { "isolated" } else { "no loss" };
                    *ends.entry(format!("{hurt:?}: {what}")).or_default() += 1;
                }
                Ok(ended) => *ends.entry(format!("{hurt:?}: {ended:?}")).or_default() += 1,
                Err(failure) => {
                    println!("seed {seed}, {hurt:?}: {failure}");
                    failed += 1;
                }
            }
        }
    }
    for (what, count) in ends {
        println!("{count:>8} {what}");
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(seeds: std::ops::Range<u64>, hours: f64, threads: Option<usize>, bugs: Option<&Path>) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(seeds.start);
    // Failures by the rule and the line that found them broken, so that a long run stays small.
    let found: Mutex<BTreeMap<(Invariant, String), u64>> = Mutex::default();
    let threads = threads.or_else(|| std::thread::available_parallelism().ok().map(usize::from)).unwrap_or(1);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end && began.elapsed().as_secs_f64() >= hours * 3600.0 {
                break;
            }
            for broken in History::of(seed).filter_map(|history| history.run().err()) {
                let kind = (broken.failure.invariant, broken.failure.place.to_string());
                let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
                let count = found.entry(kind).or_default();
                *count += 1;
                let is_first = *count == 1;
                drop(found);
                if is_first {
                    report(*broken, bugs);
                }
            }
        }
    };
    std::thread::scope(|scope| (0..threads.max(1)).for_each(|_| drop(scope.spawn(work))));
    let histories = next.into_inner() - seeds.start - threads.max(1) as u64;
    println!("{histories} seeds in {:.1} s", began.elapsed().as_secs_f64());
    let found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    for ((invariant, place), count) in &found {
        println!("{count:>8} broke {invariant:?} at {place}");
    }
    if found.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Makes a failure short, prints it and keeps it.
fn report(broken: Broken, bugs: Option<&Path>) {
    println!("seed {} fails: {}", History { steps: None, ..broken.history.clone() }, broken.failure);
    let steps = broken.len();
    let short = broken.shrunk(History::run);
    println!("{steps} steps became {}: {}\n{}", short.len(), short.failure, short.history);
    let Some(path) = bugs else { return };
    let text = short.failure.to_string();
    let line = format!("{} {}\n", short.history, text.lines().next().unwrap_or_default());
    let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        println!("{} cannot be written: {error}", path.display());
    }
}
