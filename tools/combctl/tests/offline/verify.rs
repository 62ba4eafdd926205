//! `combctl verify` on directories that are whole, torn and damaged, and whether the daemon agrees.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::lane::Lane;

use crate::ctl::{copy, ctl, ctl_still};
use crate::setups::{FIRST_SEGMENT, SECOND_PAYLOAD, fill, fill_until, filled, small, write};

/// The findings that are damage, after a run that must have this status.
fn damage(data: &Path, status: i32) -> Vec<Value> {
    let said = ctl_still(data, &["--json", "verify"]);
    assert_eq!(said.status, status, "{said:?}");
    let findings = said.json()["findings"].as_array().unwrap().clone();
    findings.into_iter().filter(|finding| finding["damage"] == true).collect()
}

#[tokio::test]
async fn what_a_daemon_writes_is_whole_while_it_runs_after_a_stop_and_after_a_kill() {
    let (daemon, lane) = filled("checked").await;
    let data = daemon.data();
    let running = ctl(&data, &["--json", "verify"]);
    assert_eq!(running.status, 0, "{running:?}");
    daemon.terminate(Duration::from_secs(20));
    assert_eq!(damage(&data, 0), [Value::Null; 0]);
    daemon.restart();
    lane.push(&["last"]).await;
    daemon.kill();
    assert_eq!(damage(&data, 0), [Value::Null; 0]);
}

#[tokio::test]
async fn the_index_of_a_segment_has_deleted_messages_also_after_a_restart() {
    let daemon = Arc::new(Daemon::start(&[
        "--log-segment-bytes=4194304",
        "--log-checkpoint-message-bytes=1048576",
        "--log-group-bytes=131072",
    ]));
    let lane = Lane::on(Arc::clone(&daemon), "kept");
    let deleted = Lane::on(Arc::clone(&daemon), "deleted");
    deleted.push(&["a", "b"]).await;
    assert_eq!(deleted.api.delete(&format!("/api/v1/resources/queues/{}", deleted.queue)).await.status, 200);
    fill(&lane).await;
    daemon.terminate(Duration::from_secs(20));
    let index = daemon.data().join(FIRST_SEGMENT).with_extension("idx");
    assert!(!index.exists(), "a start reads the segment behind the checkpoint");
    daemon.restart();
    fill_until(&lane, || index.exists()).await;
    daemon.terminate(Duration::from_secs(20));
    assert_eq!(damage(&daemon.data(), 0), [Value::Null; 0]);
}

#[tokio::test]
async fn a_flipped_byte_in_a_sealed_segment_costs_the_messages_that_are_named() {
    let (daemon, lane) = filled("checked").await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    // In the payload of the second message of the first frame.
    write(damaged.path(), FIRST_SEGMENT, SECOND_PAYLOAD, b"!");
    let found = damage(damaged.path(), 1);
    let [finding] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!(finding["file"], FIRST_SEGMENT);
    assert_eq!(finding["position"], 4096);
    let cost = finding["cost"].as_str().unwrap();
    assert!(cost.ends_with(&format!(": offsets 1 of partition p of queue {}", lane.queue)), "{cost}");
}

#[tokio::test]
async fn messages_that_stand_in_the_place_of_others_are_not_believed() {
    let (daemon, lane) = small("misplaced");
    for partition in ["mine", "else"] {
        let item = |n| json!({"queue": lane.queue, "partition": partition, "payload": format!("{partition}-{n:04}{}", "x".repeat(450))});
        lane.api.push_items((0..100).map(item).collect()).await;
    }
    fill(&lane).await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    let segment = fs::read(damaged.path().join(FIRST_SEGMENT)).unwrap();
    // All of the same size, and each hundred begins at a block.
    let block_of = |payload: &str| {
        let at = segment.windows(payload.len()).position(|bytes| bytes == payload.as_bytes()).unwrap();
        at / 4096 * 4096
    };
    let (from, to) = (block_of("else-0050"), block_of("mine-0050"));
    write(damaged.path(), FIRST_SEGMENT, to as u64, &segment[from..from + 4096]);

    let said = ctl_still(damaged.path(), &["export", &lane.queue, "--partition", "mine"]);
    assert_eq!(said.status, 1, "{said:?}");
    assert!(said.lines().len() > 80 && !said.out.contains("else-"), "{said:?}");
    let found = damage(damaged.path(), 1);
    let cost = found[0]["cost"].as_str().unwrap();
    assert!(cost.contains(" offsets 49 to 56 of partition mine of queue "), "{cost}");
}

