//! `combctl shards`, with real daemons on the loopback interface.

mod admission;
mod identity;
mod missing;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::api::Api;
use testkit::{Daemon, combd_path};

use crate::cluster::{command, fails, run};

fn here() -> &'static Path {
    Path::new(".")
}

fn daemon() -> Api {
    Api::of(Arc::new(Daemon::start(&[])))
}

fn on(api: &Api, line: &str) -> String {
    format!("shards {line} --url {}", api.daemon.url())
}

/// Uses a new connection, because an idle one may be from before a restart.
async fn push(api: &Api, queue: &str) -> u16 {
    let api = Api::of(Arc::clone(&api.daemon));
    api.post("/api/v1/push", &json!({"items": [{"queue": queue, "payload": 1}]})).await.status.as_u16()
}

async fn map(api: &Api) -> Value {
    api.get("/api/v1/shards").await.json()["map"].clone()
}

/// Two shards, with the prefix `one` pinned to the second.
fn deployment() -> [Api; 2] {
    let [zero, one] = [daemon(), daemon()];
    for line in ["init", &format!("add {}", one.daemon.url()), "rule one* --pin 1 --yes"] {
        run(here(), &on(&zero, line), 0);
    }
    [zero, one]
}

/// Runs a command against the deployment of this daemon, and returns its JSON.
fn json_of(api: &Api, line: &str) -> Value {
    run(here(), &format!("{line} --json --url {}", api.daemon.url()), 0).json()
}

async fn state(api: &Api) -> Value {
    Api::of(Arc::clone(&api.daemon)).get("/api/v1/shards").await.json()["state"].clone()
}

fn stop(api: &Api) {
    api.daemon.terminate(Duration::from_secs(60));
}

/// Restores the present state of a running daemon.
fn restore(api: &Api, home: &TempDir, name: &str) -> std::path::PathBuf {
    let said = run(home.path(), &format!("--data {} backup {name}.backup", api.daemon.data().display()), 0);
    assert!(said.error.contains("each other shard needs its own"), "{said:?}");
    run(home.path(), &format!("--data {name}.backup restore {name}"), 0);
    home.path().join(name)
}

fn start_on(data: &Path) -> Api {
    Api::of(Arc::new(Daemon::start_on(data, &[])))
}

#[tokio::test]
async fn every_command_can_be_repeated_and_completes_an_interrupted_one() {
    let [zero, one] = &deployment();
    let before = map(zero).await;
    for line in ["init", &format!("add {}", one.daemon.url()), "rule one --pin 1", "sync", "status"] {
        run(here(), &on(zero, line), 0);
    }
    assert_eq!([map(zero).await, map(one).await], [before.clone(), before.clone()]);

    // `add` was killed after its first request, and a rule was added before it is repeated.
    let (two, mut partial) = (daemon(), before);
    let entry = json!({"id": two.get("/api/v1/shards").await.json()["id"], "urls": [two.daemon.url()]});
    partial["shards"].as_array_mut().unwrap().push(entry);
    assert_eq!(two.put("/api/v1/shards", &json!({"shard": 2, "map": partial})).await.status, 200);
    run(here(), &on(&two, "rule orders --spread --yes"), 0);
    run(here(), &on(one, &format!("add {}", two.daemon.url())), 0);
    run(here(), &on(one, "rule orders --spread"), 0);
    assert_eq!(map(&two).await["rules"][1]["shards"], json!([0, 1]));

    two.daemon.kill();
    fails(here(), &on(zero, "rule two --pin 2 --yes"), 5, "nothing was changed, because shard 2 is missing");
    fails(here(), &on(zero, "rule other --pin 1 --yes"), 5, "did not reach shard 2");
    assert_eq!(push(one, "other").await, 201);
    // It comes back on another port, as it would on another machine.
    two.daemon.restart();
    run(here(), &format!("shards urls 2 {}", two.daemon.url()), 0);
    assert_eq!(map(&two).await, map(zero).await);
}

