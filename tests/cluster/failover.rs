//! What clients see when the leader is killed, paused or restarted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustix::process::Signal;
use serde_json::json;
use testkit::desk::Desk;
use testkit::keys::KeyFile;
use testkit::lane::all_succeed;
use testkit::letters;

use super::*;

#[tokio::test]
async fn all_kinds_of_state_survive_the_loss_of_the_leader() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    let api = &queue.api;
    queue.configure(json!({"leaseTime": 600})).await;
    let pushed = queue.push(&["done", "leased", "waiting"]).await;
    assert!(all_succeed(&queue.complete(&queue.pop(1).await).await));
    let leased = queue.pop(1).await;
    let desk = Desk::on(follower.daemon.clone(), "evidence", json!({})).await;
    desk.push("order", json!({})).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&job, "confirm", json!({"resultId": "charge", "source": "provider"})).await;
    let put = json!({"operations": [{"op": "put", "ns": "n", "key": "k", "value": 7, "forever": true}]});
    assert_eq!(api.post("/api/v1/kv", &put).await.status, 200);
    let timers = lane(follower);
    let timer = json!({"op": "schedule", "queue": timers.queue, "timerKey": "t", "txn": "t", "delayMs": 1500, "payload": "MQ=="});
    assert_eq!(api.post("/api/v1/timers", &json!({"operations": [timer]})).await.status, 200);
    let ticks = lane(follower);
    ticks.configure(json!({"dedupWindowSeconds": 0})).await;
    let every_second = json!({"everySeconds": 1, "catchUp": "all", "partition": ticks.partition});
    let schedule = format!("/api/v1/schedules/{}/tick", ticks.queue);
    assert_eq!(api.put(&schedule, &every_second).await.status, 200);
    assert!(!long_poll(&ticks.group("early")).await.unwrap().is_empty());

    let term = leader.status().await["term"].as_u64();
    leader.daemon.kill();
    assert!(cluster.leader().await.status().await["term"].as_u64() > term);

    let repeated = queue.push(&["done"]).await;
    assert_eq!((&*repeated[0].status, &repeated[0].message_id), ("duplicate", &pushed[0].message_id));
    assert_eq!(queue.ids().await, [""; 0], "the lease still holds the partition");
    assert!(all_succeed(&queue.complete(&leased).await));
    assert_eq!(queue.ids().await, ["waiting"]);
    assert_eq!(desk.state(job.id()).await, "effect_confirmed");
    assert!(desk.ack(&job, "completed").await.success);
    desk.push("next", json!({})).await;
    assert!(desk.reserve().await.fence() > job.fence());
    assert_eq!(api.get("/api/v1/kv/n/k").await.json()["value"], 7);
    assert_eq!(long_poll(&timers).await.unwrap(), ["t"]);
    let failed_over = jiff::Timestamp::now().as_second();
    let mut seconds = Vec::new();
    testkit::wait::until(async || {
        let popped = ticks.pop(100).await;
        let second = |id: &&str| id["tick@".len()..].parse::<jiff::Timestamp>().unwrap().as_second();
        seconds.extend(popped.ids().iter().map(second));
        (popped.messages.is_empty() || all_succeed(&ticks.complete(&popped).await))
            && seconds.last() > Some(&failed_over)
    })
    .await;
    assert!(seconds.windows(2).all(|pair| pair[1] == pair[0] + 1), "{seconds:?}");

    leader.rejoin().await;
    transfer(follower, leader).await;
    assert_eq!(through(leader, &queue).group("new").ids().await, ["done", "leased", "waiting"]);
}

#[tokio::test]
async fn a_quota_holds_after_the_loss_of_the_leader() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    queue.push(&["stored"]).await;
    let policy = json!({"queues": [queue.queue], "quotas": {"storedBytes": 1000}});
    assert_eq!(queue.api.put("/api/v1/policies/team", &policy).await.status, 200);
    let push = json!({"items": [{"queue": queue.queue, "payload": "x".repeat(500)}]});
    assert_eq!(queue.api.post("/api/v1/push", &push).await.status, 201);
    leader.daemon.kill();
    cluster.leader().await;
    assert_eq!(queue.api.post("/api/v1/push", &push).await.json()["code"], "quota_exceeded");
    lane(follower).push(&["another team"]).await;
}

