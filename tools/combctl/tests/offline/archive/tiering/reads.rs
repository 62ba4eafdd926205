//! Reading offloaded messages, while the store works and while it does not.

use testkit::desk::Desk;
use testkit::problems::expect;
use testkit::provider::Provider;

use super::super::mock::{Reply, error};
use super::*;

fn fetch(lane: &Lane, offset: u64) -> Value {
    json!({"entries": [{"queue": lane.queue, "partition": lane.partition, "offset": offset, "maxBytes": 1}]})
}

#[tokio::test]
async fn pops_seeks_fetches_and_dead_letters_read_offloaded_messages() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    let popped = lane.pop(2).await;
    // The acks find neither remembered offsets nor a cache.
    daemon.kill();
    daemon.restart();
    let verdicts = lane.settle(&popped, &[("0", "completed"), ("1", "dlq")]).await;
    assert!(verdicts[0].success && verdicts[1].dlq, "{verdicts:?}");
    assert!(lane.api.get(&format!("/api/v1/dlq?queue={}", lane.queue)).await.text.contains(&payload(1)));
    let record =
        lane.api.post("/api/v1/fetch", &fetch(&lane, 150)).await.json()["entries"][0]["records"][0].take();
    assert!(record["payload"] == payload(150));
    let seek = format!("/api/v1/consumer-groups/{}/queues/{}/seek", lane.group, lane.queue);
    assert_eq!(lane.api.post(&seek, &json!({"timestamp": record["ts"]})).await.status, 200);
    assert_eq!(lane.pop(1).await.ids(), ["150"]);
    assert_eq!(drain(&lane.group("other")).await, MESSAGES);
    assert_eq!(metric(&lane, "queen_tiering_remote_segments").await, 3.0);
}

#[tokio::test]
async fn an_outage_fails_only_reads_of_old_messages_and_skips_none() {
    let (archive, bucket) = Archive::in_bucket(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    lane.configure(json!({"dedupWindowSeconds": 0, "maxBacklog": {"bytes": 1_000_000_000}})).await;
    let worker = lane.group("worker");
    let leased = worker.pop_with(&[("batch", "1"), ("leaseSeconds", "600")]).await;
    let faults: [fn() -> Reply; 4] = [
        || error(403, "AccessDenied"),
        || error(404, "NoSuchKey"),
        || Reply::Whole(200, vec![7; 1 << 20]),
        || Reply::Stalled(9),
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        bucket.inject(move |request| request.contains("segments/0").then(fault));
        daemon.kill();
        daemon.restart();
        let ack = json!({"transactionId": "0", "partitionId": leased.partition_id, "leaseId": leased.lease_id,
            "consumerGroup": worker.group, "status": "dlq"});
        // More requests than the storage thread has slots for reads.
        let mut pops = tokio::task::JoinSet::new();
        for lane in vec![lane.clone(); 70] {
            pops.spawn(async move { lane.api.get(&pop_path(&lane)).await });
        }
        let others = [
            lane.api.post("/api/v1/fetch", &fetch(&lane, 0)).await,
            lane.api.post("/api/v1/ack", &ack).await,
        ];
        for response in pops.join_all().await.into_iter().chain(others) {
            assert!(
                response.status == 503 && response.json()["code"] == "remote_unavailable",
                "{round}: {response:?}"
            );
        }
        let id = format!("recent-{round}");
        lane.partition("recent").push(&[&id]).await;
        assert_eq!(lane.api.get(&pop_path(&lane)).await.json()["messages"][0]["transactionId"], id);
        expect(&lane.api, "remote_unavailable").await;
        assert!(!lane.api.get("/api/v1/problems").await.text.contains("unreadable_message"));
        assert_eq!(lane.api.get("/api/v1/consumer-groups").await.status, 200);
    }
    bucket.inject(|_| None);
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&lane).await, MESSAGES);
    assert!(worker.dead_letters().await.is_empty());
}

