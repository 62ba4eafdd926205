//! Helpers for startup: spawning threads, raising the limit of open files, and creating the data directory.

use std::io;
use std::path::Path;
use std::thread::JoinHandle;

use super::filesystem::disable_copy_on_write;
use super::with_path;

/// Starts a named thread.
///
/// # Errors
/// The operating system cannot create another thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // The closure is boxed, so that the standard library's spawning code is not compiled again for every caller.
    std::thread::Builder::new().name(name.to_owned()).spawn(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}

/// Raises the soft limit of open files to the hard limit, because each connection needs a descriptor and the usual soft
/// limit is 1024. If that fails, the limit stays unchanged. Returns the resulting limit, or `None` if it is unlimited.
#[must_use]
pub fn raise_file_limit() -> Option<u64> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return limit.current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    }
}

/// Creates a data directory and its missing parents, and makes their names durable.
///
/// # Errors
/// The error of the operating system, with the path.
pub fn create_data_dir(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let absolute = std::path::absolute(path).map_err(|error| with_path(&error, "cannot resolve", path))?;
    let missing = absolute.ancestors().take_while(|dir| !dir.is_dir()).count();
    std::fs::create_dir_all(path).map_err(|error| with_path(&error, "cannot create", path))?;
    disable_copy_on_write(
        std::fs::File::open(path).map_err(|error| with_path(&error, "cannot open", path))?,
        path,
    );
    // Only the directories that gained an entry are synced. Those above may be on a read-only mount that rejects fsync.
    for parent in absolute.ancestors().skip(1).take(missing) {
        let synced = std::fs::File::open(parent).and_then(|dir| dir.sync_all());
        match synced {
            // An unreadable parent was not created by this process, so neither it nor its ancestors are synced.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            other => other.map_err(|error| with_path(&error, "cannot sync", parent))?,
        }
    }
    Ok(())
}
