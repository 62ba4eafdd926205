//! What docs/features/EVIDENCE.md promises and `matrix` does not show, one behaviour each.

use std::sync::Arc;
use std::time::Duration;

use comb_broker::operation::StepKind;
use comb_broker::operation::steps::{Standing, rule};
use serde_json::{Value, json};
use testkit::desk::{Desk, Job, contract, text};
use testkit::lane::LEASE_OVER;
use testkit::provider::{Lost, Provider};
use testkit::{Daemon, SHARED, unique, wait};

/// Longer than any test.
const FOR_EVER: Duration = Duration::from_secs(3600);

/// Local work, whose evidence may come without an announced attempt.
fn local() -> Value {
    json!({"attempt": "optional"})
}

/// What the operation's record says about its completion.
async fn statement(desk: &Desk, id: &str) -> Value {
    let answer = desk.lane.api.get(&format!("/api/v1/operations/{id}/statement")).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

/// What is missing for it to be complete.
async fn missing(desk: &Desk, job: &Job) -> String {
    let statement = statement(desk, job.id()).await;
    assert_eq!(statement["complete"], false, "{statement}");
    statement["missing"].to_string()
}

/// The next message of any partition of the queue, lanes included.
async fn pop_anywhere(desk: &Desk) -> Vec<Job> {
    let query = [("consumerGroup", desk.lane.group.as_str()), ("reserve", "true"), ("batch", "10")];
    let popped = desk.lane.api.pop(&format!("/queue/{}", desk.lane.queue), &query).await;
    let messages = popped.messages.into_iter();
    messages.map(|message| Job { operation: message.operation.clone().unwrap(), message }).collect()
}

/// Rows of the table of steps: the state, and what each step is answered in it.
fn documented_steps() -> Vec<(String, Vec<(String, String)>)> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/features/EVIDENCE.md");
    let page = std::fs::read_to_string(path).unwrap();
    let cells = |line: &str| -> Vec<String> {
        line.trim_matches('|').split('|').map(|cell| cell.trim().replace('`', "")).collect()
    };
    let mut lines = page.lines().skip_while(|line| !line.starts_with("| state \\ step |"));
    let steps = cells(lines.next().expect("docs/features/EVIDENCE.md has a table of steps"));
    let rows = lines.skip(1).take_while(|line| line.starts_with('|')).map(cells);
    rows.map(|row| {
        let pairs = steps.iter().cloned().zip(row.iter().cloned()).skip(1);
        (row[0].clone(), pairs.collect())
    })
    .collect()
}

#[test]
fn the_documented_table_of_steps_is_the_one_in_the_code() {
    let steps = [
        ("reserve", StepKind::Reserve),
        ("claim", StepKind::Claim),
        ("handoff", StepKind::Handoff),
        ("attempt", StepKind::Attempt),
        ("confirm", StepKind::Confirm),
        ("deny", StepKind::Deny),
        ("unknown", StepKind::Unknown),
        ("reconcile", StepKind::Reconcile),
        ("terminate", StepKind::Terminate),
        ("reopen", StepKind::Reopen),
    ];
    assert_eq!(
        steps.len() + 1,
        StepKind::BY_STATE.len(),
        "all but the end of a lease, which nobody asks for"
    );
    let true_rows: Vec<(String, Vec<(String, String)>)> = Standing::ALL
        .into_iter()
        .map(|standing| {
            let told = |kind| rule(standing, kind).map_or_else(|refusal| refusal.code(), |()| "yes");
            let pairs = steps.iter().map(|(name, kind)| ((*name).to_owned(), told(*kind).to_owned()));
            (standing.name().to_owned(), pairs.collect())
        })
        .collect();
    let documented = documented_steps();
    for (row, documented) in true_rows.iter().zip(&documented) {
        assert_eq!(documented, row);
    }
    assert_eq!(documented.len(), true_rows.len());
}

#[tokio::test]
async fn evidence_counts_from_the_named_system_only() {
    let desk = Desk::new("authority", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    let confirm = |body: Value| desk.refused(&job, "confirm", body);
    assert_eq!(confirm(json!({"resultId": "200 OK", "source": "http"})).await, "not_authoritative");
    assert_eq!(confirm(json!({"source": "provider"})).await, "result_required");
    desk.take(&job, "confirm", json!({"resultId": "charge-1"})).await;
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["evidence"]["source"], "provider", "without a source the contract's is meant");
    assert_eq!(operation["requiredEffect"], "the order is charged once");
}

