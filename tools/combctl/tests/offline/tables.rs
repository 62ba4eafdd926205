//! Directories whose partitions are in tables: copies, corruption and repair.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::chance::Chance;
use testkit::cluster::{eventually, metric};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::letters::{assert_whole, fail, purge};
use testkit::problems::{expect, expect_none};
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl, ctl_still};
use crate::setups::{FIRST_SEGMENT, cluster, lane_on, target, write};

pub(crate) const PARTITIONS: usize = 300;
pub(crate) const PAGED: &[&str] = &["--memory-partitions=20", "--log-scrub-interval-seconds=0"];

pub(crate) async fn push_round(lane: &Lane, round: usize) {
    // A segment with less in it would be compacted, which replaces the table.
    lane.api.push_items(json!([{"queue": "filler", "payload": "x".repeat(300_000)}])).await;
    let item = |number| json!({"queue": lane.queue, "partition": format!("order-{number}"), "transactionId": format!("t{round}"), "payload": [number, round]});
    lane.api.push_items((0..PARTITIONS).map(item).collect()).await;
}

/// Stores one message in each partition, and waits until a checkpoint needs the table.
pub(crate) async fn fill(lane: &Lane) {
    push_round(lane, 0).await;
    settled(&lane.api).await;
}

async fn settled(api: &Api) {
    eventually(async || (metric(api, "queen_stored_partitions").await >= PARTITIONS as f64).then_some(()))
        .await;
    eventually(async || {
        let report = ctl(&api.daemon.data(), &["--json", "inspect"]).json();
        (report["checkpoints"][0]["tables"].as_u64() > Some(0)).then_some(())
    })
    .await;
}

async fn filled(flags: &[&str]) -> Lane {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED, flags].concat())), "orders");
    fill(&lane).await;
    lane
}

/// A backup has one checkpoint and no older commits, so nothing can replace its table.
pub(crate) async fn backed_up() -> (Lane, tempfile::TempDir) {
    let (lane, home) = (filled(&[]).await, target().0);
    run(&lane.api.daemon.data(), &["backup", home.path().to_str().unwrap()]);
    lane.api.daemon.kill();
    (lane, home)
}

#[track_caller]
pub(crate) fn run(data: &Path, arguments: &[&str]) -> String {
    let said = ctl(data, arguments);
    assert_eq!(said.status, 0, "{arguments:?}: {said:?}");
    said.out
}

pub(crate) fn messages(data: &Path, lane: &Lane) -> Vec<String> {
    let mut lines: Vec<_> = run(data, &["export", &lane.queue]).lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// The names of both copies of the largest table.
pub(crate) fn table(data: &Path) -> [String; 2] {
    let files = testkit::fixtures::children(&data.join("checkpoints")).into_iter();
    let size = |path: &PathBuf| path.metadata().map_or(0, |it| it.len());
    let path = files.filter(|path| path.extension().unwrap() == "tab").max_by_key(size).unwrap();
    ["tab", "copy"].map(|kind| path.strip_prefix(data).unwrap().with_extension(kind).display().to_string())
}

/// Consumes the queue, and returns the number of messages.
pub(crate) async fn drain(lane: &Lane) -> usize {
    let path = format!("/api/v1/pop/queue/{}?autoAck=true&batch=1000&partitions=64", lane.queue);
    let mut count = 0;
    loop {
        let response = lane.api.get(&path).await;
        if response.status == 204 {
            return count;
        }
        assert_eq!(response.status, 200, "{response:?}");
        count += response.json()["messages"].as_array().unwrap().len();
    }
}

async fn drain_on(data: &Path, lane: &Lane) -> usize {
    drain(&lane_on(Daemon::start_on(data, SMALL_FILES), lane)).await
}

#[tokio::test]
async fn a_backup_keeps_stored_dead_letters() {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "orders");
    let (failed, home) = (Lane::on(Arc::clone(&lane.api.daemon), "failed"), target().0);
    fail(&failed, 0..20).await;
    // Up to four can stay in memory, because they are too few for a table.
    eventually(async || (metric(&lane.api, "queen_stored_dead_letters").await >= 16.0).then_some(())).await;
    fill(&lane).await;
    assert_eq!(purge(&failed, "&partition=p0").await, 1);
    lane.api.daemon.kill();
    run(&lane.api.daemon.data(), &["backup", home.path().to_str().unwrap()]);
    run(home.path(), &["verify"]);
    assert_whole(&lane_on(Daemon::start_on(home.path(), SMALL_FILES), &failed), "", 1..20).await;
}

