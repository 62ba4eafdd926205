//! Messages that the disk damaged while nobody looked: who asks for them with others gets the others.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use comb_storage::format::frame::{FrameHeader, FrameKind};
use comb_storage::io::BLOCK_BYTES;
use comb_storage::types::FileNumber;
use serde_json::json;
use testkit::Daemon;
use testkit::api::Message;
use testkit::lane::{Lane, all_succeed};

/// Changes a byte of the first place where the first segment holds this text.
async fn damage(data: &Path, text: &str) {
    let path = data.join("segments/0000000000000001.seg");
    // A later no-op frame shows that the daemon has written the message and reads it from the file.
    let at = testkit::wait::eventually(async || {
        let bytes = std::fs::read(&path).unwrap();
        let at = memchr::memmem::find(&bytes, text.as_bytes())?;
        let blocks = bytes.chunks(BLOCK_BYTES).skip(at / BLOCK_BYTES);
        let mut headers = blocks.filter_map(|block| FrameHeader::decode(block, FileNumber(1)).ok());
        headers.any(|header| header.kind == FrameKind::Noop).then_some(at)
    })
    .await;
    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(b"#", at as u64).unwrap();
    file.sync_all().unwrap();
}

#[tokio::test]
async fn a_damaged_message_keeps_nobody_from_others() {
    // Nothing is read from memory.
    let daemon = Arc::new(Daemon::start(&["--log-tail-cache-bytes=0", "--log-segment-bytes=1048576"]));
    let lane = Lane::on(Arc::clone(&daemon), "damaged");
    let names = ["a", "b", "c"];
    for name in names {
        lane.partition(name).push(&[&format!("{name}-first"), &format!("{name}-second")]).await;
        lane.partition(name).push(&[&format!("{name}-third"), &format!("{name}-fourth")]).await;
    }
    for text in ["b-fourth", "c-first"] {
        damage(&daemon.data(), text).await;
    }
    let ask = async |group: &str, more: &[(&str, &str)]| {
        let query =
            [("consumerGroup", group), ("subscriptionMode", "all"), ("partitions", "3"), ("batch", "20")];
        lane.api.pop(&format!("/queue/{}", lane.queue), &[&query, more].concat()).await
    };
    let popped = ask(&lane.group, &[]).await;
    let readable = ["a-first", "a-second", "a-third", "a-fourth", "b-first", "b-second", "b-third"];
    assert_eq!(popped.ids(), readable, "what comes before it, and what others have");
    let done = popped.messages.iter().map(|message| {
        let Message { transaction_id, partition_id, lease_id, .. } = message;
        json!({"transactionId": transaction_id, "partitionId": partition_id, "leaseId": lease_id, "status": "completed"})
    });
    assert!(all_succeed(&lane.ack_raw(done.collect()).await));
    lane.partition("a").push(&["a-fifth"]).await;
    assert_eq!(ask(&lane.group, &[]).await.ids(), ["a-fifth"]);
    // Nobody holds the partition of which nothing could be delivered.
    let path = format!("/api/v1/pop/queue/{}/partition/c?consumerGroup={}", lane.queue, lane.group);
    assert_eq!(lane.api.get(&path).await.status, 500);

    // Who takes messages without a lease goes on behind the push that is damaged.
    let taken = ask("passes", &[("autoAck", "true")]).await;
    assert_eq!(
        taken.ids(),
        [&readable[..4], &["a-fifth"], &readable[4..], &["c-third", "c-fourth"]].concat()
    );

    let entry = |name: &str, offset: u64| json!({"queue": lane.queue, "partition": name, "offset": offset});
    let body = json!({"entries": [entry("a", 2), entry("b", 0), entry("b", 3), entry("c", 1)]});
    let answer = lane.api.post("/api/v1/fetch", &body).await.json();
    let told = |index: usize| {
        (answer["entries"][index]["records"].as_array().unwrap().len(), &answer["entries"][index]["error"])
    };
    assert_eq!(told(0), (3, &json!(null)), "{answer}");
    assert_eq!(told(1), (3, &json!(null)), "{answer}");
    assert_eq!(told(2), (0, &json!("CORRUPT_MESSAGE")), "{answer}");
    assert_eq!(told(3), (3, &json!(null)), "{answer}");
}

