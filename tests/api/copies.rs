//! `POST /api/v1/copy` commits messages, cursors and progress together.

use serde_json::{Value, json};
use testkit::lane::Lane;

fn id(number: u64) -> String {
    format!("0193aaaa-0000-7000-8000-{number:012}")
}

fn item(lane: &Lane, number: u64, finished_by: &[&str]) -> Value {
    let transaction_id = format!("t{number}");
    json!({"partition": lane.partition, "transactionId": transaction_id, "messageId": id(number), "payload": number, "finishedBy": finished_by})
}

/// The results of a request, or the code of its error.
async fn copy(lane: &Lane, (copy, previous, progress): (u64, Option<&str>, &str), items: &[Value]) -> Value {
    let body = json!({"queue": lane.queue, "copyId": id(copy), "previous": previous, "progress": progress, "items": items});
    let response = lane.api.post("/api/v1/copy", &body).await;
    response.json()[if response.status == 200 { "results" } else { "code" }].take()
}

async fn copies(lane: &Lane) -> Vec<Value> {
    let response = lane.api.post("/api/v1/copy", &json!({"queue": lane.queue})).await.json();
    response["target"]["copies"].as_array().unwrap().clone()
}

#[tokio::test]
async fn only_the_request_that_continues_the_progress_is_stored() {
    let lane = Lane::new("progress");
    let items = [1, 2].map(|number| item(&lane, number, &[]));
    assert_eq!(copy(&lane, (1, None, "a"), &items[..1]).await, json!(["stored"]));
    assert_eq!(copy(&lane, (1, None, "a"), &items[1..]).await, Value::Null);
    assert_eq!(copy(&lane, (1, None, "b"), &items[1..]).await, "copy_conflict");
    assert_eq!(copy(&lane, (1, Some("a"), "b"), &items).await, json!(["duplicate", "stored"]));
    assert_eq!(lane.ids().await, ["t1", "t2"]);
    assert_eq!(copies(&lane).await, [json!({"copyId": id(1), "progress": "b"})]);

    for number in 2..=65 {
        assert_eq!(copy(&lane, (number, None, "a"), &[]).await, json!([]));
    }
    let kept = copies(&lane).await;
    assert!(kept.len() == 64 && kept.iter().all(|it| it["copyId"] != id(1)), "{kept:?}");
    lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    assert_eq!(copy(&lane, (2, Some("a"), "b"), &items).await, "copy_conflict");
}

#[tokio::test]
async fn a_cursor_passes_a_finished_message_but_never_another_one() {
    let lane = Lane::new("finished");
    let group = [&*lane.group];
    let [first, open, later] = [item(&lane, 1, &group), item(&lane, 2, &[]), item(&lane, 3, &group)];
    assert_eq!(
        copy(&lane, (1, None, "a"), std::slice::from_ref(&first)).await,
        "copy_conflict",
        "the group is missing"
    );
    let register = format!("/api/v1/consumer-groups/{}/queues/{}/register", lane.group, lane.queue);
    assert_eq!(lane.api.post(&register, &json!({"start": "all"})).await.status, 200);
    let all = [first, open, later];
    assert_eq!(copy(&lane, (1, None, "a"), &all).await, "copy_conflict");
    assert_eq!(copy(&lane, (1, None, "a"), &all[..2]).await, json!(["stored", "stored"]));
    assert_eq!(copy(&lane, (1, Some("a"), "b"), &all[2..]).await, "copy_conflict");
    assert_eq!(lane.pop(9).await.ids(), ["t2"]);
}
