//! `combctl cluster trial`: runs three daemons on the loopback interface, joins them, and restarts those that exit.

#![expect(clippy::indexing_slicing, reason = "reading a missing member of a JSON value yields null")]

use std::fs;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use clap::Args;
use comb::config::Settings;
use comb::replication;
use comb::wiring::broker_settings;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::certificates::{Authority, HOST_DAYS, write};
use super::init::load_settings;
use crate::arguments;
use crate::failure::Failure;
use crate::live::{Client, Connection, members};
use crate::output::{Output, warn};
use crate::table::Table;

const HOST: &str = "127.0.0.1";
const NODES: u16 = 3;
const DEFAULT_PORT: u16 = 6632;
/// A node's peer port is this far above its HTTP port.
const PEER_PORT_OFFSET: u16 = 100;
const POLL: Duration = Duration::from_millis(100);
const RESTART_DELAY: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Trial {
    /// Directory for the nodes' data, configuration files and logs.
    #[arg(default_value = "comb-trial", value_parser = arguments::path())]
    directory: PathBuf,
    /// HTTP port of the first node of a new trial; 0 selects free ports [default: 6632]
    ///
    /// The other nodes use the next two ports, and the peer ports are 100 higher.
    #[arg(long, value_parser = clap::value_parser!(u16).range(..=i64::from(u16::MAX - PEER_PORT_OFFSET - NODES)))]
    port: Option<u16>,
    /// The daemon to run [default: the combd beside combctl, or else the one in PATH]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    combd: Option<PathBuf>,
}

impl Trial {
    pub(super) fn run(&self, output: Output) -> Result<bool, Failure> {
        let (_runtime, interrupted) = watch_signals()?;
        let home = std::path::absolute(&self.directory)?;
        let files: Vec<PathBuf> = (1..=NODES).map(|number| home.join(format!("node{number}.toml"))).collect();
        if !files.iter().any(|file| file.exists()) {
            self.create(&home, &files)?;
        }
        let beside = std::env::current_exe().ok().map(|path| path.with_file_name("combd"));
        let combd = self.combd.clone().or(beside.filter(|path| path.is_file())).unwrap_or("combd".into());
        let nodes = files.into_iter().map(|file| Node::new(file, &combd)).collect::<Result<_, _>>()?;
        let mut cluster = Cluster(nodes);
        let first = &cluster.0[0];
        if self.port.is_some_and(|port| port != 0 && port != first.settings.config.port) {
            let file = first.file.display();
            return Err(Failure::Plain(format!(
                "{file} has another port; omit --port, or name a new directory"
            )));
        }
        cluster.start()?;

        let (began, mut is_announced) = (Instant::now(), false);
        while interrupted.recv_timeout(POLL).is_err() {
            for node in &mut cluster.0 {
                node.supervise(is_announced)?;
            }
            if is_announced {
                continue;
            }
            if let Some(states) = cluster.join() {
                cluster.announce(&home, &states, output)?;
                is_announced = true;
            } else if began.elapsed() > START_TIMEOUT {
                let home = home.display();
                return Err(Failure::Plain(format!(
                    "the nodes did not form a cluster; see the logs in {home}"
                )));
            }
        }
        warn("stopping the nodes");
        Ok(true)
    }

    /// Writes the certificates and configuration files, and initializes the first node.
    fn create(&self, home: &Path, files: &[PathBuf]) -> Result<(), Failure> {
        if home.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            let home = home.display();
            return Err(Failure::Plain(format!(
                "{home} is not empty and holds no trial; name another directory"
            )));
        }
        // All are held together, so that free ports differ.
        let first = self.port.unwrap_or(DEFAULT_PORT);
        let reserve =
            |offset| listen(if first == 0 { 0 } else { first + offset }, "choose other ports with --port");
        let listeners = (0..NODES).map(|index| Ok([reserve(index)?, reserve(index + PEER_PORT_OFFSET)?]));
        let listeners: Vec<_> = listeners.collect::<Result<_, Failure>>()?;

        let certificates = home.join("certificates");
        Authority::open(&certificates)?.issue(HOST, HOST_DAYS)?;
        // A JSON string is also a TOML string.
        let quoted = |path: PathBuf| Value::from(path.to_string_lossy());
        let [ca, cert, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|name| quoted(certificates.join(HOST).join(name)));
        for (file, [http, peer]) in files.iter().zip(&listeners) {
            let (data, port, peer) =
                (quoted(file.with_extension("")), http.local_addr()?.port(), peer.local_addr()?);
            let text = format!(
                "data = {data}\nport = {port}\n\n[cluster]\naddress = \"{peer}\"\n\
                 ca_file = {ca}\ncert_file = {cert}\nkey_file = {key}\n"
            );
            write(file, &text, 0o644)?;
        }
        let Node { settings, address, .. } = &Node::new(files[0].clone(), Path::new(""))?;
        replication::init(&settings.config.data, address, &broker_settings(&settings.config).engine)?;
        Ok(())
    }
}

