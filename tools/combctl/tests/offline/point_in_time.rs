//! `restore --to-time` and the recovery window.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use comb_server::http::wire_time;
use comb_storage::io::Clock;
use comb_storage::types::WallTime;
use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};

use crate::ctl::ctl;
use crate::setups::{FIRST_SEGMENT, fill, fill_until, target};

/// A time strictly between the requests before and after the call.
pub(crate) async fn now() -> String {
    tokio::time::sleep(Duration::from_millis(5)).await;
    let now = wire_time(WallTime(Clock::system().wall_us()));
    tokio::time::sleep(Duration::from_millis(5)).await;
    now
}

fn inspect(data: &Path) -> Value {
    ctl(data, &["--json", "inspect"]).json()
}

/// Restores and verifies a state, and returns what `inspect` shows of it.
fn restored(data: &Path, flag: &str, value: &str) -> Value {
    let (_home, path) = target();
    let made = ctl(data, &["restore", path.to_str().unwrap(), flag, value]);
    assert_eq!(made.status, 0, "{made:?}");
    assert_eq!(ctl(&path, &["verify"]).status, 0);
    inspect(&path)
}

#[tokio::test]
async fn acks_and_deletions_after_the_time_are_undone_across_restarts() {
    // Without a window, the checkpoints that follow the deletion discard the history after five idle seconds.
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &["--log-recovery-window-seconds=1h"]].concat()));
    let lane = Lane::on(Arc::clone(&daemon), "undone");
    lane.push(&["a", "b"]).await;
    let popped = lane.pop(1).await;
    daemon.kill();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let while_stopped = now().await;
    daemon.restart();
    lane.complete(&popped).await;
    let after_ack = now().await;
    lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    let after_deletion = now().await;
    let check = || {
        let at = |time| restored(&daemon.data(), "--to-time", time);
        assert_eq!(at(&while_stopped)["groups"][0]["waiting"], 2);
        assert_eq!(at(&after_ack)["groups"][0]["waiting"], 1);
        assert_eq!(at(&after_deletion)["queues"], json!([]));
    };
    check();
    daemon.terminate(Duration::from_secs(20));
    check();

    // A backup reaches back to its last commit, which can be the later removal of a segment.
    let after_stop = now().await;
    let (_home, backup) = target();
    assert_eq!(ctl(&daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    assert_eq!(restored(&backup, "--to-time", &after_stop)["queues"], json!([]));
    let too_early =
        ctl(&backup, &["restore", backup.with_extension("new").to_str().unwrap(), "--to-time", &after_ack]);
    assert!(too_early.status == 2 && too_early.error.contains("reach back to"), "{too_early:?}");
}

#[tokio::test]
async fn the_recovery_window_outlasts_checkpoints_reclaimed_segments_and_restarts() {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &["--log-recovery-window-seconds=1h"]].concat()));
    let (lane, data) = (Lane::on(Arc::clone(&daemon), "deleted"), daemon.data());
    lane.push(&["first"]).await;
    let early = now().await;
    fill(&lane).await;
    let (late, before) = (now().await, inspect(&data));
    lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    fill_until(&Lane::on(Arc::clone(&daemon), "load"), || !data.join(FIRST_SEGMENT).exists()).await;
    daemon.terminate(Duration::from_secs(20));
    daemon.restart();

    let recovery = &inspect(&data)["recovery"];
    assert_eq!([&recovery["recoveryWindowSeconds"], &recovery["restorableFromSeq"]], [3600, 1]);
    assert_eq!(restored(&data, "--to-time", &early)["queues"][0]["messages"], 1);
    assert_eq!(restored(&data, "--to-time", &late)["queues"], before["queues"]);
    assert_eq!(
        restored(&data, "--to-seq", &before["log"]["lastSeq"].to_string())["queues"],
        before["queues"]
    );

    daemon.kill();
    // A restore must not depend on older history, which can expire while it runs.
    for file in fs::read_dir(data.join("history")).unwrap() {
        fs::write(file.unwrap().path(), "").unwrap();
    }
    let last = inspect(&data);
    assert_eq!(restored(&data, "--to-seq", &last["log"]["lastSeq"].to_string())["queues"], last["queues"]);

    let daemon = Daemon::start_on(&data, &[SMALL_FILES, &["--log-recovery-window-seconds=1"]].concat());
    let data = daemon.data();
    wait::until(async || fs::read_dir(data.join("history")).unwrap().next().is_none()).await;
    daemon.kill();
    let (_home, path) = target();
    let rejected = ctl(&data, &["restore", path.to_str().unwrap(), "--to-time", &early]);
    assert!(rejected.status == 2 && rejected.error.contains("log.recovery_window_seconds"), "{rejected:?}");
    restored(&data, "--to-time", inspect(&data)["recovery"]["restorableFromTime"].as_str().unwrap());
}

#[test]
fn format_version_1_is_dated_by_its_pushes_and_pops() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/upgrade/v1/stopped");
    let expected: Value = serde_json::from_slice(&fs::read(data.join("expected.json")).unwrap()).unwrap();
    let (_home, path) = target();
    testkit::fixtures::decompress(&data.join("files"), &path);
    // The newer of the two dead letters was pushed a few commits before it failed.
    let pushed = expected["deadLetters"][0]["createdAt"].as_str().unwrap();
    for (time, dead_letters) in [(pushed, 1), ("2100-01-01", 2)] {
        let state = restored(&path, "--to-time", time);
        let jobs = state["queues"].as_array().unwrap().iter().find(|queue| queue["queue"] == "jobs").unwrap();
        assert_eq!(jobs["deadLetters"], dead_letters, "{time}");
    }
}
