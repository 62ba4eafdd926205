//! One test for each way to fail between an effect and its acknowledgement. The comment of each says what must be known afterwards.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::desk::{Desk, contract, text};
use testkit::provider::{Lost, Provider};
use testkit::{Daemon, SHARED, unique, wait};

use crate::books::Books;
use crate::worker::{Until, publish_event, run_and_kill};

/// A lease that a worker process has time to use, and a test to outlive.
const SHORT_LEASE_SECONDS: u64 = 3;

/// Longer than any test.
const FOR_EVER: Duration = Duration::from_secs(3600);

/// The next worker finds the committed result and acknowledges; nothing happens twice.
#[tokio::test]
async fn worker_killed_between_its_local_commit_and_the_acknowledgement() {
    let scratch = TempDir::new().unwrap();
    let books = Books::within(scratch.path());
    let local = json!({"attempt": "optional", "evidence": {"source": "books"}});
    let desk = Desk::new("killed-after-commit", local).await;
    desk.push("order-1", json!({"total": 5})).await;
    run_and_kill(&desk, scratch.path(), SHORT_LEASE_SECONDS, Until::Committed);

    let job = desk.reserve().await;
    assert_eq!(job.message.transaction_id, "order-1");
    assert!(job.is_owned(), "{job:?}");
    assert_eq!(books.rows(job.id()), [json!({"total": 5})], "the next worker looks before it does anything");
    let evidence = json!({"resultId": format!("books/{}", job.id()), "source": "books",
        "ownerToken": job.operation["ownerToken"], "fence": job.operation["fence"]});
    let verdict = desk.ack_with(&job, "completed", json!({"evidence": evidence})).await;
    assert!(verdict.success, "{verdict:?}");

    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "acknowledged");
    assert_eq!(operation["evidence"]["resultId"], format!("books/{}", job.id()));
    assert_eq!(operation["deliveries"][0]["count"], 2, "{operation}");
    assert!(desk.is_drained().await);
}

