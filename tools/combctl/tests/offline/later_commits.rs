//! `combctl salvage` keeps the commits that follow a damaged one.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl};
use crate::live::Cli;
use crate::lost_work::{charge, unowned};
use crate::repeated_commits::damage_with_copy;
use crate::setups::{lane_on, last_change, small, target, write};

const ROUNDS: usize = 6;

/// Each round pushes three messages, acknowledges two, dead-letters one and sets a timer. Every other push is too large
/// to have a copy in the cursor file, and together they fill more than one segment.
async fn history() -> Lane {
    let (daemon, lane) = small("holed");
    lane.configure(json!({})).await;
    lane.pop(1).await;
    for round in 0..ROUNDS {
        let part = lane.partition(&format!("p{}", round % 3));
        let ids = ["a", "b", "c"].map(|id| format!("{id}{round}"));
        let payload = "x".repeat(if round % 2 == 0 { 30_000 } else { 10 });
        let item = |id| json!({"queue": lane.queue, "partition": part.partition, "transactionId": id, "payload": payload});
        lane.api.push_items(ids.iter().map(item).collect()).await;
        part.complete(&part.pop(2).await).await;
        assert!(part.settle(&part.pop(1).await, &[(&ids[2], "dlq")]).await[0].success);
        Cli::of(&lane).text(&format!("push Q 1 --id later{round} --delay 1h"));
        let filler = json!({"queue": "filler", "payload": "y".repeat(100_000)});
        lane.api.push_items(json!([filler])).await;
        lane.api.push_items(json!([filler])).await;
    }
    lane.partition("waiting").push(&["w0"]).await;
    lane.partition("waiting").push(&["w1"]).await;
    Cli::of(&lane).text("push Q 1 --id last --delay 1h");
    daemon.terminate(Duration::from_secs(20));
    lane
}

/// The seq, file and position of every frame that has more than a copy.
fn frames(data: &Path) -> BTreeSet<(u64, String, u64)> {
    let frame = |line: &Value| {
        let position = line["position"].as_u64().filter(|_| line["kind"] != "previousCommit")?;
        Some((line["seq"].as_u64()?, line["file"].as_str()?.to_owned(), position - position % 4096))
    };
    ctl(data, &["--json", "dump"]).lines().iter().filter_map(frame).collect()
}

