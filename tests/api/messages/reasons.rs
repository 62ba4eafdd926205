//! Long reasons of dead letters, which the daemon reads back from its cursor files and checkpoints.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use comb_broker::config::Config;
use comb_broker::runtime::broker_settings;
use comb_broker::state::State;
use comb_storage::engine::Layout;
use comb_storage::engine::recovery::recover;
use comb_storage::io::OsFs;
use comb_storage::types::LogId;
use serde_json::{Value, json};
use testkit::cluster::eventually;
use testkit::fixtures::{children, decompress};
use testkit::lane::Lane;
use testkit::letters::{assert_whole, fail, list, purge, reason};
use testkit::{Daemon, SMALL_FILES};

use super::{id, path};

fn start(flags: &[&str]) -> (Arc<Daemon>, Lane) {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, flags].concat()));
    (Arc::clone(&daemon), Lane::on(daemon, "reasons"))
}

fn checkpoints(daemon: &Daemon) -> Vec<PathBuf> {
    let mut all = children(&daemon.data().join("checkpoints"));
    all.sort();
    all
}

/// Adds and purges the dead letters of another queue until every present checkpoint and cursor file is replaced.
async fn replace_files(daemon: &Arc<Daemon>) {
    let other = Lane::on(Arc::clone(daemon), "other");
    let old = [checkpoints(daemon), children(&daemon.data().join("cursors"))].concat();
    for round in 0.. {
        if !old.iter().any(|file| file.exists()) {
            return;
        }
        assert!(round < 200, "{old:?} remain");
        fail(&other, round * 64..(round + 1) * 64).await;
        purge(&other, "").await;
    }
}

/// The cursor files and checkpoints that hold a text, with its position.
fn copies_of(daemon: &Daemon, text: &str) -> Vec<(PathBuf, u64)> {
    let files = [checkpoints(daemon), children(&daemon.data().join("cursors"))].concat();
    let find = |file: PathBuf| {
        let position = memchr::memmem::find(&fs::read(&file).ok()?, text.as_bytes())?;
        Some((file, position as u64))
    };
    files.into_iter().filter_map(find).collect()
}

fn corrupt((file, position): &(PathBuf, u64)) {
    fs::File::options().write(true).open(file).unwrap().write_all_at(b"!", position + 4000).unwrap();
}

#[tokio::test]
async fn every_view_has_the_whole_reason_after_checkpoints_compaction_and_kills() {
    let (daemon, lane) = start(&[]);
    fail(&lane, 0..200).await;
    for round in 0..4 {
        assert_whole(&lane, "", 0..200).await;
        assert_whole(&lane, "&error=cause%201.", (1..200).step_by(3)).await;
        assert_whole(&lane, "&error=failure%2017:", [17]).await;
        assert_whole(&lane, "&error=cause%203.", []).await;
        let letter = lane.dead_letters().await.remove(0);
        let message = lane.api.get(&path(&letter.partition_id, &letter.transaction_id)).await.json();
        assert_eq!(message["errorMessage"], reason(letter.transaction_id[1..].parse().unwrap()));
        if round % 2 == 0 {
            daemon.kill();
            daemon.restart();
        } else {
            replace_files(&daemon).await;
        }
    }
    assert_whole(&lane, "", 0..200).await;

    let grouped = format!("/api/v1/console/dead-letters?queue={}&error=cause%202.", lane.queue);
    let rows = lane.api.get(&grouped).await.json()["rows"].take();
    assert_eq!(rows.as_array().unwrap().len(), 66);
    let prefix: String = reason(5).chars().take(200).collect();
    let row = rows.as_array().unwrap().iter().find(|row| row["error"] == prefix).unwrap();
    let replay = async |filter: &str| {
        let route = format!("/api/v1/dlq/replay?queue={}&{filter}", lane.queue);
        lane.api.post(&route, &json!({})).await.json()["replayed"].take()
    };
    assert_eq!(replay(&format!("errorHash={}", row["errorHash"].as_str().unwrap())).await, 1);
    assert_eq!(replay("error=cause%200.").await, 67);
    assert_eq!(purge(&lane, "&error=cause%201.").await, 67);
    let left = || (2..200).step_by(3).filter(|n| *n != 5);
    assert_whole(&lane, "", left()).await;

    // Programs that recover the directory themselves, such as combctl, get whole reasons in memory.
    daemon.kill();
    let (layout, settings) = (Layout::new(&daemon.data()), broker_settings(&Config::defaults()).engine);
    let state =
        recover::<State, _>(&OsFs::buffered(), &layout, &settings, LogId(0), &|_, _| ()).unwrap().machine;
    let mut found: Vec<String> =
        state.dead_letters().values().map(|letter| letter.error.to_string()).collect();
    let mut expected: Vec<String> = left().map(reason).collect();
    found.sort();
    expected.sort();
    assert!(found == expected);
}

