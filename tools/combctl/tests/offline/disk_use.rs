//! The sizes of queues in the API, the metrics, the live commands and `inspect`, compared with what was pushed.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Startup;
use comb_storage::engine::{Layout, superblock};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::format::run::Runs;
use comb_storage::io::{Fs as _, OpenMode, OsFs};
use comb_storage::log::walk::Walk;
use serde_json::{Value, json};
use testkit::api::Api;
use testkit::cluster::{Cluster, eventually};
use testkit::desk::Desk;
use testkit::fixtures::{children, decompress};
use testkit::lane::Lane;
use testkit::provider::Provider;
use testkit::{Daemon, SMALL_FILES, frames};

use crate::ctl::ctl;
use crate::live::Cli;
use crate::setups::target;

const STOP: Duration = Duration::from_secs(60);
const SCAN: usize = 100_000;

fn start(flags: &[&str]) -> Arc<Daemon> {
    Arc::new(Daemon::start(&[SMALL_FILES, flags].concat()))
}

fn lane(daemon: &Arc<Daemon>, queue: &str) -> Lane {
    Lane { queue: queue.to_owned(), ..Lane::on(Arc::clone(daemon), queue) }
}

/// Pushes one run, and returns its size according to docs/internals/FORMAT.md.
async fn push(lane: &Lane, count: usize, characters: usize) -> u64 {
    let item = json!({"queue": lane.queue, "partition": lane.partition, "payload": "x".repeat(characters)});
    lane.api.push_items(json!(vec![item; count])).await;
    (48 + count * (41 + characters + 2)) as u64
}

/// Each large scan is followed by 50 tiny orders. Returns the size of both queues.
async fn interleave(scans: &Lane, orders: &Lane, rounds: usize) -> (u64, u64) {
    let mut sizes = (0, 0);
    for _ in 0..rounds {
        sizes = (sizes.0 + push(scans, 1, SCAN).await, sizes.1 + push(orders, 50, 10).await);
    }
    sizes
}

async fn consume(lane: &Lane, messages: usize) {
    let popped = lane.pop(messages).await;
    assert_eq!(popped.messages.len(), messages);
    lane.complete(&popped).await;
}

async fn shown(lane: &Lane) -> Value {
    lane.api.get(&format!("/api/v1/resources/queues/{}", lane.queue)).await.json()
}

fn find(rows: &Value, field: &str, name: &str) -> Value {
    rows.as_array().unwrap().iter().find(|row| row[field] == name).unwrap().clone()
}

fn inspected(daemon: &Daemon, queue: &str) -> Value {
    find(&ctl(&daemon.data(), &["--json", "inspect"]).json()["queues"], "queue", queue)
}

/// Checks the size of a queue in every view.
async fn assert_size(lane: &Lane, bytes: u64) {
    let (api, queue) = (Api::of(Arc::clone(&lane.api.daemon)), &lane.queue);
    let views = [
        shown(&Lane { api: api.clone(), ..lane.clone() }).await["retainedBytes"].clone(),
        find(&Cli::of(lane).json("queues list"), "name", queue)["retainedBytes"].clone(),
        find(&api.get("/api/v1/console/queues").await.json()["rows"], "name", queue)["bytes"].clone(),
        inspected(&api.daemon, queue)["bytes"].clone(),
    ];
    assert_eq!(views, [bytes; 4].map(Value::from), "{queue}");
    let sample = format!("queen_queue_stored_bytes{{queue=\"{queue}\"}} {bytes}.0\n");
    eventually(async || api.get("/metrics/prometheus").await.text.contains(&sample).then_some(())).await;
}

fn segments(daemon: &Daemon) -> usize {
    let names = fs::read_dir(daemon.data().join("segments")).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().ends_with(".seg")).count()
}

#[tokio::test]
async fn large_and_tiny_messages_in_shared_segments_keep_their_sizes() {
    let daemon = start(&[]);
    let (scans, orders) = (lane(&daemon, "scans"), lane(&daemon, "orders"));
    let (large, tiny) = interleave(&scans, &orders, 80).await;
    for is_killed in [None, Some(true), Some(false)] {
        if let Some(is_killed) = is_killed {
            if is_killed {
                daemon.kill()
            } else {
                daemon.terminate(STOP);
            }
            daemon.restart();
        }
        assert_size(&scans, large).await;
        assert_size(&orders, tiny).await;
    }
    let partitions = &ctl(&daemon.data(), &["--json", "inspect", "--queue", "orders"]).json()["partitions"];
    assert_eq!(partitions[0]["bytes"], tiny);

    let before = segments(&daemon);
    Cli::of(&scans).text("queues delete Q --yes");
    eventually(async || (segments(&daemon) + 6 <= before).then_some(())).await;
    assert_size(&orders, tiny).await;
    daemon.kill();
    daemon.restart();
    assert_size(&orders, tiny).await;
}

