//! `combctl backup`, `restore` and `reindex`: a daemon starts on what they made, and finds what it should.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SHARED, SMALL_FILES};

use crate::ctl::{Said, copy, ctl, ctl_still, message_lines};
use crate::setups::{
    FIRST_SEGMENT, SECOND_CURSORS, SECOND_PAYLOAD, SECOND_SEGMENT, consumed, fill_until, filled, hundred,
    lane_on, last_group_in, small, target, write,
};

/// The field of this name in what it said, wherever that has it.
fn last_seq(said: &Said) -> u64 {
    let document = said.json();
    let about = document.get("log").filter(|log| log.is_object()).unwrap_or(&document);
    about["lastSeq"].as_u64().unwrap_or_else(|| panic!("{said:?}"))
}

#[tokio::test]
async fn a_backup_of_a_busy_daemon_is_a_directory_that_a_daemon_starts_on() {
    let (daemon, lane) = small("busy");
    let sixth = daemon.data().join("segments/0000000000000006.seg");
    fill_until(&lane, || sixth.exists()).await;
    let popped = lane.partition("p").pop(50).await;
    assert!(lane.partition("p").complete(&popped).await.iter().all(|verdict| verdict.success));
    let before = ctl(&daemon.data(), &["export", &lane.queue]).out;
    let busy = lane.clone();
    let writing = tokio::spawn(async move {
        loop {
            busy.api.push_items(hundred(&busy)).await;
        }
    });
    let (_home, path) = target();
    let (data, name) = (daemon.data(), path.to_str().unwrap().to_owned());
    let made = tokio::task::spawn_blocking(move || ctl(&data, &["--json", "backup", &name])).await.unwrap();
    writing.abort();
    assert_eq!(made.status, 0, "{made:?}");
    assert_eq!(ctl_still(&path, &["verify"]).status, 0);
    let exported = ctl_still(&path, &["export", &lane.queue]).out;
    assert!(message_lines(&exported).starts_with(&message_lines(&before)));
    let refused = ctl(&daemon.data(), &["backup", path.to_str().unwrap()]);
    assert!(refused.status == 2 && refused.error.contains("not empty"), "{refused:?}");

    let again = lane_on(Daemon::start_on(&path, SMALL_FILES), &lane).partition("p");
    assert_eq!(again.pop(1).await.messages[0].offset, 50);
    again.push(&["new"]).await;
    again.api.daemon.kill();
    again.api.daemon.restart();
    assert_eq!(again.push(&["new"]).await[0].status, "duplicate");
}

#[tokio::test]
async fn a_restored_log_is_as_it_was_then_and_nobody_holds_anything() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let desk = Desk::on(Arc::clone(&daemon), "restored", json!({})).await;
    let plain = desk.lane.partition("plain").group("others");
    desk.push("order-1", json!(1)).await;
    plain.push(&["a", "b"]).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    assert_eq!(plain.pop(1).await.ids(), ["a"]);
    let then = last_seq(&ctl(&daemon.data(), &["--json", "inspect"]));
    plain.push(&["later"]).await;
    daemon.kill();

    let (_home, path) = target();
    let seq = then.to_string();
    let made = ctl_still(&daemon.data(), &["--json", "restore", path.to_str().unwrap(), "--to-seq", &seq]);
    assert_eq!((made.status, last_seq(&made)), (0, then), "{made:?}");
    let new = lane_on(Daemon::start_on(&path, SHARED), &desk.lane);
    let other = Desk { lane: new.clone() };
    assert_eq!(other.wait_for(job.id(), "effect_indeterminate").await["attempts"], 1);
    let plain = new.partition("plain").group("others");
    assert_eq!(plain.ids().await, ["a", "b"]);
    // What was there is known by its id, and what came later is not.
    let pushed = plain.push(&["b", "later"]).await;
    assert_eq!([&*pushed[0].status, &*pushed[1].status], ["duplicate", "queued"]);
    // It is another log: who owned the operation in the first one owns nothing here.
    let late = json!({"ownerToken": job.operation["ownerToken"], "fence": job.operation["fence"], "attemptId": "a", "reason": "late"});
    let refused = other.ask(job.id(), "unknown", &late).await;
    assert_eq!((refused.status.as_u16(), &refused.json()["code"]), (409, &json!("stale_fence")));
}