/// The next owner is shown the same handoff and goes on from there.
#[tokio::test]
async fn worker_killed_between_its_durable_intent_and_the_attempt() {
    let scratch = TempDir::new().unwrap();
    let provider = Provider::new(FOR_EVER);
    let desk = Desk::new("killed-after-intent", json!({})).await;
    desk.push("order-1", json!({"total": 5})).await;
    run_and_kill(&desk, scratch.path(), SHORT_LEASE_SECONDS, Until::HandedOff);

    let job = desk.reserve().await;
    assert_eq!(job.state(), "pending_effect");
    assert!(job.is_owned(), "{job:?}");
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["handoff"], format!("books/{}", job.id()));
    assert_eq!(Books::within(scratch.path()).rows(job.id()), [json!({"total": 5})]);
    assert!(!desk.ack(&job, "completed").await.success, "the work was not done");

    desk.carry_out(&job, &provider).await;
    assert!(desk.ack(&job, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
    assert_eq!(desk.operation(job.id()).await["attempts"], 1);
}

/// The operation is unknown, and neither success nor failure nor another attempt is taken, until the result is found.
#[tokio::test]
async fn provider_response_lost_after_the_effect_happened() {
    let provider = Provider::new(Duration::ZERO);
    let desk = Desk::new("response-lost", json!({})).await;
    desk.push("order-1", json!({"total": 5})).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    provider.lose_responses(1);
    assert_eq!(provider.call(job.provider_key()), Err(Lost));
    let unknown = desk.take(&job, "unknown", json!({"attemptId": "a", "reason": "timeout"})).await;
    assert_eq!(unknown["state"], "effect_indeterminate");

    for status in ["completed", "failed", "retry", "dlq"] {
        let verdict = desk.ack(&job, status).await;
        assert!(verdict.refused_with("effect_unknown"), "{status}: {verdict:?}");
    }
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "b"})).await, "effect_unknown");

    let result = provider.find(job.provider_key()).unwrap().unwrap();
    let found =
        json!({"outcome": "happened", "reconciler": "on-call", "resultId": result, "source": "provider"});
    let reconciled = desk.taken(job.id(), "reconcile", &found).await;
    assert_eq!(reconciled["state"], "effect_confirmed");
    assert_eq!(reconciled["evidence"]["resultId"], result);
    assert!(desk.ack(&job, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
}

/// A new owner is admitted under a higher fence, and the old one can commit nothing.
#[tokio::test]
async fn lease_expires_while_the_first_worker_still_runs() {
    let provider = Provider::new(Duration::ZERO);
    let desk = Desk::new("still-running", json!({})).await;
    desk.push("order-1", json!({"total": 5})).await;
    let first = desk.reserve_for(1).await;
    let second = desk.reserve().await;
    assert!(second.is_owned());
    assert_eq!(second.id(), first.id());
    assert!(second.fence() > first.fence());

    for (step, more) in [
        ("attempt", json!({"attemptId": "late"})),
        ("handoff", json!({"reference": "late"})),
        ("unknown", json!({"attemptId": "late", "reason": "late"})),
    ] {
        assert_ne!(desk.ask(first.id(), step, &more).await.status, 200, "{step} without a token");
    }
    assert_eq!(desk.refused(&first, "attempt", json!({"attemptId": "late"})).await, "stale_fence");
    assert_eq!(desk.refused(&first, "handoff", json!({"reference": "late"})).await, "stale_fence");
    assert!(desk.ack(&first, "completed").await.refused_with("lease"));

    desk.carry_out(&second, &provider).await;
    let late = json!({"resultId": "of-the-late-one", "source": "provider"});
    assert_eq!(desk.refused(&first, "confirm", late).await, "stale_fence");
    assert!(desk.ack(&second, "completed").await.success);
    let operation = desk.operation(second.id()).await;
    assert_eq!(operation["evidence"]["resultId"], "result-1");
    assert_eq!(operation["anomalies"][0]["resultId"], "of-the-late-one", "evidence is never dropped");
    assert_eq!(provider.count(second.provider_key()), 1);
}

/// Both intents are kept apart: neither has the other's result, and the second can only be given up.
#[tokio::test]
async fn same_key_delivered_with_a_changed_payload() {
    let provider = Provider::new(FOR_EVER);
    let fields = json!({"operationKey": "/order", "fingerprint": {"version": 1, "fields": ["/total"]}});
    let desk = Desk::new("changed-payload", fields).await;
    desk.push("first", json!({"order": 1, "total": 5})).await;
    desk.push("second", json!({"order": 1, "total": 500})).await;
    let job = desk.reserve().await;
    desk.carry_out(&job, &provider).await;
    assert!(desk.ack(&job, "completed").await.success);

    let other = desk.reserve().await;
    assert_eq!(other.message.transaction_id, "second");
    assert_eq!(other.state(), "conflicting");
    assert_ne!(other.id(), job.id());
    assert!(!other.is_owned(), "{other:?}");
    assert!(other.operation.get("evidence").is_none(), "{other:?}");
    assert!(desk.ack(&other, "completed").await.refused_with("no durable effect evidence"));
    let verdict = desk.ack_with(&other, "failed", json!({"error": "another total"})).await;
    assert!(verdict.success && verdict.dlq, "a conflict is not tried again: {verdict:?}");
    assert_eq!(desk.state(other.id()).await, "terminal_failure");
    assert_eq!(desk.operation(job.id()).await["evidence"]["resultId"], "result-1");

    // The broker itself says when a repeated id means something else.
    let again =
        json!({"queue": desk.lane.queue, "transactionId": "first", "payload": {"order": 1, "total": 9}});
    let answer = desk.lane.api.post("/api/v1/push", &json!({"items": [again]})).await.json();
    assert_eq!(answer[0]["status"], "duplicate");
    assert_eq!(answer[0]["payloadDiffers"], true, "{answer}");
}

/// The acknowledgement waits, over the death of the daemon too, and the effect is not caused again.
#[tokio::test]
async fn acknowledgement_fails_after_the_effect_is_confirmed() {
    let provider = Provider::new(Duration::ZERO);
    let daemon = Arc::new(Daemon::start(SHARED));
    let desk = Desk::on(Arc::clone(&daemon), "ack-fails", json!({})).await;
    desk.push("order-1", json!(1)).await;
    desk.push("order-2", json!(2)).await;
    let jobs = desk.reserve_all(2).await;
    let alone = desk.partition("alone");
    alone.push("order-3", json!(3)).await;
    let single = alone.reserve().await;

    desk.carry_out(&jobs[1], &provider).await;
    let verdict = desk.ack(&jobs[1], "completed").await;
    assert!(!verdict.success && verdict.pending, "order-1 is not done: {verdict:?}");
    alone.carry_out(&single, &provider).await;
    daemon.kill();
    let item = json!({"transactionId": "order-3", "partitionId": single.message.partition_id,
        "leaseId": single.message.lease_id, "consumerGroup": desk.lane.group});
    assert!(desk.lane.api.try_post("/api/v1/ack", &item).await.is_none(), "nobody is there to take it");
    daemon.restart();

    assert_eq!(desk.state(jobs[1].id()).await, "ack_pending");
    assert_eq!(desk.state(single.id()).await, "effect_confirmed");
    for job in [&jobs[1], &single] {
        assert_eq!(desk.refused(job, "attempt", json!({"attemptId": "again"})).await, "effect_exists");
    }
    assert!(alone.ack(&single, "completed").await.success);
    desk.carry_out(&jobs[0], &provider).await;
    desk.wait_for(jobs[1].id(), "acknowledged").await;
    assert!(desk.ack(&jobs[0], "completed").await.success, "the one above it spoke for it");
    for job in jobs.iter().chain([&single]) {
        assert_eq!(provider.count(job.provider_key()), 1);
        assert_eq!(desk.state(job.id()).await, "acknowledged");
    }
    assert!(desk.is_drained().await);
}

/// The next relay asks for the publication by its identity before it publishes: one is found, the other never was.
#[tokio::test]
async fn relay_killed_between_the_publication_and_its_mark() {
    let scratch = TempDir::new().unwrap();
    let desk = Desk::new("relay", json!({"evidence": {"source": "events"}})).await;
    let events = unique("events");
    for name in ["published", "announced"] {
        let desk = desk.partition(name);
        desk.push(name, json!({"partition": name})).await;
        let job = desk.reserve().await;
        desk.take(&job, "handoff", json!({"reference": "outbox/1"})).await;
        let (operation, queue) = (job.id().to_owned(), events.clone());
        let until = match name {
            "published" => Until::Published { operation, queue },
            _ => Until::Announced { operation, queue },
        };
        run_and_kill(&desk, scratch.path(), SHORT_LEASE_SECONDS, until);
        desk.wait_for(job.id(), "effect_indeterminate").await;
        desk.wait_for_attempt_end(job.id()).await;

        let found = find_event(&desk, &events, job.provider_key()).await;
        assert_eq!(found.is_some(), name == "published");
        if let Some(message) = found {
            let happened = json!({"outcome": "happened", "reconciler": "relay", "resultId": message, "source": "events"});
            desk.taken(job.id(), "reconcile", &happened).await;
        } else {
            let not = json!({"outcome": "did_not_happen", "reconciler": "relay", "reason": "no such event"});
            desk.taken(job.id(), "reconcile", &not).await;
            let claimed = desk.taken(job.id(), "claim", &json!({"seconds": 60})).await;
            let owner = json!({"ownerToken": claimed["ownerToken"], "fence": claimed["fence"]});
            let with = |more: Value| {
                let mut body = owner.clone();
                body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
                body
            };
            desk.taken(job.id(), "attempt", &with(json!({"attemptId": "the second relay"}))).await;
            let message = publish_event(&desk.lane.api, &events, job.provider_key()).await;
            let proof = with(json!({"resultId": message, "source": "events"}));
            desk.taken(job.id(), "confirm", &proof).await;
        }
        // Whoever took the message waited, and only acknowledges.
        assert!(desk.ack(&job, "completed").await.success);
        assert_eq!(desk.state(job.id()).await, "acknowledged");
    }
    let page = desk.lane.api.get(&format!("/api/v1/messages?queue={events}")).await.json();
    assert_eq!(page["messages"].as_array().unwrap().len(), 2, "one event for each: {page}");
}

/// The id of the message that an operation was published as.
async fn find_event(desk: &Desk, queue: &str, key: &str) -> Option<String> {
    let page = desk.lane.api.get(&format!("/api/v1/messages?queue={queue}")).await.json();
    let found = page["messages"].as_array()?.iter().find(|message| message["transactionId"] == key)?;
    Some(text(found, "id").to_owned())
}

/// A horizon that is too short is refused with both numbers, or shown as a gap; what comes back behind it is not taken for new.
#[tokio::test]
async fn evidence_expires_before_a_delayed_redelivery() {
    let provider = Provider::new(FOR_EVER);
    let daemon = Arc::new(Daemon::start(&[SHARED, &["--log-retention-sweep-ms=50"]].concat()));
    let desk = Desk::on(daemon, "horizon", json!({"retentionHorizonSeconds": 1})).await;
    let gaps = desk.contract().await["gaps"].clone();
    let named = |name: &str| gaps.as_array().unwrap().iter().any(|gap| gap["name"] == name);
    assert!(named("unbounded_redelivery"), "the queue keeps messages for ever: {gaps}");

    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.carry_out(&job, &provider).await;
    assert!(desk.ack(&job, "completed").await.success);
    let path = format!("/api/v1/operations/{}", job.id());
    wait::until(async || desk.lane.api.get(&path).await.status == 404).await;

    rewind(&desk).await;
    let again = desk.reserve().await;
    assert_eq!(again.state(), "effect_indeterminate");
    assert!(text(&again.operation, "reason").contains("evidence_expired"), "{again:?}");
    assert!(!again.is_owned());
    assert!(desk.ack(&again, "completed").await.refused_with("effect_unknown"));

    // With a limit on redelivery there are two numbers to compare.
    desk.lane.configure(json!({"retentionEnabled": true, "retentionSeconds": 3600})).await;
    let gaps = desk.contract().await["gaps"].clone();
    assert!(gaps.as_array().unwrap().iter().any(|gap| gap["name"] == "horizon_too_short"), "{gaps}");
    let refused = desk.put_contract(&contract(json!({"retentionHorizonSeconds": 60}))).await;
    assert_eq!(refused.status, 422, "{refused:?}");
    assert_eq!(refused.json()["code"], "horizon_too_short");
    assert_eq!(refused.json()["horizonSeconds"], 60);
    assert!(refused.json()["redeliverySeconds"].as_u64().unwrap() >= 3600, "{refused:?}");
    assert_eq!(provider.count(job.provider_key()), 1);
}

/// Moves the group back to the first message.
pub(crate) async fn rewind(desk: &Desk) {
    let path = format!("/api/v1/consumer-groups/{}/queues/{}/seek", desk.lane.group, desk.lane.queue);
    let answer = desk.lane.api.post(&path, &json!({"timestamp": "2000-01-01T00:00:00Z"})).await;
    assert_eq!(answer.status, 200, "{answer:?}");
}

/// The lease is not extended for ever, and what was being attempted under it is unknown when it ends.
#[tokio::test]
async fn lease_extensions_run_out_during_a_slow_effect() {
    let provider = Provider::new(Duration::ZERO);
    let (desk, job) = wait::in_time(async |seconds| {
        let bounded = json!({"lease": {"maxExtensions": 1}, "attemptMaxSeconds": seconds});
        let desk = Desk::new("slow-effect", bounded).await;
        desk.push("order-1", json!(1)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "slow"})).await;
        let lease = job.message.lease_id.as_str();
        let extended = desk.lane.api.extend(lease, &json!({"seconds": seconds}).to_string()).await;
        assert_eq!(extended["success"], true, "{extended}");
        assert_eq!(extended["extensionsLeft"], 0, "{extended}");
        let refused = desk.lane.api.extend(lease, &json!({"seconds": seconds}).to_string()).await;
        assert_eq!(refused["success"], false, "{refused}");
        assert!(text(&refused, "error").contains("extended 1 times"), "{refused}");
        (desk, job)
    })
    .await;

    let operation = desk.wait_for(job.id(), "effect_indeterminate").await;
    assert!(text(&operation, "reason").contains("lease"), "{operation}");
    // The effect was slow, and happened all the same. Its worker is heard, late as it is.
    let result = provider.call(job.provider_key()).unwrap();
    desk.take(&job, "confirm", json!({"resultId": result, "source": "provider"})).await;
    let next = desk.reserve().await;
    assert_eq!(next.state(), "effect_confirmed");
    assert!(desk.ack(&next, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
}

/// An acknowledgement without evidence moves nothing, neither over its own message nor over silent ones below.
#[tokio::test]
async fn handler_returns_success_without_durable_evidence() {
    let provider = Provider::new(FOR_EVER);
    let desk = Desk::new("no-evidence", json!({})).await;
    for id in ["order-1", "order-2", "order-3"] {
        desk.push(id, json!(id)).await;
    }
    let jobs = desk.reserve_all(3).await;
    let verdict = desk.ack(&jobs[0], "completed").await;
    assert!(verdict.refused_with("no durable effect evidence"), "{verdict:?}");
    assert!(!verdict.lease_released);
    desk.carry_out(&jobs[2], &provider).await;
    let verdict = desk.ack(&jobs[2], "completed").await;
    assert!(!verdict.success && verdict.pending, "{verdict:?}");

    assert!(desk.ack(&jobs[0], "retry").await.success);
    let again = desk.reserve_all(3).await;
    let states: Vec<&str> = again.iter().map(|job| job.state()).collect();
    assert_eq!(states, ["reserved", "reserved", "effect_confirmed"], "all three come back, and one is done");
}

/// While the ledger is out of reach nothing is acknowledged and nothing is tried again; afterwards the operation is unknown.
#[tokio::test]
async fn evidence_store_is_unavailable_after_an_attempt() {
    let (provider, desk, job, result) = wait::in_time(async |seconds| {
        let provider = Provider::new(Duration::ZERO);
        let daemon = Arc::new(Daemon::start(SHARED));
        let desk = Desk::on(Arc::clone(&daemon), "no-store", json!({})).await;
        desk.push("order-1", json!(1)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        let result = provider.call(job.provider_key()).unwrap();
        daemon.kill();
        let path = format!("/api/v1/operations/{}/confirm", job.id());
        assert!(desk.lane.api.try_post(&path, &json!({"resultId": result})).await.is_none());
        daemon.restart();

        assert_eq!(desk.state(job.id()).await, "attempt_open");
        assert!(desk.is_drained().await, "the lease still holds the message");
        (provider, desk, job, result)
    })
    .await;
    desk.wait_for(job.id(), "effect_indeterminate").await;
    assert!(desk.is_drained().await, "nobody may try again");
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "b"})).await, "effect_unknown");
    // The first worker still has its result, and the ledger takes it now.
    desk.take(&job, "confirm", json!({"resultId": result, "source": "provider"})).await;
    let next = desk.reserve().await;
    assert_eq!(next.state(), "effect_confirmed");
    assert!(desk.ack(&next, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
}

/// What no worker understands ends where it can be found, with a reason, after as many tries as the contract allows.
#[tokio::test]
async fn malformed_and_unsupported_messages() {
    let policy = json!({
        "operationKey": "/order",
        "negativeAck": {"retryableReasons": ["provider busy"]},
        "terminal": {"afterAttempts": 2, "route": "dlq"},
    });
    let desk = Desk::new("malformed", policy).await;
    desk.push("no-key", json!({"version": 1})).await;
    desk.push("version-9", json!({"version": 9, "order": 1})).await;
    desk.push("busy", json!({"version": 1, "order": 2})).await;

    let job = desk.reserve().await;
    assert!(!job.is_owned(), "without a key nothing can be attempted: {job:?}");
    assert!(desk.ack(&job, "completed").await.refused_with("no durable effect evidence"));
    assert!(desk.ack_with(&job, "failed", json!({"error": "no order"})).await.dlq);

    let job = desk.reserve().await;
    let verdict = desk.ack_with(&job, "failed", json!({"error": "unsupported version 9"})).await;
    assert!(verdict.success && verdict.dlq, "the reason is none to try again for: {verdict:?}");
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "terminal_failure");
    assert_eq!(operation["reason"], "unsupported version 9");

    for gives_up in [false, true] {
        let job = desk.reserve().await;
        assert_eq!(job.message.transaction_id, "busy");
        let verdict = desk.ack_with(&job, "failed", json!({"error": "provider busy"})).await;
        assert!(verdict.success);
        assert_eq!(verdict.dlq, gives_up, "{verdict:?}");
    }
    assert!(desk.is_drained().await);
    let letters = desk.lane.dead_letters().await;
    let mut reasons: Vec<&str> = letters.iter().map(|letter| letter.error_message.as_str()).collect();
    reasons.sort_unstable();
    assert_eq!(reasons, ["no order", "provider busy", "unsupported version 9"]);
}

