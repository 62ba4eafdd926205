//! After a restore or a lossy salvage, no effect under a contract is repeated unnoticed.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::{Desk, contract};
use testkit::{Daemon, SMALL_FILES, wait};

use crate::ctl::ctl;
use crate::live::Cli;
use crate::setups::{lane_on, last_change, small, target, write};

pub(crate) async fn charge(desk: &Desk) {
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&job, "confirm", json!({"resultId": "charge-1"})).await;
}

fn start_on(data: &Path, desk: &Desk) -> Desk {
    let daemon = Daemon::start_on(data, SMALL_FILES);
    daemon.kill();
    daemon.restart();
    Desk { lane: lane_on(daemon, &desk.lane) }
}

/// The next operation of a partition, after checking that a worker cannot own it.
pub(crate) async fn unowned(desk: &Desk) -> Value {
    let operation = desk.lane.pop_with(&[("reserve", "true")]).await.messages.remove(0).operation.unwrap();
    assert_eq!(operation["ownerToken"], Value::Null, "{operation}");
    desk.lane.api.get(&format!("/api/v1/operations/{}", operation["id"].as_str().unwrap())).await.json()
}

#[tokio::test]
async fn work_that_was_waiting_in_a_backup_is_indeterminate() {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "backed-up", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let [(_a, live), (_b, stopped), (_c, restored), (_d, salvaged)] =
        [target(), target(), target(), target()];
    let said = ctl(&daemon.data(), &["backup", live.to_str().unwrap()]);
    assert!(said.status == 0 && !said.out.contains("contracts release"), "{said:?}");
    daemon.kill();
    assert!(ctl(&daemon.data(), &["backup", stopped.to_str().unwrap()]).error.contains("combctl restore"));
    let report = ctl(&stopped, &["--json", "restore", restored.to_str().unwrap()]).json();
    assert_eq!(report["inDoubt"][0]["messagesInDoubt"], 1, "{report}");
    // The disk can have erased an attempt that was the last commit before the kill.
    assert!(ctl(&daemon.data(), &["salvage", salvaged.to_str().unwrap()]).out.contains("contracts release"));
    for data in [live, restored, salvaged] {
        let desk = start_on(&data, &desk);
        assert_eq!(unowned(&desk).await["state"], "effect_indeterminate");
        desk.partition("new").push("order-2", json!(2)).await;
        charge(&desk.partition("new")).await;
        let release = format!("/api/v1/contracts/{}/{}/release", desk.lane.queue, desk.lane.group);
        let released = desk.lane.api.post(&release, &json!({"by": "on-call", "reason": "checked"})).await;
        assert_eq!(released.json()["releasedOperations"], 1, "{released:?}");
    }
    // A copy of a stopped daemon continues where that stopped.
    charge(&start_on(&stopped, &desk)).await;
}

#[tokio::test]
async fn restore_and_salvage_keep_later_evidence_and_doubt_the_rest() {
    let (daemon, lane) = small("plain");
    let desk = Desk::on(daemon.clone(), "rewound", json!({})).await;
    desk.push("order-1", json!(1)).await;
    lane.configure(json!({})).await;
    let cut = last_change(&daemon.data());
    charge(&desk).await;
    desk.partition("later").push("order-2", json!(2)).await;
    daemon.terminate(Duration::from_secs(20));

    let [(_a, restored), (_b, salvaged)] = [target(), target()];
    let seq = cut["seq"].to_string();
    let restore = ctl(&daemon.data(), &["--json", "restore", restored.to_str().unwrap(), "--to-seq", &seq]);
    write(&daemon.data(), cut["file"].as_str().unwrap(), cut["position"].as_u64().unwrap(), b"damage");
    let salvage = ctl(&daemon.data(), &["--json", "salvage", salvaged.to_str().unwrap()]);
    assert_eq!(
        (salvage.status, &salvage.json()["inDoubt"][0]["messagesInDoubt"]),
        (1, &json!(1)),
        "{salvage:?}"
    );
    assert_eq!(restore.json()["inDoubt"][0]["confirmedBySource"], 1, "{restore:?}");
    for (data, has_later) in [(restored, false), (salvaged, true)] {
        assert_eq!(ctl(&data, &["verify"]).status, 0);
        let desk = start_on(&data, &desk);
        assert_eq!(unowned(&desk).await["evidence"]["resultId"], "charge-1");
        if has_later {
            assert_eq!(unowned(&desk.partition("later")).await["state"], "effect_indeterminate");
        }
    }
}