fn total(report: &Value, table: &str, field: &str) -> u64 {
    report[table].as_array().unwrap().iter().map(|row| row[field].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn a_damaged_block_costs_no_other_commit() {
    let lane = history().await;
    let data = lane.api.daemon.data();
    let (all, whole) = (frames(&data), ctl(&data, &["--json", "inspect"]).json());
    let last = all.last().unwrap().0;
    assert_eq!(
        (total(&whole, "groups", "waiting"), total(&whole, "queues", "deadLetters")),
        (2, ROUNDS as u64)
    );
    let cases = all.iter().filter(|(seq, ..)| *seq < last);
    for (seq, file, position) in cases.step_by(testkit::effort::stride() + 2) {
        let (damaged, (_home, saved)) = (copy(&data), target());
        write(damaged.path(), file, *position, &[0; 4096]);
        let said = ctl(damaged.path(), &["--json", "salvage", saved.to_str().unwrap()]);
        let (case, report) = (format!("seq {seq} in {file} at {position}: {said:?}"), said.json());
        assert_eq!((&report["lastSeq"], &report["lostTimers"]), (&json!(last), &json!([])), "{case}");
        let has_records = file.starts_with("segments");
        let is_repeated = report["notes"].to_string().contains("a copy of all its changes");
        assert_eq!(report["groupsBehind"], u64::from(!has_records && !is_repeated), "{case}");

        let found = ctl(&saved, &["--json", "inspect"]).json();
        let lacks = |table, field| total(&whole, table, field) - total(&found, table, field);
        let exported = report["messages"].as_u64().unwrap();
        assert!(lacks("queues", "messages") - exported <= 3, "{case}");
        assert_eq!(lacks("queues", "deadLetters"), 0, "{case}");
        assert!(lacks("tables", "rows") <= u64::from(!has_records), "{case}");
        assert!(total(&found, "groups", "waiting") <= 2 + if has_records { 0 } else { 3 }, "{case}");
        let is_whole = ctl(&saved, &["verify"]).status == 0 && lacks("queues", "messages") == 0;
        assert!(said.status == 1 || (said.status == 0 && is_whole && has_records), "{case}");

        let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
        new.partition("p0").push(&["new"]).await;
        new.api.daemon.kill();
        new.api.daemon.restart();
        assert!(new.partition("p0").ids().await.ends_with(&["new".to_owned()]), "{case}");
    }
}

#[tokio::test]
async fn a_dead_letter_whose_record_is_lost_stays_a_dead_letter() {
    let lane = history().await;
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    let dump = ctl(&data, &["--json", "dump"]).lines();
    let letter = dump.iter().filter(|line| line["kind"] == "deadLetter").nth(1).unwrap();
    // A clean stop has written the copy to the segment too.
    damage_with_copy(&data, letter["file"].as_str().unwrap(), letter["position"].as_u64().unwrap());
    let said = ctl(&data, &["salvage", saved.to_str().unwrap()]);
    assert!(said.status == 1 && said.out.contains("salvaged-dead-letters: 1"), "{said:?}");
    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    assert_eq!(new.dead_letters().await.len(), ROUNDS);
    Cli::of(&new).text("dlq replay Q --partition salvaged-dead-letters --group G --yes");
    assert_eq!(new.partition("salvaged-dead-letters").pop(9).await.messages.len(), 1);
}

#[tokio::test]
async fn a_cursor_stays_before_an_operation_whose_outcome_is_lost() {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "unproven", json!({})).await;
    let mut confirmation = Value::Null;
    for order in 0..3 {
        desk.push(&format!("order-{order}"), json!(order)).await;
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
        assert!(desk.ack_proven(&job, &format!("charge-{order}")).await.success);
        if order == 1 {
            confirmation = last_change(&daemon.data());
        }
    }
    desk.partition("other").push("order-3", json!(3)).await;
    charge(&desk.partition("other")).await;
    daemon.terminate(Duration::from_secs(20));
    let (file, position) =
        (confirmation["file"].as_str().unwrap(), confirmation["position"].as_u64().unwrap());
    damage_with_copy(&daemon.data(), file, position);
    let (_home, saved) = target();
    assert_eq!(ctl(&daemon.data(), &["salvage", saved.to_str().unwrap()]).status, 1);

    let new = Desk { lane: lane_on(Daemon::start_on(&saved, SMALL_FILES), &desk.lane) };
    let cli = Cli::of(&new.lane);
    let held = cli.rows("operations list --state indeterminate");
    let [held] = held.as_slice() else { panic!("{held:?}") };
    let id = held["id"].as_str().unwrap();
    cli.text(&format!(
        "operations reconcile {id} --outcome happened --result-id charge-1 --by on-call --yes"
    ));
    // Neither order runs again.
    for job in new.reserve_all(2).await {
        assert!(!job.is_owned(), "{}", job.state());
    }
    assert_eq!(unowned(&new.partition("other")).await["evidence"]["resultId"], "charge-1");
}

#[tokio::test]
async fn a_backup_whose_checkpoint_is_damaged_is_restored_from_the_second_copy() {
    let lane = history().await;
    let (_home, backup) = target();
    assert_eq!(ctl(&lane.api.daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    let whole = ctl(&backup, &["--json", "inspect"]).json();
    let name = fs::read_dir(backup.join("checkpoints")).unwrap().next().unwrap().unwrap().file_name();
    let file = format!("checkpoints/{}", name.display());
    for is_removed in [false, true] {
        let damaged = copy(&backup);
        match is_removed {
            true => fs::remove_file(damaged.path().join(&file)).unwrap(),
            false => write(damaged.path(), &file, 4200, b"damage"),
        }
        let verified = ctl(damaged.path(), &["verify"]);
        assert!(verified.status == 1 && verified.out.contains("second copy"), "{verified:?}");
        for command in ["restore", "salvage"] {
            let (_home, path) = target();
            let said = ctl(damaged.path(), &[command, path.to_str().unwrap()]);
            assert_eq!(said.status, 0, "{said:?}");
            assert_eq!(ctl(&path, &["--json", "inspect"]).json()["groups"], whole["groups"]);
        }
    }
    // The copy must not outlive an erasure.
    let daemon = Daemon::start_on(&backup, SMALL_FILES);
    assert!(!daemon.data().join("spare/checkpoint-copy.tmp").exists());
}

/// Damages the first commit with a record of this kind that `is_meant`, and its copy, and salvages. Returns the report.
pub(crate) fn salvage_without(
    daemon: &Daemon,
    saved: &Path,
    kind: &str,
    is_meant: impl Fn(&Value) -> bool,
) -> Value {
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let line = dump.iter().find(|line| line["kind"] == kind && is_meant(&line["fields"])).unwrap();
    damage_with_copy(&daemon.data(), line["file"].as_str().unwrap(), line["position"].as_u64().unwrap());
    let said = ctl(&daemon.data(), &["--json", "salvage", saved.to_str().unwrap()]);
    assert_eq!(said.status, 1, "{said:?}");
    said.json()
}

#[tokio::test]
async fn a_replay_keeps_its_operation_if_the_commit_that_began_the_evidence_archive_is_lost() {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "aliased", json!({})).await;
    let mail = desk.lane.group("mail");
    mail.pop(1).await;
    desk.push("order", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    assert!(desk.ack_proven(&job, "charge").await.success);
    assert!(mail.settle(&mail.pop(1).await, &[("order", "dlq")]).await[0].success);
    Cli::of(&desk.lane).text("dlq replay Q --scope queue --yes");
    desk.lane.partition("later").push(&["other"]).await;
    let (_home, saved) = target();
    let report = salvage_without(&daemon, &saved, "queue", |queue| queue["name"] == "");
    assert_eq!(report["messages"], 0, "{report}");
    let new = Desk { lane: lane_on(Daemon::start_on(&saved, SMALL_FILES), &desk.lane) };
    assert_eq!(unowned(&new).await["id"], job.id());
}

#[tokio::test]
async fn names_come_from_later_commits_and_a_lost_start_is_named() {
    for kind in ["queue", "group"] {
        let (daemon, lane) = small("named");
        lane.push(&["a"]).await;
        lane.complete(&lane.pop(1).await).await;
        lane.configure(json!({"retryLimit": 9})).await;
        let cli = Cli::of(&lane);
        cli.text("contracts set Q G requiredEffect=charge");
        lane.push(&["b"]).await;
        let (_home, saved) = target();
        let report = salvage_without(&daemon, &saved, kind, |_| true);
        assert_eq!(report["renamed"], json!([]), "{report}");
        assert_eq!(report["notes"].to_string().contains("has lost its start"), kind == "group", "{report}");
        let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
        assert_eq!(Cli::of(&new).rows("contracts list")[0]["queue"], lane.queue);
    }
}

#[tokio::test]
async fn the_state_of_a_stream_query_is_kept_with_a_copy_of_its_registration_and_named_without() {
    let (daemon, lane) = small("streamed");
    lane.push(&["a"]).await;
    let query = json!({"name": "total", "source_queue": lane.queue, "config_hash": "1"});
    let id = lane.api.post("/streams/v1/queries", &query).await.json()["query_id"].take();
    let registered = frames(&daemon.data()).pop_last().unwrap();
    let pop = format!("/api/v1/pop/queue/{}?consumerGroup=streams.total&subscriptionMode=all", lane.queue);
    let message = lane.api.get(&pop).await.json()["messages"][0].take();
    let cycle = json!({"query_id": id, "partition_id": message["partitionId"], "state_ops": [{"type": "upsert", "key": "k", "value": 1}],
        "ack": {"leaseId": message["leaseId"], "transactionId": "a"}});
    assert_eq!(lane.api.post("/streams/v1/cycle", &cycle).await.status, 200);
    daemon.terminate(Duration::from_secs(20));
    let (damaged, (_home, recovered)) = (copy(&daemon.data()), target());
    write(damaged.path(), &registered.1, registered.2, b"damage");
    assert!(
        ctl(damaged.path(), &["salvage", recovered.to_str().unwrap()])
            .out
            .contains("a copy of all its changes")
    );
    let tables = |data: &Path| ctl(data, &["--json", "inspect"]).json()["tables"].take();
    assert_eq!(tables(&recovered), tables(&daemon.data()));

    damage_with_copy(&daemon.data(), &registered.1, registered.2);
    let (_home, saved) = target();
    let said = ctl(&daemon.data(), &["salvage", saved.to_str().unwrap()]);
    assert!(said.out.contains("reset them") && said.out.contains("are left out: 1"), "{said:?}");
}

#[tokio::test]
async fn a_restored_daemon_soon_survives_damage_to_either_checkpoint() {
    let lane = history().await;
    let (_home, restored) = target();
    assert_eq!(ctl(&lane.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
    let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &lane);
    new.push(&["new"]).await;
    let data = new.api.daemon.data();
    let inspect = |data: &Path| ctl(data, &["--json", "inspect"]).json();
    testkit::wait::block_until(|| inspect(&data)["superblock"]["previousCheckpoint"].as_u64() > Some(0));
    new.api.daemon.terminate(Duration::from_secs(20));
    for path in testkit::fixtures::children(&data.join("checkpoints")) {
        let damaged = copy(&data);
        write(
            damaged.path(),
            &format!("checkpoints/{}", path.file_name().unwrap().display()),
            4200,
            b"damage",
        );
        assert_eq!(inspect(damaged.path())["groups"], inspect(&data)["groups"]);
    }
}

#[tokio::test]
async fn later_messages_keep_their_key_if_the_commit_that_changed_it_is_lost() {
    let keys = testkit::keys::KeyFile::new(&[1]);
    let flags = [SMALL_FILES, &[&keys.flag()]].concat().into_iter().map(str::to_owned).collect::<Vec<_>>();
    let daemon = std::sync::Arc::new(Daemon::start(&flags.iter().map(String::as_str).collect::<Vec<_>>()));
    let lane = Lane::on(daemon.clone(), "rekeyed");
    lane.push(&["plain"]).await;
    lane.configure(json!({"encryptionEnabled": true})).await;
    for id in ["a", "b", "c"] {
        lane.push(&[id]).await;
    }
    let used = |data: &Path| ctl(data, &["--json", "keys", &keys.flag()]).json();
    let (_home, saved) = target();
    let before = used(&daemon.data());
    salvage_without(&daemon, &saved, "keyChange", |_| true);
    assert_eq!(used(&saved), before);
}

#[tokio::test]
async fn ids_from_a_fast_clock_stay_duplicates_if_the_commit_that_recorded_it_is_lost() {
    let (daemon, lane) = small("skewed");
    lane.push(&["first"]).await;
    let ahead_ms = jiff::Timestamp::now().as_millisecond() + 1_800_000;
    let item = |number: u64| {
        let id = format!("{:08x}-{:04x}-7000-8000-{number:012x}", ahead_ms >> 16, ahead_ms & 0xffff);
        json!([{"queue": lane.queue, "partition": lane.partition, "transactionId": id, "payload": "x".repeat(90_000)}])
    };
    for number in 0..25 {
        lane.api.push_items(item(number)).await;
    }
    let (_home, saved) = target();
    salvage_without(&daemon, &saved, "idTimes", |times| {
        !times["value"].as_str().unwrap().contains("ends: []")
    });
    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    let again = new.api.post("/api/v1/push", &json!({"items": item(1)})).await.json();
    assert_eq!(again[0]["status"], "duplicate", "{again}");
}

#[tokio::test]
async fn a_lost_change_of_a_contract_pauses_its_group() {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "rekeyed", json!({})).await;
    Cli::of(&desk.lane).text("contracts set Q G operationKey=/order --yes");
    let (_, file, position) = frames(&daemon.data()).pop_last().unwrap();
    desk.push("first", json!({"order": 1})).await;
    charge(&desk).await;
    desk.push("second", json!({"order": 1})).await;
    daemon.terminate(Duration::from_secs(20));
    damage_with_copy(&daemon.data(), &file, position);
    let (_home, saved) = target();
    let said = ctl(&daemon.data(), &["salvage", saved.to_str().unwrap()]);
    assert!(said.status == 1 && said.out.contains("has lost its contract or a change of it"), "{said:?}");
    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &desk.lane);
    let status = format!("/api/v1/consumer-groups/{}/queues/{}/limits", new.group, new.queue);
    let status = new.api.get(&status).await.json();
    assert!(status["paused"] == true && status["pauseReason"].to_string().contains("salvage"), "{status}");
}

#[tokio::test]
async fn unread_messages_outlast_an_age_limit_whose_change_may_be_lost() {
    let (daemon, lane) = small("aging");
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    lane.pop(1).await;
    lane.configure(json!({"maxWaitTimeSeconds": 86_400})).await;
    let (_, file, position) = frames(&daemon.data()).pop_last().unwrap();
    lane.partition("kept").push(&["kept"]).await;
    lane.partition("expired").push(&["expired"]).await;
    daemon.terminate(Duration::from_secs(20));
    damage_with_copy(&daemon.data(), &file, position);
    let (_home, saved) = target();
    let said = ctl(&daemon.data(), &["salvage", saved.to_str().unwrap()]);
    assert!(said.out.contains(&format!("within that time: [{:?}]", lane.queue)), "{said:?}");

    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    // A delayed message shows when the others are older than both limits.
    let delay = Lane::on(new.api.daemon.clone(), "delay");
    delay.configure(json!({"delayedProcessing": 3})).await;
    delay.pop(1).await;
    delay.push(&["tick"]).await;
    testkit::wait::until(async || !delay.pop(1).await.messages.is_empty()).await;
    assert_eq!(new.partition("kept").pop(1).await.messages.len(), 1);
    new.configure(json!({"maxWaitTimeSeconds": 2})).await;
    assert!(new.partition("expired").pop(1).await.messages.is_empty());
}

#[tokio::test]
async fn finished_messages_wait_for_a_group_whose_registration_is_lost() {
    let (daemon, lane) = small("audited");
    lane.configure(json!({"retentionEnabled": true, "completedRetentionSeconds": 1})).await;
    lane.pop(1).await;
    lane.group("audit").pop(1).await;
    lane.push(&["kept"]).await;
    lane.complete(&lane.pop(1).await).await;
    let (_home, saved) = target();
    salvage_without(&daemon, &saved, "group", |group| group["name"] == "audit");
    let flags = [SMALL_FILES, &["--log-retention-sweep-ms=50"]].concat();
    let new = lane_on(Daemon::start_on(&saved, &flags), &lane);
    // The same limit applies to a new queue, which shows that a sweep has come by.
    let newer = Lane::on(new.api.daemon.clone(), "newer");
    newer.configure(json!({"retentionEnabled": true, "completedRetentionSeconds": 1})).await;
    newer.push(&["finished"]).await;
    newer.complete(&newer.pop(1).await).await;
    let detail = format!("/api/v1/resources/queues/{}", newer.queue);
    testkit::wait::until(async || new.api.get(&detail).await.json()["totals"]["total"] == 0).await;
    assert_eq!(new.group("audit").pop(1).await.ids(), ["kept"]);
}

#[tokio::test]
async fn resent_messages_stay_duplicates_if_the_commit_that_set_auto_partitions_is_lost() {
    for count in [json!(16), json!("each")] {
        let (daemon, lane) = small("spread");
        lane.configure(json!({})).await;
        lane.configure(json!({"autoPartitions": count})).await;
        let item = |id| json!({"queue": lane.queue, "transactionId": format!("t{id}"), "payload": 1});
        let items = json!({"items": (0..8).map(item).collect::<Vec<_>>()});
        lane.api.post("/api/v1/push", &items).await;
        let (_home, saved) = target();
        salvage_without(&daemon, &saved, "dispatchOptions", |_| true);
        let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
        let again = new.api.post("/api/v1/push", &items).await.json();
        assert!(again.as_array().unwrap().iter().all(|it| it["status"] == "duplicate"), "{again}");
    }
}

/// Zeroes each block of the first segment that has this text, one at a time, and returns the report of each salvage.
fn salvage_each_block_with(data: &Path, text: &[u8]) -> Vec<Value> {
    let file = "segments/0000000000000001.seg";
    let bytes = fs::read(data.join(file)).unwrap();
    let blocks = (0..).zip(bytes.chunks(4096)).filter(|(_, it)| it.windows(text.len()).any(|it| it == text));
    let salvage = |(block, _): (u64, _)| {
        let (damaged, (_home, saved)) = (copy(data), target());
        write(damaged.path(), file, block * 4096, &[0; 4096]);
        ctl(damaged.path(), &["--json", "salvage", saved.to_str().unwrap()]).json()
    };
    blocks.map(salvage).collect()
}

#[tokio::test]
async fn the_input_of_a_transaction_that_has_lost_its_output_is_named() {
    let (daemon, lane) = small("halved");
    lane.push(&["before", "input", "after"]).await;
    lane.complete(&lane.pop(1).await).await;
    let held = lane.pop(1).await;
    let ack = json!({"type": "ack", "transactionId": "input", "partitionId": held.partition_id, "leaseId": held.lease_id, "consumerGroup": lane.group});
    let push = json!({"type": "push", "queue": "output", "payload": "x".repeat(70_000)});
    lane.api.ask("/api/v1/transaction", &json!({"operations": [ack, push]})).await;
    lane.complete(&lane.pop(1).await).await;
    daemon.terminate(Duration::from_secs(20));
    let expected = json!([{"queue": lane.queue, "partition": lane.partition, "group": lane.group, "firstOffset": 1, "lastOffset": 1}]);
    let reports = salvage_each_block_with(&daemon.data(), b"\"xxxxxxxx");
    assert_eq!(Vec::from_iter(reports.iter().map(|it| &it["possibleInputs"])), [&expected]);
}

#[tokio::test]
async fn the_messages_of_a_deleted_partition_or_queue_are_not_exported() {
    for deletion in ["delete-partition Q gone", "delete Q"] {
        let (daemon, lane) = small("erased");
        let item = |queue: &str, text: &str| json!({"queue": queue, "partition": "gone", "payload": text.repeat(35_000)});
        lane.api.push_items(json!([item("kept", "x"), item(&lane.queue, "y")])).await;
        Cli::of(&lane).text(&format!("queues {deletion} --yes"));
        lane.api.push_items(json!([{"queue": "kept", "payload": 1}])).await;
        daemon.terminate(Duration::from_secs(20));
        let reports = salvage_each_block_with(&daemon.data(), b"xxxxxxxx\"");
        assert_eq!(Vec::from_iter(reports.iter().map(|it| &it["messages"])), [0], "{deletion}");
    }
}
