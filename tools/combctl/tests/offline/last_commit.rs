//! What `combctl salvage` keeps and reports if one of the last commits is damaged.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::ctl;
use crate::live::Cli;
use crate::setups::{lane_on, small, target, write};

const MESSAGES: usize = 12;

/// Together they are too large to have a copy in the cursor file.
fn items(queue: &str) -> Value {
    let item = |number| json!({"queue": queue, "partition": format!("p{number}"), "transactionId": format!("m{number}"), "payload": "x".repeat(6_000)});
    (0..MESSAGES).map(item).collect()
}

/// Erases a block in the middle of the last message frame, and returns the seq of its commit.
fn damage_last_messages(data: &Path) -> u64 {
    let dump = ctl(data, &["--json", "dump"]).lines();
    let runs: Vec<_> =
        dump.iter().filter(|line| line["file"].as_str().unwrap().starts_with("segments")).collect();
    let seq = runs.last().unwrap()["seq"].as_u64().unwrap();
    let first = runs.iter().find(|line| line["seq"] == seq).unwrap();
    let block = first["position"].as_u64().unwrap() / 4096 + 4;
    write(data, first["file"].as_str().unwrap(), block * 4096, &[0; 4096]);
    seq
}

/// Kills the daemon, and erases the cursor frames after its last commit with messages, so that nothing shows that it was durable.
pub(crate) fn kill_during_last_push(daemon: &Daemon) {
    daemon.kill();
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let seq = &dump.iter().rfind(|line| line["kind"] == "message").unwrap()["seq"];
    let is_record =
        |line: &&Value| line["seq"] == *seq && line["file"].as_str().unwrap().starts_with("cursors");
    let first = dump.iter().find(is_record).unwrap();
    let (file, frame) =
        (first["file"].as_str().unwrap(), first["position"].as_u64().unwrap() as usize / 4096);
    let bytes = std::fs::read(daemon.data().join(file)).unwrap();
    let blocks: Vec<_> = bytes.chunks(4096).collect();
    // Every frame starts with the same magic number.
    for block in (frame + 1..blocks.len()).filter(|block| blocks[*block][..4] == blocks[frame][..4]) {
        write(&daemon.data(), file, block as u64 * 4096, &[0; 4096]);
    }
}

async fn pop_all(lane: &Lane, group: &str) -> Vec<Value> {
    let query = format!("consumerGroup={group}&subscriptionMode=all&batch=99&partitions=64");
    let response = lane.api.get(&format!("/api/v1/pop/queue/{}?{query}", lane.queue)).await;
    if response.status == 204 { Vec::new() } else { response.json()["messages"].as_array().unwrap().clone() }
}

fn ack(message: &Value, status: &str) -> Value {
    let [id, partition, lease, group] =
        ["transactionId", "partitionId", "leaseId", "consumerGroup"].map(|field| &message[field]);
    json!({"type": "ack", "transactionId": id, "partitionId": partition, "leaseId": lease, "consumerGroup": group, "status": status})
}

fn waiting(data: &Path) -> Value {
    let groups = ctl(data, &["--json", "inspect"]).json()["groups"].take();
    groups.as_array().unwrap().iter().map(|group| group["waiting"].clone()).collect()
}

#[tokio::test]
async fn a_last_transaction_keeps_its_acks_and_its_intact_messages() {
    let (daemon, lane) = small("inputs");
    lane.api.push_items(items(&lane.queue)).await;
    let mut operations: Vec<_> = pop_all(&lane, "g").await.iter().map(|it| ack(it, "completed")).collect();
    assert_eq!(operations.len(), MESSAGES);
    operations.push(json!({"type": "push", "items": items("outputs")}));
    let response = lane.api.post("/api/v1/transaction", &json!({"operations": operations})).await.json();
    assert_eq!(response["success"], true, "{response}");
    daemon.terminate(Duration::from_secs(20));
    let (data, (_home, saved)) = (daemon.data(), target());
    let seq = damage_last_messages(&data);

    let said = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]);
    let report = said.json();
    assert!(said.status == 1 && report["lastSeq"].as_u64() >= Some(seq), "{said:?}");
    assert_eq!((&report["groupsBehind"], &report["messages"]), (&json!(0), &json!(0)), "{said:?}");
    assert_eq!(waiting(&saved), json!([0]));
    let kept = ctl(&saved, &["export", "outputs"]).out.lines().count() as u64;
    // The block has parts of two messages.
    assert_eq!(kept, MESSAGES as u64 - 2);
    assert!(report["notes"].to_string().contains(&format!("beginning with seq {seq}")), "{said:?}");
    assert_eq!(report["possibleInputs"].as_array().unwrap().len(), MESSAGES);
}

