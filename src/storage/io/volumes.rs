//! Facts about the volume under a path.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Returns the inode number of a path. Unlike a device number, it stays the same across reboots.
pub fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

/// The mount point that `/etc/fstab` has for an absolute path, if nothing is mounted there.
pub fn missing_mount(path: &Path) -> Option<PathBuf> {
    // Resolving the path also triggers an automount.
    let path = path
        .ancestors()
        .find_map(|base| Some(base.canonicalize().ok()?.join(path.strip_prefix(base).ok()?)))?;
    let [planned, mounted] = ["/etc/fstab", "/proc/self/mountinfo"].map(std::fs::read_to_string);
    missing_in(&planned.ok()?, &mounted.ok()?, &path)
}

/// Implements `missing_mount` on the contents of the two tables. A bind mount of a directory onto itself does not count
/// as a mounted volume; systemd creates one for each of a service's `ReadWritePaths`.
fn missing_in(planned: &str, mounted: &str, path: &Path) -> Option<PathBuf> {
    let column = |line: &str, at| Some(PathBuf::from(line.split_whitespace().nth(at)?.replace("\\040", " ")));
    let lines = planned.lines().filter(|line| !line.trim_start().starts_with('#'));
    let planned = lines.filter_map(|line| column(line, 1)).filter(|point| path.starts_with(point)).max()?;
    // These columns are the device, the mounted directory within it, and the mount point.
    let mounts =
        mounted.lines().filter_map(|line| Some((column(line, 2)?, column(line, 3)?, column(line, 4)?)));
    let is_self_bind = |(device, root, point): &(PathBuf, PathBuf, PathBuf)| {
        mounts.clone().any(|(parent, base, above)| {
            let inside = point.strip_prefix(above).ok().filter(|inside| !inside.as_os_str().is_empty());
            parent == *device && inside.is_some_and(|inside| base.join(inside) == *root)
        })
    };
    let mut below =
        mounts.clone().filter(|(.., point)| path.starts_with(point) && point.starts_with(&planned));
    below.all(|mount| is_self_bind(&mount)).then_some(planned).filter(|point| point.parent().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_planned_volume_that_is_not_mounted_is_missing() {
        let planned = "UUID=1 / ext4\n#nas:/old /srv nfs\nnas:/a\t/mnt/my\\040nas/ nfs nofail\n/dev/b /mnt/b xfs\nswap none swap";
        let missing = |path: &str| missing_in(planned, "1 0 8:1 / / rw\n2 1 8:2 / /mnt/b rw", path.as_ref());
        assert_eq!(missing("/mnt/my nas/comb"), Some("/mnt/my nas".into()));
        assert_eq!(["/mnt/b/comb", "/srv/comb", "/mnt/my nas2"].map(missing), [None, None, None]);
    }

    #[test]
    fn a_directory_that_systemd_binds_onto_itself_is_no_volume() {
        let is_missing = |mounts: &str| {
            let mounted = format!("1 0 8:1 / / rw\n{mounts}");
            missing_in("/dev/b /mnt/b xfs", &mounted, "/mnt/b/comb".as_ref()).is_some()
        };
        assert!(is_missing("2 1 8:1 /mnt/b/comb /mnt/b/comb rw") && is_missing("2 1 8:1 /mnt/b /mnt/b rw"));
        assert!(!is_missing("2 1 8:2 / /mnt/b rw\n3 2 8:2 /comb /mnt/b/comb rw"));
        assert!(!is_missing("2 1 8:1 /srv/b /mnt/b rw"));
    }
}