async fn schedule(desk: &Desk, partition: &str) {
    let timer = json!({"op": "schedule", "queue": desk.lane.queue, "partition": partition,
        "timerKey": partition, "txn": partition, "delayMs": 0, "payload": "MQ=="});
    assert_eq!(desk.lane.api.post("/api/v1/timers", &json!([timer])).await.status, 200);
}

#[tokio::test]
async fn a_timer_that_was_pending_in_a_backup_is_indeterminate() {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "timed", json!({})).await;
    // The full queue keeps the timer pending.
    desk.lane.configure(json!({"maxBacklog": {"messages": 1}})).await;
    desk.push("order-1", json!(1)).await;
    schedule(&desk, "old").await;
    let (_guard, copy) = target();
    let report = ctl(&daemon.data(), &["--json", "backup", copy.to_str().unwrap()]).json();
    assert_eq!(report["inDoubt"][0]["messagesInDoubt"], 2, "{report}");

    let restored = Daemon::start_on(&copy, SMALL_FILES);
    let desk = Desk { lane: lane_on(restored, &desk.lane) };
    schedule(&desk, "new").await;
    desk.lane.configure(json!({"maxBacklog": false})).await;
    let pending = format!("/api/v1/timers/{}?mode=count", desk.lane.queue);
    wait::until(async || desk.lane.api.get(&pending).await.json()["count"] == 0).await;
    assert_eq!(unowned(&desk.partition("old")).await["state"], "effect_indeterminate");
    charge(&desk.partition("new")).await;
    desk.partition("after").push("order-2", json!(2)).await;
    charge(&desk.partition("after")).await;
}

#[tokio::test]
async fn a_replayed_dead_letter_keeps_its_operation_in_a_salvage_and_an_import() {
    let (daemon, lane) = small("plain");
    let desk = Desk::on(daemon.clone(), "replayed", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "dlq", json!({"error": "declined"})).await.success);
    lane.configure(json!({})).await;
    let cut = last_change(&daemon.data());
    desk.taken(job.id(), "reopen", &json!({"by": "on-call", "reason": "a new card"})).await;
    Cli::of(&desk.lane).text("dlq replay Q --group G --yes");
    charge(&desk).await;
    daemon.terminate(Duration::from_secs(20));

    let [(_a, restored), (_b, salvaged)] = [target(), target()];
    let seq = cut["seq"].to_string();
    assert_eq!(ctl(&daemon.data(), &["restore", restored.to_str().unwrap(), "--to-seq", &seq]).status, 0);
    let restored = start_on(&restored, &desk);
    let url = restored.lane.api.daemon.url();
    for _ in 0..2 {
        assert_eq!(ctl(&daemon.data(), &["replay", &desk.lane.queue, "--to", &url]).status, 0);
    }
    write(&daemon.data(), cut["file"].as_str().unwrap(), cut["position"].as_u64().unwrap(), b"damage");
    assert_eq!(ctl(&daemon.data(), &["salvage", salvaged.to_str().unwrap()]).status, 1);
    for (desk, state) in [(restored, "acknowledged"), (start_on(&salvaged, &desk), "effect_confirmed")] {
        let again = desk.reserve().await;
        assert_eq!((again.id(), again.state()), (job.id(), state));
        assert!(desk.ack(&again, "completed").await.success && desk.is_drained().await);
        assert_eq!(desk.contract().await["undeliveredInDoubt"], 0);
    }
}

