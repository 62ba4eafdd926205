//! A valid request that probably does something else than its client meant gets a warning, or is rejected.

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::problems::{expect, expect_none};

use crate::ignored_names::Probe;

fn fresh() -> (Probe, Lane) {
    let probe = Probe::new();
    let lane = Lane { queue: "q".to_owned(), ..Lane::on(probe.api.daemon.clone(), "unused") };
    (probe, lane.group("g"))
}

async fn pop(probe: &Probe, query: &str) -> String {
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
    assert!(
        probe
            .api
            .get("/api/v1/problems")
            .await
            .json()
            .to_string()
            .contains("neither a consumerGroup nor a leaseId")
    );
}

#[tokio::test]
async fn a_pop_that_has_lost_the_name_of_its_group_is_warned() {
    let (probe, lane) = fresh();
    lane.push(&["done"]).await;
    lane.complete(&lane.pop(1).await).await;
    let warnings = pop(&probe, "consumerGroup=").await;
    assert!(warnings.contains("is empty") && warnings.contains("finished messages again"), "{warnings}");
    assert_eq!(expect(&probe.api, "messages_repeated").await["group"], "__QUEUE_MODE__");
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
async fn a_start_that_is_corrected_after_the_first_pop_is_warned() {
    for start in ["subscriptionMode=all", "subscriptionFrom=2020-01-01"] {
        let (probe, lane) = fresh();
        lane.push(&["backlog"]).await;
        assert_eq!(pop(&probe, "consumerGroup=g").await, "");
        expect_none(&probe.api, "messages_skipped").await;
        assert!(pop(&probe, &format!("consumerGroup=g&{start}")).await.contains("groups seek"), "{start}");
        assert_eq!(expect(&probe.api, "messages_skipped").await["group"], "g");
    }
}

#[tokio::test]
async fn a_group_that_starts_after_a_failed_message_of_the_default_group_is_warned() {
    let (probe, lane) = fresh();
    let default = lane.group("__QUEUE_MODE__");
    lane.push(&["failing"]).await;
    default.settle(&default.pop(1).await, &[("failing", "failed")]).await;
    assert!(pop(&probe, "consumerGroup=g").await.contains("starts after unfinished messages"));
}

#[tokio::test]
async fn a_status_in_place_of_a_result_id_is_warned() {
    let probe = Probe::new();
    let desk = Desk::on(probe.api.daemon.clone(), "charged", json!({})).await;
    for (result, is_warned) in
        [("ch_1", false), ("7", false), ("Declined", true), ("402", true), ("in_progress", true)]
    {
        desk.push(result, json!(1)).await;
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
        let (route, body) =
            (format!("/api/v1/operations/{}/confirm", job.id()), job.shown_with(json!({"resultId": result})));
        let warnings = probe.warnings("post", &route, &body).await.concat();
        assert_eq!(warnings.contains("looks like a status"), is_warned, "{result}");
        assert!(desk.ack(&job, "completed").await.success);
    }
}

#[tokio::test]
async fn a_replay_to_a_deleted_group_is_warned() {
    let (probe, lane) = fresh();
    for id in ["a", "b", "c"] {
        lane.push(&[id]).await;
        lane.settle(&lane.pop(1).await, &[(id, "dlq")]).await;
    }
    let letters = probe.api.get("/api/v1/dlq?queue=q").await.json();
    let one =
        |index: usize| format!("/api/v1/dlq/{}/replay", letters["messages"][index]["id"].as_str().unwrap());
    let replay = async |route: &str| probe.send("post", route, &json!({"scope": "group"})).await.1;
    assert!(!replay(&one(0)).await.contains("warning"));
    probe.send("delete", "/api/v1/consumer-groups/g", &Value::Null).await;
    for route in [one(1).as_str(), "/api/v1/dlq/replay?queue=q"] {
        let said = replay(route).await;
        assert!(said.contains("no worker gets"), "{route}: {said}");
    }
}

#[tokio::test]
async fn a_policy_is_warned_if_it_defeats_an_option_of_a_queue_or_has_a_foreign_pattern() {
    let (probe, lane) = fresh();
    lane.configure(json!({"delayedProcessing": 4})).await;
    for (pattern, expected) in
        [("q*", "before delayedProcessing"), ("q.", "stands for itself"), ("q.>", "stands for itself")]
    {
        let policy = json!({"queues": [pattern], "options": {"maxWaitTimeSeconds": 2}});
        let (_, said) = probe.send("put", "/api/v1/policies/short?dryRun=true", &policy).await;
        assert!(said.contains(expected), "{said}");
    }
}

#[tokio::test]
async fn a_delayed_push_is_warned_if_it_has_the_id_of_a_running_message_or_an_old_date() {
    let (probe, lane) = fresh();
    let delayed = async |id: &str, at: &str| {
        let push =
            json!({"op": "push", "queue": "q", "partition": lane.partition, "txn": id, "data": 2, "at": at});
        probe.warnings("post", "/api/v1/timers", &json!({"operations": [push]})).await.concat()
    };
    let soon = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1)).to_string();
    lane.push(&["poll"]).await;
    assert_eq!(delayed("poll", &soon).await, "");
    lane.pop(1).await;
    assert!(delayed("poll", &soon).await.contains("its own id"));
    assert!(delayed("other", "2020-01-01T00:00:00Z").await.contains("check its date"));
}
