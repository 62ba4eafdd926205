//! Commands that leave stored partitions on disk, and exports in log order.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::cluster::{eventually, metric};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, ctl};
use crate::lost_work::unowned;
use crate::setups::{FIRST_SEGMENT, lane_on, small, target, write};
use crate::tables::{PAGED, PARTITIONS, backed_up, drain, fill, push_round, run, table};

/// Each exported message as `partition:offset`, with a `!` if it repeats an id.
fn places(data: &Path, lane: &Lane, flags: &[&str]) -> Vec<String> {
    let place = |line: &str| {
        let line: Value = serde_json::from_str(line).unwrap();
        let mark = if line["repeatsId"] == true { "!" } else { "" };
        format!("{}:{}{mark}", line["partition"].as_str().unwrap(), line["offset"])
    };
    run(data, &[&["export", &lane.queue], flags].concat()).lines().map(place).collect()
}

#[tokio::test]
async fn selections_and_listings_cover_stored_partitions() {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "orders");
    lane.configure(json!({"dedupWindowSeconds": 0})).await;
    push_round(&lane, 0).await;
    let first = lane.partition("order-7");
    first.complete(&first.pop(1).await).await;
    fill(&lane).await;
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    let round = |suffix| (0..PARTITIONS).map(move |number| format!("order-{number}:{suffix}"));
    let all: Vec<_> = round("0").zip(round("1!")).flat_map(<[_; 2]>::from).collect();
    assert_eq!(places(&data, &lane, &[]), all);
    assert_eq!(places(&data, &lane, &["--partition=order-280"]), all[560..562]);
    assert_eq!(places(&data, &lane, &["--after=order-10:0"]), all[21..]);
    assert_eq!(places(&data, &lane, &["--after=order-10:0", "--partition=order-9"]), all[..0]);
    assert_eq!(places(&data, &lane, &["--offsets=1"]), Vec::from_iter(round("1!")));
    assert_eq!(places(&data, &lane, &["--order=log"]), Vec::from_iter(round("0").chain(round("1"))));
    assert_eq!(ctl(&data, &["export", &lane.queue, "--partition=order-300"]).status, 2);

    let report = ctl(&data, &["--json", "inspect", "--queue", &lane.queue]).json();
    let column = |list: &str, field: &str| -> Vec<u64> {
        report[list].as_array().unwrap().iter().map(|row| row[field].as_u64().unwrap()).collect()
    };
    assert_eq!(column("partitions", "next"), [2; PARTITIONS]);
    assert_eq!(
        column("cursors", "next"),
        Vec::from_iter((0..PARTITIONS).map(|number| u64::from(number == 7)))
    );
    assert_eq!((column("queues", "messages"), column("groups", "waiting")), (vec![600], vec![599]));
    assert_eq!(column("queues", "bytes"), [column("partitions", "bytes").iter().sum::<u64>()]);
    assert_eq!(run(&data, &["inspect", "--queue", &lane.queue]).matches("\norder-").count(), 2 * PARTITIONS);
}

#[tokio::test]
async fn changed_partitions_move_to_temporary_tables_without_changing_any_result() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    // Each partition is changed again after it has moved, in sealed segments and in the active one.
    for round in 1..6 {
        push_round(&lane, round).await;
    }
    lane.api
        .pop(&format!("/queue/{}/partition/order-7", lane.queue), &[("autoAck", "true"), ("batch", "2")])
        .await;
    lane.api.daemon.kill();
    let (data, (_home, backup)) = (lane.api.daemon.data(), target());
    let limited = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
        let said =
            Said::of(command.env("COMB_MEMORY_PARTITIONS", "20").arg("--data").arg(&data).args(arguments));
        assert_eq!(said.status, 0, "{said:?}");
        said.out
    };
    let export = ["export", &lane.queue];
    for arguments in [&export[..], &["inspect", "--queue", &lane.queue], &["verify"]] {
        assert!(limited(arguments) == run(&data, arguments), "{arguments:?}");
    }
    limited(&["backup", backup.to_str().unwrap()]);
    run(&backup, &["verify"]);
    assert!(run(&backup, &export) == run(&data, &export));
    let lane = lane_on(Daemon::start_on(&backup, SMALL_FILES), &lane);
    assert!(metric(&lane.api, "queen_stored_partitions").await >= PARTITIONS as f64);
    lane.partition("order-7").push(&["later"]).await;
    lane.api.daemon.kill();
    lane.api.daemon.restart();
    assert_eq!(drain(&lane).await, 6 * PARTITIONS - 1);
}

