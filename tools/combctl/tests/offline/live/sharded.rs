//! Operating a deployment of two shards as one system.

use std::sync::Arc;

use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use crate::ctl::ctl;

const PARTITIONS: usize = 8;

/// `orders*` and `auto*` are spread, and `pinned*` is on shard 1. The command line uses shard 1's URL.
pub(super) async fn deploy() -> (Cli, [Lane; 2]) {
    let lanes = [(); 2].map(|()| Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "orders"));
    let mut shards = Vec::new();
    for Lane { api, .. } in &lanes {
        shards.push(json!({"id": api.get("/api/v1/shards").await.json()["id"], "urls": [api.daemon.url()]}));
    }
    let rules = json!([
        {"prefix": "orders", "shards": [0, 1]},
        {"prefix": "auto", "shards": [0, 1], "autoPartitions": true},
        {"prefix": "pinned", "shards": [1]},
    ]);
    let map = json!({"deployment": "test", "version": 1, "shards": shards, "rules": rules});
    for (shard, lane) in lanes.iter().enumerate() {
        assert_eq!(lane.api.put("/api/v1/shards", &json!({"shard": shard, "map": map})).await.status, 200);
    }
    (Cli::of(&lanes[1]), lanes)
}

fn payloads(count: usize) -> String {
    (0..count).map(|n| format!("{}\n", json!({"n": n, "p": format!("{}p", n % PARTITIONS)}))).collect()
}

/// Checks that both shards hold a part of the payloads, each once and in the order of its partition.
fn assert_holds(cli: &Cli, queue: &str, count: usize) {
    let stored = cli.feed(&format!("peek {queue} --all --json"), "", 0).lines();
    let mut numbers: Vec<_> = stored.iter().map(|it| it["payload"]["n"].as_u64().unwrap() as usize).collect();
    for (message, n) in stored.iter().zip(&numbers).filter(|_| !queue.starts_with("auto")) {
        assert_eq!(message["offset"], n / PARTITIONS, "{message}");
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..count));
    let own = cli.json(&format!("queues show {queue} --shard 0"))["totals"]["total"].as_u64().unwrap();
    assert!((1..count as u64).contains(&own), "{own}");
}

fn resumption(error: &str) -> &str {
    error.split_once("resume with ").unwrap_or_else(|| panic!("{error}")).1.trim()
}

/// On each shard, the value at a pointer into a command's output.
fn shares(cli: &Cli, line: &str, pointer: &str) -> [Value; 2] {
    [0, 1].map(|shard| {
        cli.json(&format!("{line} --shard {shard}")).pointer(pointer).cloned().unwrap_or_default()
    })
}

#[tokio::test]
async fn a_push_is_routed_and_resumes_exactly_after_a_shard_was_down() {
    let (cli, lanes) = deploy().await;
    lanes[0].api.daemon.kill();
    cli.fails("push orders 1 -p 0p", 5, "shard 0");
    lanes[0].api.daemon.restart_in_place();
    cli.text("queues configure orders --shard 1 leaseTime=77");
    cli.text("queues configure auto");
    for (queue, option) in [("orders", " --partition-field p"), ("auto", "")] {
        let push = format!("push {queue} --batch 7{option}");
        lanes[0].api.daemon.kill();
        let error = cli.feed(&push, payloads(40), 5).error;
        assert!(error.contains("shard 0: cannot reach") && error.contains("shard 1 has stored"), "{error}");
        lanes[0].api.daemon.restart_in_place();
        cli.feed(&format!("{push} {}", resumption(&error)), payloads(40), 0);
        assert_holds(&cli, queue, 40);
    }
    assert_eq!(shares(&cli, "queues show orders", "/options/leaseTime"), [77, 77]);
    assert_eq!(cli.json("status --fail-on critical")["overview"]["messages"]["total"], 80);
    assert_eq!(cli.json("config export")["queues"]["orders"]["leaseTime"], 77);
    cli.fails("export orders", 2, "--shard");
    cli.fails("demo --seconds 0", 2, "--shard");
    cli.fails("verify --shard 1", 2, "remove --shard");
    cli.fails("queues list --shard 2", 2, "no shard 2");
}

