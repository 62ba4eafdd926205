//! Injects faults into a cluster of real daemons, and checks what its clients saw.
//!
//! The program runs itself again in new network, mount and process namespaces. Its nodes, links and firewall rules exist
//! only there, so the kernel removes them however it ends. A violation is a panic of the inner process.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod clients;
mod cluster;
mod disk;
mod fault;
mod gate;
mod network;
mod run;
mod storage;
mod upgrade;

use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Parser, ValueEnum as _};
use tokio::signal::unix::{SignalKind, signal};

use fault::Fault;

/// Injects faults into a local cluster, and checks that no confirmed write, lease, effect or fence is violated.
///
/// Needs unshare, mount, ip and nft, and root or unprivileged user namespaces. Prints progress on standard error and a
/// JSON report on standard output. After a failure, the nodes' logs and data are kept.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Directory with combd and combctl [default: that of this program]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Instead of forcing failovers, upgrade three nodes one by one from the combd and combctl in this directory.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["failovers", "nodes", "faults"])]
    upgrade_from: Option<PathBuf>,
    /// Number of faults. The default runs each kind once.
    #[arg(long, default_value_t = Fault::value_variants().len() as u32, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    failovers: u32,
    /// Number of nodes. With five, a fault hits the leader and, half of the time, a follower.
    #[arg(long, default_value = "3", value_parser = PossibleValuesParser::new(["3", "5"]).try_map(|text| text.parse::<usize>()))]
    nodes: usize,
    /// The faults to use in turn. If one fills a disk, the data is on tmpfs [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Seed of the random choices. It does not fix the timing.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Where to create the nodes' directories [default: the temporary directory]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The working directory of the inner process.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let args = Args::parse();
    let bin = args.bin.clone().unwrap_or_else(|| std::env::current_exe().unwrap().with_file_name(""));
    let Some(home) = &args.inside else {
        let directories = args.upgrade_from.iter().chain([&bin]);
        let mut programs =
            directories.flat_map(|directory| ["combd", "combctl"].map(|name| directory.join(name)));
        let missing = programs.find(|path| !path.is_file());
        let result = match missing {
            Some(path) => {
                Err(format!("{} does not exist; build it, or name another directory", path.display()))
            }
            None => supervise(&args).await,
        };
        return result
            .inspect_err(|error| eprintln!("combfault: {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    };
    assert_eq!(std::process::id(), 1, "--inside is only for the process that combfault starts");
    // A panic in any task ends the run at once, and so does the end of the outer process.
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report_panic(panic);
        std::process::exit(1);
    }));
    std::thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
    let report = match &args.upgrade_from {
        Some(released) => upgrade::run(args.seed, released, &bin, home).await,
        None => run::run(&args, &bin, home).await,
    };
    println!("{report}");
    ExitCode::SUCCESS
}

/// Runs the inner process within a time limit.
async fn supervise(args: &Args) -> Result<(), String> {
    let parent = args.data.clone().unwrap_or_else(std::env::temp_dir);
    let home = tempfile::TempDir::with_prefix_in("combfault-", &parent)
        .map_err(|error| format!("{error}; pass a writable directory as --data"))?;
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt()).unwrap(), signal(SignalKind::terminate()).unwrap());
    let mut unshare = Command::new("unshare");
    unshare.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    unshare
        .arg(std::env::current_exe().unwrap())
        .args(std::env::args_os().skip(1))
        .arg("--inside")
        .arg(home.path());
    let mut child =
        unshare.stdin(Stdio::piped()).spawn().map_err(|error| format!("cannot run unshare: {error}"))?;
    let lifeline = child.stdin.take();
    let mut exit = tokio::task::spawn_blocking(move || child.wait().unwrap());
    let limit = Duration::from_secs(300 + 30 * u64::from(args.failovers));
    let failure = tokio::select! {
        status = &mut exit => if status.unwrap().success() { return Ok(()) } else { Some("failed") },
        () = tokio::time::sleep(limit) => Some("timed out"),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    drop(lifeline);
    if !exit.is_finished() {
        exit.await.unwrap();
    }
    Err(failure.map_or("interrupted".into(), |failure| {
        format!("{failure} with --seed {}; logs and data are in {}", args.seed, home.keep().display())
    }))
}