#[tokio::test]
async fn equal_intents_are_one_operation_however_they_are_written() {
    let provider = Provider::new(Duration::ZERO);
    let fields = json!({"operationKey": "/order", "fingerprint": {"version": 3, "fields": ["/total"]}});
    let desk = Desk::new("equal-intents", fields).await;
    desk.push("by-mail", json!({"order": 1, "total": 5, "sent": "today"})).await;
    desk.push("by-hand", json!({"total": 5.0, "order": 1})).await;
    let jobs = desk.reserve_all(2).await;
    assert_eq!(jobs[0].id(), jobs[1].id());
    desk.carry_out(&jobs[0], &provider).await;
    assert!(desk.ack(&jobs[1], "completed").await.success, "the work of one is the work of both");
    let operation = desk.operation(jobs[0].id()).await;
    assert_eq!(operation["state"], "acknowledged");
    assert_eq!(operation["fingerprint"]["version"], 3);
    assert_eq!(operation["deliveries"].as_array().unwrap().len(), 2);
    assert_eq!(provider.count(jobs[0].provider_key()), 1);
}

#[tokio::test]
async fn two_deliveries_at_the_same_time_have_one_owner() {
    let desk = Desk::new("one-owner", json!({"operationKey": "/order"})).await;
    let other = desk.partition("other");
    desk.push("first", json!({"order": 1})).await;
    other.push("second", json!({"order": 1})).await;
    let owner = desk.reserve().await;
    let second = other.reserve().await;
    assert_eq!(second.id(), owner.id());
    assert!(owner.is_owned() && !second.is_owned());
    let lease = json!({"leaseId": second.message.lease_id});
    assert_eq!(other.refusal(second.id(), "reserve", &lease).await, "reserved");
    assert!(other.ack(&second, "completed").await.refused_with("no durable effect evidence"));
}

#[tokio::test]
async fn attempted_confirmed_and_acknowledged_are_told_apart() {
    let desk = Desk::new("told-apart", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(missing(&desk, &job).await.contains("nothing was attempted"));
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    assert_eq!(desk.state(job.id()).await, "attempt_open");
    assert!(missing(&desk, &job).await.contains("an attempt is open"));
    assert!(desk.ack(&job, "completed").await.refused_with("effect_unknown"));
    desk.take(&job, "confirm", json!({"resultId": "charge-1"})).await;
    assert_eq!(desk.state(job.id()).await, "effect_confirmed");
    assert_eq!(missing(&desk, &job).await, r#"["no acknowledgement is confirmed"]"#);
    assert!(desk.ack(&job, "completed").await.success);
    assert_eq!(desk.state(job.id()).await, "acknowledged");
}

#[tokio::test]
async fn a_statement_names_evidence_contract_and_delivery() {
    let desk = Desk::new("statement", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "confirm", json!({"resultId": "charge-1"})).await;
    assert!(desk.ack(&job, "completed").await.success);
    let statement = statement(&desk, job.id()).await;
    assert_eq!(statement["complete"], true, "{statement}");
    for part in [
        job.id(),
        "the order is charged once",
        "charge-1",
        "provider",
        "contract version 1",
        "the broker then confirmed the acknowledgement for delivery 1 of message 0",
    ] {
        assert!(text(&statement, "statement").contains(part), "{part}: {statement}");
    }
    assert!(!statement.to_string().contains("exactly"), "{statement}");
}

#[tokio::test]
async fn an_unknown_effect_waits_in_the_lane_while_others_go_on() {
    let provider = Provider::new(Duration::ZERO);
    let not = json!({"outcome": "did_not_happen", "reconciler": "on-call"});
    let (desk, job) = wait::in_time(async |seconds| {
        let desk =
            Desk::new("lane", json!({"attemptMaxSeconds": seconds, "indeterminate": {"order": "park"}}))
                .await;
        for id in ["order-1", "order-2"] {
            desk.push(id, json!(id)).await;
        }
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        // The lease has ten minutes to go, and nothing else in it.
        desk.take(&job, "unknown", json!({"attemptId": "a", "reason": "no response"})).await;
        provider.answer_questions(false);
        assert_eq!(provider.find(job.provider_key()), Err(Lost), "nobody can be asked");
        assert_eq!(desk.refusal(job.id(), "reconcile", &not).await, "too_early", "it may still be called");
        (desk, job)
    })
    .await;

    let next = desk.reserve().await;
    assert_eq!(next.message.transaction_id, "order-2");
    desk.carry_out(&next, &provider).await;
    assert!(desk.ack(&next, "completed").await.success);
    let waiting = desk.operation(job.id()).await;
    assert_eq!((&waiting["state"], &waiting["inLane"]), (&json!("effect_indeterminate"), &json!(true)));
    assert!(pop_anywhere(&desk).await.is_empty(), "nobody gets it before somebody knows");

    desk.wait_for_attempt_end(job.id()).await;
    provider.answer_questions(true);
    assert_eq!(provider.find(job.provider_key()), Ok(None));
    desk.taken(job.id(), "reconcile", &not).await;
    let again = desk.reserve().await; // also whoever pops from the message's partition alone
    assert_eq!((again.id(), &*again.message.transaction_id), (job.id(), "order-1"));
    desk.carry_out(&again, &provider).await;
    assert!(desk.ack(&again, "completed").await.success);
    assert_eq!(statement(&desk, job.id()).await["complete"], true);
    assert_eq!(provider.count(job.provider_key()), 1);
}

#[tokio::test]
async fn a_later_word_against_an_earlier_one_makes_the_effect_unknown_again() {
    let desk = Desk::new("contrary", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "deny", json!({"attemptId": "a", "reason": "not in their list"})).await;
    let found = json!({"outcome": "happened", "reconciler": "audit", "resultId": "charge-1"});
    let response = desk.ask(job.id(), "reconcile", &found).await;
    assert_eq!((response.status.as_u16(), &response.json()["code"]), (409, &json!("effect_unknown")));
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "effect_indeterminate");
    assert_eq!(operation["anomalies"][0]["resultId"], "charge-1");
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "b"})).await, "effect_unknown");
}

