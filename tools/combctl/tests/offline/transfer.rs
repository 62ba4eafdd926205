//! `combctl dump`, `export`, `import` and `replay`: what comes out is what was pushed, and what goes in is there once.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SHARED};

use crate::ctl::{Said, copy, ctl, ctl_beside, ctl_still};
use crate::setups::{FIRST_SEGMENT, SECOND_PAYLOAD, fill_until, filled, lane_on, small, target, write};

/// Payloads that a careless hand would change.
const PAYLOADS: [&str; 4] =
    [r#"{"b":1,"a":1.10}"#, "[1,\n 2]", r#""line\nbreak é""#, "12345678901234567890123"];

/// A stopped daemon whose queue has these payloads in two partitions.
async fn stopped(name: &str) -> (Arc<Daemon>, Lane) {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), name);
    for partition in ["one", "two"] {
        for (index, payload) in PAYLOADS.iter().enumerate() {
            let (queue, id) = (&lane.queue, format!("{partition}-{index}"));
            let item = format!(
                r#"{{"queue":"{queue}","partition":"{partition}","transactionId":"{id}","payload":{payload}}}"#
            );
            let answer = lane.api.post_text("/api/v1/push", format!("{{\"items\":[{item}]}}")).await;
            assert_eq!(answer.status, 201, "{answer:?}");
        }
    }
    daemon.terminate(Duration::from_secs(20));
    (daemon, lane)
}

