//! A daemon process with a temporary directory and a port of its own.

use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};

use super::idle;
use crate::client::Client;
use crate::error::Error;
use crate::fault::Fault;
use crate::router::Target;
use crate::transport::escape;
use crate::worker::Worker;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Variables, so that a flag can override them.
const SMALL_FILES: [(&str, &str); 4] = [
    ("COMB_LOG_SEGMENT_BYTES", "4MiB"),
    ("COMB_LOG_CURSOR_FILE_BYTES", "1MiB"),
    ("COMB_LOG_CHECKPOINT_CURSOR_BYTES", "1MiB"),
    ("COMB_LOG_GROUP_BYTES", "256KiB"),
];

/// Configures a [`Daemon`].
#[derive(Clone, Debug)]
#[must_use]
pub struct DaemonBuilder {
    program: PathBuf,
    flags: Vec<OsString>,
    timeout: Duration,
    call_timeout: Duration,
}

/// The socket is bound but does not listen, so that nothing else takes the port while the daemon is down.
fn reserve_port() -> std::io::Result<(u16, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    Ok((socket.local_addr()?.port(), socket))
}

impl DaemonBuilder {
    /// Sets the program. The default is `COMBD`, or `combd` in `PATH`.
    pub fn program(self, program: impl Into<PathBuf>) -> Self {
        Self { program: program.into(), ..self }
    }

    /// Adds a command-line argument.
    pub fn flag(mut self, flag: impl Into<OsString>) -> Self {
        self.flags.push(flag.into());
        self
    }

    /// Sets the time after which [`Daemon::run_until_idle`] fails; 30 seconds by default.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the maximum timeout of effects in [`Daemon::run_until_idle`]; 2 seconds by default.
    pub fn call_timeout(self, call_timeout: Duration) -> Self {
        Self { call_timeout, ..self }
    }

    /// Starts the daemon, and waits until it is ready.
    pub async fn start(self) -> Result<Daemon, Error> {
        let (port, _reservation) = reserve_port()
            .map_err(|error| Error::Test(format!("cannot reserve a loopback port: {error}")))?;
        let client = Client::plain(&format!("http://127.0.0.1:{port}"))?;
        let directory = std::env::temp_dir().join(format!("comb-test-{}", uuid::Uuid::new_v4().simple()));
        fs::create_dir(&directory).map_err(|error| {
            Error::Test(format!("cannot create {}: {error}; set TMPDIR", directory.display()))
        })?;
        let mut daemon = Daemon { settings: self, directory, port, _reservation, client, process: None };
        daemon.restart().await?;
        Ok(daemon)
    }
}

/// A real daemon with small files. Dropping it kills the process and deletes its data.
///
/// It has no shards, so it does not check their naming rules.
#[derive(Debug)]
pub struct Daemon {
    settings: DaemonBuilder,
    directory: PathBuf,
    port: u16,
    _reservation: TcpSocket,
    client: Client,
    process: Option<Child>,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Daemon {
    /// Starts a daemon with the default settings.
    pub async fn start() -> Result<Daemon, Error> {
        Daemon::builder().start().await
    }

    /// Starts with the settings of [`Daemon::start`].
    pub fn builder() -> DaemonBuilder {
        let program = std::env::var_os("COMBD").filter(|path| !path.is_empty());
        DaemonBuilder {
            program: program.map_or_else(|| "combd".into(), PathBuf::from),
            flags: Vec::new(),
            timeout: Duration::from_secs(30),
            call_timeout: Duration::from_secs(2),
        }
    }

    /// Its address, which a restart keeps.
    #[must_use]
    pub fn url(&self) -> &str {
        self.client.url()
    }

    /// A client for it, which ignores `COMB_TOKEN` and the other variables.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Its output so far.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.directory.join("log")).unwrap_or_default()).into_owned()
    }

    /// Sends SIGKILL, and keeps the data.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Kills the daemon if it runs, and starts it on the same data.
    pub async fn restart(&mut self) -> Result<(), Error> {
        self.kill();
        let process = self.spawn().map_err(|error| {
            let program = self.settings.program.display();
            Error::Test(format!("cannot run {program}: {error}; install combd, or set COMBD to its path"))
        })?;
        let (process, start) = (self.process.insert(process), Instant::now());
        while matches!(process.try_wait(), Ok(None)) && start.elapsed() < START_TIMEOUT {
            let health = self.client.transport.request::<IgnoredAny>(
                Target::Any,
                Method::GET,
                "/health",
                (),
                Duration::ZERO,
            );
            if health.await.is_ok() {
                return Ok(());
            }
            sleep(Duration::from_millis(10)).await;
        }
        Err(Error::Test(format!("the daemon did not become ready; its output is:\n{}", self.log())))
    }

    fn spawn(&self) -> std::io::Result<Child> {
        let log = fs::File::options().create(true).append(true).open(self.directory.join("log"))?;
        let mut command = Command::new(&self.settings.program);
        // The application's settings could lead the daemon to a real archive or cluster.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text == "PORT" || ["COMB_", "QUEEN_", "JWT_"].iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        command.envs(SMALL_FILES).arg("--data").arg(self.directory.join("data"));
        command.arg(format!("--port={}", self.port)).args(&self.settings.flags);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
    }

    /// Runs `worker` against this daemon, whatever its client, until all that is left needs an operator or a relay.
    ///
    /// Each call of a handler takes the first fault that applies, and a fault that never fires is an error. So that
    /// production settings test quickly, the worker runs without grace, backoff and pauses, and with the
    /// [call timeout](DaemonBuilder::call_timeout). It waits for messages whose delay is at most that long. Schedules
    /// are validated, but do not run.
    pub async fn run_until_idle(
        &self,
        mut worker: Worker,
        faults: impl IntoIterator<Item = Fault>,
    ) -> Result<(), Error> {
        worker.validate()?;
        worker.client = self.client();
        idle::shorten_waits(&mut worker, self.settings.call_timeout);
        idle::run(worker, Vec::from_iter(faults), self.settings.timeout, self.settings.call_timeout).await
    }

    /// The records of a queue's operations, open and settled.
    pub async fn operations(&self, queue: &str) -> Result<Vec<Value>, Error> {
        let mut all = Vec::new();
        for settled in [true, false] {
            let query = format!("queue={}&settled={settled}", escape(queue));
            all.extend(idle::operations::<Value>(&self.client, &query).await?);
        }
        Ok(all)
    }

    /// The dead letters of a queue.
    pub async fn dead_letters(&self, queue: &str) -> Result<Vec<Value>, Error> {
        #[derive(Deserialize)]
        struct Page {
            messages: Vec<Value>,
        }
        let mut all = Vec::new();
        loop {
            let path = format!("/api/v1/dlq?queue={}&offset={}", escape(queue), all.len());
            let page: Page = self.client.request(Method::GET, &path, ()).await?;
            if page.messages.is_empty() {
                return Ok(all);
            }
            all.extend(page.messages);
        }
    }
}
