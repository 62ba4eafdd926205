//! What a lost interval holds, and what workers are told afterwards. `tools/combctl/tests/offline` covers how one is noticed.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, contract, text};
use testkit::lane::Lane;
use testkit::{Daemon, SHARED, problems, wait};

use crate::repeats::get;

const PATH: &str = "/api/v1/lost-interval";

/// A lost interval concerns the whole log, so each test has a daemon of its own.
async fn isolated(changes: Value) -> (Arc<Daemon>, Desk) {
    let daemon = Arc::new(Daemon::start(SHARED));
    (Arc::clone(&daemon), Desk::on(daemon, "restored", changes).await)
}

fn decision() -> Value {
    json!({"by": "on-call", "reason": "checked"})
}

async fn declare(desk: &Desk) -> Value {
    let response = desk.lane.api.post(PATH, &decision()).await;
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

async fn release(desk: &Desk) -> Value {
    ask_for_release(desk).await["releasedOperations"].clone()
}

async fn ask_for_release(desk: &Desk) -> Value {
    let path = format!("/api/v1/contracts/{}/{}/release", desk.lane.queue, desk.lane.group);
    desk.lane.api.post(&path, &decision()).await.json()
}

fn absence(lookup: Option<&str>) -> Value {
    json!({"outcome": "did_not_happen", "reconciler": "on-call", "lookupId": lookup})
}

/// Pushes an order to a partition of its own, and reserves it.
async fn order(desk: &Desk, name: &str) -> (Desk, Job) {
    let own = desk.partition(name);
    own.push(name, json!(1)).await;
    let job = own.reserve().await;
    (own, job)
}

async fn decline(desk: &Desk, name: &str) -> (Desk, Job) {
    let (own, job) = order(desk, name).await;
    assert!(own.ack_with(&job, "dlq", json!({"error": "declined"})).await.success);
    (own, job)
}

#[tokio::test]
async fn new_and_released_work_is_looked_up_first_until_the_period_is_ended() {
    let (daemon, desk) = isolated(json!({})).await;
    let (first, before) = order(&desk, "before").await;
    assert_eq!(before.operation["lookupFirst"], Value::Null);
    assert!(first.ack(&before, "retry").await.success);
    assert_eq!(declare(&desk).await["lookupPeriod"]["cause"], "declared");
    daemon.kill();
    daemon.restart();
    let (_, new) = order(&desk, "new").await;
    assert!(new.is_owned() && new.operation["lookupFirst"]["secondsSinceRestore"].is_u64());
    desk.take(&new, "handoff", json!({"reference": "row-1"})).await;
    assert!(desk.taken(new.id(), "claim", &json!({})).await["lookupFirst"].is_object());

    assert_eq!(release(&desk).await, 1);
    assert!(first.reserve().await.operation["lookupFirst"].is_object());
    for was_running in [true, false] {
        assert_eq!(desk.lane.api.delete(PATH).await.json()["ended"], was_running);
    }
    assert_eq!(get(&desk, "lost-interval").await, json!({"lookupsEnded": true, "groups": []}));
    assert_eq!(order(&desk, "after").await.1.operation["lookupFirst"], Value::Null);
}

#[tokio::test]
async fn an_unknown_outcome_is_held_and_its_grace_counts_from_the_restore() {
    let (_daemon, desk) = isolated(json!({"providerDedupSeconds": 0})).await;
    let (_, job) = order(&desk, "unknown").await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "1", "reason": "no response"})).await;
    desk.wait_for_attempt_end(job.id()).await;
    let began = declare(&desk).await["lookupPeriod"]["beganAt"].clone();

    let held = desk.taken(job.id(), "lookup", &json!({"lookupId": "w", "attemptSeconds": 600})).await;
    assert_eq!((&held["held"], text(&held, "reason")), (&json!(true), "no response"));
    assert_eq!(desk.refusal(job.id(), "reconcile", &absence(Some("w"))).await, "held_after_restore");
    let time = |text: &Value| text.as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond();
    assert!(time(&held["attempt"]["callBefore"]) >= time(&began) + 599_900, "{held}");

    assert_eq!(release(&desk).await, 1);
    let released = desk.operation(job.id()).await;
    assert_eq!((&released["held"], text(&released, "reason")), (&Value::Null, "no response"));
    assert_eq!(desk.refusal(job.id(), "reconcile", &absence(Some("w"))).await, "too_early");
}