#[tokio::test]
async fn a_paused_leader_does_not_hang_the_clients_of_a_follower() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    queue.push(&["before"]).await;
    let api = follower.api();
    let poll = tokio::spawn(async move { api.get("/api/v1/pop/queue/empty?wait=true&timeout=120000").await });
    wait_for_polls(leader, 1.0).await;

    leader.daemon.signal(Signal::STOP);
    let ended = poll.await.unwrap();
    assert_eq!((ended.status.as_u16(), &ended.json()["code"]), (503, &json!("outcome_unknown")));
    queue.push(&["after"]).await;

    leader.daemon.signal(Signal::CONT);
    leader.wait_for(|status| status["role"] == "follower").await;
    assert_eq!(through(leader, &queue).ids().await, ["before", "after"]);
    assert_eq!(metric(&queue.api, "queen_cluster_forwarded_requests_total{outcome=\"unknown\"}").await, 1.0);
}

#[tokio::test]
async fn without_a_majority_requests_are_held_and_then_rejected() {
    let cluster = start(3, &[]).await;
    let [leader, follower, other] = cluster.roles().await;
    let queue = lane(follower);
    leader.daemon.kill();
    other.daemon.kill();
    follower.wait_for(|status| status["leader"].is_null()).await;

    let item = json!({"queue": queue.queue, "transactionId": "rejected", "payload": 1});
    let rejected = queue.api.post("/api/v1/push", &json!({"items": [item]})).await;
    assert_eq!((rejected.status.as_u16(), &rejected.json()["code"]), (503, &json!("no_leader")));
    assert!(rejected.text.contains("connection"), "the published clients' consumers stop without this word");
    let health = queue.api.get("/health").await;
    assert!(health.status == 503 && health.text.contains("knows no leader"), "{health:?}");
    for path in ["/health/live", "/metrics", "/", "/auth/me"] {
        assert_eq!(queue.api.get(path).await.status, 200, "{path}");
    }
    assert_eq!(metric(&queue.api, "queen_cluster_no_leader_responses_total").await, 1.0);

    other.rejoin().await;
    assert_eq!(queue.push(&["rejected"]).await[0].status, "queued");
}

