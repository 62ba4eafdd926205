//! A valid request that probably does something else than its client meant gets a warning, or is rejected.

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::problems::expect;

use crate::ignored_names::Probe;

pub(crate) fn fresh() -> (Probe, Lane) {
    let probe = Probe::new();
    let lane = Lane { queue: "q".to_owned(), ..Lane::on(probe.api.daemon.clone(), "unused") };
    (probe, lane.group("g"))
}

pub(crate) async fn pop(probe: &Probe, query: &str) -> String {
    probe.warnings("get", &format!("/api/v1/pop/queue/q?{query}"), &Value::Null).await.concat()
}

#[tokio::test]
async fn an_ack_without_group_and_lease_does_not_complete_what_only_another_group_has_received() {
    let (probe, lane) = fresh();
    let default = lane.group("__QUEUE_MODE__");
    lane.push(&["first"]).await;
    lane.complete(&lane.pop(1).await).await;
    default.complete(&default.pop(1).await).await;
    lane.push(&["second"]).await;
    let held = probe.api.get("/api/v1/pop/queue/q?consumerGroup=g").await.json();
    let ack = json!({"type": "ack", "transactionId": "second", "partitionId": held["partitionId"]});
    for (route, body) in [
        ("ack", ack.clone()),
        ("ack/batch", json!({"acknowledgments": [ack]})),
        ("transaction", json!({"operations": [ack]})),
    ] {
        let (_, said) = probe.send("post", &format!("/api/v1/{route}"), &body).await;
        assert!(said.contains("names the group of the pop"), "{route}: {said}");
    }
    assert_eq!(default.pop_and_let_expire(1).await.ids(), ["second"]);
    // Now it can be a late ack of the default group, and then a resent one.
    for is_resent in [false, true] {
        let result = probe.api.post("/api/v1/ack", &ack).await.json()[0].take();
        assert_eq!([&result["success"], &result["noop"]], [true, is_resent], "{result}");
    }
}

#[tokio::test]
async fn a_seek_ends_a_start_in_the_future_for_new_partitions_too() {
    let (probe, lane) = fresh();
    lane.push(&["backlog"]).await;
    let later = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    for (group, seek) in
        [("end", json!({"toEnd": true})), ("time", json!({"timestamp": "2020-01-01T00:00:00Z"}))]
    {
        pop(&probe, &format!("consumerGroup={group}&subscriptionFrom={later}")).await;
        probe.api.ask(&format!("/api/v1/consumer-groups/{group}/queues/q/seek"), &seek).await;
        let lane = lane.partition(group).group(group);
        lane.push(&["new"]).await;
        assert_eq!(lane.pop(1).await.ids(), ["new"], "{group}");
    }
}

#[tokio::test]
async fn a_seek_is_warned_if_it_creates_the_misspelling_of_a_group() {
    let (probe, lane) = fresh();
    lane.push(&["a"]).await;
    for (group, is_warned) in [
        ("billing", false),
        ("billing", false),
        ("billing2", false),
        ("mail", false),
        ("biling", true),
        ("Mail", true),
    ] {
        let route = format!("/api/v1/consumer-groups/{group}/queues/q/seek");
        let warnings = probe.warnings("post", &route, &json!({"toEnd": true})).await.concat();
        assert_eq!(warnings.contains("resembles another group"), is_warned, "{group}");
    }
}

#[tokio::test]
async fn resuming_or_deleting_the_misspelling_of_a_group_is_warned() {
    let (probe, lane) = fresh();
    lane.push(&["a"]).await;
    pop(&probe, "consumerGroup=billing&subscriptionMode=all").await;
    for (method, ending) in [("post", "/queues/q/resume"), ("delete", "/queues/q"), ("delete", "")] {
        for (group, is_warned) in [("biling", true), ("mail", false)] {
            let route = format!("/api/v1/consumer-groups/{group}{ending}");
            let warnings = probe.warnings(method, &route, &json!(null)).await.concat();
            assert_eq!(warnings.contains("resembles another group"), is_warned, "{route}");
            assert_eq!(warnings.contains("no worker is affected"), !is_warned, "{route}");
        }
    }
    Lane { queue: "other".to_owned(), ..lane.group("g") }.push(&["a"]).await;
    for (method, ending) in [("post", "/resume"), ("delete", "")] {
        let route = format!("/api/v1/consumer-groups/billing/queues/other{ending}");
        assert!(
            probe.warnings(method, &route, &json!(null)).await.concat().contains("no worker is affected")
        );
    }
    let start = json!({"subscriptionTimestamp": "2026-01-01T00:00:00Z"});
    let warnings = probe.warnings("post", "/api/v1/consumer-groups/biling/subscription", &start).await;
    assert!(warnings.concat().contains("resembles another group"));
    let real = "/api/v1/consumer-groups/billing/queues/q";
    assert_eq!(probe.warnings("post", &format!("{real}/resume"), &json!(null)).await, [""; 0]);
    let warnings = probe.warnings("delete", real, &json!(null)).await;
    assert!(matches!(&warnings[..], [only] if only.contains("has lost its progress")), "{warnings:?}");
}

