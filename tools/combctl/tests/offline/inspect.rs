//! `combctl inspect` against what was done.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SHARED, SMALL_FILES};

use crate::ctl::{copy, ctl, ctl_still};

/// The row of a table with these values.
fn row<'a>(table: &'a Value, wanted: &[(&str, &str)]) -> &'a Value {
    let fits = |row: &&Value| wanted.iter().all(|(field, value)| row[field] == *value);
    table.as_array().unwrap().iter().find(fits).unwrap_or_else(|| panic!("no {wanted:?} in {table}"))
}

#[tokio::test]
async fn queues_groups_and_cursors_are_as_they_were_left() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "left");
    lane.push(&["a", "b", "c", "d"]).await;
    lane.partition("other").push(&["e"]).await;
    let popped = lane.pop(3).await;
    lane.settle(&popped, &[("a", "completed"), ("b", "completed"), ("c", "dlq")]).await;
    let held = lane.partition("other").pop(1).await;
    daemon.terminate(Duration::from_secs(20));

    let said = ctl_still(&daemon.data(), &["--json", "inspect", "--queue", &lane.queue]);
    assert_eq!(said.status, 0, "{said:?}");
    let seen = said.json();
    let queue = row(&seen["queues"], &[("queue", &lane.queue)]);
    assert_eq!(
        (&queue["messages"], &queue["partitions"], &queue["deadLetters"]),
        (&json!(5), &json!(2), &json!(1))
    );
    let group = row(&seen["groups"], &[("group", &lane.group)]);
    assert_eq!((&group["waiting"], &group["leases"]), (&json!(2), &json!(1)), "{group}");
    let cursor = row(&seen["cursors"], &[("group", &lane.group), ("partition", "Default")]);
    assert_eq!((&cursor["next"], &cursor["leaseId"]), (&json!(3), &Value::Null));
    let cursor = row(&seen["cursors"], &[("group", &lane.group), ("partition", "other")]);
    assert_eq!(cursor["leaseId"], held.lease_id);
    assert_eq!(seen["superblock"]["cleanSeq"], seen["log"]["lastSeq"]);
    assert_eq!(seen["log"]["watermark"], seen["log"]["lastSeq"]);

    let text = ctl_still(&daemon.data(), &["inspect"]);
    assert!(text.out.contains(&lane.queue), "{text:?}");
    assert_eq!(ctl_still(&daemon.data(), &["inspect", "--queue", "nobody's"]).status, 2);
}

#[tokio::test]
async fn segments_show_how_much_of_them_is_still_needed() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(Arc::clone(&daemon), "segments");
    let items: Vec<Value> = (0..100)
        .map(|_| json!({"queue": lane.queue, "partition": "p", "payload": "x".repeat(1000)}))
        .collect();
    let second = daemon.data().join("segments/0000000000000002.idx");
    while !second.exists() {
        lane.api.push_items(Value::Array(items.clone())).await;
    }
    let seen = ctl(&daemon.data(), &["--json", "inspect"]).json();
    assert!(seen["liveProcess"].is_string());
    let segments = seen["segments"].as_array().unwrap();
    assert!(segments.len() >= 2, "{seen}");
    assert_eq!(segments[0]["liveRatio"], 1.0);
    let live: u64 = segments.iter().map(|segment| segment["live"].as_u64().unwrap()).sum();
    assert_eq!(row(&seen["queues"], &[("queue", &lane.queue)])["messages"], live);
}

#[tokio::test]
async fn where_a_start_would_be_refused_the_rest_is_shown() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "refused");
    for id in ["a", "b", "c", "d", "e"] {
        lane.push(&[id]).await;
    }
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    let path = damaged.path().join("cursors/0000000000000001.wal");
    fs::OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"damage", 4096 + 200).unwrap();

    let said = ctl_still(damaged.path(), &["--json", "inspect"]);
    assert_eq!(said.status, 1, "{said:?}");
    let why = said.json()["refused"].as_str().unwrap().to_owned();
    assert!(why.contains("0000000000000001.wal") && why.contains("byte 4096"), "{why}");
    assert!(row(&said.json()["files"], &[("kind", "segments")])["bytes"].as_u64().unwrap() > 0);
}