#[tokio::test]
async fn a_denied_attempt_can_fail_and_is_made_again_under_the_same_provider_key() {
    let provider = Provider::new(FOR_EVER);
    let desk = Desk::new("denied", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "deny", json!({"attemptId": "a", "reason": "busy"})).await;
    assert!(desk.ack(&job, "completed").await.refused_with("no durable effect evidence"));
    assert!(desk.ack_with(&job, "failed", json!({"error": "busy"})).await.success);
    let again = desk.reserve().await;
    assert_eq!((again.state(), again.provider_key()), ("pending_effect", job.provider_key()));
    assert_eq!(desk.refused(&again, "attempt", json!({"attemptId": "a"})).await, "attempt_over");
    desk.carry_out(&again, &provider).await;
    assert!(desk.ack(&again, "completed").await.success);
    assert_eq!(desk.operation(job.id()).await["attempts"], 2);
}

#[tokio::test]
async fn a_lease_is_extended_only_while_steps_are_taken_and_not_for_ever() {
    let lease = json!({"lease": {"requireProgress": true, "maxTotalSeconds": 700}});
    let desk = Desk::new("progress", lease).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    let extend = |seconds: u32| {
        let body = json!({"seconds": seconds}).to_string();
        let desk = desk.clone();
        let lease = job.message.lease_id.clone();
        async move { desk.lane.api.extend(&lease, &body).await }
    };
    assert_eq!(extend(600).await["success"], true, "it was reserved just now");
    assert_eq!(extend(600).await["code"], "no_progress");
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    assert_eq!(extend(701).await["code"], "lease_too_long");
    let extended = extend(650).await;
    assert_eq!(extended["success"], true, "{extended}");
    assert!(extended["secondsLeft"].as_u64().unwrap() <= 50, "{extended}");
}

#[tokio::test]
async fn a_provider_that_forgets_too_early_is_a_named_gap() {
    let desk = Desk::new("forgets", json!({"providerDedupSeconds": 86_400})).await;
    let gaps = async || desk.contract().await["gaps"].to_string();
    assert!(gaps().await.contains("provider_window_too_short"));
    desk.lane.configure(json!({"retentionEnabled": true, "retentionSeconds": 3600})).await;
    assert_eq!(gaps().await, "[]", "no message comes back after an hour");
}

