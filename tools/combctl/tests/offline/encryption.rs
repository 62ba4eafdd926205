//! Offline commands on encrypted data.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::keys::{FIRST_KEY_ID, KeyFile, SECRET, files_containing};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};

use crate::ctl::{Said, ctl};
use crate::live::{Cli, finish};
use crate::setups::{last_change, target};

async fn encrypted(keys: &KeyFile) -> Lane {
    let lane = Lane::on(
        Arc::new(Daemon::start(
            &[SMALL_FILES, &[keys.flag().as_str(), "--log-retention-sweep-ms=100"]].concat(),
        )),
        "encrypted",
    );
    lane.configure(json!({"encryptionEnabled": true})).await;
    push(&lane, "first").await;
    lane
}

async fn push(lane: &Lane, id: &str) {
    lane.api
        .push_items(json!([{"queue": lane.queue, "partition": lane.partition, "transactionId": id, "payload": SECRET}]))
        .await;
}

fn assert_key_missing(said: &Said) {
    assert!(
        said.status == 2 && said.error.contains("encryption_key_missing") && said.out.is_empty(),
        "{said:?}"
    );
}

/// Checks the messages of a copy, and that no plaintext is in it or beside it.
fn assert_encrypted(data: &Path, queue: &str, keys: &KeyFile, messages: usize) {
    assert_eq!(files_containing(data.parent().unwrap(), SECRET), Vec::<&Path>::new());
    assert_eq!(ctl(data, &["verify"]).status, 0);
    assert_eq!(ctl(data, &["keys", &KeyFile::new(&[9]).flag()]).status, 1);
    let lines = ctl(data, &["export", queue, &keys.flag()]).lines();
    assert_eq!(lines.iter().filter(|line| line["payload"] == SECRET).count(), messages, "{lines:?}");
}

#[tokio::test]
async fn copies_stay_encrypted_and_only_reading_payloads_needs_the_key() {
    let keys = KeyFile::new(&[1]);
    let lane = encrypted(&keys).await;
    let [(_a, backup), (_b, restored), (_c, replayed)] = [target(), target(), target()];
    assert_eq!(ctl(&lane.api.daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    assert_eq!(ctl(&backup, &["restore", restored.to_str().unwrap()]).status, 0);
    assert_encrypted(&backup, &lane.queue, &keys, 1);
    assert_encrypted(&restored, &lane.queue, &keys, 1);

    assert_key_missing(&ctl(&backup, &["export", &lane.queue]));
    let dump = ctl(&lane.api.daemon.data(), &["dump"]);
    assert!(dump.status == 0 && dump.out.contains("encryptedPayload") && !dump.out.contains(SECRET));
    assert!(ctl(&lane.api.daemon.data(), &["dump", &keys.flag()]).out.contains(SECRET));

    keys.write(&[2, 1]);
    ctl(&backup, &["replay", &lane.queue, "--to-data", replayed.to_str().unwrap(), &keys.flag()]);
    assert_encrypted(&replayed, &lane.queue, &KeyFile::new(&[2]), 1);
}

#[tokio::test]
async fn a_copy_keeps_a_queue_encrypted_or_stops() {
    let keys = KeyFile::new(&[1]);
    let source = encrypted(&keys).await;
    let (from, data, (_home, file)) = (Cli::of(&source), source.api.daemon.data(), target());
    let offline = format!("--data {} {}", data.display(), keys.flag());
    for command in ["export Q".to_owned(), format!("{offline} export Q")] {
        finish(from.command(&command).stdout(File::create(&file).unwrap()), 0);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{command}");
        std::fs::remove_file(&file).unwrap();
        from.text(&format!("{command} -o {}", file.display()));
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{command}");
        std::fs::remove_file(&file).unwrap();
    }
    from.text("push Q 1 --id later --delay 1h");
    let lines = from.text("export Q");
    for command in [format!("import - {}", keys.flag()), format!("{offline} replay {}", source.queue)] {
        let keyless = Cli::of(&Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "keyless"));
        assert!(keyless.feed(&command, &lines, 2).error.contains("--without encryption"));
        assert!(keyless.rows("queues list").is_empty());
        let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &[&keys.flag()]].concat()));
        let cli = Cli::of(&Lane::on(Arc::clone(&daemon), "plain"));
        cli.text("push Q 1");
        assert!(cli.feed(&format!("{command} --into Q"), &lines, 2).error.contains("encryptionEnabled=true"));
        assert_eq!(cli.feed(&format!("{command} --json"), &lines, 0).json()["stored"], 2);
        daemon.terminate(Duration::from_secs(20));
        assert_encrypted(&daemon.data(), &source.queue, &keys, 1);
    }
}

