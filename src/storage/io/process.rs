//! Reads the resource usage and the limits of this process from the kernel. A value that cannot be read is reported as
//! 0 or `None`.

use std::path::Path;

/// The CPU time and the memory that this process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time in user mode, in microseconds.
    pub user_us: u64,
    /// CPU time in kernel mode, in microseconds.
    pub system_us: u64,
    /// Resident memory, in bytes.
    pub resident_bytes: u64,
    /// The resident memory that is not backed by files. This is the part that counts against the memory limit.
    pub anonymous_bytes: u64,
}

impl Usage {
    /// Reads the current usage from `/proc`.
    #[must_use]
    pub fn now() -> Usage {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        let (stat, memory) = (read("stat"), read("statm"));
        // The process name in parentheses may contain any character. The CPU times are the 12th and 13th fields after
        // it.
        let times = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
        let number = |text: &str, at: usize| -> u64 {
            text.split_ascii_whitespace().nth(at).and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        let tick_us = 1_000_000 / rustix::param::clock_ticks_per_second().max(1);
        let page_bytes = rustix::param::page_size() as u64;
        let (resident, shared) = (number(&memory, 1), number(&memory, 2));
        Usage {
            user_us: number(times, 11) * tick_us,
            system_us: number(times, 12) * tick_us,
            resident_bytes: resident * page_bytes,
            anonymous_bytes: resident.saturating_sub(shared) * page_bytes,
        }
    }
}

/// Returns the bytes of memory that this process may use: the lowest of its cgroup limits (version 1 or 2) and the
/// machine's memory.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    memory_limit_from(|path| std::fs::read_to_string(path).ok())
}

/// Bytes of memory that the machine has.
pub fn machine_memory() -> Option<u64> {
    memory_total(&std::fs::read_to_string("/proc/meminfo").ok()?)
}

fn memory_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

fn memory_limit_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| memory_total(&text));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(|line| {
        // The format is `number:controllers:path`. In cgroup version 2, the controllers are empty.
        let (controllers, path) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))?;
        let (root, files): (_, &[&str]) = match controllers {
            // Above `memory.high` the kernel throttles the process almost to a halt.
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        // The limits of ancestor cgroups apply too. In a container, the process's own cgroup may be mounted as the
        // root, whatever the path says.
        let within = Path::new(path.trim_start_matches('/')).ancestors();
        let paths = within.flat_map(|dir| files.iter().map(move |file| Path::new(root).join(dir).join(file)));
        // Version 1 also reports the limits of the parents that a container cannot see, such as that of an ECS task.
        let mut version_1 = within.filter(|_| !controllers.is_empty());
        let stat = version_1
            .find_map(|dir| read(&Path::new(root).join(dir).join("memory.stat")))
            .unwrap_or_default();
        let inherited =
            stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok());
        paths.filter_map(|path| read(&path)?.trim().parse().ok()).chain(inherited).min()
    });
    limits.chain(machine).min()
}

/// Name of the machine.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the number of files in a directory tree, and the bytes that they occupy on the disk.
#[must_use]
pub fn disk_usage(dir: &Path) -> (u64, u64) {
    use std::os::unix::fs::MetadataExt as _;
    let (mut files, mut bytes) = (0, 0);
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            // An entry that was removed during the listing is skipped.
            match entry.metadata() {
                Ok(found) if found.is_dir() => dirs.push(entry.path()),
                Ok(found) => {
                    files += 1;
                    bytes += found.blocks() * 512;
                }
                Err(_) => {}
            }
        }
    }
    (files, bytes)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_of_memory_high_and_memory_max_is_the_limit() {
        for (high, max, limit) in [("100", "max", 100), ("300", "200", 200), ("max", "max", 4096)] {
            let read = |path: &Path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal: 4 kB\n".to_owned()),
                "/proc/self/cgroup" => Some("0::/system.slice/comb.service\n".to_owned()),
                "/sys/fs/cgroup/system.slice/memory.high" => Some(format!("{high}\n")),
                "/sys/fs/cgroup/system.slice/comb.service/memory.max" => Some(format!("{max}\n")),
                _ => None,
            };
            assert_eq!(memory_limit_from(read), Some(limit));
        }
    }

    #[test]
    fn the_limit_of_a_hidden_version_1_parent_applies() {
        let read = |path: &Path| match path.to_str()? {
            "/proc/meminfo" => Some("MemTotal: 4 kB\n".to_owned()),
            "/proc/self/cgroup" => Some("4:memory:/ecs/task/container\n".to_owned()),
            "/sys/fs/cgroup/memory/memory.limit_in_bytes" => Some("9223372036854771712\n".to_owned()),
            "/sys/fs/cgroup/memory/memory.stat" => Some("rss 1\nhierarchical_memory_limit 300\n".to_owned()),
            _ => None,
        };
        assert_eq!(memory_limit_from(read), Some(300));
    }

    #[test]
    fn usage_is_what_the_process_uses() {
        let before = Usage::now();
        assert!(before.resident_bytes > 1 << 20 && before.anonymous_bytes <= before.resident_bytes);
        let held = std::hint::black_box(vec![1_u8; 64 << 20]);
        let busy = || {
            let now = Usage::now();
            now.user_us + now.system_us
        };
        let began = busy();
        while busy() < began + 20_000 {} // a clock that did not run would hang here
        // Other tests free their memory meanwhile, so the difference to `before` says nothing.
        assert!(Usage::now().anonymous_bytes >= held.len() as u64);
        drop(held);
    }

    #[test]
    fn files_are_counted_with_their_blocks() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("below")).unwrap();
        std::fs::write(dir.path().join("below/a"), vec![1; 10_000]).unwrap();
        std::fs::write(dir.path().join("b"), "").unwrap();
        let (files, bytes) = disk_usage(dir.path());
        assert_eq!(files, 2);
        assert!(bytes >= 8192, "{bytes}");
        assert_eq!(disk_usage(&dir.path().join("nowhere")), (0, 0));
    }
}
