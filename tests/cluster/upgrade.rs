//! The members of a cluster with an older format version are upgraded together.

use std::fs;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::*;

/// Rewrites the format version in the header of a stopped member's newest Raft file (`docs/internals/FORMAT.md`).
fn lower_format(node: &Node, version: u16) {
    let files = fs::read_dir(node.daemon.data().join("raft")).unwrap().map(|entry| entry.unwrap().path());
    let path = files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[20..22].copy_from_slice(&version.to_le_bytes());
    let end = 20 + u32::from_le_bytes(bytes[16..20].try_into().unwrap()) as usize;
    let hash = xxh3_64_with_seed(&bytes[16..end], xxh3_64(&bytes[..8]));
    bytes[8..16].copy_from_slice(&hash.to_le_bytes());
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn the_first_upgraded_member_says_what_it_waits_for_and_the_others_complete_the_upgrade() {
    let cluster = start(3, &[]).await;
    let lane = lane(cluster.leader().await);
    lane.push(&["a", "b"]).await;
    cluster.nodes.iter().for_each(|node| node.daemon.kill());
    cluster.nodes.iter().for_each(|node| lower_format(node, 5));

    let (first, others) = cluster.nodes.split_first().unwrap();
    let superblock = || fs::read(first.daemon.data().join("SUPERBLOCK")).unwrap();
    let before = superblock();
    first.daemon.launch();
    let status = first.wait_for(|status| status["formatVersion"] == 5).await;
    let problems = status["problems"].to_string();
    assert!(problems.contains("waits to upgrade its cluster from format version 5"), "{status}");
    assert!(others.iter().all(|node| problems.contains(&node.address)), "{status}");
    let health = first.api().health().await;
    assert!(health["cause"].as_str().unwrap().contains("waits to upgrade its cluster"), "{health}");
    terminate(first).await;
    assert!(superblock() == before);

    cluster.nodes.iter().for_each(|node| node.daemon.launch());
    for node in &cluster.nodes {
        node.wait_for(|status| status["formatVersion"] == comb_storage::format::FORMAT_VERSION).await;
        node.wait_until_voter().await;
    }
    assert_eq!(through(first, &lane).pop_with(&[]).await.ids(), ["a", "b"]);
}
