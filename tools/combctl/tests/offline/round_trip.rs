//! Builds a queue with every kind of state, copies it in each way, and sends the same requests to both sides. They
//! respond alike, or the command has named the difference. An interrupted copy, when repeated, stores each message
//! exactly once. `COMB_ROUND_TRIPS` sets the number of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use comb_broker::state::QueuePart;
use serde_json::{Value, json};
use testkit::chance::Chance;
use testkit::desk::contract;
use testkit::lane::Lane;
use testkit::wait::until;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, copy, ctl};
use crate::live::Cli;
use crate::setups::{lane_on, target};

/// The queue and its policy have the same names on every daemon.
const QUEUE: &str = "moved";

/// Accepts the loss of the parts that would otherwise stop a move.
const WITHOUT: &str = "--without dead-letters,evidence,schedules,streams";

/// The parts that `combctl config` copies.
const SETTINGS: [QueuePart; 4] =
    [QueuePart::Options, QueuePart::Policies, QueuePart::Limits, QueuePart::Schedules];

fn fresh() -> Lane {
    Lane { queue: QUEUE.to_owned(), ..Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "unused") }
}

async fn post(lane: &Lane, path: &str, body: Value) -> Value {
    let response = lane.api.post(path, &body).await;
    assert!(response.status.is_success(), "{path}: {response:?}");
    response.json()
}

async fn put(lane: &Lane, path: &str, body: Value) {
    let response = lane.api.put(&format!("/api/v1/{path}"), &body).await;
    assert!(response.status.is_success(), "{path}: {response:?}");
}

async fn build(lane: &Lane, chance: &mut Chance) {
    let cli = Cli::of(lane);
    let limit = chance.between(5, 9);
    lane.configure(json!({"retryLimit": limit, "autoPartitions": 64})).await;
    lane.partition("Default").push(&["spread"]).await;
    lane.configure(json!({"retryLimit": limit, "autoPartitions": 0, "namespace": "shop"})).await;
    assert_eq!(
        lane.api
            .get("/api/v1/pop?namespace=shop&consumerGroup=all-of-shop&subscriptionMode=new")
            .await
            .status,
        204
    );
    put(lane, "policies/team", json!({"queues": ["mov*"], "quotas": {"storedBytes": "1GiB"}})).await;
    for partition in 0..chance.between(4, 9) {
        let item = |id: u64| json!({"queue": QUEUE, "partition": format!("p{partition}"), "transactionId": format!("t{id}"), "payload": [partition, id], "headers": {"n": id.to_string()}});
        lane.api.push_items((0..chance.between(3, 12)).map(item).collect()).await;
    }
    lane.partition("deleted").push(&["removed"]).await;
    cli.text("queues delete-partition Q deleted --yes");
    let reader = lane.group("first");
    for (partition, status) in [("p0", "completed"), ("p1", "dlq"), ("p2", "dlq")] {
        let reader = reader.partition(partition);
        let popped = reader.pop(1).await;
        assert!(reader.settle(&popped, &[("t0", status)]).await[0].success);
        let trace = json!({"transactionId": "t0", "partitionId": popped.partition_id, "traceNames": ["seen"], "data": {}});
        post(lane, "/api/v1/traces", trace).await;
    }
    post(lane, &format!("/api/v1/dlq/replay?queue={QUEUE}&partition=p2"), json!({"scope": "group"})).await;
    post(lane, "/api/v1/consumer-groups/first/rename", json!({"name": "reader"})).await;
    put(lane, &format!("consumer-groups/reader/queues/{QUEUE}/limits"), json!({"concurrency": 3})).await;
    post(lane, &format!("/api/v1/consumer-groups/reader/queues/{QUEUE}/pause"), json!({})).await;
    put(lane, &format!("contracts/{QUEUE}/billing"), contract(json!({}))).await;
    put(lane, &format!("schedules/{QUEUE}/yearly"), json!({"cron": "0 0 29 2 *"})).await;
    for number in 0..chance.between(1, 4) {
        cli.text(&format!("push Q {number} -p p0 --id later-{number} --delay {}h", number + 5));
    }
    let query = json!({"name": "sums", "source_queue": QUEUE, "sink_queue": "sums", "config_hash": "1"});
    post(lane, "/streams/v1/queries", query).await;
}