/// A replayed message is still the operation that was given up. Only somebody's word opens it again.
#[tokio::test]
async fn terminally_failed_message_is_replayed() {
    let provider = Provider::new(FOR_EVER);
    let desk = Desk::new("replayed", json!({"terminal": {"afterAttempts": 1, "route": "dlq"}})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "failed", json!({"error": "card refused"})).await.dlq);
    let letter = desk.lane.dead_letters().await.remove(0);
    let path = format!("/api/v1/dlq/{}/replay", text(&Value::Object(letter.rest), "id"));
    let answer = desk.lane.api.post(&path, &json!({})).await;
    assert_eq!(answer.status, 200, "{answer:?}");

    let replayed = desk.reserve().await;
    assert_eq!(replayed.id(), job.id(), "it keeps its operation");
    assert_eq!(replayed.state(), "terminal_failure");
    assert!(!replayed.is_owned());
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "again"})).await, "terminal");
    assert_eq!(provider.count(job.provider_key()), 0);

    let reopened = json!({"reason": "new card", "by": "support"});
    let operation = desk.taken(job.id(), "reopen", &reopened).await;
    assert_eq!(operation["state"], "pending_effect");
    assert_eq!(operation["decidedBy"], "support");
    assert!(desk.ack(&replayed, "retry").await.success);
    let opened = desk.reserve().await;
    desk.carry_out(&opened, &provider).await;
    assert!(desk.ack(&opened, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
}

/// What was acknowledged and comes back shows its evidence, is only acknowledged again, and the record counts the delivery.
#[tokio::test]
async fn redelivery_of_what_was_acknowledged_with_evidence() {
    let provider = Provider::new(Duration::ZERO);
    let desk = Desk::new("redelivered", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.carry_out(&job, &provider).await;
    assert!(desk.ack(&job, "completed").await.success);

    rewind(&desk).await;
    let again = desk.reserve().await;
    assert_eq!(again.id(), job.id());
    assert_eq!(again.state(), "acknowledged");
    assert_eq!(again.operation["evidence"]["resultId"], "result-1");
    assert!(!again.is_owned());
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "again"})).await, "effect_exists");
    assert!(desk.ack(&again, "completed").await.success);
    assert_eq!(provider.count(job.provider_key()), 1);
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["deliveries"][0]["count"], 2, "{operation}");
    assert!(desk.is_drained().await);
}
