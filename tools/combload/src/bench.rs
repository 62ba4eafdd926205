//! `bench`: measures a scratch daemon and its disk, and writes an HTML report. See docs/BENCHMARK.md.

mod capacity;
mod disk;
mod host;
mod html;
mod loads;
mod space;
mod sustained;
mod timeline;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, RangedU64ValueParser};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use self::capacity::Capacity;
use self::disk::Disk;
use self::host::Host;
use self::loads::{Curve, LOADS, Runner, Throughput, while_responding};
use self::space::Budget;
use crate::LoadError;
use crate::args::{one_to, seconds};
use crate::ids::Ids;
use crate::scratch::{self, Directory, failed};

/// Options of `bench`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Bench {
    /// An existing directory on the disk to measure. A temporary directory is created in it and removed at the end.
    #[serde(skip)]
    directory: PathBuf,
    /// The report, which must not exist yet; defaults to comb-bench-<time>.html in the current directory.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    out: Option<PathBuf>,
    /// Length of each load. A point of a latency curve takes half as long.
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    seconds: f64,
    /// Maximum disk space to use, at least 1GiB.
    #[arg(long, value_name = "SIZE", default_value = "8GiB", value_parser = space::size)]
    max_disk: u64,
    /// Disk space to leave free, at least 1GiB; defaults to half of the free space.
    #[arg(long, value_name = "SIZE", value_parser = space::size)]
    min_free: Option<u64>,
    /// Payload size in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = RangedU64ValueParser::<u64>::new().range(73..=65_536))]
    payload: u64,
    /// Loads to run, separated by commas and named by batch size and connections; all by default.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(LOADS.map(|load| load.name)))]
    loads: Vec<String>,
    /// Daemon executable; defaults to the `combd` next to this program.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    daemon: Option<PathBuf>,
    /// Kind of transaction id.
    #[arg(long, value_enum, default_value_t)]
    ids: Ids,
    /// Instead of the short loads, push, pop and acknowledge for this long, such as 70m, with retention and one SIGKILL.
    /// The report is then an SVG plot of rate, p99, memory and disk use, with its samples in a CSV file beside it.
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with_all = ["seconds", "loads"])]
    #[serde(skip)]
    sustained: Option<f64>,
    /// Messages per second of a sustained run.
    #[arg(long, default_value_t = 50_000, value_parser = one_to(100_000_000))]
    #[arg(requires = "sustained", conflicts_with_all = ["seconds", "loads"])]
    #[serde(skip)]
    rate: usize,
    /// Arguments for the daemon of a sustained run, such as `-- --memory-limit=2GiB`.
    #[arg(last = true, requires = "sustained", conflicts_with_all = ["seconds", "loads"])]
    #[serde(skip)]
    flags: Vec<String>,
}

/// Parses seconds, or a duration with units.
fn duration(text: &str) -> Result<f64, &'static str> {
    let seconds =
        text.parse().or_else(|_| text.parse().map(|length: jiff::SignedDuration| length.as_secs_f64()));
    seconds
        .ok()
        .filter(|seconds| (1.0..=86_400.0).contains(seconds) && !text.contains(','))
        .ok_or("expected a duration from 1s to 24h, without a comma")
}

/// The contents of the report.
#[derive(Serialize)]
struct Results<'a> {
    /// One for each curve, or none if the run failed.
    capacity: Vec<Capacity>,
    options: &'a Bench,
    host: Host,
    disk: Disk,
    loads: Vec<Throughput>,
    curves: Vec<Curve>,
    warnings: Vec<String>,
    /// Failed requests, and violations that the verification found.
    failures: Vec<String>,
}

