//! Starts, kills and restarts `combd` on its own data directory and port, and prints its log when a test fails.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::net::TcpSocket;

use crate::combd_path;

/// Longest time from start to a 200 of `/health`.
const READY_MAX: Duration = Duration::from_secs(60);

/// Lines of the daemon's log that a failing test prints.
const LOG_LINES_SHOWN: usize = 120;

/// Settings of the tests that share a daemon: small files, so that a start writes little.
pub const SHARED: &[&str] = &["--log-segment-bytes=33554432", "--log-cursor-file-bytes=4194304"];

/// The smallest files that there are and nothing sealed in memory, so that a short load rolls, checkpoints and looks up
/// many times.
pub const SMALL_FILES: &[&str] = &[
    "--log-segment-bytes=1048576",
    "--log-cursor-file-bytes=262144",
    "--log-checkpoint-cursor-bytes=1048576",
    "--log-group-bytes=131072",
    "--log-tail-cache-bytes=1048576",
    "--log-resident-index-bytes=0",
    "--log-checkpoint-message-bytes=4194304",
];

/// A `combd` process, and the directory that outlives it.
pub struct Daemon {
    child: Mutex<Option<Child>>,
    address: Mutex<SocketAddr>,
    port: Mutex<Option<ReservedPort>>,
    flags: Mutex<Vec<String>>,
    /// A command in front of its own, which must become it.
    through: Vec<String>,
    data: PathBuf,
    home: TempDir,
}

impl Daemon {
    /// Starts a daemon with these flags on an empty directory and waits until it is ready.
    pub fn start(flags: &[&str]) -> Daemon {
        Daemon::start_through(&[], None, flags)
    }

    /// Starts a daemon through another command, which must become the daemon in the end, and perhaps on a data directory
    /// that lies elsewhere.
    pub fn start_through(through: &[&str], data: Option<&Path>, flags: &[&str]) -> Daemon {
        let own = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut daemon = Daemon::elsewhere(nowhere, &std::env::temp_dir());
        (daemon.flags, daemon.through) = (Mutex::new(own(flags)), own(through));
        if let Some(data) = data {
            daemon.data = data.to_owned();
        }
        daemon.restart();
        daemon
    }

    /// Starts a daemon on this data directory, which becomes its own.
    pub fn start_on(data: &Path, flags: &[&str]) -> Daemon {
        let daemon = Daemon::elsewhere(SocketAddr::from(([127, 0, 0, 1], 0)), &std::env::temp_dir());
        daemon.flags.lock().unwrap().extend(flags.iter().map(|&flag| flag.to_owned()));
        std::fs::rename(data, daemon.data()).unwrap();
        daemon.restart();
        daemon
    }

    /// A daemon that another process started, for one that only talks to it. `scratch` holds what it leaves.
    pub fn elsewhere(address: SocketAddr, scratch: &Path) -> Daemon {
        let home = TempDir::with_prefix_in("combd-test-", scratch).unwrap();
        Daemon {
            child: Mutex::new(None),
            address: Mutex::new(address),
            port: Mutex::new(None),
            flags: Mutex::new(Vec::new()),
            through: Vec::new(),
            data: home.path().join("data"),
            home,
        }
    }

    /// The daemon of all tests of this process that need none of their own. It ends with its last user.
    pub fn shared() -> Arc<Daemon> {
        static SHARED_DAEMON: Mutex<Weak<Daemon>> = Mutex::new(Weak::new());
        let mut shared = SHARED_DAEMON.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(daemon) = shared.upgrade() {
            return daemon;
        }
        let daemon = Arc::new(Daemon::start(SHARED));
        *shared = Arc::downgrade(&daemon);
        daemon
    }

    /// Whether this process has started it.
    pub(crate) fn is_child(&self) -> bool {
        self.child.lock().unwrap().is_some()
    }

    /// Has the next starts take one more flag.
    pub fn add_flag(&self, flag: &str) {
        self.flags.lock().unwrap().push(flag.to_owned());
    }

    /// Omits a flag from the next starts.
    pub fn remove_flag(&self, flag: &str) {
        self.flags.lock().unwrap().retain(|given| given != flag);
    }

    /// Starts the process again on the same directory and waits until it is ready.
    pub fn restart(&self) {
        assert!(self.child.lock().unwrap_or_else(PoisonError::into_inner).is_none(), "it still runs");
        let port = ReservedPort::default();
        let mut child = self.spawn(port.address());
        assert!(self.wait_ready(&mut child, port.address()), "combd does not start\n{}", self.log_tail());
        *self.address.lock().unwrap() = port.address();
        *self.port.lock().unwrap() = Some(port);
        *self.child.lock().unwrap() = Some(child);
    }

    /// Kills the daemon and starts it at the same address, for clients that reconnect.
    pub fn kill_and_restart_in_place(&self) {
        self.kill();
        self.restart_in_place();
    }

    /// Starts the stopped daemon at the same address and waits until it is ready.
    pub fn restart_in_place(&self) {
        let mut child = self.spawn(self.address());
        assert!(self.wait_ready(&mut child, self.address()), "combd does not start\n{}", self.log_tail());
        *self.child.lock().unwrap() = Some(child);
    }

    /// Starts the process at its present address, and does not wait for it.
    pub fn launch(&self) {
        assert!(self.child.lock().unwrap().replace(self.spawn(self.address())).is_none(), "it still runs");
    }

    /// Sends a signal.
    pub fn signal(&self, which: Signal) {
        signal(self.child.lock().unwrap().as_ref().unwrap(), which);
    }

