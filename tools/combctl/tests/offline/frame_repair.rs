//! A zeroed block in a large commit costs only the messages that it held.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl};
use crate::live::Cli;
use crate::setups::{lane_on, target, write};

const MESSAGES: usize = 100;

fn payload(number: usize) -> String {
    format!("{number:04}").repeat(150)
}

fn start(flags: &[&str]) -> Lane {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &["--log-compression=off"], flags].concat()));
    Lane { queue: "q".to_owned(), ..Lane::on(daemon, "unused") }
}

/// Writes enough to the cursor files for two checkpoints.
async fn pass_checkpoints(lane: &Lane) {
    for _ in 0..45 {
        lane.api.put("/api/v1/kv/n/k", &json!({"value": "x".repeat(60_000), "forever": true})).await;
    }
}

/// The file and the first block of the frame with this message.
fn frame_of(data: &Path, id: &str) -> (String, u64) {
    let dump = ctl(data, &["--json", "dump"]).lines();
    let line = dump.iter().rfind(|line| line["fields"]["transactionId"] == id).unwrap();
    (line["file"].as_str().unwrap().to_owned(), line["position"].as_u64().unwrap() / 4096 * 4096)
}

#[tokio::test]
async fn the_other_messages_of_a_commit_are_kept_in_their_partitions() {
    for (partitions, what_follows) in [
        (1, "commit"),
        (7, "commit"),
        (100, "commit"),
        (1, "checkpoint"),
        (7, "seal"),
        (1, "seal"),
        (7, "nothing"),
    ] {
        let lane = start(&[]);
        let partition = |number: usize| format!("p{}", number * partitions / MESSAGES);
        let item = |number, id| json!({"queue": "q", "partition": partition(number), "transactionId": id, "payload": payload(number)});
        lane.api
            .push_items((0..MESSAGES).map(|number| item(number, format!("early{number}"))).collect())
            .await;
        lane.api.push_items((0..MESSAGES).map(|number| item(number, format!("m{number}"))).collect()).await;
        let data = lane.api.daemon.data();
        let (file, frame) = frame_of(&data, "m0");
        let filler = json!([{"queue": "filler", "payload": "y".repeat(100_000)}]);
        match what_follows {
            "commit" => drop(lane.api.push_items(filler).await),
            "checkpoint" => pass_checkpoints(&lane).await,
            "seal" => {
                while !data.join(&file).with_extension("idx").exists() {
                    lane.api.push_items(filler.clone()).await;
                }
            }
            _ => {}
        }
        lane.api.daemon.terminate(Duration::from_secs(20));
        for block in [0, 2, 9] {
            let (damaged, (_home, saved)) = (copy(&data), target());
            write(damaged.path(), &file, frame + block * 4096, &[0; 4096]);
            let said = ctl(damaged.path(), &["--json", "salvage", saved.to_str().unwrap()]);
            let case = format!("{partitions} partitions, then {what_follows}, block {block}: {said:?}");
            let mut lines = ctl(&saved, &["export", "q"]).out;
            lines.extend(said.json()["messagesIn"].as_str().map(|path| fs::read_to_string(path).unwrap()));
            let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            let is_kept = |number: &usize| {
                let mut found = lines.iter().filter(|line| line["transactionId"] == format!("m{number}"));
                let is_same = |line: &Value| {
                    line["partition"] == partition(*number) && line["payload"] == payload(*number)
                };
                found
                    .next()
                    .inspect(|line| assert!(is_same(line) && found.next().is_none(), "{case}"))
                    .is_some()
            };
            let lost = (MESSAGES - (0..MESSAGES).filter(is_kept).count()) as u64;
            let (report, counted) = (said.json(), said.json()["lostMessages"].as_u64().unwrap());
            assert!(said.status == 1 && (6..=8).contains(&lost), "{lost} are lost with {case}");
            assert!(counted == lost || (counted < lost && report["lostMessagesIsMinimum"] == true), "{case}");
            let verified = ctl(&saved, &["--json", "verify"]).json();
            assert!(verified["whole"] == true, "{verified} after {case}");
            assert!(what_follows == "nothing" || report["messages"] == 0, "{case}");
        }
    }
}

