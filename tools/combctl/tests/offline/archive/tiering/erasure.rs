//! Marked data is deleted in every way, and then searched for in every file and object.

use std::collections::BTreeSet;

use comb_storage::io::{FsFile as _, OpenMode, OsFs, ReadAt as _};
use comb_storage::log::Content;
use testkit::desk::Desk;
use testkit::problems::{expect, expect_none};
use testkit::wait::until;

use super::*;
use crate::live::Cli;
use crate::setups::cluster;

const WAYS: [&str; 12] = [
    "batch",
    "cancelled",
    "completed",
    "expired",
    "header",
    "key",
    "letter",
    "partition",
    "queue",
    "reason",
    "timer",
    "trace",
];

fn mark(way: &str) -> String {
    format!("MARK<{way}>")
}

/// The marks in the files below a path, also after decompression.
fn marks_in(path: &Path) -> BTreeSet<String> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| marks_in(&entry.path())).collect();
    }
    let mut bytes = fs::read(path).unwrap_or_default();
    // An object of a snapshot has a header before its file.
    if let Some(start) =
        memchr::memmem::find(&bytes, b"CbZs").filter(|at| *at < 512 && !bytes.starts_with(b"CbRm"))
    {
        let copy = tempfile::NamedTempFile::new().unwrap();
        fs::write(&copy, &bytes[start..]).unwrap();
        let content = Content::open(&OsFs::buffered(), copy.path(), OpenMode::Read);
        match content.and_then(|content| content.read_at(0, content.bytes()? as usize)) {
            Ok(plain) => bytes.extend(plain),
            // Such a file is still being written.
            Err(error) => assert!(
                path.to_str().unwrap().rsplit("combctl-test-").next().unwrap().contains("tmp"),
                "{error}"
            ),
        }
    }
    let ways = WAYS.into_iter().chain(["kept"]);
    ways.filter(|way| memchr::memmem::find(&bytes, mark(way).as_bytes()).is_some())
        .map(str::to_owned)
        .collect()
}

async fn push(lane: &Lane, way: &str) {
    let headers = json!({"who": mark(if way == "kept" { way } else { "header" })});
    let item =
        json!({"queue": lane.queue, "partition": lane.partition, "payload": mark(way), "headers": headers});
    lane.api.push_items(json!([item])).await;
}

async fn post(lane: &Lane, route: &str, body: Value) {
    let response = lane.api.post(&format!("/api/v1/{route}"), &body).await;
    assert!(response.status.is_success(), "{response:?}");
}

/// The queues that hold the marks.
struct Planted {
    customer: Lane,
    queues: [Lane; 4],
    desk: Desk,
}

async fn plant(daemon: &Arc<Daemon>) -> Planted {
    let customer = Lane::on(Arc::clone(daemon), "customers");
    let queues = ["completed", "expired", "letter", "queue"].map(|name| Lane::on(Arc::clone(daemon), name));
    let desk = Desk::on(Arc::clone(daemon), "payments", json!({"attempt": "optional"})).await;
    for lane in queues.iter().chain([&customer, &desk.lane]) {
        lane.configure(json!({"dedupWindowSeconds": 0})).await;
    }
    push(&customer.partition("other"), "kept").await;
    for (lane, way) in
        queues.iter().zip(["completed", "expired", "letter", "queue"]).chain([(&customer, "partition")])
    {
        push(lane, way).await;
    }
    queues[0].complete(&queues[0].pop(1).await).await;
    for (lane, status) in [(&queues[1], "failed"), (&queues[2], "dlq"), (&customer, "dlq")] {
        let message = lane.pop(1).await.messages.remove(0);
        let ack = json!({"transactionId": message.transaction_id, "partitionId": message.partition_id,
            "leaseId": message.lease_id, "status": status, "error": mark("reason")});
        assert!(lane.ack_raw(json!([ack])).await[0].success);
        if lane.queue == customer.queue {
            let trace = json!({"transactionId": "t", "partitionId": message.partition_id, "data": {"text": mark("trace")}});
            post(lane, "traces", trace).await;
        }
    }
    let partition_id = queues[3].pop(1).await.partition_id;
    let trace = json!({"transactionId": "t", "partitionId": partition_id, "data": {"text": mark("trace")}});
    post(&customer, "traces", trace).await;
    // The payloads are the quoted marks `timer` and `cancelled`.
    for (partition, payload) in
        [(&*customer.partition, "Ik1BUks8dGltZXI+Ig=="), ("other", "Ik1BUks8Y2FuY2VsbGVkPiI=")]
    {
        let timer = json!({"op": "schedule", "queue": customer.queue, "partition": partition, "timerKey": partition,
            "txn": "later", "delayMs": 3_600_000, "payload": payload});
        post(&customer, "timers", json!({"operations": [timer]})).await;
    }
    let put = json!({"op": "put", "ns": "carts", "key": "k", "value": mark("key"), "forever": true});
    post(&customer, "kv", json!({"operations": [put]})).await;
    // One run, of which a contract holds the second message.
    let item = |way| json!({"queue": desk.lane.queue, "partition": desk.lane.partition, "transactionId": way, "payload": mark(way)});
    desk.lane.api.push_items(json!([item("batch"), item("kept")])).await;
    assert!(desk.ack_proven(&desk.reserve().await, "charge").await.success);
    Planted { customer, queues, desk }
}

