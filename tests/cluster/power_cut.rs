//! Elections after a power cut in which one disk has lost its last write.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::json;
use testkit::desk::Desk;

use super::*;

fn files(directory: &Path) -> Vec<PathBuf> {
    let expand = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    let all = testkit::fixtures::children(directory).into_iter().flat_map(expand);
    all.filter(|path| !path.file_name().unwrap().to_string_lossy().starts_with("ORIGIN")).collect()
}

/// Confirms a push on the leader and one follower, cuts the power, and erases the push on that follower. Returns the leader,
/// that follower and the other one.
async fn lose_last_write(cluster: &Cluster) -> (Lane, [&Node; 3]) {
    let roles @ [leader, damaged, lagging] = cluster.roles().await;
    let queue = lane(leader);
    lagging.daemon.kill();
    queue.push(&["earlier"]).await;
    let data = damaged.daemon.data();
    damaged.daemon.signal(Signal::STOP);
    let before: Vec<_> =
        files(&data).into_iter().filter_map(|path| Some((fs::read(&path).ok()?, path))).collect();
    damaged.daemon.signal(Signal::CONT);
    queue.push(&["last"]).await;
    [leader, damaged].iter().for_each(|node| node.daemon.kill());
    files(&data).iter().for_each(|path| fs::remove_file(path).unwrap());
    before.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    fs::remove_file(data.join("DURABLE")).unwrap();
    (queue, roles)
}

fn launch(node: &Node, election_ms: u32) {
    node.daemon.remove_flag("--cluster-election-ms=3000");
    node.daemon.add_flag(&format!("--cluster-election-ms={election_ms}"));
    node.daemon.launch();
}

#[tokio::test]
async fn the_member_with_the_only_intact_copy_is_elected_although_it_campaigns_last() {
    let cluster = start(3, &[]).await;
    let (queue, [intact, damaged, lagging]) = lose_last_write(&cluster).await;
    // A clean stop must not end the doubt.
    damaged.daemon.launch();
    damaged.wait_for(|status| status["appliedIndex"].as_u64() > Some(0)).await;
    terminate(damaged).await;
    [(damaged, 2000), (lagging, 2000), (intact, 6000)].into_iter().for_each(|(node, ms)| launch(node, ms));
    assert_eq!(through(cluster.leader().await, &queue).ids().await, ["earlier", "last"]);
    testkit::wait::until(async || !damaged.daemon.data().join("POWER-CUT").exists()).await;
}

/// A queue with one operation that is reserved for a short time.
async fn open_operation(node: &Node) -> Desk {
    let desk = Desk::on(node.daemon.clone(), "orders", json!({})).await;
    desk.push("order", json!(1)).await;
    desk.reserve_for(1).await;
    desk
}

#[tokio::test]
async fn a_member_that_does_not_return_is_named_and_open_work_is_looked_up() {
    let cluster = start(3, &[]).await;
    let desk = open_operation(cluster.leader().await).await;
    let (_, [absent, damaged, lagging]) = lose_last_write(&cluster).await;
    [damaged, lagging].into_iter().for_each(|node| launch(node, 400));
    damaged.daemon.expect_log(&format!("silent=\"{}\"", absent.address));
    let leader = cluster.leader().await;
    assert_eq!(Desk { lane: through(leader, &desk.lane) }.looks_up_first().await, [true]);
    testkit::problems::expect(&leader.api(), "power_cut").await;
    let is_listed = async || leader.api().get("/api/v1/problems").await.text.contains("may have lost power");
    testkit::wait::until(is_listed).await;
    launch(absent, 400);
    testkit::wait::until(async || !is_listed().await).await;
}

#[tokio::test]
async fn an_only_member_has_open_work_looked_up_after_a_power_cut_but_not_after_a_kill() {
    for is_cut in [false, true] {
        let cluster = start(1, &[]).await;
        let node = cluster.leader().await;
        let desk = open_operation(node).await;
        node.daemon.kill();
        if is_cut {
            fs::remove_file(node.daemon.data().join("DURABLE")).unwrap();
        }
        node.rejoin().await;
        assert_eq!(Desk { lane: through(node, &desk.lane) }.looks_up_first().await, [is_cut]);
    }
}
