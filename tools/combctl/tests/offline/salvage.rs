//! `combctl salvage`: what comes out of a damaged directory is all that can be read, and each message once.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::lane::Lane;
use testkit::{Daemon, SHARED, SMALL_FILES};

use crate::ctl::{Said, copy, ctl, ctl_still};
use crate::setups::{
    FIRST_SEGMENT, SECOND_CURSORS, SECOND_PAYLOAD, SECOND_SEGMENT, consumed, fill, fill_until, filled,
    lane_on, last_group_in, small, write,
};

/// Salvages a directory. What else is made goes with the first.
fn salvage(data: &Path) -> (TempDir, PathBuf, Said) {
    let home = TempDir::with_prefix("combctl-test-").unwrap();
    let target = home.path().join("saved.today");
    let said = ctl_still(data, &["--json", "salvage", target.to_str().unwrap()]);
    (home, target, said)
}

/// How often each message is in a queue, by transaction id.
fn messages(data: &Path, queue: &str) -> BTreeMap<String, usize> {
    let mut found = BTreeMap::new();
    for line in ctl(data, &["export", queue]).out.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        *found.entry(line["transactionId"].as_str().unwrap().to_owned()).or_default() += 1;
    }
    found
}

#[tokio::test]
async fn everything_but_the_damaged_group_is_there_again_and_once() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "torn");
    for id in ["a", "b", "c", "d", "e"] {
        // A smaller commit has a copy in the cursor file.
        let item = json!({"queue": lane.queue, "transactionId": id, "payload": "x".repeat(20_000)});
        lane.api.push_items(json!([item])).await;
    }
    lane.partition("later").push(&["f"]).await;
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]).out;
    let lines = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let third = lines.filter(|line| line["kind"] == "message").nth(2).unwrap();
    let (damaged, file) = (copy(&daemon.data()), third["file"].as_str().unwrap());
    let header = third["position"].as_u64().unwrap();
    write(damaged.path(), file, header, b"damage");
    let (_home, target, said) = salvage(damaged.path());
    assert_eq!((messages(&target, &lane.queue).len(), &said.json()["lostMessages"]), (6, &json!(0)));
    assert_eq!(ctl(damaged.path(), &["--json", "verify"]).json()["lostMessages"], 0);

    write(damaged.path(), file, header + 48, b"damage to the entry as well");
    let (_home, target, said) = salvage(damaged.path());
    assert_eq!(said.status, 1, "{said:?}");
    let report = said.json();
    assert_eq!(
        (&report["messages"], &report["groupsBehind"], &report["lostMessages"]),
        (&json!(0), &json!(0), &json!(1))
    );
    let [lost] = report["lost"].as_array().unwrap().as_slice() else { panic!("{report}") };
    assert_eq!(lost["file"], third["file"]);
    let there = messages(&target, &lane.queue);
    assert_eq!(there, ["a", "b", "d", "e", "f"].map(|id| (id.to_owned(), 1)).into());
}

#[tokio::test]
async fn small_commits_are_saved_from_their_copies_in_the_cursor_file() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "copied");
    for number in 0..20 {
        lane.push(&[&format!("m{number}")]).await;
    }
    lane.api.daemon.terminate(Duration::from_secs(20));
    let data = lane.api.daemon.data();
    let dump = ctl(&data, &["--json", "dump"]).out;
    let lines = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let third = lines.filter(|line| line["kind"] == "message").nth(2).unwrap();
    let damaged = copy(&data);
    write(damaged.path(), FIRST_SEGMENT, third["position"].as_u64().unwrap(), b"damage");
    let (_home, target, said) = salvage(damaged.path());
    assert_eq!((said.status, messages(&target, &lane.queue).len()), (0, 20), "{said:?}");
    assert_eq!(ctl(&target, &["verify"]).status, 0);

    for file in fs::read_dir(damaged.path().join("segments")).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
    let (_home, target, said) = salvage(damaged.path());
    let report = said.json();
    let restored = if report["lastSeq"].is_null() { 0 } else { messages(&target, &lane.queue).len() };
    assert_eq!((said.status, report["messages"].as_u64().unwrap() + restored as u64), (1, 20), "{said:?}");
    assert_eq!(report["lostMessages"], 0);
}