#[tokio::test]
async fn deduplication_does_not_use_the_store() {
    let (archive, bucket) = Archive::in_bucket(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    lane.configure(json!({"dedupWindowSeconds": 3600})).await;
    let has_indexes =
        || (1..=3).all(|number| !is_stub(&daemon.data(), &format!("segments/{number:016}.idx")));
    eventually(async || has_indexes().then_some(())).await;
    bucket.inject(|request| request.contains("segments/0").then(|| error(403, "AccessDenied")));
    daemon.kill();
    daemon.restart();
    assert!(is_stub(&daemon.data(), FIRST_SEGMENT));
    assert_eq!(lane.push(&["5"]).await[0].status, "duplicate");
    // The index is local, and the messages are not.
    assert_eq!(lane.api.get(&pop_path(&lane)).await.status, 503);
    assert_eq!(lane.api.post("/api/v1/fetch", &fetch(&lane, 0)).await.status, 503);
    for number in MESSAGES..MESSAGES + 100 {
        lane.api.push_items(json!([item(&lane, number)])).await;
    }
    expect(&lane.api, "tiering_failing").await;
    bucket.inject(|_| None);
    assert_eq!(drain(&lane).await, MESSAGES + 100);
    eventually(async || is_stub(&daemon.data(), "segments/0000000000000004.seg").then_some(())).await;
    assert!(has_indexes() && !is_stub(&daemon.data(), "segments/0000000000000004.idx"));
}

#[tokio::test]
async fn interleaved_partitions_fetch_each_segment_about_once_through_a_small_cache() {
    let archive = Archive::new(&[&TIERED[..2], &["--log-compression=off"]].concat());
    let (daemon, lane) = archive.start().await;
    // Half of the messages are in one partition.
    let lanes: Vec<Lane> = (0..40).map(|number| lane.partition(&number.max(19).to_string())).collect();
    fill(&lanes, 2400).await;
    offloaded(&daemon, 22).await;
    // Otherwise a restore would rebuild all these segments from the log.
    eventually(async || (archive.objects("snapshots").len() > 2).then_some(())).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&lane).await, 2400);
    let (fetched, stored) = (
        metric(&lane, "queen_tiering_fetched_bytes_total").await,
        metric(&lane, "queen_tiering_remote_bytes").await,
    );
    assert!(fetched < 1.5 * stored, "{fetched} of {stored}");
    assert!((1.0..=f64::from(8 << 20)).contains(&metric(&lane, "queen_tiering_cache_bytes").await));
}

#[tokio::test]
async fn an_encrypted_message_under_a_contract_is_processed_from_the_archive() {
    let key = format!("--encryption-key={}", "5a".repeat(32));
    let archive = Archive::new(&[&TIERED[..2], &[&key, "--log-compression=off"]].concat());
    let (daemon, lane) = archive.start().await;
    let desk = Desk::on(Arc::clone(&daemon), "payments", json!({})).await;
    desk.lane.configure(json!({"encryptionEnabled": true, "dedupWindowSeconds": 0})).await;
    desk.push("order-1", json!({"card": "very-secret"})).await;
    fill(&[lane], MESSAGES).await;
    offloaded(&daemon, 1).await;
    for name in copy_of(&archive, 1) {
        assert!(
            !String::from_utf8_lossy(&fs::read(archive.path().join(name)).unwrap()).contains("very-secret")
        );
    }
    daemon.kill();
    daemon.restart();
    let job = desk.reserve().await;
    desk.carry_out(&job, &Provider::new(PATIENCE)).await;
    assert!(desk.ack(&job, "completed").await.success);
    let statement = desk.lane.api.get(&format!("/api/v1/operations/{}/statement", job.id())).await;
    assert_eq!(statement.json()["complete"], true);
}

#[tokio::test]
async fn an_export_of_interleaved_history_is_the_same_with_and_without_temporary_space() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = archive.start().await;
    // More than a sorter keeps in memory.
    fill(&Vec::from_iter((0..10).map(|number| lane.partition(&format!("p{number}")))), 1100).await;
    offloaded(&daemon, 10).await;
    daemon.kill();
    let export = |order: &str, temporary: &Path| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_combctl"));
        command.env("TMPDIR", temporary).arg("--data").arg(daemon.data());
        let said = Said::of(command.args(["export", &lane.queue, "--order", order]));
        let number = |line: Value| {
            let number = line["transactionId"].as_str().unwrap().parse().unwrap();
            assert!(line["payload"] == payload(number) && line["offset"] == number / 10, "message {number}");
            number
        };
        (said.status, said.lines().into_iter().map(number).collect::<Vec<u64>>(), said.error)
    };
    let (present, absent) = (archive.home.path(), archive.home.path().join("absent"));
    let by_partition = Vec::from_iter((0..10).flat_map(|first| (first..1100).step_by(10)));
    let (status, numbers, _) = export("partition", present);
    assert_eq!((status, &numbers), (0, &by_partition));
    let (status, numbers, warning) = export("partition", &absent);
    assert_eq!((status, &numbers, warning.matches("set TMPDIR").count()), (0, &by_partition, 1), "{warning}");
    let (status, numbers, warning) = export("log", &absent);
    assert_eq!((status, numbers), (0, Vec::from_iter(0..1100)));
    assert!(warning.contains("reused transaction ids") && !warning.contains("TMPDIR"), "{warning}");

    copy_of(&archive, 2).iter().for_each(|name| fs::remove_file(archive.path().join(name)).unwrap());
    let ((status, mut numbers, losses), in_log_order) =
        (export("partition", present), export("log", present));
    assert!(status == 1 && (990..1100).contains(&numbers.len()), "{losses}");
    assert_eq!(losses.matches(" are lost: ").count(), 10, "{losses}");
    numbers.sort_unstable();
    assert_eq!((in_log_order.0, in_log_order.1), (1, numbers));
}