#[tokio::test]
async fn reasons_count_towards_the_size_of_a_page() {
    let (_daemon, lane) = start(&["--limits-page-bytes=65536"]);
    fail(&lane, 0..30).await;
    let page = lane.api.get(&format!("/api/v1/dlq?queue={}", lane.queue)).await.json();
    assert_eq!((&page["pagination"]["limit"], &page["total"]), (&json!(9), &json!(30)));
    assert_whole(&lane, "", 0..30).await;
}

#[tokio::test]
async fn a_purge_frees_the_disk_space_of_reasons_without_further_traffic() {
    let (daemon, lane) = start(&[]);
    fail(&lane, 0..600).await;
    assert!(!copies_of(&daemon, &reason(7)).is_empty());
    assert_eq!(purge(&lane, "").await, 600);
    let bytes = |directory: &str| -> u64 {
        let files = children(&daemon.data().join(directory));
        files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    };
    eventually(async || (bytes("checkpoints") + bytes("cursors") < 1 << 20).then_some(())).await;
}

#[tokio::test]
async fn a_corrupt_reason_hides_no_dead_letter_and_stops_no_checkpoint_or_purge() {
    let (daemon, lane) = start(&[]);
    fail(&lane, 0..4).await;
    replace_files(&daemon).await;
    // The purged dead letters began with the same reasons. Their last cursor file can stay, if a checkpoint's replay begins in it.
    let is_settled = || {
        let kept = checkpoints(&daemon);
        kept.len() == 2
            && copies_of(&daemon, "failure 63:").iter().all(|(file, _)| !kept.contains(file))
            && copies_of(&daemon, &reason(2)).iter().all(|(file, _)| kept.contains(file))
    };
    eventually(async || is_settled().then_some(())).await;
    // Dropping the segments of the purged messages causes further checkpoints, five seconds after the last append.
    let mut last = Vec::new();
    while std::mem::replace(&mut last, checkpoints(&daemon)) != last {
        tokio::time::sleep(std::time::Duration::from_secs(8)).await;
    }
    let copies = copies_of(&daemon, &reason(1));
    assert_eq!(copies.len(), 2, "{copies:?}");
    corrupt(&copies[1]);
    copies_of(&daemon, &reason(2)).iter().for_each(corrupt);

    let prefix: String = reason(2).chars().take(200).collect();
    let lost = format!("{prefix} [the rest of this reason is unreadable; see the daemon's log]");
    let expected = [(0, reason(0)), (1, reason(1)), (2, lost), (3, reason(3))];
    assert!(list(&lane, "").await == expected);
    daemon.expect_log("cannot read the reason of a dead letter");
    assert_eq!(purge(&lane, "&error=cause%202.").await, 0, "an unreadable reason matches only by its prefix");
    replace_files(&daemon).await;
    assert!(list(&lane, "").await == expected);
    daemon.kill();
    daemon.restart();
    assert!(list(&lane, "").await == expected);
    assert_eq!(purge(&lane, "").await, 4);
}

#[tokio::test]
async fn the_reasons_in_a_released_directory_are_whole() {
    let scratch = tempfile::tempdir().unwrap();
    let data = scratch.path().join("data");
    decompress(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/reasons"), &data);
    let daemon = Arc::new(Daemon::start_on(&data, SMALL_FILES));
    let lane = Lane { queue: "jobs".to_owned(), ..Lane::on(Arc::clone(&daemon), "unused") };
    assert_whole(&lane, "", 0..80).await;
    replace_files(&daemon).await;
    assert_whole(&lane, "&error=cause%200.", (0..80).step_by(3)).await;
    let newest = lane.api.dead_letters("jobs", None).await.remove(0);
    let (status, moved): (u16, Value) = super::replay(&lane.api, id(&newest), "").await;
    assert_eq!(status, 200, "{moved}");
    assert_eq!(purge(&lane, "").await, 79);
}
