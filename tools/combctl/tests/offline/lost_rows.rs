//! A block of a partition table that is lost in both copies costs only its own partitions.

use std::fs;
use std::path::Path;

use serde_json::json;
use testkit::cluster::eventually;
use testkit::desk::{Desk, contract};
use testkit::lane::Lane;
use testkit::problems::{expect, expect_none};
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, copy, ctl};
use crate::setups::{hundred, lane_on, target, write};
use crate::tables::{PAGED, PARTITIONS, backed_up, drain, messages, run, table};

/// Loses the first rows, which are those of the lowest partitions.
fn lose_block(data: &Path, position: u64) -> [String; 2] {
    let names = table(data);
    names.iter().for_each(|name| write(data, name, position, b"damage"));
    names
}

fn start(data: &Path, lane: &Lane) -> Lane {
    lane_on(Daemon::start_on(data, &[SMALL_FILES, PAGED].concat()), lane)
}

fn checkpoints(data: &Path) -> serde_json::Value {
    ctl(data, &["--json", "inspect"]).json()["superblock"]["checkpoint"].take()
}

#[tokio::test]
async fn copies_name_the_lost_rows_and_keep_the_rest() {
    let (lane, data) = backed_up().await;
    let unrelated = run(data.path(), &["export", "filler"]);
    lose_block(data.path(), 5000);
    assert_eq!(run(data.path(), &["export", "filler"]), unrelated);
    let said = ctl(data.path(), &["export", &lane.queue]);
    let renamed = said.out.matches("salvaged-").count();
    assert_eq!((said.status, said.lines().len()), (1, PARTITIONS), "{}", said.error);
    let cost = format!("cursors of {renamed} partitions");
    assert!(renamed > 0 && said.error.contains(&cost), "{}", said.error);
    run(data.path(), &["export", &lane.queue, "--partition", "order-299"]);
    assert_eq!(ctl(data.path(), &["inspect"]).status, 1);
    for command in ["backup", "restore"] {
        let (_home, saved) = target();
        let said = ctl(data.path(), &[command, saved.to_str().unwrap()]);
        assert!(said.status == 1 && said.out.contains("INCOMPLETE") && said.out.contains(&cost), "{said:?}");
        if command == "backup" {
            let [(_a, again), (_b, restored), (_c, salvaged)] = [(); 3].map(|()| target());
            let [again, restored, salvaged] = [&again, &restored, &salvaged].map(|it| it.to_str().unwrap());
            for later in [
                &["verify"][..],
                &["backup", again],
                &["restore", restored],
                &["salvage", salvaged],
                &["export", &lane.queue],
            ] {
                let said = ctl(&saved, later);
                assert!(
                    said.status == 1 && [&said.out, &said.error].iter().any(|it| it.contains(&cost)),
                    "{later:?}: {said:?}"
                );
            }
            assert_eq!(ctl(Path::new(again), &["verify"]).status, 1);
            assert!(
                ctl(&saved, &["import", "/dev/null", "--without=end", "--to-data", again])
                    .error
                    .contains("incomplete backup")
            );
            fs::remove_file(Path::new(again).join("INCOMPLETE")).unwrap();
            fs::create_dir(Path::new(again).join("INCOMPLETE")).unwrap();
            assert!(ctl(Path::new(again), &["verify"]).out.contains("unreadable file INCOMPLETE"));
            run(&saved, &["export", "filler"]);
        } else {
            run(&saved, &["verify"]);
        }
        let started = start(&saved, &lane);
        if command == "backup" {
            assert!(expect(&started.api, "corrupt").await.to_string().contains("backup that was incomplete"));
            started.api.daemon.expect_log(&cost);
        }
        assert_eq!(drain(&started).await, PARTITIONS);
        started.api.daemon.kill();
        run(&started.api.daemon.data(), &["verify"]);
    }
}

/// A killed daemon whose log has a push, an ack and a deletion for partitions in the first block.
async fn changed_after_the_checkpoint() -> (Lane, tempfile::TempDir) {
    let (lane, source) = backed_up().await;
    let lane = start(source.path(), &lane);
    lane.partition("order-1").push(&["later"]).await;
    lane.api.pop(&format!("/queue/{}/partition/order-2", lane.queue), &[("autoAck", "true")]).await;
    let deleted =
        lane.api.delete(&format!("/api/v1/resources/queues/{}/partitions/order-3", lane.queue)).await;
    assert_eq!(deleted.status, 200);
    lane.api.daemon.kill();
    (lane, source)
}