#[tokio::test]
async fn the_export_of_one_partition_follows_its_changes_since_it_was_stored() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    let twin = Lane::on(Arc::clone(&lane.api.daemon), "twin");
    twin.partition("order-2").push(&["twin"]).await;
    for name in ["order-1", "order-2", "order-3", "new"] {
        lane.partition(name).push(&["later"]).await;
    }
    for name in ["order-3", "order-4", "order-5"] {
        let path = format!("/api/v1/resources/queues/{}/partitions/{name}", lane.queue);
        assert_eq!(lane.api.delete(&path).await.json()["existed"], true);
    }
    for name in ["order-3", "order-4"] {
        lane.partition(name).push(&["again"]).await;
    }
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    let all = run(&data, &["export", &lane.queue]);
    for (name, count) in
        [("order-1", 2), ("order-2", 2), ("order-3", 1), ("order-4", 1), ("order-6", 1), ("new", 1)]
    {
        let expected = Vec::from_iter(
            crate::ctl::message_lines(&all).into_iter().filter(|line| line["partition"] == name),
        );
        let one = run(&data, &["export", &lane.queue, "--partition", name]);
        assert_eq!((crate::ctl::message_lines(&one), expected.len()), (expected, count), "{name}");
    }
    assert_eq!(ctl(&data, &["export", &lane.queue, "--partition=order-5"]).status, 2);
}

#[tokio::test]
async fn the_export_of_one_partition_fails_only_if_its_own_row_is_lost() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    for name in ["order-0", "order-150"] {
        lane.partition(name).push(&["later"]).await;
    }
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    table(&data).iter().for_each(|name| write(&data, name, 100, b"damage"));
    assert_eq!(places(&data, &lane, &["--partition=order-150"]), ["order-150:0", "order-150:1"]);
    let said = ctl(&data, &["export", &lane.queue, "--partition=order-0"]);
    assert!(said.status == 2 && said.out.is_empty() && said.error.contains("both copies"), "{said:?}");
}

#[tokio::test]
async fn salvage_keeps_the_tables_when_it_imports_under_a_contract() {
    let desk = Desk::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "paid", json!({})).await;
    let (_home, backup) = target();
    fill(&desk.lane).await;
    run(&desk.lane.api.daemon.data(), &["backup", backup.to_str().unwrap()]);
    let desk = Desk { lane: lane_on(Daemon::start_on(&backup, SMALL_FILES), &desk.lane) };
    for partition in ["order-1", "new-partition", "order-2", "order-3"] {
        desk.partition(partition).push("later", json!(1)).await;
    }
    let (daemon, (_home, saved)) = (&desk.lane.api.daemon, target());
    daemon.terminate(std::time::Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    crate::setups::cut_records(&daemon.data(), dump.iter().find(|line| line["kind"] == "partition").unwrap());
    let said = ctl(&daemon.data(), &["--json", "salvage", saved.to_str().unwrap()]);
    let imported = said.json()["messagesImported"].as_u64().unwrap();
    assert_eq!(said.json()["inDoubt"][0]["messagesInDoubt"], PARTITIONS as u64 + 1 + imported, "{said:?}");
    assert!(imported >= 2 && ctl(&saved, &["--json", "inspect"]).json()["checkpoints"][0]["tables"] != 0);
    run(&saved, &["verify"]);
    assert_eq!(places(&saved, &desk.lane, &["--partition=order-2"]), ["order-2:0", "order-2:1"]);
    let desk = Desk { lane: lane_on(Daemon::start_on(&saved, SMALL_FILES), &desk.lane) };
    assert_eq!(unowned(&desk.partition("order-200")).await["state"], "effect_indeterminate");
}

/// Stops the daemon, corrupts the commit that created `new-partition`, and salvages the directory.
fn salvage_from_new_partition(daemon: &Daemon) -> (Said, TempDir, PathBuf) {
    // After a kill, it would depend on time whether the segment has that commit's message.
    daemon.terminate(std::time::Duration::from_secs(20));
    let (data, (home, saved)) = (daemon.data(), target());
    for path in testkit::fixtures::children(&data.join("cursors")) {
        if let Some(at) = std::fs::read(&path).unwrap().windows(13).position(|it| it == b"new-partition") {
            write(&data, path.to_str().unwrap(), at as u64, b"damage");
        }
    }
    (ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]), home, saved)
}

