//! Outages of the store, and missing or corrupt objects.

use super::*;
use crate::setups::{FIRST_SEGMENT, SECOND_PAYLOAD, fill, fill_until, write};

/// Runs a load that makes log files obsolete while the archive's directory is away.
async fn outage(archive: &Archive, lane: &Lane, is_enough: impl Fn() -> bool) {
    let away = archive.home.path().join("away");
    fs::rename(archive.path(), &away).unwrap();
    let doomed = Lane::on(Arc::clone(&lane.api.daemon), "doomed");
    fill(&doomed).await;
    doomed.api.delete(&format!("/api/v1/resources/queues/{}", doomed.queue)).await;
    while metric(lane, "queen_archive_held_bytes").await == 0.0 && !is_enough() {
        lane.api.push_items(crate::setups::hundred(lane)).await;
    }
    fill_until(lane, is_enough).await;
    assert!(error_in_state(lane, "failing").await.contains("cannot access the archive"));
    assert!(metric(lane, "queen_archive_lag_seconds").await > 0.0);
    fs::rename(&away, archive.path()).unwrap();
    archived(lane).await;
}

#[tokio::test]
async fn a_short_outage_keeps_obsolete_files_and_loses_nothing() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    outage(&archive, &lane, || {
        let checkpoints = daemon.log_tail().matches("checkpoint written").count();
        assert!(daemon.data().join(FIRST_SEGMENT).exists());
        checkpoints >= 4
    })
    .await;
    health_when(&lane, |_| !daemon.data().join(FIRST_SEGMENT).exists()).await;
    assert_eq!(metric(&lane, "queen_archive_gaps_total").await, 0.0);
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn a_long_outage_frees_the_disk_and_ends_with_a_gap_and_a_snapshot() {
    let archive = Archive::new(&["--archive-backlog-bytes=1MiB"]);
    let (daemon, lane) = archive.start().await;
    let other = Lane::on(Arc::clone(&daemon), "other");
    other.configure(serde_json::json!({})).await;
    let before = archived(&lane).await;
    outage(&archive, &lane, || !daemon.data().join(FIRST_SEGMENT).exists()).await;
    assert_eq!(metric(&lane, "queen_archive_gaps_total").await, 1.0);
    lane.push(&["after"]).await;
    daemon.terminate(PATIENCE);

    archive.assert_holds(&daemon.data(), &lane);
    assert_eq!(archive.ctl(&["--json", "verify"]).json()["gaps"][0]["afterSeq"], before);
    archive.restore(&["--to-seq", &before.to_string()]);
    let error = archive.restore_error(&["--to-seq", &(before + 1).to_string()]);
    assert!(error.contains(&format!("gap after seq {before}")), "{error}");
    // Without the new snapshot, a restore must not silently return the state before the gap.
    fs::remove_file(archive.path().join(archive.objects("snapshots").pop().unwrap())).unwrap();
    assert!(archive.restore_error(&[]).contains(&format!("--to-seq {before}")));
    assert_eq!([archive.ctl(&["inspect"]).status, archive.ctl(&["verify"]).status], [1, 1]);
}

#[tokio::test]
async fn a_missing_or_corrupt_object_is_named() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let mut seqs = Vec::new();
    for id in ["a", "b", "c"] {
        lane.push(&[id]).await;
        seqs.push(archived(&lane).await);
    }
    daemon.terminate(PATIENCE);
    let log = archive.objects("log").into_iter().nth_back(1).unwrap();
    for name in [log.clone(), archive.objects("files").remove(0), archive.objects("snapshots").remove(0)] {
        let (path, is_manifest) = (archive.path().join(&name), name.starts_with("snapshots"));
        let original = fs::read(&path).unwrap();
        for problem in ["is corrupt", "is missing"].into_iter().take(if is_manifest { 1 } else { 2 }) {
            match problem {
                "is corrupt" => write(&archive.path(), &name, 30, b"damage"),
                _ => fs::remove_file(&path).unwrap(),
            }
            let verified = archive.ctl(&["--json", "verify"]);
            assert_eq!(
                (verified.status, verified.json()["findings"][0]["object"].as_str()),
                (1, Some(&*name))
            );
            let error = archive.restore_error(&[]);
            assert!(error.contains(&format!("{name} {problem}")), "{error}");
            if name == log {
                assert!(error.contains(&format!("--to-seq {}", seqs[0])), "{error}");
                archive.restore(&["--to-seq", &seqs[0].to_string()]);
            }
        }
        fs::write(path, original).unwrap();
    }
}

#[tokio::test]
async fn the_daemon_and_a_restore_work_around_damaged_objects() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    snapshot(&archive, &lane).await;
    daemon.terminate(PATIENCE);
    write(&archive.path(), &archive.objects("snapshots").pop().unwrap(), 30, b"damage");
    assert!(archive.try_restore(&[]).0.error.contains("using an older snapshot"));
    archive.assert_holds(&daemon.data(), &lane);

    write(&archive.path(), &archive.objects("log").pop().unwrap(), 30, b"damage");
    daemon.restart();
    lane.push(&["b"]).await;
    archived(&lane).await;
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn a_corrupt_segment_is_reported_and_never_replaces_a_valid_copy() {
    let archive = Archive::new(&["--archive-retention-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    health_when(&lane, |_| daemon.log_tail().contains("checkpoint written")).await;
    daemon.terminate(PATIENCE);
    let valid = crate::ctl::copy(&daemon.data());
    let original = fs::read(valid.path().join(FIRST_SEGMENT)).unwrap();
    daemon.add_flag("--archive-snapshot-interval-seconds=1");
    // Zeros after the header look like an empty segment.
    for (position, bytes) in [(4096, &vec![0; original.len() - 4096][..]), (SECOND_PAYLOAD, b"y")] {
        write(&daemon.data(), FIRST_SEGMENT, 0, &original);
        write(&daemon.data(), FIRST_SEGMENT, position, bytes);
        daemon.restart();
        assert!(error_in_state(&lane, "failing").await.contains(&format!("{FIRST_SEGMENT} is corrupt")));
        daemon.kill();
    }
    archive.assert_holds(valid.path(), &lane);

    // An empty archive takes what there is, and a valid copy as soon as the node has one.
    fs::remove_dir_all(archive.path()).unwrap();
    daemon.restart();
    assert!(error_in_state(&lane, "failing").await.contains("already corrupt"));
    write(&daemon.data(), FIRST_SEGMENT, 0, &original);
    archived(&lane).await;
    daemon.terminate(PATIENCE);
    archive.assert_holds(valid.path(), &lane);
}

#[test]
fn invalid_settings_stop_the_daemon_before_it_starts() {
    let home = TempDir::new().unwrap();
    for (flags, expected) in [
        (&["--archive=data/archive"][..], "inside the data directory"),
        (&["--archive=ftp://127.0.0.1/archive"], "s3://BUCKET/PREFIX or a directory"),
        (&["--archive=s3://id:hunter2@bucket/archive"], "a URL with credentials"),
        (&["--archive-endpoint=http://127.0.0.1:1"], "archive.url is not set"),
    ] {
        let output = testkit::run(&[&["--data=data", "--port=0"], flags].concat(), home.path());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(2) && text.contains(expected) && !text.contains("hunter2"),
            "{text}"
        );
    }
}