fn ids(said: &Said) -> Vec<String> {
    said.lines().iter().map(|line| line["transactionId"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn what_was_exported_can_be_imported_once_and_is_the_same() {
    let (old, from) = stopped("exported").await;
    let exported = ctl_still(&old.data(), &["export", &from.queue]);
    assert_eq!(exported.status, 0, "{exported:?}");
    assert_eq!(ids(&exported).len(), 8);
    for payload in PAYLOADS {
        let payload = payload.replace('\n', " ");
        assert!(exported.out.contains(&format!("\"payload\":{payload}}}")), "{payload} in {exported:?}");
    }
    let file = old.data().join("../exported.ndjson");
    fs::write(&file, &exported.out).unwrap();

    let new = Arc::new(Daemon::start(SHARED));
    let to = Lane::on(Arc::clone(&new), "imported");
    let (file, url) = (file.to_str().unwrap(), new.url());
    let import = ["--json", "import", file, "--to", &url, "--into", &to.queue, "--batch", "3"];
    let first = ctl_beside(&new.data(), &import).await;
    assert_eq!((first.status, &first.json()), (0, &json!({"stored": 8, "duplicates": 0})), "{first:?}");
    let second = ctl_beside(&new.data(), &import).await;
    assert_eq!(second.json(), json!({"stored": 0, "duplicates": 8}));
    let again = ctl_beside(&new.data(), &["export", &to.queue]).await;
    let comparable = |said: &Said| -> Vec<Value> {
        let one = |mut line: Value| {
            let fields = line.as_object_mut().unwrap();
            fields.retain(|field, _| !["queue", "createdAt", "source"].contains(&field.as_str()));
            line
        };
        said.lines().into_iter().map(one).collect()
    };
    assert_eq!(comparable(&again), comparable(&exported));
}

#[tokio::test]
async fn partition_offsets_and_times_select_messages() {
    let (daemon, lane) = stopped("selected").await;
    let export = |more: &[&str]| {
        let mut arguments = vec!["export", &lane.queue];
        arguments.extend_from_slice(more);
        ctl(&daemon.data(), &arguments)
    };
    assert_eq!(ids(&export(&["--partition", "two", "--offsets", "1-2"])), ["two-1", "two-2"]);
    assert_eq!(ids(&export(&["--offsets", "3-"])), ["one-3", "two-3"]);
    let all = export(&[]).lines();
    // Times are shown in milliseconds, so the first message of the second partition may share one with its neighbour.
    let at = all[4]["createdAt"].as_str().unwrap();
    let since: BTreeSet<String> = ids(&export(&["--since", at])).into_iter().collect();
    let before: BTreeSet<String> = ids(&export(&["--before", at])).into_iter().collect();
    assert!(since.contains("two-0") && since.contains("two-3") && !since.contains("one-0"), "{since:?}");
    assert!(since.is_disjoint(&before) && since.len() + before.len() == 8, "{since:?} {before:?}");
    assert_eq!(export(&["--partition", "three"]).status, 2);
}

#[tokio::test]
async fn a_damaged_message_is_named_and_those_beside_it_are_exported() {
    let (daemon, lane) = filled("damaged").await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    write(damaged.path(), FIRST_SEGMENT, SECOND_PAYLOAD, b"!");
    let said = ctl_still(damaged.path(), &["export", &lane.queue, "--offsets", "-3"]);
    assert_eq!(said.status, 1, "{said:?}");
    let offsets: Vec<Value> = said.lines().into_iter().map(|mut line| line["offset"].take()).collect();
    assert_eq!(offsets, [0, 2, 3]);
    assert!(said.error.contains("message 1 of partition p"), "{said:?}");
}

#[tokio::test]
async fn a_replay_into_a_directory_is_stored_as_a_daemon_stores_it_and_once() {
    let (old, from) = stopped("kept").await;
    let (_home, path) = target();
    let to = path.to_str().unwrap();
    for (new, known) in [(8, 0), (0, 8)] {
        let said = ctl_still(&old.data(), &["--json", "replay", &from.queue, "--to-data", to]);
        assert_eq!((said.status, said.json()), (0, json!({"stored": new, "duplicates": known})), "{said:?}");
    }
    assert_eq!(ctl_still(&path, &["verify"]).status, 0);
    let payloads = |data: &Path| {
        let exported = ctl_still(data, &["export", &from.queue]).lines();
        exported.into_iter().map(|line| line["payload"].to_string()).collect::<Vec<_>>()
    };
    assert_eq!(payloads(&path), payloads(&old.data()));

    let lane = lane_on(Daemon::start_on(&path, SHARED), &from);
    let in_use = lane.api.daemon.data();
    let refused =
        ctl_beside(&old.data(), &["replay", &from.queue, "--to-data", in_use.to_str().unwrap()]).await;
    assert!(refused.status == 2 && refused.error.contains("in use by process"), "{refused:?}");
    assert_eq!(lane.partition("one").ids().await, ["one-0", "one-1", "one-2", "one-3"]);

    let own = old.data();
    let refused = ctl_still(&own, &["replay", &from.queue, "--to-data", own.to_str().unwrap()]);
    assert!(refused.status == 2 && refused.error.contains("name another"), "{refused:?}");
    let strange = old.data().join("segments");
    let refused = ctl_still(&own, &["replay", &from.queue, "--to-data", strange.to_str().unwrap()]);
    assert!(refused.status == 2 && refused.error.contains("no data directory"), "{refused:?}");
}

#[tokio::test]
async fn a_replay_fills_a_replaced_target_and_completes_a_half_created_one() {
    let (old, from) = stopped("replaced").await;
    let (_home, path) = target();
    let replay = ["--json", "replay", &from.queue, "--to-data", path.to_str().unwrap()];
    for removed in ["--progress-file", "--stored"] {
        let said = ctl(&old.data(), &[&replay[..], &[removed, "1"]].concat());
        assert!(said.status == 2 && said.error.contains(removed) && !path.exists(), "{said:?}");
    }
    fs::create_dir_all(path.join("segments")).unwrap();
    fs::write(path.join("LOCK"), "").unwrap();
    assert_eq!(ctl_still(&old.data(), &replay).json()["stored"], 8);
    assert_eq!(ctl_still(&old.data(), &replay).json()["stored"], 0);
    fs::remove_dir_all(&path).unwrap();
    assert_eq!(ctl_still(&old.data(), &replay).json()["stored"], 8);
}

#[tokio::test]
async fn group_commits_select_messages_as_far_back_as_the_files_have_them() {
    let (daemon, lane) = stopped("committed").await;
    let dumped = ctl_still(&daemon.data(), &["--json", "dump"]).lines();
    let seq = |id: &str| {
        let line = dumped.iter().find(|line| line["fields"]["transactionId"] == id);
        line.unwrap()["seq"].as_u64().unwrap()
    };
    let range = format!("{}-{}", seq("one-2"), seq("two-1"));
    let some = ctl_still(&daemon.data(), &["export", &lane.queue, "--seq", &range]);
    assert_eq!(ids(&some), ["one-2", "one-3", "two-0", "two-1"]);

    let (daemon, lane) = small("long ago");
    let first = daemon.data().join("cursors/0000000000000001.wal");
    fill_until(&lane, || !first.exists()).await;
    daemon.terminate(Duration::from_secs(20));
    let refused = ctl_still(&daemon.data(), &["export", &lane.queue, "--seq", "1-"]);
    assert!(refused.status == 2 && refused.error.contains("they reach back to seq"), "{refused:?}");
}

#[tokio::test]
async fn a_replay_goes_no_faster_than_it_may() {
    let (old, from) = stopped("replayed").await;
    let new = Arc::new(Daemon::start(SHARED));
    let to = Lane::on(Arc::clone(&new), "again");
    let url = new.url();
    let begun = Instant::now();
    let slow = ["replay", &from.queue, "--to", &url, "--into", &to.queue, "--rate", "8", "--batch", "1"];
    let said = ctl_beside(&old.data(), &slow).await;
    assert_eq!((said.status, said.out.as_str()), (0, "stored: 8, there already: 0\n"), "{said:?}");
    assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!(to.partition("one").ids().await, ["one-0", "one-1", "one-2", "one-3"]);
}

#[tokio::test]
async fn an_invalid_line_stops_an_import_before_it_stores_anything() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "stops");
    let line = |id: &str| json!({"queue": lane.queue, "transactionId": id, "payload": id}).to_string();
    let file = daemon.data().join("../lines.ndjson");
    let broken = format!("{}\n{}\n{{\"queue\":\"q\"}}\n{}\n", line("a"), line("b"), line("c"));
    fs::write(&file, &broken).unwrap();
    let (name, url) = (file.to_str().unwrap().to_owned(), daemon.url());
    let import = ["import", &name, "--to", &url, "--batch", "1"];
    let stopped = ctl_beside(&daemon.data(), &import).await;
    assert_eq!(stopped.status, 2, "{stopped:?}");
    assert!(stopped.error.contains("line 3") && stopped.error.contains("nothing was stored"), "{stopped:?}");
    let rest = [&import[..], &["--skip", "3"]].concat();
    assert_eq!(ctl_beside(&daemon.data(), &rest).await.status, 0);
    assert_eq!(lane.ids().await, ["c"]);
}

#[tokio::test]
async fn a_dump_shows_records_and_messages_with_their_places() {
    let (daemon, lane) = stopped("dumped").await;
    let dumped = ctl_still(&daemon.data(), &["--json", "dump"]);
    assert_eq!(dumped.status, 0, "{dumped:?}");
    let all = dumped.lines();
    let of_kind = |kind: &str| all.iter().filter(|line| line["kind"] == kind).collect::<Vec<_>>();
    assert_eq!(of_kind("queue")[0]["fields"]["name"], *lane.queue);
    let messages = of_kind("message");
    assert_eq!(messages.len(), 8);
    assert_eq!(messages[5]["fields"]["transactionId"], "two-1");
    let seqs: Vec<u64> = all.iter().map(|line| line["seq"].as_u64().unwrap()).collect();
    assert!(seqs.is_sorted(), "{seqs:?}");

    let seq = messages[5]["seq"].to_string();
    let one = ctl_still(&daemon.data(), &["--json", "dump", "--seq", &seq]).lines();
    assert!(one.iter().all(|line| line["seq"] == messages[5]["seq"]) && one.contains(messages[5]), "{one:?}");
    let partition = of_kind("partition")[1]["fields"]["partition"].to_string();
    let some = ["--json", "dump", "--partition", &partition, "--offsets", "2-"];
    let some = ctl_still(&daemon.data(), &some).lines();
    assert_eq!(some.iter().filter(|line| line["kind"] == "message").count(), 2, "{some:?}");
    // A file alone can be read where the directory cannot, before and behind the damage.
    let damaged = copy(&daemon.data());
    let name = messages[5]["file"].as_str().unwrap();
    write(damaged.path(), name, messages[5]["position"].as_u64().unwrap(), b"damage");
    assert_eq!(ctl_still(damaged.path(), &["dump"]).status, 2);
    let alone = ctl_still(damaged.path(), &["--json", "dump", "--file", name]);
    assert_eq!(alone.status, 1, "{alone:?}");
    let left = alone.lines().into_iter().filter(|line| line["kind"] == "message").count();
    assert_eq!(left, 7, "{alone:?}");
    assert!(alone.error.contains(name), "{alone:?}");
}
