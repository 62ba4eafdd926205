//! Several daemons on one archive.

use super::*;
use crate::setups::{fill, fill_until, lane_on};

/// Stops a daemon and starts another on a copy of its directory.
fn start_copy(archive: &Archive, lane: &Lane) -> Lane {
    lane.api.daemon.terminate(PATIENCE);
    lane_on(Daemon::start_on(&crate::ctl::copy(&lane.api.daemon.data()).keep(), &archive.flags()), lane)
}

#[tokio::test]
async fn another_node_with_the_same_history_continues_without_a_gap() {
    let archive = Archive::new(&[]);
    let (_, lane) = archive.start().await;
    lane.push(&["a"]).await;
    let successor = start_copy(&archive, &lane);
    successor.push(&["b"]).await;
    successor.api.daemon.terminate(PATIENCE);
    archive.assert_holds(&successor.api.daemon.data(), &lane);
    assert_eq!(archive.objects("snapshots").len(), 2);
}

#[tokio::test]
async fn a_diverged_copy_reports_a_conflict_and_never_takes_over() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    let copy = start_copy(&archive, &lane);
    // The lookup period that it has begun is no reason to upload.
    assert!(copy.api.get("/api/v1/lost-interval").await.json()["lookupPeriod"].is_object());
    archived(&copy).await;
    copy.api.daemon.terminate(PATIENCE);
    copy.api.daemon.restart();
    archived(&copy).await;
    daemon.restart();
    lane.push(&["original"]).await;
    archived(&lane).await;
    for id in ["copy-1", "copy-2", "copy-3"] {
        copy.push(&[id]).await;
    }
    let is_diverged = |health: &Value| health["archive"]["error"].to_string().contains("a different history");
    assert_eq!(health_when(&copy, is_diverged).await["archive"]["state"], "conflict");
    assert_eq!(metric(&copy, "queen_archive_conflict").await, 1.0);
    crate::live::problems::expect(&copy, "archive_conflict").await;

    // The conflict outlasts the commits that showed it.
    let cursors = copy.api.daemon.data().join("cursors/0000000000000001.wal");
    fill_until(&copy, || !cursors.exists()).await;
    copy.api.daemon.kill();
    copy.api.daemon.restart();
    error_in_state(&copy, "conflict").await;

    lane.push(&["later"]).await;
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn a_restored_node_needs_a_new_prefix() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    daemon.terminate(PATIENCE);
    let objects = archive.objects("log");
    let restored = lane_on(Daemon::start_on(&archive.restore(&[]).1, &archive.flags()), &lane);
    restored.push(&["b"]).await;
    assert!(error_in_state(&restored, "conflict").await.contains("belongs to another log"));
    assert_eq!(archive.objects("log"), objects);

    restored.api.daemon.kill();
    let new = Archive::new(&[]);
    let restored = lane_on(Daemon::start_on(&restored.api.daemon.data(), &new.flags()), &lane);
    restored.push(&["c"]).await;
    restored.api.daemon.terminate(PATIENCE);
    new.assert_holds(&restored.api.daemon.data(), &lane);
}

#[tokio::test]
async fn a_node_that_ran_without_the_archive_resumes_after_a_gap() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    daemon.terminate(PATIENCE);
    let last = archive.contents()["lastSeq"].clone();
    let cursors = testkit::fixtures::children(&daemon.data().join("cursors"));
    let plain = lane_on(Daemon::start_on(&daemon.data(), SMALL_FILES), &lane);
    let directory = plain.api.daemon.data().join("cursors");
    fill_until(&plain, || cursors.iter().all(|file| !directory.join(file.file_name().unwrap()).exists()))
        .await;
    plain.api.daemon.kill();

    let resumed = lane_on(Daemon::start_on(&plain.api.daemon.data(), &archive.flags()), &lane);
    archived(&resumed).await;
    resumed.api.daemon.terminate(PATIENCE);
    archive.assert_holds(&resumed.api.daemon.data(), &lane);
    assert_eq!(archive.ctl(&["--json", "verify"]).json()["gaps"][0]["afterSeq"], last);
}