#[tokio::test]
async fn a_missing_segment_costs_its_messages_and_nothing_else() {
    let (daemon, lane) = small("hole");
    lane.partition("small").push(&["a", "b"]).await;
    let popped = lane.partition("small").pop(1).await;
    lane.partition("small").complete(&popped).await;
    fill(&lane).await;
    daemon.terminate(Duration::from_secs(20));
    let before = messages(&daemon.data(), &lane.queue).len();
    let damaged = copy(&daemon.data());
    fs::remove_file(damaged.path().join("segments/0000000000000002.seg")).unwrap();
    assert_eq!(ctl(damaged.path(), &["inspect"]).status, 1);

    let (_home, target, said) = salvage(damaged.path());
    assert_eq!(said.status, 1, "{said:?}");
    let lost = said.json()["lost"].clone();
    assert_eq!(lost.as_array().unwrap().len(), 1, "{lost}");
    assert_eq!(lost[0]["file"], "segments/0000000000000002.seg");
    let left = messages(&target, &lane.queue).len();
    assert!(left > before / 2 && left < before, "{left} of {before}");
    let small = lane_on(Daemon::start_on(&target, SMALL_FILES), &lane).partition("small");
    assert_eq!(small.ids().await, ["b"], "the group goes on where it was");
}

#[tokio::test]
async fn a_missing_file_costs_nothing_of_what_came_before_or_after_it() {
    let (daemon, lane) = consumed("gap").await;
    for id in 0..30 {
        lane.push(&[&id.to_string()]).await;
        lane.complete(&lane.pop(1).await).await;
    }
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]);
    for gone in [SECOND_SEGMENT, SECOND_CURSORS] {
        let damaged = copy(&daemon.data());
        fs::remove_file(damaged.path().join(gone)).unwrap();
        let _ = fs::remove_file(damaged.path().join(gone).with_extension("idx"));
        let (_home, target, said) = salvage(damaged.path());
        let report = said.json();
        let later = last_group_in(&dump, gone);
        let last = report["lastSeq"].as_u64().unwrap_or_else(|| panic!("{gone}: {said:?}"));
        assert!(said.status == 1 && last > later, "{later}: {said:?}");
        assert!(report["lost"].as_array().unwrap().iter().any(|lost| lost["file"] == gone), "{report}");
        let waiting = lane_on(Daemon::start_on(&target, SMALL_FILES), &lane).pop(100).await.messages.len();
        assert!(waiting == 0, "{gone}: {waiting} messages are delivered again");
    }
}

#[tokio::test]
async fn the_older_checkpoint_stands_in_where_the_newest_one_needs_what_is_gone() {
    let (daemon, lane) = small("older");
    let first = daemon.data().join("cursors/0000000000000001.wal");
    fill_until(&lane, || !first.exists()).await;
    daemon.terminate(Duration::from_secs(20));
    let checkpoints = ctl(&daemon.data(), &["--json", "inspect"]).json()["checkpoints"].clone();
    let [newest, older] = [0, 1].map(|index| checkpoints[index]["seq"].as_u64().unwrap());
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let between =
        dump.iter().find(|line| line["kind"] == "message" && line["seq"].as_u64() > Some(older + 15));
    let segment = between.unwrap()["file"].as_str().unwrap().to_owned();
    let from = format!("cursors/{}", checkpoints[0]["replayFrom"].as_str().unwrap());
    for gone in [from, segment] {
        let damaged = copy(&daemon.data());
        fs::remove_file(damaged.path().join(&gone)).unwrap();
        let _ = fs::remove_file(damaged.path().join(&gone).with_extension("idx"));
        let (_home, target, said) = salvage(damaged.path());
        let last = said.json()["lastSeq"].as_u64().unwrap_or_else(|| panic!("{gone}: {said:?}"));
        assert!(older <= last, "{older}, {newest}: {said:?}");
        // If the checkpoint's commit was the last one in its cursor file, no later commit needs that file.
        if last > newest {
            let lost = messages(&daemon.data(), &lane.queue).len() - messages(&target, &lane.queue).len();
            assert_eq!(said.json()["lostMessages"], lost, "{said:?}");
            assert_eq!(lost == 0, gone.starts_with("cursors/"), "{said:?}");
        }
    }
}

