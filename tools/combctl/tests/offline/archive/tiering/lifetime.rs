//! Who uploads a segment, and when its copy is deleted.

use testkit::cluster::Node;
use testkit::problems::expect;

use super::*;
use crate::setups::cluster;

#[tokio::test]
async fn a_deleted_queue_leaves_the_store_and_its_neighbour_stays() {
    let archive = Archive::new(&[TIERED, HASTY].concat());
    let (daemon, kept) = archive.start().await;
    let deleted = Lane::on(Arc::clone(&daemon), "deleted");
    fill(&[kept.clone(), deleted.clone()], MESSAGES).await;
    offloaded(&daemon, 3).await;
    for _ in 0..3 {
        snapshot(&archive, &deleted).await;
    }
    assert_eq!(drain(&deleted).await, MESSAGES / 2);
    delete_queue(&deleted).await;
    eventually(async || (1..=3).all(|segment| copy_of(&archive, segment).is_empty()).then_some(())).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&kept).await, MESSAGES / 2);
}

#[tokio::test]
async fn one_remaining_message_does_not_keep_a_remote_segment() {
    let archive = Archive::new(&[TIERED, HASTY, &["--log-retention-sweep-ms=200"]].concat());
    let (daemon, lane) = archive.start().await;
    let lasting = Lane::on(Arc::clone(&daemon), "lasting");
    lasting.push(&["stays"]).await;
    fill(std::slice::from_ref(&lane), MESSAGES).await;
    eventually(async || is_stub(&daemon.data(), FIRST_SEGMENT).then_some(())).await;
    lane.configure(json!({"retentionEnabled": true, "retentionSeconds": 1})).await;
    eventually(async || copy_of(&archive, 1).is_empty().then_some(())).await;
    assert!(lane.pop(1).await.messages.is_empty());
    assert_eq!(lasting.ids().await, ["stays"]);
}

#[tokio::test]
async fn a_restore_holds_its_segments_until_it_has_moved_them_to_its_own_archive() {
    let source = Archive::new(&[TIERED, &["--archive-snapshot-interval-seconds=1"]].concat());
    let (daemon, lane) = tiered(&source).await;
    snapshot(&source, &lane).await;
    archived(&lane).await;
    daemon.kill();
    let (_home, restored) = source.restore(&[]);
    assert!(is_stub(&restored, FIRST_SEGMENT) && is_stub(&restored, FIRST_INDEX));
    assert_eq!(source.contents()["holds"].as_array().unwrap().len(), 1);
    daemon.add_flag("--archive-retention-seconds=1");
    daemon.restart();
    delete_queue(&lane).await;
    expect(&lane.api, "archive_held").await;

    let own = Archive::new(TIERED);
    let copy = lane_on(Daemon::start_on(&restored, &own.flags()), &lane);
    eventually(async || (source.objects("holds").is_empty() && copy_of(&source, 1).is_empty()).then_some(()))
        .await;
    assert_eq!(drain(&copy.group("again")).await, MESSAGES);
    archived(&copy).await;
    copy.api.daemon.kill();
    own.assert_holds(&copy.api.daemon.data(), &copy);
}

#[tokio::test]
async fn a_snapshot_and_tiering_share_one_upload() {
    let (archive, bucket) = Archive::in_bucket(&[]);
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(Arc::clone(&daemon), "shared");
    fill(std::slice::from_ref(&lane), 2 * MESSAGES).await;
    daemon.terminate(PATIENCE);
    archive.flags()[SMALL_FILES.len()..].iter().for_each(|flag| daemon.add_flag(flag));
    daemon.add_flag("--tiering-local-bytes=1GiB");
    daemon.add_flag("--log-compression=idle");
    daemon.restart();
    archived(&lane).await;
    // Otherwise the next start takes the second one, which can upload the stub as a file.
    eventually(async || (archive.objects("snapshots").len() >= 2).then_some(())).await;
    daemon.terminate(PATIENCE);
    assert!(!is_stub(&daemon.data(), FIRST_SEGMENT) && copy_of(&archive, 1).len() == 3);
    archive.assert_holds(&daemon.data(), &lane);
    daemon.add_flag("--tiering-local-seconds=1");
    daemon.restart();
    offloaded(&daemon, 1).await;
    assert_eq!((bucket.count("PUT segments/0000000000000001"), bucket.count("0000000000000001.seg")), (3, 0));
}

#[tokio::test]
async fn a_cluster_uploads_once_and_a_new_member_copies_only_stubs() {
    let (archive, bucket) = Archive::in_bucket(&[TIERED, &["--archive-check-seconds=600"]].concat());
    let flags = &archive.flags()[SMALL_FILES.len()..];
    let cluster = cluster(3, flags).await;
    let mut lane = Lane::on(Arc::clone(&cluster.leader().await.daemon), "replicated");
    archived(&lane).await;
    fill(std::slice::from_ref(&lane), MESSAGES).await;
    for node in &cluster.nodes {
        // A follower's checkpoints need commits.
        eventually(async || {
            lane.partition("idle").pop(1).await;
            is_stub(&node.daemon.data(), "segments/0000000000000003.idx").then_some(())
        })
        .await;
    }
    assert_eq!(bucket.count("PUT segments/"), archive.objects("segments").len());
    bucket.inject(|_| None);
    let member = Node::new(&cluster.authority, flags);
    member.daemon.launch();
    cluster.add(&member).await;
    assert!(is_stub(&member.daemon.data(), FIRST_SEGMENT));
    assert_eq!(bucket.matching("segments/0000000000000001"), [""; 0]);
    member.daemon.kill();
    corruption::remove_files(&member.daemon.data(), 1);
    member.daemon.restart_in_place();
    member.daemon.expect_log("fetched a missing or corrupt stub");
    cluster.leader().await.daemon.kill();
    lane.api = member.api();
    assert_eq!(drain(&lane).await, MESSAGES);
}
