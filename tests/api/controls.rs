//! Diagnosing, pausing, limiting and unblocking consumer groups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::Popped;
use testkit::cluster::eventually;
use testkit::desk::Desk;
use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, problems};

fn path(lane: &Lane, rest: &str) -> String {
    format!("/api/v1/consumer-groups/{}/queues/{}/{rest}", lane.group, lane.queue)
}

async fn control(lane: &Lane, action: &str, body: Value) -> Value {
    let path = path(lane, action);
    let response =
        if action == "limits" { lane.api.put(&path, &body).await } else { lane.api.post(&path, &body).await };
    response.json()
}

async fn act(lane: &Lane, action: &str, body: Value) -> Value {
    control(lane, &format!("partitions/{}/{action}", lane.partition), body).await
}

async fn status(lane: &Lane) -> Value {
    lane.api.get(&path(lane, "limits")).await.json()
}

/// Checks fields of the partition's row in the group's detail, and returns the row.
async fn expect(lane: &Lane, fields: Value) -> Value {
    let detail = lane.api.get(&format!("/api/v1/consumer-groups/{}", lane.group)).await.json();
    let mut rows = detail[&lane.queue]["partitions"].as_array().unwrap().iter();
    let row = rows.find(|row| row["partition"] == *lane.partition).unwrap();
    for (name, value) in fields.as_object().unwrap() {
        assert_eq!(&row[name], value, "{name} in {row}");
    }
    row.clone()
}

pub(crate) async fn fail(lane: &Lane, error: &str, retry_after_ms: u64) {
    let popped = lane.pop(1).await;
    let ack = json!({"transactionId": popped.ids()[0], "partitionId": popped.partition_id, "leaseId": popped.lease_id,
        "status": "failed", "error": error, "retryAfterMs": retry_after_ms});
    assert!(lane.ack_raw(json!([ack])).await[0].success);
}

async fn pop_any(lane: &Lane, path: &str, query: &[(&str, &str)]) -> Popped {
    let group = [("consumerGroup", &*lane.group), ("subscriptionMode", "all")];
    lane.api.pop(path, &[&group, query].concat()).await
}

const WAIT: [(&str, &str); 2] = [("wait", "true"), ("timeout", "25000")];

/// Starts a long poll below the queue's path, and waits until it is parked.
async fn park(lane: &Lane, rest: &str) -> tokio::task::JoinHandle<Popped> {
    let before = status(lane).await["waitingWorkers"].as_u64();
    let (worker, path) = (lane.clone(), format!("/queue/{}{rest}", lane.queue));
    let poll = tokio::spawn(async move { pop_any(&worker, &path, &WAIT).await });
    eventually(async || (status(lane).await["waitingWorkers"].as_u64() > before).then_some(())).await;
    poll
}

