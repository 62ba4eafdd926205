//! Corruption that the scrub finds, and diverged histories.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use serde_json::json;

use super::*;

const SEGMENT: &str = "segments/0000000000000001.seg";
/// Inside the first payload.
const POSITION: usize = 100_000;
const SCRUB: &str = "--log-scrub-interval-seconds=1";

/// Fills the first segment on every node.
async fn fill(cluster: &Cluster) {
    let leader = cluster.leader().await;
    for _ in 0..8 {
        leader.api().push_items(json!([{"queue": "large", "payload": "x".repeat(200_000)}])).await;
    }
    let committed = leader.status().await["commitIndex"].as_u64();
    for node in &cluster.nodes {
        node.wait_for(|status| status["appliedIndex"].as_u64() >= committed).await;
    }
}

fn is_intact(node: &Node) -> bool {
    fs::read(node.daemon.data().join(SEGMENT)).unwrap()[POSITION] == b'x'
}

fn flip_bit(node: &Node) {
    assert!(is_intact(node));
    let file = File::options().write(true).open(node.daemon.data().join(SEGMENT)).unwrap();
    file.write_all_at(b"y", POSITION as u64).unwrap();
}

async fn wait_for_repair(cluster: &Cluster) {
    for node in &cluster.nodes {
        eventually(async || is_intact(node).then_some(())).await;
        node.wait_for(|status| status["healthy"] == true).await;
    }
}

#[tokio::test]
async fn corruption_on_a_follower_is_reported_until_the_only_intact_copy_returns() {
    let cluster = start(3, &[SCRUB]).await;
    fill(&cluster).await;
    let [leader, follower, intact] = cluster.roles().await;
    intact.daemon.kill();
    [leader, follower].into_iter().for_each(flip_bit);
    let api = leader.api();
    eventually(async || {
        (metric(&api, r#"queen_problems{code="corrupt",severity="critical"}"#).await == 2.0).then_some(())
    })
    .await;
    lane(follower).push(&["meanwhile"]).await;
    intact.rejoin().await;
    wait_for_repair(&cluster).await;
    assert_eq!(metric(&follower.api(), "queen_cluster_repaired_files_total").await, 1.0);
    assert_eq!(metric(&follower.api(), "queen_cluster_snapshots_started_total").await, 1.0);
}

#[tokio::test]
async fn a_frame_that_is_corrupt_on_every_node_is_repaired_from_the_archive() {
    let archive = tempfile::tempdir().unwrap();
    let location = format!("--archive={}", archive.path().display());
    let cluster = start(3, &[SCRUB, &location, "--archive-interval-ms=20"]).await;
    fill(&cluster).await;
    let api = cluster.leader().await.api();
    let is_complete = |archive: &Value| archive["state"] == "ok" && archive["lagSeconds"] == 0.0;
    eventually(async || is_complete(&api.health().await["archive"]).then_some(())).await;
    cluster.nodes.iter().for_each(flip_bit);
    wait_for_repair(&cluster).await;
}

#[tokio::test]
async fn corruption_that_only_the_archive_finds_is_repaired() {
    let archive = tempfile::tempdir().unwrap();
    let location = format!("--archive={}", archive.path().display());
    let flags = ["--log-scrub-bytes-per-second=0", &location, "--archive-snapshot-interval-seconds=1"];
    let cluster = start(3, &flags).await;
    let leader = cluster.leader().await;
    let api = leader.api();
    // Every snapshot reads the active segment.
    api.push_items(json!([{"queue": "large", "payload": "x".repeat(200_000)}])).await;
    let committed = leader.status().await["commitIndex"].as_u64();
    leader.wait_for(|status| status["appliedIndex"].as_u64() >= committed).await;
    let is_complete = |archive: &Value| archive["state"] == "ok" && archive["lagSeconds"] == 0.0;
    eventually(async || is_complete(&api.health().await["archive"]).then_some(())).await;
    flip_bit(leader);
    lane(leader).push(&["a change"]).await;
    wait_for_repair(&cluster).await;
    eventually(async || is_complete(&api.health().await["archive"]).then_some(())).await;
}

#[tokio::test]
async fn a_node_whose_history_was_outvoted_says_so_and_can_be_replaced() {
    let cluster = start(3, &[]).await;
    let [truthful, restored, lagging] = cluster.roles().await;
    truthful.wait_for(|status| status["healthy"] == true).await;
    lagging.daemon.kill();
    restored.daemon.kill();
    let (data, copy) = (restored.daemon.data(), restored.daemon.data().with_extension("copy"));
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    restored.rejoin().await;
    lane(cluster.leader().await).push(&["forgotten"]).await;
    // The node must know after its restart that the push is committed.
    let index = truthful.status().await["lastLogIndex"].as_u64();
    truthful.wait_for(|status| status["appliedIndex"].as_u64() >= index).await;
    lane(truthful).push(&["also forgotten"]).await;
    truthful.daemon.kill();
    restored.daemon.kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();
    restored.daemon.launch();
    lagging.rejoin().await;
    lane(lagging).push(&["other history"]).await;

    truthful.daemon.launch();
    let api = truthful.api();
    // The other follower's report can list the problem before the leader's report makes this node stop serving.
    let is_blocked = |health: &Value| health["cause"].as_str().is_some_and(|it| it.contains("has diverged"));
    let health = eventually(async || api.try_get("/health").await.filter(|it| is_blocked(&it.json()))).await;
    assert_eq!(health.status, 503);
    testkit::problems::expect(&api, "diverged").await;
    let status = lagging.wait_for(|status| status["problems"].to_string().contains("diverged")).await;
    assert_eq!(status["healthy"], false);
    lagging.wait_until_voter().await;

    truthful.daemon.kill();
    fs::remove_dir_all(truthful.daemon.data()).unwrap();
    truthful.rejoin().await;
    lagging.wait_for(|status| status["healthy"] == true).await;
}
