//! Disks that fail and disks that are full.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::chance::Chance;
use testkit::history::check::Check;
use testkit::history::load::Load;
use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, SMALL_FILES, wait};

use crate::machine::{Injected, SmallDisk};

/// Calls that write files, or make what was written durable.
pub(crate) const WRITES: &str = "pwritev2,pwrite64,fdatasync";

/// Longest time until something that is certain to happen has happened.
const PATIENCE: Duration = Duration::from_secs(120);

/// With io_uring there are no calls that could be made to fail.
fn on_threads(more: &[&str]) -> Arc<Daemon> {
    Arc::new(Daemon::start(&[SMALL_FILES, &["--io-backend=threads"], more].concat()))
}

async fn wait_end(daemon: &Arc<Daemon>) -> Option<i32> {
    let ending = Arc::clone(daemon);
    tokio::task::spawn_blocking(move || ending.wait_end(PATIENCE).0.code()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn a_write_that_fails_under_load_ends_the_daemon_and_loses_nothing() {
    for errno in ["EIO", "ENOSPC"] {
        let mut chance = Chance::new(4);
        let daemon = on_threads(&[]);
        let api = Api::of(Arc::clone(&daemon));
        let mut check = Check::new(&api);
        check.prepare().await;
        let load = Load::start(&api, check.history(), 0, &mut chance);
        load.wait_for_messages(1000).await;
        load.expect_the_end();
        let failing = Injected::errors(daemon.pid(), WRITES, errno);
        assert_eq!(wait_end(&daemon).await, Some(74), "{}", daemon.log_tail());
        drop(failing);
        load.join().await;
        daemon.restart();
        check.check(&mut chance).await;
        check.check_everything_again().await;
        assert!(check.stored() > 100, "the load stored next to nothing");
    }
}

#[tokio::test]
#[ignore = "needs strace"]
async fn who_waits_for_a_write_that_fails_is_told_that_nobody_knows() {
    // A failed background write would end the daemon before it reads the request.
    let daemon = on_threads(&["--log-noop-idle-ms=60000"]);
    let lane = Lane::on(Arc::clone(&daemon), "waits");
    lane.push(&["m1"]).await;
    let segment = daemon.data().join("segments/0000000000000001.seg");
    wait::until(async || std::fs::read(&segment).unwrap()[4096..8192].iter().any(|byte| *byte != 0)).await;
    let popped = lane.pop(1).await;
    let item = json!({"transactionId": "m1", "partitionId": popped.partition_id, "leaseId": popped.lease_id, "consumerGroup": lane.group});
    let push = json!({"items": [{"queue": lane.queue, "payload": 2, "transactionId": "m2"}]});
    for (path, body) in [("/api/v1/ack", item), ("/api/v1/push", push)] {
        let failing = Injected::errors(daemon.pid(), WRITES, "EIO");
        let answer = lane.api.post(path, &body).await;
        assert_eq!(
            (answer.status.as_u16(), &answer.json()["code"]),
            (503, &json!("outcome_unknown")),
            "{path}: {answer:?}"
        );
        assert_eq!(wait_end(&daemon).await, Some(74));
        drop(failing);
        let log = daemon.log_tail();
        let data = daemon.data();
        assert!(log.contains("Input/output error") && log.contains(data.to_str().unwrap()), "{log}");
        daemon.restart();
    }
    // Nothing was written, so neither happened; both can be repeated.
    assert_eq!(lane.push(&["m2"]).await[0].status, "queued");
    assert!(all_succeed(&lane.complete(&popped).await));
}

/// More than what stays in memory: a few hundred messages of some kilobytes.
async fn push_much(lane: &Lane) -> Vec<String> {
    let ids: Vec<String> = (0..400).map(|n| format!("m{n}")).collect();
    for some in ids.chunks(20) {
        let item =
            |id: &String| json!({"queue": lane.queue, "transactionId": id, "payload": "x".repeat(10_000)});
        lane.api.push_items(some.iter().map(item).collect::<Value>()).await;
    }
    ids
}

#[tokio::test]
#[ignore = "needs strace"]
async fn a_read_that_fails_is_told_to_who_asked_and_harms_nobody_else() {
    let daemon = on_threads(&[]);
    let lane = Lane::on(Arc::clone(&daemon), "cold");
    let ids = push_much(&lane).await;
    let failing = Injected::errors(daemon.pid(), "pread64", "EIO");
    let path =
        format!("/api/v1/pop/queue/{}?consumerGroup=readers&subscriptionMode=all&batch=10", lane.queue);
    let answer = lane.api.get(&path).await;
    assert_eq!(answer.status, 500, "{answer:?}");
    assert!(answer.text.contains("Input/output error") && answer.text.contains(".seg"), "{answer:?}");
    let other = Lane::on(Arc::clone(&daemon), "other");
    other.push(&["m1"]).await;
    assert_eq!(other.ids().await, ["m1"]);
    assert_eq!(other.api.health().await["phase"], "ready");
    drop(failing);
    assert_eq!(lane.pop(10).await.ids(), ids[..10], "what could not be read was not passed");
}

#[tokio::test]
#[ignore = "needs strace"]
async fn where_no_file_can_be_made_pushes_are_refused_and_nothing_else() {
    let daemon = on_threads(&[]);
    let lane = Lane::on(Arc::clone(&daemon), "full");
    lane.push(&["m1", "m2"]).await;
    let failing = Injected::errors(daemon.pid(), "renameat2", "ENOSPC");
    let refused = push_until_full(&lane, 0).await;
    let popped = lane.pop(1).await;
    assert!(all_succeed(&lane.complete(&popped).await));
    drop(failing);
    let stored = push_until_taken(&lane, refused).await;
    assert_eq!(stored, refused + 2, "what was refused was not stored");
}

/// Pushes messages of 100 kB one by one until one is refused for want of space. Its number.
async fn push_until_full(lane: &Lane, first: u64) -> u64 {
    for number in first..first + 10_000 {
        let answer = push_large(lane, number).await;
        if answer != 201 {
            assert_eq!(answer, 507);
            let begun = Instant::now();
            while lane.api.get("/health").await.status != 503 {
                assert!(begun.elapsed() < PATIENCE, "pushes are refused and it is healthy");
            }
            assert_eq!(lane.api.health().await["phase"], "full");
            return number;
        }
    }
    panic!("the disk never got full");
}

async fn push_large(lane: &Lane, number: u64) -> u16 {
    let item =
        json!({"queue": lane.queue, "transactionId": format!("n{number}"), "payload": "x".repeat(100_000)});
    let answer = lane.api.post("/api/v1/push", &json!({"items": [item]})).await;
    if answer.status == 507 {
        let error = answer.json();
        assert_eq!(error["code"], "storage_full");
        assert!(error["error"].as_str().unwrap().contains("bytes"), "{error}");
    }
    answer.status.as_u16()
}

/// Repeats a push until it is taken, without a restart. The offset that it got.
async fn push_until_taken(lane: &Lane, number: u64) -> u64 {
    wait::until(async || push_large(lane, number).await == 201).await;
    let again = json!([{"queue": lane.queue, "transactionId": format!("n{number}"), "payload": 0}]);
    lane.api.push_items(again).await[0].offset
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_full_disk_refuses_pushes_lets_consumers_go_on_and_stops_no_start() {
    let disk = SmallDisk::new(48 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let (lane, other) = (Lane::on(Arc::clone(&daemon), "filled"), Lane::on(Arc::clone(&daemon), "other"));
    other.push(&["m1", "m2", "m3"]).await;
    let refused = push_until_full(&lane, 0).await;
    let filler = disk.fill();
    assert!(all_succeed(&other.complete(&other.pop(1).await).await), "consumers go on");
    daemon.kill();
    daemon.restart();
    assert!(all_succeed(&other.complete(&other.pop(1).await).await), "without a free byte, too");
    let read = lane.pop_with(&[("batch", "1000")]).await;
    assert_eq!(read.ids(), (0..refused).map(|n| format!("n{n}")).collect::<Vec<_>>());
    assert_eq!(push_large(&lane, refused).await, 507);
    // Somebody else gives space back, and then the daemon itself does.
    std::fs::remove_file(filler).unwrap();
    assert_eq!(other.ids().await, ["m3"]);
    assert_eq!(lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status, 200);
    assert_eq!(push_until_taken(&lane, refused).await, 0);
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn erasing_a_seventh_of_each_segment_frees_a_full_disk() {
    let disk = SmallDisk::new(40 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304", "--log-compression=off"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let lane = Lane::on(daemon, "filled");
    let item =
        |number| json!({"queue": lane.queue, "partition": format!("p{number}"), "payload": "x".repeat(9000)});
    let push = json!({"items": (0..7).map(item).collect::<Value>()});
    while lane.api.post("/api/v1/push", &push).await.status == 201 {}
    let path = format!("/api/v1/resources/queues/{}/partitions/p3", lane.queue);
    assert_eq!(lane.api.delete(&path).await.status, 200);
    lane.api.post("/api/v1/compaction?erase=true", &json!({})).await;
    let erasure = async || lane.api.get("/api/v1/compaction").await.json()["erasure"].take();
    wait::until(async || erasure().await["members"][0]["round"] == 1).await;
    assert_eq!(erasure().await["skippedSegments"], 0);
    push_until_taken(&lane, 0).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn key_value_writes_leave_space_for_checkpoints_and_deletions() {
    let disk = SmallDisk::new(48 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let api = Api::of(Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags)));
    let (path, body) =
        (|n| format!("/api/v1/kv/filled/{n}"), json!({"value": "x".repeat(50_000), "forever": true}));
    let mut stored = 0;
    // The disk is full when a pause for checkpoints no longer helps.
    for _ in 0..5 {
        while api.put(&path(stored), &body).await.status != 507 {
            stored += 1;
            assert!(stored < 1000, "the disk holds fewer values");
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert!(stored > 80, "{stored}");
    api.daemon.kill();
    api.daemon.restart();
    for n in 0..stored {
        assert_eq!(api.delete(&path(n)).await.json()["applied"], true, "{n}");
    }
    // Overwrites produce more log than the disk holds.
    for _ in 0..1000 {
        wait::until(async || api.put(&path(0), &body).await.status == 200).await;
    }
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn the_recovery_window_is_shortened_before_pushes_are_rejected() {
    let disk = SmallDisk::new(48 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304", "--log-recovery-window-seconds=1d"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "filled");
    let capacity = push_until_full(&lane, 0).await;
    assert_eq!(lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status, 200);
    for number in 0..capacity / 2 {
        push_until_taken(&lane, number).await;
    }
    daemon.expect_log("the recovery window was shortened");
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn bulk_pushes_are_written_once_into_space_that_a_full_disk_cannot_take() {
    let disk = SmallDisk::new(96 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "bulk");
    let segments = || std::fs::read_dir(daemon.data().join("segments")).unwrap();
    let segment_bytes = || segments().flat_map(|file| file?.metadata()).map(|file| file.len()).sum::<u64>();
    let mut pushed = 0;
    while segment_bytes() < 24 << 20 {
        assert_eq!(push_large(&lane, pushed).await, 201);
        pushed += 1;
    }
    let counters = std::fs::read_to_string(format!("/proc/{}/io", daemon.pid())).unwrap();
    let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap();
    assert!(written.parse::<u64>().unwrap() < segment_bytes() * 3 / 2, "{written} for {}", segment_bytes());
    disk.fill();
    let stored = push_until_full(&lane, pushed).await;
    assert!(stored > pushed, "the allocated segments take more messages");
    daemon.kill();
    daemon.restart();
    let mut read = Vec::new();
    while (read.len() as u64) < stored {
        let popped = lane.pop(1000).await;
        assert!(!popped.ids().is_empty() && all_succeed(&lane.complete(&popped).await));
        read.extend(popped.ids().iter().map(ToString::to_string));
    }
    assert_eq!(read, (0..stored).map(|n| format!("n{n}")).collect::<Vec<_>>());
}

/// Small cursor files, so that soon there is no next one. What is left of the last is not for pushes.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_disk_without_room_for_a_cursor_file_is_full_before_nothing_can_be_committed() {
    let disk = SmallDisk::new(48 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let lane = Lane::on(Arc::clone(&daemon), "acks");
    let ids: Vec<String> = (0..300).map(|number| format!("m{number}")).collect();
    lane.push(&ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let filler = disk.fill();
    let mut acks = 0;
    while lane.api.health().await["phase"] == "ready" {
        assert!(all_succeed(&lane.complete(&lane.pop(1).await).await), "after {acks}");
        acks += 1;
    }
    assert_eq!(lane.api.health().await["phase"], "full", "after {acks}");
    assert_eq!(push_large(&lane, 0).await, 507);
    assert!(all_succeed(&lane.complete(&lane.pop(1).await).await), "consumers go on");
    std::fs::remove_file(filler).unwrap();
    push_until_taken(&lane, 0).await;
}

#[tokio::test]
async fn a_log_that_cannot_be_written_ends_nothing_and_holds_up_nobody() {
    let is_full = "exec \"$0\" \"$@\" 2>/dev/full";
    let is_never_read = "pipe=$(mktemp -u) && mkfifo $pipe && exec 3<>$pipe && rm $pipe \
        && head -c 65536 /dev/zero >&3 && exec \"$0\" \"$@\" 2>&3";
    for through in [is_full, is_never_read] {
        let daemon = Arc::new(Daemon::start_through(&["sh", "-c", through], None, &["--log-filter=debug"]));
        let lane = Lane::on(Arc::clone(&daemon), "unheard");
        lane.push(&["m1"]).await;
        assert_eq!(lane.pop(1).await.ids(), ["m1"]);
        assert_eq!(daemon.terminate(PATIENCE).0.code(), Some(0));
    }
}