#[tokio::test]
async fn a_seek_or_a_position_says_when_it_creates_a_group_beside_others() {
    let (probe, lane) = fresh();
    lane.push(&["a"]).await;
    let set = async |group: &str| {
        let position =
            json!({"queue": "q", "partition": lane.partition, "consumerGroup": group, "offset": 1});
        probe.warnings("post", "/api/v1/transaction", &json!({"positions": [position]})).await.concat()
    };
    assert_eq!([set("export").await, set("export").await], ["", ""]);
    let seek =
        probe.warnings("post", "/api/v1/consumer-groups/ex/queues/q/seek", &json!({"toEnd": true})).await;
    for warning in [seek.concat(), set("exporter").await] {
        assert!(warning.contains("none of the queue's other groups has moved"), "{warning}");
    }
    assert!(set("exprot").await.contains("resembles another group"));
}

#[tokio::test]
async fn a_seek_of_one_partition_is_warned_if_its_group_starts_in_the_future() {
    let (probe, lane) = fresh();
    lane.push(&["a"]).await;
    let later = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    pop(&probe, &format!("consumerGroup=g&subscriptionFrom={later}")).await;
    let route = format!("/api/v1/consumer-groups/g/queues/q/partitions/{}/seek", lane.partition);
    for body in [json!({"toEnd": true}), json!({"offset": 0})] {
        assert!(
            probe.warnings("post", &route, &body).await.concat().contains("seek the whole queue"),
            "{body}"
        );
    }
    probe.api.ask("/api/v1/consumer-groups/g/queues/q/seek", &json!({"toEnd": true})).await;
    assert_eq!(probe.warnings("post", &route, &json!({"offset": 0})).await.concat(), "");
}

#[tokio::test]
async fn a_position_in_an_unknown_partition_is_warned() {
    let (probe, lane) = fresh();
    lane.push(&["a"]).await;
    for (partition, is_warned) in [(&*lane.partition, false), ("misspelled", true)] {
        let position = json!({"queue": "q", "partition": partition, "consumerGroup": "g", "offset": 0});
        let warnings = probe.warnings("post", "/api/v1/transaction", &json!({"positions": [position]})).await;
        assert_eq!(warnings.concat().contains("no cursor has moved"), is_warned, "{partition}");
    }
}

