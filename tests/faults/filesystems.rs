//! Data directories on Btrfs, on XFS, on tmpfs and below a read-only mount.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use testkit::lane::{Lane, all_succeed};
use testkit::wait::until;
use testkit::{Daemon, SMALL_FILES};

use crate::machine::{SmallDisk, run};

async fn consume_with_restarts(lane: &Lane) {
    for id in ["m1", "m2", "m3"] {
        let popped = lane.pop(1).await;
        assert_eq!(popped.ids(), [id]);
        assert!(all_succeed(&lane.complete(&popped).await));
        lane.api.daemon.kill();
        lane.api.daemon.restart();
    }
}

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
    consume_with_restarts(&lane).await;
    assert!(!daemon.log_tail().contains("NOCOW"), "{}", daemon.log_tail());
}

/// Whether some blocks of the first cursor file are shared with another file.
fn is_shared(data: &Path) -> bool {
    let file = data.join("cursors/0000000000000001.wal");
    let extents = std::process::Command::new("filefrag").arg("-v").arg(file).output().unwrap();
    assert!(extents.status.success(), "{extents:?}");
    String::from_utf8_lossy(&extents.stdout).contains("shared")
}

/// A daemon on XFS whose queue has three messages.
async fn on_xfs() -> (SmallDisk, Arc<Daemon>, Lane) {
    let disk = SmallDisk::formatted(320 << 20, |image| run("mkfs.xfs", &["-q", "-m", "reflink=1", image]));
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304", "--log-noop-idle-ms=60000"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "xfs");
    lane.push(&["m1", "m2", "m3"]).await;
    (disk, daemon, lane)
}

fn share_blocks(data: &Path) {
    run(
        "cp",
        &["-a", "--reflink=always", data.to_str().unwrap(), data.with_file_name("copy").to_str().unwrap()],
    );
    assert!(is_shared(data));
}

#[tokio::test]
#[ignore = "needs root and mkfs.xfs"]
async fn consumers_continue_and_the_daemon_restarts_on_a_full_xfs_after_the_directory_was_copied() {
    let (disk, daemon, lane) = on_xfs().await;
    daemon.terminate(Duration::from_secs(30));
    share_blocks(&daemon.data());
    daemon.restart();
    assert!(!is_shared(&daemon.data()));
    disk.fill();
    consume_with_restarts(&lane).await;
}

#[tokio::test]
#[ignore = "needs root and mkfs.xfs"]
async fn a_daemon_does_not_start_on_a_full_xfs_while_a_copy_shares_its_files() {
    let (disk, daemon, lane) = on_xfs().await;
    daemon.terminate(Duration::from_secs(30));
    share_blocks(&daemon.data());
    let filler = disk.fill();
    daemon.launch();
    assert_eq!(daemon.wait_end(Duration::from_secs(60)).0.code(), Some(1), "{}", daemon.log_tail());
    daemon.expect_log("free disk space, or move the copy");
    std::fs::remove_file(filler).unwrap();
    // XFS frees the blocks of a deleted file in the background.
    until(async || rustix::fs::statvfs(disk.path()).unwrap().f_bavail > 10_000).await;
    daemon.restart();
    assert_eq!(lane.ids().await, ["m1", "m2", "m3"]);
}

#[tokio::test]
#[ignore = "needs root and mkfs.xfs"]
async fn a_running_daemon_treats_files_that_it_cannot_reserve_again_as_a_full_disk() {
    let (disk, daemon, lane) = on_xfs().await;
    // The daemon must have nothing to write until it has noticed the copy, so it restarts and writes no no-op frame.
    daemon.terminate(Duration::from_secs(30));
    daemon.restart();
    daemon.signal(Signal::STOP);
    share_blocks(&daemon.data());
    let filler = disk.fill();
    daemon.signal(Signal::CONT);
    daemon.expect_log("free disk space, or move the copy");
    let mut pop = std::pin::pin!(lane.pop(3));
    let push = json!({"items": [{"queue": lane.queue, "payload": 4}]});
    let rejected = async {
        assert_eq!(lane.api.post("/api/v1/push", &push).await.status, 507);
        until(async || lane.api.get("/api/v1/status/problems").await.text.contains("disk_full")).await;
    };
    tokio::select! {
        biased;
        _ = &mut pop => panic!("the pop has not waited: {}", daemon.log_tail()),
        () = rejected => {}
    }
    std::fs::remove_file(filler).unwrap();
    assert_eq!(pop.await.ids(), ["m1", "m2", "m3"]);
    until(async || lane.api.post("/api/v1/push", &push).await.status == 201).await;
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