#[tokio::test]
async fn a_full_disk_is_freed_by_deleting_a_queue_that_fills_half_of_each_segment() {
    let daemon = start(&[]);
    let (gone, kept) = (lane(&daemon, "gone"), lane(&daemon, "kept"));
    let mut bytes = 0;
    for _ in 0..60 {
        push(&gone, 1, SCAN).await;
        bytes += push(&kept, 1, SCAN * 2 / 3).await;
    }
    daemon.kill();
    daemon.add_flag("--log-reserve-bytes=1125899906842624");
    daemon.restart();
    let scan = json!({"items": [{"queue": "gone", "payload": "x".repeat(SCAN)}]});
    while gone.api.post("/api/v1/push", &scan).await.status == 201 {}
    assert_eq!(gone.api.health().await["phase"], "full");

    let cli = Cli::of(&gone);
    cli.text("queues delete Q --yes");
    cli.text("status --wait 2m");
    let first = daemon.data().join("segments/0000000000000001.seg");
    let eighth = daemon.data().join("segments/0000000000000008.seg");
    eventually(async || (!first.exists() && !eighth.exists()).then_some(())).await;
    assert_size(&kept, bytes).await;
}

#[tokio::test]
async fn consumed_data_is_reported_with_the_option_that_frees_it() {
    let daemon = start(&["--log-consumed-warning-bytes=1MiB", "--log-retention-sweep-ms=100"]);
    let (scans, orders) = (lane(&daemon, "scans"), lane(&daemon, "orders"));
    let (large, tiny) = interleave(&scans, &orders, 40).await;
    let unread = push(&scans, 1, 10).await;
    let (cli, audit) = (Cli::of(&scans), scans.group("audit"));
    consume(&audit, 1).await;
    consume(&scans, 40).await;
    consume(&orders, 100).await;
    assert_eq!(shown(&scans).await.get("warning"), None, "a group still needs the messages");

    consume(&audit, 39).await;
    let queue = shown(&scans).await;
    assert_eq!(queue["consumedBytes"], large);
    let warning = queue["warning"].as_str().unwrap();
    assert!(warning.contains("3.8 MiB") && warning.contains("completedRetentionSeconds"), "{warning}");
    for line in ["status", "queues list", "queues show Q"] {
        let said = cli.feed(line, "", 0).error;
        assert!(said.contains(warning) && !said.contains("orders"), "{line}: {said}");
    }
    daemon.expect_log("has no retention");
    let problems = &scans.api.get("/api/v1/problems").await.json()["problems"];
    assert_eq!(find(problems, "code", "no_retention")["count"], large);
    let sample = format!("queen_queue_unexpiring_bytes{{queue=\"scans\"}} {large}.0\n");
    eventually(async || scans.api.get("/metrics/prometheus").await.text.contains(&sample).then_some(()))
        .await;

    let before = segments(&daemon);
    cli.text("queues configure Q retentionEnabled=true completedRetentionSeconds=1s --yes");
    assert_eq!(shown(&scans).await.get("warning"), None);
    eventually(async || (segments(&daemon) < before).then_some(())).await;
    eventually(async || (shown(&scans).await["consumedBytes"] == 0).then_some(())).await;
    assert_size(&scans, unread).await;
    assert_size(&orders, tiny).await;
}

#[tokio::test]
async fn a_follower_that_becomes_leader_has_the_sizes_after_partial_expiry() {
    let arguments = ["combd"].iter().chain(SMALL_FILES).map(Into::into);
    let config = Startup::load(arguments, std::iter::empty()).unwrap().settings;
    let settings = comb_broker::runtime::broker_settings(&config).engine;
    let init =
        |data: &Path, address: &str| _ = comb_cluster::replication::init(data, address, &settings).unwrap();
    let cluster = Cluster::start(3, &["--log-retention-sweep-ms=100"], init).await;
    let leader = cluster.leader().await;
    let (mixed, filler) = (lane(&leader.daemon, "mixed"), lane(&leader.daemon, "filler"));
    let mut kept = 0;
    for partition in ["a", "b"].map(|name| mixed.partition(name)) {
        push(&partition, 1, SCAN).await;
        kept += push(&partition, 20, 10).await;
    }
    for _ in 0..25 {
        push(&filler, 1, SCAN).await;
    }
    for name in ["a", "b"] {
        consume(&mixed.partition(name), 1).await;
    }
    mixed.configure(json!({"retentionEnabled": true, "completedRetentionSeconds": 1})).await;
    eventually(async || (shown(&mixed).await["retainedBytes"] == kept).then_some(())).await;
    eventually(async || (inspected(&leader.daemon, "mixed")["bytes"] == kept).then_some(())).await;
    leader.daemon.kill();
    assert_eq!(shown(&lane(&cluster.leader().await.daemon, "mixed")).await["retainedBytes"], kept);
    assert_eq!(inspected(&leader.daemon, "mixed")["bytes"], kept);
}