#[tokio::test]
async fn copies_keep_the_tables_and_the_recovery_window_keeps_replaced_ones() {
    let lane = filled(&["--log-recovery-window-seconds=600"]).await;
    let data = lane.api.daemon.data();
    let ([first, _], before) = (table(&data), messages(&data, &lane));
    assert_eq!(run(&data, &["dump", "--file", &first]).matches("order-").count(), PARTITIONS);
    let seq = ctl(&data, &["--json", "inspect"]).json()["log"]["lastSeq"].to_string();
    let mut rounds = 1;
    eventually(async || {
        push_round(&lane, rounds).await;
        rounds += 1;
        settled(&lane.api).await;
        (!data.join(&first).exists()).then_some(())
    })
    .await;
    lane.api
        .pop(&format!("/queue/{}/partition/order-7", lane.queue), &[("autoAck", "true"), ("batch", "1")])
        .await;
    let (after, unread) = (messages(&data, &lane), rounds * PARTITIONS - 1);
    for (command, expected, unread) in [
        (&["backup"][..], &after, unread),
        (&["restore"], &after, unread),
        (&["restore", "--to-seq", &seq], &before, PARTITIONS),
    ] {
        let (_home, copy) = target();
        run(&data, &[command, &[copy.to_str().unwrap()]].concat());
        run(&copy, &["verify"]);
        assert!(
            copy.join(&first).exists() == (*expected == before) && messages(&copy, &lane) == *expected,
            "{command:?}"
        );
        assert_eq!(drain_on(&copy, &lane).await, unread, "{command:?}");
    }
}

#[tokio::test]
async fn stored_work_under_a_contract_is_in_doubt_after_a_restore() {
    let desk = Desk::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "paid", json!({})).await;
    desk.push("order-1", json!(1)).await;
    fill(&Lane::on(Arc::clone(&desk.lane.api.daemon), "orders")).await;
    let (_home, restored) = target();
    let said = ctl(&desk.lane.api.daemon.data(), &["--json", "restore", restored.to_str().unwrap()]);
    assert_eq!(said.json()["inDoubt"][0]["messagesInDoubt"], 1, "{said:?}");
    let desk = Desk { lane: lane_on(Daemon::start_on(&restored, SMALL_FILES), &desk.lane) };
    assert_eq!(crate::lost_work::unowned(&desk).await["state"], "effect_indeterminate");
}

/// Damages a file without knowing its format.
fn mutilate(path: &Path, kind: usize, chance: &mut Chance) {
    let mut bytes = fs::read(path).unwrap();
    let (at, page) = (chance.index(bytes.len()), 4096 * chance.index(bytes.len() / 4096 - 1));
    match kind {
        0 => bytes[at] ^= 1 << chance.index(8),
        1 => bytes[page..page + 4096].fill(0),
        2 => bytes.copy_within(page..page + 4096, page + 4096),
        3 => bytes.truncate(at),
        4 => bytes.extend([7; 100]),
        _ => return fs::remove_file(path).unwrap(),
    }
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn blind_corruption_is_named_and_loses_no_message() {
    let (lane, source) = backed_up().await;
    let (names, expected) = (table(source.path()), messages(source.path(), &lane));
    for case in 0..18 {
        let (data, (_home, saved)) = (copy(source.path()), target());
        let damaged = [&names[..1], &names[1..], &names[..]][case % 3];
        damaged
            .iter()
            .for_each(|name| mutilate(&data.path().join(name), case / 3, &mut Chance::new(case as u64)));
        let said = ctl(data.path(), &["--json", "verify"]);
        let named: Value =
            said.json()["findings"].as_array().unwrap().iter().map(|it| it["file"].clone()).collect();
        assert_eq!((said.status, named), (1, json!(damaged)), "case {case}: {said:?}");
        let said = ctl(
            data.path(),
            &[if damaged.len() == 1 { "backup" } else { "salvage" }, saved.to_str().unwrap()],
        );
        run(&saved, &["verify"]);
        let found = messages(&saved, &lane);
        let renamed = found.iter().filter(|line| !expected.contains(line)).count();
        assert_eq!((found.len(), said.status), (PARTITIONS, i32::from(renamed > 0)), "case {case}: {said:?}");
        // The filler's partition is in the same table.
        let filler = run(&saved, &["export", "filler"]).contains("salvaged-");
        let lost = renamed + usize::from(filler);
        assert!(lost == 0 || said.out.contains(&format!("cursors of {lost} partitions")), "{said:?}");
    }
}

#[tokio::test]
async fn verify_names_the_lost_messages_of_stored_partitions() {
    let (_, data) = backed_up().await;
    let segment = fs::read(data.path().join(FIRST_SEGMENT)).unwrap();
    let position = segment.windows(7).position(|bytes| bytes == b"[150,0]").unwrap();
    write(data.path(), FIRST_SEGMENT, position as u64, b"damage");
    let said = ctl_still(data.path(), &["verify"]);
    assert!(said.out.contains("offsets 0 of partition order-150 "), "{said:?}");
}

#[tokio::test]
async fn salvage_replays_later_commits_on_partitions_whose_rows_are_lost() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    lane.partition("order-1").push(&["later"]).await;
    lane.api.pop(&format!("/queue/{}/partition/order-2", lane.queue), &[("autoAck", "true")]).await;
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    table(&data).iter().for_each(|name| write(&data, name, 100, b"damage"));
    let (_home, saved) = target();
    let said = ctl_still(&data, &["salvage", saved.to_str().unwrap()]);
    assert!(said.status == 1 && said.out.contains("salvaged-ID"), "{said:?}");
    let renamed = messages(&saved, &lane).iter().filter(|line| line.contains("salvaged-")).count();
    assert!((3..100).contains(&renamed), "{renamed}");
    assert_eq!(drain_on(&saved, &lane).await, PARTITIONS);
}