#[tokio::test]
async fn an_index_of_other_messages_is_found() {
    let (daemon, _) = filled("checked").await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    write(damaged.path(), "segments/0000000000000001.idx", 5000, b"damage");
    let found = damage(damaged.path(), 1);
    let [finding] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!(
        (&finding["file"], &finding["position"]),
        (&json!("segments/0000000000000001.idx"), &json!(5000))
    );
}

#[tokio::test]
async fn a_flipped_byte_in_the_first_block_of_any_file_is_named() {
    let (daemon, _) = filled("checked").await;
    daemon.terminate(Duration::from_secs(20));
    let damaged = copy(&daemon.data());
    let mut files = vec!["SUPERBLOCK".to_owned()];
    for directory in ["segments", "cursors", "checkpoints"] {
        for entry in fs::read_dir(damaged.path().join(directory)).unwrap() {
            files.push(format!("{directory}/{}", entry.unwrap().file_name().to_string_lossy()));
        }
    }
    assert!(files.len() > 8, "{files:?}");
    for file in files {
        let path = damaged.path().join(&file);
        let before = fs::read(&path).unwrap()[100];
        write(damaged.path(), &file, 100, &[before ^ 1]);
        let said = ctl(damaged.path(), &["--json", "verify"]);
        let findings = said.json()["findings"].clone();
        let is_named = findings.as_array().unwrap().iter().any(|finding| finding["file"] == *file);
        assert!(is_named, "{file}: {said:?}");
        assert_eq!(said.status, i32::from(file != "SUPERBLOCK"), "{file}: {said:?}");
        write(damaged.path(), &file, 100, &[before]);
    }
}

#[tokio::test]
async fn a_torn_tail_is_no_damage_and_an_acknowledged_group_is() {
    let (daemon, lane) = filled("checked").await;
    lane.push(&["a"]).await;
    daemon.terminate(Duration::from_secs(20));
    // A crash: the superblock does not say that the stop was clean, and something was being written.
    daemon.restart();
    daemon.kill();
    let torn = copy(&daemon.data());
    let names = fs::read_dir(torn.path().join("cursors")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = names.collect();
    files.sort();
    let last_used = files.iter().rfind(|path| end_of(path) > 4096).unwrap();
    let end = end_of(last_used);
    let name = format!("cursors/{}", last_used.file_name().unwrap().to_string_lossy());
    write(torn.path(), &name, end, b"half a frame");
    let said = ctl_still(torn.path(), &["--json", "verify"]);
    assert_eq!(said.status, 0, "{said:?}");
    let findings = said.json()["findings"].clone();
    assert_eq!((&findings[0]["file"], &findings[0]["position"]), (&json!(name), &json!(end)), "{findings}");
    assert!(findings[0]["what"].as_str().unwrap().contains("torn tail"), "{findings}");

    let damaged = copy(&daemon.data());
    write(damaged.path(), &name, 4096 + 130, b"damage");
    let said = ctl_still(damaged.path(), &["--json", "verify"]);
    assert_eq!(said.status, 1, "{said:?}");
    let found = &said.json()["findings"][0];
    assert_eq!((&found["file"], &found["position"]), (&json!(name), &json!(4096)), "{said:?}");
}

/// Where the last block ends that is not blank.
fn end_of(path: &Path) -> u64 {
    let bytes = fs::read(path).unwrap();
    let used = bytes.chunks(4096).rposition(|block| block.iter().any(|byte| *byte != 0)).unwrap();
    (used as u64 + 1) * 4096
}

#[tokio::test]
async fn damage_in_the_recovery_window_is_found() {
    let flags = [testkit::SMALL_FILES, &["--log-recovery-window-seconds=1h"]].concat();
    let lane = testkit::lane::Lane::on(std::sync::Arc::new(testkit::Daemon::start(&flags)), "window");
    let data = lane.api.daemon.data();
    let retired = || {
        let names = std::fs::read_dir(data.join("history")).into_iter().flatten();
        let mut names: Vec<_> =
            names.map(|entry| format!("history/{}", entry.unwrap().file_name().display())).collect();
        names.retain(|name| name.ends_with(".wal"));
        names.sort();
        names
    };
    crate::setups::fill_until(&lane, || retired().len() > 1).await;
    lane.api.daemon.terminate(std::time::Duration::from_secs(20));
    assert_eq!(ctl(&data, &["verify"]).status, 0);
    let (file, flipped, removed) = (retired().remove(1), copy(&data), copy(&data));
    write(flipped.path(), &file, 4096 + 140, b"damage");
    std::fs::remove_file(removed.path().join(&file)).unwrap();
    for damaged in [flipped, removed] {
        let said = ctl(damaged.path(), &["verify"]);
        assert!(
            said.status == 1 && said.out.contains("0002.wal") && said.out.contains("recovery window"),
            "{said:?}"
        );
    }
}
