//! Segments that exist only in the archive.

mod checks;
mod copies;
mod corruption;
mod erasure;
mod lifetime;
mod owners;
mod reads;
mod recovery;
mod released;

use std::collections::BTreeMap;

use serde_json::json;
use testkit::cluster::eventually;

use super::*;
use crate::setups::{FIRST_SEGMENT, lane_on};

const TIERED: &[&str] = &["--tiering-local-bytes=1", "--tiering-cache-bytes=8MiB", "--log-compression=idle"];

/// Snapshots and their retention take seconds.
const HASTY: &[&str] = &["--archive-snapshot-interval-seconds=1", "--archive-retention-seconds=1"];

const FIRST_INDEX: &str = "segments/0000000000000001.idx";

/// Enough for three sealed segments.
const MESSAGES: u64 = 320;

/// 10 KB that compress to about half.
fn payload(number: u64) -> String {
    let next = |state: &u64| {
        Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
    };
    std::iter::successors(Some(number), next).take(640).map(|word| format!("{word:016x}")).collect()
}

fn item(lane: &Lane, number: u64) -> Value {
    json!({"queue": lane.queue, "partition": lane.partition, "transactionId": number.to_string(), "payload": payload(number)})
}

/// Pushes messages to these partitions in turn. Their ids leave the deduplication window at once.
async fn fill(lanes: &[Lane], messages: u64) {
    for lane in lanes {
        lane.configure(json!({"dedupWindowSeconds": 0})).await;
    }
    for first in (0..messages).step_by(10) {
        let items = (first..first + 10).map(|number| item(&lanes[number as usize % lanes.len()], number));
        lanes[0].api.push_items(items.collect()).await;
    }
}

fn is_stub(data: &Path, file: &str) -> bool {
    fs::read(data.join(file)).is_ok_and(|bytes| bytes.starts_with(b"CbRm"))
}

/// Waits until the first segments and their indexes are stubs.
async fn offloaded(daemon: &Daemon, segments: u64) {
    let is_done =
        || (1..=segments).all(|number| is_stub(&daemon.data(), &format!("segments/{number:016}.idx")));
    eventually(async || is_done().then_some(())).await;
}

async fn tiered(archive: &Archive) -> (Arc<Daemon>, Lane) {
    let (daemon, lane) = archive.start().await;
    fill(std::slice::from_ref(&lane), MESSAGES).await;
    offloaded(&daemon, 3).await;
    (daemon, lane)
}

fn pop_path(lane: &Lane) -> String {
    format!(
        "/api/v1/pop/queue/{}?consumerGroup={}&subscriptionMode=all&autoAck=true&batch=50",
        lane.queue, lane.group
    )
}

/// Consumes a queue, and checks the payloads and that no partition has a gap. Returns the number of messages.
async fn drain(lane: &Lane) -> u64 {
    let mut next = BTreeMap::<String, u64>::new();
    loop {
        let response =
            eventually(async || Some(lane.api.get(&pop_path(lane)).await).filter(|it| it.status != 503))
                .await;
        if response.status == 204 {
            return next.values().sum();
        }
        assert_eq!(response.status, 200, "{response:?}");
        for message in response.json()["messages"].as_array().unwrap() {
            if let Ok(number) = message["transactionId"].as_str().unwrap().parse() {
                let offset = next.entry(message["partition"].to_string()).or_default();
                assert!(
                    message["offset"] == *offset && message["data"] == payload(number),
                    "message {number}"
                );
                *offset += 1;
            }
        }
    }
}

/// The objects that hold a segment.
fn copy_of(archive: &Archive, segment: u64) -> Vec<String> {
    archive
        .objects("segments")
        .into_iter()
        .filter(|name| name.contains(&format!("/{segment:016}-")))
        .collect()
}

async fn delete_queue(lane: &Lane) {
    let response = lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    assert_eq!(response.status, 200, "{response:?}");
}