async fn replaced(api: &Api, names: &[String; 2]) {
    let data = api.daemon.data();
    eventually(async || names.iter().all(|name| !data.join(name).exists()).then_some(())).await;
    eventually(async || (ctl(&data, &["verify"]).status == 0).then_some(())).await;
    expect_none(api, "corrupt").await;
}

#[tokio::test]
async fn an_idle_daemon_rewrites_a_table_from_what_is_left_of_both_copies() {
    let lane = filled(&[]).await;
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    let names = table(&data);
    write(&data, &names[1], 5000, b"damage");
    replaced(&lane.api, &names).await;
    assert!(metric(&lane.api, "queen_partition_table_repairs_total").await > 0.0);

    daemon.terminate(Duration::from_secs(60));
    let names = table(&data);
    write(&data, &names[0], 100, b"damage");
    fs::File::options().write(true).open(data.join(&names[1])).unwrap().set_len(5000).unwrap();
    daemon.restart();
    replaced(&lane.api, &names).await;
    assert_eq!(drain(&lane).await, PARTITIONS);
}

#[tokio::test]
async fn a_block_that_both_copies_have_lost_is_a_problem_until_a_copy_is_put_back() {
    let (lane, source) = backed_up().await;
    let (data, names) = (copy(source.path()), table(source.path()));
    names.iter().for_each(|name| write(data.path(), name, 100, b"damage"));
    let lane = lane_on(Daemon::start_on(data.path(), &[SMALL_FILES, PAGED].concat()), &lane);
    assert_eq!(expect(&lane.api, "partition_table_lost").await["subject"], names[0]);
    lane.partition("order-299").push(&["unaffected"]).await;
    lane.api.daemon.kill();
    fs::copy(source.path().join(&names[0]), lane.api.daemon.data().join(&names[0])).unwrap();
    lane.api.daemon.restart();
    replaced(&lane.api, &names).await;
    assert_eq!(drain(&lane).await, PARTITIONS + 1);
}

#[tokio::test]
async fn a_lost_block_does_not_keep_pops_from_the_other_partitions() {
    let (lane, source) = backed_up().await;
    for position in [100, 5000] {
        let data = copy(source.path());
        table(source.path()).iter().for_each(|name| write(data.path(), name, position, b"damage"));
        let lane = lane_on(Daemon::start_on(data.path(), &[SMALL_FILES, PAGED].concat()), &lane);
        let (mut readable, mut delivered) = (0, 0);
        eventually(async || {
            delivered += drain(&lane).await;
            readable = 0;
            for number in 0..PARTITIONS {
                let entry = json!({"queue": lane.queue, "partition": format!("order-{number}"), "offset": 0});
                let fetched = lane.api.post("/api/v1/fetch", &json!({"entries": [entry]})).await;
                readable += usize::from(fetched.text.contains("transactionId"));
            }
            (delivered == readable).then_some(())
        })
        .await;
        assert!((1..PARTITIONS).contains(&readable), "{readable}");
    }
}