impl Planted {
    async fn delete(&self) {
        let Planted { customer, queues: [completed, expired, letter, queue], desk } = self;
        completed.configure(json!({"retentionEnabled": true, "completedRetentionSeconds": 1})).await;
        expired.configure(json!({"retentionEnabled": true, "retentionSeconds": 1})).await;
        for lane in [letter, &desk.lane] {
            lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
        }
        assert_eq!(testkit::letters::purge(letter, "").await, 1);
        delete_queue(queue).await;
        let plan = Cli::of(customer).destroy("queues delete-partition Q P", "queues show Q");
        assert_eq!(["messages", "deadLetters", "timers", "traces"].map(|key| plan[key].clone()), [1; 4]);
        post(
            customer,
            "timers",
            json!({"operations": [{"op": "cancel", "queue": customer.queue, "timerKey": "other"}]}),
        )
        .await;
        post(customer, "kv", json!({"operations": [{"op": "delete", "ns": "carts", "key": "k"}]})).await;
        let path = format!("/api/v1/resources/queues/{}/partitions/{}", desk.lane.queue, desk.lane.partition);
        until(async || desk.lane.api.get(&path).await.json()["messages"] == 1).await;
    }

    async fn assert_kept(&self) {
        for lane in [&self.customer.partition("other"), &self.desk.lane] {
            let messages = lane.group("late").pop(9).await.messages;
            // The other groups skip an expired message that a contract holds.
            let messages =
                if messages.is_empty() { vec![self.desk.reserve().await.message] } else { messages };
            assert_eq!(Vec::from_iter(messages.into_iter().map(|it| it.data)), [mark("kept")]);
        }
    }
}

fn only_kept(path: &Path) -> bool {
    marks_in(path).iter().all(|way| way == "kept")
}

