//! A relay continues an operation whose message was acknowledged on its handoff.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job};
use testkit::{Daemon, SMALL_FILES};

async fn handed_off(daemon: Arc<Daemon>) -> (Desk, Job) {
    let desk = Desk::on(daemon, "relay", json!({"commitBoundary": "pending_effect"})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "handoff", json!({"reference": "outbox/1"})).await;
    (desk, job)
}

async fn claim(desk: &Desk, job: &Job, seconds: u32) -> Job {
    let operation = desk.taken(job.id(), "claim", &json!({"seconds": seconds})).await;
    Job { message: job.message.clone(), operation }
}

async fn statement(desk: &Desk, job: &Job) -> Value {
    desk.lane.api.get(&format!("/api/v1/operations/{}/statement", job.id())).await.json()
}

#[tokio::test]
async fn a_claim_from_before_or_after_the_ack_leads_to_evidence() {
    for claims_first in [false, true] {
        let (desk, job) = handed_off(Daemon::shared()).await;
        let early = if claims_first { Some(claim(&desk, &job, 600).await) } else { None };
        assert!(desk.ack(&job, "completed").await.success);
        let acknowledged = desk.operation(job.id()).await["settledAt"].take();
        let relay = if let Some(early) = early { early } else { claim(&desk, &job, 600).await };
        assert_eq!(desk.refusal(job.id(), "claim", &json!({})).await, "reserved");
        assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "w"})).await, "stale_fence");
        for (step, body, state) in [
            ("attempt", json!({"attemptId": "1"}), "attempt_open"),
            ("deny", json!({"attemptId": "1"}), "acknowledged"),
            ("attempt", json!({"attemptId": "2"}), "attempt_open"),
            ("confirm", json!({"resultId": "event-1"}), "acknowledged"),
        ] {
            for _resend in 0..2 {
                assert_eq!(desk.take(&relay, step, body.clone()).await["state"], state, "{step}");
            }
        }
        assert_eq!(desk.refusal(job.id(), "claim", &json!({})).await, "effect_exists");
        let statement = statement(&desk, &job).await;
        let text = statement["statement"].as_str().unwrap();
        assert!(statement["complete"] == true && text.contains("event-1"), "{statement}");
        assert!(text.contains(acknowledged.as_str().unwrap()), "{acknowledged} {text}");
        assert!(desk.is_drained().await);
    }
}

#[tokio::test]
async fn an_attempt_that_outlives_its_claim_and_the_daemon_blocks_other_relays() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let (desk, job) = handed_off(daemon.clone()).await;
    assert!(desk.ack(&job, "completed").await.success);
    desk.take(&claim(&desk, &job, 3).await, "attempt", json!({"attemptId": "1"})).await;
    daemon.kill();
    daemon.restart();
    desk.wait_for(job.id(), "effect_indeterminate").await;
    assert_eq!(desk.refusal(job.id(), "claim", &json!({})).await, "effect_unknown");
    let absent = json!({"outcome": "did_not_happen", "reconciler": "relay", "attemptId": "1"});
    assert_eq!(desk.taken(job.id(), "reconcile", &absent).await["state"], "acknowledged");

    // The late result of an earlier owner stops the next relay.
    let second = claim(&desk, &job, 600).await;
    let late = desk.ask(job.id(), "confirm", &job.shown_with(json!({"resultId": "event-1"}))).await;
    assert_eq!(late.json()["code"], "stale_fence");
    assert_eq!(desk.refused(&second, "attempt", json!({"attemptId": "2"})).await, "effect_unknown");
    let found = json!({"reconciler": "relay", "resultId": "event-1"});
    assert_eq!(desk.taken(job.id(), "found", &found).await["state"], "acknowledged");
    assert!(desk.is_drained().await);
}