#[tokio::test]
async fn a_segment_whose_index_is_damaged_as_well_costs_what_cannot_be_read() {
    let (daemon, lane) = filled("both").await;
    daemon.terminate(Duration::from_secs(20));
    let all = messages(&daemon.data(), &lane.queue).len();
    // The payload of one message, and the header of the run of a hundred.
    let header = 4096 + 128 + 10;
    // Block 2 has the spans, which a start needs. Block 3 has only ids.
    for (position, block, lost) in [(SECOND_PAYLOAD, 3, 1), (header, 3, 0), (header, 2, 0)] {
        let (damaged, index) = (copy(&daemon.data()), FIRST_SEGMENT.replace(".seg", ".idx"));
        write(damaged.path(), FIRST_SEGMENT, position, b"!");
        write(damaged.path(), &index, block * 4096 + 100, b"damage");
        assert_eq!(ctl(damaged.path(), &["inspect"]).status == 0, block == 3);
        let findings = ctl(damaged.path(), &["--json", "verify"]).json()["findings"].clone();
        assert_eq!([&findings[0]["file"], &findings[1]["file"]], [FIRST_SEGMENT, &index], "{findings}");
        let (_home, target, said) = salvage(damaged.path());
        let report = said.json();
        assert_eq!((said.status, &report["lostMessages"]), (1, &json!(lost)), "{said:?}");
        assert_eq!(messages(&target, &lane.queue).len(), all - lost, "{said:?}");
        assert_eq!(report["lost"][0]["file"], FIRST_SEGMENT, "{report}");
    }
}

#[tokio::test]
async fn a_lost_segment_without_an_index_costs_only_its_messages() {
    let (daemon, lane) = small("unindexed");
    lane.partition("small").push(&["a", "b"]).await;
    testkit::letters::fail(&Lane::on(Arc::clone(&daemon), "failed"), 0..1).await;
    let acked = lane.partition("acked");
    fill_until(&lane, || daemon.data().join(FIRST_SEGMENT).with_extension("idx").exists()).await;
    acked.push(&["done", "waiting"]).await;
    acked.complete(&acked.pop(1).await).await;
    fill(&lane).await;
    daemon.terminate(Duration::from_secs(20));
    let (_, with_tables) = crate::tables::backed_up().await;
    let hurts: [fn(&Path); 2] = [
        |path| fs::remove_file(path).unwrap(),
        |path| fs::File::options().write(true).open(path).unwrap().set_len(200_000).unwrap(),
    ];
    for (data, has_acks) in [(daemon.data(), true), (with_tables.path().to_owned(), false)] {
        for (case, hurt) in hurts.iter().enumerate() {
            let damaged = copy(&data);
            hurt(&damaged.path().join(FIRST_SEGMENT));
            let expected = salvage(damaged.path()).2.json();
            fs::remove_file(damaged.path().join(FIRST_SEGMENT).with_extension("idx")).unwrap();
            let (_home, target, said) = salvage(damaged.path());
            let verified = ctl_still(damaged.path(), &["--json", "verify"]).json();
            for field in ["lastSeq", "messages", "unreadable", "lostMessages", "lostMessagesIsMinimum"] {
                assert_eq!(said.json()[field], expected[field], "case {case}, {field}: {said:?}");
            }
            assert!(said.status == 1 && expected["lostMessages"].as_u64() > Some(0), "{said:?}");
            assert_eq!(verified["lostMessages"], expected["lostMessages"], "case {case}: {verified}");
            assert_eq!(verified["findings"][0]["file"], FIRST_SEGMENT, "case {case}: {verified}");
            if has_acks && case == 0 {
                let lane = lane_on(Daemon::start_on(&target, SMALL_FILES), &lane);
                assert_eq!(lane.partition("acked").ids().await, ["waiting"]);
            }
        }
    }
}

