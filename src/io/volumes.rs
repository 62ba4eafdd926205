//! Facts about the volume under a path.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Unlike a device number, an inode number survives a reboot.
pub(crate) fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

/// The mount point that `/etc/fstab` has for an absolute path, if nothing is mounted there.
pub(crate) fn missing_mount(path: &Path) -> Option<PathBuf> {
    // Resolving the path also triggers an automount.
    let path = path
        .ancestors()
        .find_map(|base| Some(base.canonicalize().ok()?.join(path.strip_prefix(base).ok()?)))?;
    let [planned, mounted] = ["/etc/fstab", "/proc/self/mounts"].map(std::fs::read_to_string);
    missing_in(&planned.ok()?, &mounted.ok()?, &path)
}

fn missing_in(planned: &str, mounted: &str, path: &Path) -> Option<PathBuf> {
    let deepest = |table: &str| {
        let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = lines
            .filter_map(|line| Some(PathBuf::from(line.split_whitespace().nth(1)?.replace("\\040", " "))));
        points.filter(|point| path.starts_with(point)).max()
    };
    let mounted = deepest(mounted)?;
    deepest(planned).filter(|planned| *planned > mounted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_planned_volume_that_is_not_mounted_is_missing() {
        let planned = "UUID=1 / ext4\n#nas:/old /srv nfs\nnas:/a\t/mnt/my\\040nas/ nfs nofail\n/dev/b /mnt/b xfs\nswap none swap";
        let missing = |path: &str| missing_in(planned, "/dev/a / ext4\n/dev/b /mnt/b xfs", path.as_ref());
        assert_eq!(missing("/mnt/my nas/comb"), Some("/mnt/my nas".into()));
        assert_eq!(["/mnt/b/comb", "/srv/comb", "/mnt/my nas2"].map(missing), [None, None, None]);
    }
}