    fn spawn(&self, address: SocketAddr) -> Child {
        let mut log = self.open_log();
        writeln!(log, "---- start on {address}").unwrap();
        let mut arguments = vec![format!("--data={}", self.data().display())];
        arguments.push(format!("--port={}", address.port()));
        arguments.extend_from_slice(&self.flags.lock().unwrap());
        let mut command = combd(&arguments);
        if let Some((first, more)) = self.through.split_first() {
            let mut through = Command::new(first);
            through.args(more).arg(command.get_program()).args(command.get_args());
            command = through;
        }
        // Settings of whoever runs the tests are none of ours.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("COMB_") || name == "PORT" {
                command.env_remove(name);
            }
        }
        // On a slow machine, files would otherwise change under the tests that corrupt or measure them. A flag overrides it.
        command.env("COMB_LOG_COMPRESSION", "off");
        // For running a suite with other defaults; see docs/development/TESTING.md.
        command.envs(
            std::env::vars()
                .filter_map(|(name, value)| Some((name.strip_prefix("TESTKIT_SET_")?.to_owned(), value))),
        );
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    /// Whether it became ready, or as ready as it can be on a full disk. False if it ended.
    fn wait_ready(&self, child: &mut Child, address: SocketAddr) -> bool {
        let begun = Instant::now();
        while begun.elapsed() < READY_MAX {
            if child.try_wait().unwrap().is_some() {
                return false;
            }
            let answer = health(address).unwrap_or_default();
            let is_tls_ready = answer.contains("requires TLS")
                && self.log_tail().rsplit("---- start").next().unwrap().contains(" ready ");
            let lacks_only_keys =
                answer.contains("token_keys_unavailable") && answer.contains("\"storageReady\":true");
            if answer.starts_with("HTTP/1.1 200")
                || lacks_only_keys
                || is_tls_ready
                || answer.contains("\"phase\":\"full\"")
            {
                return true;
            }
            thread::sleep(Duration::from_millis(5));
        }
        let _ = child.kill();
        let _ = child.wait();
        panic!("combd is not ready after {READY_MAX:?}\n{}", self.log_tail());
    }

    /// `http://127.0.0.1:port`
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        *self.address.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.data.clone()
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.lock().unwrap().as_ref().map(Child::id).unwrap()
    }

    /// SIGKILL, and waits until the process is gone.
    pub fn kill(&self) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Starts it and kills it after this time, whatever it has got to by then.
    pub fn start_and_kill(&self, after: Duration) {
        let port = ReservedPort::default();
        let mut child = self.spawn(port.address());
        thread::sleep(after);
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM, and waits until the process is gone. Returns how it ended and how long that took.
    pub fn terminate(&self, patience: Duration) -> (ExitStatus, Duration) {
        signal(self.child.lock().unwrap().as_ref().unwrap(), Signal::TERM);
        self.wait_end(patience)
    }

    /// Waits until the process is gone by itself. Returns how it ended and how long that took.
    pub fn wait_end(&self, patience: Duration) -> (ExitStatus, Duration) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap();
        let begun = Instant::now();
        while begun.elapsed() < patience {
            if let Some(status) = child.try_wait().unwrap() {
                return (status, begun.elapsed());
            }
            thread::sleep(Duration::from_millis(2));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        panic!("combd did not end within {patience:?}\n{}", self.log_tail());
    }

    fn log_path(&self) -> PathBuf {
        self.home.path().join("combd.log")
    }

    fn open_log(&self) -> File {
        OpenOptions::new().create(true).append(true).open(self.log_path()).unwrap()
    }

    /// The end of everything that it logged, over all its starts.
    pub fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let shown = lines.len().saturating_sub(LOG_LINES_SHOWN);
        lines.iter().skip(shown).map(|line| format!("    {line}\n")).collect()
    }

    /// Waits until the end of the log contains the text. The log is written in the background, so a response can arrive first.
    #[track_caller]
    pub fn expect_log(&self, text: &str) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !self.log_tail().contains(text) {
            assert!(Instant::now() < deadline, "the log does not contain {text:?}");
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            eprintln!("log of combd:\n{}", self.log_tail());
        }
    }
}

fn combd(arguments: &[String]) -> Command {
    let mut command = Command::new(combd_path());
    command.args(arguments);
    command
}

/// Runs `combd` to its end with these arguments and nothing of ours in its environment.
pub fn run(arguments: &[&str], directory: &Path) -> std::process::Output {
    let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
    let mut command = combd(&arguments);
    command.current_dir(directory).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("COMB_") || name == "PORT" {
            command.env_remove(name);
        }
    }
    command.output().unwrap()
}

/// A name that no other test of this run has.
pub fn unique(prefix: &str) -> String {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    format!("{prefix}-{}-{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed))
}

fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// A loopback port that the kernel gives to no other socket while this value lives. A daemon can still listen on it, because both
/// sockets set `SO_REUSEADDR` and this one never listens. Connections are rejected while no daemon listens.
///
/// Without it, two tests can choose the same port, and one of them then takes the other's daemon for its own.
pub struct ReservedPort(TcpSocket);

impl Default for ReservedPort {
    fn default() -> ReservedPort {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        ReservedPort(socket)
    }
}

impl ReservedPort {
    /// `127.0.0.1:port`
    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

/// The raw answer of `/health`, if there was one.
fn health(address: SocketAddr) -> Option<String> {
    let patience = Duration::from_secs(1);
    let mut stream = TcpStream::connect_timeout(&address, patience).ok()?;
    stream.set_read_timeout(Some(patience)).ok()?;
    stream.write_all(b"GET /health HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer)
}
