//! Lists of messages and single messages.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};
use tokio::task::JoinSet;

use super::{dead_letters, encoded, path};

async fn page(api: &Api, query: &str) -> Vec<Value> {
    let answer = api.get(&format!("/api/v1/messages?{query}")).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    let page = answer.json();
    let rows = page["messages"].as_array().unwrap().clone();
    assert_eq!(page["total"], rows.len(), "{page}");
    rows
}

fn ids(rows: &[Value]) -> Vec<&str> {
    rows.iter().map(|row| row["transactionId"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_page_shows_the_newest_messages_of_all_partitions() {
    let lane = Lane::new("orders.eu.page");
    let other = lane.partition("other");
    lane.push(&["m1"]).await;
    other.push(&["m2", "m3"]).await;
    lane.push(&["m4"]).await;
    let answer = lane.api.get(&format!("/api/v1/messages?queue={}", lane.queue)).await;
    let whole = answer.json();
    let rows = whole["messages"].as_array().unwrap();
    assert_eq!(ids(rows), ["m4", "m3", "m2", "m1"]);
    assert_eq!(whole["mode"], json!({"hasQueueMode": false, "busGroupsCount": 0, "type": "none"}));
    let row = &rows[1];
    for (key, value) in [
        ("queue", json!(lane.queue)),
        ("partition", json!("other")),
        ("queuePath", json!(format!("{}/other", lane.queue))),
        ("namespace", json!("orders")),
        ("task", json!("eu")),
        ("status", json!("pending")),
        ("queueStatus", json!("pending")),
        ("busStatus", json!({"consumedBy": 0, "totalGroups": 0})),
        ("segment", json!({"seq": 0, "frameIdx": 1})),
        ("payloadAvailable", json!(true)),
        ("isEncrypted", json!(false)),
        ("data", json!({"id": "m3"})),
        ("payload", json!({"id": "m3"})),
        ("traceId", Value::Null),
        ("producerSub", Value::Null),
        ("leaseExpiresAt", Value::Null),
    ] {
        assert_eq!(row[key], value, "{key}");
    }
    assert_eq!(row["txnHash"].as_str().unwrap().len(), 32);
    assert!(row["id"].is_string() && row["createdAt"].is_string() && row["partitionId"].is_string());

    let of = |rest: &str| format!("queue={}&{rest}", lane.queue);
    assert_eq!(ids(&page_of(&lane, "limit=2&offset=1").await), ["m3", "m2"]);
    assert_eq!(ids(&page_of(&lane, "partition=Default").await), ["m4", "m1"]);
    assert_eq!(ids(&page_of(&lane, "limit=0").await), ["m4"], "a limit is cut to what is possible");
    assert_eq!(ids(&page_of(&lane, "limit=-5").await), ["m4"]);
    assert!(page_of(&lane, "to=2001-01-01T00:00:00Z&from=2000-01-01T00:00:00Z").await.is_empty());
    assert!(page_of(&lane, "namespace=elsewhere").await.is_empty());
    assert_eq!(page(&lane.api, &of("ns=orders&task=eu&from=2001-01-01T00:00:00Z")).await.len(), 4);
    assert!(page(&lane.api, "queue=nowhere").await.is_empty());
}

async fn page_of(lane: &Lane, rest: &str) -> Vec<Value> {
    page(&lane.api, &format!("queue={}&{rest}", lane.queue)).await
}

#[tokio::test]
async fn the_status_follows_from_what_groups_did() {
    let lane = Lane::with("status", &["m1", "m2", "m3", "m4", "m5"]).await;
    let first = lane.pop(1).await;
    lane.settle(&first, &[("m1", "completed")]).await;
    let second = lane.pop(1).await;
    lane.settle(&second, &[("m2", "dlq")]).await;
    lane.pop(1).await;
    let rows = page_of(&lane, "").await;
    let statuses: Vec<&str> = rows.iter().map(|row| row["status"].as_str().unwrap()).collect();
    assert_eq!(statuses, ["pending", "pending", "processing", "dead_letter", "completed"]);
    assert!(rows[2]["leaseExpiresAt"].is_string());
    assert_eq!(rows[4]["busStatus"], json!({"consumedBy": 1, "totalGroups": 1}));
    for (status, expected) in [
        ("pending", vec!["m5", "m4"]),
        ("processing", vec!["m3"]),
        ("dead_letter", vec!["m2"]),
        ("completed", vec!["m1"]),
    ] {
        assert_eq!(ids(&page_of(&lane, &format!("status={status}")).await), expected);
    }
    // Another group has read nothing of it, so nobody is done with m1.
    let slow = lane.group("slow");
    slow.pop(1).await;
    assert_eq!(ids(&page_of(&lane, "status=processing").await), ["m3", "m1"]);
}

#[tokio::test]
async fn a_message_shows_how_far_every_group_got() {
    let lane = Lane::with("detail", &["m1", "m2"]).await;
    let popped =
        lane.api.pop(&format!("/queue/{}", lane.queue), &[("batch", "1"), ("autoAck", "true")]).await;
    let (partition, api) = (popped.partition_id.clone(), &lane.api);
    let detail = api.get(&path(&partition, "m1")).await.json();
    let queue_mode = json!({"name": "__QUEUE_MODE__", "group": "__QUEUE_MODE__", "consumed": true,
        "state": "completed", "leaseExpiresAt": null});
    assert_eq!(detail["consumerGroups"], json!([queue_mode]));
    assert_eq!((&detail["status"], &detail["mode"]["type"]), (&json!("completed"), &json!("queue")));
    for (key, value) in [
        ("id", json!(popped.messages[0].id)),
        ("transactionId", json!("m1")),
        ("partitionId", json!(partition)),
        ("partition", json!("Default")),
        ("queue", json!(lane.queue)),
        ("queuePath", json!(format!("{}/Default", lane.queue))),
        ("namespace", json!(lane.queue)),
        ("task", json!("")),
        ("data", json!({"id": "m1"})),
        ("payload", json!({"id": "m1"})),
        ("createdAt", json!(popped.messages[0].created_at)),
        ("retryCount", json!(0)),
        ("errorMessage", Value::Null),
        ("traceId", Value::Null),
        ("producerSub", Value::Null),
        ("isEncrypted", json!(false)),
        ("leaseExpiresAt", Value::Null),
    ] {
        assert_eq!(detail[key], value, "{key}");
    }
    assert_eq!(
        (&detail["queueConfig"]["leaseTime"], &detail["queueConfig"]["retryLimit"]),
        (&json!(60), &json!(3))
    );

    lane.pop(2).await;
    let detail = api.get(&path(&partition, "m2")).await.json();
    assert_eq!((&detail["status"], &detail["mode"]["type"]), (&json!("processing"), &json!("hybrid")));
    assert!(detail["leaseExpiresAt"].is_string());
    let groups = detail["consumerGroups"].as_array().unwrap();
    assert_eq!(groups.len(), 2);
    assert_eq!((&groups[1]["name"], &groups[1]["consumed"]), (&json!(lane.group), &json!(false)));

    for absent in [path(&partition, "m3"), path("999999999", "m1"), path("no-number", "m1")] {
        let answer = api.get(&absent).await;
        assert_eq!(
            (answer.status.as_u16(), &answer.json()["error"]),
            (404, &json!("Message not found")),
            "{absent}"
        );
    }
}

#[tokio::test]
async fn a_dead_letter_is_shown_when_its_message_is_gone() {
    let daemon = Arc::new(Daemon::start(&["--log-retention-sweep-ms=50"]));
    let lane = Lane::on(daemon, "expired");
    let letter = dead_letters(&lane, &["a/b ü"]).await.remove(0);
    let address = path(&letter.partition_id, "a/b ü");
    let live = lane.api.get(&address).await.json();
    assert_eq!((&live["status"], &live["retryCount"]), (&json!("dead_letter"), &json!(0)));
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    wait::until(async || page_of(&lane, "").await.is_empty()).await;
    let copy = lane.api.get(&address).await;
    assert_eq!(copy.status, 200, "{copy:?}");
    let copy = copy.json();
    for key in
        ["id", "createdAt", "data", "transactionId", "status", "errorMessage", "consumerGroups", "offset"]
    {
        assert_eq!(copy[key], live[key], "{key}");
    }
}

#[tokio::test]
async fn what_makes_no_sense_is_refused_by_name() {
    let lane = Lane::with("refused", &["m1"]).await;
    for (query, key) in [
        ("status=done", "status"),
        ("from=yesterday", "from"),
        ("to=5", "to"),
        ("limit=x", "limit"),
        ("offset=-1", "offset"),
        ("offset=100001", "limits.page_offset"),
    ] {
        let answer = lane.api.get(&format!("/api/v1/messages?{query}")).await;
        let json = answer.json();
        assert_eq!((answer.status.as_u16(), &json["code"]), (400, &json!("bad_request")), "{query}");
        assert!(json["error"].as_str().unwrap().contains(key), "{json}");
    }
}

/// Thousands of runs in sealed segments whose rows are not in memory: pages lie behind each other without a gap, from
/// the newest and from the middle of a window, before and after a restart.
#[tokio::test]
async fn pages_go_through_sealed_segments_without_a_gap() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(daemon.clone(), "sealed");
    let payload = "x".repeat(1500);
    let total = 2400;
    for begin in (0..total).step_by(100) {
        let mut pushes = JoinSet::new();
        for number in begin..begin + 100 {
            let item = json!({"queue": lane.queue, "partition": format!("p{}", number % 3), "payload": payload,
                "transactionId": format!("t{number}")});
            let api = lane.api.clone();
            pushes.spawn(async move { api.push_items(json!([item])).await });
        }
        pushes.join_all().await;
    }
    let check = async || {
        let mut all: Vec<Value> = Vec::new();
        for offset in (0..total).step_by(700) {
            let rows = page_of(&lane, &format!("limit=700&offset={offset}")).await;
            assert_eq!(rows.len(), 700.min(total - offset));
            all.extend(rows);
        }
        for partition in ["p0", "p1", "p2"] {
            let own = all.iter().filter(|row| row["partition"] == partition);
            let offset = |row: &Value| {
                row["segment"]["seq"].as_u64().unwrap() + row["segment"]["frameIdx"].as_u64().unwrap()
            };
            let offsets: Vec<u64> = own.map(offset).collect();
            assert!(offsets.iter().copied().eq((0..total as u64 / 3).rev()), "{partition}: {offsets:?}");
        }
        assert!(all.is_sorted_by(|one, other| one["createdAt"].as_str() >= other["createdAt"].as_str()));
        let pending = page_of(&lane, "status=pending&partition=p1&limit=1&offset=799").await;
        assert_eq!(pending[0]["segment"], json!({"seq": 0, "frameIdx": 0}));
        let id = all.last().unwrap()["transactionId"].as_str().unwrap();
        let address = path(all.last().unwrap()["partitionId"].as_str().unwrap(), id);
        assert_eq!(
            lane.api.get(&address).await.json()["data"],
            payload,
            "found by its id in a sealed segment"
        );
        all.iter().map(|row| row["transactionId"].clone()).collect::<Vec<_>>()
    };
    let before = check().await;
    daemon.kill();
    daemon.restart();
    assert_eq!(check().await, before);
}

#[tokio::test]
async fn names_are_the_same_in_path_query_and_list() {
    for name in ["a/b", "a%2Fb", "a?b#c", "a b+c", "%", "a..b", "ü\u{1F600}", "//"] {
        let mut lane = Lane::new("names");
        lane.queue += name;
        let lane = lane.partition(name);
        let letter = dead_letters(&lane, &[name]).await.remove(0);
        assert_eq!(
            (&letter.queue, &letter.partition, &letter.transaction_id),
            (&lane.queue, &lane.partition, &name.to_owned())
        );
        let query = format!("queue={}&partition={}", encoded(&lane.queue), encoded(name));
        assert_eq!(ids(&page(&lane.api, &query).await), [name]);
        let detail = lane.api.get(&path(&letter.partition_id, name)).await.json();
        assert_eq!((&detail["queue"], &detail["transactionId"]), (&json!(lane.queue), &json!(name)));
        assert_eq!(lane.api.delete(&path(&letter.partition_id, name)).await.status, 200, "{name}");
    }
}