#[tokio::test]
async fn imports_and_replays_resume_without_deduplication() {
    let (cli, lanes) = deploy().await;
    let source = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "source");
    // The first line of each partition is its largest, and has a valid id, so the copy begins.
    let payload = |n: usize| {
        let partition = format!("{}p", n % PARTITIONS);
        let id = if n < PARTITIONS { format!("{{{partition}}}first") } else { n.to_string() };
        format!("{}\n", json!({"n": n, "p": partition, "id": id}))
    };
    Cli::of(&source).feed(
        "push source --partition-field p --id-field id",
        String::from_iter((0..40).map(payload)),
        0,
    );
    let lines = Cli::of(&source).text("export source");
    let (data, url) = (source.api.daemon.data(), lanes[0].api.daemon.url());
    let replay = format!("--data {} replay source", data.display());
    for (queue, command) in [("orders1", "import -"), ("orders2", &replay)] {
        // Under its contract, shard 1 rejects the transaction ids that lack their partition.
        cli.text(&format!("queues configure {queue} dedupWindowSeconds=0"));
        cli.text(&format!("contracts set {queue} g requiredEffect=x --shard 1"));
        let command = format!("{command} --to {url} --into {queue} --batch 27 --without evidence");
        let error = cli.feed(&command, &lines, 2).error;
        assert!(error.contains("shard 1") && error.contains("repeating it"), "{error}");
        cli.text(&format!("contracts delete {queue} g --yes"));
        cli.feed(&command, &lines, 0);
        assert_holds(&cli, queue, 40);
    }
    let import = format!("import - --to {url} --into orders4");
    assert_eq!(cli.feed(&import, &lines, 0).out, "stored: 40, there already: 0\n");
    assert_eq!(cli.feed(&import, &lines, 0).out, "stored: 0, there already: 40\n");
}

#[tokio::test]
async fn listings_and_controls_cover_all_shards_or_name_the_missing_one() {
    let (cli, lanes) = deploy().await;
    cli.feed("push orders --partition-field p --id-field p", payloads(PARTITIONS), 0);
    cli.text("push pinned 1");
    assert!(cli.text("groups seek g -q orders --to-start --create --yes").contains("Reached shards 0, 1"));
    assert_eq!(cli.rows("queues list")[0]["partitions"], PARTITIONS);
    assert_eq!(cli.rows("groups list")[0]["totalLag"], PARTITIONS);
    assert_eq!(cli.rows("groups lag g").len(), PARTITIONS);
    assert_eq!(cli.json("status")["overview"]["queues"], 2);
    for n in 0..PARTITIONS {
        assert_eq!(cli.rows(&format!("find {n}p")).len(), 1);
        cli.text(&format!("groups dead-letter g -q orders -p {n}p --yes"));
    }
    let letters = cli.rows("dlq list");
    assert!(
        letters.iter().rev().enumerate().all(|(n, it)| it["transactionId"] == format!("{n}p")),
        "{letters:?}"
    );
    cli.text(&format!("dlq replay orders --id {} --yes", letters[0]["id"].as_str().unwrap()));
    assert_eq!(cli.json("dlq replay orders --limit 5 --yes")["replayed"], 5);
    cli.fails("dlq replay orders --into pinned --yes", 2, "another shard");
    assert_eq!(cli.destroy("dlq purge orders", "dlq list")["deadLetters"], 2);
    assert_eq!(cli.json("groups seek g -q orders --to-end --dry-run")["affected"]["skipped"], 6);
    assert_eq!(cli.feed("tail orders --from-start --limit 14 --raw", "", 0).lines().len(), 14);
    cli.text("groups pause g -q orders --until 1h");
    let [first, second] = shares(&cli, "groups controls", "/0/pausedUntil");
    assert!(first.is_string() && first == second);
    cli.text("groups seek h -q orders --to-end --create --yes --shard 1");
    cli.fails("groups rename g h --yes", 2, "reached shard 0; repeat the command for shard 1");
    cli.text("groups delete h --yes --shard 1");
    cli.text("groups rename g h --yes");
    assert_eq!(shares(&cli, "groups list", "/0/name"), ["h", "h"]);
    assert_eq!(cli.json("compact")["shards"].as_array().unwrap().len(), 2);

    lanes[0].api.daemon.kill();
    for line in [
        "queues list",
        "groups list",
        "find 2p",
        "dlq list",
        "operations list",
        "peek orders",
        "config export",
    ] {
        let said = cli.feed(line, "", 5);
        assert!(said.out.is_empty() && said.error.contains("shard 0"), "{line}: {said:?}");
    }
    cli.fails("queues delete orders --yes", 5, "shard 0");
    let status = cli.feed("status --json", "", 5).json();
    assert_eq!((&status["state"], &status["shards"][1]["ready"]), (&json!("shard 0 missing"), &json!(true)));
    assert_eq!(cli.text("peek pinned --raw"), "1\n");
    assert!(cli.rows("groups list -q pinned").is_empty());
    lanes[0].api.daemon.restart_in_place();
    cli.text("queues delete-partition orders 0p --yes");
    cli.destroy("queues delete orders", "queues list");
    cli.fails("queues show orders", 3, "no queue");
}

