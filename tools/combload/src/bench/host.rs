//! Describes the machine, and warns about conditions that make the figures misleading.

use std::path::Path;
use std::process::Command;

use serde::Serialize;

use crate::LoadError;
use crate::scratch::Directory;

#[derive(Serialize)]
pub(super) struct Host {
    pub(super) time: String,
    pub(super) version: String,
    /// The daemon's I/O backend, which is known once it has started.
    pub(super) backend: String,
    pub(super) processor: String,
    pub(super) cores: usize,
    pub(super) generator_threads: usize,
    pub(super) memory_bytes: u64,
    pub(super) kernel: String,
    pub(super) directory: String,
    pub(super) file_system: String,
    pub(super) load_average: f64,
}

impl Host {
    /// `directory` must be canonical.
    pub(super) fn describe(directory: &Path, daemon: &Path, threads: usize) -> Result<Host, LoadError> {
        let version = isolated(daemon).arg("--version").output().map_err(|error| {
            LoadError::Bench(format!(
                "starting {}: {error}; give the path of combd with --daemon",
                daemon.display()
            ))
        })?;
        Ok(Host {
            time: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
            version: String::from_utf8_lossy(&version.stdout).trim().to_owned(),
            backend: String::new(),
            processor: proc_field("/proc/cpuinfo", "model name")
                .unwrap_or_else(|| std::env::consts::ARCH.into()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            generator_threads: threads,
            memory_bytes: memory_bytes("MemTotal"),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            directory: directory.display().to_string(),
            file_system: file_system(&read("/proc/self/mounts"), directory).unwrap_or("unknown").to_owned(),
            load_average: first_number(&read("/proc/loadavg")),
        })
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.file_system.as_str(), "tmpfs" | "devtmpfs" | "ramfs")
    }

    pub(super) fn warnings(&self, directory: &Path) -> Vec<String> {
        let Host { directory: name, file_system, load_average, cores, .. } = self;
        let mut warnings = Vec::new();
        if self.is_in_memory() {
            warnings.push(format!(
                "{name} is on {file_system}, which is memory: fsync does nothing, so these figures say nothing about \
                 durable storage; choose a directory on the disk that will hold the data"
            ));
        }
        if *load_average > *cores as f64 / 2.0 {
            warnings.push(format!(
                "the load average was {load_average:.1} on {cores} cores at the start; other work lowers the figures"
            ));
        }
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(Directory::PREFIX) {
                warnings
                    .push(format!("{:?} belongs to another run; delete it if that has ended", entry.path()));
            }
        }
        warnings
    }
}

/// A command with no environment but `PATH`. The daemon reads settings and credentials from more variables than
/// `COMB_*`, and reads no configuration file unless one is named.
pub(super) fn isolated(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command
}

fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

fn first_number(text: &str) -> f64 {
    text.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// A `name: value` line of a file in `/proc`.
pub(super) fn proc_field(path: impl AsRef<Path>, name: &str) -> Option<String> {
    read(path).lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim().to_owned()))
}

/// A field of `/proc/meminfo`.
pub(super) fn memory_bytes(name: &str) -> u64 {
    first_number(&proc_field("/proc/meminfo", name).unwrap_or_default()) as u64 * 1024
}

/// The type of the innermost, latest mount that contains `directory`.
fn file_system<'a>(mounts: &'a str, directory: &Path) -> Option<&'a str> {
    let containing = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let (point, kind) = (fields.nth(1)?.replace("\\040", " "), fields.next()?);
        directory.starts_with(&point).then_some((point.len(), kind))
    });
    containing.max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_and_latest_mount_counts() {
        let mounts = "/dev/a / ext4 rw 0 0\n/dev/b /my\\040disk xfs rw 0 0\nnone /my\\040disk tmpfs rw 0 0\n";
        assert_eq!(file_system(mounts, Path::new("/my disk/comb")), Some("tmpfs"));
        assert_eq!(file_system(mounts, Path::new("/my disks")), Some("ext4"));
    }

    #[test]
    fn tmpfs_gets_a_warning() -> Result<(), LoadError> {
        let directory = Path::new("/dev/shm");
        let warnings = Host::describe(directory, Path::new("true"), 1)?.warnings(directory);
        assert!(warnings.concat().starts_with("/dev/shm is on tmpfs"), "{warnings:?}");
        Ok(())
    }
}
