//! What an operation's record holds: history, schema version, ack attempt, heartbeats, compensation and verdict.

use serde_json::{Value, json};
use testkit::desk::{Desk, contract, text};

use crate::repeats::{events, get, isolated, lose_response, wait_for_log};

/// One field of each event that has it.
fn column<'a>(operation: &'a Value, field: &str) -> Vec<&'a str> {
    operation["history"].as_array().unwrap().iter().filter_map(|event| event[field].as_str()).collect()
}

#[tokio::test]
async fn the_history_lists_every_attempt_and_decision_and_survives_a_crash() {
    let (daemon, desk) = isolated(json!({"privacy": {"forbid": ["card"]}})).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    for _ in 0..2 {
        desk.take(&job, "deny", json!({"attemptId": "1", "reason": "declined"})).await;
    }
    desk.ack_with(&job, "failed", json!({"error": "card=4111-1111"})).await;
    let job = lose_response(&desk, "2").await;
    desk.wait_for_attempt_end(job.id()).await;
    desk.taken(job.id(), "reconcile", &json!({"outcome": "did_not_happen", "reconciler": "ann"})).await;
    desk.taken(job.id(), "terminate", &json!({"by": "bob", "reason": "cancelled"})).await;
    desk.taken(job.id(), "reopen", &json!({"by": "eve", "reason": "by mistake"})).await;
    desk.ack(&job, "retry").await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "3"})).await;
    assert!(desk.ack_proven(&job, "charge").await.success);
    let operation = desk.operation(job.id()).await;
    assert_eq!(
        column(&operation, "event").join(" "),
        "received reserved attempted denied failed reserved attempted indeterminate reconciled_did_not_happen \
         terminated reopened reserved attempted confirmed acknowledged"
    );
    assert_eq!(column(&operation, "by"), ["ann", "bob", "eve"]);
    assert_eq!(column(&operation, "attemptId"), ["1", "1", "2", "2", "2", "3"]);
    assert!(
        column(&operation, "at").is_sorted() && !operation.to_string().contains("4111-1111"),
        "{operation}"
    );
    assert_eq!((&operation["anomalies"], operation.get("notRecorded")), (&json!([]), None));
    daemon.kill();
    daemon.restart();
    assert_eq!(desk.operation(job.id()).await["history"], operation["history"]);
}

#[tokio::test]
async fn the_first_ack_attempt_is_recorded_even_if_it_does_not_commit() {
    let desk = Desk::new("ack-time", json!({"attempt": "optional"})).await;
    for id in ["accepted", "pending", "rejected"] {
        desk.push(id, json!(1)).await;
    }
    let jobs = desk.reserve_all(3).await;
    assert_eq!(desk.operation(jobs[0].id()).await.get("ackAttemptedAt"), None);
    assert!(!desk.ack_proven(&jobs[1], "b").await.success);
    tokio::time::sleep(std::time::Duration::from_millis(2)).await; // times are shown in milliseconds
    assert!(desk.ack_proven(&jobs[0], "a").await.success);
    assert!(!desk.ack(&jobs[2], "completed").await.success);
    tokio::time::sleep(std::time::Duration::from_millis(2)).await; // times are shown in milliseconds
    assert!(desk.ack_proven(&jobs[2], "c").await.success);
    for (job, middle) in jobs.iter().zip(["confirmed", "confirmed ack_attempted", "ack_attempted confirmed"])
    {
        let operation = desk.operation(job.id()).await;
        assert_eq!(column(&operation, "event").join(" "), format!("received reserved {middle} acknowledged"));
        assert_eq!(
            text(&operation, "ackAttemptedAt") == text(&operation, "settledAt"),
            middle == "confirmed"
        );
    }
}

#[tokio::test]
async fn the_schema_version_is_read_from_the_field_that_the_contract_names() {
    let desk = Desk::new("schema", json!({"schemaVersion": "/v"})).await;
    let versions =
        [(json!(2), Some("2")), (json!("é"), Some("é")), (json!([1]), None), (json!("x".repeat(65)), None)];
    for (number, (version, _)) in versions.iter().enumerate() {
        desk.push(&number.to_string(), json!({"v": version})).await;
    }
    for (job, (_, recorded)) in desk.reserve_all(4).await.iter().zip(versions) {
        assert_eq!(desk.operation(job.id()).await["schemaVersion"].as_str(), recorded);
    }
    assert_eq!(desk.put_contract(&desk.contract().await["contract"]).await.json()["version"], 1);
    assert_eq!(desk.put_contract(&contract(json!({"schemaVersion": "/w"}))).await.json()["version"], 2);
    let other = desk.partition("other");
    other.push("later", json!({"v": 1, "w": 3})).await;
    assert_eq!(other.operation(other.reserve().await.id()).await["schemaVersion"], "3");
    for invalid in
        [json!({"schemaVersion": "v"}), json!({"schemaVersion": "/v", "privacy": {"forbid": ["v"]}})]
    {
        assert_eq!(desk.put_contract(&invalid).await.json()["invalid"], "schemaVersion");
    }
}