/// Returns whether every request succeeded and every message was verified.
pub(crate) async fn run(options: &Bench, threads: usize) -> Result<bool, LoadError> {
    let listen = |kind| signal(kind).map_err(|source| LoadError::Runtime { source });
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let parent = options.directory.canonicalize().map_err(failed("opening", &options.directory))?;
    if let Some(data) = parent.ancestors().find(|path| path.join("SUPERBLOCK").exists()) {
        let text = format!("{} is a data directory; choose a directory outside it", data.display());
        return Err(LoadError::Bench(text));
    }
    let extension = if options.sustained.is_some() { "svg" } else { "html" };
    let default =
        || format!("comb-bench-{}.{extension}", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S")).into();
    let out = options.out.clone().unwrap_or_else(default);
    // Fail now rather than after the run, and leave no empty report if it is interrupted.
    write_new(&out, "")?;
    std::fs::remove_file(&out).map_err(failed("removing", &out))?;

    let executable = scratch::executable(options.daemon.as_deref())?;
    let host = Host::describe(&parent, &executable, threads)?;
    let budget = Budget::new(&parent, options.max_disk, options.min_free, host.is_in_memory())?;
    let warnings = host.warnings(&parent);
    warnings.iter().for_each(|warning| eprintln!("combload: warning: {warning}"));
    let directory = Directory::create(&parent)?;
    eprintln!("Using up to {} MiB in {}", budget.bytes >> 20, directory.path.display());
    let measuring = async {
        if let Some(seconds) = options.sustained {
            eprintln!("Writing samples to {}", out.with_extension("csv").display());
            let run = sustained::Run { options, seconds, executable: &executable, directory: &directory };
            let timeout = Duration::from_secs_f64(seconds + 900.0);
            return while_responding("sustained run", &directory, timeout, run.measure(&out)).await;
        }
        let results = measure(Runner::new(options, &executable, &directory, budget), host, warnings).await?;
        write_new(&out, &html::render(&results)?)?;
        if results.failures.is_empty() {
            html::capacity_lines(&results).iter().for_each(|line| println!("{line}"));
            println!("Verified: {}", html::verified(&results));
        }
        Ok(results.failures)
    };
    let failures = tokio::select! {
        failures = measuring => failures?,
        error = budget.exceeded(&directory.path) => return Err(error),
        _ = interrupt.recv() => return Err(LoadError::Interrupted),
        _ = terminate.recv() => return Err(LoadError::Interrupted),
    };
    drop(directory);
    failures.iter().for_each(|failure| eprintln!("combload: FAILED: {failure}"));
    println!("Wrote {}", out.display());
    Ok(failures.is_empty())
}

async fn measure<'a>(
    mut runner: Runner<'a, '_>,
    mut host: Host,
    mut warnings: Vec<String>,
) -> Result<Results<'a>, LoadError> {
    let options = runner.options;
    let probe = runner.directory.path.join("probe");
    let disk = Disk::measure(&probe, options.seconds / 2.0).await.map_err(failed("writing", &probe))?;
    let (fsyncs, megabytes) = (html::grouped(disk.fsyncs_per_s), html::grouped(disk.bytes_per_s / 1e6));
    eprintln!("{:<44}{fsyncs:>10} fsyncs/s, {megabytes} MB/s", "disk alone");
    let (mut loads, mut curves) = (Vec::new(), Vec::new());
    let is_chosen = |name| options.loads.is_empty() || options.loads.iter().any(|chosen| chosen == name);
    for load in LOADS.into_iter().filter(|load| is_chosen(load.name)) {
        let throughput = runner.throughput(load).await?;
        let (title, sample) = (load.title, &throughput.sample);
        eprintln!("{title:<44}{:>10} messages/s at peak", html::grouped(sample.messages_per_s));
        if throughput.is_capped && sample.seconds < options.seconds / 2.0 {
            let remedy = "raise --max-disk or free some space for a steadier figure";
            warnings.push(format!("\"{title}\" ran for only {:.1} s; {remedy}", sample.seconds));
        }
        if load.has_curve {
            eprintln!("  latency against offered load");
            curves.push(runner.curve(load, sample.messages_per_s.max(1.0)).await?);
        }
        loads.push(throughput);
    }
    if loads.iter().all(|load| load.verified == 0) {
        runner.failures.push("no push was confirmed, so nothing was verified; raise --seconds".to_owned());
    }
    host.backend = runner.backend;
    let valid = curves.iter().filter(|_| runner.failures.is_empty());
    let capacity = valid.map(|curve| Capacity::of(curve, &disk)).collect();
    Ok(Results { capacity, options, host, disk, loads, curves, warnings, failures: runner.failures })
}

fn write_new(path: &Path, text: &str) -> Result<(), LoadError> {
    let written = File::create_new(path).and_then(|mut file| {
        file.write_all(text.as_bytes()).inspect_err(|_| drop(std::fs::remove_file(path)))
    });
    written.map_err(|error| {
        LoadError::Bench(format!("creating {}: {error}; name a new file with --out", path.display()))
    })
}
