//! Selects the implementation of `Ring`: io_uring if it is available, and otherwise a thread pool, with a warning in
//! the log. Both give the same durability guarantees.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::threads::ThreadsRing;
use super::uring::UringRing;
use super::{AlignedBuf, Completion, DirectFile, ReadAt, Ring, Waker};

/// The I/O backend, as chosen by the setting `io.backend`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// Uses io_uring if it is available, and otherwise threads, with a warning.
    #[default]
    Auto,
    /// Uses io_uring, and fails if it is unavailable.
    Uring,
    /// Uses a pool of threads with blocking system calls.
    Threads,
}

/// How a write is made durable. In both modes, every byte is on stable storage before success is reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncMode {
    /// The write is followed by an fdatasync of the file. With io_uring, the two are linked, so that the sync starts
    /// after the write.
    #[default]
    LinkedFsync,
    /// The write syncs its own range (`RWF_DSYNC`). If the device supports it, this is a single write with forced unit
    /// access.
    WriteDsync,
}

/// A `Ring` whose backend is chosen at run time.
pub type AnyRing = Box<dyn Ring<File = DirectFile>>;

/// Opens a ring. Call it on the thread that will use the ring. At most `capacity` operations (1..=8192) may be
/// unfinished.
///
/// # Errors
/// With `Backend::Uring`, io_uring is unavailable. With the other backends, the threads cannot be started.
pub fn open_ring(backend: Backend, capacity: usize, mode: SyncMode) -> io::Result<AnyRing> {
    let uring = |capacity| UringRing::new(capacity, mode).map(|ring| Box::new(ring) as AnyRing);
    let threads = || ThreadsRing::new(capacity, mode).map(|ring| Box::new(ring) as AnyRing);
    match backend {
        Backend::Uring => uring(capacity).map_err(|error| {
            let text =
                format!("setting up io_uring: {error}; set io.backend = auto or threads to run without it");
            io::Error::new(error.kind(), text)
        }),
        Backend::Threads => threads(),
        Backend::Auto => or_threads(uring(capacity), threads),
    }
}

fn or_threads(
    uring: io::Result<AnyRing>,
    threads: impl FnOnce() -> io::Result<AnyRing>,
) -> io::Result<AnyRing> {
    uring.or_else(|error| {
        tracing::warn!(
            %error,
            "io_uring is not available, using threads instead: slower, with the same durability; \
             io.backend = threads silences this"
        );
        threads()
    })
}

impl Ring for AnyRing {
    type File = DirectFile;

    fn write_sync(&mut self, file: &Arc<DirectFile>, position: u64, data: Arc<AlignedBuf>, token: u64) {
        (**self).write_sync(file, position, data, token);
    }

    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64) {
        (**self).read(file, position, bytes, token);
    }

    fn submit(&mut self) -> io::Result<()> {
        (**self).submit()
    }

    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        (**self).wait(timeout, out)
    }

    fn waker(&self) -> Waker {
        (**self).waker()
    }

    fn name(&self) -> &'static str {
        (**self).name()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn auto_falls_back_to_threads() {
        for errno in [rustix::io::Errno::NOMEM, rustix::io::Errno::PERM, rustix::io::Errno::NOSYS] {
            let threads = || open_ring(Backend::Threads, 4, SyncMode::default());
            let ring = or_threads(Err(errno.into()), threads).unwrap();
            assert_eq!(ring.name(), "threads");
        }
    }

    #[test]
    fn auto_prefers_io_uring() {
        let auto = open_ring(Backend::Auto, 4, SyncMode::default()).unwrap();
        let uring = open_ring(Backend::Uring, 4, SyncMode::default()).is_ok();
        assert_eq!(auto.name(), if uring { "uring" } else { "threads" });
    }
}