#[tokio::test]
async fn the_groups_of_a_queue_are_read_without_an_ignored_parameter() {
    let (cli, _lanes) = deploy().await;
    for queue in ["orders", "pinned"] {
        cli.text(&format!("push {queue} 1 -p 0p"));
        cli.text(&format!("groups seek g -q {queue} --to-start --create --yes"));
        // Every command of these tests fails if the daemon warns of an ignored name.
        assert_eq!(cli.rows(&format!("groups list -q {queue}")).len(), 1);
        cli.text(&format!("groups show g -q {queue}"));
    }
}

#[tokio::test]
async fn the_first_schedule_of_a_spread_queue_gets_its_warnings() {
    let (cli, _lanes) = deploy().await;
    for option in ["--dry-run", "--yes"] {
        assert!(cli.rows("queues list").is_empty());
        let mut command = cli.command(&format!("schedules set orders n {option} --cron"));
        let said = super::finish(command.arg("*/45 * * * *"), 0);
        assert_eq!(said.error.matches("the step 45").count(), 1, "{said:?}");
    }
}

#[tokio::test]
async fn limits_are_divided_and_differences_are_reported_and_repaired() {
    let (cli, _lanes) = deploy().await;
    cli.text("queues configure orders maxBacklog.messages=101 maxBacklog.bytes=2MiB");
    assert_eq!(shares(&cli, "queues show orders", "/options/maxBacklog/messages"), [51, 50]);
    assert_eq!(
        cli.json("queues show orders")["options"]["maxBacklog"],
        json!({"messages": 101, "bytes": 2 << 20})
    );
    cli.fails("groups limit g -q orders --create --concurrency 1", 2, "use at least 2");
    assert!(
        cli.text("groups limit g -q orders --create --rate 5 --concurrency 3").contains("5/s, 3 at once")
    );
    assert_eq!(shares(&cli, "groups controls", "/0/limits/ratePerSecond"), [2.5, 2.5]);
    cli.text("policies set all --queues * quotas.partitions=100 quotas.queues=9");
    cli.text("policies set one --queues pinned.* quotas.partitions=7");
    assert_eq!(shares(&cli, "policies show all", "/quotas/partitions"), [50, 50]);
    assert_eq!(cli.json("policies show all")["quotas"], json!({"partitions": 100, "queues": 9}));
    assert_eq!(shares(&cli, "policies show one", "/quotas/partitions"), [Value::Null, 7.into()]);
    cli.fails("policies set all options.maxBacklog.messages=10", 2, "separate policy");
    cli.text("contracts set orders c requiredEffect=x start=new");
    let [first, second] = shares(&cli, "groups list", "/0/subscriptionTimestamp");
    assert!(first.is_string() && first == second, "{first} {second}");
    cli.text("schedules set orders2 nightly --every 1h");
    let file = cli.text("config export");
    cli.feed("config diff -", &file, 0);

    for change in [
        "queues configure orders leaseTime=9",
        "contracts set orders c requiredEffect=y --yes",
        "groups limit g -q orders --rate none",
        "policies delete one --yes",
        "queues delete orders2 --yes",
    ] {
        cli.text(&format!("{change} --shard 1"));
    }
    let error = cli.feed("status --fail-on warning", "", 1).error;
    assert_eq!(error.matches("shards_differ").count(), 5, "{error}");
    assert!(error.contains("300 on shard 0, 9 on shard 1"), "{error}");
    cli.fails("config export", 1, "is missing on shard 1");
    cli.feed("config apply - --yes", &file, 0);
    assert_eq!(cli.text("config export"), file);

    let (fresh, _lanes) = deploy().await;
    fresh.feed("config apply - --yes", &file, 0);
    assert_eq!(fresh.text("config export"), file);
}

