//! Faults of the stored data: flipped bits, full disks, and a copy of all data under load.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use testkit::api::Api;
use testkit::chance::Chance;
use testkit::cluster::{eventually, metric};
use tokio::time::sleep;

use crate::clients::confirmed_push;
use crate::cluster::{Cluster, RESERVE_BYTES, SEGMENT_BYTES, view};
use crate::disk::{self, FlippedBit};
use crate::gate;
use crate::network::name;

/// A queue that fills the first segments and is never deleted.
const SAMPLES: &str = "samples";
/// A queue that exists only during a fault.
const BALLAST: &str = "ballast";
const MESSAGE_BYTES: usize = 250_000;
const MESSAGES_PER_SEGMENT: usize = SEGMENT_BYTES / MESSAGE_BYTES;
/// The segments in which bits are flipped. One more is filled, so that these are sealed.
const SAMPLE_SEGMENTS: usize = 4;
const SAMPLE_MESSAGES: usize = (SAMPLE_SEGMENTS + 1) * MESSAGES_PER_SEGMENT;

const FETCHED: &str = "queen_cluster_fetched_bytes_total";
const REPAIRED: &str = "queen_cluster_repaired_files_total";
const SNAPSHOTS: &str = "queen_cluster_snapshots_started_total";

fn marker(queue: &str, number: usize) -> String {
    format!("<{queue} {number}>")
}

fn payload(queue: &str, number: usize) -> String {
    marker(queue, number) + &"x".repeat(MESSAGE_BYTES)
}

async fn push(api: &Api, queue: &str, messages: usize) {
    for number in 0..messages {
        let item = json!({"queue": queue, "transactionId": testkit::unique(queue), "payload": payload(queue, number)});
        let body = json!({"items": [item]});
        eventually(async || confirmed_push(api, &body).await).await;
    }
}

async fn delete_ballast(api: &Api) {
    let path = format!("/api/v1/resources/queues/{BALLAST}");
    let response = eventually(async || Some(api.delete(&path).await).filter(|it| it.status != 503)).await;
    assert!([200, 404].contains(&response.status.as_u16()), "{response:?}");
}

/// Call this before any other load starts.
pub(crate) async fn store_samples(api: &Api) {
    push(api, SAMPLES, SAMPLE_MESSAGES).await;
}

pub(crate) async fn check_samples(api: &Api) {
    let group = testkit::unique("reader");
    let query = [("consumerGroup", group.as_str()), ("subscriptionMode", "all"), ("batch", "100")];
    let popped = api.pop(&format!("/queue/{SAMPLES}"), &query).await;
    let expected = (0..SAMPLE_MESSAGES).map(|number| payload(SAMPLES, number));
    assert!(popped.messages.into_iter().map(|it| it.data).eq(expected), "a sample was lost or changed");
}

/// Flips a bit on two nodes, and optionally wipes a third. Returns the most bytes that one repair fetched.
pub(crate) async fn flip_bits(cluster: &mut Cluster, wipes: bool, chance: &mut Chance) -> u64 {
    let first = chance.index(cluster.nodes.len());
    let [second, third] = [1, 2].map(|step| (first + step) % cluster.nodes.len());
    // The same segment may be hit twice only if the third copy remains.
    let segment = chance.index(SAMPLE_SEGMENTS);
    let distance = chance.between(u64::from(wipes), SAMPLE_SEGMENTS as u64 - 1) as usize;
    if wipes {
        cluster.kill(third);
        cluster.wipe(third);
    }
    let mut flips = Vec::new();
    for (node, segment) in [(first, segment), (second, (segment + distance) % SAMPLE_SEGMENTS)] {
        let (api, marker) = (cluster.nodes[node].clone(), marker(SAMPLES, segment * MESSAGES_PER_SEGMENT));
        let before = (metric(&api, FETCHED).await, metric(&api, REPAIRED).await);
        cluster.mark(&format!("a bit of {marker} is flipped on {}", name(node)));
        let bit = FlippedBit::after(&marker, &cluster.data(node), chance.index(8 * MESSAGE_BYTES));
        flips.push((api, bit, before));
    }
    if wipes {
        cluster.start(third);
    }
    let mut most = 0;
    for (api, bit, (fetched, repaired)) in flips {
        eventually(async || (bit.is_repaired() && metric(&api, REPAIRED).await > repaired).then_some(()))
            .await;
        let bytes = (metric(&api, FETCHED).await - fetched) as u64;
        assert!(
            (1..=2 * SEGMENT_BYTES as u64).contains(&bytes),
            "the repair of one bit fetched {bytes} bytes"
        );
        most = most.max(bytes);
    }
    most
}

/// Shrinks a node's disk, and pushes more than fits on it. The other nodes must take the pushes.
pub(crate) async fn fill_disk(cluster: &Cluster, node: usize, chance: &mut Chance) {
    let size = cluster.nodes.len();
    let api = &cluster.nodes[(node + 1) % size];
    cluster.mark(&format!("the disk of {} shrinks", name(node)));
    disk::leave_free(&cluster.data(node), RESERVE_BYTES as u64 / 2);
    push(api, BALLAST, RESERVE_BYTES / MESSAGE_BYTES).await;
    eventually(async || (view(&cluster.nodes[node]).await["role"] == "follower").then_some(())).await;
    gate::expect_degraded(cluster, chance.index(size));
    delete_ballast(api).await;
    cluster.mark("the disk grows");
    disk::leave_free(&cluster.data(node), disk::AMPLE_BYTES);
}

/// Wipes a follower, which must rejoin while more is written than the Raft log retains.
pub(crate) async fn rejoin_under_load(cluster: &mut Cluster, node: usize, leader: usize) {
    let (api, joiner) = (cluster.nodes[leader].clone(), cluster.nodes[node].clone());
    cluster.kill(node);
    cluster.wipe(node);
    cluster.start(node);
    let load = async {
        loop {
            push(&api, BALLAST, 1).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let rejoin = async {
        let has_begun = |view: serde_json::Value| view["snapshot"].is_object() || view["current"] == true;
        eventually(async || has_begun(view(&joiner).await).then_some(())).await;
        // The data is small, so a pause makes its transfer outlast the Raft log.
        cluster.signal(node, Signal::STOP);
        push(&api, BALLAST, 2 * MESSAGES_PER_SEGMENT).await;
        cluster.signal(node, Signal::CONT);
        cluster.wait_until_healthy().await;
    };
    tokio::select! {
        () = load => {}
        () = rejoin => {}
    }
    let snapshots = metric(&joiner, SNAPSHOTS).await;
    assert!((1.0..=2.0).contains(&snapshots), "{} started {snapshots} snapshots", name(node));
    delete_ballast(&api).await;
}
