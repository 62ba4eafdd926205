//! The problems of a cluster in the list that every view shows.

use testkit::problems::{expect, expect_none};

use super::*;

#[tokio::test]
async fn a_follower_forwards_the_list_and_keeps_its_own_without_a_leader() {
    let cluster = start(2, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes.iter().find(|node| node.address != leader.address).unwrap();
    let api = follower.api();
    expect(&api, "too_few_voters").await;
    lane(leader).push(&["a"]).await;
    eventually(async || api.get("/api/v1/problems").await.text.contains("no_consumer").then_some(())).await;

    leader.daemon.kill();
    assert_eq!(expect(&api, "unreachable").await["member"], leader.address);
    expect(&api, "no_leader").await;
    assert_eq!(expect(&api, "not_ready").await["member"], follower.address);
    assert_eq!(api.get("/health/ready").await.status, 503);

    let check = |node: &Node, flags: &[String]| {
        let own =
            [format!("--data={}", node.daemon.data().display()), format!("--bind={}", node.daemon.address())];
        let flags: Vec<_> = own.iter().chain(flags).map(String::as_str).chain(["--check-config"]).collect();
        testkit::run(&flags, node.certificates.path())
    };
    for node in [leader, follower] {
        let flags = |address: &str| testkit::cluster::node_flags(address, node.certificates.path());
        let valid = check(node, &flags(&node.address));
        assert!(valid.status.success(), "{valid:?}");
        assert!(format!("{:?}", check(node, &[])).contains("belongs to a cluster node"));
    }

    leader.daemon.add_flag("--limits-json-depth=9");
    leader.rejoin().await;
    expect(&api, "different_settings").await;
    expect_none(&api, "no_leader").await;
}

#[tokio::test]
async fn a_new_member_with_weaker_settings_stays_a_learner_until_its_key_file_changes() {
    // A member's last report counts for this long.
    const ELECTION: &str = "--cluster-election-ms=20000";
    let keys = testkit::keys::KeyFile::new(&[1, 2]);
    let cluster = start(3, &[&keys.flag(), ELECTION]).await;
    let others = testkit::keys::KeyFile::new(&[1]);
    let node = Node::new(&cluster.authority, &[&others.flag(), ELECTION, "--tls-reload-ms=20"]);
    node.daemon.launch();
    node.wait_for(|status| status["nodeId"].is_string()).await;
    let [leader, follower, _] = cluster.roles().await;
    let api = leader.api();
    api.post("/api/v1/raft/members", &serde_json::json!({"address": node.address})).await;
    expect(&api, "weaker_settings").await;
    expect(&api, "learner").await;
    // The follower may be sending the snapshot, and a transfer is given up only after ten election timeouts.
    node.daemon.expect_log("recovered ");
    follower.daemon.kill();
    others.write(&[1, 2]);
    node.wait_until_voter().await;
    // The follower has missed the promotion.
    expect(&api, "lagging").await;
}
