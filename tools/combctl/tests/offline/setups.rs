//! Directories that several tests begin with, and what is done to them.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use comb_broker::config::Startup;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::cluster::Cluster;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, ctl};

/// Within the payload of the second message of the first frame that `fill_until` makes.
pub(crate) const SECOND_PAYLOAD: u64 = 4096 + 128 + 48 + 1500;

/// The first segment.
pub(crate) const FIRST_SEGMENT: &str = "segments/0000000000000001.seg";

/// A daemon with the smallest files, and a queue on it.
pub(crate) fn small(name: &str) -> (Arc<Daemon>, Lane) {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(Arc::clone(&daemon), name);
    (daemon, lane)
}

/// The same, filled over several sealed segments, of which a checkpoint covers the first ones.
pub(crate) async fn filled(name: &str) -> (Arc<Daemon>, Lane) {
    let (daemon, lane) = small(name);
    fill(&lane).await;
    (daemon, lane)
}

/// A cluster with the smallest files.
pub(crate) async fn cluster(size: usize, flags: &[&str]) -> Cluster {
    let arguments = ["combd"].into_iter().chain(SMALL_FILES.iter().copied()).map(Into::into);
    let config = Startup::load(arguments, std::iter::empty()).unwrap().settings;
    let settings = comb_broker::runtime::broker_settings(&config).engine;
    let init =
        |data: &Path, address: &str| _ = comb_cluster::replication::init(data, address, &settings).unwrap();
    Cluster::start(size, flags, init).await
}

/// The second segment that `consumed` fills.
pub(crate) const SECOND_SEGMENT: &str = "segments/0000000000000002.seg";

/// The second of its cursor files.
pub(crate) const SECOND_CURSORS: &str = "cursors/0000000000000002.wal";

/// A daemon with the smallest files, of which several are full of messages and their acknowledgements; there is no checkpoint yet.
pub(crate) async fn consumed(name: &str) -> (Arc<Daemon>, Lane) {
    let (daemon, lane) = small(name);
    let last = ["segments/0000000000000004.seg", "cursors/0000000000000004.wal"];
    let message = json!([{"queue": lane.queue, "partition": lane.partition, "payload": "x".repeat(40_000)}]);
    while !last.iter().all(|file| daemon.data().join(file).exists()) {
        lane.api.push_items(message.clone()).await;
        lane.complete(&lane.pop(1).await).await;
    }
    (daemon, lane)
}

/// The last group that has something in a file, of what `dump` printed.
pub(crate) fn last_group_in(dump: &Said, file: &str) -> u64 {
    let lines = dump.lines();
    lines.iter().rfind(|line| line["file"] == file).unwrap()["seq"].as_u64().unwrap()
}

/// The last line that `dump` prints of a request. An idle daemon may have added a commit with a copy of it.
pub(crate) fn last_change(data: &Path) -> serde_json::Value {
    let lines = ctl(data, &["--json", "dump"]).lines();
    lines.into_iter().rfind(|line| line["kind"] != "previousCommit").unwrap()
}

/// Pushes until there is a checkpoint.
pub(crate) async fn fill(lane: &Lane) {
    let checkpoints = lane.api.daemon.data().join("checkpoints");
    fill_until(lane, || fs::read_dir(&checkpoints).unwrap().next().is_some()).await;
}

/// Pushes a hundred messages of a kilobyte at a time, until it is enough.
pub(crate) async fn fill_until(lane: &Lane, is_enough: impl Fn() -> bool) {
    while !is_enough() {
        lane.api.push_items(hundred(lane)).await;
    }
}

/// A hundred messages of a kilobyte.
pub(crate) fn hundred(lane: &Lane) -> Value {
    let item = json!({"queue": lane.queue, "partition": "p", "payload": "x".repeat(1000)});
    Value::Array(vec![item; 100])
}

/// Writes into a file of a directory that nobody uses.
pub(crate) fn write(data: &Path, file: &str, position: u64, bytes: &[u8]) {
    let file = OpenOptions::new().write(true).open(data.join(file)).unwrap();
    file.write_all_at(bytes, position).unwrap();
}

/// A name for a new directory, and what it goes with.
pub(crate) fn target() -> (TempDir, PathBuf) {
    let home = TempDir::with_prefix("combctl-test-").unwrap();
    let path = home.path().join("copy");
    (home, path)
}

/// The queue of a lane, on another daemon.
pub(crate) fn lane_on(daemon: Daemon, lane: &Lane) -> Lane {
    let new = Lane::on(Arc::new(daemon), "unused");
    Lane { queue: lane.queue.clone(), ..new }
}

/// Zeroes a cursor file from the frame of this line of `dump` on, so that only the messages of the later commits are left.
pub(crate) fn cut_records(data: &Path, line: &Value) {
    let (file, position) = (line["file"].as_str().unwrap(), line["position"].as_u64().unwrap());
    let bytes = fs::metadata(data.join(file)).unwrap().len() - position;
    write(data, file, position, &vec![0; bytes as usize]);
}

/// Thirty timers for a transaction, whose records take four blocks.
pub(crate) fn many_timers() -> Value {
    let timer = |id: u32| json!({"op": "push", "queue": "delayed-jobs", "txn": format!("t{id}"), "data": "x".repeat(400), "delayMs": 3_600_000});
    (0..30).map(timer).collect()
}
