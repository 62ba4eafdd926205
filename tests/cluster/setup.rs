//! Creating a cluster, and recovering from mistakes in the setup.

use std::fs;

use serde_json::json;
use testkit::cluster::{Authority, node_flags};

use super::*;

#[tokio::test]
async fn the_followers_of_a_converted_idle_node_copy_its_data_once() {
    let authority = Authority::default();
    let cluster = Cluster { nodes: (0..3).map(|_| Node::new(&authority, &[])).collect(), authority };
    let (first, followers) = cluster.nodes.split_first().unwrap();
    let flags = node_flags(&first.address, first.certificates.path());
    flags.iter().for_each(|flag| first.daemon.remove_flag(flag));
    first.daemon.restart_in_place();
    let queue = lane(first);
    queue.push(&["single"]).await;
    // An idle node ends its log with a no-op frame.
    tokio::time::sleep(Duration::from_millis(500)).await;
    terminate(first).await;

    flags.iter().for_each(|flag| first.daemon.add_flag(flag));
    init(&first.daemon.data(), &first.address);
    first.rejoin().await;
    for node in followers {
        node.daemon.launch();
        cluster.add(node).await;
    }
    assert!(lane(first).ids().await.is_empty());
    through(first, &queue).push(&["replicated"]).await;
    for node in followers {
        transfer(first, node).await;
        assert_eq!(through(node, &queue).group(&node.host).ids().await, ["single", "replicated"]);
        assert_eq!(metric(&node.api(), "queen_cluster_snapshots_started_total").await, 1.0);
        assert_eq!(metric(&node.api(), "queen_cluster_repaired_files_total").await, 0.0);
    }
    let status = first.wait_for(|status| status["healthy"] == true).await;
    for member in status["members"].as_array().unwrap() {
        assert_eq!(json!([member["ready"], member["version"]]), json!([true, env!("CARGO_PKG_VERSION")]));
        assert!(member["appliedLag"].is_u64() && member["freeBytes"].as_u64() > Some(0), "{member}");
    }
}

#[tokio::test]
async fn an_early_start_a_wrong_address_and_a_second_init_can_be_corrected() {
    let authority = Authority::default();
    let [first, second] = [(); 2].map(|()| Node::new(&authority, &[]));
    first.daemon.launch();
    first.wait_for(|status| status["nodeId"].is_string()).await;
    assert!(first.api().health().await["cause"].as_str().unwrap().contains("combctl cluster init"));
    terminate(&first).await;
    init(&first.daemon.data(), &format!("{}:1", first.host));
    first.rejoin().await;
    first.wait_for(|status| status["members"][0]["address"] == first.address).await;

    init(&second.daemon.data(), &second.address);
    second.rejoin().await;
    let refused = first.api().post("/api/v1/raft/members", &json!({"address": second.address})).await;
    assert!(refused.status == 409 && refused.text.contains("empty data directory"), "{refused:?}");
    terminate(&second).await;
    fs::remove_dir_all(second.daemon.data()).unwrap();
    second.daemon.launch();
    let cluster = Cluster { authority, nodes: vec![first] };
    cluster.add(&second).await;
    lane(&second).push(&["joined"]).await;
}
