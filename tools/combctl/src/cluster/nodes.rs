//! The daemons of a trial: starts them on the loopback interface, restarts those that exit, and stops them.

use std::fs;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use comb_broker::config::Config;
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::init::load_settings;
use crate::failure::{Failure, bail, failure};
use crate::live::{Client, Connection};
use crate::output::warn;

pub(super) const HOST: &str = "127.0.0.1";
const POLL: Duration = Duration::from_millis(100);
const RESTART_DELAY: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the daemons of these configuration files until a signal. `join` is repeated until it returns true.
pub(super) fn run(
    files: Vec<PathBuf>,
    combd: Option<&PathBuf>,
    port: Option<u16>,
    mut join: impl FnMut(&[Node]) -> Result<bool, Failure>,
) -> Result<bool, Failure> {
    let (_runtime, interrupted) = watch_signals()?;
    let beside = std::env::current_exe().ok().map(|path| path.with_file_name("combd"));
    let combd = combd.cloned().or(beside.filter(|path| path.is_file())).unwrap_or("combd".into());
    let mut nodes = Nodes(files.into_iter().map(|file| Node::new(file, &combd)).collect::<Result<_, _>>()?);
    if let Some(first) =
        nodes.0.first().filter(|first| port.is_some_and(|port| port != 0 && port != first.settings.port))
    {
        let file = first.file.display();
        bail!("{file} has another port; omit --port, or name a new directory");
    }
    // Otherwise the requests of `join` could reach another daemon.
    for node in &nodes.0 {
        listen(node.settings.port, &format!("change the port in {}", node.file.display()))?;
    }
    nodes.0.iter_mut().try_for_each(|node| node.start().map(drop))?;

    let (began, mut is_joined) = (Instant::now(), false);
    while interrupted.recv_timeout(POLL).is_err() {
        for node in &mut nodes.0 {
            node.supervise(is_joined)?;
        }
        is_joined = is_joined || join(&nodes.0)?;
        if !is_joined && began.elapsed() > START_TIMEOUT {
            bail!("the nodes did not join each other; see the logs in the trial's directory");
        }
    }
    warn("stopping the nodes");
    Ok(true)
}

pub(super) fn listen(port: u16, remedy: &str) -> Result<TcpListener, Failure> {
    TcpListener::bind((HOST, port)).map_err(|error| {
        failure!("cannot listen on {HOST}:{port}: {error}; stop the process that uses it, or {remedy}")
    })
}

/// The channel receives a message for each signal that ends the trial, while the runtime exists.
fn watch_signals() -> Result<(Runtime, Receiver<()>), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let (sender, receiver) = mpsc::channel();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()] {
        let (mut signals, sender) = (runtime.block_on(async { signal(kind) })?, sender.clone());
        runtime.spawn(async move { signals.recv().await.map(|()| sender.send(())) });
    }
    Ok((runtime, receiver))
}

pub(super) struct Node {
    pub(super) file: PathBuf,
    combd: PathBuf,
    pub(super) settings: Config,
    pub(super) client: Client,
    pub(super) process: Option<Child>,
    exited: Instant,
}

impl Node {
    pub(super) fn new(file: PathBuf, combd: &Path) -> Result<Node, Failure> {
        let settings = load_settings(Some(&file))?;
        let client =
            Client::new(&format!("http://{HOST}:{}", settings.port), &Connection::local().accepting_older())?;
        Ok(Node { file, combd: combd.to_owned(), settings, client, process: None, exited: Instant::now() })
    }

    pub(super) fn name(&self) -> String {
        self.file.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn log(&self) -> PathBuf {
        self.file.with_extension("log")
    }

    fn start(&mut self) -> Result<u32, Failure> {
        let log = fs::File::options().create(true).append(true).open(self.log());
        let log = log.map_err(|error| failure!("cannot write {}: {error}", self.log().display()))?;
        let mut command = Command::new(&self.combd);
        // The user's variables would override the files. In its own group, a node gets no signals from the terminal.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).process_group(0);
        command.arg("--config").arg(&self.file).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().map_err(|error| {
            let combd = self.combd.display();
            failure!("cannot run {combd}: {error}; install combd, or give its path with --combd")
        })?;
        Ok(self.process.insert(child).id())
    }

    /// Restarts the node after an exit, unless it was unable to start.
    fn supervise(&mut self, may_restart: bool) -> Result<(), Failure> {
        let Some(process) = &mut self.process else {
            if self.exited.elapsed() >= RESTART_DELAY {
                let pid = self.start()?;
                warn(&format!("restarted {} as process {pid}", self.name()));
            }
            return Ok(());
        };
        let Some(status) = process.try_wait()? else { return Ok(()) };
        (self.process, self.exited) = (None, Instant::now());
        if !may_restart || matches!(status.code(), Some(1 | 2)) {
            let log = fs::read_to_string(self.log()).unwrap_or_default();
            let (name, path, last) = (self.name(), self.log(), log.lines().last().unwrap_or_default());
            bail!("{name} stopped ({status}); {} ends with: {last}", path.display());
        }
        warn(&format!(
            "{} stopped ({status}); restarting it in {} seconds",
            self.name(),
            RESTART_DELAY.as_secs()
        ));
        Ok(())
    }
}

/// Dropping it stops the nodes.
struct Nodes(Vec<Node>);

impl Drop for Nodes {
    fn drop(&mut self) {
        let processes: Vec<Child> = self.0.iter_mut().filter_map(|node| node.process.take()).collect();
        for process in &processes {
            let _ = kill_process(Pid::from_child(process), Signal::TERM);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for mut process in processes {
            while matches!(process.try_wait(), Ok(None)) && Instant::now() < deadline {
                std::thread::sleep(POLL);
            }
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