#[tokio::test]
async fn stuck_partitions_are_told_apart_and_unblocked_after_a_crash() {
    let daemon = Arc::new(Daemon::start(&[]));
    let lane = Lane::on(daemon.clone(), "stuck");
    let [failing, crashing, ignored] = ["failing", "crashing", "ignored"].map(|name| lane.partition(name));
    for partition in [&failing, &crashing, &ignored] {
        partition.push(&["a", "b"]).await;
    }
    fail(&failing, &"€".repeat(500), 0).await;
    expect(&failing, json!({"reason": "retrying", "lastError": "€".repeat(85), "stuck": false})).await;
    fail(&failing, "declined", 1_800_000).await;
    crashing.pop_and_let_expire(1).await;
    expect(&crashing, json!({"reason": "leases_expiring", "expiredLeases": 1, "leaseHolder": null})).await;
    let held = crashing.pop(1).await;
    let row = expect(&crashing, json!({"attempts": 2, "failures": 0})).await;
    assert!(row["leaseHolder"]["address"].as_str().unwrap().starts_with("127.0.0.1:"));
    expect(&ignored, json!({"reason": "no_worker", "attempts": 0})).await;
    assert!(status(&lane).await["lastPopAt"].is_string());

    daemon.kill();
    daemon.restart();
    let row =
        expect(&failing, json!({"reason": "backoff", "failures": 2, "lastError": "declined", "stuck": true}))
            .await;
    assert!(row["nextRetryAt"].as_str() > row["lastFailedAt"].as_str());
    expect(&crashing, json!({"reason": "leases_expiring", "expiredLeases": 1})).await;
    assert_eq!(lane.api.get("/api/v1/group-controls").await.json()["groups"][0]["stuckExample"], "failing");

    let poll = park(&lane, "/partition/failing").await;
    assert_eq!(act(&failing, "retry", json!({})).await["changed"], true);
    let retried = poll.await.unwrap();
    assert_eq!(retried.ids(), ["a", "b"]);
    assert_eq!(act(&failing, "dead-letter", json!({})).await["code"], "partition_leased");
    let first = json!({"offset": 0, "force": true, "reason": "bad card"});
    assert!(act(&failing, "dead-letter", first.clone()).await["deadLetterId"].is_string());
    assert_eq!(act(&failing, "dead-letter", first).await["code"], "partition_changed");
    assert!(lane.dead_letters().await[0].error_message.ends_with("bad card; last error: declined"));
    expect(&failing, json!({"headOffset": 1, "failures": 0, "lastError": null})).await;
    assert_eq!(failing.ids().await, ["b"]);

    assert_eq!(
        act(&crashing, "release", json!({"leaseId": retried.lease_id})).await["code"],
        "partition_changed"
    );
    assert_eq!(act(&crashing, "release", json!({"leaseId": held.lease_id})).await["changed"], true);
    assert!(!crashing.complete(&held).await[0].success);
    assert_eq!(crashing.ids().await, ["a", "b"]);
    assert_eq!(lane.api.get("/api/v1/group-controls").await.json()["groups"], json!([]));
}

#[tokio::test]
async fn a_pause_empties_every_kind_of_pop_and_resuming_wakes_every_poll() {
    let daemon = Arc::new(Daemon::start(&[]));
    let lane = Lane { queue: "shop.orders".into(), ..Lane::on(daemon.clone(), "pause") };
    for partition in ["Default", "one", "two", "three"] {
        lane.partition(partition).push(&[partition]).await;
    }
    let running = lane.pop(1).await;
    assert_eq!(control(&lane, "pause", json!({"reason": "outage"})).await["pauseReason"], "outage");
    daemon.kill();
    daemon.restart();
    let ack = json!({"transactionId": "Default", "partitionId": running.partition_id, "leaseId": running.lease_id, "status": "completed"});
    let route = format!("/api/v1/ack-and-pop/queue/shop.orders?consumerGroup={}", lane.group);
    assert_eq!(lane.api.post(&route, &json!({"acknowledgments": [ack]})).await.status, 200);
    expect(&lane, json!({"reason": "caught_up"})).await;
    expect(&lane.partition("one"), json!({"reason": "paused", "attempts": 0})).await;
    for path in ["/queue/shop.orders", "/queue/shop.orders/partition/one", ""] {
        for auto_ack in ["true", "false"] {
            assert_eq!(
                pop_any(&lane, path, &[("task", "orders"), ("autoAck", auto_ack)]).await.ids(),
                [""; 0]
            );
        }
    }
    // So many queues are popped through an index, in which the paused one is first.
    lane.api
        .push_items(
            (0..40)
                .map(|n| json!({"queue": format!("shop.{n}"), "transactionId": "other", "payload": 1}))
                .collect(),
        )
        .await;
    for _ in 0..40 {
        assert_eq!(pop_any(&lane, "", &[("namespace", "shop")]).await.ids(), ["other"]);
    }
    assert_eq!(pop_any(&lane, "", &[("namespace", "shop")]).await.ids(), [""; 0]);
    assert_eq!(lane.group("audit").ids().await, ["Default"]);

    let polls = [park(&lane, "/partition/three").await, park(&lane, "").await];
    assert_eq!(control(&lane, "resume", json!({})).await["paused"], false);
    for (poll, id) in polls.into_iter().zip(["three", "one"]) {
        assert_eq!(poll.await.unwrap().ids(), [id]);
    }
    assert_eq!(pop_any(&lane, "", &[("namespace", "shop")]).await.ids(), ["two"]);
}

