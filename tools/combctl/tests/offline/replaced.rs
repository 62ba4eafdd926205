//! The commits that a member saves when it returns after the others have voted without it.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::cluster::{Cluster, Node};
use testkit::fixtures::children;
use testkit::lane::Lane;
use testkit::wait;

use crate::ctl::ctl;
use crate::setups::{cluster, target};

fn launch(node: &Node) {
    node.daemon.remove_flag("--cluster-election-ms=3000");
    node.daemon.add_flag("--cluster-election-ms=400");
    node.daemon.launch();
}

/// Leaves one transaction in the log of a killed leader alone, as if a follower had confirmed it and lost it. The others then elect
/// a leader. Returns the killed member, and the one that has lost power.
async fn vote_early<'a>(cluster: &'a Cluster, queue: &str) -> [&'a Node; 2] {
    let [late, damaged, lagging] = cluster.roles().await;
    let item = |queue: &str, partition, id| json!({"queue": queue, "partition": partition, "transactionId": id, "payload": 1});
    late.api().push_items(json!([item(queue, "old", "earlier")])).await;
    [damaged, lagging].iter().for_each(|node| node.daemon.kill());
    let items = [item(queue, "old", "a"), item(queue, "new", "b"), item("unknown", "new", "only-copy")];
    let timer = json!({"op": "push", "queue": queue, "txn": "delayed", "data": 2, "delayMs": 3_600_000});
    let (api, body) =
        (late.api(), json!({"operations": [{"type": "push", "items": items}], "timers": [timer]}));
    let pushing = tokio::spawn(async move { api.post("/api/v1/transaction", &body).await });
    let has_push = |path| fs::read(path).is_ok_and(|it| it.windows(9).any(|it| it == b"only-copy"));
    wait::until(async || children(&late.daemon.data().join("raft")).into_iter().any(has_push)).await;
    pushing.abort();
    late.daemon.kill();
    fs::remove_file(damaged.daemon.data().join("DURABLE")).unwrap();
    [damaged, lagging].into_iter().for_each(launch);
    damaged.daemon.expect_log("It now votes without them");
    // These take the ids that the missing commit has used.
    cluster.leader().await.api().push_items(json!([item("other", "x", "c"), item("other", "y", "d")])).await;
    wait::until(async || lagging.daemon.data().join("EARLY-VOTE").exists()).await;
    [late, damaged]
}

async fn is_listed(cluster: &Cluster) -> bool {
    cluster.leader().await.api().get("/api/v1/problems").await.text.contains("just before a power cut")
}

/// Salvages the member's file, checks its content, and returns the report.
async fn salvage(cluster: &Cluster, late: &Node) -> Value {
    wait::until(async || is_listed(cluster).await).await;
    let committed = cluster.leader().await.status().await["commitIndex"].as_u64();
    late.wait_for(|status| status["appliedIndex"].as_u64() >= committed).await;
    let files = children(&late.daemon.data().join("quarantine"));
    let file = files.iter().find(|path| path.extension().is_some_and(|it| it == "commits")).unwrap();
    let (_home, saved) = target();
    let said = ctl(file, &["--json", "salvage", saved.to_str().unwrap()]);
    assert_eq!((said.status, &said.json()["timers"]), (1, &json!(1)), "{said:?}");
    let messages = saved.with_extension("ndjson");
    let place = |line| {
        let line: Value = serde_json::from_str(line).unwrap();
        ["queue", "partition", "transactionId"].map(|name| line[name].as_str().unwrap().to_owned()).join(" ")
    };
    let text = fs::read_to_string(&messages).unwrap();
    let mut places: Vec<_> = text.lines().map(place).filter(|place| !place.ends_with("earlier")).collect();
    places.sort();
    assert_eq!(places, ["orders new b", "orders old a", "unknown new only-copy"]);
    let url = cluster.leader().await.daemon.url();
    let imported = ctl(file, &["--json", "import", messages.to_str().unwrap(), "--to", &url]);
    assert_eq!((imported.status, &imported.json()["stored"]), (0, &json!(3)), "{imported:?}");

    let mut content = fs::read(file).unwrap();
    content[100] ^= 1;
    fs::write(file, content).unwrap();
    assert!(ctl(file, &["salvage", target().1.to_str().unwrap()]).error.contains("is corrupt"));
    fs::remove_file(file).unwrap();
    wait::until(async || !is_listed(cluster).await).await;
    said.json()
}

#[tokio::test]
async fn a_late_member_saves_its_last_write_although_the_early_voter_is_gone() {
    let cluster = cluster(3, &[]).await;
    let [late, damaged] = vote_early(&cluster, "orders").await;
    let third =
        cluster.nodes.iter().find(|it| ![&late.address, &damaged.address].contains(&&it.address)).unwrap();
    [damaged, third].iter().for_each(|node| node.daemon.kill());
    third.daemon.launch();
    launch(late);
    assert!(!salvage(&cluster, late).await.to_string().contains("too far behind"));
    damaged.daemon.launch();
    wait::until(async || cluster.nodes.iter().all(|it| !it.daemon.data().join("EARLY-VOTE").exists())).await;
}

#[tokio::test]
async fn erasure_waits_until_the_operator_has_deleted_the_saved_writes() {
    let cluster = cluster(3, &[]).await;
    let [late, _] = vote_early(&cluster, "orders").await;
    let url = cluster.leader().await.daemon.url();
    let remove = ["--url", &url, "cluster", "remove", &late.address, "--dry-run"];
    let preview = || Command::new(env!("CARGO_BIN_EXE_combctl")).args(remove).output().unwrap().stderr;
    wait::until(async || String::from_utf8_lossy(&preview()).contains("which its removal gives up")).await;
    launch(late);
    wait::until(async || is_listed(&cluster).await).await;
    wait::until(async || String::from_utf8_lossy(&preview()).contains("The removal ends this report")).await;
    let api = cluster.leader().await.api();
    api.post("/api/v1/compaction?erase=true", &json!({})).await;
    late.daemon.expect_log("may have the only copy of confirmed writes");
    salvage(&cluster, late).await;
    late.daemon.expect_log("finished a round of erasure");
}

#[tokio::test]
async fn a_late_member_saves_its_last_write_before_a_snapshot_replaces_it() {
    let cluster = cluster(3, &["--cluster-retained-bytes=256KiB"]).await;
    let [late, _] = vote_early(&cluster, "orders").await;
    let others = || cluster.nodes.iter().filter(|node| node.address != late.address);
    let has_log =
        |node: &Node| (1..=3).any(|it| node.daemon.data().join(format!("raft/{it:016}.log")).exists());
    let filler = Lane::on(Arc::clone(&cluster.leader().await.daemon), "filler");
    while others().any(has_log) {
        filler.api.push_items(crate::setups::hundred(&filler)).await;
    }
    launch(late);
    assert!(salvage(&cluster, late).await.to_string().contains("too far behind"));
}