#[tokio::test]
async fn a_table_that_both_copies_have_lost_is_rebuilt_from_the_older_checkpoint() {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "orders");
    crate::setups::fill(&Lane::on(Arc::clone(&lane.api.daemon), "earlier")).await;
    fill(&lane).await;
    lane.api.pop(&format!("/queue/{}/partition/order-200", lane.queue), &[("autoAck", "true")]).await;
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    table(&data).iter().for_each(|name| write(&data, name, 100, b"damage"));
    assert_rebuilt(&lane, PARTITIONS - 1).await;
}

/// For a stopped daemon whose newest checkpoint needs a lost table.
async fn assert_rebuilt(lane: &Lane, unread: usize) {
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    let said = ctl_still(&data, &["verify"]);
    assert!(
        said.status == 1 && said.out.contains("a start rebuilds") && !said.out.contains("backup"),
        "{said:?}"
    );
    let said = ctl(&data, &["backup", saved.to_str().unwrap()]);
    assert!(said.status == 0 && said.error.contains("rebuilt from earlier files"), "{said:?}");
    lane.api.daemon.restart();
    assert_eq!(drain(lane).await, unread);
    expect_none(&lane.api, "partition_table_lost").await;
    run(&data, &["verify"]);
}

#[tokio::test]
async fn a_running_daemon_keeps_the_files_that_rebuild_a_lost_table() {
    // With only one checkpoint, these are all files of the log.
    let lane = filled(&[]).await;
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    table(&data).iter().for_each(|name| write(&data, name, 100, b"damage"));
    expect(&lane.api, "partition_table_lost").await;
    assert!(expect(&lane.api, "corrupt").await["remedy"].as_str().unwrap().contains("restart"));
    eventually(async || {
        lane.api.push_items(json!([{"queue": "more", "payload": "x".repeat(400_000)}])).await;
        daemon.log_tail().contains("a checkpoint would delete").then_some(())
    })
    .await;
    daemon.kill();
    assert_rebuilt(&lane, PARTITIONS).await;
}

#[tokio::test]
async fn idle_members_repair_one_copy_alone_and_both_with_a_snapshot() {
    let cluster = cluster(3, PAGED).await;
    let [leader, follower, _] = cluster.roles().await;
    let mut lane = Lane::on(Arc::clone(&leader.daemon), "orders");
    fill(&lane).await;
    for (node, copies) in [(follower, 1), (leader, 2)] {
        settled(&node.api()).await;
        let names = table(&node.daemon.data());
        names.iter().take(copies).for_each(|name| write(&node.daemon.data(), name, 100, b"damage"));
        replaced(&node.api(), &names).await;
        assert_eq!(messages(&node.daemon.data(), &lane).len(), PARTITIONS);
    }
    lane.api = cluster.leader().await.api();
    assert_eq!(drain(&lane).await, PARTITIONS);
}

#[tokio::test]
async fn a_repair_that_cannot_be_written_is_a_problem() {
    let lane = filled(&[]).await;
    let data = lane.api.daemon.data();
    // Reading the partitions opens the table, which therefore stays readable.
    let entries =
        (0..PARTITIONS).map(|n| json!({"queue": lane.queue, "partition": format!("order-{n}"), "offset": 0}));
    assert_eq!(
        lane.api.post("/api/v1/fetch", &json!({"entries": Vec::from_iter(entries)})).await.status,
        200
    );
    fs::rename(data.join("checkpoints"), data.join("moved")).unwrap();
    expect(&lane.api, "partition_table_degraded").await;
    expect(&lane.api, "partition_table_failing").await;
}

#[tokio::test]
async fn followers_store_and_purge_dead_letters_and_serve_them_after_a_failover() {
    let cluster = cluster(3, &["--memory-partitions=1"]).await;
    let [leader, first, second] = cluster.roles().await;
    let mut lane = Lane::on(Arc::clone(&leader.daemon), "failed");
    let followers_store = async |count: f64| {
        for api in [first.api(), second.api()] {
            eventually(async || (metric(&api, "queen_stored_dead_letters").await == count).then_some(()))
                .await;
        }
    };
    fail(&lane, 0..20).await;
    followers_store(20.0).await;
    assert_eq!(purge(&lane, "&partition=p0").await, 1);
    followers_store(19.0).await;
    leader.daemon.kill_and_restart_in_place();
    lane.api = cluster.leader().await.api();
    assert_whole(&lane, "", 1..20).await;
}