#[tokio::test]
async fn no_member_and_no_object_has_a_mark_after_the_deadline() {
    let own = ["--log-erase-within-seconds=10", "--log-retention-sweep-ms=500", "--memory-partitions=1"];
    let archive = Archive::new(&[TIERED, HASTY, &own].concat());
    let cluster = cluster(3, &archive.flags()[SMALL_FILES.len()..]).await;
    let [leader, follower, absent] = cluster.roles().await;
    let (planted, lane) = (plant(&leader.daemon).await, Lane::on(Arc::clone(&leader.daemon), "history"));
    fill(std::slice::from_ref(&lane), MESSAGES).await;
    // Segments are sealed early at varying points, so the test looks for a mark and not for a segment's number.
    let has_mark = |path: &Path| marks_in(path).contains("partition");
    for node in &cluster.nodes {
        until(async || !has_mark(&node.daemon.data().join("segments"))).await;
        fs::write(node.daemon.data().join("quarantine/torn"), mark("queue")).unwrap();
    }
    until(async || {
        let mut copies = archive.objects("segments").into_iter().map(|name| archive.path().join(name));
        copies.any(|copy| fs::read(&copy).is_ok_and(|it| it.starts_with(b"CbZs")) && has_mark(&copy))
    })
    .await;
    push(&planted.queues[3], "queue").await;
    until(async || {
        marks_in(&archive.path()).union(&marks_in(&leader.daemon.data())).count() == WAYS.len() + 1
    })
    .await;
    planted.delete().await;
    let deleted = jiff::Timestamp::now();
    follower.daemon.kill();
    follower.rejoin().await;
    absent.daemon.kill();
    // The others offload segments that the absent member still has.
    let more = Lane::on(Arc::clone(&leader.daemon), "later");
    fill(std::slice::from_ref(&more), 120).await;

    let is_erased = async |address: &str| {
        let status = leader.api().get("/api/v1/compaction").await.json();
        let members = status["erasure"]["members"].as_array().into_iter().flatten();
        let mut times =
            members.filter(|it| it["address"] == address).filter_map(|it| it["erasedBefore"].as_str());
        times.any(|time| time.parse::<jiff::Timestamp>().unwrap() > deleted)
    };
    for node in [leader, follower, absent] {
        if node.address == absent.address {
            until(async || {
                leader
                    .api()
                    .get("/api/v1/problems")
                    .await
                    .text
                    .contains(&format!("{} may still", node.address))
            })
            .await;
            node.rejoin().await;
        }
        until(async || is_erased(&node.address).await).await;
        assert!(only_kept(&node.daemon.data()), "{:?}", marks_in(&node.daemon.data()));
        // The tiering cache has no name.
        for open in fs::read_dir(format!("/proc/{}/fd", node.daemon.pid())).unwrap().flatten() {
            if fs::read_link(open.path()).is_ok_and(|it| it.to_str().unwrap().contains("/cache-")) {
                assert!(memchr::memmem::find(&fs::read(open.path()).unwrap(), b"CbZs").is_none());
            }
        }
    }
    until(async || only_kept(&archive.path())).await;
    planted.assert_kept().await;
    assert_eq!(drain(&lane).await, MESSAGES);
    // A member that is behind the archive holds its segments there, but only until it has caught up.
    until(async || archive.objects("holds").is_empty()).await;
    let (_home, restored) = {
        archived(&Lane { api: cluster.leader().await.api(), ..lane.clone() }).await;
        cluster.nodes.iter().for_each(|node| node.daemon.kill());
        archive.restore(&[])
    };
    assert!(only_kept(&restored));
    assert_eq!(ctl(&restored, &["export", &lane.queue]).lines().len() as u64, MESSAGES);
}

#[tokio::test]
async fn the_command_erases_and_reports_what_is_still_kept() {
    let archive = Archive::new(
        &[TIERED, &["--log-recovery-window-seconds=3600", "--log-retention-sweep-ms=500"]].concat(),
    );
    let (daemon, lane) = tiered(&archive).await;
    let (planted, (_home, backup)) = (plant(&daemon).await, target());
    assert_eq!(ctl(&daemon.data(), &["backup", "--local-only", backup.to_str().unwrap()]).status, 0);
    planted.delete().await;
    until(async || marks_in(&daemon.data()).len() == WAYS.len() + 1).await;
    let report = Cli::of(&lane).json("compact --erase")["erasure"].clone();
    let hours = |time: &Value| {
        jiff::Timestamp::now().duration_until(time.as_str().unwrap().parse().unwrap()).as_hours()
    };
    assert_eq!(
        (hours(&report["members"][0]["recoveryWindowUntil"]), hours(&report["archiveUntil"])),
        (0, 169)
    );
    assert!(report["holds"][0].as_str().unwrap().contains(backup.to_str().unwrap()), "{report}");
    for path in testkit::fixtures::children(&daemon.data()) {
        assert_eq!(only_kept(&path), !path.ends_with("history"), "{path:?}: {:?}", marks_in(&path));
    }
    // A finished round is not repeated by a start.
    let evidence = daemon.data().join("quarantine/torn");
    fs::write(&evidence, "").unwrap();
    daemon.kill();
    daemon.restart();
    assert_eq!(Cli::of(&lane).json("compact")["erasure"]["members"], report["members"]);
    assert!(evidence.exists());
    planted.assert_kept().await;
}