#[tokio::test]
async fn a_long_list_of_lost_messages_goes_to_a_file() {
    let ((_, data), (_home, target)) = (crate::tables::backed_up().await, crate::setups::target());
    fs::remove_file(data.path().join(FIRST_SEGMENT)).unwrap();
    let said = ctl(data.path(), &["salvage", target.to_str().unwrap()]);
    assert!(said.out.lines().count() < 30 && said.out.contains("copy.lost.txt lists all"), "{said:?}");
    let list = fs::read_to_string(target.with_extension("lost.txt")).unwrap();
    assert_eq!(list.matches("of partition order-").count(), crate::tables::PARTITIONS);
    assert_eq!(ctl(&target, &["verify"]).status, 0);
    let said = ctl(data.path(), &["verify"]);
    assert!(said.out.len() < 3000 && said.out.contains("more partitions"), "{said:?}");
}

#[tokio::test]
async fn without_a_superblock_everything_is_saved() {
    let (daemon, lane) = filled("headless").await;
    daemon.kill();
    let wanted = messages(&daemon.data(), &lane.queue);
    let headless = copy(&daemon.data());
    fs::remove_file(headless.path().join("SUPERBLOCK")).unwrap();
    assert_eq!(ctl(headless.path(), &["inspect"]).status, 2);
    let (_home, target, said) = salvage(headless.path());
    assert_eq!((said.status, &said.json()["messages"]), (0, &json!(0)), "{said:?}");
    assert!(messages(&target, &lane.queue) == wanted);
}

#[tokio::test]
async fn an_older_superblock_costs_nothing() {
    let (daemon, lane) = filled("stale").await;
    let checkpoints = |data: &Path| -> Vec<PathBuf> {
        fs::read_dir(data.join("checkpoints")).unwrap().map(|entry| entry.unwrap().path()).collect()
    };
    daemon.terminate(Duration::from_secs(20));
    let (older, named) = (fs::read(daemon.data().join("SUPERBLOCK")).unwrap(), checkpoints(&daemon.data()));
    daemon.restart();
    fill_until(&lane, || !named.iter().any(|path| path.exists())).await;
    daemon.terminate(Duration::from_secs(20));
    let wanted = messages(&daemon.data(), &lane.queue);
    let stale = copy(&daemon.data());
    write(stale.path(), "SUPERBLOCK", 0, &older);
    assert_eq!(ctl(stale.path(), &["inspect"]).status, 1, "a start is refused");
    let (_home, target, said) = salvage(stale.path());
    assert_eq!((said.status, &said.json()["messages"]), (0, &json!(0)), "{said:?}");
    assert!(messages(&target, &lane.queue) == wanted);
}

#[tokio::test]
async fn acknowledgements_that_are_gone_to_the_last_byte_are_counted() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "forgotten");
    let pushed = lane.push(&["a", "b"]).await.len();
    for _ in 0..pushed {
        lane.complete(&lane.pop(1).await).await;
    }
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let last = dump.iter().filter_map(|line| line["seq"].as_u64()).max().unwrap();
    let claim = dump.iter().find(|line| line["kind"] == "cursor").unwrap();
    let (file, from) = (claim["file"].as_str().unwrap(), claim["position"].as_u64().unwrap());
    let damaged = copy(&daemon.data());
    let end = fs::metadata(damaged.path().join(file)).unwrap().len();
    write(damaged.path(), file, from, &vec![0; usize::try_from(end - from).unwrap()]);

    let (_home, target, said) = salvage(damaged.path());
    let report = said.json();
    assert_eq!(said.status, 1, "{said:?}");
    assert_eq!(report["lastSeq"].as_u64().unwrap() + report["groupsBehind"].as_u64().unwrap(), last);
    let lane = lane_on(Daemon::start_on(&target, SHARED), &lane);
    assert_eq!(lane.ids().await, ["a", "b"], "they are delivered again");
}