#[tokio::test]
async fn mistakes_leave_the_map_unchanged() {
    let ([zero, one], used) = (&deployment(), daemon());
    assert_eq!([push(zero, "plain").await, push(&used, "mine").await], [201, 201]);
    let before = map(zero).await;
    for (line, message) in [
        (format!("add {}", used.daemon.url()), "must be empty"),
        (format!("urls 1 {}", used.daemon.url()), "is not shard 1"),
        (format!("urls 0 {}", one.daemon.url()), "is not shard 0"),
        (format!("rejoin --replaces 1 --yes {}", used.daemon.url()), "shard 1 still runs"),
        ("rule pla --spread --yes".into(), "shard 0 has the queue \"plain\""),
        ("rule one.a --spread --yes".into(), "overlaps"),
        ("rule new --pin 2 --yes".into(), "shards from 0 to 1"),
        ("rule new --spread 1 --yes".into(), "would stay on one shard"),
        ("rule new --spread".into(), "add --yes"),
    ] {
        fails(here(), &on(zero, &line), 2, message);
    }
    fails(here(), &on(one, "init"), 2, "already shard 1");
    fails(here(), &on(&used, "status"), 2, "is not a shard");
    assert_eq!([map(zero).await, map(one).await], [before.clone(), before]);
}

#[tokio::test]
async fn a_shard_zero_from_before_a_rule_never_accepts_its_names() {
    let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
    let data = restore(zero, &home, "zero");
    run(here(), &on(zero, "rule late --pin 1 --yes"), 0);
    let copy = start_on(&data);
    assert_eq!([push(&copy, "late").await, push(&copy, "plain").await], [503, 503]);
    testkit::problems::expect(&copy, "shard_inactive").await;
    let rejoin = format!("shards rejoin --yes {}", copy.daemon.url());
    fails(here(), &rejoin, 2, "shard 0 still runs");

    zero.daemon.signal(Signal::STOP);
    fails(here(), &format!("{rejoin} --timeout 3s"), 2, "may only hang");
    zero.daemon.kill();
    one.daemon.signal(Signal::STOP);
    fails(here(), &format!("{rejoin} --timeout 3s"), 5, "shard 1 is missing");
    one.daemon.signal(Signal::CONT);
    for _ in 0..2 {
        run(here(), &rejoin, 0);
    }
    assert_eq!([push(&copy, "late").await, push(&copy, "plain").await], [421, 201]);
    assert_eq!(map(&copy).await, map(one).await);
    testkit::problems::expect_none(&copy, "shard_inactive").await;
}

#[tokio::test]
async fn copies_for_staging_never_lead_to_production() {
    let (production, home) = (deployment(), TempDir::new().unwrap());
    assert_eq!(push(&production[1], "one").await, 201);
    let before = map(&production[0]).await;
    let staging = [0, 1].map(|number| start_on(&restore(&production[number], &home, &number.to_string())));
    assert_eq!(staging[1].get("/api/v1/pop/queue/one").await.status, 503);
    fails(here(), &on(&staging[0], "rule new --pin 1 --yes"), 2, "is a restored copy of shard 0");
    let fork = |one: &Api| {
        format!("shards rejoin --new-deployment --yes {} {}", staging[0].daemon.url(), one.daemon.url())
    };
    fails(here(), &fork(&production[1]), 2, "is an active shard");
    for _ in 0..2 {
        run(here(), &fork(&staging[1]), 0);
    }
    let mixed_up = on(&production[0], &format!("urls 1 {}", staging[1].daemon.url()));
    fails(here(), &mixed_up, 2, "belongs to another deployment");
    let forked = map(&staging[1]).await;
    assert_ne!(forked["deployment"], before["deployment"]);
    assert_eq!(forked["shards"][0]["urls"], json!([staging[0].daemon.url()]));
    assert_eq!(staging[1].get("/api/v1/pop/queue/one").await.status, 200);
    assert_eq!([map(&production[0]).await, map(&production[1]).await], [before.clone(), before]);
}

#[tokio::test]
async fn an_empty_daemon_at_the_url_of_a_shard_is_reported_and_can_replace_it() {
    let [zero, one] = &deployment();
    stop(one);
    std::fs::remove_dir_all(one.daemon.data()).unwrap();
    one.daemon.restart_in_place();
    assert!(run(here(), &on(zero, "status"), 1).out.contains("is another daemon"));
    let (used, before) = (daemon(), map(zero).await);
    assert_eq!(push(&used, "mine").await, 201);
    fails(here(), &on(zero, &format!("rejoin --yes --replaces 1 {}", used.daemon.url())), 2, "must be empty");
    assert_eq!(map(zero).await, before);
    let rejoin = on(zero, &format!("rejoin --yes {}", one.daemon.url()));
    fails(here(), &rejoin, 2, "check its data directory");
    run(here(), &format!("{rejoin} --replaces 1"), 0);
    assert_eq!(push(one, "one").await, 201);
}