fn listen(port: u16, remedy: &str) -> Result<TcpListener, Failure> {
    TcpListener::bind((HOST, port)).map_err(|error| {
        Failure::Plain(format!(
            "cannot listen on {HOST}:{port}: {error}; stop the process that uses it, or {remedy}"
        ))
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

struct Node {
    file: PathBuf,
    combd: PathBuf,
    settings: Settings,
    address: String,
    client: Client,
    process: Option<Child>,
    exited: Instant,
}

impl Node {
    fn new(file: PathBuf, combd: &Path) -> Result<Node, Failure> {
        let settings = load_settings(Some(&file))?;
        let address = settings.cluster_address().map(str::to_owned);
        let address =
            address.ok_or_else(|| Failure::Plain(format!("{} lacks cluster.address", file.display())))?;
        let client = Client::new(&format!("http://{HOST}:{}", settings.config.port), &Connection::local())?;
        Ok(Node {
            file,
            combd: combd.to_owned(),
            settings,
            address,
            client,
            process: None,
            exited: Instant::now(),
        })
    }

    fn name(&self) -> String {
        self.file.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn log(&self) -> PathBuf {
        self.file.with_extension("log")
    }

    fn start(&mut self) -> Result<u32, Failure> {
        let log = fs::File::options().create(true).append(true).open(self.log());
        let log =
            log.map_err(|error| Failure::Plain(format!("cannot write {}: {error}", self.log().display())))?;
        let mut command = Command::new(&self.combd);
        // The user's variables would override the files. In its own group, a node gets no signals from the terminal.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).process_group(0);
        command.arg("--config").arg(&self.file).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().map_err(|error| {
            let combd = self.combd.display();
            Failure::Plain(format!(
                "cannot run {combd}: {error}; install combd, or give its path with --combd"
            ))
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
            return Err(Failure::Plain(format!(
                "{name} stopped ({status}); {} ends with: {last}",
                path.display()
            )));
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
struct Cluster(Vec<Node>);

impl Cluster {
    fn start(&mut self) -> Result<(), Failure> {
        // Otherwise the requests of `join` could reach another daemon.
        for node in &self.0 {
            listen(node.settings.config.port, &format!("change the port in {}", node.file.display()))?;
        }
        self.0.iter_mut().try_for_each(|node| node.start().map(drop))
    }

    /// Adds a node that is waiting. Returns each node's status when all have joined.
    fn join(&self) -> Option<Vec<Value>> {
        let states: Vec<Value> =
            self.0.iter().map(|node| members::local(&node.client).ok()).collect::<Option<_>>()?;
        let (leader, view) = self.0.iter().zip(&states).find(|(_, state)| state["role"] == "leader")?;
        let mut nodes = self.0.iter().zip(&states);
        if let Some((node, _)) = nodes.find(|(node, _)| members::find(view, &node.address).is_none()) {
            // The leader rejects this while another change is in progress; the next call repeats it.
            let _ = members::request_addition(&leader.client, &node.address);
            return None;
        }
        let is_ready = |state: &Value| state["current"] == true && state["role"] != "learner";
        states.iter().all(is_ready).then_some(states)
    }

    fn announce(&self, home: &Path, states: &[Value], output: Output) -> Result<(), Failure> {
        let row = |(node, state): (&Node, &Value)| {
            let process = node.process.as_ref().map(Child::id);
            json!({"node": node.name(), "url": node.client.url, "address": node.address, "role": state["role"], "process": process})
        };
        let rows: Vec<Value> = self.0.iter().zip(states).map(row).collect();
        let home = home.display().to_string();
        if output.is_json {
            return Ok(output.text(&format!("{}\n", json!({"directory": home, "nodes": rows})))?);
        }
        let table = Table::of(&["node", "url", "address", "role", "process"], &rows).text();
        let url = &self.0[0].client.url;
        Ok(output.text(&format!(
            "{table}\nEvery node accepts all requests. Data and logs are in {home}.\n\
             Open {url}/cluster, or run `combctl cluster status --url {url}`.\n\
             To see a failover, kill the leader's process. Press Ctrl-C to stop.\n"
        ))?)
    }
}

impl Drop for Cluster {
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