#[tokio::test]
async fn salvage_holds_the_messages_of_a_contract_that_began_after_the_damage() {
    for has_state in [true, false] {
        let (daemon, lane) = small("plain");
        lane.configure(json!({})).await;
        lane.configure(json!({"leaseTime": 7})).await;
        let commits = ctl(&daemon.data(), &["--json", "dump"]).lines();
        let cut = if has_state { commits.last() } else { commits.first() }.unwrap();
        let desk = Desk::on(daemon.clone(), "forgotten", json!({})).await;
        desk.push("order-1", json!(1)).await;
        daemon.kill();
        write(&daemon.data(), cut["file"].as_str().unwrap(), cut["position"].as_u64().unwrap(), b"damage");
        let (_guard, salvaged) = target();
        let report = ctl(&daemon.data(), &["--json", "salvage", salvaged.to_str().unwrap()]).json();
        assert_eq!(report["inDoubt"][0]["messagesInDoubt"], 1, "{report}");
        let desk = start_on(&salvaged, &desk);
        assert_eq!(desk.put_contract(&contract(json!({}))).await.status, 200);
        assert_eq!(unowned(&desk).await["held"], true);
    }
}

#[tokio::test]
async fn held_work_shows_its_key_although_its_contract_version_is_lost() {
    let (daemon, lane) = small("plain");
    let desk = Desk::on(daemon.clone(), "deployed", json!({})).await;
    desk.push("order-1", json!(1)).await;
    lane.configure(json!({})).await;
    let seq = last_change(&daemon.data())["seq"].to_string();
    assert_eq!(desk.put_contract(&contract(json!({"attemptMaxSeconds": 9}))).await.json()["version"], 2);
    desk.take(&desk.reserve().await, "attempt", json!({"attemptId": "1"})).await;
    daemon.kill();
    let (_guard, restored) = target();
    assert_eq!(ctl(&daemon.data(), &["restore", restored.to_str().unwrap(), "--to-seq", &seq]).status, 0);
    let held = unowned(&start_on(&restored, &desk)).await;
    assert_eq!((&held["held"], &held["key"]), (&json!(true), &json!("order-1")), "{held}");
}

#[tokio::test]
async fn lost_pushes_that_are_replayed_before_the_release_are_held() {
    let (desk, _guard, restored) = lose(async |desk| desk.push("order-1", json!(1)).await).await;
    assert_eq!(replay(&desk, &desk.lane.queue, &restored).status, 0);
    assert_eq!(unowned(&restored).await["held"], true);
    let cli = Cli::of(&restored.lane);
    assert!(cli.text("contracts release Q G --reason checked --by on-call --dry-run").contains("order-1"));
    let table = cli.text(
        "operations reconcile --queue Q --outcome did-not-happen --reason checked --by on-call --dry-run",
    );
    assert!(table.contains(" HELD ") && table.contains(" true "), "{table}");
}

#[tokio::test]
async fn one_release_covers_every_replayed_message() {
    let (desk, _guard, restored) = lose(async |desk| {
        for id in ["order-1", "order-2", "order-3"] {
            desk.push(id, json!(1)).await;
        }
    })
    .await;
    assert_eq!(replay(&desk, &desk.lane.queue, &restored).status, 0);
    let cli = Cli::of(&restored.lane);
    let plan = cli.text("contracts release Q G --reason checked --by on-call --dry-run");
    assert!(plan.contains("3 undelivered"), "{plan}");
    cli.text("contracts release Q G --reason checked --by on-call --yes");
    let popped = restored.lane.pop_with(&[("reserve", "true"), ("batch", "3")]).await;
    let owned = popped.messages.iter().filter(|it| it.operation.as_ref().unwrap()["ownerToken"].is_string());
    assert_eq!(owned.count(), 3);
}

#[tokio::test]
async fn a_replay_is_held_even_after_the_release_and_the_end_of_the_lookups() {
    let (desk, _guard, restored) = lose(async |desk| desk.push("order-1", json!(1)).await).await;
    let cli = Cli::of(&restored.lane);
    cli.text("contracts release Q G --reason checked --by on-call --yes");
    cli.text("contracts end-lookups --yes");
    assert_eq!(replay(&desk, &desk.lane.queue, &restored).status, 0);
    assert_eq!(unowned(&restored).await["held"], true);
}