#[tokio::test]
async fn erasure_waits_for_the_removal_of_unreachable_stream_state() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "source");
    lane.push(&["a"]).await;
    let query = json!({"name": "sums", "source_queue": lane.queue, "config_hash": "h"});
    let query = lane.api.post("/streams/v1/queries", &query).await.json()["query_id"].clone();
    let cycle = json!({"query_id": query, "partition_id": lane.pop(1).await.partition_id, "consumer_group": "sums",
        "state_ops": [{"type": "upsert", "key": "k", "value": mark("key")}]});
    assert_eq!(lane.api.post("/streams/v1/cycle", &cycle).await.json()["success"], true);
    for is_kept in [true, false] {
        Cli::of(&lane).text("compact --erase");
        assert_eq!(marks_in(&lane.api.daemon.data()).contains("key"), is_kept);
        lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    }
}

#[tokio::test]
async fn erasure_leaves_the_last_segment_of_a_full_disk_to_producers() {
    let lane =
        Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, &["--log-compression=off"]].concat())), "orders");
    let daemon = &lane.api.daemon;
    push(&lane, "partition").await;
    fill(&[lane.partition("kept")], 250).await;
    // No further segment fits, except one from the reserve.
    let disk = rustix::fs::statvfs(daemon.data()).unwrap();
    daemon.add_flag(&format!("--log-reserve-bytes={}", disk.f_bavail * disk.f_frsize / 2 * 3));
    daemon.kill();
    daemon.restart();
    let mut numbers = 250..;
    while lane.api.health().await["phase"] != "full" {
        lane.api.push_items(json!([item(&lane.partition("kept"), numbers.next().unwrap())])).await;
    }
    lane.api.push_items((1000..1020).map(|number| item(&lane.partition("kept"), number)).collect()).await;
    let cli = Cli::of(&lane);
    cli.text("queues delete-partition Q P --yes");
    cli.fails("compact --erase --wait 3s", 1, "segments remain");
    lane.push(&["accepted"]).await;
}

#[tokio::test]
async fn a_missed_deadline_is_a_problem_until_the_files_are_gone() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "erased");
    let daemon = &lane.api.daemon;
    let obstacle = daemon.data().join("quarantine/folder");
    fs::create_dir(&obstacle).unwrap();
    daemon.add_flag("--log-erase-within-seconds=6");
    daemon.kill();
    daemon.restart();
    expect(&lane.api, "erasure_overdue").await;
    Cli::of(&lane).fails("compact --erase --wait 1s", 1, "has not finished");
    fs::remove_dir(obstacle).unwrap();
    expect_none(&lane.api, "erasure_overdue").await;
}

#[tokio::test]
async fn the_command_compacts_what_is_too_little_for_the_background() {
    let lane =
        Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, &["--log-compression=off"]].concat())), "orders");
    fill(&Vec::from_iter((0..5).map(|number| lane.partition(&format!("p{number}")))), 1000).await;
    let (cli, data) = (Cli::of(&lane), lane.api.daemon.data());
    cli.text("queues delete-partition Q p0 --yes");
    cli.fails("queues delete-partition Q p0 --yes", 3, "has no partition");
    until(async || cli.json("status")["compaction"]["reclaimableBytes"].as_u64() > Some(1 << 20)).await;
    assert!(data.join(FIRST_SEGMENT).exists());
    assert_eq!(cli.json("compact")["reclaimableBytes"], 0);
    assert!(!data.join(FIRST_SEGMENT).exists());
    assert_eq!(drain(&lane).await, 800);
}