#[tokio::test]
async fn without_any_checkpoint_the_messages_are_saved_with_the_names_that_are_left() {
    let (daemon, lane) = small("stateless");
    let first = daemon.data().join("cursors/0000000000000001.wal");
    fill_until(&lane, || !first.exists()).await;
    lane.partition("new").push(&["last"]).await;
    daemon.terminate(Duration::from_secs(20));
    let wanted = messages(&daemon.data(), &lane.queue);
    let stateless = copy(&daemon.data());
    for entry in fs::read_dir(stateless.path().join("checkpoints")).unwrap() {
        let path = entry.unwrap().path();
        write(
            stateless.path(),
            path.strip_prefix(stateless.path()).unwrap().to_str().unwrap(),
            5000,
            b"damage",
        );
    }
    let (_home, target, said) = salvage(stateless.path());
    assert_eq!(said.status, 1, "{said:?}");
    assert!(said.json()["restoredTo"].is_null());
    let empty = lane_on(Daemon::start_through(&[], Some(&target), SHARED), &lane);
    assert!(empty.api.get("/api/v1/lost-interval").await.json()["lookupPeriod"].is_object());
    assert_eq!(said.json()["messages"], wanted.len());
    let other = target.with_file_name("other");
    let told = ctl_still(stateless.path(), &["salvage", other.to_str().unwrap()]).out;
    let reason = said.json()["notRestored"].as_str().unwrap().to_owned();
    assert!(reason.contains("checkpoints/") && told.contains(&reason), "{told}");
    let lines = fs::read_to_string(said.json()["messagesIn"].as_str().unwrap()).unwrap();
    let last: Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
    // The record that named the queue was in the checkpoints alone, that of the partition is still there.
    assert_eq!((&last["queue"], &last["partition"]), (&json!("salvaged-1"), &json!("new")));
}

#[tokio::test]
async fn damage_in_the_open_segment_or_a_file_header_costs_no_later_commit() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let lane = Lane::on(Arc::clone(&daemon), "covered");
    for id in ["a", "b", "c"] {
        // A smaller commit has a copy in the cursor file.
        let item = json!({"queue": lane.queue, "partition": "large", "transactionId": id, "payload": id.repeat(20_000)});
        lane.api.push_items(json!([item])).await;
    }
    let acked = lane.partition("acked");
    // This writes two checkpoints.
    crate::live::Cli::of(&lane).text("compact --erase --yes");
    acked.push(&["done", "done too", "waiting"]).await;
    acked.complete(&acked.pop(2).await).await;
    let (_home, backup) = crate::setups::target();
    assert_eq!(ctl(&daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    daemon.kill();
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let segment = FIRST_SEGMENT;
    let at =
        fs::read(daemon.data().join(segment)).unwrap().windows(100).position(|it| it == [b'b'; 100]).unwrap()
            as u64;
    let cursors = dump
        .iter()
        .filter_map(|line| line["file"].as_str())
        .filter(|it| it.starts_with("cursors"))
        .max()
        .unwrap();
    for (data, file, position, lost) in [
        (daemon.data(), segment, at + 1000, 1),
        (daemon.data(), segment, at - at % 4096, 0),
        (backup.clone(), segment, at + 1000, 1),
        (backup, segment, at - at % 4096, 0),
        (daemon.data(), cursors, 8, 0),
        (daemon.data(), segment, 8, 0),
    ] {
        let damaged = copy(&data);
        write(damaged.path(), file, position, b"damage");
        let (_home, target, said) = salvage(damaged.path());
        // The header of a file or a frame is listed as lost too.
        assert_eq!(
            (said.status, &said.json()["groupsBehind"]),
            (1, &json!(0)),
            "{file} {position}: {said:?}"
        );
        assert_eq!(said.json()["unreadable"].as_array().unwrap().len(), lost, "{said:?}");
        let saved = lane_on(Daemon::start_on(&target, SHARED), &lane);
        assert_eq!(saved.partition("acked").ids().await, ["waiting"]);
    }
}

#[tokio::test]
async fn a_damaged_commit_before_the_checkpoint_costs_nothing() {
    let (daemon, lane) = small("superseded");
    fill(&lane).await;
    lane.partition("later").push(&["a"]).await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    write(damaged.path(), "cursors/0000000000000001.wal", 2 * 4096, b"damage");
    assert_eq!(ctl(damaged.path(), &["export", &lane.queue]).status, 2);
    let (_home, target, said) = salvage(damaged.path());
    assert_eq!(said.status, 0, "{said:?}");
    assert_eq!(messages(&target, &lane.queue), messages(&daemon.data(), &lane.queue));
}

#[tokio::test]
async fn no_daemon_starts_on_the_result_of_a_salvage_that_has_not_finished() {
    let (daemon, lane) = small("unfinished");
    lane.push(&["a"]).await;
    lane.partition("other").push(&["b"]).await;
    daemon.terminate(Duration::from_secs(20));
    let dump = ctl(&daemon.data(), &["--json", "dump"]).lines();
    crate::setups::cut_records(
        &daemon.data(),
        dump.iter().rfind(|line| line["kind"] == "partition").unwrap(),
    );
    // The file for the later message cannot be created, so the salvage ends after it has written the directory.
    let (home, target) = crate::setups::target();
    fs::create_dir(home.path().join("copy.ndjson.partial")).unwrap();
    assert_eq!(ctl(&daemon.data(), &["salvage", target.to_str().unwrap()]).status, 2);
    assert!(target.join("SUPERBLOCK").exists() && ctl(&target, &["verify"]).status == 1);
    let output = testkit::run(&["--data=copy", "--port=0"], home.path());
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && text.contains("unfinished salvage"), "{text}");
}

