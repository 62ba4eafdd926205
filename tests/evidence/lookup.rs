//! Lookup by key and transaction id, links between messages, dead letters and operations, and the audit list.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::desk::{Desk, contract, text};
use testkit::{Daemon, SHARED, wait};

use crate::repeats::get;

/// The ids on all pages of a list, sorted.
pub(crate) async fn ids(desk: &Desk, query: &str) -> Vec<String> {
    let (mut ids, mut after) = (Vec::new(), String::new());
    loop {
        let page = get(desk, &format!("operations?{query}&after={after}")).await;
        let rows = page["operations"].as_array().unwrap_or_else(|| panic!("{query}: {page}"));
        ids.extend(rows.iter().map(|row| text(row, "id").to_owned()));
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => return sorted(ids),
        }
    }
}

fn sorted(ids: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    let mut ids: Vec<String> = ids.into_iter().map(|id| id.to_string()).collect();
    ids.sort();
    ids
}

pub(crate) async fn complete(desk: &Desk, transaction: &str, payload: Value) -> String {
    desk.push(transaction, payload).await;
    let job = desk.reserve().await;
    assert!(desk.ack_proven(&job, "charge").await.success);
    job.id().to_owned()
}

pub(crate) async fn fail(desk: &Desk, transaction: &str, payload: Value) -> String {
    desk.push(transaction, payload).await;
    let job = desk.reserve().await;
    assert!(desk.ack(&job, "dlq").await.success);
    job.id().to_owned()
}

pub(crate) async fn own_daemon(changes: Value) -> Desk {
    Desk::on(Arc::new(Daemon::start(SHARED)), "lookup", changes).await
}

#[tokio::test]
async fn a_key_finds_the_number_the_string_and_their_conflicts() {
    let desk = own_daemon(json!({"operationKey": "/order", "attempt": "optional"})).await;
    let number = complete(&desk, "t1", json!({"order": 4711})).await;
    let string = complete(&desk, "t2", json!({"order": "4711"})).await;
    let escaped = complete(&desk, "t3", json!({"order": "a \"é\"\n"})).await;
    let conflict = fail(&desk, "t4", json!({"order": 4711, "total": 2})).await;
    let (queue, group) = (&desk.lane.queue, &desk.lane.group);
    for narrowed in ["limit=1".to_owned(), format!("queue={queue}"), format!("group={group}")] {
        assert_eq!(ids(&desk, &format!("key=4711&{narrowed}")).await, sorted([&number, &string, &conflict]));
    }
    assert_eq!(ids(&desk, "key=4711.0&state=acknowledged").await, [&*number]);
    assert_eq!(ids(&desk, "key=a+%22%C3%A9%22%0A").await, [escaped]);
    assert_eq!(ids(&desk, "transactionId=t2").await, [string]);
    assert_eq!(ids(&desk, "transactionId=t4").await, [&*conflict]);
    for query in [
        "key=4712",
        "key=04711",
        "key=t1",
        "key=4711&queue=other",
        "key=4711&group=other",
        "key=4711&settled=false",
    ] {
        assert_eq!(ids(&desk, query).await, [""; 0], "{query}");
    }
    assert!(text(&get(&desk, "operations?transactionId=t5").await, "warning").contains("by key"));
    assert_eq!(desk.operation(&conflict).await["conflictsWith"], number);
    assert_eq!(desk.operation(&number).await.get("key"), None, "payload data is shown only on request");
    assert_eq!(get(&desk, &format!("operations/{number}?keys=true")).await["key"], "4711");
}

#[tokio::test]
async fn operations_keep_their_names_and_contract_after_the_queue_is_deleted() {
    let desk = own_daemon(json!({"attempt": "optional"})).await;
    let (api, queue) = (&desk.lane.api, &desk.lane.queue);
    let path = format!("contracts/{queue}/{}", desk.lane.group);
    let first = complete(&desk, "order-1", json!(1)).await;
    let cited = desk.contract().await;
    desk.put_contract(&contract(json!({"operationScope": "changed"}))).await;
    assert_eq!(get(&desk, &format!("{path}?version=1")).await["contract"], cited["contract"]);
    assert_eq!(api.get(&format!("/api/v1/{path}?version=3")).await.status, 404);
    // A new contract starts at version 1 again.
    api.delete(&format!("/api/v1/{path}")).await;
    desk.put_contract(&json!({"requiredEffect": "something else"})).await;
    for is_deleted in [false, true] {
        if is_deleted {
            assert_eq!(api.delete(&format!("/api/v1/resources/queues/{queue}")).await.status, 200);
            api.daemon.kill();
            api.daemon.restart();
        }
        for query in ["key=order-1", "transactionId=order-1", "settled=true"] {
            assert_eq!(ids(&desk, &format!("{query}&queue={queue}")).await, [&*first], "{query}");
        }
        let statement = get(&desk, &format!("operations/{first}/statement")).await;
        assert_eq!(statement["contract"]["contract"], cited["contract"]);
        assert!(text(&statement, "statement").contains("the order is charged once"), "{statement}");
    }
}