#[tokio::test]
async fn status_reports_a_shard_that_lacks_the_newest_map() {
    let [zero, _one] = &deployment();
    let mut next = map(zero).await;
    next["version"] = json!(next["version"].as_u64().unwrap() + 1);
    assert_eq!(zero.put("/api/v1/shards", &json!({"shard": 0, "map": next})).await.status, 200);
    let status = run(here(), &format!("status --url {}", zero.daemon.url()), 1);
    assert!(status.out.contains("shard_map_outdated"), "{status:?}");
    run(here(), &on(zero, "sync"), 0);
    run(here(), &format!("status --url {}", zero.daemon.url()), 0);
}

#[test]
fn a_trial_continues_with_its_data_and_can_grow() {
    let home = TempDir::new().unwrap();
    for (count, line) in [(2, "rule orders --spread --yes"), (3, "rule orders --spread 0,1")] {
        let mut command =
            command(home.path(), &format!("shards trial --shards {count} --port 0 --json --combd"));
        let mut trial = command.arg(combd_path()).stdout(Stdio::piped()).spawn().unwrap();
        let announced = BufReader::new(trial.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        let shards = serde_json::from_str::<Value>(&announced).unwrap()["shards"].take();
        let url = shards[count - 1]["url"].as_str().unwrap_or_default();
        let status = crate::cluster::command(here(), &format!("shards {line} --url {url}")).output().unwrap();
        kill_process(Pid::from_child(&trial), Signal::TERM).unwrap();
        assert!(trial.wait().unwrap().success() && status.status.success(), "{status:?}");
    }
}

#[tokio::test]
async fn a_rule_takes_ordinary_lists_and_rejects_a_prefix_that_was_not_meant() {
    let [zero, _one] = deployment();
    let rule = |arguments: &[&str], status| {
        let mut command = command(here(), &on(&zero, "rule --yes"));
        crate::live::finish(command.args(arguments), status).error
    };
    for (prefix, list) in [("a", &["all"][..]), ("b", &["0, 1"]), ("c", &["0,", "1"]), ("d", &["0-1"])] {
        rule(&[&[prefix, "--spread"], list].concat(), 0);
    }
    assert!(rule(&["e", "--spread", "both"], 2).contains("use all, or numbers"));
    for prefix in
        ["billing ", " billing", "mail,sms", "mail sms", "orders.>", "orders.#", "orders/#", "^orders"]
    {
        assert!(rule(&[prefix, "--pin", "1"], 2).contains("one rule for each prefix"), "{prefix}");
    }
    for prefix in ["mail|sms", "mail;sms", "orders%", "tenant#"] {
        assert!(rule(&[prefix, "--pin", "1", "--dry-run"], 0).contains("is not a wildcard"), "{prefix}");
    }
    let rules = map(&zero).await["rules"].take();
    let shards: Vec<_> =
        rules.as_array().unwrap().iter().skip(1).map(|rule| rule["shards"].clone()).collect();
    assert_eq!(shards, vec![json!([0, 1]); 4]);
}

#[tokio::test]
async fn a_spread_queue_is_moved_shard_by_shard_without_repeats() {
    let ([zero, one], target) = (deployment(), daemon());
    run(here(), &on(&zero, "rule wide* --spread all --yes"), 0);
    for number in 0..8 {
        for id in ["done", "open"] {
            json_of(&zero, &format!("push wide 1 -p p{number} --id {id}"));
        }
    }
    let pop = "/api/v1/pop/queue/wide?consumerGroup=w&subscriptionMode=all&autoAck=true";
    for shard in [&zero, &one] {
        for number in 0..8 {
            shard
                .get(&format!("{}&batch=1", pop.replace("wide?", &format!("wide/partition/p{number}?"))))
                .await;
        }
    }
    for shard in [&zero, &one] {
        let said = run(
            here(),
            &format!("--data {} replay wide --to {}", shard.daemon.data().display(), target.daemon.url()),
            0,
        );
        assert!(!said.out.starts_with("stored: 0"), "{said:?}");
    }
    let messages = target.get(&format!("{pop}&partitions=8")).await.json()["messages"].take();
    let ids: Vec<_> = messages.as_array().unwrap().iter().map(|it| &it["transactionId"]).collect();
    assert_eq!(ids, ["open"; 8]);
}
