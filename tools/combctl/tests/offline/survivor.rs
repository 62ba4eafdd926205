//! Copies of a cluster member whose Raft log is ahead of its data files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl, ctl_still};
use crate::point_in_time::now;
use crate::setups::{FIRST_SEGMENT, SECOND_PAYLOAD, cluster, hundred, lane_on, many_timers, target, write};

fn inspect(data: &Path) -> Value {
    ctl(data, &["--json", "inspect"]).json()
}

/// Copies to a fresh volume, verifies the result and returns its messages.
fn copied(source: &Path, command: &str, flags: &[&str], queue: &str) -> String {
    let (_home, path) = target();
    fs::create_dir_all(path.join("lost+found")).unwrap();
    let said = ctl_still(source, &[&[command, path.to_str().unwrap()], flags].concat());
    assert_eq!(said.status, 0, "{command} {flags:?}: {said:?}");
    let verified = ctl(&path, &["verify"]);
    assert_eq!(verified.status, 0, "{verified:?}");
    ctl(&path, &["export", queue]).out
}

#[tokio::test]
async fn copies_include_the_commits_of_the_raft_log() {
    let cluster = cluster(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut lane = Lane::on(Arc::clone(&node.daemon), "survivor");
    lane.api.push_items(hundred(&lane)).await;
    let first_time = now().await;
    node.daemon.kill();
    let behind = copy(&node.daemon.data());
    // A kill before the first batch leaves the data files empty.
    let empty = copy(behind.path());
    for file in [FIRST_SEGMENT, "cursors/0000000000000001.wal"] {
        let bytes = fs::metadata(empty.path().join(file)).unwrap().len() as usize;
        write(empty.path(), file, 4096, &vec![0; bytes - 4096]);
    }
    for (command, flags) in [("salvage", &[][..]), ("restore", &["--to-time", &first_time])] {
        assert_eq!(copied(empty.path(), command, flags, &lane.queue).lines().count(), 100, "{command}");
    }
    node.rejoin().await;
    lane.api = node.api();
    lane.push(&["a", "b"]).await;
    let time = now().await;
    // Enough to continue in another segment and cursor file.
    for _ in 0..12 {
        lane.api.push_items(hundred(&lane)).await;
    }
    for limit in 0..70 {
        lane.configure(json!({"retryLimit": limit})).await;
    }
    lane.complete(&lane.pop(1).await).await;
    let (_home, online) = target();
    assert_eq!(ctl(&node.daemon.data(), &["backup", online.to_str().unwrap()]).status, 0);
    let expected = ctl(&online, &["export", &lane.queue]).out;
    assert_eq!(expected.lines().count(), 1302);
    node.daemon.kill();
    let (behind, current) = (behind.path(), copy(&node.daemon.data()));
    fs::remove_dir_all(behind.join("raft")).unwrap();
    fs::rename(node.daemon.data().join("raft"), behind.join("raft")).unwrap();

    let (member, other) = (&inspect(behind)["member"], &inspect(current.path())["member"]);
    assert!(member["raftLogCommits"].as_u64() > Some(80) && member["problem"].is_null(), "{member}");
    for field in ["restorableTerm", "restorableSeq"] {
        assert!(member[field].is_u64() && member[field] == other[field], "{member} {other}");
    }
    let last = member["restorableSeq"].to_string();
    for (command, flags) in [("backup", &[][..]), ("salvage", &[]), ("restore", &["--to-seq", &last])] {
        assert!(copied(behind, command, flags, &lane.queue) == expected, "{command}");
    }
    assert!(ctl(behind, &["export", &lane.queue]).out == expected);
    for command in ["inspect", "dump"] {
        assert!(ctl(behind, &[command]).error.contains(&format!("to {last} are only in the Raft log")));
    }
    assert_eq!(copied(behind, "restore", &["--to-time", &time], &lane.queue).lines().count(), 102);
    let (_home, restored) = target();
    assert!(ctl(behind, &["restore", restored.to_str().unwrap()]).out.contains("from the member's Raft log"));
    assert_eq!(lane_on(Daemon::start_on(&restored, SMALL_FILES), &lane).ids().await, ["b"]);

    // The Raft log also replaces corrupt commits.
    write(current.path(), FIRST_SEGMENT, SECOND_PAYLOAD + 300_000, &[7; 8192]);
    assert_eq!(ctl(current.path(), &["inspect"]).status, 1);
    assert!(copied(current.path(), "salvage", &[], &lane.queue) == expected);
}

#[tokio::test]
async fn a_damaged_block_of_the_raft_log_does_not_cost_the_commits_after_it() {
    let cluster = cluster(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut lane = Lane::on(Arc::clone(&node.daemon), "survivor");
    lane.push(&["applied"]).await;
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let behind = copy(&node.daemon.data());
    node.rejoin().await;
    lane.api = node.api();
    let item = |id: u32| json!({"queue": lane.queue, "partition": lane.partition, "transactionId": format!("m{id}"), "payload": "x".repeat(1_000)});
    lane.api.push_items((0..12).map(item).collect()).await;
    let pushes = [json!({"type": "push", "items": (12..20).map(item).collect::<Vec<_>>()})];
    let body = json!({"operations": pushes, "timers": many_timers()});
    assert_eq!(lane.api.post("/api/v1/transaction", &body).await.json()["success"], true);
    for id in ["later", "last"] {
        lane.push(&[id]).await;
    }
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let tables = inspect(&node.daemon.data())["tables"].take();
    fs::remove_dir_all(behind.path().join("raft")).unwrap();
    fs::rename(node.daemon.data().join("raft"), behind.path().join("raft")).unwrap();
    let logs = testkit::fixtures::children(&behind.path().join("raft"));
    let find =
        |path: &PathBuf, text: &[u8]| fs::read(path).unwrap().windows(text.len()).position(|it| it == text);
    let (log, end) = logs.iter().find_map(|path| Some((path, find(path, b"later")?))).unwrap();
    let original = fs::read(log).unwrap();
    assert!(end / 4096 > 10);
    for block in 0..end as u64 / 4096 {
        write(behind.path(), log.to_str().unwrap(), block * 4096, &[0xAB; 4096]);
        let (_home, saved) = target();
        let said = ctl(behind.path(), &["--json", "salvage", saved.to_str().unwrap()]);
        let kept = ctl(&saved, &["export", &lane.queue]).lines();
        let lost = 23 - kept.len() - said.json()["messages"].as_u64().unwrap() as usize;
        assert!(lost <= 5 && (lost == 0 || said.status == 1), "block {block} loses {lost}: {said:?}");
        assert_eq!(kept.last().unwrap()["transactionId"], "last", "block {block}: {said:?}");
        assert_eq!(inspect(&saved)["tables"], tables, "block {block}: {said:?}");
        fs::write(log, &original).unwrap();
    }
}

#[tokio::test]
async fn a_damaged_last_batch_of_the_raft_log_is_reported() {
    // Whether it has timers, which of its blocks is erased, and how many messages can be saved.
    for (has_timers, block, saved_messages) in [(false, 0, 16), (true, 0, 0), (true, 1, 0)] {
        let cluster = cluster(1, &[]).await;
        let node = &cluster.nodes[0];
        let mut lane = Lane::on(Arc::clone(&node.daemon), "survivor");
        lane.push(&["applied"]).await;
        node.daemon.terminate(std::time::Duration::from_secs(60));
        let behind = copy(&node.daemon.data());
        node.rejoin().await;
        lane.api = node.api();
        let item = |id: u32| json!({"queue": lane.queue, "partition": lane.partition, "transactionId": format!("m{id}"), "payload": "x".repeat(1_000)});
        let pushes = Vec::from_iter(
            (!has_timers).then(|| json!({"type": "push", "items": (0..20).map(item).collect::<Vec<_>>()})),
        );
        let timers = if has_timers { many_timers() } else { json!([]) };
        lane.api.ask("/api/v1/transaction", &json!({"operations": pushes, "timers": timers})).await;
        node.daemon.kill();
        fs::remove_dir_all(behind.path().join("raft")).unwrap();
        fs::rename(node.daemon.data().join("raft"), behind.path().join("raft")).unwrap();
        for path in testkit::fixtures::children(&behind.path().join("raft")) {
            let mut bytes = fs::read(&path).unwrap();
            let is_payload = |it: &[u8]| it == [b'x'; 400];
            let (Some(first), Some(last)) =
                (bytes.windows(400).position(is_payload), bytes.windows(400).rposition(is_payload))
            else {
                continue;
            };
            bytes[(first / 4096 + block) * 4096..][..4096].fill(0);
            // Another batch may follow it.
            bytes[(last + 400).next_multiple_of(4096)..].fill(0);
            fs::write(path, bytes).unwrap();
        }
        let ((_home, saved), (_other, restored)) = (target(), target());
        let said = ctl(behind.path(), &["--json", "salvage", saved.to_str().unwrap()]);
        assert!(said.status == 1 && said.json()["messages"] == saved_messages, "{said:?}");
        // The data files are from a clean stop, after which no write is torn.
        for command in [&["verify"][..], &["restore", restored.to_str().unwrap()]] {
            let said = ctl(behind.path(), command);
            assert_eq!(said.status, 1, "{said:?}");
            assert!(
                [&said.out, &said.error].iter().any(|it| it.contains("the Raft log is incomplete")),
                "{said:?}"
            );
        }
    }
}

#[tokio::test]
async fn the_erasure_of_a_followers_last_entry_before_a_clean_stop_shows_as_corruption() {
    let cluster = cluster(2, &[]).await;
    Lane::on(Arc::clone(&cluster.nodes[0].daemon), "survivor").push(&["findable-entry"]).await;
    let follower = &cluster.nodes[1].daemon;
    follower.terminate(std::time::Duration::from_secs(60));
    for path in testkit::fixtures::children(&follower.data().join("raft")) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(14).position(|it| it == b"findable-entry") {
            bytes[at / 4096 * 4096..][..4096].fill(0);
            fs::write(path, bytes).unwrap();
        }
    }
    let said = ctl(&follower.data(), &["verify"]);
    assert!(said.status == 1 && said.out.contains("corrupt"), "{said:?}");
}

#[tokio::test]
async fn the_erasure_of_a_killed_members_last_entry_shows_as_corruption_unless_the_power_was_cut() {
    let cluster = cluster(1, &[]).await;
    let node = &cluster.nodes[0];
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let behind = copy(&node.daemon.data());
    node.rejoin().await;
    Lane::on(Arc::clone(&node.daemon), "survivor").push(&["findable-entry"]).await;
    node.daemon.kill();
    fs::remove_dir_all(behind.path().join("raft")).unwrap();
    for name in ["raft", "DURABLE"] {
        fs::rename(node.daemon.data().join(name), behind.path().join(name)).unwrap();
    }
    for path in testkit::fixtures::children(&behind.path().join("raft")) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(14).position(|it| it == b"findable-entry") {
            bytes[at / 4096 * 4096..].fill(0);
            fs::write(path, bytes).unwrap();
        }
    }
    let said = ctl(behind.path(), &["verify"]);
    assert!(said.status == 1 && said.out.contains("the end of the Raft log is corrupt"), "{said:?}");
    fs::remove_file(behind.path().join("DURABLE")).unwrap();
    assert_eq!(ctl(behind.path(), &["verify"]).status, 0);
}

