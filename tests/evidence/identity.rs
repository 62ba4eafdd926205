//! An operation keeps its identity when queues, groups and contracts change around it.

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, contract, text};
use testkit::unique;

use crate::lookup::{complete, fail, ids, own_daemon};
use crate::matrix::rewind;
use crate::repeats::{get, wait_for_log};

/// The same daemon and partition, with other names.
pub(crate) fn named(desk: &Desk, queue: &str, group: &str) -> Desk {
    let mut other = Desk { lane: desk.lane.group(group) };
    other.lane.queue = queue.to_owned();
    other
}

async fn put(desk: &Desk, changes: Value) -> Value {
    let response = desk.put_contract(&contract(changes)).await;
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

pub(crate) async fn deliver(desk: &Desk, transaction: &str, payload: Value) -> Job {
    desk.push(transaction, payload).await;
    desk.reserve().await
}

pub(crate) async fn delete_queue(desk: &Desk) {
    let response = desk.lane.api.delete(&format!("/api/v1/resources/queues/{}", desk.lane.queue)).await;
    assert_eq!(response.status, 200, "{response:?}");
}

/// Replays the only dead letter of one queue into another.
async fn replay(from: &Desk, to: &Desk) {
    let letters = get(from, &format!("dlq?queue={}", from.lane.queue)).await;
    let path = format!("/api/v1/dlq/{}/replay", text(&letters["messages"][0], "id"));
    let response = from.lane.api.post(&path, &json!({"queue": to.lane.queue})).await;
    assert_eq!(response.status, 200, "{response:?}");
}

#[tokio::test]
async fn further_fields_are_versioned_and_can_be_sent_back() {
    let fields = json!({
        "localCommit": "required", "postponement": {"maxSeconds": 7200}, "retryWithinProviderWindow": true,
        "providerDedupSeconds": 60, "schemaVersion": "/v", "supportedSchemaVersions": [2, "1"],
    });
    let desk = own_daemon(fields.clone()).await;
    desk.lane.api.daemon.kill();
    desk.lane.api.daemon.restart();
    let first = desk.contract().await["contract"].clone();
    fields.as_object().unwrap().iter().for_each(|(name, value)| assert_eq!(&first[name], value));
    assert_eq!(desk.put_contract(&first).await.json()["version"], 1);
    let mut second = first.clone();
    second["localCommit"] = json!("none");
    let changed = desk.put_contract(&second).await.json();
    assert_eq!((&changed["version"], changed["contract"].get("localCommit")), (&json!(2), None));
    let path = format!("contracts/{}/{}?version=1", desk.lane.queue, desk.lane.group);
    assert_eq!(get(&desk, &path).await["contract"], first);
}

#[tokio::test]
async fn an_order_is_not_charged_again_in_a_recreated_queue() {
    let desk = own_daemon(json!({"attempt": "optional"})).await;
    let (id, cited) = (complete(&desk, "order-1", json!(5)).await, desk.contract().await);
    for restarts in [false, true] {
        delete_queue(&desk).await;
        if restarts {
            desk.lane.api.daemon.kill();
            desk.lane.api.daemon.restart();
        }
        desk.push("order-1", json!(5)).await;
        put(&desk, json!({"requiredEffect": "reworded", "start": "new"})).await;
        let job = desk.reserve().await;
        assert_eq!((job.id(), job.state(), job.is_owned()), (&*id, "acknowledged", false));
        assert!(desk.ack(&job, "completed").await.success);
        for query in ["key=order-1", "settled=true"] {
            assert_eq!(ids(&desk, &format!("{query}&queue={}", desk.lane.queue)).await, [&*id]);
        }
        let statement = get(&desk, &format!("operations/{id}/statement")).await;
        assert_eq!(statement["contract"]["contract"], cited["contract"]);
    }
}

#[tokio::test]
async fn provider_keys_follow_names_on_every_daemon() {
    let mut keys = Vec::new();
    for queues in [["charges", "refunds"], ["refunds", "charges"]] {
        let daemon = own_daemon(json!({})).await;
        for queue in queues {
            let desk = named(&daemon, queue, "billing");
            put(&desk, json!({})).await;
            keys.push(deliver(&desk, "order-1", json!(1)).await.provider_key().to_owned());
        }
    }
    assert_eq!((&keys[0], &keys[1]), (&keys[3], &keys[2]));
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn a_new_group_skips_history_or_is_warned_about_it() {
    let desk = own_daemon(json!({})).await;
    desk.push("order-1", json!(1)).await;
    assert_eq!(put(&desk, json!({"requiredEffect": "changed"})).await.get("warnings"), None);
    let [all, new] = ["all", "new"].map(|group| named(&desk, &desk.lane.queue, group));
    let warning = put(&all, json!({})).await["warnings"][0].clone();
    assert!(warning.as_str().unwrap().contains("at least 1 retained"), "{warning}");
    wait_for_log(&desk.lane.api.daemon, "begins with the history").await;
    assert_eq!(put(&new, json!({"start": "new"})).await.get("warnings"), None);
    assert_eq!(deliver(&new, "order-2", json!(2)).await.message.transaction_id, "order-2");
    assert_eq!(put(&all, json!({"start": "new"})).await["version"], 1, "start only applies to a new group");
    assert_eq!(all.reserve().await.message.transaction_id, "order-1");
}

#[tokio::test]
async fn fingerprints_are_compared_under_the_version_of_the_operation() {
    let terms = |fields: Value| json!({"attempt": "optional", "operationKey": "/id", "fingerprint": {"fields": fields}});
    let desk = Desk::new("fingerprints", terms(json!(["/amount"]))).await;
    let paid = complete(&desk, "t1", json!({"id": 1, "amount": 5, "note": "a"})).await;
    let failed = fail(&desk, "t2", json!({"id": 2, "amount": 5, "note": "a"})).await;
    put(&desk, terms(json!(["/note"]))).await;
    replay(&desk, &desk).await;
    let job = desk.reserve().await;
    assert_eq!((job.id(), job.state()), (&*failed, "terminal_failure"));
    assert!(desk.ack(&job, "failed").await.success);

    let other_amount = deliver(&desk, "t3", json!({"id": 1, "amount": 500, "note": "a"})).await;
    assert_eq!(other_amount.state(), "conflicting");
    assert!(desk.ack(&other_amount, "failed").await.success);
    let other_note = deliver(&desk, "t4", json!({"id": 1, "amount": 5, "note": "b"})).await;
    assert_eq!((other_note.id(), other_note.state()), (&*paid, "acknowledged"));
    rewind(&desk).await;
    let job = desk.reserve().await;
    assert_eq!((job.id(), job.state()), (&*paid, "acknowledged"));
}

#[tokio::test]
async fn a_misspelt_fingerprint_field_does_not_hide_another_amount() {
    for (fields, forbid) in [
        (json!(["/ammount"]), json!([])),
        (json!(["/ammount", "/id"]), json!([])),
        (json!(["/ammount"]), json!(["card"])),
    ] {
        let terms = json!({"attempt": "optional", "operationKey": "/id", "fingerprint": {"fields": fields}, "privacy": {"forbid": forbid}});
        let desk = Desk::new("misspelt", terms).await;
        let paid = complete(&desk, "t1", json!({"id": 1, "amount": 5})).await;
        let job = deliver(&desk, "t2", json!({"id": 1, "amount": 500})).await;
        assert_eq!(job.state(), "conflicting", "{fields}");
        assert!(!desk.ack(&job, "completed").await.success);
        let gaps = desk.contract().await["gaps"].clone();
        let gap = gaps.as_array().unwrap().iter().find(|gap| gap["name"] == "fingerprint_field_missing");
        assert!(text(gap.unwrap(), "detail").contains(r#"["/ammount"]"#), "{gaps}");
        rewind(&desk).await;
        assert_eq!(desk.reserve().await.id(), paid);
    }
}

#[tokio::test]
async fn a_dead_letter_keeps_its_operation_through_other_queues() {
    for hops in [1, 3] {
        let desk = Desk::new("home", json!({})).await;
        let id = fail(&desk, "order-1", json!(1)).await;
        let mut from = desk.clone();
        for hop in 0..hops {
            // The last hop stays in the queue of the one before.
            let to = if hop == 2 { from.clone() } else { named(&desk, &unique("away"), &desk.lane.group) };
            replay(&from, &to).await;
            let popped = to.lane.pop_with(&[("subscriptionMode", "all")]).await;
            assert!(to.lane.settle(&popped, &[(popped.ids()[0], "dlq")]).await[0].success);
            from = to;
        }
        assert!(desk.is_drained().await);
        replay(&from, &desk).await;
        let job = desk.reserve().await;
        assert_eq!((job.id(), job.state(), job.is_owned()), (&*id, "terminal_failure", false), "{hops} hops");
    }
}

#[tokio::test]
async fn an_unsupported_schema_version_is_terminated_with_a_reason() {
    let terms = |versions: Value| json!({"attempt": "optional", "schemaVersion": "/v", "supportedSchemaVersions": versions});
    let desk = Desk::new("schemas", terms(json!([1, "2"]))).await;
    for (id, payload) in
        [("a", json!({"v": 1})), ("b", json!({"v": 3})), ("c", json!({})), ("d", json!({"v": 2}))]
    {
        desk.push(id, payload).await;
    }
    let jobs = desk.reserve_all(4).await;
    assert_eq!(jobs.iter().map(Job::is_owned).collect::<Vec<_>>(), [true, false, false, true]);
    assert!(desk.ack_proven(&jobs[0], "charge").await.success);
    assert!(!desk.ack(&jobs[1], "completed").await.success);
    assert!(desk.ack(&jobs[1], "failed").await.dlq);
    let operation = desk.operation(jobs[1].id()).await;
    assert_eq!((text(&operation, "verdict"), text(&operation, "schemaVersion")), ("failed", "3"));
    for record in [&jobs[1].operation, &operation] {
        assert!(text(record, "reason").starts_with("unsupported_schema_version"), "{record}");
    }

    // Finished work keeps its evidence when its version is dropped, and reopened work runs.
    put(&desk, terms(json!([3]))).await;
    desk.taken(jobs[1].id(), "reopen", &json!({"by": "on-call", "reason": "deployed"})).await;
    rewind(&desk).await;
    let again = desk.reserve_all(2).await;
    assert_eq!((again[0].state(), again[1].is_owned()), ("acknowledged", true));
}