#[tokio::test]
async fn the_lost_copy_of_a_stored_dead_letter_costs_no_other_state() {
    let lane = start(&["--memory-partitions=4"]);
    let filler = async |count| {
        for _ in 0..count {
            lane.api.push_items(json!([{"queue": "filler", "payload": "y".repeat(60_000)}])).await;
        }
    };
    let fail = async |partition: &str, bytes: usize| {
        let item = json!({"queue": "q", "partition": partition, "transactionId": partition, "payload": "x".repeat(bytes)});
        lane.api.push_items(json!([item])).await;
        let reader = lane.partition(partition);
        assert!(reader.settle(&reader.pop(1).await, &[(partition, "dlq")]).await[0].success);
    };
    filler(1).await;
    fail("a", 1).await;
    fail("b", 1).await;
    let cli = Cli::of(&lane);
    cli.text("queues delete-partition q a --yes");
    filler(20).await;
    cli.text("queues delete filler --yes");
    cli.text("compact --yes");
    fail("c", 20_000).await;
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    let (file, frame) = frame_of(&data, "c");
    pass_checkpoints(&lane).await;
    lane.api.daemon.terminate(Duration::from_secs(20));
    write(&data, &file, frame, &[0; 4096]);
    let report = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]).json();
    assert_eq!((&report["notRestored"], &report["lostMessages"]), (&Value::Null, &json!(1)), "{report}");
}

/// Pushes one message of the same size to each of many partitions.
async fn push_round(lane: &Lane, name: &str) {
    let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "transactionId": format!("{name}{number}"), "payload": payload(number)});
    lane.api.push_items((0..MESSAGES).map(item).collect()).await;
}

fn count_salvaged<const N: usize>(data: &Path, prefixes: [&str; N]) -> [usize; N] {
    let (_home, saved) = target();
    let said = ctl(data, &["--json", "salvage", saved.to_str().unwrap()]);
    assert_eq!(said.json()["messages"], 0, "{said:?}");
    let lines = ctl(&saved, &["export", "q"]).out;
    prefixes.map(|prefix| lines.matches(&format!("\"transactionId\":\"{prefix}")).count())
}

#[tokio::test]
async fn a_stray_block_costs_nothing_of_the_commit_that_it_came_from() {
    let lane = start(&[]);
    for name in ["a", "b", "c"] {
        push_round(&lane, name).await;
    }
    lane.api.daemon.terminate(Duration::from_secs(20));
    let data = lane.api.daemon.data();
    let [(file, a), (_, b), (_, c)] = ["a0", "b0", "c0"].map(|id| frame_of(&data, id));
    let (bytes, block) =
        (fs::read(data.join(&file)).unwrap(), |frame: u64, number: u64| frame + number * 4096);
    for (from, to) in [(block(a, 5), 5), (a, 0), (c, 0), (c, 5), (block(b, 3), 5), (block(b, 7), 5)] {
        let damaged = copy(&data);
        write(damaged.path(), &file, block(b, to), &bytes[from as usize..][..4096]);
        let kept = count_salvaged(damaged.path(), ["a", "b", "c"]);
        assert!(
            kept[0] + kept[2] == 2 * MESSAGES && kept[1] >= MESSAGES - 7,
            "{from} to block {to}: {kept:?}"
        );
    }
}

#[tokio::test]
async fn the_first_frame_of_a_segment_is_repaired_without_its_cursor_frame() {
    let lane = start(&[]);
    push_round(&lane, "a").await;
    let data = lane.api.daemon.data();
    let (file, frame) = frame_of(&data, "a0");
    while data.join("cursors/0000000000000001.wal").exists() {
        pass_checkpoints(&lane).await;
    }
    lane.api.daemon.terminate(Duration::from_secs(20));
    write(&data, &file, frame, &[0; 4096]);
    assert!(count_salvaged(&data, ["a"])[0] >= MESSAGES - 7);
}

#[tokio::test]
async fn an_import_brings_a_lost_message_back() {
    let lane = start(&[]);
    push_round(&lane, "a").await;
    let (data, lines) = (lane.api.daemon.data(), Cli::of(&lane).text("export q"));
    let (file, frame) = frame_of(&data, "a0");
    lane.partition("later").push(&["later"]).await;
    lane.api.daemon.terminate(Duration::from_secs(20));
    write(&data, &file, frame + 400, b"damage");
    let (_home, saved) = target();
    assert_eq!(ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]).json()["lostMessages"], 1);
    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    let said = Cli::of(&new).feed("import - --json", &lines, 0).json();
    assert_eq!((&said["stored"], &said["duplicates"]), (&json!(1), &json!(MESSAGES - 1)));
}