#[tokio::test]
async fn what_a_contract_forbids_never_enters_the_ledger() {
    let privacy = json!({"privacy": {"forbid": ["/card/number"], "maxValueBytes": 20}});
    let desk = Desk::new("privacy", privacy).await;
    desk.push("order-1", json!({"card": {"number": "4111"}})).await;
    let job = desk.reserve().await;
    for (id, code) in [
        ("number=4111", "value_forbidden"),
        (r#"{"paid":true}"#, "value_forbidden"),
        ("the text of a whole response", "value_too_long"),
    ] {
        let body = json!({"attemptId": id, "ownerToken": job.operation["ownerToken"], "fence": job.fence()});
        let answer = desk.ask(job.id(), "attempt", &body).await;
        assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (422, &json!(code)), "{id}");
        assert_eq!(answer.json()["invalid"], "attemptId");
    }
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "reserved", "nothing of it was stored");
    let token = text(&job.operation, "ownerToken");
    assert!(!operation.to_string().contains("4111") && !operation.to_string().contains(token));
}

#[tokio::test]
async fn a_durable_handoff_completes_a_message_where_the_contract_says_so() {
    let desk = Desk::new("handoff", json!({"commitBoundary": "pending_effect"})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack(&job, "completed").await.refused_with("no durable effect evidence"));
    desk.take(&job, "handoff", json!({"reference": "outbox/1"})).await;
    assert!(desk.ack(&job, "completed").await.success);
    let statement = statement(&desk, job.id()).await;
    assert_eq!(statement["complete"], true);
    assert!(text(&statement, "statement").contains("whose work product is the handoff"), "{statement}");
    // Nobody may take that for an effect that exists.
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "a"})).await, "handed_off");
}

#[tokio::test]
async fn evidence_can_come_with_the_acknowledgement() {
    let desk = Desk::new("inline", local()).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_proven(&job, "row-1").await.success);
    let operation = desk.operation(job.id()).await;
    assert_eq!(
        (&operation["state"], &operation["evidence"]["resultId"]),
        (&json!("acknowledged"), &json!("row-1"))
    );
}

#[tokio::test]
async fn steps_acknowledgements_and_pushes_stand_or_fall_together() {
    let desk = Desk::new("together", local()).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    let events = unique("events");
    let bundle = |lease: &str| {
        json!({
            "steps": [{"operationId": job.id(), "step": "confirm", "resultId": "event-1",
                "ownerToken": job.operation["ownerToken"], "fence": job.fence()}],
            "operations": [
                {"type": "push", "items": [{"queue": events, "transactionId": job.provider_key(), "payload": 1}]},
                {"type": "ack", "transactionId": "order-1", "partitionId": job.message.partition_id,
                    "leaseId": lease, "consumerGroup": desk.lane.group, "status": "completed"},
            ],
        })
    };
    let other_lease = "0193aaaa-0000-4000-8000-000000000001";
    let answer = desk.lane.api.post("/api/v1/transaction", &bundle(other_lease)).await.json();
    assert_eq!(answer["success"], false, "{answer}");
    assert_eq!(desk.state(job.id()).await, "reserved", "the evidence went with the acknowledgement");
    let answer = desk.lane.api.post("/api/v1/transaction", &bundle(&job.message.lease_id)).await.json();
    assert_eq!(answer["success"], true, "{answer}");
    assert_eq!(desk.state(job.id()).await, "acknowledged");
    let page = desk.lane.api.get(&format!("/api/v1/messages?queue={events}")).await.json();
    assert_eq!(page["messages"].as_array().unwrap().len(), 1, "{page}");
}