#[tokio::test]
async fn compressed_runs_and_dead_letters_count_as_they_are_stored() {
    let daemon = start(&[]);
    let (packed, failing) = (lane(&daemon, "packed"), lane(&daemon, "failing"));
    let text = format!("\"{}\"", "abc ".repeat(1000));
    let ids: Vec<String> = (0..20).map(|id| id.to_string()).collect();
    let messages = (0..).zip(&ids).map(|(number, id)| (number, id.as_str(), text.as_str())).collect();
    let body = frames::push(frames::FRAMES, &[("packed", "p", messages)]);
    let sent = body.len() as u64;
    assert_eq!(packed.api.post_bytes("/api/v1/push", "application/x-queen-push", body).await.status, 201);
    let stored = shown(&packed).await["retainedBytes"].as_u64().unwrap();
    assert!((20 * 32..sent + 20 * 32 + 52).contains(&stored) && stored < 4000, "{stored} for {sent}");

    let mut bytes = 0;
    for size in [SCAN, 10, SCAN / 2, 10] {
        bytes += push(&failing, 1, size).await;
        let popped = failing.pop(1).await;
        failing.settle(&popped, &[(popped.ids()[0], "dlq")]).await;
    }
    let largest =
        failing.dead_letters().await.into_iter().max_by_key(|letter| letter.data.to_string().len()).unwrap();
    for copies in [bytes, bytes - SCAN as u64] {
        daemon.terminate(STOP);
        let offline = inspected(&daemon, "failing")["deadLetterBytes"].as_u64().unwrap();
        assert!(offline.abs_diff(copies) < copies / 50, "{offline} for {copies}");
        daemon.restart();
        assert_size(&failing, bytes + offline).await;
        Api::of(Arc::clone(&daemon))
            .delete(&format!("/api/v1/messages/{}/{}", largest.partition_id, largest.transaction_id))
            .await;
    }
    assert_size(&packed, stored).await;
}

#[tokio::test]
async fn a_shared_evidence_archive_is_divided_among_its_queues() {
    let daemon = start(&["--log-retention-sweep-ms=3600000"]);
    let mut lanes = Vec::new();
    for (name, operations) in [("few", 5), ("many", 20)] {
        let desk = Desk::on(Arc::clone(&daemon), name, json!({"retentionHorizonSeconds": 2})).await;
        for number in 0..operations {
            desk.push(&format!("order-{number}"), json!({"total": number})).await;
            let job = desk.reserve().await;
            desk.carry_out(&job, &Provider::new(STOP)).await;
            assert!(desk.ack(&job, "completed").await.success);
        }
        lanes.push(desk.lane);
    }
    let is_archived = || ctl(&daemon.data(), &["--json", "inspect"]).json()["operations"] == json!([]);
    eventually(async || is_archived().then_some(())).await;
    let seen = ctl(&daemon.data(), &["--json", "inspect"]).json();
    let sum = |rows: &str, field: &str| -> u64 {
        seen[rows].as_array().unwrap().iter().map(|row| row[field].as_u64().unwrap()).sum()
    };
    let archive = sum("segments", "usefulBytes") - sum("queues", "bytes");
    for (lane, fifths) in lanes.iter().zip([1, 4]) {
        let live = shown(lane).await["evidenceBytes"].as_u64().unwrap();
        assert!(live.abs_diff(archive * fifths / 5) < archive / 25, "{live} of {archive}");
        assert_eq!(find(&seen["queues"], "queue", &lane.queue)["evidenceBytes"], live);
    }
}

#[test]
fn sizes_in_released_directories_are_those_of_their_runs() {
    for version in children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/upgrade")) {
        let (_home, data) = target();
        decompress(&version.join("killed/files"), &data);
        let seen = ctl(&data, &["--json", "inspect", "--queue", "backlog"]).json();
        let ids: Vec<&Value> = seen["partitions"].as_array().unwrap().iter().map(|row| &row["id"]).collect();
        let (disk, layout, mut stored) = (OsFs::buffered(), Layout::new(&data), 0);
        let log = superblock::read(&disk, &layout).unwrap().unwrap().0.log;
        for number in layout.numbers(&disk, FileKind::Segment).unwrap().0 {
            let file = disk.open(&layout.path(FileKind::Segment, number), OpenMode::Read).unwrap();
            let mut walk = Walk::open(file, log, FileKind::Segment, number).unwrap();
            while let Some(frame) = walk.next_frame().unwrap().filter(|it| it.header.kind != FrameKind::Seal)
            {
                let runs = Runs::new(&frame.body).map(|run| run.unwrap().header);
                let own = runs.filter(|run| ids.contains(&&json!(run.partition.0)));
                stored += own.map(|run| 48 + u64::from(run.bytes)).sum::<u64>();
            }
        }
        assert!(stored > 0 && seen["queues"][0]["bytes"] == stored, "{stored}: {seen}");
    }
}