#[tokio::test]
async fn a_pause_can_precede_the_group_and_end_by_itself() {
    let (lane, start) = (Lane::with("timed", &["a"]).await, Instant::now());
    assert_eq!(control(&lane, "pause", json!({"until": "700ms"})).await["registered"], false);
    assert_eq!(lane.pop_with(&WAIT).await.ids(), ["a"]);
    assert!(start.elapsed() >= Duration::from_millis(700));
    assert_eq!(status(&lane).await["paused"], false);
}

#[tokio::test]
async fn controls_follow_a_rename_and_a_reset_and_end_with_the_group() {
    let lane = Lane::with("renamed", &["a"]).await;
    control(&lane, "pause", json!({})).await;
    assert_eq!(lane.ids().await, [""; 0]);
    control(&lane, "rename", json!({"name": "new"})).await;
    let new = lane.group("new");
    assert_eq!(new.ids().await, [""; 0]);
    for (forget, delivered) in [(false, 0), (true, 1)] {
        new.api
            .delete(&format!("/api/v1/consumer-groups/new/queues/{}?deleteMetadata={forget}", new.queue))
            .await;
        assert_eq!(new.ids().await.len(), delivered);
    }
}

#[tokio::test]
async fn concurrency_counts_earlier_leases_and_is_freed_by_acks_and_expiry() {
    let lane = Lane::with("concurrency", &["first"]).await;
    for partition in ["a", "b", "c", "d"] {
        lane.partition(partition).push(&[partition]).await;
    }
    let (first, queue) = (lane.pop(1).await, format!("/queue/{}", lane.queue));
    control(&lane, "limits", json!({"concurrency": 2})).await;
    assert_eq!(pop_any(&lane, &queue, &[("partitions", "9"), ("leaseSeconds", "1")]).await.ids(), ["a"]);
    let second = pop_any(&lane, &queue, &WAIT).await;
    assert_eq!(second.ids(), ["b"]);
    expect(&lane.partition("c"), json!({"reason": "concurrency_limited"})).await;
    let polls = [park(&lane, "").await, park(&lane, "/partition/d").await];
    for ((poll, done), id) in polls.into_iter().zip([first, second]).zip(["c", "d"]) {
        assert!(all_succeed(&lane.complete(&done).await));
        assert_eq!(poll.await.unwrap().ids(), [id]);
        assert_eq!(pop_any(&lane, &queue, &[]).await.ids(), [""; 0]);
    }
    control(&lane, "limits", json!({})).await;
    assert_eq!(pop_any(&lane, &queue, &[]).await.ids(), ["a"]);
}

#[tokio::test]
async fn a_crash_does_not_refill_the_rate() {
    let daemon = Arc::new(Daemon::start(&[]));
    let lane = Lane::on(daemon.clone(), "rate");
    lane.push(&["a", "b"]).await;
    assert_eq!(
        control(&lane, "limits", json!({"ratePerSecond": 0.01})).await["limits"]["ratePerSecond"],
        0.01
    );
    assert_eq!(lane.pop_with(&[("autoAck", "true")]).await.ids(), ["a"]);
    daemon.kill();
    daemon.restart();
    assert_eq!(lane.ids().await, [""; 0]);
    expect(&lane, json!({"reason": "rate_limited"})).await;
    control(&lane, "limits", json!({"ratePerSecond": 100})).await;
    assert_eq!(lane.pop_with(&WAIT).await.ids(), ["b"]);
}

#[tokio::test]
async fn invalid_controls_change_nothing() {
    let lane = Lane::with("invalid", &["a"]).await;
    for body in [
        json!({"ratePerSecond": 0}),
        json!({"ratePerSecond": "5"}),
        json!({"concurrency": 0}),
        json!({"concurrency": 1.5}),
        json!({"rate": 5}),
    ] {
        assert_eq!(lane.api.put(&path(&lane, "limits"), &body).await.status, 400, "{body}");
    }
    for until in ["", "-5m", "18:00:00", "2001-01-01", "tomorrow", "7000000d"] {
        assert_eq!(
            lane.api.post(&path(&lane, "pause"), &json!({"until": until})).await.status,
            400,
            "{until}"
        );
    }
    assert_eq!(lane.api.post(&path(&Lane::new("absent"), "pause"), &json!({})).await.status, 404);
    assert_eq!(lane.ids().await, ["a"]);
}

