//! A `combd` of our own: started, asked for its settings, watched from outside.

use std::collections::HashMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use super::cases::Done;
use crate::LoadError;
use crate::args::{Abuse, Case};
use crate::scratch::{self, Directory, failed};

/// What the process takes to do anything at all.
const WORKING_BYTES: u64 = 8 << 20;
/// What a connection takes with a long poll on it, beside the state of both in the kernel.
const CONNECTION_BYTES: u64 = 28 << 10;
/// What a connection takes beside that while it brings a body.
const READING_BYTES: u64 = 128 << 10;
/// What a queue takes with one partition, and what its commands leave in the open segment's index.
const QUEUE_BYTES: u64 = 4 << 10;

/// A daemon. It is killed and its directory removed when this is dropped.
pub(super) struct Daemon {
    pub(super) address: String,
    process: scratch::Daemon,
    home: Directory,
    settings: HashMap<String, String>,
}

/// A command that starts a daemon whose disk seems to be slow: `strace` lets each sync return late. The daemon stays our
/// child, and its system calls stay as they are but for the time. Threads make them, since io_uring makes none.
fn slowed(binary: &Path, slow_ms: u64) -> Result<Command, LoadError> {
    let missing = failed("starting strace (--sync-ms 0 does without it) for", binary);
    Command::new("strace").arg("--version").output().map_err(missing)?;
    let mut command = Command::new("strace");
    command.args(["--daemonize", "--follow-forks", "--seccomp-bpf", "--quiet=all", "--output=/dev/null"]);
    command.args([
        "--trace=fdatasync,fsync",
        &format!("--inject=fdatasync,fsync:delay_exit={}", slow_ms * 1000),
    ]);
    command.arg(binary).args(["--io-backend", "threads"]);
    Ok(command)
}

impl Daemon {
    /// Starts it on an empty directory and a free port of the loopback, and waits until it is ready. Every sync of a file
    /// takes so many milliseconds longer.
    pub(super) async fn start(options: &Abuse, slow_ms: u64) -> Result<Daemon, LoadError> {
        let binary = &scratch::executable(options.daemon.as_deref())?;
        let printed = Command::new(binary)
            .arg("--print-config")
            .args(&options.flags)
            .output()
            .map_err(failed("starting", binary))?;
        if !printed.status.success() {
            let text = String::from_utf8_lossy(&printed.stderr).trim().to_owned();
            return Err(failed("asking for the settings of", binary)(std::io::Error::other(text)));
        }
        let settings = settings(&String::from_utf8_lossy(&printed.stdout));
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr());
        let port = port.map_err(|source| LoadError::Listen { port: 0, source })?.port();
        let parent = options.data.clone().unwrap_or_else(std::env::temp_dir);
        std::fs::create_dir_all(&parent).map_err(failed("creating", &parent))?;
        let home = Directory::create(&parent)?;
        let mut command = if slow_ms == 0 { Command::new(binary) } else { slowed(binary, slow_ms)? };
        command.args(&options.flags);
        let process = scratch::Daemon::start(command, &home, port).await?;
        Ok(Daemon { address: process.address.clone(), process, home, settings })
    }

    fn status(&self, field: &str) -> Result<u64, LoadError> {
        let path = self.process.proc_file("status");
        let text = std::fs::read_to_string(&path).map_err(failed("reading", &path))?;
        let line = text.lines().find_map(|line| line.strip_prefix(field));
        let kib =
            line.and_then(|line| line.trim_start_matches(':').split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib << 10).ok_or_else(|| {
            failed(field, &path)(std::io::Error::other("the daemon is gone, or its kernel does not say"))
        })
    }

    /// Resident bytes now.
    pub(super) fn resident(&self) -> Result<u64, LoadError> {
        self.status("VmRSS")
    }

    /// Most resident bytes since `forget_peak`.
    pub(super) fn peak(&self) -> Result<u64, LoadError> {
        self.status("VmHWM")
    }

    /// Lets the kernel begin anew with the most resident bytes.
    pub(super) fn forget_peak(&self) -> Result<(), LoadError> {
        let path = self.process.proc_file("clear_refs");
        std::fs::write(&path, "5").map_err(failed("writing", &path))
    }

    fn setting(&self, key: &str) -> Result<u64, LoadError> {
        let text = self.settings.get(key).and_then(|text| text.parse().ok());
        text.ok_or_else(|| {
            failed(format!("looking for {key} in the settings of"), &self.home.path)(std::io::Error::other(
                "it is not there",
            ))
        })
    }

    /// Connections that it takes.
    pub(super) fn connections(&self) -> Result<u64, LoadError> {
        self.setting("limits.connections")
    }

    /// What a load may add to its memory, by its settings: the table in docs/OPERATIONS.md.
    pub(super) fn allowance(&self, case: Case, done: &Done) -> Result<u64, LoadError> {
        let groups = self.setting("log.pipeline_depth")? + 1;
        let group = self.setting("log.group_bytes")?.max(self.setting("limits.atomic_group_bytes")?);
        let storage = self.setting("log.tail_cache_bytes")? + groups * group;
        let bodies = self.setting("limits.inflight_bytes")?;
        let filled = match case {
            Case::Polls => 0,
            Case::Queues => storage + done.queues * QUEUE_BYTES,
            Case::Bodies => storage + bodies + done.connections * READING_BYTES,
        };
        Ok(WORKING_BYTES + done.connections * CONNECTION_BYTES + filled)
    }
}

/// `table.key = value` out of what `combd --print-config` prints.
fn settings(text: &str) -> HashMap<String, String> {
    let mut settings = HashMap::new();
    let mut table = String::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            table = format!("{name}.");
        } else if let Some((key, value)) = line.split_once(" = ") {
            settings.insert(format!("{table}{key}"), value.to_owned());
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::settings;

    #[test]
    fn settings_are_found_by_table_and_key() {
        let settings = settings("port = 1\n\n[limits]\nbody_bytes = 2\n\n[log]\nbody_bytes = 3\n");
        let get = |key: &str| settings.get(key).map(String::as_str);
        assert_eq!(
            (get("port"), get("limits.body_bytes"), get("log.body_bytes")),
            (Some("1"), Some("2"), Some("3"))
        );
    }
}