#[tokio::test]
async fn a_replay_in_a_commit_that_may_be_torn_is_exported_with_its_group() {
    let (daemon, lane) = small("replayed");
    lane.api.push_items(items(&lane.queue)).await;
    for (group, status) in [("other", "completed"), ("failing", "dlq")] {
        let operations: Vec<_> = pop_all(&lane, group).await.iter().map(|it| ack(it, status)).collect();
        let response = lane.api.post("/api/v1/transaction", &json!({"operations": operations})).await.json();
        assert_eq!(response["success"], true, "{response}");
    }
    let replay = format!("/api/v1/dlq/replay?queue={}", lane.queue);
    assert_eq!(lane.api.post(&replay, &json!({"scope": "group"})).await.status, 200);
    kill_during_last_push(&daemon);
    let (data, (_home, saved)) = (daemon.data(), target());
    let seq = damage_last_messages(&data);

    let said = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]);
    let report = said.json();
    assert_eq!((&report["lastSeq"], &report["deadLetterReplays"]), (&json!(seq - 1), &json!(0)), "{said:?}");
    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    Cli::of(&new).text(&format!("import {}", report["messagesIn"].as_str().unwrap()));
    assert_eq!(pop_all(&new, "other").await.len(), 0);
    assert_eq!(
        pop_all(&new, "failing").await.len() + new.group("failing").dead_letters().await.len(),
        MESSAGES
    );
}

#[tokio::test]
async fn a_last_commit_that_has_left_only_a_damaged_block_or_nothing_is_not_reported_as_no_loss() {
    for (filler, status, note) in [(0xAB, 1, "is incomplete"), (0, 0, "did not stop cleanly")] {
        let (daemon, lane) = small("cut");
        lane.push(&["a"]).await;
        let timer = json!([{"op": "push", "queue": "later", "txn": "t", "data": 1, "delayMs": 3_600_000}]);
        assert_eq!(lane.api.post("/api/v1/timers", &timer).await.status, 200);
        daemon.kill();
        let (data, (_home, saved)) = (daemon.data(), target());
        let last = crate::setups::last_change(&data);
        let (file, block) =
            (last["file"].as_str().unwrap(), last["position"].as_u64().unwrap() / 4096 * 4096);
        // After a power cut, this file may not name the commit.
        std::fs::remove_file(data.join("DURABLE")).unwrap();
        write(&data, file, block, &[0; 16_384]);
        write(&data, file, block, &[filler; 4096]);
        // An idle daemon also writes a no-op frame to the segment, which would show that the commit was durable.
        let first =
            ctl(&data, &["--json", "dump"]).lines().into_iter().rfind(|it| it["kind"] == "message").unwrap();
        write(
            &data,
            first["file"].as_str().unwrap(),
            first["position"].as_u64().unwrap().next_multiple_of(4096),
            &[0; 16_384],
        );
        let said = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]);
        assert!(said.status == status && said.json()["lostMessagesIsMinimum"] == true, "{said:?}");
        assert!(status == 0 || said.json()["notes"].to_string().contains(note), "{said:?}");
        for command in [&["verify"][..], &["export", &lane.queue]] {
            let said = ctl(&data, command);
            assert!(said.status == status && (status == 1 || said.error.contains(note)), "{said:?}");
        }
    }
}

