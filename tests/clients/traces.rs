//! Traces of messages, recorded and found again.

use queen_mq::TraceRequest;
use serde_json::json;
use testkit::unique;

use super::Client;

#[tokio::test]
async fn a_trace_is_found_by_its_message_and_by_its_name() {
    let client = Client::new();
    let (queue, name) = (unique("traced"), unique("name with / and ü"));
    client.put(&queue, &["m1"]).await;
    let message = client.take(&queue, Some("g"), 1).await.remove(0);
    let mut request = TraceRequest {
        transaction_id: message.transaction_id.clone(),
        partition_id: message.partition_id.clone(),
        consumer_group: message.consumer_group.clone(),
        trace_names: Some(vec![name.clone()]),
        event_type: "step".to_owned(),
        data: json!({"step": "reserved"}),
    };
    let admin = client.admin();
    let answer = admin.record_trace(&request).await.unwrap();
    assert!(answer.success && answer.error.is_none(), "{answer:?}");
    assert!(answer.rest["traceId"].is_string());
    (request.trace_names, request.data) = (None, json!("sent"));
    assert!(admin.record_trace(&request).await.unwrap().success);

    let found = admin.traces_for_message(&message.partition_id, "m1").await.unwrap();
    assert_eq!(found["traces"][0]["data"], json!({"step": "reserved"}));
    assert_eq!(
        (&found["traces"][1]["data"], &found["traces"][1]["trace_names"]),
        (&json!("sent"), &json!([]))
    );
    assert_eq!(found["traces"][0]["consumer_group"], "g");

    let by_name = admin.traces_by_name(&name, &[("limit", "50".to_owned())]).await.unwrap();
    assert_eq!((&by_name["total"], &by_name["pagination"]["limit"]), (&json!(1), &json!(50)));
    let trace = &by_name["traces"][0];
    assert_eq!((&trace["transaction_id"], &trace["event_type"]), (&json!("m1"), &json!("step")));
    assert_eq!((&trace["partition_id"], &trace["queue_name"]), (&json!(message.partition_id), &json!(queue)));

    let names = admin.trace_names(&[("limit", "200".to_owned())]).await.unwrap();
    let row = names["trace_names"].as_array().unwrap().iter().find(|row| row["trace_name"] == json!(name));
    assert_eq!((&row.unwrap()["trace_count"], &row.unwrap()["message_count"]), (&json!(1), &json!(1)));
    for key in ["total", "pagination"] {
        assert!(!names[key].is_null(), "{names}");
    }
}

#[tokio::test]
async fn a_refused_trace_is_an_error_that_says_why() {
    let client = Client::new();
    let request = TraceRequest {
        transaction_id: "m1".to_owned(),
        partition_id: "not a partition".to_owned(),
        consumer_group: String::new(),
        trace_names: None,
        event_type: String::new(),
        data: json!(null),
    };
    let error = client.admin().record_trace(&request).await.unwrap_err().to_string();
    assert!(error.contains("partitionId"), "{error}");
}
