//! Limits the disk space of a benchmark.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use super::host::memory_bytes;
use crate::LoadError;
use crate::scratch::failed;

const MINIMUM: u64 = 1 << 30;
/// Preallocated files, cursor files up to a checkpoint, and a segment that is being compacted, with default settings.
const FIXED_BYTES: u64 = 768 << 20;
/// A request with a commit of its own pads a block in each of two files.
const REQUEST_BYTES: u64 = 8192;
/// Generous room for a message's header and its index entries.
const MESSAGE_BYTES: u64 = 256;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Parses `--max-disk` and `--min-free`.
pub(super) fn size(text: &str) -> Result<u64, &'static str> {
    parse_size::parse_size(text)
        .ok()
        .filter(|bytes| *bytes >= MINIMUM)
        .ok_or("expected a size of 1GiB or more")
}

#[derive(Clone, Copy)]
pub(super) struct Budget {
    /// The maximum size of the scratch directory.
    pub(super) bytes: u64,
    /// The free space below which the benchmark stops, whichever program used it.
    pub(super) reserve: u64,
}

impl Budget {
    pub(super) fn new(
        directory: &Path,
        maximum: u64,
        reserve: Option<u64>,
        in_memory: bool,
    ) -> Result<Budget, LoadError> {
        let mut free = free_bytes(directory)?;
        if in_memory {
            free = free.min(memory_bytes("MemAvailable") / 2);
        }
        Budget::within(free, maximum, reserve).ok_or_else(|| {
            let (name, free, needed) = (directory.display(), free >> 20, (reserve.unwrap_or(MINIMUM) >> 20) + (MINIMUM >> 20));
            LoadError::Bench(format!(
                "{name} has room for {free} MiB, and {needed} MiB are needed; free some space or choose another disk"
            ))
        })
    }

    fn within(free: u64, maximum: u64, reserve: Option<u64>) -> Option<Budget> {
        let usable = reserve.map_or(free / 2, |reserve| free.saturating_sub(reserve));
        (usable >= MINIMUM).then_some(Budget { bytes: maximum.min(usable), reserve: free - usable })
    }

    /// How many messages one daemon may receive, even if no two requests share a commit.
    pub(super) fn messages(self, batch: u64, payload: u64) -> u64 {
        (self.bytes - FIXED_BYTES) / (REQUEST_BYTES + batch * (payload + MESSAGE_BYTES)) * batch
    }

    /// Completes only if a limit is broken in spite of [`Budget::messages`].
    pub(super) async fn exceeded(self, directory: &Path) -> LoadError {
        // A larger directory takes longer to scan, and longer to fill.
        let interval = CHECK_INTERVAL * (self.bytes >> 32).clamp(1, 5) as u32;
        loop {
            tokio::time::sleep(interval).await;
            let directory = directory.to_owned();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || self.check(&directory)).await {
                return error;
            }
        }
    }

    fn check(self, directory: &Path) -> Result<(), LoadError> {
        let cause = if used_bytes(directory) > self.bytes {
            "the scratch directory outgrew its limit; raise --max-disk or shorten the run"
        } else if free_bytes(directory)? < self.reserve {
            "too little free disk space is left; lower --max-disk or --min-free, or stop other programs that write"
        } else {
            return Ok(());
        };
        Err(LoadError::Bench(format!("stopped because {cause}")))
    }
}

fn free_bytes(directory: &Path) -> Result<u64, LoadError> {
    let status = rustix::fs::statvfs(directory).map_err(std::io::Error::from);
    let status = status.map_err(failed("reading the free space of", directory))?;
    Ok(status.f_bavail.saturating_mul(status.f_frsize))
}

/// Skips files that are deleted meanwhile.
pub(super) fn used_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { used_bytes(&entry.path()) } else { metadata.blocks() * 512 })
    });
    sizes.sum()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_free_space_stays_free() {
        let bytes = |free| Budget::within(free, 8 << 30, None).map(|budget| budget.bytes);
        assert_eq!([(2 << 30) - 1, 6 << 30, 1 << 40].map(bytes), [None, Some(3 << 30), Some(8 << 30)]);
        assert_eq!(Budget::within(2 << 30, 8 << 30, None).unwrap().messages(100, 65_536), 4000);
        assert_eq!(Budget::within(6 << 30, 8 << 30, Some(1 << 30)).unwrap().bytes, 5 << 30);
    }

    #[test]
    fn either_limit_stops_the_run() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
        let check =
            |bytes, reserve| Budget { bytes, reserve }.check(directory).map_err(|error| error.to_string());
        assert_eq!(check(u64::MAX, 0), Ok(()));
        assert!(check(1 << 15, 0).unwrap_err().contains("outgrew its limit"));
        assert!(check(u64::MAX, u64::MAX).unwrap_err().contains("free disk space"));
    }
}
