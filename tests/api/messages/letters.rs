//! Dead letters: searched, removed, moved back.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::api::{Api, Message};
use testkit::cluster::metric;
use testkit::lane::Lane;

use super::{dead_letters, encoded, id, path, replay};

async fn retry(api: &Api, partition: &str, transaction: &str) -> (u16, Value) {
    let answer = api.post_text(&format!("{}/retry", path(partition, transaction)), String::new()).await;
    (answer.status.as_u16(), answer.json())
}

#[tokio::test]
async fn a_dead_letter_moves_to_the_tail_as_a_new_message() {
    let lane = Lane::new("move");
    let letter = dead_letters(&lane, &["m1"]).await.remove(0);
    let other = lane.group("other");
    let held = other.pop(1).await;
    other.settle(&held, &[("m1", "dlq")]).await;
    lane.push(&["m2"]).await;
    // `retry` takes the newest, which is that of the other group.
    let (status, moved) = retry(&lane.api, &letter.partition_id, "m1").await;
    assert_eq!(status, 200, "{moved}");
    let own = other.dead_letters().await;
    assert_eq!((own.len(), lane.dead_letters().await.len()), (0, 1), "the letters of other groups stay");
    let transaction = format!("dlq:{}", moved["dlqId"].as_str().unwrap());
    for (key, value) in [
        ("success", json!(true)),
        ("result", json!("moved")),
        ("queue", json!(lane.queue)),
        ("partition", json!("Default")),
        ("consumerGroup", json!("other")),
        ("originalTransactionId", json!("m1")),
        ("dlqRowRemoved", json!(true)),
    ] {
        assert_eq!(moved[key], value, "{key}");
    }
    let as_new = &moved["replayedAs"];
    assert_eq!(
        (&as_new["transaction_id"], &as_new["status"], &as_new["offset"]),
        (&json!(transaction), &json!("queued"), &json!(2))
    );
    assert_ne!(as_new["message_id"], letter.rest["messageId"]);
    assert_eq!(lane.ids().await, ["m2"], "only the group that failed gets it");
    let popped = other.pop(10).await;
    assert_eq!(popped.ids(), ["m2", transaction.as_str()]);
    assert_eq!((&popped.messages[1].data, popped.messages[1].delivery_attempt), (&json!({"id": "m1"}), 1));

    let (status, again) = replay(&lane.api, moved["dlqId"].as_str().unwrap(), "").await;
    assert_eq!((status, &again["result"], &again["success"]), (404, &json!("gone"), &json!(false)));
}

#[tokio::test]
async fn a_move_wakes_who_waits_and_starts_with_a_fresh_budget() {
    let lane = Lane::new("budget");
    lane.configure(json!({"retryLimit": 1})).await;
    lane.push(&["m1"]).await;
    for attempt in [1, 2] {
        let popped = lane.pop(1).await;
        assert_eq!(popped.messages[0].delivery_attempt, attempt);
        assert_eq!(lane.settle(&popped, &[("m1", "failed")]).await[0].dlq, attempt == 2);
    }
    let letter = lane.dead_letters().await.remove(0);
    assert_eq!(letter.retry_count, 1);
    let poll = lane.park().await;
    let (status, moved) = replay(&lane.api, id(&letter), "{}").await;
    assert_eq!(status, 200, "{moved}");
    let popped = poll.await.unwrap();
    let transaction = popped.messages[0].transaction_id.clone();
    assert_eq!(popped.messages[0].delivery_attempt, 1);
    assert!(!lane.settle(&popped, &[(&transaction, "failed")]).await[0].dlq, "it may fail as a new one may");
    let again = lane.pop(1).await;
    assert_eq!(again.messages[0].delivery_attempt, 2);
    assert!(lane.settle(&again, &[(&transaction, "failed")]).await[0].dlq);
}