#[tokio::test]
async fn a_block_that_was_written_to_the_wrong_place_costs_only_what_it_replaced() {
    let (daemon, lane) = filled("misdirected").await;
    daemon.terminate(Duration::from_secs(20));
    let bytes = fs::read(daemon.data().join(FIRST_SEGMENT)).unwrap();
    let frames: Vec<_> =
        (0..bytes.len()).step_by(4096).filter(|at| bytes[*at..].starts_with(b"CbFr")).collect();
    let (middle, seal) = (frames[frames.len() / 2], frames[frames.len() - 1]);
    let damaged = copy(&daemon.data());
    write(damaged.path(), FIRST_SEGMENT, middle as u64, &bytes[seal..seal + 4096]);
    let readable = messages(damaged.path(), &lane.queue);
    let (_home, saved, said) = salvage(damaged.path());
    let kept = messages(&saved, &lane.queue);
    assert!(readable.keys().all(|id| kept.get(id) == Some(&1)), "{said:?}");
    // A block holds parts of four messages.
    let lost = messages(&daemon.data(), &lane.queue).len() - kept.len();
    assert_eq!((lost, &said.json()["lostMessages"]), (4, &json!(4)));
}

#[tokio::test]
async fn a_misplaced_header_of_a_large_commit_hides_no_later_commit() {
    let (daemon, lane) = small("shadowed");
    for (id, bytes) in
        [("large", 100_000), ("a", 9000), ("victim", 30_000), ("b", 9000), ("c", 9000), ("d", 30_000)]
    {
        lane.api.push_items(json!([{"queue": lane.queue, "partition": id, "transactionId": id, "payload": "x".repeat(bytes)}])).await;
    }
    daemon.terminate(Duration::from_secs(20));
    let bytes = fs::read(daemon.data().join(FIRST_SEGMENT)).unwrap();
    let frames: Vec<_> =
        (0..bytes.len()).step_by(4096).filter(|at| bytes[*at..].starts_with(b"CbFr")).collect();
    let victim = bytes.windows(6).position(|it| it == b"victim").unwrap() / 4096 * 4096;
    write(&daemon.data(), FIRST_SEGMENT, victim as u64, &bytes[frames[0]..frames[0] + 4096]);
    let (_home, saved, said) = salvage(&daemon.data());
    assert_eq!(
        Vec::from_iter(messages(&saved, &lane.queue).into_keys()),
        ["a", "b", "c", "d", "large"],
        "{said:?}"
    );
}
