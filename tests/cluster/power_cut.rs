//! Elections after a power cut in which one disk has lost its last write.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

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
    [(damaged, 2000), (lagging, 2000), (intact, 6000)].into_iter().for_each(|(node, ms)| launch(node, ms));
    assert_eq!(through(cluster.leader().await, &queue).ids().await, ["earlier", "last"]);
}

#[tokio::test]
async fn a_member_that_does_not_return_delays_the_election_and_is_named() {
    let cluster = start(3, &[]).await;
    let (_, [absent, damaged, lagging]) = lose_last_write(&cluster).await;
    [damaged, lagging].into_iter().for_each(|node| launch(node, 400));
    damaged.daemon.expect_log(&format!("silent=\"{}\"", absent.address));
    cluster.leader().await;
}
