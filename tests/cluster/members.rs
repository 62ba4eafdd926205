//! Adding, removing and replacing members.

use std::fs;

use serde_json::json;
use testkit::fixtures::children;

use super::*;

fn voters(status: &Value) -> Vec<&str> {
    let members = status["members"].as_array().into_iter().flatten();
    members.filter(|member| member["voter"] == true).filter_map(|member| member["id"].as_str()).collect()
}

#[tokio::test]
async fn a_single_node_describes_itself_and_rejects_changes() {
    let api = Api::shared();
    let status = api.get("/api/v1/raft/status").await.json();
    assert_eq!(json!([status["enabled"], status["role"], status["members"]]), json!([false, "leader", []]));
    let rejected = api.post("/api/v1/raft/transfer", &json!({})).await;
    assert_eq!((rejected.status.as_u16(), &rejected.json()["code"]), (409, &json!("not_a_cluster")));
}

#[tokio::test]
async fn members_are_added_and_removed_through_any_node() {
    let cluster = start(3, &["--cluster-retained-bytes=0", NO_ELECTIONS]).await;
    let [leader, follower, other] = cluster.roles().await;
    let queue = lane(follower);
    let api = &queue.api;
    queue.push(&["old"]).await;
    let new = Node::new(&cluster.authority, &[NO_ELECTIONS]);
    new.daemon.launch();
    new.wait_for(|status| status["role"] == "waiting" && status["nodeId"].is_string()).await;
    assert!(new.api().health().await["cause"].as_str().unwrap().contains("combctl cluster add"));

    for (path, body, status) in [
        ("members", json!({"address": "no-port"}), 400),
        ("members", json!({"adress": new.address}), 400),
        ("transfer", json!({"to": new.address}), 404),
        ("members", json!({"address": new.address}), 200),
    ] {
        let response = api.post(&format!("/api/v1/raft/{path}"), &body).await;
        assert_eq!(response.status, status, "{body}: {response:?}");
    }
    leader.daemon.expect_log("action=\"cluster.add\" outcome=\"ok\"");
    new.wait_until_voter().await;
    assert_eq!(api.delete("/api/v1/raft/members/0123456789abcdef").await.status, 404);
    let removed = api.delete(&format!("/api/v1/raft/members/{}", other.address)).await;
    assert_eq!(voters(&removed.json()).len(), 3, "{removed:?}");
    other.wait_for(|status| status["role"] == "removed").await;
    assert_eq!(other.api().get("/health").await.status, 503);

    // The leader hands over, and the request follows the leadership.
    let removed = leader.api().delete(&format!("/api/v1/raft/members/{}", leader.address)).await;
    assert_eq!(voters(&removed.json()).len(), 2, "{removed:?}");
    transfer(follower, &new).await;
    assert_eq!(queue.ids().await, ["old"]);
}

#[tokio::test]
async fn a_wiped_and_a_corrupt_node_are_replaced_under_new_ids() {
    let cluster = start(3, &[]).await;
    let [leader, wiped, corrupt] = cluster.roles().await;
    let queue = lane(leader);
    queue.push(&["a", "b"]).await;
    let wipe = |node: &Node| fs::remove_dir_all(node.daemon.data()).unwrap();
    let overwrite_log = |node: &Node| {
        for file in children(&node.daemon.data().join("raft")).iter().filter(|path| path.is_file()) {
            fs::write(file, vec![0xa5; fs::metadata(file).unwrap().len() as usize]).unwrap();
        }
    };
    for (node, damage) in [(wiped, &wipe as &dyn Fn(&Node)), (corrupt, &overwrite_log)] {
        let old = node.status().await["nodeId"].take();
        node.daemon.kill();
        damage(node);
        let new = node.rejoin().await["nodeId"].take();
        assert_ne!(new, old);
        leader
            .wait_for(|status| voters(status).len() == 3 && voters(status).contains(&new.as_str().unwrap()))
            .await;
    }
    leader.daemon.kill();
    assert_eq!(through(cluster.leader().await, &queue).ids().await, ["a", "b"]);
}

#[tokio::test]
async fn a_leader_that_finds_a_corrupt_segment_in_a_pop_repairs_it() {
    let cluster = start(3, &["--log-scrub-bytes-per-second=0"]).await;
    let [leader, ..] = cluster.roles().await;
    let (api, filler) = (leader.api(), "x".repeat(200_000));
    for number in 0..30 {
        let item = serde_json::json!({"queue": "large", "payload": [number, filler]});
        assert_eq!(api.post("/api/v1/push", &serde_json::json!({"items": [item]})).await.status, 201);
    }
    let (data, id) = (leader.daemon.data(), leader.status().await["nodeId"].take());
    let segment = data.join("segments/0000000000000001.seg");
    let intact = fs::read(&segment).unwrap();
    let middle = 100_000..100_008;
    assert_eq!(&intact[middle.clone()], b"xxxxxxxx");
    // After a restart, the message is no longer in memory.
    terminate(leader).await;
    let mut corrupt = intact.clone();
    corrupt[middle.clone()].fill(b'y');
    fs::write(&segment, corrupt).unwrap();
    leader.rejoin().await;
    let is_repaired = || fs::read(&segment).is_ok_and(|bytes| bytes.get(middle.clone()) == Some(b"xxxxxxxx"));
    assert!(!is_repaired(), "recovery does not read this segment");
    let to = serde_json::json!({"to": leader.address});
    eventually(async || (api.post("/api/v1/raft/transfer", &to).await.status == 200).then_some(())).await;
    let first = async || {
        let popped = api.get("/api/v1/pop/queue/large?batch=1&leaseSeconds=1").await;
        (popped.status == 200 && popped.text.contains(&format!("[0,\"{filler}\"]"))).then_some(())
    };
    eventually(first).await;
    eventually(async || is_repaired().then_some(())).await;
    assert_eq!(leader.wait_for(|status| status["current"] == true).await["nodeId"], id);
}

/// Threads and open files, which a finished term must release.
fn resources(node: &Node) -> [usize; 2] {
    ["task", "fd"].map(|kind| fs::read_dir(format!("/proc/{}/{kind}", node.daemon.pid())).unwrap().count())
}

#[tokio::test]
async fn many_terms_leak_no_threads_or_files() {
    let cluster = start(2, &[]).await;
    let queue = lane(&cluster.nodes[0]);
    let mut before = [0; 2];
    for round in 0..8 {
        for node in cluster.nodes.iter().rev() {
            transfer(node, node).await;
            queue.push(&[&format!("{round}-{}", node.address)]).await;
        }
        if round == 1 {
            before = resources(&cluster.nodes[0]);
        }
    }
    // One for each of the six further terms would exceed the allowance for pools.
    let is_released =
        || resources(&cluster.nodes[0]).iter().zip(before).all(|(now, before)| *now < before + 6);
    eventually(async || is_released().then_some(())).await;
    assert_eq!(queue.ids().await.len(), 16);
}