/// Like the published clients, this takes the next node if it cannot connect. Any other failure ends the test.
async fn send(http: &reqwest::Client, urls: &[String], first: usize, path: &str, body: &Value) -> Value {
    for url in urls.iter().cycle().skip(first).take(urls.len()) {
        match http.post(format!("{url}{path}")).json(body).send().await {
            Err(error) if error.is_connect() => {}
            sent => {
                let response = sent.unwrap();
                let (status, text) = (response.status(), response.text().await.unwrap());
                assert!(status.is_success(), "{url}{path}: {status} {text}");
                return serde_json::from_str(&text).unwrap();
            }
        }
    }
    panic!("no node accepts connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restarts_and_transfers_fail_no_request() {
    let cluster = start(3, &[NO_ELECTIONS]).await;
    let urls: Arc<[String]> = cluster.nodes.iter().map(|node| node.daemon.url()).collect();
    let (is_done, pushed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..6 {
        let (urls, is_done, pushed) = (urls.clone(), is_done.clone(), pushed.clone());
        clients.spawn(async move {
            let http = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false).build().unwrap();
            let mut ids = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                let id = format!("{client}-{}", ids.len());
                let push = json!({"items": [{"queue": "rolling", "transactionId": id, "payload": 1}]});
                // A request that was sent twice would report a duplicate.
                assert_eq!(send(&http, &urls, client, "/api/v1/push", &push).await[0]["status"], "queued");
                ids.push(id);
                pushed.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            ids
        });
    }
    let mut more_pushes = async || {
        let before = pushed.load(Ordering::Relaxed);
        eventually(async || (pushed.load(Ordering::Relaxed) > before + 30).then_some(())).await;
        assert!(clients.try_join_next().is_none(), "a client failed");
    };
    for node in &cluster.nodes {
        more_pushes().await;
        let [leader, follower, _] = cluster.roles().await;
        if leader.address != node.address {
            transfer(follower, node).await;
        }
        more_pushes().await;
        terminate(node).await;
        node.rejoin().await;
    }
    let [_, follower, _] = cluster.roles().await;
    terminate(follower).await;
    more_pushes().await;
    is_done.store(true, Ordering::Relaxed);

    let expected: BTreeSet<String> = clients.join_all().await.into_iter().flatten().collect();
    let queue = Lane { queue: "rolling".to_owned(), ..lane(cluster.leader().await) };
    let mut stored = BTreeSet::new();
    while stored.len() < expected.len() {
        let popped = queue.pop_with(&[("batch", "1000"), ("autoAck", "true")]).await;
        assert!(!popped.messages.is_empty(), "{} of {} are stored", stored.len(), expected.len());
        stored.extend(popped.messages.into_iter().map(|message| message.transaction_id));
    }
    assert_eq!(stored, expected);
}

#[tokio::test]
async fn a_transfer_and_a_stop_end_long_polls_with_empty_responses() {
    let cluster = start(3, &[NO_ELECTIONS]).await;
    let [leader, follower, next] = cluster.roles().await;
    let (queue, api) = (lane(follower), follower.api());
    let polls = [long_poll(&queue), long_poll(&through(leader, &queue))];
    let ephemeral =
        tokio::spawn(async move { api.get("/api/v1/ephemeral/pop?queue=e&wait=true&timeout=120000").await });
    wait_for_polls(leader, 2.0).await;
    eventually(async || (metric(&leader.api(), "queen_ephemeral_queues").await == 1.0).then_some(())).await;
    transfer(leader, next).await;
    for poll in polls {
        assert_eq!(poll.await.unwrap(), [""; 0]);
    }
    assert!(ephemeral.await.unwrap().status.is_success());

    let poll = long_poll(&queue);
    wait_for_polls(next, 1.0).await;
    terminate(follower).await;
    assert_eq!(poll.await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn keys_that_a_follower_reloaded_are_used_when_it_leads() {
    let keys = KeyFile::new(&[1]);
    let cluster = start(3, &[&keys.flag()]).await;
    let [leader, follower, _] = cluster.roles().await;
    keys.write(&[2, 1]);
    for node in [leader, follower] {
        node.daemon.signal(Signal::HUP);
        node.daemon.expect_log("reloaded the peer certificates");
    }
    let queue = lane(follower);
    queue.configure(json!({"encryptionEnabled": true})).await;
    queue.push(&["secret"]).await;
    transfer(leader, follower).await;
    assert_eq!(queue.pop(1).await.messages[0].data, json!({"id": "secret"}));
}

#[tokio::test]
async fn a_new_leader_reads_long_reasons_from_its_own_files() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    letters::fail(&queue, 0..300).await;
    leader.daemon.kill();
    cluster.leader().await;
    letters::assert_whole(&queue, "", 0..300).await;

    letters::fail(&queue, 300..400).await;
    leader.rejoin().await;
    transfer(follower, leader).await;
    letters::assert_whole(&through(leader, &queue), "", 0..400).await;
}

#[tokio::test]
async fn the_registration_of_a_worker_survives_the_loss_of_the_leader() {
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    // The queue is "a/b".
    let (api, queue) = (follower.api(), "~base64~YS9i");
    let effect = json!({"worker": {"effect": {"name": "charge", "timeoutMs": 1000}}});
    let mut pops = Vec::new();
    for group in ["kept", "deleted"] {
        let started =
            api.post(&format!("/api/v1/consumer-groups/{group}/queues/{queue}/register"), &effect).await;
        let registration = started.json()["registration"].as_str().unwrap().to_owned();
        pops.push(format!(
            "/api/v1/ack-and-pop/queue/a%2Fb?consumerGroup={group}&registration={registration}"
        ));
    }
    assert_eq!(api.delete(&format!("/api/v1/consumer-groups/deleted/queues/{queue}")).await.status, 200);

    leader.daemon.kill();
    cluster.leader().await;
    assert_eq!(api.post(&pops[0], &json!({})).await.status, 200);
    assert_eq!(api.post(&pops[1], &json!({})).await.json()["code"], "group_deleted");
}