#[tokio::test]
async fn status_reports_a_missing_key_until_it_is_added_or_its_queue_is_deleted() {
    let keys = KeyFile::new(&[1]);
    let lane = encrypted(&keys).await;
    Cli::of(&lane).text("schedules set Q nightly 1 --every 1h");
    let daemon = &lane.api.daemon;
    daemon.kill();
    keys.write(&[2]);
    daemon.restart();
    let cli = Cli::of(&lane);
    crate::live::problems::expect(&lane, "encryption_key_missing").await;
    cli.fails("config export", 2, "would lack schedule");
    let said = cli.feed("status", "", 1);
    assert!(said.out.contains("encryption key missing") && said.error.contains(FIRST_KEY_ID), "{said:?}");
    keys.write(&[2, 1]);
    let pid = rustix::process::Pid::from_raw(daemon.pid().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    assert_eq!(cli.json("status --wait 1m")["state"], "ready");

    daemon.kill();
    let cli = Cli::of(&Lane::on(Daemon::start_on(&daemon.data(), SMALL_FILES).into(), "keyless"));
    cli.fails("status", 1, "no key is configured");
    cli.text(&format!("queues delete {} --yes", lane.queue));
    assert_eq!(cli.json("status")["ready"], true);
}

#[tokio::test]
async fn a_compaction_stops_reporting_a_key_that_only_a_deleted_partition_needed() {
    let keys = KeyFile::new(&[1]);
    let lane = encrypted(&keys).await;
    lane.api.daemon.kill();
    keys.write(&[2]);
    lane.api.daemon.restart();
    let cli = Cli::of(&lane);
    for is_missing in [true, false] {
        cli.text("compact");
        assert_eq!(lane.api.get("/health").await.text.contains(FIRST_KEY_ID), is_missing);
        lane.api
            .delete(&format!("/api/v1/resources/queues/{}/partitions/{}", lane.queue, lane.partition))
            .await;
    }
}

#[tokio::test]
async fn salvage_writes_no_plaintext() {
    let keys = KeyFile::new(&[1]);
    let lane = encrypted(&keys).await;
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    let contracted = Desk::on(Arc::clone(daemon), "contracted", json!({})).await.lane;
    contracted.push(&["plain"]).await;
    // The records of this commit and of all later ones are lost.
    contracted.configure(json!({"encryptionEnabled": true})).await;
    let cut = last_change(&data);
    push(&lane, "later").await;
    push(&contracted, "later").await;
    daemon.terminate(Duration::from_secs(20));
    crate::setups::cut_records(&data, &cut);

    let [(_a, incomplete), (_b, salvaged)] = [target(), target()];
    assert_key_missing(&ctl(&data, &["salvage", incomplete.to_str().unwrap()]));
    let report = ctl(&data, &["--json", "salvage", salvaged.to_str().unwrap(), &keys.flag()]).json();
    let import = [
        "import",
        report["messagesIn"].as_str().unwrap(),
        "--to-data",
        salvaged.to_str().unwrap(),
        &keys.flag(),
    ];
    assert_key_missing(&ctl(&data, &import[..4]));
    assert_eq!(ctl(&data, &import).status, 0);
    assert_encrypted(&salvaged, &lane.queue, &keys, 2);
    assert_encrypted(&salvaged, &contracted.queue, &keys, 1);
}

#[tokio::test]
async fn a_key_is_needed_until_its_last_copy_is_gone() {
    let keys = KeyFile::new(&[1]);
    let lane = encrypted(&keys).await;
    lane.settle(&lane.pop(1).await, &[("first", "dlq")]).await;
    keys.write(&[2, 1]);
    let old_key = || -> Value {
        let listed = ctl(&lane.api.daemon.data(), &["--json", "keys", &keys.flag()]).json();
        let row = listed["keys"].as_array().unwrap().iter().find(|row| row["keyId"] == FIRST_KEY_ID).unwrap();
        json!([row["status"], row["messages"]])
    };
    assert_eq!(old_key(), json!(["needed", 2]));
    lane.api.delete(&format!("/api/v1/dlq?queue={}", lane.queue)).await;
    assert_eq!(old_key(), json!(["needed", 1]));
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    wait::block_until(|| old_key() == json!(["unused", 0]));
}
