//! One archive, written by the successive leaders of a cluster.

use serde_json::json;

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
    assert!(report["whole"] == true && report["gaps"] == json!([]), "{report}");
    let copies = archive.objects("files").into_iter().filter(|name| name.ends_with("0000000000000001.seg.0"));
    assert!(copies.count() < archive.objects("snapshots").len(), "no finished segment was reused");
    let (_home, restored) = archive.restore(&[]);
    assert_eq!(ctl(&restored, &["export", &lane.queue, "--partition=p"]).lines().len(), 3600);
    assert_eq!(
        lane_on(Daemon::start_on(&restored, SMALL_FILES), &lane).ids().await,
        ["last-0", "last-1", "last-2"]
    );
}

/// Postpones messages so that one is due every 4 ms for six seconds. The first pop after each causes an empty commit.
async fn start_deadlines(node: &Lane) -> tokio::task::JoinHandle<()> {
    let lane = Lane::on(Arc::clone(&node.api.daemon), "postponed");
    let item = |n: u32| json!({"queue": lane.queue, "partition": n.to_string(), "payload": 1});
    let mut acks = Vec::new();
    for batch in 0..30 {
        lane.api.push_items((50 * batch..50 * (batch + 1)).map(item).collect()).await;
        let query = [
            ("consumerGroup", &*lane.group),
            ("subscriptionMode", "all"),
            ("partitions", "50"),
            ("batch", "50"),
        ];
        let popped = lane.api.pop(&format!("/queue/{}", lane.queue), &query).await;
        for message in popped.messages {
            acks.push(json!({"transactionId": message.transaction_id, "partitionId": message.partition_id,
                "leaseId": popped.lease_id, "status": "retry", "retryAfterMs": 4 * (acks.len() + 1)}));
        }
    }
    assert!(testkit::lane::all_succeed(&lane.ack_raw(acks.into()).await));
    tokio::spawn(tokio::time::sleep(std::time::Duration::from_secs(6)))
}

#[tokio::test]
async fn empty_commits_are_uploaded_only_with_a_change_or_a_full_cursor_file() {
    let archive = Archive::new(&[]);
    let cluster = cluster(1, &archive.flags()[SMALL_FILES.len()..]).await;
    let node = &cluster.nodes[0];
    let mut lane = Lane::on(Arc::clone(&node.daemon), "idle");
    archived(&lane).await;
    archive.both_snapshots(&lane).await;
    lane.push(&["a"]).await;
    lane.complete(&lane.pop(1).await).await;
    lane.group("other").pop_with(&[("leaseSeconds", "1")]).await;
    archived(&lane).await;
    let objects = archive.objects("log").len();
    // The first pop after the end of the lease commits the time.
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    for _ in 0..10 {
        lane.pop(1).await;
        archived(&lane).await;
    }
    assert_eq!(archive.objects("log").len(), objects);
    // The next leader continues without a gap, although the last change has left the cursor files.
    let mut deadlines = start_deadlines(&lane).await;
    while node.daemon.data().join("cursors/0000000000000003.wal").exists() {
        if deadlines.is_finished() {
            deadlines = start_deadlines(&lane).await;
        }
        lane.pop(1).await;
    }
    archived(&lane).await;
    node.daemon.kill();
    node.rejoin().await;
    lane.api = node.api();
    lane.push(&["b"]).await;
    archived(&lane).await;
    assert_eq!(archive.objects("snapshots").len(), 2);
    assert_eq!(archive.ctl(&["export", &lane.queue]).lines().len(), 2);
}