#[tokio::test]
async fn a_worker_whose_client_pops_plainly_reserves_afterwards() {
    let (desk, job, lease) = wait::in_time(async |seconds| {
        let desk = Desk::new("plain-pop", local()).await;
        desk.push("order-1", json!(1)).await;
        let message = desk.lane.pop_for(1, seconds).await.messages.remove(0);
        let mut job = Job { operation: message.operation.clone().unwrap(), message };
        assert_eq!(job.state(), "received");
        let lease = json!({"leaseId": job.message.lease_id});
        let owned = desk.taken(job.id(), "reserve", &lease).await;
        assert_eq!(desk.taken(job.id(), "reserve", &lease).await["ownerToken"], owned["ownerToken"]);
        job.operation = owned;
        desk.take(&job, "confirm", json!({"resultId": "row-1"})).await;
        (desk, job, lease)
    })
    .await;
    let next = desk.reserve().await;
    assert_eq!(next.state(), "effect_confirmed");
    assert_eq!(desk.refusal(job.id(), "reserve", &lease).await, "not_delivered");
    assert!(desk.ack(&next, "completed").await.success);
}

#[tokio::test]
async fn nobody_owns_an_operation_with_somebody_elses_lease() {
    let desk = Desk::new("foreign-lease", json!({})).await;
    let other = desk.partition("other");
    desk.push("order-1", json!(1)).await;
    other.push("order-2", json!(2)).await;
    let message = desk.lane.pop(1).await.messages.remove(0);
    let lease = other.reserve().await.message.lease_id;
    let id = text(message.operation.as_ref().unwrap(), "id").to_owned();
    assert_eq!(desk.refusal(&id, "reserve", &json!({"leaseId": lease})).await, "not_delivered");
}

#[tokio::test]
async fn an_effect_that_is_proven_after_its_message_was_given_up_is_complete() {
    let desk = Desk::new("proven-late", json!({"terminal": {"afterAttempts": 1}})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "failed", json!({"error": "closed"})).await.dlq);
    desk.taken(job.id(), "reopen", &json!({"reason": "open again", "by": "support"})).await;
    let claimed = desk.taken(job.id(), "claim", &json!({})).await;
    let owner = Job { operation: claimed, ..job };
    desk.take(&owner, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&owner, "confirm", json!({"resultId": "charge-1"})).await;
    assert_eq!(statement(&desk, owner.id()).await["complete"], true);
    assert_eq!(
        desk.contract().await["openOperations"],
        0,
        "its message is a dead letter: nobody acknowledges it"
    );
}

