//! Checks whether the daemon would have the permissions and the port that it needs to start, without changing anything.

use std::io;
use std::path::Path;

use rustix::fs::{Access, access};

use super::with_path;

/// Checks that a directory can be written to, or created. Returns its nearest ancestor that exists.
pub fn check_directory(path: &Path) -> io::Result<std::path::PathBuf> {
    let absolute = std::path::absolute(path)?;
    let existing = absolute.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(&absolute);
    if !existing.is_dir() {
        return Err(with_path(&io::ErrorKind::NotADirectory.into(), "cannot use", existing));
    }
    check_access(existing, Access::WRITE_OK | Access::EXEC_OK)?;
    Ok(existing.to_owned())
}

/// Checks that a file, or a directory with its entries, can be read and written if it exists.
pub fn check_contents(path: &Path) -> io::Result<()> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    entries
        .chain([path.to_owned()])
        .try_for_each(|path| check_access(&path, Access::READ_OK | Access::WRITE_OK))
}

fn check_access(path: &Path, wanted: Access) -> io::Result<()> {
    match access(path, wanted) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
        Err(errno) => Err(with_path(&errno.into(), "cannot write to", path)),
    }
}

/// Whether a process listens on a TCP port; `None` if this user cannot inspect it.
pub fn listens_on(process: &str, port: u16) -> Option<bool> {
    const LISTEN: &str = "0A";
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.parse::<u32>().ok()?)).ok()?;
    let open: Vec<_> = descriptors.flatten().filter_map(|entry| entry.path().read_link().ok()).collect();
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let is_ours = |line: &str| match line.split_whitespace().collect::<Vec<_>>().as_slice() {
        [_, local, _, LISTEN, _, _, _, _, _, inode, ..] => {
            local.ends_with(&format!(":{port:04X}")) && open.contains(&format!("socket:[{inode}]").into())
        }
        _ => false,
    };
    (!open.is_empty()).then(|| tables.concat().lines().any(is_ours))
}