#[tokio::test]
async fn a_dead_letter_moves_where_the_body_says() {
    let lane = Lane::new("elsewhere");
    let letters = dead_letters(&lane, &["m1", "m2", "m3"]).await;
    let target = format!("{}.new", lane.queue);
    let api = &lane.api;
    for (body, field) in [
        (r#"{"queue":" "}"#, "queue is blank"),
        (r#"{"partition":""}"#, "partition is blank"),
        (r#"{"queue":5}"#, "queue"),
        (r#"{"queue":"a","queue":"b"}"#, "queue is there twice"),
        ("[]", "object"),
        ("{", "bad replay body"),
    ] {
        let (status, refused) = replay(api, id(&letters[0]), body).await;
        assert_eq!(status, 400, "{body}");
        assert!(refused["error"].as_str().unwrap().contains(field), "{refused}");
    }
    let long = json!({"queue": "q".repeat(500)}).to_string();
    assert_eq!(replay(api, id(&letters[0]), &long).await.0, 413);
    assert_eq!(lane.dead_letters().await.len(), 3, "nothing of this moved anything");

    let body = json!({"queue": format!("  {target}\t"), "partition": " p/1 "}).to_string();
    let (_, moved) = replay(api, id(&letters[0]), &body).await;
    assert_eq!((&moved["queue"], &moved["partition"]), (&json!(target), &json!("p/1")));
    let (_, moved) =
        replay(api, id(&letters[1]), &json!({"queue": target, "partition": null}).to_string()).await;
    assert_eq!(
        (&moved["queue"], &moved["partition"]),
        (&json!(target), &json!("Default")),
        "its lane's name stays"
    );
    let there = Lane { queue: target.clone(), ..lane.partition("p/1") };
    assert_eq!(there.pop(10).await.messages[0].data, json!({"id": "m1"}));

    // A message that has the transaction id already: deduplication, not a second copy.
    let transaction = format!("dlq:{}", id(&letters[2]));
    lane.push(&[&transaction]).await;
    let (status, known) = replay(api, id(&letters[2]), "").await;
    assert_eq!(
        (status, &known["result"], &known["dlqRowRemoved"]),
        (200, &json!("duplicate"), &json!(false))
    );
    let as_new = &known["replayedAs"];
    assert_eq!(as_new["status"], "duplicate");
    assert_eq!(as_new["message_id"], "00000000-0000-0000-0000-000000000000");
    assert_eq!(lane.dead_letters().await.len(), 1, "it is kept");
}

#[tokio::test]
async fn live_messages_are_neither_removed_nor_moved() {
    let lane = Lane::with("live", &["m1"]).await;
    let partition = lane.pop(1).await.partition_id;
    for (partition, transaction) in
        [(partition.as_str(), "m1"), (&partition, "m2"), ("77777777", "m1"), ("x", "m1")]
    {
        let removed = lane.api.delete(&path(partition, transaction)).await;
        let (status, moved) = retry(&lane.api, partition, transaction).await;
        assert_eq!((removed.status.as_u16(), status), (404, 404));
        for answer in [removed.json(), moved] {
            assert_eq!((&answer["success"], &answer["error"]), (&json!(false), &json!("Message not found")));
            assert_eq!(
                (&answer["partitionId"], &answer["transactionId"]),
                (&json!(partition), &json!(transaction))
            );
            assert!(answer["message"].is_string());
        }
    }
    for id in ["x", "00000000-0000-0000-0000-000000000000"] {
        assert_eq!(replay(&lane.api, id, "").await.0, 404);
    }
    assert_eq!(lane.api.get(&path(&partition, "m1")).await.status, 200);
}

#[tokio::test]
async fn removing_takes_what_was_meant_and_nothing_else() {
    let lane = Lane::new("remove");
    let letters = dead_letters(&lane, &["m1", "m2", "m3", "m4", "m5"]).await;
    let other = lane.group("other");
    other.push(&["n1"]).await;
    let held = other.pop(1).await;
    other.settle(&held, &[("m1", "dlq")]).await;
    let removed = lane.api.delete(&path(&letters[0].partition_id, "m1")).await;
    assert_eq!((removed.status.as_u16(), &removed.json()["success"]), (200, &json!(true)));
    assert!(other.dead_letters().await.is_empty(), "of every group");
    assert_eq!(lane.api.delete(&path(&letters[0].partition_id, "m1")).await.status, 404);
    assert_eq!(lane.api.get(&path(&letters[0].partition_id, "m1")).await.status, 200, "the message stays");

    let purge = async |query: String| lane.api.delete(&format!("/api/v1/dlq?{query}")).await;
    let queue = format!("queue={}", lane.queue);
    for (query, error) in [
        (String::new(), "queue is required"),
        ("consumerGroup=readers".to_owned(), "queue is required"),
        (format!("{queue}&limit=1"), "limit"),
        (format!("{queue}&offset=1"), "offset"),
        (format!("{queue}&from=x"), "from"),
    ] {
        let refused = purge(query.clone()).await;
        assert_eq!(refused.status, 400, "{query}");
        assert!(refused.json()["error"].as_str().unwrap().contains(error), "{refused:?}");
    }
    let failed = encoded(letters[3].rest["failedAt"].as_str().unwrap());
    let by_id = purge(format!("{queue}&transactionId=m5")).await.json();
    assert_eq!(by_id, json!({"success": true, "deleted": 1, "queue": lane.queue, "consumerGroup": null}));
    assert_eq!(purge(format!("{queue}&consumerGroup=nobody")).await.json()["deleted"], 0);
    let before = purge(format!("{queue}&to={failed}")).await.json()["deleted"].as_u64().unwrap();
    assert_eq!(lane.dead_letters().await.len() as u64, 3 - before, "the count is true");
    assert_eq!(purge(format!("{queue}&consumerGroup={}", lane.group)).await.json()["deleted"], 3 - before);
    assert_eq!(purge("queue=nowhere".to_owned()).await.json()["deleted"], 0);
}

#[tokio::test]
async fn dead_letters_are_searched() {
    let lane = Lane::new("search");
    lane.push(&["m1", "m2"]).await;
    let elsewhere = lane.partition("elsewhere");
    elsewhere.push(&["m1"]).await;
    let reason = "it failed\u{0} \u{1F600} badly";
    for (lane, id) in [(&lane, "m1"), (&lane, "m2"), (&elsewhere, "m1")] {
        let popped = lane.pop(1).await;
        let error = if id == "m2" { reason } else { "timeout after 5 s" };
        lane.ack_raw(
            json!([{"transactionId": id, "partitionId": popped.partition_id, "leaseId": popped.lease_id,
            "status": "dlq", "error": error}]),
        )
        .await;
    }
    let search = async |rest: String| {
        let answer = lane.api.get(&format!("/api/v1/dlq?queue={}&{rest}", lane.queue)).await.json();
        let rows = answer["messages"].as_array().unwrap().clone();
        assert_eq!(answer["total"], rows.len());
        rows.iter()
            .map(|row| format!("{}/{}", row["partition"], row["transactionId"]).replace('"', ""))
            .collect::<Vec<_>>()
    };
    assert_eq!(search(String::new()).await, ["elsewhere/m1", "Default/m2", "Default/m1"]);
    assert_eq!(search("transactionId=m1".to_owned()).await, ["elsewhere/m1", "Default/m1"]);
    assert_eq!(search("transactionId=m1&partition=Default".to_owned()).await, ["Default/m1"]);
    assert_eq!(search("partition=elsewhere".to_owned()).await, ["elsewhere/m1"]);
    assert_eq!(search(format!("error={}", encoded("\u{0} \u{1F600}"))).await, ["Default/m2"]);
    assert_eq!(search("error=Timeout".to_owned()).await, Vec::<String>::new(), "as it is written");
    assert_eq!(
        search("from=2001-01-01T00:00:00Z&error=after+5".to_owned()).await,
        ["elsewhere/m1", "Default/m1"]
    );
    assert!(search("to=2001-01-01T00:00:00Z".to_owned()).await.is_empty());
    assert_eq!(lane.api.get("/api/v1/dlq?from=soon").await.status, 400);
}

#[tokio::test]
async fn the_dead_letters_of_a_deleted_group_can_be_moved_and_removed() {
    let daemon = Arc::new(Daemon::start(&[]));
    let lane = Lane::on(daemon.clone(), "retired");
    let letters = dead_letters(&lane, &["m1", "m2"]).await;
    lane.api.delete(&format!("/api/v1/consumer-groups/{}", lane.group)).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(lane.dead_letters().await.len(), 2);
    assert_eq!(replay(&lane.api, id(&letters[0]), "").await.0, 200);
    assert_eq!(lane.api.delete(&path(&letters[1].partition_id, "m2")).await.status, 200);
    daemon.kill();
    daemon.restart();
    assert!(lane.dead_letters().await.is_empty());
    assert_eq!(
        lane.ids().await,
        ["m1", "m2", &format!("dlq:{}", id(&letters[0]))],
        "a group of its name begins anew"
    );
}

#[tokio::test]
async fn dead_letters_that_are_read_from_disk_share_their_commits() {
    let daemon = Arc::new(Daemon::start(&[]));
    let api = Api::of(Arc::clone(&daemon));
    let item = |n: u32| json!({"queue": "cold", "partition": n.to_string(), "payload": n});
    api.push_items((0..64).map(item).collect()).await;
    daemon.kill();
    daemon.restart();
    let popped = api.pop("/queue/cold", &[("batch", "64"), ("partitions", "64")]).await;
    let acks = Vec::from_iter(popped.messages.iter().map(|message| {
        let Message { transaction_id: id, partition_id: partition, lease_id: lease, .. } = message;
        json!({"transactionId": id, "partitionId": partition, "leaseId": lease, "status": "dlq"})
    }));
    let commits = async || metric(&api, "queen_raft_group_entries_count").await;
    let before = commits().await;
    api.ack("/api/v1/ack/batch", &json!({"acknowledgments": acks})).await;
    let taken = commits().await - before;

    let letters = api.dead_letters("cold", None).await;
    assert_eq!(letters.len(), 64);
    for letter in letters {
        assert_eq!(letter.data.to_string(), letter.partition);
    }
    assert!(taken <= 4.0, "{taken} commits");
}
