//! `combctl evidence` against what the daemon said of the same operation.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job};
use testkit::provider::Provider;
use testkit::{Daemon, SHARED, SMALL_FILES, wait};

use crate::ctl::{Said, ctl, ctl_still};

const FOR_EVER: Duration = Duration::from_secs(3600);

async fn statement(desk: &Desk, id: &str) -> Value {
    let answer = desk.lane.api.get(&format!("/api/v1/operations/{id}/statement")).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

/// The states that the witnesses show, in order.
fn states(said: &Said) -> Vec<(String, String)> {
    let document = said.json();
    let mut states = Vec::new();
    for witness in document["witnesses"].as_array().unwrap() {
        let changes = witness["changes"].as_array().unwrap();
        if let Some(change) = changes.iter().find(|change| change["field"] == "state") {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            states.push((text(&witness["record"]), text(&change["to"])));
        }
    }
    states
}

fn pairs(states: &[(String, String)]) -> Vec<(&str, &str)> {
    states.iter().map(|(record, state)| (record.as_str(), state.as_str())).collect()
}

/// Some new messages, so that files fill up.
async fn fill(desk: &Desk) {
    let payload = "x".repeat(1000);
    let item = json!({"queue": desk.lane.queue, "partition": desk.lane.partition, "payload": payload});
    desk.lane.api.push_items(Value::Array(vec![item; 100])).await;
}

async fn done(desk: &Desk, id: &str) -> Job {
    desk.push(id, json!({"total": 5})).await;
    let job = desk.reserve().await;
    desk.carry_out(&job, &Provider::new(FOR_EVER)).await;
    assert!(desk.ack(&job, "completed").await.success);
    job
}

#[tokio::test]
async fn a_killed_member_shows_the_steps_that_only_its_raft_log_has() {
    let cluster = crate::setups::cluster(1, &["--log-noop-idle-ms=400"]).await;
    let daemon = &cluster.nodes[0].daemon;
    let job = done(&Desk::on(Arc::clone(daemon), "member", json!({})).await, "order-1").await;
    daemon.kill();
    let said = ctl_still(&daemon.data(), &["--json", "evidence", job.id()]);
    assert!(said.status == 0 && said.json()["completion"]["complete"] == true, "{said:?}");
}

#[tokio::test]
async fn every_step_is_proven_after_a_kill_and_in_the_daemons_words() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let desk = Desk::on(Arc::clone(&daemon), "proven", json!({})).await;
    let job = done(&desk, "order-1").await;
    let said = statement(&desk, job.id()).await;
    assert_eq!(said["complete"], true);
    let live = ctl(&daemon.data(), &["--json", "evidence", job.id()]);
    daemon.kill();

    let proven = ctl_still(&daemon.data(), &["--json", "evidence", job.id()]);
    assert_eq!(proven.status, 0, "{proven:?}");
    assert_eq!(proven.json()["completion"], said);
    let steps = states(&proven);
    let expected = [
        ("operation", "reserved"),
        ("operation", "attempt_open"),
        ("operation", "effect_confirmed"),
        ("cursor passed", "acknowledged"),
    ];
    assert_eq!(pairs(&steps), expected);
    // While the daemon ran it was the same, but for who was writing.
    assert_eq!(live.status, 0, "{live:?}");
    assert_eq!(live.json()["witnesses"], proven.json()["witnesses"]);
    assert!(live.json()["directory"]["liveProcess"].is_string());
    assert!(proven.json()["directory"]["liveProcess"].is_null());

    let text = ctl_still(&daemon.data(), &["evidence", job.id()]);
    assert!(text.out.contains(said["statement"].as_str().unwrap()), "{text:?}");
    assert!(text.out.contains("cursors/0000000000000001.wal"), "{text:?}");
}

#[tokio::test]
async fn a_lease_that_ended_is_named_as_what_made_the_effect_unknown() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let (desk, job) = wait::in_time(async |seconds| {
        let desk = Desk::on(Arc::clone(&daemon), "unknown", json!({})).await;
        desk.push("order-1", json!(1)).await;
        let job = desk.reserve_for(seconds).await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        (desk, job)
    })
    .await;
    desk.wait_for(job.id(), "effect_indeterminate").await;
    let said = statement(&desk, job.id()).await;
    daemon.terminate(Duration::from_secs(20));

    let proven = ctl_still(&daemon.data(), &["--json", "evidence", job.id()]);
    assert_eq!(proven.status, 1, "{proven:?}");
    assert_eq!(proven.json()["completion"], said);
    assert_eq!(pairs(&states(&proven)).last(), Some(&("lease ended", "effect_indeterminate")));
}