#[tokio::test]
async fn a_cycle_is_warned_if_it_completes_more_than_the_message_that_it_names() {
    let (probe, lane) = fresh();
    let query = json!({"name": "total", "source_queue": "q", "config_hash": "1"});
    let id = probe.api.post("/streams/v1/queries", &query).await.json()["query_id"].take();
    let whole = [
        ("a", None, true),
        ("unknown", None, true),
        ("c", None, false),
        ("", None, false),
        ("a", Some(3), false),
    ];
    let partial = [("b", Some(3), true), ("c", Some(3), false), ("c", Some(1), true), ("a", Some(1), false)];
    for (index, (named, count, is_warned)) in whole.into_iter().chain(partial).enumerate() {
        let lane = lane.partition(&index.to_string()).group("streams.total");
        lane.push(&["a", "b", "c"]).await;
        let batch = lane.pop(3).await;
        let ack = json!({"leaseId": batch.lease_id, "transactionId": named, "count": count});
        let cycle = json!({"query_id": id, "partition_id": batch.partition_id, "ack": ack, "release_lease": index < whole.len()});
        let (warnings, said) = probe.send("post", "/streams/v1/cycle", &cycle).await;
        assert!(said.contains(&format!(r#""count":{}"#, count.unwrap_or(3))), "{said}");
        assert_eq!(warnings.concat().contains("is not the last message"), is_warned, "{named} {warnings:?}");
    }
    let partition = lane.group("other").partition("0").pop(1).await.partition_id;
    let cycle = json!({"query_id": id, "partition_id": partition, "push_items": [{"payload": 1}]});
    assert!(probe.rejection("post", "/streams/v1/cycle", &cycle).await.contains("queue is required"));
}

#[tokio::test]
async fn a_cycle_is_warned_about_an_unknown_status_and_about_a_count_that_it_exceeds() {
    let (probe, lane) = fresh();
    lane.push(&["a", "b"]).await;
    let query = json!({"name": "total", "source_queue": "q", "config_hash": "1"});
    let id = probe.api.post("/streams/v1/queries", &query).await.json()["query_id"].take();
    for (status, expected) in [("Completed", "counts as failed"), ("completed", "release_lease")] {
        let batch = lane.group("streams.total").pop(2).await;
        let ack = json!({"leaseId": batch.lease_id, "transactionId": "a", "count": 1, "status": status});
        let cycle = json!({"query_id": id, "partition_id": batch.partition_id, "ack": ack});
        let mut dead = cycle.clone();
        dead["ack"]["status"] = "dlq".into();
        assert!(probe.rejection("post", "/streams/v1/cycle", &dead).await.contains("no dead letter"));
        assert!(
            probe.warnings("post", "/streams/v1/cycle", &cycle).await.concat().contains(expected),
            "{status}"
        );
    }
}

#[tokio::test]
async fn a_field_of_another_key_value_operation_is_rejected() {
    let probe = Probe::new();
    for (op, field) in [("incr", "limit"), ("delete", "value"), ("put", "max")] {
        let mut operation = json!({"op": op, "ns": "n", "key": "k", field: 1});
        if op != "delete" {
            (operation["forever"], operation[if op == "put" { "value" } else { "delta" }]) =
                (true.into(), 1.into());
        }
        let said = probe.rejection("post", "/api/v1/kv", &json!({"operations": [operation]})).await;
        assert!(said.contains(&format!("{field:?} has no effect")), "{op}: {said}");
    }
}

#[tokio::test]
async fn policies_that_defeat_each_other_are_rejected_before_they_have_a_queue() {
    let probe = Probe::new();
    let put = async |name: &str, options: Value| {
        let policy = json!({"queues": ["r.*"], "options": options});
        probe.send("put", &format!("/api/v1/policies/{name}"), &policy).await.1
    };
    assert!(put("delay", json!({"delayedProcessing": 3})).await.contains(r#""warnings":[]"#));
    assert!(put("expiry", json!({"maxWaitTimeSeconds": 1})).await.contains("would delete messages"));
    assert_eq!(probe.api.get("/api/v1/policies/expiry").await.status, 404);
}

#[tokio::test]
async fn a_plain_pop_of_a_conflating_group_is_warned() {
    let (probe, _) = fresh();
    assert_eq!(pop(&probe, "consumerGroup=g&conflation=true").await, "");
    for query in ["consumerGroup=g", "consumerGroup=g&conflation=false&wait=true"] {
        assert!(pop(&probe, query).await.contains("only the newest message"), "{query}");
    }
}

#[tokio::test]
async fn a_policy_is_rejected_if_it_defeats_an_option_of_a_queue_and_warned_about_a_foreign_pattern() {
    let (probe, lane) = fresh();
    lane.configure(json!({"delayedProcessing": 4})).await;
    let short = json!({"queues": ["q*"], "options": {"retentionSeconds": 2}});
    assert!(probe.rejection("put", "/api/v1/policies/short", &short).await.contains(r#"in queue "q""#));
    assert_eq!(probe.api.get("/api/v1/policies/short").await.status, 404);
    for (pattern, expected) in
        [("q*", "would delete messages"), ("q.", "stands for itself"), ("q.>", "stands for itself")]
    {
        let policy = json!({"queues": [pattern], "options": {"maxWaitTimeSeconds": 2}});
        let (_, said) = probe.send("put", "/api/v1/policies/short?dryRun=true", &policy).await;
        assert!(said.contains(expected), "{said}");
    }
}

#[tokio::test]
async fn a_delayed_push_is_warned_if_it_has_an_old_date_or_no_offset() {
    let (probe, lane) = fresh();
    let delayed = async |id: &str, at: &str| {
        let push =
            json!({"op": "push", "queue": "q", "partition": lane.partition, "txn": id, "data": 2, "at": at});
        probe.warnings("post", "/api/v1/timers", &json!({"operations": [push]})).await.concat()
    };
    let soon = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1)).to_string();
    assert_eq!(delayed("soon", &soon).await, "");
    assert!(delayed("other", "2020-01-01T00:00:00Z").await.contains("check its date"));
    assert!(delayed("local", soon.trim_end_matches('Z')).await.contains("read as UTC"));
}

#[tokio::test]
async fn a_withdrawal_is_warned_if_its_message_waits_in_another_partition() {
    let probe = Probe::new();
    let send = async |op: &str, id: &str, partition: &str| {
        let mut operation = json!({"op": op, "queue": "q", "partition": partition, "txn": id});
        if op == "push" {
            (operation["data"], operation["delayMs"]) = (1.into(), 3_600_000.into());
        }
        probe.warnings("post", "/api/v1/timers", &json!({"operations": [operation]})).await.concat()
    };
    assert_eq!([send("push", "reminder", "p").await, send("withdraw", "remind", "other").await], ["", ""]);
    assert!(send("withdraw", "reminder", "other").await.contains("another partition"));
    assert_eq!(send("withdraw", "reminder", "p").await, "");
}

#[tokio::test]
async fn a_header_that_deduplicates_or_delays_in_another_broker_is_warned() {
    let probe = Probe::new();
    for (name, id, is_warned) in [
        ("Nats-Msg-Id", "", true),
        ("Nats-Msg-Id", "a", false),
        // The libraries generate such ids.
        ("Nats-Msg-Id", "0193aaaa-0000-7000-8000-000000000002", true),
        ("Idempotency-Key", "{p}0193aaaa-0000-7000-8000-000000000002", true),
        ("Idempotency-Key", "0193aaaa-0000-4000-8000-000000000002", false),
        ("x-delay", "b", true),
        ("AMQ_SCHEDULED_DELAY", "c", true),
        ("region", "", false),
    ] {
        let item = json!({"queue": "q", "payload": 1, "transactionId": id, "headers": {name: "5000"}});
        let warnings = probe.warnings("post", "/api/v1/push", &json!({"items": [item]})).await.concat();
        assert_eq!(warnings.contains("is only a header"), is_warned, "{name} {id}");
    }
}

#[tokio::test]
async fn a_position_in_the_future_is_warned() {
    let (probe, lane) = fresh();
    lane.push(&["backlog"]).await;
    let later = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1)).to_string();
    for (route, body) in [("register", json!({"start": later})), ("seek", json!({"timestamp": later}))] {
        let route = format!("/api/v1/consumer-groups/{route}/queues/q/{route}");
        assert!(probe.warnings("post", &route, &body).await.concat().contains("in the future"), "{route}");
    }
}

#[tokio::test]
async fn a_cancellation_is_warned_if_its_name_belongs_to_the_other_kind_of_timer() {
    let (probe, _) = fresh();
    let send = async |operation: Value| {
        probe.warnings("post", "/api/v1/timers", &json!({"operations": [operation]})).await.concat()
    };
    send(json!({"op": "push", "queue": "q", "txn": "delayed:1", "delayMs": 600_000, "data": 1})).await;
    send(json!({"op": "schedule", "queue": "q", "timerKey": "keyed:1", "txn": "x", "delayMs": 600_000, "payload": "MQ=="})).await;
    for (op, field, name, is_warned) in [
        ("cancel", "timerKey", "delayed:1", true),
        ("withdraw", "txn", "keyed:1", true),
        ("withdraw", "txn", "x", true),
        ("cancel", "timerKey", "x", true),
        ("cancel", "timerKey", "delayed", false),
        ("withdraw", "txn", "keyed", false),
    ] {
        let warnings = send(json!({"op": op, "queue": "q", field: name})).await;
        assert_eq!(warnings.contains("as its key or txn"), is_warned, "{op} {name}");
    }
}

#[tokio::test]
async fn a_pause_or_a_change_says_that_it_gives_up_waiting_runs() {
    let (probe, lane) = fresh();
    lane.configure(json!({"maxBacklog": {"messages": 1}})).await;
    lane.push(&["fills"]).await;
    let pause = async |name: &str, rule: Value| {
        let route = format!("/api/v1/schedules/q/{name}");
        assert!(probe.api.put(&route, &rule).await.status.is_success());
        if name == "blocked" {
            testkit::wait::until(async || probe.api.get(&route).await.json()["lastError"].is_string()).await;
        }
        probe.warnings("post", &format!("{route}/pause"), &Value::Null).await.concat()
    };
    assert_eq!(pause("idle", json!({"cron": "0 0 29 2 *"})).await, "");
    assert!(
        pause("blocked", json!({"everySeconds": 1, "catchUp": "all"})).await.contains("gives up the runs")
    );
    probe.api.daemon.expect_log("the schedule was paused while it was waiting");
    let route = "/api/v1/schedules/q/changed";
    probe.api.put(route, &json!({"everySeconds": 1, "catchUp": "all"})).await;
    testkit::wait::until(async || probe.api.get(route).await.json()["lastError"].is_string()).await;
    assert!(
        probe.warnings("put", route, &json!({"everySeconds": 1})).await.concat().contains("gives up runs")
    );
}

#[tokio::test]
async fn a_schedule_is_reported_if_a_contract_takes_its_key_from_the_fixed_payload() {
    let probe = Probe::new();
    let desk = Desk::on(probe.api.daemon.clone(), "nightly", json!({"operationKey": "/job"})).await;
    let schedule = json!({"everySeconds": 1, "payload": {"job": "report"}});
    assert!(
        probe
            .api
            .put(&format!("/api/v1/schedules/{}/s", desk.lane.queue), &schedule)
            .await
            .status
            .is_success()
    );
    assert!(expect(&probe.api, "messages_skipped").await.to_string().contains("only the first occurrence"));
}

#[tokio::test]
async fn an_empty_group_is_warned() {
    let (probe, _) = fresh();
    assert!(pop(&probe, "consumerGroup=").await.contains("uses the default group"));
}