#[tokio::test]
async fn operations_keys_timers_and_locks_are_found_on_their_shards() {
    let (cli, lanes) = deploy().await;
    cli.text("contracts set orders g requiredEffect=x");
    cli.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    for lane in &lanes {
        let query = [("consumerGroup", "g"), ("partitions", "8"), ("batch", "8"), ("wait", "false")];
        assert!(!lane.api.pop("/queue/orders", &query).await.ids().is_empty());
    }
    let operations = cli.rows("operations list");
    assert_eq!(operations.len(), PARTITIONS);
    let id = operations.iter().find(|it| it["shard"] == 1).unwrap()["id"].as_str().unwrap();
    cli.text(&format!("operations terminate {id} --reason test --by me --yes"));
    let rest = cli.json("operations terminate --queue orders --state received --reason test --by me --yes");
    assert_eq!(rest["applied"], PARTITIONS - 1);

    for n in 0..PARTITIONS {
        cli.text(&format!("kv put orders {{{n}p}}k 12345678901234567890123 --forever"));
        cli.text(&format!("timers schedule orders2 {{{n}p}}t 1 --in 1h -p {n}p"));
    }
    assert!(cli.text("kv list orders --json").contains("12345678901234567890123"));
    assert_eq!(cli.rows("kv list")[0]["keys"], PARTITIONS);
    assert_eq!(cli.rows("kv list orders --limit 3")[2]["key"], "{2p}k");
    assert_eq!(cli.json("kv purge orders --yes")["deleted"], PARTITIONS);
    cli.text("timers cancel orders2 {0p}t --yes");
    assert_eq!(cli.json("timers purge orders2 --yes")["cancelled"], PARTITIONS - 1);
    // More than a page on each shard.
    cli.feed("push auto --delay 1h --id-field n --batch 256", payloads(2200), 0);
    let timers = cli.rows("timers list auto --all");
    assert_eq!(timers.len(), 2200);
    let timer = timers.iter().find(|it| it["shard"] == 1).unwrap();
    cli.text(&format!("timers show auto {}", timer["timerKey"].as_str().unwrap()));
    cli.text(&format!("timers cancel auto --id {} --yes", timer["txn"].as_str().unwrap()));
    let acquire = json!({"operations": [{"op": "acquire", "name": "pinned.lock", "ttlSeconds": 600}]});
    assert_eq!(lanes[1].api.post("/api/v1/locks", &acquire).await.status, 200);
    assert_eq!(cli.rows("locks list").len(), 1);
    assert_eq!(cli.json("locks release pinned.lock --yes")["released"], 1);

    lanes[0].api.daemon.kill();
    assert_eq!(cli.json(&format!("operations show {id}"))["state"], "terminal_failure");
    cli.fails("operations show 0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11", 5, "shard 0");
}

#[tokio::test]
async fn stale_maps_wrong_urls_and_restored_shards_are_not_followed() {
    let (cli, lanes) = deploy().await;
    cli.text("push pinned 1");
    let mut map = lanes[0].api.get("/api/v1/shards").await.json()["map"].take();
    map["version"] = 2.into();
    map["rules"].as_array_mut().unwrap().push(json!({"prefix": "late", "shards": [1, 0]}));
    assert_eq!(lanes[0].api.put("/api/v1/shards", &json!({"shard": 0, "map": map})).await.status, 200);
    cli.fails("queues configure late", 2, "shard 1: its map is out of date");
    // Shard 0's first URLs lead to nothing, and to a daemon that is not a shard.
    let [stopped, stranger] = [(); 2].map(|()| Arc::new(Daemon::start(SMALL_FILES)));
    stopped.kill();
    // An empty daemon would report that it stands in the place of a shard.
    Cli::of(&Lane::on(Arc::clone(&stranger), "orders")).text("queues configure own");
    stranger.kill_and_restart_in_place();
    map["version"] = 3.into();
    map["shards"][0]["urls"] = json!([stopped.url(), stranger.url(), lanes[0].api.daemon.url()]);
    for (shard, lane) in lanes.iter().enumerate() {
        assert_eq!(lane.api.put("/api/v1/shards", &json!({"shard": shard, "map": map})).await.status, 200);
    }
    cli.text("push unruled 1");
    assert_eq!(cli.json("status")["state"], "ready");
    assert_eq!(Cli::of(&Lane::on(stranger, "orders")).rows("queues list").len(), 1);

    let directory = tempfile::tempdir().unwrap();
    let copy = directory.path().join("copy");
    assert_eq!(ctl(&lanes[1].api.daemon.data(), &["restore", copy.to_str().unwrap()]).status, 0);
    let successor = Lane::on(Arc::new(Daemon::start_on(&copy, SMALL_FILES)), "orders");
    let restored = Cli::of(&successor);
    assert_eq!(restored.rows("queues list").len(), 1);
    restored.fails("push unruled 2", 5, "shard_inactive");
    assert_eq!(cli.text("peek unruled --raw"), "1\n");

    // The copy replaces shard 1, whose old daemon still runs with the old map.
    map["version"] = 4.into();
    map["shards"][1] =
        json!({"id": successor.api.get("/api/v1/shards").await.json()["id"], "urls": [restored.url]});
    for (shard, lane) in [&lanes[0], &successor].into_iter().enumerate() {
        assert_eq!(lane.api.put("/api/v1/shards", &json!({"shard": shard, "map": map})).await.status, 200);
    }
    cli.text("push pinned 2");
    assert_eq!(restored.text("peek pinned --raw"), "1\n2\n");
}