#[tokio::test]
async fn a_restore_passes_by_damage_that_came_later_and_goes_by_time() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "past");
    for id in ["a", "b", "c", "d"] {
        lane.push(&[id]).await;
        tokio::time::sleep(Duration::from_millis(2)).await; // times are shown in milliseconds
    }
    daemon.terminate(Duration::from_secs(20));
    let all = ctl_still(&daemon.data(), &["export", &lane.queue]).lines();
    let (_home, path) = target();
    let time = all[2]["createdAt"].as_str().unwrap();
    let made = ctl_still(&daemon.data(), &["restore", path.to_str().unwrap(), "--to-time", time]);
    assert_eq!(made.status, 0, "{made:?}");
    assert_eq!(ctl_still(&path, &["export", &lane.queue]).lines(), all[..2]);

    let dump = ctl(&daemon.data(), &["--json", "dump"]).out;
    let messages = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let third = messages.filter(|line| line["kind"] == "message").nth(2).unwrap();
    let damaged = copy(&daemon.data());
    write(damaged.path(), third["file"].as_str().unwrap(), third["position"].as_u64().unwrap(), b"damage");
    let (_home, path) = target();
    let path = path.to_str().unwrap();
    let seq = third["seq"].as_u64().unwrap();
    let refused = ctl_still(damaged.path(), &["restore", path]);
    assert!(refused.status == 2 && refused.error.contains(&format!("seq {seq}")), "{refused:?}");
    let made = ctl_still(damaged.path(), &["restore", path, "--to-seq", &(seq - 1).to_string()]);
    assert_eq!(made.status, 0, "{made:?}");
    assert_eq!(ctl(path.as_ref(), &["export", &lane.queue]).out.lines().count(), 2);
    // The third message is restored from its copy in the cursor file.
    for line in [1, 3] {
        let (time, path) = (all[line]["createdAt"].as_str().unwrap(), format!("{path}-to-{line}"));
        let made = ctl_still(damaged.path(), &["restore", &path, "--to-time", time]);
        assert_eq!(made.status, 0, "{made:?}");
        assert_eq!(ctl(path.as_ref(), &["export", &lane.queue]).lines(), all[..line]);
    }
    let beyond = ctl_still(&daemon.data(), &["restore", &format!("{path}-2"), "--to-seq", "1000000"]);
    assert!(beyond.status == 2 && beyond.error.contains("they end with seq"), "{beyond:?}");
}

#[tokio::test]
async fn a_restore_passes_by_files_that_are_missing_later() {
    let (daemon, _) = consumed("gone").await;
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]);
    for gone in [SECOND_SEGMENT, SECOND_CURSORS] {
        let last = last_group_in(&dump, &gone.replace('2', "1"));
        let damaged = copy(&daemon.data());
        fs::remove_file(damaged.path().join(gone)).unwrap();
        let (_home, path) = target();
        let moment = ["--to-seq", &last.to_string()];
        let made =
            ctl_still(damaged.path(), &["--json", "restore", path.to_str().unwrap(), moment[0], moment[1]]);
        assert!(made.status == 0 && last_seq(&made) == last, "{gone}: {made:?}");
    }
}

