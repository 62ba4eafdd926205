//! A temporary directory and a daemon in it. Neither outlives this process, even if it gets SIGKILL.

use std::fs::{DirBuilder, File};
use std::io::{self, PipeWriter};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use serde_json::Value;

use crate::LoadError;
use crate::client::Client;
use crate::push::run_number;

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds the action and its path to an I/O error.
pub(crate) fn failed(what: impl std::fmt::Display, path: &Path) -> impl FnOnce(io::Error) -> LoadError {
    let text = format!("{what} {}", path.display());
    move |source| LoadError::Daemon { text, source }
}

/// The chosen daemon executable, or else the `combd` next to this program.
pub(crate) fn executable(chosen: Option<&Path>) -> Result<PathBuf, LoadError> {
    let beside = || std::env::current_exe().map(|own| own.with_file_name("combd"));
    chosen.map_or_else(beside, |path| Ok(path.to_owned())).map_err(failed("looking for", Path::new("combd")))
}

/// A shell that runs a command when its input pipe closes: when this value is dropped, or when the process dies.
///
/// It leads a new process group, so that signals from the terminal do not reach it.
struct Cleanup {
    shell: Child,
    pipe: Option<PipeWriter>,
}

impl Cleanup {
    /// `command` can refer to `path` as `$1`.
    fn register(command: &str, path: &Path) -> io::Result<Cleanup> {
        let (input, pipe) = io::pipe()?;
        let shell = Command::new("/bin/sh")
            .args(["-c", &format!("trap '' HUP INT QUIT TERM; read -r _; {command}"), "sh"])
            .arg(path)
            .env_clear()
            .process_group(0)
            .stdin(input)
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Cleanup { shell, pipe: Some(pipe) })
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        self.pipe = None;
        let _ = self.shell.wait();
    }
}

/// A new private directory. Dropping it waits for its daemons to exit, so drop those first.
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    removal: Cleanup,
}

impl Directory {
    pub(crate) const PREFIX: &str = "comb-scratch-";

    /// Fails rather than use a directory that exists.
    pub(crate) fn create(parent: &Path) -> Result<Directory, LoadError> {
        let path = parent.join(format!("{}{:08x}", Self::PREFIX, run_number()));
        DirBuilder::new().mode(0o700).create(&path).map_err(failed("creating a directory in", parent))?;
        let removal = Cleanup::register(r#"rm -rf -- "$1""#, &path)
            .inspect_err(|_| drop(std::fs::remove_dir(&path)))
            .map_err(failed("starting /bin/sh to clean up", &path))?;
        Ok(Directory { path, removal })
    }

    /// The last line that its latest daemon logged.
    pub(crate) fn last_log_line(&self) -> String {
        let log = std::fs::read_to_string(self.path.join("log")).unwrap_or_default();
        log.lines().last().unwrap_or("it logged nothing").to_owned()
    }
}

/// A daemon on the loopback interface. Dropping it sends SIGKILL.
pub(crate) struct Daemon {
    pub(crate) address: String,
    child: Child,
    log: PathBuf,
    _kill: Cleanup,
}

impl Daemon {
    /// Starts `command` on the folder `data` of `directory`, and waits until it is ready. With port 0 it must log JSON.
    pub(crate) async fn start(
        mut command: Command,
        directory: &Directory,
        port: u16,
    ) -> Result<Daemon, LoadError> {
        let program = PathBuf::from(command.get_program());
        command.arg("--data").arg(directory.path.join("data"));
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
        let mut daemon = Daemon::spawn(command, directory).map_err(failed("starting", &program))?;
        let begun = Instant::now();
        while begun.elapsed() < START_TIMEOUT && matches!(daemon.child.try_wait(), Ok(None)) {
            let address =
                if port == 0 { daemon.logged("address") } else { Some(format!("127.0.0.1:{port}")) };
            if let Some(address) = address
                && let Ok(mut client) = Client::connect(&address).await
                && let Ok((StatusCode::OK, _)) = client.get("/health").await
            {
                daemon.address = address;
                return Ok(daemon);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Err(failed("waiting for", &program)(io::Error::other(directory.last_log_line())))
    }

    fn spawn(mut command: Command, directory: &Directory) -> io::Result<Daemon> {
        let log = directory.path.join("log");
        let output = File::create(&log)?;
        // The daemon joins this shell's process group. Unlike a process id, that cannot come to mean another process.
        let kill = Cleanup::register("kill -s KILL 0", &directory.path)?;
        // The daemon keeps this pipe open, so that the directory is not removed while it still creates files.
        if let Some(pipe) = &directory.removal.pipe {
            command.stdin(pipe.try_clone()?);
        }
        command.process_group(kill.shell.id().cast_signed()).stdout(output.try_clone()?).stderr(output);
        Ok(Daemon { address: String::new(), child: command.spawn()?, log, _kill: kill })
    }

    /// The first value of a field in its JSON log.
    pub(crate) fn logged(&self, field: &str) -> Option<String> {
        std::fs::read_to_string(&self.log).ok()?.lines().find_map(|line| {
            let event: Value = serde_json::from_str(line).ok()?;
            Some(event.get("fields").unwrap_or(&event).get(field)?.as_str()?.to_owned())
        })
    }

    /// One of its files in `/proc`.
    pub(crate) fn proc_file(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{name}", self.child.id()))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