#[tokio::test]
async fn a_contract_reaches_no_shard_if_one_rejects_it_and_a_pause_all_that_respond() {
    let (cli, [zero, one]) = deploy().await;
    cli.text("push orders 1 --partition c9 --id 4711");
    cli.fails("contracts set orders g requiredEffect=charged", 2, "cross_shard");
    assert_eq!(zero.api.get("/api/v1/contracts/orders/g").await.status, 404);

    zero.api.daemon.kill();
    cli.fails("groups pause g -q orders --create", 5, "reached only shard 1");
    assert_eq!(one.api.get("/api/v1/consumer-groups/g/queues/orders/limits").await.json()["paused"], true);
}

#[tokio::test]
async fn a_receipt_finds_the_shard_of_its_message() {
    let (cli, _lanes) = deploy().await;
    for partition in 0..PARTITIONS {
        cli.text(&format!("push orders {partition} --partition {partition}p"));
    }
    let popped: String = (0..PARTITIONS).map(|_| cli.text("pop orders --json")).collect();
    assert_eq!(cli.feed("ack", &popped, 0).out.matches(": completed\n").count(), PARTITIONS);
    assert_eq!(cli.json("queues show orders")["totals"]["completed"], PARTITIONS);
}

#[tokio::test]
async fn a_replay_into_shards_copies_groups_and_valid_timers_and_one_shard_is_named_as_a_part() {
    let (cli, lanes) = deploy().await;
    let source =
        Lane { queue: "orders".to_owned(), ..Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "unused") };
    let from = Cli::of(&source);
    from.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    for partition in 0..PARTITIONS {
        let reader = source.partition(&format!("{partition}p")).group("billing");
        reader.complete(&reader.pop(1).await).await;
    }
    from.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    from.feed("push orders --partition-field p --delay 1h", payloads(PARTITIONS), 0);
    from.text("timers schedule orders elsewhere 1 --in 1h -p 3p");
    let replay = format!("--data {} replay orders", source.api.daemon.data().display());
    cli.fails(&replay, 2, "such as \"elsewhere\"");
    assert!(cli.rows("queues list").is_empty());
    from.text("timers cancel orders elsewhere --yes");
    cli.text(&replay);
    assert_eq!(cli.rows("timers list orders").len(), PARTITIONS);
    let lags = shares(&cli, "groups list", "/0/totalLag").map(|lag| lag.as_u64().unwrap());
    assert!(lags[0] > 0 && lags[1] > 0 && lags[0] + lags[1] == PARTITIONS as u64, "{lags:?}");

    let part = ctl(&lanes[0].api.daemon.data(), &["export", "orders"]);
    assert!(part.status == 0 && part.error.contains("from the data of shard 1"), "{part:?}");
    let joined = Cli::of(&Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "joined"));
    for lane in &lanes {
        joined.text(&format!("--data {} replay orders", lane.api.daemon.data().display()));
    }
    assert_eq!(joined.rows("groups list")[0]["totalLag"], PARTITIONS);
}

#[tokio::test]
async fn a_pop_gives_a_group_of_one_shard_the_same_start_on_the_other() {
    let (cli, lanes) = deploy().await;
    cli.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    cli.fails("pop orders --group late --start new --shard 0", 2, "remove --shard");
    for (group, start) in [("late", "new"), ("early", "all")] {
        let path = format!("/api/v1/consumer-groups/{group}/queues/orders/register");
        assert_eq!(lanes[0].api.post(&path, &json!({"start": start})).await.status, 200);
    }
    cli.fails("pop orders --group late", 3, "--start all");
    cli.fails("pop orders --group late --start all", 1, "no message");
    let popped = (0..PARTITIONS).map(|_| cli.text("pop orders --group early --start all --ack --raw"));
    assert_eq!(popped.collect::<String>().lines().count(), PARTITIONS);
}