#[tokio::test]
async fn a_start_keeps_the_changes_of_lost_rows_until_the_table_is_put_back() {
    let (lane, _source) = changed_after_the_checkpoint().await;
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    let (intact, names) = (copy(&data), lose_block(&data, 100));
    assert_eq!(ctl(&data, &["--json", "verify"]).json()["refused"], json!(null));
    daemon.restart();
    let problem = expect(&lane.api, "partition_table_lost").await;
    assert!(problem["cause"].as_str().unwrap().contains("changes of 3 of them"), "{problem}");
    let push = json!({"items": [{"queue": lane.queue, "partition": "order-1", "payload": 1}]});
    assert!(lane.api.post("/api/v1/push", &push).await.status.is_server_error());
    lane.partition("order-299").push(&["unaffected"]).await;
    // This is more than two checkpoints are apart.
    let (before, other) = (checkpoints(&data), Lane::on(daemon.clone(), "other"));
    for _ in 0..90 {
        lane.api.push_items(hundred(&other)).await;
    }
    assert_eq!(checkpoints(&data), before);
    // The running daemon must not serve the outdated row.
    fs::write(data.join(&names[0]), fs::read(intact.path().join(&names[0])).unwrap()).unwrap();
    assert!(lane.api.post("/api/v1/push", &push).await.status.is_server_error());
    daemon.terminate(std::time::Duration::from_secs(60));
    daemon.restart();
    expect_none(&lane.api, "partition_table_lost").await;
    assert_eq!(messages(&data, &lane).len(), PARTITIONS + 1);
    assert_eq!(drain(&lane).await, PARTITIONS);
}

#[tokio::test]
async fn deleting_the_queue_of_lost_rows_lets_checkpoints_continue() {
    let (lane, _source) = changed_after_the_checkpoint().await;
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    lose_block(&data, 100);
    daemon.restart();
    let (before, other) = (checkpoints(&data), Lane::on(daemon.clone(), "other"));
    assert!(lane.api.get(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status.is_server_error());
    let said = crate::live::Cli::of(&lane).text(&format!("queues delete {} --yes", lane.queue));
    assert!(said.contains("Deleted queue"), "{said}");
    for _ in 0..45 {
        lane.api.push_items(hundred(&other)).await;
    }
    eventually(async || (checkpoints(&data) != before).then_some(())).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&other).await, 4500);
}

#[tokio::test]
async fn only_unfinished_work_under_a_contract_keeps_a_lost_row_from_starting() {
    for is_finished in [true, false] {
        let (lane, source) = backed_up().await;
        let desk = Desk { lane: start(source.path(), &lane).partition("order-1") };
        // A start on a backup would have every effect looked up first.
        assert_eq!(desk.lane.api.delete("/api/v1/lost-interval").await.status, 200);
        assert!(desk.put_contract(&contract(json!({"attempt": "optional"}))).await.status.is_success());
        let release = format!("/api/v1/contracts/{}/{}/release", lane.queue, desk.lane.group);
        let decision = json!({"by": "test", "reason": "nothing has happened"});
        assert_eq!(desk.lane.api.post(&release, &decision).await.status, 200);
        let job = desk.reserve().await;
        if is_finished {
            let verdict = desk.ack_proven(&job, "charge").await;
            assert!(verdict.success, "{verdict:?}");
        }
        let (daemon, data) = (&desk.lane.api.daemon, desk.lane.api.daemon.data());
        daemon.kill();
        lose_block(&data, 100);
        let said = ctl(&data, &["--json", "verify"]);
        assert_eq!(said.json()["refused"].is_null(), is_finished, "{said:?}");
        if is_finished {
            daemon.restart();
            expect(&desk.lane.api, "partition_table_lost").await;
        }
    }
}

#[tokio::test]
async fn lost_rows_hold_back_neither_listings_nor_the_timers_of_other_partitions() {
    let (lane, source) = backed_up().await;
    let before = start(source.path(), &lane);
    let timer = |partition: &str| json!({"op": "push", "queue": lane.queue, "partition": partition, "txn": "due", "data": 1, "delayMs": 0});
    // The backlog limit keeps the timers from firing before the block is lost.
    before.configure(json!({"maxBacklog": {"messages": 1}})).await;
    assert_eq!(before.api.post("/api/v1/timers", &json!([timer("order-1"), timer("new")])).await.status, 200);
    before.api.daemon.terminate(std::time::Duration::from_secs(60));
    let data = copy(&before.api.daemon.data());
    lose_block(data.path(), 100);
    let lane = start(data.path(), &lane);
    lane.configure(json!({"maxBacklog": null})).await;
    let timers = format!("/api/v1/timers/{}", lane.queue);
    eventually(async || (lane.api.get(&timers).await.json()["rows"].as_array()?.len() == 1).then_some(()))
        .await;
    assert_eq!(lane.api.get(&timers).await.json()["rows"][0]["partition"], "order-1");

    assert!(lane.api.get(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status.is_server_error());
    let cli = crate::live::Cli::of(&lane);
    let said = Said::of(&mut cli.command("queues list"));
    assert!(said.status == 0 && said.error.contains("the counts are a minimum"), "{said:?}");
    // Its row stays in the table, which an erasure must therefore rewrite.
    lane.api.delete(&format!("/api/v1/resources/queues/{}/partitions/order-299", lane.queue)).await;
    let said = cli.feed("compact --erase", "", 1);
    assert!(said.error.contains("cannot finish"), "{said:?}");
}
