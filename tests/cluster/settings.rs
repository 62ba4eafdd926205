//! Members whose settings differ.

use comb_broker::auth::Signer;
use rustix::process::Signal;
use serde_json::json;
use testkit::keys::KeyFile;

use super::forwarding::{SECRET, exchange};
use super::*;

const QUEUES: &str = "/api/v1/resources/queues";

/// Waits until the node knows of this many problems of a kind.
async fn wait_for_problems(node: &Node, code: &str, count: usize) -> Value {
    let found =
        |status: &Value| Some(status["problems"].as_array()?.iter().filter(|it| it["code"] == code).count());
    node.wait_for(|status| found(status) == Some(count)).await
}

async fn restart(node: &Node) {
    terminate(node).await;
    node.rejoin().await;
}

async fn wait_for_response(node: &Node, path: &str, status: u16) {
    let api = node.api();
    eventually(async || api.try_get(path).await.filter(|response| response.status == status)).await;
}

#[tokio::test]
async fn a_member_without_the_secret_neither_leads_nor_serves_anonymous_clients() {
    let secret = format!("--auth-secret={SECRET}");
    let cluster = start(3, &[&secret, "--auth-skip-paths=/api/v1/raft/"]).await;
    let [leader, weak, other] = cluster.roles().await;
    weak.daemon.remove_flag(&secret);
    restart(weak).await;
    let status = wait_for_problems(leader, "weaker_settings", 1).await.to_string();
    assert!(status.contains("auth.enabled") && !status.contains(SECRET), "{status}");
    let refused = leader.api().post("/api/v1/raft/transfer", &json!({"to": weak.address})).await;
    assert_eq!(refused.status, 409, "{refused:?}");

    let token = Signer::from_secret(SECRET).unwrap().sign(&json!({"role": "read-only"})).unwrap();
    for path in [QUEUES, "/api/v1/status/memory", "/auth/me"] {
        wait_for_response(weak, path, 401).await;
        let head = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}");
        let (_, response) = exchange(weak, &head, "");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    assert_eq!(weak.status().await["address"], weak.address);

    // The weak member gets the longer log, so only it can win the next election.
    other.daemon.kill();
    let token = Signer::from_secret(SECRET).unwrap().sign(&json!({"role": "admin"})).unwrap();
    let body = r#"{"items":[{"queue":"q","payload":1}]}"#;
    let head = format!(
        "POST /api/v1/push HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\ncontent-length: {}",
        body.len()
    );
    eventually(async || exchange(leader, &head, body).1.starts_with("HTTP/1.1 201").then_some(())).await;
    leader.daemon.kill();
    other.daemon.launch();
    let first = eventually(async || weak.api().try_get(QUEUES).await.filter(|it| it.status != 503)).await;
    assert_eq!(first.status, 401, "{first:?}");
    assert_eq!(cluster.leader().await.address, other.address);
}

#[tokio::test]
async fn authentication_is_turned_on_and_off_by_rolling_restarts() {
    let secret = format!("--auth-secret={SECRET}");
    let cluster = start(3, &["--auth-skip-paths=/api/v1/raft/"]).await;
    for (step, node) in cluster.nodes.iter().cycle().take(6).enumerate() {
        if step < 3 {
            node.daemon.add_flag(&secret)
        } else {
            node.daemon.remove_flag(&secret)
        }
        restart(node).await;
        for node in &cluster.nodes {
            wait_for_response(node, QUEUES, if step < 5 { 401 } else { 200 }).await;
            // After the first and the fifth step, only one member may lead.
            node.wait_for(|status| status["healthy"] == (step % 4 != 0)).await;
        }
    }
}

#[tokio::test]
async fn keys_rotate_by_reloads_and_a_member_that_lacks_one_does_not_lead() {
    let keys = KeyFile::new(&[1]);
    let cluster = start(3, &[&keys.flag(), "--tls-reload-ms=0"]).await;
    let [last, first, second] = cluster.roles().await;
    let queue = lane(last);
    queue.configure(json!({"encryptionEnabled": true})).await;
    queue.push(&["old"]).await;

    keys.write(&[2, 1]);
    first.daemon.signal(Signal::HUP);
    first.wait_for(|status| status["role"] == "leader").await;
    queue.push(&["new"]).await;
    second.daemon.signal(Signal::HUP);
    wait_for_problems(first, "weaker_settings", 1).await;
    first.daemon.kill();
    assert_eq!(cluster.leader().await.address, second.address);
    assert_eq!(through(second, &queue).ids().await, ["old", "new"]);

    last.daemon.signal(Signal::HUP);
    transfer(second, last).await;
    assert_eq!(queue.group("later").ids().await, ["old", "new"]);
}

#[tokio::test]
async fn a_member_that_requires_no_client_certificate_is_not_a_way_around_it() {
    let cluster = start(3, &[]).await;
    let [open, strict, _] = cluster.roles().await;
    for (setting, file) in [("cert", "cert"), ("key", "key"), ("client-ca", "ca")] {
        strict
            .daemon
            .add_flag(&format!("--tls-{setting}-file={}/{file}.pem", strict.certificates.path().display()));
    }
    terminate(strict).await;
    strict.daemon.launch();
    let api = open.api();
    for path in [QUEUES, "/health"] {
        let refused =
            eventually(async || api.try_get(path).await.filter(|it| it.text.contains("tls.client_auth")))
                .await;
        assert_eq!(refused.status, 503);
    }
}

#[tokio::test]
async fn a_cluster_moves_to_another_archive_member_by_member() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| format!("--archive={}", home.path().join(name).display()));
    let cluster = start(3, &[&old]).await;
    let [leader, first, second] = cluster.roles().await;
    let is_healthy = |status: &Value| {
        status["problems"].as_array().is_some_and(|all| all.iter().all(|it| it["critical"] == false))
    };
    for node in [first, second, leader] {
        node.daemon.remove_flag(&old);
        node.daemon.add_flag(&new);
        restart(node).await;
        if node.address == first.address {
            leader
                .wait_for(|status| {
                    status["problems"].to_string().contains("has a new archive") && is_healthy(status)
                })
                .await;
        }
        node.wait_for(is_healthy).await;
    }
    assert!(home.path().join("new/log").exists());
}