#[tokio::test]
async fn a_replay_is_rejected_until_a_lost_change_of_the_key_is_repeated() {
    let changed = contract(json!({"operationKey": "/order"}));
    let (desk, _guard, restored) = lose(async |desk| {
        assert_eq!(desk.put_contract(&changed).await.status, 200);
        desk.push("order-1", json!({"order": 1})).await;
    })
    .await;
    let rejected = replay(&desk, &desk.lane.queue, &restored);
    assert!(rejected.status == 2 && rejected.error.contains("operationKey \"/order\""), "{rejected:?}");
    assert_eq!(restored.put_contract(&changed).await.status, 200);
    assert_eq!(replay(&desk, &desk.lane.queue, &restored).status, 0);
}

#[tokio::test]
async fn a_replay_brings_back_delayed_messages_and_timers_with_their_times() {
    let timers = async |desk: &Desk, queue: &str| {
        let list = desk.lane.api.get(&format!("/api/v1/timers/{queue}")).await.json();
        let row = |row: &Value| {
            let due = row["deliverAt"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
            (json!([row["timerKey"], row["partition"], row["txn"]]), due.as_second())
        };
        list["rows"].as_array().unwrap().iter().map(row).collect::<Vec<_>>()
    };
    let mut before = Vec::new();
    let (desk, _guard, restored) = lose(async |desk| {
        let delayed = |id: usize| json!({"op": "push", "queue": "absent", "txn": format!("a:{id}"), "data": id, "delayMs": 3_600_000});
        let others = json!([
            {"op": "push", "queue": "absent", "partition": "p", "txn": "b", "data": 1, "delayMs": 7_200_000},
            {"op": "schedule", "queue": "absent", "timerKey": "c", "txn": "c", "payload": "MQ==", "delayMs": 600_000},
            {"op": "push", "queue": desk.lane.queue, "partition": "p", "txn": "d", "data": 1, "delayMs": 600_000},
        ]);
        for operations in [(0..256).map(delayed).collect(), others] {
            assert_eq!(desk.lane.api.post("/api/v1/timers", &operations).await.status, 200);
        }
        before = timers(desk, "absent?limit=1000").await;
    })
    .await;
    assert_eq!(replay(&desk, "absent", &restored).out, "stored: 258, there already: 0\n");
    assert_eq!(replay(&desk, "absent", &restored).out, "stored: 0, there already: 258\n");
    let after = timers(&restored, "absent?limit=1000").await;
    assert_eq!(after.len(), 258);
    for (before, after) in before.iter().zip(&after) {
        assert!(before.0 == after.0 && (after.1 - before.1).abs() < 60, "{before:?} {after:?}");
    }
    assert_eq!(replay(&desk, &desk.lane.queue, &restored).status, 0);
    let copied = restored.lane.api.get(&format!("/api/v1/timers/{}/push:d:p", desk.lane.queue)).await.json();
    assert!(copied["txn"] == "d" && !copied.to_string().contains("comb-in-doubt"), "{copied}");

    let newer = json!([{"op": "schedule", "queue": "absent", "timerKey": "c", "txn": "newer", "payload": "Mg==", "delayMs": 600_000}]);
    assert_eq!(restored.lane.api.post("/api/v1/timers", &newer).await.status, 200);
    assert_eq!(replay(&desk, "absent", &restored).status, 0);
    assert_eq!(restored.lane.api.get("/api/v1/timers/absent/c").await.json()["txn"], "newer");

    let (_offline, path) = target();
    let offline =
        ctl(&desk.lane.api.daemon.data(), &["replay", "absent", "--to-data", path.to_str().unwrap()]);
    assert_eq!((offline.status, &*offline.out), (0, "stored: 258, there already: 0\n"), "{offline:?}");
}

#[tokio::test]
async fn a_replay_names_a_timer_whose_id_the_target_has_with_another_payload_or_time() {
    let push = |queue: &str, data: u8, hours: u64| json!({"op": "push", "queue": queue, "txn": "z", "data": data, "delayMs": hours * 3_600_000});
    let timer = |queue: &str, payload: &str, hours: u64| json!({"op": "schedule", "queue": queue, "timerKey": "k", "txn": "z", "payload": payload, "delayMs": hours * 3_600_000});
    // What the source has, what the target has as a timer or a stored message.
    let cases = [
        (push("a", 1, 1), push("a", 2, 1)),
        (push("b", 1, 9), push("b", 1, 1)),
        (timer("c", "MQ==", 1), timer("c", "Mg==", 1)),
        (timer("d", "MQ==", 9), timer("d", "MQ==", 1)),
        (push("e", 1, 1), json!(2)),
    ];
    let (desk, _guard, restored) = lose(async |desk| {
        let operations: Value = cases.iter().map(|case| case.0.clone()).collect();
        assert_eq!(desk.lane.api.post("/api/v1/timers", &operations).await.status, 200);
    })
    .await;
    for (source, target) in &cases {
        let (api, queue) = (&restored.lane.api, source["queue"].as_str().unwrap());
        let item = json!({"queue": queue, "transactionId": "z", "payload": target});
        match target.is_object() {
            true => assert_eq!(api.post("/api/v1/timers", &json!([target])).await.status, 200),
            false => assert_eq!(api.post("/api/v1/push", &json!({"items": [item]})).await.status, 201),
        }
        let said = replay(&desk, queue, &restored);
        assert!(
            said.status == 1 && said.error.contains("with the id \"z\" is not stored"),
            "{queue}: {said:?}"
        );
    }
    let export = ctl(&desk.lane.api.daemon.data(), &["export", "a"]);
    assert_eq!(export.json()["timerKey"], "push:z:Default");
}

#[tokio::test]
async fn salvage_keeps_later_timers_and_deletions_and_names_those_of_a_commit_that_may_be_torn() {
    let (daemon, lane) = small("delayed");
    lane.push(&["first"]).await;
    lane.configure(json!({"leaseTime": 7})).await;
    let cut = last_change(&daemon.data());
    let operation = |op: &str, id: &str| json!([{"op": op, "queue": "later", "txn": id, "data": 1, "delayMs": 3_600_000}]);
    for operations in [operation("push", "kept"), operation("push", "gone"), operation("withdraw", "gone")] {
        assert_eq!(lane.api.post("/api/v1/timers", &operations).await.status, 200);
    }
    Cli::of(&lane).text("queues delete Q --yes");
    // A commit that creates a queue would be followed by its copy.
    lane.api.push_items(json!([{"queue": "large", "payload": 1}])).await;
    let push = json!({"type": "push", "items": [{"queue": "large", "payload": "x".repeat(20_000)}]});
    let last = json!({"operations": [push], "timers": operation("push", "last")});
    assert_eq!(lane.api.post("/api/v1/transaction", &last).await.json()["success"], true);
    crate::last_commit::kill_during_last_push(&daemon);
    let large = ctl(&daemon.data(), &["--json", "dump"])
        .lines()
        .into_iter()
        .rfind(|line| line["kind"] == "message")
        .unwrap();
    write(&daemon.data(), large["file"].as_str().unwrap(), large["position"].as_u64().unwrap(), b"damage");
    write(&daemon.data(), cut["file"].as_str().unwrap(), cut["position"].as_u64().unwrap(), b"damage");

    assert_eq!(ctl(&daemon.data(), &["--json", "verify"]).json()["lostMessagesIsMinimum"], true);
    let (_guard, copy) = target();
    let report = ctl(&daemon.data(), &["--json", "salvage", copy.to_str().unwrap()]).json();
    // The last commit's timer is lost. Its message is intact, and goes to the file.
    assert_eq!(
        [&report["lostMessages"], &report["messages"], &report["deletionsUndone"]],
        [1, 1, 0],
        "{report}"
    );
    assert_eq!(report["lostTimers"][0]["timerKey"], "push:last:Default", "{report}");
    let new = lane_on(Daemon::start_on(&copy, SMALL_FILES), &lane);
    assert_eq!(new.api.get("/api/v1/timers/later").await.json()["rows"][0]["txn"], "kept");
    assert_eq!(Cli::of(&new).rows("queues list").len(), 1);
}

/// Makes a backup, lets `interval` run, and starts another daemon on the backup. The first is stopped.
async fn lose(interval: impl AsyncFnOnce(&Desk)) -> (Desk, tempfile::TempDir, Desk) {
    let (daemon, _) = small("unused");
    let desk = Desk::on(daemon.clone(), "resent", json!({})).await;
    let (guard, copy) = target();
    assert_eq!(ctl(&daemon.data(), &["backup", copy.to_str().unwrap()]).status, 0);
    interval(&desk).await;
    daemon.kill();
    let restored = start_on(&copy, &desk);
    (desk, guard, restored)
}

fn replay(source: &Desk, queue: &str, target: &Desk) -> crate::ctl::Said {
    ctl(&source.lane.api.daemon.data(), &["replay", queue, "--to", &target.lane.api.daemon.url()])
}

#[tokio::test]
async fn an_offline_replay_is_held_under_a_contract_that_is_newer_than_the_backup() {
    let (daemon, _) = small("unused");
    let lane = testkit::lane::Lane::on(daemon.clone(), "deployed-later");
    lane.configure(json!({})).await;
    let (_guard, copy) = target();
    let path = copy.to_str().unwrap();
    assert_eq!(ctl(&daemon.data(), &["backup", path]).status, 0);
    let desk = Desk { lane };
    assert_eq!(desk.put_contract(&contract(json!({}))).await.status, 200);
    desk.push("order-1", json!(1)).await;
    daemon.kill();
    assert!(ctl(&daemon.data(), &["replay", &desk.lane.queue, "--to-data", path]).status == 0);
    let desk = start_on(&copy, &desk);
    assert_eq!(desk.put_contract(&contract(json!({}))).await.status, 200);
    assert_eq!(unowned(&desk).await["held"], true);
    let preview =
        Cli::of(&desk.lane).feed("contracts release Q G --reason checked --by on-call --dry-run", "", 0);
    assert!(format!("{preview:?}").contains("newer than the restored data"), "{preview:?}");
}

#[tokio::test]
async fn a_replay_names_the_former_name_on_which_provider_keys_depend() {
    let (desk, _guard, restored) = lose(async |desk| {
        Cli::of(&desk.lane).text("groups rename G renamed --yes");
    })
    .await;
    let warning = format!("former name {:?}", desk.lane.group);
    assert!(replay(&desk, &desk.lane.queue, &restored).error.contains(&warning));
}

#[tokio::test]
async fn a_parked_operation_that_finished_in_the_lost_interval_is_delivered_for_its_step() {
    let (daemon, lane) = small("plain");
    let terms = json!({"localCommit": "required", "indeterminate": {"order": "park"}});
    let desk = Desk::on(daemon.clone(), "parked", terms).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "1"})).await;
    desk.ack(&job, "failed").await;
    wait::until(async || desk.operation(job.id()).await["inLane"] == true).await;
    lane.configure(json!({})).await;
    let seq = last_change(&daemon.data())["seq"].to_string();
    desk.taken(job.id(), "found", &json!({"resultId": "charge-1", "reconciler": "on-call"})).await;
    assert_eq!(desk.taken(job.id(), "commit", &json!({})).await["state"], "acknowledged");
    daemon.kill();
    let (_guard, restored) = target();
    assert_eq!(ctl(&daemon.data(), &["restore", restored.to_str().unwrap(), "--to-seq", &seq]).status, 0);
    let Desk { lane } = start_on(&restored, &desk);
    let pop =
        format!("/api/v1/pop/queue/{}?consumerGroup={}&wait=true&timeout=20000", lane.queue, lane.group);
    let operation = lane.api.get(&pop).await.json()["messages"][0]["operation"].take();
    assert_eq!((&operation["id"], &operation["stepInDoubt"]), (&json!(job.id()), &json!(true)));
}

#[tokio::test]
async fn a_copy_says_that_its_counts_omit_handoffs() {
    for boundary in ["effect_confirmed", "pending_effect"] {
        let (daemon, _) = crate::setups::small("other");
        testkit::desk::Desk::on(daemon.clone(), "orders", serde_json::json!({"commitBoundary": boundary}))
            .await;
        let (_home, saved) = target();
        let said = ctl(&daemon.data(), &["backup", saved.to_str().unwrap()]);
        let is_named = said.error.contains("handoffs are in doubt too");
        assert_eq!((said.status, is_named), (0, boundary == "pending_effect"), "{said:?}");
    }
}
