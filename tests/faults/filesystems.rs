//! Data directories on Btrfs, on tmpfs and below a read-only mount.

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
