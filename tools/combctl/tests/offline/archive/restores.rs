//! What a restore from the archive contains.

use serde_json::json;
use testkit::desk::Desk;

use super::*;
use crate::point_in_time::now;
use crate::setups::{FIRST_SEGMENT, fill, fill_until, lane_on};

#[tokio::test]
async fn the_archive_follows_rolls_drops_and_restarts() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let doomed = Lane::on(Arc::clone(&daemon), "doomed");
    fill(&doomed).await;
    doomed.api.delete(&format!("/api/v1/resources/queues/{}", doomed.queue)).await;
    lane.push(&["a", "b"]).await;
    daemon.kill();
    daemon.add_flag("--limits-atomic-group-bytes=300KiB");
    daemon.restart();
    lane.complete(&lane.pop(1).await).await;
    fill_until(&lane, || !daemon.data().join(FIRST_SEGMENT).exists()).await;
    // A clean stop uploads the rest.
    daemon.terminate(PATIENCE);

    archive.assert_holds(&daemon.data(), &lane);
    let report = archive.ctl(&["--json", "verify"]).json();
    assert_eq!((&report["whole"], &report["gaps"]), (&json!(true), &json!([])), "{report}");
    assert_eq!(archive.objects("snapshots").len(), 2, "all of it must come from the log");
}

#[tokio::test]
async fn an_existing_directory_is_archived_and_snapshots_share_finished_segments() {
    let (daemon, lane) = crate::setups::filled("existing").await;
    assert_eq!(lane.api.get("/health").await.json()["archive"], Value::Null);
    daemon.kill();
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    archive.flags[SMALL_FILES.len()..].iter().for_each(|flag| daemon.add_flag(flag));
    for _ in 0..2 {
        daemon.restart();
        snapshot(&archive, &lane).await;
        daemon.terminate(PATIENCE);
    }
    archive.assert_holds(&daemon.data(), &lane);
    let copies = archive.objects("files").into_iter().filter(|name| name.ends_with("0000000000000001.seg.0"));
    assert_eq!(copies.count(), 1);
}

#[tokio::test]
async fn earlier_points_are_restored_exported_and_replayed() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    let first = archived(&lane).await.to_string();
    lane.push(&["b"]).await;
    let before_deletion = now().await;
    lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    let other = Lane::on(Arc::clone(&daemon), "other");
    snapshot(&archive, &other).await;

    for (flags, messages) in [(["--to-seq", &first], 1), (["--to-time", &before_deletion], 2)] {
        assert_eq!(inspect(&archive.restore(&flags).1)["queues"][0]["messages"], messages, "{flags:?}");
    }
    assert_eq!(archive.ctl(&["export", &lane.queue]).status, 2);
    assert_eq!(archive.ctl(&["export", &lane.queue, "--as-of", &before_deletion]).lines().len(), 2);
    let replayed = archive.ctl(&["replay", &lane.queue, "--as-of", &before_deletion, "--to", &daemon.url()]);
    assert_eq!(replayed.status, 0, "{replayed:?}");
    assert_eq!(lane.ids().await, ["a", "b"]);
    assert!(archive.restore_error(&["--to-seq", "999999"]).contains("is not in the archive"));
    assert!(archive.restore_error(&["--to-time", "2020-01-01"]).contains("before the oldest snapshot"));
}

#[tokio::test]
async fn work_in_the_lost_interval_is_indeterminate_and_fences_keep_rising() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let desk = Desk::on(Arc::clone(&daemon), "charges", json!({})).await;
    desk.push("order-1", json!(1)).await;
    archived(&lane).await;
    // The archive never learns of these restarts, or of the attempt.
    fs::rename(archive.path(), archive.home.path().join("unreachable")).unwrap();
    fs::write(archive.path(), "").unwrap();
    for _ in 0..3 {
        daemon.kill();
        daemon.restart();
    }
    let lost = desk.reserve().await;
    desk.take(&lost, "attempt", json!({"attemptId": "1"})).await;
    daemon.kill();
    fs::remove_file(archive.path()).unwrap();
    fs::rename(archive.home.path().join("unreachable"), archive.path()).unwrap();

    let (_home, restored) = archive.restore(&[]);
    let desk = Desk { lane: lane_on(Daemon::start_on(&restored, SMALL_FILES), &desk.lane) };
    assert_eq!(crate::lost_work::unowned(&desk).await["state"], "effect_indeterminate");
    desk.partition("new").push("order-2", json!(2)).await;
    assert!(desk.partition("new").reserve().await.fence() > lost.fence());
}

#[tokio::test]
async fn retention_deletes_only_what_no_kept_snapshot_needs() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1", "--archive-retention-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    let first = [archive.objects("snapshots"), archive.objects("files"), archive.objects("log")].concat();
    fill(&lane).await;
    while first.iter().any(|name| archive.path().join(name).exists()) {
        snapshot(&archive, &lane).await;
    }
    daemon.terminate(PATIENCE);

    assert_eq!(archive.ctl(&["verify"]).status, 0);
    archive.assert_holds(&daemon.data(), &lane);
    archive.restore(&["--to-time", archive.contents()["restorableFromTime"].as_str().unwrap()]);
    assert!(archive.restore_error(&["--to-seq", "0"]).contains("before the oldest snapshot"));
}

#[test]
fn an_archive_of_format_version_1_is_restored() {
    let archive = Archive::new(&[]);
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/archive/v1");
    testkit::fixtures::decompress(&fixture.join("objects"), &archive.path());
    assert_eq!(archive.ctl(&["verify"]).status, 0);
    let (_home, restored) = archive.restore(&[]);
    assert_eq!(
        crate::ctl::message_lines(&ctl(&restored, &["export", "orders"]).out),
        crate::ctl::message_lines(&fs::read_to_string(fixture.join("orders.ndjson")).unwrap())
    );
}