#[tokio::test]
async fn a_copy_takes_the_intact_commits_of_a_raft_log_that_a_start_has_replaced() {
    let cluster = cluster(1, &[]).await;
    let (node, data) = (&cluster.nodes[0], cluster.nodes[0].daemon.data());
    let mut lane = Lane::on(Arc::clone(&node.daemon), "survivor");
    lane.push(&["applied"]).await;
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let behind = copy(&data);
    node.rejoin().await;
    lane.api = node.api();
    for id in ["intact", "findable-entry"] {
        lane.push(&[id]).await;
    }
    node.daemon.kill();
    for name in ["segments", "cursors", "checkpoints", "SUPERBLOCK"] {
        fs::remove_dir_all(data.join(name)).or_else(|_| fs::remove_file(data.join(name))).unwrap();
        if behind.path().join(name).exists() {
            fs::rename(behind.path().join(name), data.join(name)).unwrap();
        }
    }
    for path in testkit::fixtures::children(&data.join("raft")) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(14).position(|it| it == b"findable-entry") {
            bytes[at / 4096 * 4096..].fill(0);
            fs::write(path, bytes).unwrap();
        }
    }
    node.daemon.launch();
    let is_replaced = || {
        testkit::fixtures::children(&data.join("quarantine"))
            .iter()
            .any(|it| it.to_string_lossy().contains("replaced-by"))
    };
    testkit::wait::until(async || is_replaced()).await;
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let said = ctl(&data, &["cluster", "init", "--address", "127.0.0.1:1", "--yes"]);
    assert!(said.status == 2 && said.error.contains("combctl salvage"), "{said:?}");
    for command in ["salvage", "restore"] {
        let (_home, saved) = target();
        assert_eq!(ctl(&data, &[command, saved.to_str().unwrap()]).status, 1);
        assert!(ctl(&saved, &["export", &lane.queue]).out.contains("intact"), "{command}");
    }
}

