//! Nodes authenticate each other.

use std::fs;

use rustix::process::Signal;
use serde_json::json;
use testkit::cluster::{Authority, node_flags};

use super::*;

#[tokio::test]
async fn a_node_with_a_foreign_certificate_cannot_join_until_it_is_replaced() {
    let cluster = start(1, &[]).await;
    let leader = cluster.leader().await;
    let foreign = Node::new(&Authority::default(), &[]);
    foreign.daemon.launch();
    foreign.wait_for(|status| status["nodeId"].is_string()).await;

    let response = leader.api().post("/api/v1/raft/members", &json!({"address": foreign.address})).await;
    assert_eq!(response.status, 409, "{response:?}");
    leader.daemon.expect_log("not signed by an authority in cluster.ca_file");
    foreign.daemon.expect_log("the peer rejected this node's certificate");
    assert_eq!(foreign.status().await["role"], "waiting");

    cluster.authority.issue(&foreign.host, foreign.certificates.path());
    foreign.daemon.signal(Signal::HUP);
    foreign.daemon.expect_log("reloaded the peer certificates");
    cluster.add(&foreign).await;
}

#[tokio::test]
async fn the_peer_port_serves_no_client_without_a_certificate_of_the_cluster() {
    let cluster = start(1, &[]).await;
    let (node, other) = (cluster.leader().await, Node::new(&Authority::default(), &[]));
    // This node trusts both authorities, so only its own certificate is at fault.
    let [ours, theirs] = [node, &other].map(|node| node.certificates.path().join("ca.pem"));
    fs::write(&theirs, fs::read_to_string(&theirs).unwrap() + &fs::read_to_string(&ours).unwrap()).unwrap();
    init(&other.daemon.data(), &other.address);
    other.rejoin().await;
    let response = other.api().post("/api/v1/raft/members", &json!({"address": node.address})).await;
    assert_eq!(response.status, 409, "{response:?}");
    node.daemon.expect_log("not signed by an authority in cluster.ca_file");

    let authority = reqwest::Certificate::from_pem(&fs::read(ours).unwrap()).unwrap();
    let client = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false);
    let client = client.add_root_certificate(authority).build().unwrap();
    for scheme in ["http", "https"] {
        assert!(client.get(format!("{scheme}://{}/health", node.address)).send().await.is_err());
    }
    assert_eq!(metric(&node.api(), "queen_cluster_peer_bytes_total{direction=\"received\"}").await, 0.0);
}

#[test]
fn a_certificate_that_peers_would_reject_stops_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let flags = node_flags("127.0.0.1:1", directory.path());
        let output = testkit::run(&flags.iter().map(String::as_str).collect::<Vec<_>>(), directory.path());
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(start().contains("cluster.ca_file"));
    Authority::default().issue("other.example", directory.path());
    assert!(start().contains("subject alternative name"));
}