/// The given fields of the rows of a listing, in a fixed order.
async fn listed(lane: &Lane, path: &str, pointer: &str, fields: &[&str]) -> Value {
    let response = lane.api.get(&format!("/api/v1/{path}")).await;
    assert!([200, 404].contains(&response.status.as_u16()), "{path}: {response:?}");
    let document = response.json();
    let rows = document.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    let mut rows: Vec<Value> =
        rows.map(|row| fields.iter().map(|field| row[field].clone()).collect()).collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

/// What a client sees of one part. It changes nothing, except for the last part in `observe`.
async fn probe(lane: &Lane, part: QueuePart) -> Value {
    let of_queue = |path: &str| format!("{path}?queue={QUEUE}");
    match part {
        QueuePart::Messages => {
            let said = Said::of(&mut Cli::of(lane).command("export Q"));
            // Under a contract, a replayed dead letter is imported with its original id.
            let id = |line: &Value| {
                line["headers"].get("comb-original-id").unwrap_or(&line["transactionId"]).clone()
            };
            let line =
                |line: &Value| json!([line["partition"], id(line), line["payload"], line["headers"]["n"]]);
            said.lines().iter().filter(|line| line["partition"] != "busy").map(line).collect()
        }
        QueuePart::Timers => listed(lane, &format!("timers/{QUEUE}"), "/rows", &["timerKey", "txn"]).await,
        QueuePart::Schedules => listed(lane, &of_queue("schedules"), "/schedules", &["name", "cron"]).await,
        QueuePart::Options => {
            post(lane, "/api/v1/configure/preview", json!({"queue": QUEUE})).await["options"]["retryLimit"]
                .take()
        }
        QueuePart::Policies => listed(lane, "policies", "/policies", &["name", "quotas"]).await,
        QueuePart::Groups => {
            // The source gets these messages between the copies, and no group reads them.
            let busy = Cli::of(lane).text("export Q").matches(r#""partition":"busy""#).count() as u64;
            let rows = listed(lane, "consumer-groups", "", &["name", "totalLag"]).await;
            rows.as_array()
                .unwrap()
                .iter()
                .map(|row| json!([row[0], row[1].as_u64().unwrap() - busy]))
                .collect()
        }
        QueuePart::Subscriptions => listed(lane, "subscriptions", "/groups", &["consumerGroup"]).await,
        QueuePart::Pauses => {
            let rows = listed(lane, &of_queue("group-controls"), "/groups", &["paused"]).await;
            rows.as_array().unwrap().contains(&json!([true])).into()
        }
        QueuePart::Limits => {
            let rows = listed(lane, &of_queue("group-controls"), "/groups", &["limits"]).await;
            rows.as_array().unwrap().iter().filter_map(|row| row[0]["concurrency"].as_u64()).collect()
        }
        QueuePart::FormerNames => listed(lane, "former-group-names", "/names", &["renamedTo"]).await,
        QueuePart::DeadLetters => listed(lane, &of_queue("dlq"), "/messages", &["partition", "data"]).await,
        QueuePart::Audiences => {
            let messages = lane.partition("p2").group("newcomer").pop(100).await.messages;
            messages.iter().any(|message| message.transaction_id.starts_with("dlq:")).into()
        }
        QueuePart::Contracts => {
            listed(lane, &of_queue("contracts"), "/contracts", &["group", "contract"]).await
        }
        QueuePart::Streams => listed(lane, "streams", "/streams", &["name", "queryId"]).await,
        QueuePart::Traces => listed(lane, "traces/by-name/seen", "/traces", &["data"]).await,
        QueuePart::FormerCounts => lane.partition("Default").push(&["spread"]).await[0].status.clone().into(),
        QueuePart::RemovedIds => lane.partition("deleted").push(&["removed"]).await[0].status.clone().into(),
    }
}

/// Every part, by its noun. The probes that change something come last.
async fn observe(lane: &Lane) -> BTreeMap<&'static str, Value> {
    let (mut parts, mut seen) = (QueuePart::ALL, BTreeMap::new());
    parts.sort_by_key(|part| {
        matches!(part, QueuePart::Audiences | QueuePart::FormerCounts | QueuePart::RemovedIds)
    });
    for part in parts {
        seen.insert(part.noun(), probe(lane, part).await);
    }
    seen
}

/// Whether a report of what was not copied has this part.
fn names(report: &str, part: QueuePart) -> bool {
    let start = match part {
        QueuePart::RemovedIds => "removed message",
        QueuePart::Policies => "team polic",
        QueuePart::FormerCounts => "of autoPartitions",
        part => part.noun(),
    };
    report.lines().any(|line| line.contains("not copied from") && line.contains(&format!(" {start}")))
}

/// The progress of the copies into the queue.
async fn progress(lane: &Lane) -> Value {
    post(lane, "/api/v1/copy", json!({"queue": QUEUE})).await["target"]["copies"].take()
}

/// Starts a copy that is too slow to finish, and kills it and its target once it has stored something more.
async fn interrupt(target: &Lane, line: &str, chance: &mut Chance) {
    let (before, batch) = (progress(target).await, chance.between(1, 5));
    let mut command =
        Cli::of(target).command(&format!("{line} --rate {} --batch {batch}", chance.between(1, 20)));
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until(async || progress(target).await != before).await;
    child.kill().unwrap();
    child.wait().unwrap();
    target.api.daemon.kill_and_restart_in_place();
}

/// The partition and the transaction id of each exported message and timer.
fn message_ids(exported: &Said) -> Vec<String> {
    exported
        .lines()
        .iter()
        .map(|line| json!([line["partition"], line["transactionId"]]).to_string())
        .collect()
}

/// Removes the messages and timers of a queue, and returns their ids.
fn take_messages(cli: &Cli) -> Vec<String> {
    let (exported, mut partitions) = (cli.feed("export Q", "", 0), BTreeSet::new());
    for line in exported.lines() {
        let field = |name: &str| line[name].as_str().unwrap().to_owned();
        if line["timerKey"].is_null() {
            partitions.insert(field("partition"));
        } else {
            cli.text(&format!("timers cancel Q --id {} --yes", field("transactionId")));
        }
    }
    for partition in partitions {
        cli.text(&format!("queues delete-partition Q {partition} --yes"));
    }
    message_ids(&exported)
}

/// Interrupts and repeats each kind of copy. Between the runs the source gets more messages, and the target removes all
/// that it has, and their ids.
async fn assert_exactly_once(source: &Lane, seed: u64, chance: &mut Chance) {
    let (from, (_home, file)) = (Cli::of(source), target());
    from.text(&format!("export Q -o {}", file.display()));
    let in_file = message_ids(&from.feed("export Q", "", 0));
    let replay = format!("--data {} replay Q", source.api.daemon.data().display());
    for line in [format!("import {}", file.display()), replay.clone()] {
        let (copy, mut stored) = (fresh(), Vec::new());
        let (cli, command) = (Cli::of(&copy), format!("{line} {WITHOUT}"));
        copy.configure(json!({"dedupWindowSeconds": 0})).await;
        for run in 0..chance.between(1, 4) {
            interrupt(&copy, &command, chance).await;
            stored.extend(take_messages(&cli));
            source
                .partition(&format!("p{}", chance.between(0, 3)))
                .push(&[&format!("{}-{run}", line == replay)])
                .await;
        }
        for _ in 0..2 {
            cli.text(&command);
            stored.extend(take_messages(&cli));
        }
        let mut expected =
            if line == replay { message_ids(&from.feed("export Q", "", 0)) } else { in_file.clone() };
        // Under the source's contract, a replayed dead letter is stored with its original id.
        expected
            .iter_mut()
            .filter(|id| id.contains("dlq:"))
            .for_each(|id| *id = json!(["p2", "t0"]).to_string());
        stored.sort();
        expected.sort();
        assert_eq!(stored, expected, "seed {seed}: {line}");
    }
}

/// Exports to a file that is cut at a random byte, as by a kill, and resumed after another push.
async fn export_in_two_runs(source: &Lane, from: &str, file: &Path, chance: &mut Chance) -> String {
    let line = format!("export Q --resume -o {} {from}", file.display());
    Cli::of(source).text(&line);
    let bytes = fs::read(file).unwrap();
    fs::write(file, &bytes[..chance.index(bytes.len())]).unwrap();
    source.partition("busy").push(&[&format!("during-{}", chance.between(0, 1 << 40))]).await;
    Cli::of(source).feed(&line, "", 0).error
}

/// Copies the messages in each way. Returns each target with what the commands reported, and whether it has the settings.
async fn copy_messages(source: &Lane, chance: &mut Chance) -> Vec<(Lane, String, bool)> {
    let (home, data) = (target().0, format!("--data {}", source.api.daemon.data().display()));
    let mut copies = Vec::new();
    for from in [format!("--url {}", source.api.daemon.url()), data.clone()] {
        let (copy, file) = (fresh(), home.path().join(copies.len().to_string()));
        let report = export_in_two_runs(source, &from, &file, chance).await;
        Cli::of(&copy).text(&format!("import {} {WITHOUT}", file.display()));
        copies.push((copy, report, false));
    }
    let (copy, line) = (fresh(), format!("{data} replay Q {WITHOUT}"));
    Cli::of(&copy).feed("config apply - --yes", Cli::of(source).text("config export"), 0);
    interrupt(&copy, &line, chance).await;
    let report = Cli::of(&copy).feed(&line, "", 0).error;
    copies.push((copy, report, true));
    copies
}

async fn round_trip(seed: u64) {
    let (source, mut chance) = (fresh(), Chance::new(seed));
    build(&source, &mut chance).await;
    if chance.one_in(2) {
        source.api.daemon.kill();
        source.api.daemon.restart();
    }
    assert_exactly_once(&source, seed, &mut chance).await;
    let partial = copy_messages(&source, &mut chance).await;
    let mut whole = Vec::new();
    for command in ["backup", "restore", "salvage"] {
        let (data, (home, path)) = (source.api.daemon.data(), target());
        // A salvage needs a stopped daemon. Without the superblock, none would start.
        let stopped = (command == "salvage").then(|| {
            source.api.daemon.kill();
            let damaged = copy(&data);
            source.api.daemon.restart();
            fs::remove_file(damaged.path().join("SUPERBLOCK")).unwrap();
            damaged
        });
        let said = ctl(stopped.as_ref().map_or(&data, |it| it.path()), &[command, path.to_str().unwrap()]);
        assert_eq!(said.status, 0, "seed {seed}: {said:?}");
        whole.push((command, lane_on(Daemon::start_on(&path, SMALL_FILES), &source), home));
    }
    let expected = observe(&source).await;
    for (command, copy, _home) in whole {
        assert_eq!(observe(&copy).await, expected, "seed {seed}: {command}");
    }
    let mut differed = Vec::new();
    for (way, (copy, report, has_settings)) in partial.into_iter().enumerate() {
        let seen = observe(&copy).await;
        for part in QueuePart::ALL {
            let (noun, must_match) = (part.noun(), has_settings && SETTINGS.contains(&part));
            let is_excused = names(&report, part) && !must_match && part != QueuePart::Messages;
            assert!(
                seen[noun] == expected[noun] || is_excused,
                "seed {seed}, way {way}: {part:?} is {} instead of {}: {report}",
                seen[noun],
                expected[noun]
            );
            differed.extend((seen[noun] != expected[noun]).then_some(part));
        }
    }
    // Each probe can tell that its part is missing, except for the parts that every way copies.
    let blind: Vec<_> = QueuePart::ALL.into_iter().filter(|part| !differed.contains(part)).collect();
    let carried = [
        QueuePart::Messages,
        QueuePart::Timers,
        QueuePart::Options,
        QueuePart::Groups,
        QueuePart::Pauses,
        QueuePart::Audiences,
    ];
    assert_eq!(blind, carried);
    assert!(expected["message"].as_array().unwrap().len() >= 12);
}

#[tokio::test]
async fn a_copy_responds_like_its_source_or_names_the_difference() {
    for seed in 0..std::env::var("COMB_ROUND_TRIPS").map_or(2, |count| count.parse().unwrap()) {
        round_trip(seed).await;
    }
}