#[tokio::test]
async fn what_old_records_said_is_proven_by_the_checkpoint_that_took_them_in() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = Desk::on(Arc::clone(&daemon), "absorbed", json!({})).await;
    let job = done(&desk, "order-1").await;
    let said = statement(&desk, job.id()).await;
    let first = daemon.data().join("cursors/0000000000000001.wal");
    let other = desk.partition("other");
    while first.exists() {
        fill(&other).await;
    }
    // The daemon goes on writing meanwhile, and its files come and go.
    let writing = tokio::spawn(async move {
        loop {
            fill(&other).await;
        }
    });
    for _ in 0..5 {
        let data = daemon.data();
        let id = job.id().to_owned();
        let asked = tokio::task::spawn_blocking(move || ctl(&data, &["--json", "evidence", &id]));
        let proven = asked.await.unwrap();
        assert_eq!(proven.status, 0, "{proven:?}");
        assert_eq!(proven.json()["completion"], said);
        assert_eq!(pairs(&states(&proven)), [("checkpoint", "acknowledged")]);
    }
    writing.abort();
}

/// A settled operation leaves memory after a minute. It is then a message of the broker's own, here in a sealed segment.
#[tokio::test]
async fn what_was_settled_a_while_ago_is_proven_by_the_archive() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = Desk::on(Arc::clone(&daemon), "archived", json!({})).await;
    let job = done(&desk, "order-1").await;
    let said = statement(&desk, job.id()).await;
    let (data, id) = (daemon.data(), job.id().to_owned());
    let ask = async || {
        let (data, id) = (data.clone(), id.clone());
        tokio::task::spawn_blocking(move || ctl(&data, &["--json", "evidence", &id])).await.unwrap()
    };
    while ask().await.json()["heldBy"] != "archive" {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let archive = ask().await.json()["witnesses"].as_array().unwrap().last().unwrap().clone();
    assert_eq!(archive["record"], "archive");
    let segment = data.join(archive["file"].as_str().unwrap());
    while !segment.with_extension("idx").exists() {
        fill(&desk.partition("other")).await;
    }
    daemon.kill();

    let proven = ctl_still(&data, &["--json", "evidence", &id]);
    assert_eq!(proven.status, 0, "{proven:?}");
    assert_eq!(proven.json()["completion"], said);
    assert_eq!(proven.json()["witnesses"].as_array().unwrap().last(), Some(&archive));
    // Without an index the segment itself tells.
    std::fs::remove_file(segment.with_extension("idx")).unwrap();
    assert_eq!(ctl_still(&data, &["--json", "evidence", &id]).out, proven.out);
}

#[tokio::test]
async fn what_is_not_known_and_what_is_no_directory_has_a_status_of_its_own() {
    let daemon = Daemon::start(SHARED);
    daemon.kill();
    let nobody = "00000000-0000-0000-0000-000000000001";
    let unknown = ctl_still(&daemon.data(), &["evidence", nobody]);
    assert_eq!((unknown.status, unknown.out.as_str()), (2, ""));
    assert!(unknown.error.contains(nobody), "{unknown:?}");
    let elsewhere = ctl_still(&daemon.data().join("segments"), &["evidence", nobody]);
    assert_eq!(elsewhere.status, 2);
    assert!(elsewhere.error.contains("SUPERBLOCK"), "{elsewhere:?}");
}

#[tokio::test]
async fn the_whole_record_is_shown_offline_and_survives_copies() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = Desk::on(Arc::clone(&daemon), "record", json!({"schemaVersion": "/total"})).await;
    let job = done(&desk, "order-1").await;
    let acknowledged = ctl(&daemon.data(), &["--json", "evidence", job.id()]).json()["witnesses"]
        .as_array()
        .unwrap()
        .last()
        .unwrap()["seq"]
        .to_string();
    desk.refused(&job, "confirm", json!({"resultId": "second"})).await;
    desk.taken(job.id(), "compensate", &json!({"resultId": "refund", "by": "ann"})).await;
    let (said, live) = (statement(&desk, job.id()).await, desk.operation(job.id()).await);
    daemon.kill();
    // A restore to before the second result recovers it from the source.
    for (command, options) in
        [("backup", &[][..]), ("salvage", &[]), ("restore", &["--to-seq", &acknowledged])]
    {
        let (_home, copy) = crate::setups::target();
        let made = ctl_still(&daemon.data(), &[&[command, copy.to_str().unwrap()], options].concat());
        assert_eq!(made.status, 0, "{made:?}");
        let proven = ctl_still(&copy, &["--json", "evidence", job.id()]).json();
        assert_eq!(
            (&proven["completion"], &proven["operation"]["history"]),
            (&said, &live["history"]),
            "{command}"
        );
    }
    let text = ctl_still(&daemon.data(), &["evidence", job.id()]);
    assert_eq!(text.status, 1);
    for part in ["contrary_result", "compensated", "verdict: double_effect", "schemaVersion: 5"] {
        assert!(text.out.contains(part), "{part}: {text:?}");
    }
}
