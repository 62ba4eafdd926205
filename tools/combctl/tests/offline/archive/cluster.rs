//! One archive, written by the successive leaders of a cluster.

use comb::config::Startup;
use testkit::cluster::Cluster;

use super::*;
use crate::setups::{hundred, lane_on};

#[tokio::test]
async fn each_leader_continues_the_archive_and_a_restore_is_a_single_node() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    let arguments = ["combd"].into_iter().chain(archive.flags()).map(Into::into);
    let config = Startup::load(arguments, std::iter::empty()).unwrap().settings.config;
    let settings = comb::wiring::broker_settings(&config).engine;
    let init = |data: &Path, address: &str| _ = comb::replication::init(data, address, &settings).unwrap();
    let cluster = Cluster::start(3, &archive.flags()[SMALL_FILES.len()..], init).await;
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