#[tokio::test]
async fn a_restore_by_time_has_nothing_that_was_created_later_in_the_same_group() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "moments");
    lane.push(&["before"]).await;
    let item = |partition| json!({"queue": lane.queue, "partition": partition, "payload": 1});
    lane.api.push_items(json!([item("one"), item("two")])).await;
    let first = json!({"entries": [{"queue": lane.queue, "partition": "one", "timestamp": 0}]});
    let time = lane.api.post("/api/v1/fetch/offsets", &first).await.json()["entries"][0]["ts"].clone();
    daemon.terminate(Duration::from_secs(20));
    let (_home, path) = target();
    let made =
        ctl_still(&daemon.data(), &["restore", path.to_str().unwrap(), "--to-time", time.as_str().unwrap()]);
    assert_eq!(made.status, 0, "{made:?}");
    let there = ctl_still(&path, &["export", &lane.queue]).lines();
    assert_eq!(there.iter().map(|line| &line["transactionId"]).collect::<Vec<_>>(), ["before"]);
}

#[tokio::test]
async fn a_restore_is_refused_where_the_files_do_not_reach_back_so_far() {
    let (daemon, lane) = small("old");
    lane.push(&["first"]).await;
    let begun = ctl(&daemon.data(), &["export", &lane.queue]).lines()[0]["createdAt"].clone();
    let first = daemon.data().join("cursors/0000000000000001.wal");
    fill_until(&lane, || !first.exists()).await;
    daemon.terminate(Duration::from_secs(20));
    for moment in [["--to-seq", "2"], ["--to-time", begun.as_str().unwrap()]] {
        let (_home, path) = target();
        let refused = ctl_still(&daemon.data(), &["restore", path.to_str().unwrap(), moment[0], moment[1]]);
        assert!(refused.status == 2 && refused.error.contains("they reach back to"), "{refused:?}");
        assert!(!path.exists());
    }
}

#[tokio::test]
async fn damage_in_a_sealed_segment_costs_a_copy_what_it_cost_before() {
    let (daemon, lane) = filled("isolated").await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    write(damaged.path(), FIRST_SEGMENT, SECOND_PAYLOAD, b"!");
    let before = ctl_still(damaged.path(), &["export", &lane.queue]);
    assert_eq!(before.status, 1);
    for command in ["backup", "restore"] {
        let (_home, path) = target();
        let made = ctl_still(damaged.path(), &[command, path.to_str().unwrap()]);
        assert!(made.status == 1 && made.error.contains("0000000000000001.seg"), "{made:?}");
        assert!(made.out.contains("cannot be read: offsets 1 of partition p"), "{made:?}");
        let after = ctl_still(&path, &["export", &lane.queue]);
        assert!(after.status == 1 && after.out == before.out, "{command}: {}", after.error);
        let new = lane_on(Daemon::start_on(&path, SMALL_FILES), &lane);
        assert_eq!(new.partition("p").pop(1).await.messages[0].offset, 0);
        if command == "backup" {
            new.api.daemon.expect_log("a backup that was incomplete");
        }
    }
}

#[tokio::test]
async fn indexes_are_built_anew_where_no_daemon_runs() {
    let (daemon, lane) = small("indexed");
    let third = daemon.data().join("segments/0000000000000003.idx");
    fill_until(&lane, || third.exists()).await;
    let refused = ctl(&daemon.data(), &["reindex"]);
    assert!(refused.status == 2 && refused.error.contains("in use by process"), "{refused:?}");
    daemon.terminate(Duration::from_secs(20));
    let index = |number: u32| daemon.data().join(format!("segments/{number:016}.idx"));
    let (first, second) = (fs::read(index(1)).unwrap(), fs::read(index(2)).unwrap());
    fs::remove_file(index(1)).unwrap();
    write(&daemon.data(), "segments/0000000000000002.idx", 5000, b"damage");
    let built = ctl(&daemon.data(), &["--json", "reindex"]);
    assert_eq!((built.status, &built.json()["built"]), (0, &json!([1, 2])), "{built:?}");
    assert!(fs::read(index(1)).unwrap() == first && fs::read(index(2)).unwrap() == second);
}