#[tokio::test]
async fn a_held_attempt_is_not_retried_within_the_provider_window() {
    let (_daemon, desk) =
        isolated(json!({"providerDedupSeconds": 3600, "retryWithinProviderWindow": true})).await;
    let (own, job) = order(&desk, "open").await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    declare(&desk).await;
    let unknown = desk.take(&job, "unknown", json!({"attemptId": "1"})).await;
    assert_eq!((text(&unknown, "state"), &unknown["held"]), ("effect_indeterminate", &json!(true)));
    assert!(own.is_drained().await);
}

#[tokio::test]
async fn a_pending_failure_step_is_held_until_a_result_or_a_decision() {
    let (_daemon, desk) = isolated(json!({"failureStep": "required"})).await;
    let mut orders = Vec::new();
    for name in ["paid", "reconciled", "released", "paid-late"] {
        orders.push(decline(&desk, name).await);
    }
    declare(&desk).await;
    let found = json!({"resultId": "ch_1", "reconciler": "on-call"});
    for (own, job) in &orders {
        assert!(own.is_drained().await && desk.operation(job.id()).await["held"] == true);
    }
    assert_eq!(desk.taken(orders[0].1.id(), "found", &found).await["state"], "effect_confirmed");
    assert_eq!(desk.taken(orders[1].1.id(), "reconcile", &absence(None)).await["state"], "terminal_failure");
    assert_eq!(release(&desk).await, 2);
    for (own, _) in &orders[1..] {
        let due = own.reserve().await;
        assert_eq!(
            (&due.operation["failureStepDue"], text(&due.operation, "reason")),
            (&json!(true), "declined")
        );
        assert!(due.operation["lookupFirst"].is_object());
        if own.lane.partition == "paid-late" {
            assert_eq!(desk.taken(due.id(), "found", &found).await["state"], "effect_confirmed");
            assert!(own.ack(&due, "completed").await.success);
            assert_eq!(desk.operation(due.id()).await["verdict"], "complete");
        }
    }
}

#[tokio::test]
async fn a_handoff_and_a_reopened_unknown_outcome_are_held() {
    let (_daemon, desk) = isolated(json!({"commitBoundary": "pending_effect"})).await;
    let ((_, handed), (_, stopped)) = (order(&desk, "handed").await, order(&desk, "stopped").await);
    desk.take(&handed, "handoff", json!({"reference": "row-1"})).await;
    desk.take(&stopped, "attempt", json!({"attemptId": "1"})).await;
    desk.taken(stopped.id(), "terminate", &decision()).await;
    declare(&desk).await;
    assert_eq!(desk.refusal(handed.id(), "claim", &json!({})).await, "effect_unknown");
    assert_eq!(desk.taken(stopped.id(), "reopen", &decision()).await["held"], true);
}

#[tokio::test]
async fn a_contract_that_the_log_has_never_seen_holds_the_earlier_messages() {
    let (_daemon, desk) = isolated(json!({})).await;
    let added = Desk { lane: desk.lane.group("added") };
    desk.push("old", json!(1)).await;
    declare(&desk).await;
    desk.reserve().await;
    desk.push("new", json!(1)).await;
    let response = added.put_contract(&contract(json!({}))).await.json();
    assert!(response["warnings"].to_string().contains("contracts release"), "{response}");
    let jobs = added.reserve_all(2).await;
    assert_eq!([jobs[0].state(), jobs[1].state()], ["effect_indeterminate", "reserved"]);
    let counts = added.contract().await;
    assert_eq!([&counts["heldOperations"], &counts["undeliveredInDoubt"]], [1, 0]);
}