#[tokio::test]
async fn the_message_of_an_operation_that_was_given_up_can_only_fail() {
    let desk = Desk::new("given-up", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve_for(1).await;
    desk.taken(job.id(), "terminate", &json!({"reason": "cancelled", "by": "support"})).await;
    let again = desk.reserve().await;
    assert_eq!((again.state(), again.is_owned()), ("terminal_failure", false));
    let completed = desk.ack(&again, "completed").await;
    assert!(
        completed.refused_with("no durable effect evidence") && completed.refused_with("fail the message")
    );
    assert!(desk.ack(&again, "failed").await.dlq);
}

#[tokio::test]
async fn only_the_named_owner_gives_up_what_may_have_happened() {
    let desk = Desk::new("owner-role", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
    let given_up = |by: &str| json!({"reason": "nobody can tell", "by": by});
    assert_eq!(desk.refusal(job.id(), "terminate", &given_up("support")).await, "owner_only");
    desk.taken(job.id(), "terminate", &given_up("on-call")).await;
    let missing = missing(&desk, &job).await;
    assert!(missing.contains("nobody knows whether the effect happened"), "it stays unknown: {missing}");
}

#[tokio::test]
async fn open_operations_hold_their_contract_their_group_and_their_queue() {
    let desk = Desk::new("held", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    let (queue, group) = (&desk.lane.queue, &desk.lane.group);
    let changed = desk.put_contract(&contract(json!({"operationKey": "/order"}))).await;
    assert_eq!((changed.status.as_u16(), &changed.json()["openOperations"]), (409, &json!(1)));
    for path in [
        format!("/api/v1/contracts/{queue}/{group}"),
        format!("/api/v1/consumer-groups/{group}/queues/{queue}"),
        format!("/api/v1/resources/queues/{queue}"),
    ] {
        let answer = desk.lane.api.delete(&path).await;
        assert_eq!(
            (answer.status.as_u16(), &answer.json()["code"]),
            (409, &json!("operations_open")),
            "{path}"
        );
    }
    let answer = desk.lane.api.delete(&format!("/api/v1/resources/queues/{queue}?force=true")).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    let operation = desk.operation(job.id()).await;
    assert_eq!((&operation["state"], &operation["reason"]), (&json!("terminal_failure"), &json!("deleted")));
}

#[tokio::test]
async fn a_seek_over_unproven_messages_takes_a_word_of_its_own() {
    let desk = Desk::new("skips", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    let path = format!("/api/v1/consumer-groups/{}/queues/{}/seek", desk.lane.group, desk.lane.queue);
    let answer = desk.lane.api.post(&path, &json!({"toEnd": true})).await;
    assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (409, &json!("skips_messages")));
    let answer = desk.lane.api.post(&path, &json!({"toEnd": true, "skip": true})).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(desk.state(job.id()).await, "terminal_failure", "passed, and not called complete");
}

#[tokio::test]
async fn nothing_is_committed_at_delivery_under_a_contract() {
    let desk = Desk::new("auto-ack", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let path =
        format!("/api/v1/pop/queue/{}?consumerGroup={}&autoAck=true", desk.lane.queue, desk.lane.group);
    let answer = desk.lane.api.get(&path).await;
    assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (409, &json!("contracted_group")));
    assert_eq!(desk.reserve().await.message.transaction_id, "order-1");
}

#[tokio::test]
async fn a_contract_binds_from_the_next_lease_on() {
    let desk = Desk::new("older-lease", json!({})).await;
    let plain = desk.lane.group("others");
    desk.push("order-1", json!(1)).await;
    let popped = plain.pop(1).await;
    let path = format!("/api/v1/contracts/{}/{}", plain.queue, plain.group);
    assert_eq!(plain.api.put(&path, &contract(json!({}))).await.status, 200);
    assert!(plain.complete(&popped).await[0].success);
    desk.push("order-2", json!(2)).await;
    let popped = plain.pop(1).await;
    assert!(plain.complete(&popped).await[0].refused_with("no durable effect evidence"));
}

#[tokio::test]
async fn a_group_that_begins_with_its_contract_gets_every_message() {
    let desk = Desk::new("begins", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let group = "born-later";
    let path = format!("/api/v1/contracts/{}/{group}", desk.lane.queue);
    assert_eq!(desk.lane.api.put(&path, &contract(json!({}))).await.status, 200);
    let query = [("consumerGroup", group), ("reserve", "true")];
    let popped = desk.lane.api.pop(&format!("/queue/{}", desk.lane.queue), &query).await;
    assert_eq!(popped.ids(), ["order-1"]);
}

#[tokio::test]
async fn evidence_is_kept_when_its_acknowledgement_comes_too_late() {
    let (desk, job) = wait::in_time(async |seconds| {
        let desk = Desk::new("late-ack", json!({})).await;
        desk.push("order-1", json!(1)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        (desk, job)
    })
    .await;
    desk.wait_for(job.id(), "effect_indeterminate").await;
    let verdict = desk.ack_proven(&job, "charge-1").await;
    assert!(verdict.refused_with("lease") && !verdict.refused_with("nothing was changed"), "{verdict:?}");
    assert_eq!(desk.operation(job.id()).await["evidence"]["resultId"], "charge-1");
    assert!(desk.ack(&desk.reserve().await, "completed").await.success);
}

#[tokio::test]
async fn a_worker_that_nobody_replaced_proves_its_effect_after_its_lease() {
    let desk = Desk::new("slow-commit", local()).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve_for(1).await;
    tokio::time::sleep(LEASE_OVER).await;
    desk.take(&job, "confirm", json!({"resultId": "row-1"})).await;
    let next = desk.reserve().await;
    assert_eq!(next.state(), "effect_confirmed");
    assert!(desk.ack(&next, "completed").await.success);
}

#[tokio::test]
async fn a_result_of_an_attempt_that_nobody_announced_has_to_be_looked_at() {
    let desk = Desk::new("unannounced", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    let code = desk
        .ask(
            job.id(),
            "confirm",
            &json!({"resultId": "charge-1", "fence": job.fence(),
        "ownerToken": job.operation["ownerToken"]}),
        )
        .await
        .json()["code"]
        .clone();
    assert_eq!(code, "attempt_required");
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "effect_indeterminate");
    assert_eq!(operation["anomalies"][0]["resultId"], "charge-1");
    let found = json!({"outcome": "happened", "reconciler": "on-call", "resultId": "charge-1"});
    desk.taken(job.id(), "reconcile", &found).await;
    assert!(desk.ack(&job, "completed").await.success);
}

/// A group on a queue whose messages expire after a second, with one of which an attempt was lost.
async fn expiring(name: &str, overrides: bool) -> (Desk, Job) {
    let daemon = Arc::new(Daemon::start(&[SHARED, &["--log-retention-sweep-ms=50"]].concat()));
    let (desk, job) = wait::in_time(async |seconds| {
        let desk =
            Desk::on(Arc::clone(&daemon), name, json!({"retentionOverridesEvidence": overrides})).await;
        desk.push("order-1", json!(1)).await;
        desk.partition("other").push("order-2", json!(2)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        (desk, job)
    })
    .await;
    desk.lane.configure(json!({"retentionEnabled": true, "retentionSeconds": 1})).await;
    desk.wait_for(job.id(), "effect_indeterminate").await;
    if !overrides {
        // It is past its retention time, and kept until it is finished.
        let other = desk.partition("other").reserve().await;
        desk.carry_out(&other, &Provider::new(FOR_EVER)).await;
        assert!(desk.ack(&other, "completed").await.success);
    }
    let path = format!("/api/v1/messages?queue={}", desk.lane.queue);
    wait::until(async || !desk.lane.api.get(&path).await.text.contains("order-2")).await;
    (desk, job)
}

#[tokio::test]
async fn retention_keeps_the_message_of_an_open_operation() {
    let (desk, job) = expiring("kept", false).await;
    desk.wait_for_attempt_end(job.id()).await;
    let not = json!({"outcome": "did_not_happen", "reconciler": "on-call"});
    desk.taken(job.id(), "reconcile", &not).await;
    let again = desk.reserve().await;
    assert_eq!((again.message.transaction_id.as_str(), again.message.offset), ("order-1", 0));
}

#[tokio::test]
async fn a_message_that_may_expire_before_its_operation_is_settled_goes_to_the_lane_first() {
    let (desk, job) = expiring("expires", true).await;
    wait::until(async || desk.operation(job.id()).await["inLane"] == true).await;
    desk.wait_for_attempt_end(job.id()).await;
    let not = json!({"outcome": "did_not_happen", "reconciler": "on-call"});
    desk.taken(job.id(), "reconcile", &not).await;
    let again = pop_anywhere(&desk).await.remove(0);
    assert_eq!(again.message.transaction_id, "order-1");
    assert_ne!(again.message.partition_id, job.message.partition_id, "the original is gone");
}

#[tokio::test]
async fn a_dead_letter_that_outlived_its_evidence_comes_back_as_unknown() {
    let daemon = Arc::new(Daemon::start(&[SHARED, &["--log-retention-sweep-ms=50"]].concat()));
    let brief = json!({"retentionHorizonSeconds": 1, "terminal": {"afterAttempts": 1}});
    let desk = Desk::on(daemon, "outlived", brief).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "failed", json!({"error": "closed"})).await.dlq);
    let path = format!("/api/v1/operations/{}", job.id());
    wait::until(async || desk.lane.api.get(&path).await.status == 404).await;
    let letter = Value::Object(desk.lane.dead_letters().await.remove(0).rest);
    let path = format!("/api/v1/dlq/{}/replay", text(&letter, "id"));
    assert_eq!(desk.lane.api.post(&path, &json!({})).await.status, 200);
    // Nobody gets it before somebody has looked.
    assert!(desk.is_drained().await);
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["state"], "effect_indeterminate");
    assert!(text(&operation, "reason").contains("evidence_expired"), "{operation}");
}

#[tokio::test]
async fn what_was_reconciled_can_be_said_again_and_contradicted_on_the_record() {
    let desk = Desk::new("said-again", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
    let found = |result: &str| json!({"outcome": "happened", "reconciler": "on-call", "resultId": result});
    for _ in 0..2 {
        let operation = desk.taken(job.id(), "reconcile", &found("charge-1")).await;
        assert_eq!(operation["state"], "effect_confirmed");
    }
    assert_eq!(desk.refusal(job.id(), "reconcile", &found("charge-2")).await, "effect_exists");
    let operation = desk.operation(job.id()).await;
    assert_eq!(operation["evidence"]["resultId"], "charge-1");
    assert_eq!(operation["anomalies"][0]["resultId"], "charge-2");
}

/// Neither the operations of a pop nor the evidence of an acknowledgement have to fit one group commit.
#[tokio::test]
async fn a_batch_may_be_larger_than_a_group_commit() {
    const MESSAGES: usize = 2000;
    let daemon = Arc::new(Daemon::start(&["--log-cursor-file-bytes=262144"]));
    let desk = Desk::on(daemon, "batch", local()).await;
    let ids: Vec<String> = (0..MESSAGES).map(|number| format!("m{number}")).collect();
    desk.lane.push(&ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let jobs = desk.reserve_all(MESSAGES).await;
    let item = |job: &Job| {
        json!({
            "transactionId": job.message.transaction_id,
            "partitionId": job.message.partition_id,
            "leaseId": job.message.lease_id,
            "status": "completed",
            "evidence": job.shown_with(json!({"resultId": "r".repeat(100), "source": "provider"})),
        })
    };
    let verdicts = desk.lane.ack_raw(Value::from_iter(jobs.iter().map(item))).await;
    assert!(testkit::lane::all_succeed(&verdicts), "{:?}", verdicts.first());
    assert_eq!(desk.state(jobs[MESSAGES - 1].id()).await, "acknowledged");
    assert!(desk.is_drained().await);
}

/// The step moves the cursor on which the transaction's acknowledgements were decided.
#[tokio::test]
async fn a_transaction_may_prove_a_message_below_the_one_that_it_fails() {
    let desk = Desk::new("proves-below", local()).await;
    for id in ["m0", "m1", "m2"] {
        desk.push(id, json!({"of": id})).await;
    }
    let jobs = desk.reserve_all(3).await;
    assert!(desk.ack_proven(&jobs[2], "r2").await.pending, "it waits for those below");
    let mut step = jobs[0].shown_with(json!({"resultId": "r0", "source": "provider", "step": "confirm"}));
    step["operationId"] = jobs[0].id().into();
    let message = &jobs[1].message;
    let ack = json!({
        "type": "ack", "consumerGroup": desk.lane.group, "transactionId": message.transaction_id,
        "partitionId": message.partition_id, "leaseId": message.lease_id, "status": "retry",
    });
    let answer =
        desk.lane.api.post("/api/v1/transaction", &json!({"operations": [ack], "steps": [step]})).await;
    assert_eq!(answer.json()["success"], true, "{answer:?}");
    assert_eq!(desk.state(jobs[0].id()).await, "effect_confirmed");
    let again = desk.reserve_all(3).await;
    assert_eq!(again[1].message.transaction_id, "m1");
}

#[tokio::test]
async fn evidence_that_was_refused_stays_refused_until_somebody_reconciles() {
    let desk = Desk::new("refused-twice", json!({})).await;
    desk.push("m1", json!(1)).await;
    let job = desk.reserve().await;
    for _ in 0..2 {
        let proof = job.shown_with(json!({"resultId": "r1", "source": "provider"}));
        let answer = desk.ask(job.id(), "confirm", &proof).await;
        assert_eq!((answer.status.as_u16(), text(&answer.json(), "code")), (409, "attempt_required"));
    }
    assert_eq!(desk.state(job.id()).await, "effect_indeterminate");
}

#[tokio::test]
async fn evidence_of_a_message_that_went_aside_is_kept_with_its_late_acknowledgement() {
    let (desk, job) = wait::in_time(async |seconds| {
        let parked = json!({"attemptMaxSeconds": 1, "indeterminate": {"order": "park"}});
        let desk = Desk::new("late", parked).await;
        desk.push("m1", json!(1)).await;
        desk.push("m2", json!(2)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "a1"})).await;
        (desk, job)
    })
    .await;
    desk.wait_for(job.id(), "effect_indeterminate").await;
    assert_eq!(desk.reserve().await.message.transaction_id, "m2");
    let verdict = desk.ack_proven(&job, "r1").await;
    assert!(!verdict.success, "{verdict:?}");
    assert_eq!(desk.operation(job.id()).await["evidence"]["resultId"], "r1");
}