#[tokio::test]
async fn the_raft_log_continues_data_whose_damage_it_cannot_replace() {
    let cluster = cluster(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut lane = Lane::on(Arc::clone(&node.daemon), "survivor");
    for id in ["findable-entry", "applied"] {
        lane.push(&[id]).await;
    }
    lane.api.push_items(hundred(&lane)).await;
    node.daemon.terminate(std::time::Duration::from_secs(60));
    let behind = copy(&node.daemon.data());
    node.rejoin().await;
    lane.api = node.api();
    lane.push(&["last"]).await;
    node.daemon.terminate(std::time::Duration::from_secs(60));
    fs::remove_dir_all(behind.path().join("raft")).unwrap();
    fs::rename(node.daemon.data().join("raft"), behind.path().join("raft")).unwrap();
    for path in ["raft", "segments", "cursors"]
        .iter()
        .flat_map(|it| testkit::fixtures::children(&behind.path().join(it)))
    {
        if let Some(at) = fs::read(&path).unwrap().windows(14).position(|it| it == b"findable-entry") {
            write(behind.path(), path.to_str().unwrap(), at as u64, b"damage");
        }
    }
    let (_home, saved) = target();
    let said = ctl(behind.path(), &["salvage", saved.to_str().unwrap()]);
    let kept = ctl(&saved, &["export", &lane.queue]).lines();
    assert!(said.status == 1 && kept.len() == 102 && kept[1]["transactionId"] == "last", "{said:?}");
}

#[tokio::test]
async fn a_running_member_is_restored_up_to_a_time_that_its_files_have_not_reached() {
    let cluster = cluster(1, &["--log-noop-idle-ms=400"]).await;
    let lane = Lane::on(Arc::clone(&cluster.nodes[0].daemon), "running");
    lane.push(&["first"]).await;
    testkit::wait::until(async || {
        ctl(&lane.api.daemon.data(), &["export", &lane.queue]).out.contains("first")
    })
    .await;
    for count in 2..=4 {
        lane.push(&[&count.to_string()]).await;
        let (time, (_home, path)) = (now().await, target());
        let said = ctl(&lane.api.daemon.data(), &["restore", path.to_str().unwrap(), "--to-time", &time]);
        assert_eq!(
            (said.status, ctl(&path, &["export", &lane.queue]).out.lines().count()),
            (0, count),
            "{said:?}"
        );
    }
}

#[test]
fn the_raft_log_of_release_0_2_is_used() {
    let ((_home, member), (_other, behind), (_third, restored)) = (target(), target(), target());
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/release/0.2.0/member/files");
    testkit::fixtures::decompress(&fixture, &member);
    let expected = inspect(&member);
    let earlier = (expected["log"]["lastSeq"].as_u64().unwrap() - 20).to_string();
    assert_eq!(ctl(&member, &["restore", behind.to_str().unwrap(), "--to-seq", &earlier]).status, 0);
    assert_ne!(inspect(&behind)["queues"], expected["queues"]);
    fs::rename(member.join("raft"), behind.join("raft")).unwrap();
    let report = ctl_still(&behind, &["--json", "restore", restored.to_str().unwrap()]).json();
    assert_eq!(report["lastSeq"], expected["member"]["restorableSeq"]);
    assert_eq!(inspect(&restored)["queues"], expected["queues"]);
}

#[tokio::test]
async fn verify_finds_a_raft_log_that_ends_before_the_data() {
    let cluster = cluster(1, &[]).await;
    let daemon = &cluster.nodes[0].daemon;
    let lane = Lane::on(Arc::clone(daemon), "short");
    for id in 0..10 {
        lane.push(&[&id.to_string()]).await;
    }
    daemon.terminate(std::time::Duration::from_secs(60));
    assert_eq!(ctl(&daemon.data(), &["verify"]).status, 0);
    let log = fs::read_dir(daemon.data().join("raft"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some())
        .max()
        .unwrap();
    let mut bytes = fs::read(&log).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(4096);
    bytes[end - 8 * 4096..end].fill(0);
    fs::write(log, bytes).unwrap();
    // After a power cut, this file may not show the loss.
    fs::remove_file(daemon.data().join("DURABLE")).unwrap();
    let verified = ctl(&daemon.data(), &["verify"]);
    assert!(verified.status == 1 && verified.out.contains("the Raft log ends at seq"), "{verified:?}");
}

#[tokio::test]
async fn copies_of_a_removed_member_fail() {
    let cluster = cluster(3, &[]).await;
    let lane = Lane::on(Arc::clone(&cluster.nodes[0].daemon), "removed");
    lane.push(&["a"]).await;
    let (data, cli) = (cluster.nodes[2].daemon.data(), crate::live::Cli::of(&lane));
    testkit::wait::block_until(|| ctl(&data, &["export", &lane.queue]).status == 0);
    assert!(ctl(&data, &["export", &lane.queue]).error.contains("other members can have later commits"));
    cli.text(&format!("cluster remove {} --yes", cluster.nodes[2].address));
    testkit::wait::block_until(|| ctl(&data, &["export", &lane.queue]).status == 1);
    let (_home, path) = target();
    let said = ctl(&data, &["backup", path.to_str().unwrap()]);
    assert!(said.status == 1 && said.out.contains("removed from its cluster"), "{said:?}");
}

#[tokio::test]
async fn verify_finds_a_corrupt_raft_entry_that_the_data_has_applied() {
    let cluster = cluster(1, &[]).await;
    let lane = Lane::on(Arc::clone(&cluster.nodes[0].daemon), "applied");
    for id in ["findable-entry", "b", "c"] {
        lane.push(&[id]).await;
    }
    lane.api.daemon.terminate(std::time::Duration::from_secs(20));
    let data = lane.api.daemon.data();
    assert_eq!(ctl(&data, &["verify"]).status, 0);
    for path in testkit::fixtures::children(&data.join("raft")) {
        if let Some(at) = fs::read(&path).unwrap().windows(14).position(|it| it == b"findable-entry") {
            write(&data, path.to_str().unwrap(), at as u64, b"damage");
        }
    }
    let said = ctl(&data, &["verify"]);
    assert!(said.status == 1 && said.out.contains("Raft log is corrupt"), "{said:?}");
}
