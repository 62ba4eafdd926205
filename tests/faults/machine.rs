//! What a test does to one daemon's world, and undoes when it is dropped: system calls that fail, a small disk, little
//! memory.
//!
//! Must not: touch anything that others use.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::wait;

/// Runs a program to its end. What is missing fails the test by name.
pub(crate) fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("this test needs {program}: {error}"));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {said}");
}

/// System calls of a running process fail or take their time, until this is dropped.
pub(crate) struct Injected(Child);

impl Injected {
    /// `calls` are names with commas between them, and fail with this error without being made.
    pub(crate) fn errors(pid: u32, calls: &str, errno: &str) -> Injected {
        Injected::attach(pid, calls, &format!("error={errno}"))
    }

    /// They return so much later.
    pub(crate) fn delays(pid: u32, calls: &str, delay: Duration) -> Injected {
        Injected::attach(pid, calls, &format!("delay_exit={}", delay.as_micros()))
    }

    fn attach(pid: u32, calls: &str, what: &str) -> Injected {
        let mut strace = Command::new("strace");
        strace.args(["--follow-forks", "--quiet=all", "--output=/dev/null", &format!("--attach={pid}")]);
        strace.args([&format!("--trace={calls}"), &format!("--inject={calls}:{what}")]);
        let child = strace.spawn().unwrap_or_else(|error| panic!("this test needs strace: {error}"));
        wait::block_until(|| is_traced(pid));
        Injected(child)
    }
}

/// Whether all threads of a process are, or the process is gone already.
fn is_traced(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    states.all(|state| !state.contains("TracerPid:\t0\n"))
}

impl Drop for Injected {
    fn drop(&mut self) {
        // It lets go of the process and ends.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// A file system of its own in a file.
pub(crate) struct SmallDisk(TempDir);

impl SmallDisk {
    pub(crate) fn new(bytes: u64) -> SmallDisk {
        // No space is kept for root, who runs this.
        SmallDisk::formatted(bytes, |image| run("mkfs.ext4", &["-q", "-m", "0", image]))
    }

    /// `format` creates a file system in the image file that it is given.
    pub(crate) fn formatted(bytes: u64, format: impl FnOnce(&str)) -> SmallDisk {
        let home = TempDir::with_prefix("combd-disk-").unwrap();
        let image = home.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(bytes).unwrap();
        let disk = SmallDisk(home);
        std::fs::create_dir(disk.path()).unwrap();
        let (image, path) = (image.to_str().unwrap(), disk.path());
        format(image);
        run("mount", &["-o", "loop", image, path.to_str().unwrap()]);
        disk
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("mounted")
    }

    /// Takes all the space that is left.
    pub(crate) fn fill(&self) -> PathBuf {
        let path = self.path().join("filler");
        let mut file = std::fs::File::create(&path).unwrap();
        for bytes in [1 << 20, 4096, 1] {
            while std::io::Write::write_all(&mut file, &vec![1; bytes]).is_ok() {}
        }
        let _ = file.sync_all();
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: whoever still has a file open does not keep the name.
        run("umount", &["--lazy", self.path().to_str().unwrap()]);
    }
}

/// A control group with a limit of memory, in version 1 or 2 of that interface.
pub(crate) struct SmallMemory(PathBuf);

impl SmallMemory {
    pub(crate) fn new(bytes: u64) -> SmallMemory {
        let name = testkit::unique("combd-test");
        let first = Path::new("/sys/fs/cgroup/memory");
        let (group, limit) = if first.is_dir() {
            (first.join(name), "memory.limit_in_bytes")
        } else {
            let root = Path::new("/sys/fs/cgroup");
            std::fs::write(root.join("cgroup.subtree_control"), "+memory")
                .unwrap_or_else(|error| panic!("this test needs a cgroup with a limit of memory: {error}"));
            (root.join(name), "memory.max")
        };
        std::fs::create_dir(&group)
            .unwrap_or_else(|error| panic!("this test needs to make {}: {error}", group.display()));
        std::fs::write(group.join(limit), bytes.to_string()).unwrap();
        SmallMemory(group)
    }

    /// Processes that the kernel has killed in the group for lack of memory.
    pub(crate) fn oom_kills(&self) -> u64 {
        let read = |name| std::fs::read_to_string(self.0.join(name));
        let events = read("memory.events").or_else(|_| read("memory.oom_control")).unwrap();
        events.lines().find_map(|line| line.strip_prefix("oom_kill ")).unwrap().parse().unwrap()
    }

    /// The script that a shell runs to put what follows it into the group.
    pub(crate) fn enter(&self) -> String {
        format!("echo $$ > {}/cgroup.procs; exec \"$0\" \"$@\"", self.0.display())
    }
}

impl Drop for SmallMemory {
    fn drop(&mut self) {
        // A process that was killed leaves its group a moment later.
        let begun = Instant::now();
        while std::fs::remove_dir(&self.0).is_err() && begun.elapsed() < Duration::from_secs(5) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