#[tokio::test]
async fn messages_dead_letters_and_operations_link_to_each_other() {
    for key in ["transactionId", "/order", "/missing"] {
        let desk = Desk::new("links", json!({"operationKey": key})).await;
        let queue = &desk.lane.queue;
        let id = fail(&desk, "t1", json!({"order": 1})).await;
        let letter = get(&desk, &format!("dlq?queue={queue}")).await["messages"][0].clone();
        let operation = desk.operation(&id).await;
        assert_eq!(letter["operationId"], id, "{key}");
        assert_eq!(operation["deadLetters"][0]["id"], letter["id"]);
        desk.lane.api.post(&format!("/api/v1/dlq/{}/replay", text(&letter, "id")), &json!({})).await;
        let operation = desk.operation(&id).await;
        assert_eq!(operation["deadLetters"], json!([]));
        assert_eq!(operation["messages"][0]["transactionId"], "t1");
        for message in [&operation["messages"][0], &operation["messages"][1]] {
            let transaction = text(message, "transactionId");
            let shown = get(&desk, &format!("messages/{}/{transaction}", text(message, "partitionId"))).await;
            assert_eq!(
                shown["operations"],
                json!([{"group": desk.lane.group, "operationId": id, "state": "terminal_failure"}])
            );
            assert_eq!(ids(&desk, &format!("transactionId={transaction}&queue={queue}")).await, [&*id]);
        }
        assert!(desk.ack(&desk.reserve().await, "failed").await.success);
        assert_eq!(
            get(&desk, &format!("dlq?queue={queue}")).await["messages"][0]["operationId"],
            id,
            "{key}"
        );
    }
}

#[tokio::test]
async fn archived_operations_are_found_and_listed_once_across_a_crash() {
    let desk =
        own_daemon(json!({"attempt": "optional", "retentionHorizonSeconds": 1, "operationKey": "/order"}))
            .await;
    // A waiting message keeps the archive beyond its horizon.
    desk.partition("waiting").push("waiting", json!({})).await;
    let mut all = Vec::new();
    for order in 0..7 {
        all.push(complete(&desk, &format!("t{order}"), json!({"order": order})).await);
    }
    tokio::time::sleep(std::time::Duration::from_millis(2)).await; // times are shown in milliseconds
    all.push(fail(&desk, "conflict", json!({"order": 3, "total": 2})).await);
    let before = desk.operation(&all[7]).await;
    let first = get(&desk, "operations?settled=true&limit=3").await;
    wait::until(async || ids(&desk, "archived=false").await.is_empty()).await;
    desk.lane.api.daemon.kill();
    desk.lane.api.daemon.restart();
    let rest = get(&desk, &format!("operations?settled=true&after={}", text(&first, "next"))).await;
    let rows = [&first, &rest].into_iter().flat_map(|page| page["operations"].as_array().unwrap());
    assert_eq!(rows.map(|row| text(row, "id")).collect::<Vec<_>>(), all);
    assert_eq!(desk.operation(&all[7]).await, before);
    assert_eq!(ids(&desk, "key=3").await, sorted([&all[3], &all[7]]));
    assert_eq!(ids(&desk, "transactionId=t5").await, [&*all[5]]);
    assert_eq!(ids(&desk, "state=terminal_failure").await, [""; 0], "the archive is opt-in");
    assert_eq!(ids(&desk, "state=terminal_failure&settled=true").await, [&*all[7]]);
    let time = text(&before, "settledAt");
    assert_eq!(ids(&desk, &format!("from={time}")).await, [&*all[7]]);
    assert_eq!(ids(&desk, &format!("to={time}")).await, sorted(&all[..7]));
    // A later step supersedes the archive entry.
    desk.taken(&all[7], "compensate", &json!({"resultId": "refund", "by": "on-call"})).await;
    assert_eq!(ids(&desk, "settled=true&limit=2").await, sorted(&all));
    assert_eq!(ids(&desk, "settled=true&verdict=failed").await, [""; 0]);
    // Replaying the conflicting message must not hide the operation that has its key.
    let replay = format!("/api/v1/dlq/{}/replay", text(&before["deadLetters"][0], "id"));
    assert_eq!(desk.lane.api.post(&replay, &json!({})).await.status, 200);
    assert_eq!(ids(&desk, "key=3").await, sorted([&all[3], &all[7]]));
}

#[tokio::test]
async fn a_filter_that_cannot_be_applied_is_rejected() {
    let api = testkit::api::Api::shared();
    let tolerated = api.get("/api/v1/operations?_=1").await.json();
    assert!(tolerated["warnings"][0].as_str().unwrap().starts_with("_ is not"), "{tolerated}");
    for (query, name) in [
        ("settled=true&orderId=1", "orderId"),
        ("transaction_id=1", "transaction_id"),
        ("key=", "key"),
        ("key=1&key=2", "key"),
        ("key=1&transactionId=1", "transactionId"),
        ("key=1&archived=false", "archived"),
        ("verdict=fine", "verdict"),
        ("settled=maybe", "settled"),
        ("settled=false&from=2020-01-01T00:00:00Z", "settled"),
        ("settled=true&state=reserved", "settled"),
        ("from=yesterday", "from"),
        ("settled=true&after=x", "after"),
    ] {
        let response = api.get(&format!("/api/v1/operations?{query}")).await;
        assert!(
            response.status == 400 && text(&response.json(), "error").contains(name),
            "{query}: {response:?}"
        );
    }
}
