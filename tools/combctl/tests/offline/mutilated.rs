//! Every file of a small directory, damaged in every way: `combctl` says so, and saves what it does not name as lost.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, copy, ctl, ctl_still};

/// What a daemon left that was killed (`tests/fixtures/data` of the daemon).
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/data/v1");

pub(crate) type Hurt = (&'static str, fn(&Path, &mut Vec<u8>, &[u8]));

/// What is done to the bytes of a file; the last are those of another one of its kind.
pub(crate) const HURTS: [Hurt; 6] = [
    ("flipped in the header", |_, bytes, _| bytes[30] ^= 4),
    ("flipped in the last block", |_, bytes, _| {
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[last] ^= 4;
    }),
    ("zeroed from the middle on", |_, bytes, _| {
        let middle = bytes.len() / 2;
        bytes[middle..].fill(0);
    }),
    ("cut short", |_, bytes, _| bytes.truncate(bytes.len() / 2 + 100)),
    ("replaced", |_, bytes, other| *bytes = other.to_vec()),
    ("removed", |path, _, _| fs::remove_file(path).unwrap()),
];

fn files(data: &Path) -> Vec<PathBuf> {
    let mut files = vec![PathBuf::from("SUPERBLOCK")];
    for directory in ["segments", "cursors", "checkpoints"] {
        let entries = fs::read_dir(data.join(directory)).unwrap();
        files.extend(entries.map(|entry| Path::new(directory).join(entry.unwrap().file_name())));
    }
    files.sort();
    files
}

/// Queue, partition, transaction id and payload of each line.
fn messages(lines: &str) -> BTreeSet<String> {
    let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines
        .map(|line| ["partition", "transactionId", "payload"].map(|field| line[field].to_string()).join(" "))
        .collect()
}

/// Every message in a directory.
fn stored(data: &Path) -> BTreeSet<String> {
    let queues = ctl(data, &["--json", "inspect"]).json()["queues"].clone();
    let queues = queues.as_array().unwrap().iter();
    queues.flat_map(|queue| messages(&ctl(data, &["export", queue["queue"].as_str().unwrap()]).out)).collect()
}

/// A salvaged directory verifies, and a new consumer group gets every message in it.
fn assert_usable(data: &Path, case: &str) {
    let verified = ctl(data, &["verify"]);
    assert_eq!(verified.status, 0, "{case}: {verified:?}");
    let queues = ctl(data, &["--json", "inspect"]).json()["queues"].clone();
    let daemon = Arc::new(Daemon::start_on(&copy(data).keep(), SMALL_FILES));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for queue in queues.as_array().unwrap().iter().map(|it| it["queue"].as_str().unwrap()) {
        runtime.block_on(async {
            let api = Lane::on(Arc::clone(&daemon), "unused").api;
            let path =
                format!("/api/v1/pop/queue/{queue}?consumerGroup=after&subscriptionMode=all&autoAck=true");
            while api.get(&path).await.status == 200 {}
            assert_eq!(api.get(&path).await.status, 204, "{case}");
            let depth = api.get(&format!("/api/v1/resources/queues/{queue}/depth?group=after")).await.json();
            assert_eq!(depth["pending"], 0, "{case}: {queue}");
        });
    }
}

#[test]
fn what_salvage_does_not_name_as_lost_is_saved_whatever_is_damaged() {
    // Nothing vouches for the last group of a daemon that was killed, so another one goes on and ends cleanly.
    let daemon = Daemon::start_on(&copy(Path::new(FIXTURE)).keep(), SMALL_FILES);
    daemon.terminate(Duration::from_secs(20));
    let data = daemon.data();
    let wanted = stored(&data);
    assert!(wanted.len() > 20, "{wanted:?}");
    let files = files(&data);
    for (index, file) in files.iter().enumerate() {
        let same = |other: &&PathBuf| other.extension() == file.extension() && *other != file;
        let other = files.iter().cycle().skip(index).take(files.len()).find(same);
        for (what, hurt) in HURTS {
            let damaged = copy(&data);
            let path = damaged.path().join(file);
            let mut bytes = fs::read(&path).unwrap();
            let other = other.map_or_else(Vec::new, |other| fs::read(damaged.path().join(other)).unwrap());
            hurt(&path, &mut bytes, &other);
            if path.exists() {
                fs::write(&path, bytes).unwrap();
            }
            let case = format!("{} {what}", file.display());
            let verified = ctl_still(damaged.path(), &["--json", "verify"]);
            if verified.status == 0 {
                assert!(stored(damaged.path()) == wanted, "{case}: {verified:?}");
                continue;
            }
            let home = TempDir::with_prefix("combctl-test-").unwrap();
            let target = home.path().join("saved");
            let said = ctl_still(damaged.path(), &["--json", "salvage", target.to_str().unwrap()]);
            assert!(said.status < 2, "{case}: {said:?}");
            let mut saved = if target.exists() { stored(&target) } else { BTreeSet::new() };
            if said.json()["restoredTo"].is_string() {
                assert_usable(&target, &case);
            }
            if let Some(lines) = said.json()["messagesIn"].as_str() {
                saved.extend(messages(&fs::read_to_string(lines).unwrap()));
            }
            let missing: Vec<&String> = wanted.difference(&saved).collect();
            let is_named = !said.json()["lost"].as_array().unwrap().is_empty();
            assert!(missing.is_empty() || is_named, "{case}: {missing:?} are missing: {said:?}");
            // The copies of dead letters have no partition, and count too.
            let ranges = said.json()["unreadable"].as_array().cloned().unwrap_or_default();
            let length =
                |row: &Value| row["lastOffset"].as_u64().unwrap() + 1 - row["firstOffset"].as_u64().unwrap();
            let copies: u64 = ranges.iter().filter(|row| row["partition"].is_null()).map(length).sum();
            let lost = missing.len() as u64 + copies;
            for report in [&said, &verified].into_iter().filter(|it| it.status < 2).map(Said::json) {
                let (count, is_minimum) =
                    (report["lostMessages"].as_u64().unwrap(), &report["lostMessagesIsMinimum"]);
                assert!(
                    count == lost || (count < lost && *is_minimum == true),
                    "{case}: {lost} are lost: {report}"
                );
            }
        }
    }
}

#[test]
fn messages_that_compaction_has_moved_are_not_lost_with_their_old_segment() {
    let daemon = Daemon::start_on(&copy(Path::new(FIXTURE)).keep(), SMALL_FILES);
    let (data, old) = (daemon.data(), "segments/0000000000000003");
    testkit::wait::block_until(|| !data.join(format!("{old}.seg")).exists());
    daemon.terminate(Duration::from_secs(20));
    // The files of a dropped segment stay until two checkpoints have passed it.
    let fixture = |extension| fs::read(format!("{FIXTURE}/{old}.{extension}")).unwrap();
    fs::write(data.join(format!("{old}.idx")), fixture("idx")).unwrap();
    fs::write(data.join(format!("{old}.seg")), &fixture("seg")[..32_868]).unwrap();
    let home = TempDir::with_prefix("combctl-test-").unwrap();
    let said = ctl(&data, &["--json", "salvage", home.path().join("saved").to_str().unwrap()]);
    assert_eq!(said.json()["lostMessages"], 0, "{said:?}");
}
