//! Key-value operations, timers and positions commit with a transaction or not at all.

use testkit::api::Message;
use testkit::desk::Desk;

use super::*;

fn ack(message: &Message) -> Value {
    let Message { transaction_id, partition_id, lease_id, consumer_group, .. } = message;
    json!({"type": "ack", "transactionId": transaction_id, "partitionId": partition_id, "leaseId": lease_id, "consumerGroup": consumer_group})
}

fn marker(lane: &Lane) -> Value {
    json!({"op": "putIfAbsent", "ns": "riders", "key": lane.queue, "value": "done", "forever": true, "required": true})
}

async fn is_marked(lane: &Lane) -> bool {
    lane.api.get(&format!("/api/v1/kv/riders/{}", lane.queue)).await.json()["found"] == true
}

fn position(lane: &Lane, offset: impl Into<Value>) -> Value {
    json!({"queue": lane.queue, "consumerGroup": lane.group, "offset": offset.into(), "metadata": "note"})
}

async fn commit(lane: &Lane, body: Value) -> Value {
    lane.api.post("/api/v1/transaction", &body).await.json()
}

/// The reason for a rollback, or `committed`.
async fn verdict(lane: &Lane, body: Value) -> String {
    let response = commit(lane, body).await;
    assert_eq!(response["success"], response["reason"].is_null(), "{response}");
    response["reason"].as_str().unwrap_or("committed").to_owned()
}

#[tokio::test]
async fn any_part_rolls_back_all_others() {
    let lane = own_daemon(&[]);
    let (out, reader) = (lane.partition("out"), lane.group("reader"));
    lane.push(&["a", "b"]).await;
    let ack = ack(&lane.pop(1).await.messages[0]);
    let push =
        json!({"type": "push", "queue": lane.queue, "partition": "out", "transactionId": "a", "payload": 1});
    let whole = json!({
        "operations": [ack, push], "kv": [marker(&lane)], "timers": [timer(&lane, "t", HOUR)], "positions": [position(&reader, 1)],
    });
    let check = json!({"op": "check", "ns": "riders", "key": "none", "expect": 7, "required": true});
    let large = "x".repeat(40_000);
    for (changes, reason) in [
        (
            json!({"operations": [with(ack.clone(), json!({"leaseId": "stale"})), push], "kv": [check]}),
            "rejected_ack",
        ),
        (json!({"operations": [ack, with(push.clone(), json!({"partition": "Default"}))]}), "duplicate"),
        (json!({"positions": [position(&reader, 3)], "kv": [check]}), "bad_request"),
        (json!({"positions": [with(position(&reader, 0), json!({"queue": "none"}))]}), "queue_not_found"),
        (json!({"kv": [marker(&lane), check]}), "kv_precondition"),
        (
            json!({"kv": [{"op": "getPrefix", "ns": "riders", "prefix": "a"}]}),
            "kv_get_prefix_not_allowed_in_transaction",
        ),
        (
            json!({"timers": [with(timer(&lane, "t", 0), json!({"messageId": "m"}))]}),
            "timers_server_owned_field",
        ),
        (
            json!({"kv": [with(marker(&lane), json!({"value": large}))], "timers": [carrying(timer(&lane, "t", HOUR), &large)]}),
            "too_large",
        ),
    ] {
        assert_eq!(verdict(&lane, with(whole.clone(), changes)).await, reason);
        assert!(
            !is_marked(&lane).await
                && out.ids().await.is_empty()
                && read(&lane, "/t").await["found"] == false
        );
        assert_eq!(lane.api.get("/api/v1/consumer-groups/reader").await.json(), json!({}));
    }
    let results = commit(&lane, whole).await["results"].take();
    assert_eq!(column(&results, "type"), json!(["ack", "push", "kv", "timer", "position"]));
    assert_eq!(
        json!([column(&results, "index"), column(&results, "opIndex")]),
        json!([[0, 1, 2, 3, 4], [null, null, 0, 0, 0]])
    );

    lane.api.daemon.kill();
    lane.api.daemon.restart();
    let lost = commit(
        &lane,
        json!({"operations": [with(push, json!({"transactionId": "b"}))], "kv": [marker(&lane)]}),
    )
    .await;
    assert_eq!(json!([lost["failedIndex"], lost["kvReason"], lost["value"]]), json!([1, "exists", "done"]));
    assert_eq!([lane.ids().await, reader.ids().await, out.ids().await], [["b"], ["b"], ["a"]]);
    assert_eq!(read(&lane, "/t").await["messageId"], results[3]["messageId"]);
}

#[tokio::test]
async fn a_position_ends_the_lease_and_null_returns_to_the_subscription_start() {
    let lane = Lane::with("positions", &["a", "b"]).await;
    let register = with(position(&lane, 1), json!({"subscriptionMode": "new"}));
    assert_eq!(verdict(&lane, json!({"positions": [register]})).await, "committed");
    lane.push(&["c"]).await;
    let popped = lane
        .api
        .pop(&format!("/queue/{}", lane.queue), &[("consumerGroup", &lane.group), ("batch", "9")])
        .await;
    assert_eq!(popped.ids(), ["b", "c"]);
    for (offset, ids) in [(Some(0), &["a", "b", "c"][..]), (None, &["c"]), (Some(3), &[])] {
        assert_eq!(verdict(&lane, json!({"positions": [position(&lane, offset)]})).await, "committed");
        assert_eq!(lane.ids().await, ids);
    }
}

#[tokio::test]
async fn a_resend_under_a_contract_rolls_back() {
    let desk = Desk::new("riders", json!({"attempt": "optional"})).await;
    desk.lane.push(&["a"]).await;
    let job = desk.reserve_for(600).await;
    let evidence = job.shown_with(json!({"resultId": "r", "source": "provider"}));
    let count = json!({"op": "incr", "ns": "riders", "key": desk.lane.queue, "delta": 1, "forever": true});
    let body = json!({"operations": [with(ack(&job.message), json!({"evidence": evidence}))], "kv": [count]});
    assert_eq!(verdict(&desk.lane, body.clone()).await, "committed");
    assert_eq!(verdict(&desk.lane, body).await, "rejected_ack");
}

#[tokio::test]
async fn evidence_commits_with_state_and_a_position_passes_nothing_unproven() {
    let desk = Desk::new("riders", json!({"attempt": "optional"})).await;
    let lane = &desk.lane;
    lane.push(&["a", "b"]).await;
    assert_eq!(verdict(lane, json!({"positions": [position(lane, 1)]})).await, "skips_messages");
    let job = desk.reserve_for(600).await;
    let step = job.shown_with(
        json!({"operationId": job.id(), "step": "confirm", "resultId": "r", "source": "provider"}),
    );
    let body = |offset: u64| json!({"steps": [step], "operations": [ack(&job.message)], "kv": [marker(lane)], "positions": [position(lane, offset)]});
    assert_eq!(verdict(lane, body(2)).await, "skips_messages");
    assert!(desk.state(job.id()).await == "reserved" && !is_marked(lane).await);
    assert_eq!(verdict(lane, body(1)).await, "committed");
    assert!(desk.state(job.id()).await == "acknowledged" && is_marked(lane).await);
    assert_eq!(desk.reserve().await.message.transaction_id, "b");
}