#[tokio::test]
async fn contracts_still_apply() {
    let desk = Desk::new("controls", json!({"privacy": {"forbid": ["/card"]}})).await;
    let lane = &desk.lane;
    desk.push("order", json!({})).await;
    desk.ack_with(&desk.reserve().await, "failed", json!({"error": "card=4111"})).await;
    let row = expect(lane, json!({"failures": 1})).await;
    assert!(row["lastError"].as_str().unwrap().contains("withheld"), "{row}");
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    assert_eq!(act(lane, "release", json!({})).await["changed"], true);
    assert_eq!(desk.state(job.id()).await, "effect_indeterminate");
    expect(lane, json!({"reason": "awaiting_decision", "operationId": job.id()})).await;
    assert_eq!(act(lane, "retry", json!({})).await["code"], "contract_applies");
    assert_eq!(act(lane, "dead-letter", json!({"force": true})).await["operationId"], job.id());
    assert_eq!(lane.ids().await, [""; 0]);
}

#[tokio::test]
async fn a_stuck_partition_is_a_problem_and_is_listed_among_many_busy_ones() {
    let lane = Lane::on(Arc::new(Daemon::start(&["--limits-list-rows=10"])), "problem");
    let busy =
        (0..60).map(|n| json!({"queue": lane.queue, "partition": format!("p{}", n / 2), "payload": n}));
    lane.api.push_items(busy.collect()).await;
    lane.push(&["a"]).await;
    fail(&lane, "declined", 1_800_000).await;
    assert_eq!(problems::expect(&lane.api, "partition_stuck").await["partition"], "Default");
    expect(&lane, json!({"stuck": true})).await;
    control(&lane, "pause", json!({})).await;
    assert_eq!(problems::expect(&lane.api, "group_paused").await["group"], *lane.group);
    problems::expect_none(&lane.api, "partition_stuck").await;
}

#[tokio::test]
async fn a_postponed_message_has_no_age_until_it_holds_up_another() {
    let lane = Lane::with("postponed", &["a"]).await;
    let partition = lane.pop(1).await.partition_id;
    lane.ack_raw(json!([{"transactionId": "a", "partitionId": partition, "status": "retry", "retryAfterMs": 1_800_000}])).await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let age = async || {
        let groups = lane.api.get("/api/v1/consumer-groups").await.json();
        groups.as_array().unwrap().iter().find(|row| row["queueName"] == *lane.queue).unwrap()["maxTimeLag"]
            .clone()
    };
    assert_eq!(age().await, 0);
    expect(&lane, json!({"reason": "backoff", "stuck": false})).await;
    lane.push(&["b"]).await;
    assert_ne!(age().await, 0);
}

#[tokio::test]
async fn a_pause_and_a_rate_limit_reject_only_new_attempts() {
    let desk = Desk::new("attempts", json!({})).await;
    for id in ["a", "b", "c", "d"] {
        desk.push(id, json!({})).await;
    }
    let (lane, jobs, attempt) = (&desk.lane, desk.reserve_all(4).await, || json!({"attemptId": "1"}));
    desk.take(&jobs[0], "attempt", attempt()).await;
    control(lane, "pause", json!({})).await;
    assert_eq!(desk.take(&jobs[0], "attempt", attempt()).await["attempts"], 1);
    assert_eq!(desk.refused(&jobs[1], "attempt", attempt()).await, "group_paused");
    let made = [
        json!({"operationId": jobs[1].id(), "step": "attempt", "attemptId": "1"}),
        json!({"operationId": jobs[1].id(), "step": "unknown", "attemptId": "1"}),
    ];
    lane.api
        .post("/api/v1/operations/batch", &json!({"steps": made.map(|step| jobs[1].shown_with(step))}))
        .await;
    assert_eq!(desk.state(jobs[1].id()).await, "effect_indeterminate");

    control(lane, "limits", json!({"ratePerSecond": 0.01})).await;
    control(lane, "resume", json!({})).await;
    desk.take(&jobs[2], "attempt", attempt()).await;
    assert_eq!(desk.refused(&jobs[3], "attempt", attempt()).await, "rate_limited");
    control(lane, "limits", json!({"ratePerSecond": 100})).await;
    let record = desk.take(&jobs[3], "attempt", attempt()).await;
    assert_eq!((&record["attempts"], &record["failures"]), (&json!(1), &json!(0)));
}