#[tokio::test]
async fn salvage_keeps_the_tables_and_the_later_messages_of_stored_partitions() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    for partition in ["order-1", "new-partition", "order-2", "order-3"] {
        lane.partition(partition).push(&["later"]).await;
    }
    let (said, _home, saved) = salvage_from_new_partition(&lane.api.daemon);
    assert_eq!((said.status, table(&saved)), (1, table(&lane.api.daemon.data())), "{said:?}");
    assert_eq!(places(&saved, &lane, &[]).len(), PARTITIONS + 4);
    assert_eq!(places(&saved, &lane, &["--partition=order-2"]), ["order-2:0", "order-2:1"]);
}

#[tokio::test]
async fn evidence_links_a_stored_dead_letter() {
    let desk = Desk::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "paid", json!({})).await;
    let api = &desk.lane.api;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "dlq", json!({"error": "declined"})).await.dlq);
    let letters = api.get(&format!("/api/v1/dlq?queue={}", desk.lane.queue)).await.json();
    testkit::letters::fail(&Lane::on(Arc::clone(&api.daemon), "failed"), 0..19).await;
    // The oldest is stored first. The last few can stay in memory, because they are too few for a table.
    eventually(async || (metric(api, "queen_stored_dead_letters").await > 0.0).then_some(())).await;
    fill(&Lane::on(Arc::clone(&api.daemon), "orders")).await;
    let said = ctl(&api.daemon.data(), &["--json", "evidence", job.id()]);
    assert!(said.out.contains(letters["messages"][0]["id"].as_str().unwrap()), "{said:?}");
}

#[tokio::test]
async fn log_order_keeps_the_order_of_a_partition_whose_oldest_message_was_moved() {
    let (daemon, lane) = small("moved");
    lane.api.configure("filler", json!({"dedupWindowSeconds": 0})).await;
    lane.push(&["oldest"]).await;
    for queue in ["filler", "filler", &lane.queue, &lane.queue, &lane.queue] {
        let item = json!({"queue": queue, "partition": lane.partition, "payload": "x".repeat(450_000)});
        lane.api.push_items(json!([item])).await;
    }
    assert_eq!(lane.api.delete("/api/v1/resources/queues/filler").await.status, 200);
    let data = daemon.data();
    eventually(async || (!data.join(FIRST_SEGMENT).exists()).then_some(())).await;
    let expected = Vec::from_iter((0..4).map(|offset| format!("{}:{offset}", lane.partition)));
    assert_eq!(places(&data, &lane, &["--order", "log"]), expected);
    let (_home, file) = target();
    for flags in [["--after", &expected[0]], ["--output", file.to_str().unwrap()]] {
        let said = ctl(&data, &[&["export", &lane.queue, "--order=log"], &flags[..]].concat());
        assert!(said.status == 2 && said.error.contains("cannot be resumed") && !file.exists(), "{said:?}");
    }
}

#[tokio::test]
async fn verify_compares_all_of_an_index_that_it_reads_in_chunks() {
    const INDEX: &str = "segments/0000000000000001.idx";
    const CHUNK: usize = 1 << 20;
    let lane = Lane::on(
        Arc::new(Daemon::start(&[&SMALL_FILES[1..], &["--log-segment-bytes=2MiB"]].concat())),
        "tiny",
    );
    let (data, mut next) = (lane.api.daemon.data(), 0..);
    while !data.join(INDEX).exists() {
        let item = |number: u32| json!({"queue": lane.queue, "partition": number.to_string(), "payload": 1});
        lane.api.push_items(next.by_ref().take(1000).map(item).collect()).await;
    }
    lane.api.daemon.kill();
    run(&data, &["verify"]);
    let valid = std::fs::read(data.join(INDEX)).unwrap();
    let (mut changed, at) = (valid.clone(), CHUNK + 5000);
    changed[at] ^= 1;
    for (bytes, position) in
        [(changed, at), (valid[..CHUNK].to_vec(), CHUNK), ([&valid[..], &[7; 4096]].concat(), valid.len())]
    {
        std::fs::write(data.join(INDEX), bytes).unwrap();
        let said = ctl(&data, &["--json", "verify"]);
        let finding = said.json()["findings"][0].clone();
        assert_eq!(
            (said.status, &finding["file"], &finding["position"]),
            (1, &json!(INDEX), &json!(position)),
            "{said:?}"
        );
    }
}
