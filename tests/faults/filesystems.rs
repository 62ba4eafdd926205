//! Data directories on Btrfs, on XFS, on tmpfs and below a read-only mount.

use std::sync::Arc;

use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, SMALL_FILES};

use crate::machine::{SmallDisk, run};

#[tokio::test]
#[ignore = "needs root and mkfs.btrfs"]
async fn consumers_continue_and_the_daemon_restarts_on_a_full_btrfs() {
    let disk = SmallDisk::formatted(160 << 20, |image| run("mkfs.btrfs", &["-q", image]));
    // New files inherit compression from this directory, and compression excludes NOCOW.
    let data = disk.path().join("data");
    std::fs::create_dir(&data).unwrap();
    run("chattr", &["+c", data.to_str().unwrap()]);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&data), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "btrfs");
    lane.push(&["m1", "m2", "m3"]).await;
    disk.fill();
    for id in ["m1", "m2", "m3"] {
        let popped = lane.pop(1).await;
        assert_eq!(popped.ids(), [id]);
        assert!(all_succeed(&lane.complete(&popped).await));
        daemon.kill();
        daemon.restart();
    }
    assert!(!daemon.log_tail().contains("NOCOW"), "{}", daemon.log_tail());
}

/// Whether some blocks of the first cursor file are shared with another file.
fn is_shared(data: &std::path::Path) -> bool {
    let file = data.join("cursors/0000000000000001.wal");
    let extents = std::process::Command::new("filefrag").arg("-v").arg(file).output().unwrap();
    assert!(extents.status.success(), "{extents:?}");
    String::from_utf8_lossy(&extents.stdout).contains("shared")
}

#[tokio::test]
#[ignore = "needs root and mkfs.xfs"]
async fn consumers_continue_on_a_full_xfs_after_the_directory_was_copied() {
    let disk = SmallDisk::formatted(320 << 20, |image| run("mkfs.xfs", &["-q", "-m", "reflink=1", image]));
    let (data, copy) = (disk.path().join("data"), disk.path().join("copy"));
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&data), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "xfs");
    lane.push(&["m1", "m2", "m3"]).await;
    daemon.terminate(std::time::Duration::from_secs(30));
    run("cp", &["-a", "--reflink=always", data.to_str().unwrap(), copy.to_str().unwrap()]);
    assert!(is_shared(&data));
    daemon.restart();
    testkit::wait::until(async || !is_shared(&data)).await;
    disk.fill();
    for id in ["m1", "m2", "m3"] {
        let popped = lane.pop(1).await;
        assert_eq!(popped.ids(), [id]);
        assert!(all_succeed(&lane.complete(&popped).await));
    }
}

#[tokio::test]
#[ignore = "needs root and mksquashfs"]
async fn the_first_start_works_below_a_read_only_mount_and_warns_about_tmpfs() {
    let content = tempfile::tempdir().unwrap();
    std::fs::create_dir(content.path().join("var")).unwrap();
    let source = content.path().to_str().unwrap();
    let disk = SmallDisk::formatted(0, |image| run("mksquashfs", &[source, image, "-noappend"]));
    // The lazy unmount of the disk also detaches this mount.
    let writable = disk.path().join("var");
    run("mount", &["-t", "tmpfs", "tmpfs", writable.to_str().unwrap()]);
    let daemon = Arc::new(Daemon::start_through(&[], Some(&writable.join("lib/comb")), SMALL_FILES));
    let lane = Lane::on(Arc::clone(&daemon), "appliance");
    lane.push(&["m1"]).await;
    assert_eq!(lane.ids().await, ["m1"]);
    daemon.terminate(std::time::Duration::from_secs(30));
    assert!(daemon.log_tail().contains("tmpfs"), "{}", daemon.log_tail());
}