#[tokio::test]
async fn a_heartbeat_allows_an_extension_only_if_it_reports_progress() {
    let desk = Desk::new("heartbeat", json!({"lease": {"requireProgress": true}})).await;
    desk.push("slow", json!(1)).await;
    let job = desk.reserve().await;
    let extend =
        async || desk.lane.api.extend(&job.message.lease_id, r#"{"seconds":600}"#).await["success"] == true;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    assert!(extend().await && !extend().await);
    for (progress, count, is_extended) in [("10%", 1, true), ("10%", 1, false), ("20%", 2, true)] {
        let operation = desk.take(&job, "heartbeat", json!({"attemptId": "1", "progress": progress})).await;
        assert_eq!(operation["heartbeat"]["count"], count);
        assert_eq!(extend().await, is_extended);
    }
    assert_eq!(desk.refused(&job, "heartbeat", json!({"fence": 1})).await, "stale_fence");
    assert_eq!(desk.refused(&job, "heartbeat", json!({"attemptId": "0"})).await, "attempt_over");
    let steps = ["heartbeat", "unknown", "heartbeat"]
        .map(|step| job.shown_with(json!({"operationId": job.id(), "step": step, "attemptId": "1"})));
    let results =
        &desk.lane.api.post("/api/v1/operations/batch", &json!({"steps": steps})).await.json()["results"];
    assert_eq!(results[0]["operation"]["heartbeat"]["count"], 3);
    assert_eq!(results[2]["code"], "effect_unknown");
}

#[tokio::test]
async fn compensation_is_recorded_after_a_terminal_failure() {
    let desk = Desk::new("compensate", json!({})).await;
    desk.push("order", json!(1)).await;
    let job = lose_response(&desk, "1").await;
    let refund = |number: u32| json!({"resultId": format!("refund-{number}"), "source": "bank", "by": "ann"});
    let decision = json!({"by": "on-call", "reason": "unclear"});
    assert_eq!(desk.refusal(job.id(), "compensate", &refund(0)).await, "not_terminal");
    assert_eq!(desk.taken(job.id(), "terminate", &decision).await["verdict"], "indeterminate");
    let compensated = desk.taken(job.id(), "compensate", &refund(0)).await;
    assert_eq!(
        desk.taken(job.id(), "compensate", &refund(0)).await["compensations"],
        compensated["compensations"]
    );
    let statement = get(&desk, &format!("operations/{}/statement", job.id())).await;
    assert_eq!((&statement["verdict"], &statement["complete"]), (&json!("compensated"), &json!(false)));
    assert!(text(&statement, "statement").contains("refund-0"), "{statement}");
    for number in 1..32 {
        desk.taken(job.id(), "compensate", &refund(number)).await;
    }
    assert_eq!(desk.refusal(job.id(), "compensate", &refund(32)).await, "too_many_compensations");
    desk.taken(job.id(), "reopen", &decision).await;
    assert_eq!(desk.taken(job.id(), "terminate", &decision).await["verdict"], "indeterminate");
}

#[tokio::test]
async fn a_double_effect_shows_in_the_verdict_the_metrics_and_the_log() {
    let (daemon, desk) = isolated(json!({"attempt": "optional"})).await;
    let job = desk.reserve().await;
    desk.ack_proven(&job, "charge-1").await;
    assert_eq!(desk.take(&job, "confirm", json!({"resultId": "charge-1"})).await["verdict"], "complete");
    for _ in 0..2 {
        desk.refused(&job, "confirm", json!({"resultId": "charge-2"})).await;
    }
    desk.taken(job.id(), "compensate", &json!({"resultId": "refund", "by": "ann"})).await;
    let statement = get(&desk, &format!("operations/{}/statement", job.id())).await;
    assert_eq!((&statement["verdict"], &statement["complete"]), (&json!("double_effect"), &json!(false)));
    assert_eq!(statement["fields"]["resultIds"], json!(["charge-1", "charge-2"]));
    assert_eq!(get(&desk, "operations?verdict=double_effect").await["operations"][0]["id"], job.id());
    assert_eq!(events(&desk, "double_effect").await, 1.0);
    testkit::problems::expect(&desk.lane.api, "double_effect").await;
    wait_for_log(&daemon, "double effect").await;
}

#[tokio::test]
async fn a_source_that_the_worker_did_not_name_is_marked_as_assumed() {
    let desk = Desk::new("source", json!({"attempt": "optional"})).await;
    for source in [Some("provider"), None] {
        desk.push(&format!("{source:?}"), json!(1)).await;
        let job = desk.reserve().await;
        let evidence =
            &desk.take(&job, "confirm", json!({"resultId": "r", "source": source})).await["evidence"];
        assert_eq!(
            (text(evidence, "source"), evidence["sourceAssumed"] == true),
            ("provider", source.is_none())
        );
        assert!(desk.ack_proven(&job, "r").await.success);
        let statement = get(&desk, &format!("operations/{}/statement", job.id())).await;
        assert_eq!(
            text(&statement, "statement").contains("named no source"),
            source.is_none(),
            "{statement}"
        );
    }
}