#[tokio::test]
async fn a_damaged_copy_of_an_unwritten_message_frame_costs_only_the_messages_in_its_block() {
    let (daemon, lane) = small("copied");
    lane.push(&["first"]).await;
    let item = |number| json!({"queue": lane.queue, "partition": lane.partition, "transactionId": format!("m{number}"), "payload": "x".repeat(250)});
    lane.api.push_items((0..40).map(item).collect()).await;
    lane.push(&["later"]).await;
    lane.push(&["last"]).await;
    daemon.kill();
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let first = dump.iter().find(|line| line["fields"]["transactionId"] == "m0").unwrap();
    let (segment, cursors) = (first["file"].as_str().unwrap(), "cursors/0000000000000001.wal");
    let bytes = std::fs::read(daemon.data().join(cursors)).unwrap();
    let frame = bytes.windows(250).position(|it| it == [b'x'; 250]).unwrap() as u64 / 4096;
    for block in frame..frame + 3 {
        let (damaged, (_home, saved)) = (crate::ctl::copy(&daemon.data()), target());
        write(damaged.path(), segment, first["position"].as_u64().unwrap() / 4096 * 4096, &[0; 65_536]);
        write(damaged.path(), cursors, block * 4096, &[0xAB; 4096]);
        let said = ctl(damaged.path(), &["salvage", saved.to_str().unwrap()]);
        let kept = ctl(&saved, &["export", &lane.queue]).lines().len();
        assert!(said.status == 1 && (28..43).contains(&kept), "block {block} keeps {kept}: {said:?}");
    }
}

/// The file and the position of the last cursor frame that `dump` shows with this text.
fn frame_with(data: &Path, text: &str) -> (String, u64) {
    let dump = ctl(data, &["--json", "dump"]).lines();
    let is_wanted = |line: &&Value| {
        line["file"].as_str().unwrap().starts_with("cursors") && line.to_string().contains(text)
    };
    let line = dump.iter().rfind(is_wanted).unwrap();
    (line["file"].as_str().unwrap().to_owned(), line["position"].as_u64().unwrap())
}

#[tokio::test]
async fn the_messages_of_a_lost_last_commit_are_not_exported_if_the_state_delivers_them_again() {
    for is_timer in [false, true] {
        let (daemon, lane) = small("repeated");
        let item = json!({"queue": lane.queue, "partition": lane.partition, "payload": "x".repeat(40_000)});
        if is_timer {
            let timer =
                json!({"op": "push", "queue": lane.queue, "txn": "a", "data": item["payload"], "delayMs": 1});
            lane.api.ask("/api/v1/timers", &json!({"operations": [timer]})).await;
            testkit::wait::until(async || !pop_all(&lane, "g").await.is_empty()).await;
        } else {
            lane.api.push_items(json!([item])).await;
            let operations = [ack(&pop_all(&lane, "g").await[0], "dlq")];
            lane.api.ask("/api/v1/transaction", &json!({"operations": operations})).await;
        }
        daemon.kill();
        let (data, (_home, saved)) = (daemon.data(), target());
        let (file, position) = frame_with(&data, if is_timer { "rowRemoved" } else { "\"deadLetter\"" });
        let bytes = std::fs::metadata(data.join(&file)).unwrap().len();
        write(&data, &file, position, &vec![0; (bytes - position) as usize]);
        let said = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]);
        assert!(said.status == 1 && said.json()["messages"] == 0, "{said:?}");
    }
}

#[tokio::test]
async fn a_transaction_that_has_lost_its_message_and_its_records_is_not_restored_by_half() {
    let (daemon, lane) = small("inputs");
    lane.push(&["order"]).await;
    let push = json!({"type": "push", "items": [{"queue": lane.queue, "partition": lane.partition, "payload": "findable-output"}]});
    let operations = [ack(&pop_all(&lane, "g").await[0], "completed"), push];
    let key = json!({"op": "put", "ns": "n", "key": "invoiced", "value": 1, "forever": true});
    lane.api.ask("/api/v1/transaction", &json!({"operations": operations, "kv": [key]})).await;
    lane.api.push_items(items("later")).await;
    daemon.terminate(Duration::from_secs(20));
    let (data, (_home, saved)) = (daemon.data(), target());
    for path in ["segments", "cursors"].iter().flat_map(|it| testkit::fixtures::children(&data.join(it))) {
        if let Some(at) = std::fs::read(&path).unwrap().windows(15).position(|it| it == b"findable-output") {
            write(&data, path.to_str().unwrap(), at as u64 / 4096 * 4096, &[0; 4096]);
        }
    }
    let said = ctl(&data, &["salvage", saved.to_str().unwrap()]);
    assert!(said.status == 1 && !said.out.contains("a copy of all its changes"), "{said:?}");
    let restored = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    assert_eq!(restored.api.get("/api/v1/kv/n/invoiced").await.json()["found"], false);
    assert_eq!(pop_all(&restored, "g").await[0]["transactionId"], "order");
}
