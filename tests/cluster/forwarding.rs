//! Requests that a follower forwards to the leader.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use comb_broker::auth::Signer;
use serde_json::json;

use super::*;

pub(super) const SECRET: &str = "a secret that exists only in these tests";

/// Sends raw HTTP. Returns the client's address and everything that the node sent.
pub(super) fn exchange(node: &Node, head: &str, body: &str) -> (String, String) {
    let mut socket = TcpStream::connect(node.daemon.address()).unwrap();
    write!(socket, "{head}\r\nconnection: close\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    (socket.local_addr().unwrap().to_string(), response)
}

#[tokio::test]
async fn a_mistake_is_rejected_through_a_follower() {
    let cluster = start(3, &[]).await;
    let [_, follower, _] = cluster.roles().await;
    let api = follower.api();
    let mistaken = json!({"items": [{"queue": "mistaken", "payload": 1, "transaction_id": "a"}]});
    assert_eq!(api.post("/api/v1/push", &mistaken).await.status, 400);
    for (head, body) in [
        ("GET /api/v1/pop/queue/mistaken?group=g HTTP/1.0", ""),
        ("GET /api/v1/pop/queue/mistaken HTTP/1.0\r\ncontent-length: 11", r#"{"batch":1}"#),
        ("POST /api/v1/push HTTP/1.0\r\nx-delay: 5\r\ncontent-length: 12", r#"{"items":[]}"#),
    ] {
        let (_, response) = exchange(follower, head, body);
        assert!(response.contains(" 400 Bad Request"), "{head}: {response}");
    }
    assert_eq!(api.get("/api/v1/resources/queues/mistaken").await.status, 404);
}

#[tokio::test]
async fn a_follower_serves_the_api_and_reports_its_own_state() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    let api = &queue.api;

    let payload = "x".repeat(400_000);
    api.push_items(json!([{"queue": queue.queue, "payload": payload}])).await;
    assert_eq!(queue.pop(1).await.messages[0].data, payload);
    assert_eq!(api.get("/api/v1/nothing").await.json()["code"], "no_such_route");
    let push = r#"{"items":[{"queue":"chunked","payload":1}]}"#;
    let head = "POST /api/v1/push HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked";
    let (_, response) = exchange(follower, head, &format!("{:x}\r\n{push}\r\n0\r\n\r\n", push.len()));
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    let (_, response) = exchange(follower, "HEAD /api/v1/resources/queues HTTP/1.0", "");
    assert!(response.contains(" 200 OK") && response.ends_with("\r\n\r\n"), "{response}");

    let (own, leaders) = (follower.status().await, api.get("/api/v1/raft/members").await.json());
    assert_eq!((&own["role"], &own["leader"]["address"]), (&json!("follower"), &json!(leader.address)));
    assert_eq!((&leaders["role"], &leaders["clusterId"]), (&json!("leader"), &own["clusterId"]));
    assert!(leaders["members"].as_array().unwrap().iter().all(|member| member["matchedIndex"].is_u64()));
    let health = api.health().await;
    assert_eq!((&health["status"], &health["raft"]["role"]), (&json!("healthy"), &json!("follower")));
    assert_eq!(metric(api, "queen_cluster_role{role=\"follower\"}").await, 1.0);
    assert_eq!(metric(api, "queen_cluster_forwarded_requests_total{outcome=\"answered\"}").await, 6.0);

    // A client that leaves cancels its poll on the leader.
    let polled = lane(follower);
    let poll = long_poll(&polled);
    wait_for_polls(leader, 1.0).await;
    poll.abort();
    wait_for_polls(leader, 0.0).await;
    let poll = long_poll(&polled);
    wait_for_polls(leader, 1.0).await;
    through(leader, &polled).push(&["awaited"]).await;
    assert_eq!(poll.await.unwrap(), ["awaited"]);
}

#[tokio::test]
async fn tokens_browser_rules_and_the_audit_log_apply_to_forwarded_requests() {
    let secret = format!("--auth-secret={SECRET}");
    let cluster =
        start(3, &[&secret, "--auth-skip-paths=/api/v1/raft/", "--http-allowed-origins=https://app.example"])
            .await;
    let [leader, follower, _] = cluster.roles().await;
    let configure = |node, role: &str, header: &str| {
        let token = Signer::from_secret(SECRET).unwrap().sign(&json!({"sub": "ann", "role": role})).unwrap();
        let body = r#"{"queue":"q","options":{}}"#;
        let head = format!(
            "POST /api/v1/configure HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n{header}\r\ncontent-length: {}",
            body.len()
        );
        exchange(node, &head, body)
    };
    for node in [follower, leader] {
        // Neither port believes a client that sends the headers of the peer protocol.
        let (client, response) = configure(node, "admin", "comb-client: 192.0.2.1:1\r\ncomb-end-polls: 1");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        leader.daemon.expect_log(&format!("subject=\"ann\" peer=\"{client}\""));
    }
    for (role, header, expected) in [
        ("read-only", "accept: */*", "\"forbidden\""),
        ("admin", "origin: https://other.example", "origin_not_allowed"),
        ("admin", "origin: https://app.example", "access-control-allow-origin: https://app.example"),
    ] {
        let (_, response) = configure(follower, role, header);
        assert!(response.contains(expected), "{response}");
    }
    assert_eq!(follower.api().get("/api/v1/resources/queues").await.status, 401);
    // The follower does not ask for a large body from a client without a token.
    let head =
        "POST /api/v1/push HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 1000000";
    assert!(exchange(follower, head, "").1.starts_with("HTTP/1.1 401"));
}
