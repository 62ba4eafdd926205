//! One archive, written by the successive leaders of a cluster.

use super::*;
use crate::setups::{cluster, hundred, lane_on};

#[tokio::test]
async fn each_leader_continues_the_archive_and_a_restore_is_a_single_node() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    let cluster = cluster(3, &archive.flags()[SMALL_FILES.len()..]).await;
    let mut lane = Lane::on(Arc::clone(&cluster.nodes[0].daemon), "replicated");
    for round in 0..3 {
        let [leader, follower, _] = cluster.roles().await;
        lane.api = leader.api();
        for _ in 0..12 {
            lane.api.push_items(hundred(&lane)).await;
        }
        snapshot(&archive, &lane).await;
        assert_eq!(follower.api().get("/health").await.json()["archive"], Value::Null);
        // The next leader has to upload this one.
        lane.push(&[&format!("last-{round}")]).await;
        leader.daemon.kill();
        cluster.leader().await;
        leader.rejoin().await;
    }
    lane.api = cluster.leader().await.api();
    archived(&lane).await;
    cluster.nodes.iter().for_each(|node| node.daemon.kill());

    let report = archive.ctl(&["--json", "verify"]).json();
    assert!(report["whole"] == true && report["gaps"] == serde_json::json!([]), "{report}");
    let copies = archive.objects("files").into_iter().filter(|name| name.ends_with("0000000000000001.seg.0"));
    assert!(copies.count() < archive.objects("snapshots").len(), "no finished segment was reused");
    let (_home, restored) = archive.restore(&[]);
    assert_eq!(ctl(&restored, &["export", &lane.queue, "--partition=p"]).lines().len(), 3600);
    assert_eq!(
        lane_on(Daemon::start_on(&restored, SMALL_FILES), &lane).ids().await,
        ["last-0", "last-1", "last-2"]
    );
}

#[tokio::test]
async fn empty_commits_are_uploaded_only_with_a_change_or_a_full_cursor_file() {
    let archive = Archive::new(&[]);
    let cluster = cluster(1, &archive.flags()[SMALL_FILES.len()..]).await;
    let node = &cluster.nodes[0];
    let mut lane = Lane::on(Arc::clone(&node.daemon), "idle");
    lane.push(&["a"]).await;
    lane.complete(&lane.pop(1).await).await;
    lane.pop(1).await;
    archived(&lane).await;
    let objects = archive.objects("log").len();
    for _ in 0..10 {
        lane.pop(1).await;
        archived(&lane).await;
    }
    assert_eq!(archive.objects("log").len(), objects);
    // The next leader continues without a gap, although the last change has left the cursor files.
    while node.daemon.data().join("cursors/0000000000000001.wal").exists() {
        lane.pop(1).await;
    }
    archived(&lane).await;
    node.daemon.kill();
    node.rejoin().await;
    lane.api = node.api();
    lane.push(&["b"]).await;
    archived(&lane).await;
    assert_eq!(archive.objects("snapshots").len(), 1);
    assert_eq!(archive.ctl(&["export", &lane.queue]).lines().len(), 2);
}