#[tokio::test]
async fn the_problems_the_list_and_the_contract_count_the_work_in_doubt() {
    const ORDERS: usize = 2500;
    let (_daemon, desk) = isolated(json!({})).await;
    let names: Vec<String> = (0..ORDERS).map(|number| format!("order-{number}")).collect();
    desk.lane.push(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    // More open operations than one step holds.
    desk.reserve_all(ORDERS - 37).await;
    let waiting = desk.partition("waiting");
    waiting.lane.push(&["a", "b", "c"]).await;
    let counts = async || {
        let (contract, list) =
            (desk.contract().await, get(&desk, "operations?state=effect_indeterminate").await);
        assert_eq!(list["undeliveredInDoubt"], contract["undeliveredInDoubt"]);
        ["heldOperations", "undeliveredInDoubt"].map(|name| contract[name].as_u64().unwrap() as usize)
    };
    declare(&desk).await;
    assert_eq!(counts().await, [ORDERS - 37, 40]);
    assert_eq!(problems::expect(&desk.lane.api, "work_held").await["count"], ORDERS + 3);
    waiting.push("later", json!(1)).await;
    waiting.reserve_all(4).await;
    assert_eq!(counts().await, [ORDERS - 34, 37]);
    assert_eq!(release(&desk).await, ORDERS - 34);
    wait::until(async || !get(&desk, "problems").await.to_string().contains("work_held")).await;
}

#[tokio::test]
async fn a_local_commit_from_the_lost_interval_does_not_replace_the_step() {
    let (_daemon, desk) = isolated(json!({"localCommit": "required"})).await;
    let ((own, confirmed), (other, found)) = (order(&desk, "confirmed").await, order(&desk, "found").await);
    desk.take(&confirmed, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&confirmed, "confirm", json!({"resultId": "ch_1"})).await;
    assert!(other.ack(&found, "retry").await.success);
    declare(&desk).await;
    assert_eq!(desk.refusal(confirmed.id(), "commit", &json!({})).await, "commit_before_restore");
    assert!(!own.ack(&confirmed, "completed").await.success);
    assert!(own.ack(&confirmed, "retry").await.success);
    own.reserve_for(1).await;
    desk.taken(found.id(), "found", &json!({"resultId": "ch_2", "reconciler": "on-call"})).await;

    for (own, job) in [(own, confirmed), (other, found)] {
        // No ack follows this commit, so it may be an old one.
        desk.taken(job.id(), "commit", &json!({})).await;
        let again = own.reserve().await;
        assert_eq!(again.operation["localCommittedAt"], Value::Null, "{again:?}");
        desk.taken(job.id(), "commit", &json!({})).await;
        assert!(own.ack(&again, "completed").await.success);
    }
}

#[tokio::test]
async fn an_old_timer_is_held_under_a_contract_that_is_created_later() {
    let (daemon, desk) = isolated(json!({})).await;
    let desks = ["fired", "pending"].map(|name| Desk { lane: Lane::on(Arc::clone(&daemon), name) });
    for desk in &desks {
        // The full queue keeps the timer pending.
        desk.lane.configure(json!({"maxBacklog": {"messages": 1}})).await;
        desk.partition("full").push("order-1", json!(1)).await;
        let timer = json!({
            "op": "schedule", "queue": desk.lane.queue, "partition": desk.lane.partition, "timerKey": "reminder",
            "delayMs": 0, "txn": "order-2", "payload": "MQ==",
        });
        assert_eq!(desk.lane.api.post("/api/v1/timers", &json!([timer])).await.status, 200);
    }
    declare(&desk).await;
    let fire = async |desk: &Desk| {
        desk.lane.configure(json!({"maxBacklog": false})).await;
        let pending = format!("timers/{}?mode=count", desk.lane.queue);
        wait::until(async || get(desk, &pending).await["count"] == 0).await;
    };
    fire(&desks[0]).await;
    for desk in &desks {
        assert_eq!(desk.put_contract(&contract(json!({}))).await.status, 200);
        fire(desk).await;
        assert_eq!(desk.reserve().await.state(), "effect_indeterminate");
    }
}

#[tokio::test]
async fn what_a_repeated_step_pushes_is_held_because_it_may_have_been_cancelled() {
    let (daemon, charges) = isolated(json!({"localCommit": "required", "failureStep": "required"})).await;
    charges.push("order-1", json!(1)).await;
    declare(&charges).await;
    let job = charges.reserve().await;
    let found = charges.taken(job.id(), "found", &json!({"resultId": "ch_1", "reconciler": "on-call"})).await;
    assert_eq!(found["stepInDoubt"], true);
    let (_, new) = order(&charges, "order-2").await;
    charges.take(&new, "attempt", json!({"attemptId": "1"})).await;
    charges.take(&new, "unknown", json!({"attemptId": "1"})).await;
    let found = charges.taken(new.id(), "found", &json!({"resultId": "ch_2", "reconciler": "on-call"})).await;
    assert_eq!((text(&found, "state"), &found["stepInDoubt"]), ("effect_confirmed", &Value::Null));
    let payouts = Desk::on(daemon, "payouts", json!({})).await;
    release(&charges).await;
    for desk in [payouts, charges.partition("next")] {
        let item = |id: &str, headers: Value| json!({"queue": desk.lane.queue, "partition": desk.lane.partition, "transactionId": id, "payload": 1, "headers": headers});
        let items = [item("new", json!({})), item("again", json!({"comb-in-doubt": "step"}))];
        assert_eq!(desk.lane.api.post("/api/v1/push", &json!({"items": items})).await.status, 201);
        let jobs = desk.reserve_all(2).await;
        assert_eq!([jobs[0].state(), jobs[1].state()], ["reserved", "effect_indeterminate"]);
        assert_eq!(desk.contract().await["heldOperations"], 1);
        assert_eq!(release(&desk).await, 1);
    }
}

#[tokio::test]
async fn ending_the_period_early_leaves_earlier_work_protected() {
    let (_daemon, desk) = isolated(json!({})).await;
    desk.push("order-1", json!(1)).await;
    declare(&desk).await;
    let added = Desk { lane: desk.lane.group("added") };
    let end = async || assert_eq!(desk.lane.api.delete(PATH).await.json()["ended"], true);
    end().await;
    assert_eq!(added.put_contract(&contract(json!({}))).await.status, 200);
    let job = added.reserve().await;
    assert_eq!(job.state(), "effect_indeterminate");
    added.taken(job.id(), "found", &json!({"resultId": "ch_1", "reconciler": "on-call"})).await;
    end().await;
    release(&desk).await;
    assert!(desk.reserve().await.operation["lookupFirst"].is_object());
}

#[tokio::test]
async fn messages_that_leave_without_a_delivery_are_no_longer_counted() {
    let (_daemon, desk) = isolated(json!({})).await;
    desk.lane.push(&["a", "b"]).await;
    assert_eq!(declare(&desk).await["groups"][0]["undeliveredInDoubt"], 2);
    let Lane { api, queue, group, .. } = &desk.lane;
    let seek = json!({"toEnd": true, "skip": true});
    api.ask(&format!("/api/v1/consumer-groups/{group}/queues/{queue}/seek"), &seek).await;
    assert_eq!(desk.contract().await["undeliveredInDoubt"], 0);
}

#[tokio::test]
async fn new_work_is_held_while_its_group_may_be_the_result_of_a_lost_rename() {
    for start in ["all", "new"] {
        let (_daemon, desk) = isolated(json!({})).await;
        declare(&desk).await;
        let renamed = Desk { lane: desk.lane.group("renamed") };
        let response = renamed.put_contract(&contract(json!({"start": start}))).await.json();
        assert!(response["warnings"].to_string().contains("lost rename"), "{response}");
        assert_eq!(order(&renamed, "resent").await.1.operation["state"], "effect_indeterminate");
        assert_eq!(get(&desk, "lost-interval").await["groups"][1]["mayBeRenamedFrom"], desk.lane.group);
        declare(&desk).await;
        assert_eq!(ask_for_release(&renamed).await["code"], "provider_keys_changed");
        desk.partition("resent").reserve().await;
        assert!(order(&renamed, "new").await.1.is_owned());
        assert_eq!(release(&renamed).await, 1);
    }
}

#[tokio::test]
async fn a_release_is_rejected_while_held_work_may_have_run_under_another_key_or_scope() {
    for change in [json!({"operationKey": "/order"}), json!({"operationScope": "second"})] {
        let (_daemon, desk) = isolated(json!({})).await;
        desk.push("order-1", json!({"order": 1})).await;
        declare(&desk).await;
        let response = desk.put_contract(&contract(change)).await.json();
        assert!(response["warnings"].to_string().contains("earlier key"), "{response}");
        assert_eq!(ask_for_release(&desk).await["code"], "provider_keys_changed");
        assert!(response["warnings"].to_string().contains("Make a new backup"), "{response}");
        let held = desk.reserve().await;
        declare(&desk).await;
        assert_eq!(ask_for_release(&desk).await["code"], "provider_keys_changed");
        desk.taken(held.id(), "reconcile", &absence(None)).await;
        assert_eq!(release(&desk).await, 0);
    }
}

#[tokio::test]
async fn a_lost_contract_that_starts_at_new_holds_the_pushes_since_the_restart() {
    let (daemon, desk) = isolated(json!({})).await;
    let later = Desk { lane: Lane::on(Arc::clone(&daemon), "resent") };
    later.push("before-the-backup", json!(1)).await;
    daemon.kill();
    daemon.restart();
    later.push("before-the-declaration", json!(1)).await;
    declare(&desk).await;
    later.push("before-the-workers", json!(1)).await;
    let response = later.put_contract(&contract(json!({"start": "new"}))).await.json();
    assert!(response["warnings"].to_string().contains("as held work"), "{response}");
    later.push("new", json!(1)).await;
    let jobs = later.reserve_all(3).await;
    let states: Vec<_> = jobs.iter().map(Job::state).collect();
    assert_eq!(states, ["effect_indeterminate", "effect_indeterminate", "reserved"]);
    assert_eq!(release(&later).await, 2);
}

#[tokio::test]
async fn the_period_begins_again_for_released_work_that_had_not_run_when_it_was_ended() {
    let (_daemon, desk) = isolated(json!({})).await;
    let (delivered, job) = order(&desk, "delivered").await;
    assert!(delivered.ack(&job, "retry").await.success);
    let (_, handed) = order(&desk, "handed").await;
    desk.take(&handed, "handoff", json!({"reference": "row-1"})).await;
    let [waiting, again] = ["waiting", "again"].map(|name| desk.partition(name));
    waiting.push("waiting", json!(1)).await;
    declare(&desk).await;
    release(&desk).await;
    let item = json!({"queue": desk.lane.queue, "partition": "again", "payload": 1, "headers": {"comb-in-doubt": "step"}});
    assert_eq!(desk.lane.api.post("/api/v1/push", &json!({"items": [item]})).await.status, 201);
    let end = async || assert_eq!(desk.lane.api.delete(PATH).await.json()["ended"], true);
    for own in [delivered, waiting, again] {
        end().await;
        assert!(own.reserve().await.operation["lookupFirst"].is_object(), "{}", own.lane.partition);
    }
    end().await;
    assert_eq!(order(&desk, "new").await.1.operation["lookupFirst"], Value::Null);
    assert!(desk.taken(handed.id(), "claim", &json!({})).await["lookupFirst"].is_object());
}

#[tokio::test]
async fn a_relay_looks_up_an_acknowledged_handoff_after_a_power_cut_even_if_the_first_start_was_interrupted()
{
    let (daemon, desk) = isolated(json!({"commitBoundary": "pending_effect"})).await;
    let (own, job) = order(&desk, "handed").await;
    desk.take(&job, "handoff", json!({"reference": "row-1"})).await;
    assert!(own.ack(&job, "completed").await.success);
    daemon.kill();
    std::fs::remove_file(daemon.data().join("DURABLE")).unwrap();
    daemon.launch();
    testkit::wait::block_until(|| daemon.data().join("DURABLE").exists());
    daemon.kill();
    daemon.restart();
    assert!(desk.taken(job.id(), "claim", &json!({})).await["lookupFirst"].is_object());
    assert!(!daemon.data().join("POWER-CUT").exists());
    assert_eq!(
        order_without_lookup(&desk, "new").await["state"],
        "reserved",
        "a power cut holds no new work"
    );
}

#[tokio::test]
async fn acknowledged_handoffs_are_a_problem_until_the_release() {
    let (_daemon, desk) = isolated(json!({"commitBoundary": "pending_effect"})).await;
    let (own, job) = order(&desk, "handed").await;
    desk.take(&job, "handoff", json!({"reference": "row-1"})).await;
    assert!(own.ack(&job, "completed").await.success);
    declare(&desk).await;
    assert!(problems::expect(&desk.lane.api, "work_held").await.to_string().contains("handoffs"));
    release(&desk).await;
    wait::until(async || !get(&desk, "problems").await.to_string().contains("work_held")).await;
    assert_eq!(desk.lane.api.delete(PATH).await.json()["ended"], true);
    assert!(desk.taken(job.id(), "claim", &json!({})).await["lookupFirst"].is_object());
}

#[tokio::test]
async fn the_failure_step_of_held_work_is_looked_up_even_if_the_period_was_ended() {
    let (_daemon, desk) = isolated(json!({"failureStep": "required"})).await;
    desk.push("order-1", json!(1)).await;
    declare(&desk).await;
    let held = desk.reserve().await;
    assert_eq!(desk.lane.api.delete(PATH).await.json()["ended"], true);
    desk.taken(held.id(), "terminate", &decision()).await;
    assert!(get(&desk, "lost-interval").await["lookupPeriod"].is_object());
}

/// Pushes an order to a partition of its own, and returns its operation as a worker without a lookup receives it.
async fn order_without_lookup(desk: &Desk, name: &str) -> Value {
    desk.partition(name).push(name, json!(1)).await;
    pop_without_lookup(desk).await
}

/// Returns the next operation. Like a worker, it ends the lease at once if it has not become the owner.
async fn pop_without_lookup(desk: &Desk) -> Value {
    let Lane { api, queue, group, .. } = &desk.lane;
    let query = format!("consumerGroup={group}&reserve=true&lookup=false&batch=1&wait=true&timeout=30000");
    let route = format!("/api/v1/ack-and-pop/queue/{queue}?{query}");
    let message = api.post(&route, &json!({})).await.json()["pop"]["messages"][0].clone();
    if message["operation"]["ownerToken"].is_null() {
        api.post(&route, &json!({"releaseLease": message["leaseId"], "pop": false})).await;
    }
    message["operation"].clone()
}

#[tokio::test]
async fn new_work_of_an_effect_without_a_lookup_is_held_until_one_release() {
    let (daemon, desk) = isolated(json!({})).await;
    declare(&desk).await;
    daemon.kill();
    daemon.restart();
    // The lost interval may also have had a queue that the restored log lacks.
    let added = Desk::on(Arc::clone(&daemon), "added", json!({})).await;
    for desk in [&desk, &added] {
        let resent = order_without_lookup(desk, "resent").await;
        assert_eq!((text(&resent, "state"), &resent["ownerToken"]), ("effect_indeterminate", &Value::Null));
        assert_eq!(desk.contract().await["heldOperations"], 1);
        let problem = problems::expect(&desk.lane.api, "work_held").await;
        assert_eq!(problem["count"], 1);

        assert_eq!(release(desk).await, 1);
        daemon.kill();
        daemon.restart();
        assert_eq!(desk.state(text(&resent, "id")).await, "pending_effect");
        assert_eq!(pop_without_lookup(desk).await["id"], resent["id"]);
        assert_eq!(order_without_lookup(desk, "new").await["state"], "reserved");
        wait::until(async || !get(desk, "problems").await.to_string().contains("work_held")).await;
    }
}

#[tokio::test]
async fn an_effect_without_a_lookup_runs_what_an_operator_has_reconciled() {
    let (_daemon, desk) = isolated(json!({"indeterminate": {"order": "park"}})).await;
    declare(&desk).await;
    desk.push("checked", json!(1)).await;
    let held = pop_without_lookup(&desk).await;
    assert_eq!(desk.operation(text(&held, "id")).await["held"], true);
    desk.taken(text(&held, "id"), "reconcile", &absence(None)).await;
    let again = pop_without_lookup(&desk).await;
    assert!(again["id"] == held["id"] && again["ownerToken"].is_string(), "{again}");
}