#[tokio::test]
async fn the_first_pop_creates_its_group_on_every_shard() {
    let (cli, lanes) = deploy().await;
    cli.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    cli.text("pop orders --ack");
    cli.text("pop orders --group billing --start all --ack");
    for shard in 0..lanes.len() {
        assert_eq!(cli.rows(&format!("groups list --shard {shard}")).len(), 2, "shard {shard}");
    }
    let popped = (1..PARTITIONS).map(|_| cli.text("pop orders --group billing --ack --raw"));
    assert_eq!(popped.collect::<String>().lines().count(), PARTITIONS - 1);
}

#[tokio::test]
async fn a_shard_that_hangs_neither_holds_up_a_waiting_pop_nor_lets_it_create_a_group() {
    let (cli, lanes) = deploy().await;
    cli.text("queues configure orders");
    cli.fails("pop orders --group billing --start all", 1, "no message");
    // Each request to the shard would otherwise outlast the test.
    let line = "pop orders --group billing --partition 1p --wait 2m --timeout 5m --ack --raw";
    let last_pop = || cli.rows("groups list --shard 1")[0]["lastPopAt"].clone();
    let first = last_pop();
    let pop = cli.command(line).stdout(std::process::Stdio::piped()).spawn().unwrap();
    testkit::wait::block_until(|| last_pop() != first);
    lanes[0].api.daemon.signal(Signal::STOP);
    cli.fails("pop orders", 5, "a new group needs all shards");
    cli.text("push orders 7 --partition 1p --shard 1");
    assert_eq!(pop.wait_with_output().unwrap().stdout, b"7\n");
}

#[tokio::test]
async fn an_ack_tries_a_shard_that_is_down_once_and_serves_the_other() {
    let (cli, lanes) = deploy().await;
    cli.text("queues configure orders");
    cli.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    let popped: String = (0..PARTITIONS).map(|_| cli.text("pop orders --json")).collect();
    let lost = cli.json("queues show orders --shard 0")["totals"]["total"].as_u64().unwrap() as usize;
    lanes[0].api.daemon.kill();
    let said = cli.feed("ack", popped, 5);
    let count = |word: &str| said.out.matches(word).count();
    assert!(
        lost > 2 && [count(": no result"), count(": completed")] == [lost, PARTITIONS - lost],
        "{said:?}"
    );
    // There is one warning, and the error at the end.
    assert_eq!(said.error.matches("cannot reach").count(), 2, "{said:?}");
}

#[tokio::test]
async fn a_pop_does_not_undo_a_deletion_or_a_rename_that_has_reached_one_shard() {
    let (cli, _lanes) = deploy().await;
    cli.feed("push orders --partition-field p", payloads(PARTITIONS), 0);
    for group in ["deleted", "old", "__QUEUE_MODE__"] {
        (0..PARTITIONS)
            .for_each(|_| drop(cli.text(&format!("pop orders --group {group} --start all --ack"))));
    }
    cli.text("groups delete deleted --yes --shard 0");
    cli.fails("pop orders --group deleted", 3, "deletion is unfinished");
    cli.fails("pop orders --group deleted --start new", 3, "deletion is unfinished");
    cli.text("groups delete __QUEUE_MODE__ --yes --shard 0");
    cli.fails("pop orders", 3, "deletion is unfinished");
    cli.text("groups rename old new --yes --shard 0");
    cli.fails("groups free old --yes", 2, "has not reached");
    cli.fails("pop orders --group new", 3, "deletion is unfinished");
    cli.fails("pop orders --group new --start all", 2, "has not reached");
    cli.text("groups rename old new --yes");
    cli.fails("pop orders --group new", 1, "no message");
}

#[tokio::test]
async fn a_new_group_that_waits_for_a_spread_queue_gets_the_first_message() {
    let (cli, _lanes) = deploy().await;
    cli.fails("pop orders --group g --start new", 3, "it will skip messages");
    let pop = cli.start_until("pop orders --group g --start new --wait 5m --ack --raw", "waiting for");
    cli.text("push orders 7");
    assert_eq!(pop.wait_with_output().unwrap().stdout, b"7\n");
}

#[tokio::test]
async fn a_group_for_new_messages_does_not_wait_for_a_shard_before_it_exists() {
    let (cli, lanes) = deploy().await;
    cli.text("push orders 6 --partition 1p");
    lanes[0].api.daemon.kill();
    let error = cli.feed("pop orders --group g --start new --wait 1m", "", 5).error;
    assert!(error.contains("it will skip messages") && !error.contains("still waiting"), "{error}");
}