#[tokio::test]
async fn a_corrupt_message_is_reported_immediately_and_can_be_skipped_alone() {
    let daemon = Arc::new(Daemon::start(&["--log-tail-cache-bytes=0", "--log-segment-bytes=1048576"]));
    let lane = Lane::on(Arc::clone(&daemon), "skipped");
    lane.push(&["first", "second", "the-third", "fourth", "fifth"]).await;
    damage(&daemon.data(), "the-third").await;
    let popped = lane.pop(10).await;
    assert_eq!(popped.ids(), ["first", "second"]);
    assert!(lane.complete(&popped).await[1].lease_released);
    let Lane { api, queue, group, partition, .. } = &lane;
    for _ in 0..2 {
        let response = api.get(&format!("/api/v1/pop/queue/{queue}?consumerGroup={group}")).await;
        assert_eq!(response.status, 500, "{response:?}");
        let error = response.json();
        assert!(
            error["reason"] == "corrupt_message" && error["partition"] == *partition && error["offset"] == 2,
            "{error}"
        );
    }
    assert!(api.get("/metrics/prometheus").await.text.contains("queen_corrupt_reads_total 3"));
    testkit::problems::expect(api, "unreadable_message").await;

    let seek =
        |group: &str| format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek");
    for invalid in [json!({"offset": 6}), json!({"offset": -1}), json!({"offset": 3, "toEnd": true})] {
        assert_eq!(api.post(&seek(group), &invalid).await.status, 400, "{invalid}");
    }
    let whole_queue = format!("/api/v1/consumer-groups/{group}/queues/{queue}/seek");
    assert_eq!(api.post(&whole_queue, &json!({"offset": 3})).await.status, 400);
    assert_eq!(api.post(&seek(group), &json!({"offset": 3})).await.json()["targetOffset"], 3);
    assert_eq!(lane.ids().await, ["fourth", "fifth"]);

    api.put(&format!("/api/v1/contracts/{queue}/billing"), &json!({})).await;
    assert_eq!(lane.group("billing").ids().await, ["first", "second"]);
    assert_eq!(api.post(&seek("billing"), &json!({"offset": 3})).await.json()["code"], "skips_messages");
    assert_eq!(api.post(&seek("billing"), &json!({"offset": 3, "skip": true})).await.status, 200);
    assert_eq!(lane.group("billing").ids().await, ["fourth", "fifth"]);
}

#[tokio::test]
async fn a_bulk_replay_skips_a_dead_letter_that_cannot_be_read() {
    let daemon = Arc::new(Daemon::start(&["--log-tail-cache-bytes=0", "--log-segment-bytes=1048576"]));
    let lane = Lane::on(Arc::clone(&daemon), "letters");
    for id in ["oldest", "newest"] {
        lane.push(&[id]).await;
        assert!(all_succeed(&lane.settle(&lane.pop(1).await, &[(id, "dlq")]).await));
    }
    // Each call changes the first occurrence that is left, so this reaches the dead letter's copy too.
    let segment = daemon.data().join("segments/0000000000000001.seg");
    lane.push(&["written-last"]).await;
    damage(&daemon.data(), "written-last").await;
    while std::fs::read(&segment).unwrap().windows(6).any(|window| window == b"oldest") {
        damage(&daemon.data(), "oldest").await;
    }
    let result = lane.api.post(&format!("/api/v1/dlq/replay?queue={}", lane.queue), &json!({})).await.json();
    assert_eq!(
        (&result["success"], &result["replayed"], &result["remaining"]),
        (&json!(false), &json!(1), &json!(1))
    );
    assert!(result["error"].as_str().unwrap().contains("was skipped"), "{result}");
}

#[tokio::test]
async fn repeated_pops_of_a_damaged_message_do_not_fill_the_log() {
    let daemon = Arc::new(Daemon::start(&["--log-tail-cache-bytes=0", "--log-segment-bytes=1048576"]));
    let lane = Lane::on(Arc::clone(&daemon), "damaged");
    lane.push(&["blocking"]).await;
    damage(&daemon.data(), "blocking").await;
    let path = format!("/api/v1/pop/queue/{}?consumerGroup=g&subscriptionMode=all", lane.queue);
    let mut failed = 0;
    // A pop can find the partition still leased to the previous one.
    testkit::wait::eventually(async || {
        failed += u32::from(lane.api.get(&path).await.status == 500);
        (failed >= 80).then_some(())
    })
    .await;
    daemon.expect_log("are not logged for up to a minute");
    let log = daemon.log_tail();
    assert!(!log.split_once("are not logged").unwrap().1.contains("a pop cannot deliver"), "{log}");
}
