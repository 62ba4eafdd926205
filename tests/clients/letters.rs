//! Messages looked at, dead letters read, removed and moved back.

use queen_mq::{AckStatus, DlqParams};
use serde_json::json;
use testkit::unique;

use super::Client;

#[tokio::test]
async fn messages_are_listed_and_inspected() {
    let client = Client::new();
    let queue = unique("inspected");
    client.put(&queue, &["m1", "m/2"]).await;
    let admin = client.admin();
    let listed = admin.list_messages(&[("queue", queue.clone()), ("limit", "50".to_owned())]).await.unwrap();
    assert_eq!((&listed["total"], &listed["mode"]["type"]), (&json!(2), &json!("none")));
    assert_eq!(listed["messages"][0]["transactionId"], "m/2");

    let popped = client.take(&queue, None, 2).await;
    let address = (&popped[1].partition_id, &popped[1].transaction_id);
    let detail = admin.message(address.0, address.1).await.unwrap();
    assert_eq!((&detail["status"], &detail["data"]), (&json!("processing"), &json!({"id": "m/2"})));
    assert_eq!(detail["consumerGroups"][0]["name"], "__QUEUE_MODE__");
    assert_eq!(admin.message(address.0, "m3").await.unwrap_err().status(), Some(404));
    assert!(admin.retry_message(address.0, address.1).await.is_err(), "it is live");
    assert_eq!(admin.delete_message(address.0, address.1).await.unwrap_err().status(), Some(404));
}

#[tokio::test]
async fn dead_letters_are_filtered_removed_and_moved_back() {
    let client = Client::new();
    let queue = unique("given-up");
    client.put(&queue, &["m1", "m2"]).await;
    for _ in 0..2 {
        let popped = client.take(&queue, Some("g"), 1).await;
        let verdict = client.ack_with(&popped[0], AckStatus::Dlq, Some("by hand".into())).await.unwrap();
        assert!(verdict.success && verdict.dlq);
    }
    let admin = client.admin();
    let of = async |group: &str| {
        let params = DlqParams {
            queue: Some(queue.clone()),
            consumer_group: Some(group.to_owned()),
            limit: Some(1),
            offset: None,
        };
        let page = admin.dlq(params).await.unwrap();
        (page.messages.len(), page.total)
    };
    assert_eq!((of("g").await, of("nobody").await), ((1, 2), (0, 0)), "`total` counts all that match");
    let rows = client.queue(&queue).dlq(Some(50), None).await.unwrap().messages;
    let partition = rows[0].partition_id.clone().unwrap();
    assert_eq!(rows[0].transaction_id.as_deref(), Some("m2"));

    let removed = admin.delete_message(&partition, "m2").await.unwrap();
    assert_eq!((&removed["success"], &removed["transactionId"]), (&json!(true), &json!("m2")));
    assert_eq!(admin.delete_message(&partition, "m2").await.unwrap_err().status(), Some(404));
    let moved = admin.retry_message(&partition, "m1").await.unwrap();
    assert_eq!(moved["result"], "moved");
    assert_eq!(of("g").await, (0, 0));
    let again = client.take(&queue, Some("g"), 10).await;
    assert_eq!((again.len(), &again[0].data), (1, &json!({"id": "m1"})));
    assert_eq!(moved["replayedAs"]["transaction_id"], again[0].transaction_id);
}
