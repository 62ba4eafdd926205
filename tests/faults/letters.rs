//! Dead letters with long reasons in little memory and on a full disk.

use std::sync::Arc;

use serde_json::json;
use testkit::cluster::eventually;
use testkit::lane::Lane;
use testkit::letters::{assert_whole, fail, fail_pushed, purge};
use testkit::{Daemon, SMALL_FILES};

use crate::machine::{SmallDisk, SmallMemory};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to make a control group"]
async fn reasons_that_exceed_the_memory_can_be_stored_recovered_and_purged() {
    // In memory, each would take 10 KB.
    const LETTERS: usize = 7_000;
    let memory = SmallMemory::new(64 << 20);
    let daemon = Arc::new(Daemon::start_through(&["sh", "-c", &memory.enter()], None, &[]));
    let lane = Lane::on(Arc::clone(&daemon), "reasons");
    fail(&lane, 0..LETTERS).await;
    daemon.kill();
    daemon.restart();
    for n in [0, LETTERS - 1] {
        assert_whole(&lane, &format!("&transactionId=m{n}"), [n]).await;
    }
    assert_eq!(purge(&lane, "").await, LETTERS as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a small disk"]
async fn long_reasons_are_stored_recovered_and_purged_on_a_full_disk() {
    let disk = SmallDisk::new(48 << 20);
    let flags = [SMALL_FILES, &["--log-reserve-bytes=16777216"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.path().join("data")), &flags));
    let (lane, large) = (Lane::on(Arc::clone(&daemon), "reasons"), Lane::on(Arc::clone(&daemon), "large"));
    fail(&lane, 0..200).await;
    let item = |n: usize| json!({"queue": lane.queue, "partition": format!("late{n}"), "transactionId": format!("m{n}"), "payload": n});
    lane.api.push_items((200..260).map(item).collect()).await;
    let push = json!({"items": [{"queue": large.queue, "payload": "x".repeat(100_000)}]});
    while lane.api.post("/api/v1/push", &push).await.status == 201 {}
    assert_eq!(lane.api.post("/api/v1/push", &push).await.status, 507);

    fail_pushed(&lane, 60).await;
    daemon.kill();
    daemon.restart();
    assert_whole(&lane, "", 0..260).await;
    assert_eq!(purge(&lane, "").await, 260);
    eventually(async || (lane.api.post("/api/v1/push", &push).await.status == 201).then_some(())).await;
}
