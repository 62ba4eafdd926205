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
    // Another snapshot would stand in.
    archive
        .objects("snapshots")
        .iter()
        .skip(1)
        .for_each(|name| fs::remove_file(archive.path().join(name)).unwrap());
    let manifest = archive.objects("snapshots").remove(0);
    let listed = String::from_utf8_lossy(&fs::read(archive.path().join(&manifest)).unwrap()).into_owned();
    let is_listed =
        |name: &String| listed.contains(&u64::from_str_radix(&name[27..43], 16).unwrap().to_string());
    let part =
        archive.objects("files").into_iter().find(|it| it.ends_with(".wal.0") && is_listed(it)).unwrap();
    for name in [log.clone(), part, manifest] {
        let (path, is_manifest) = (archive.path().join(&name), name.starts_with("snapshots"));
        let original = fs::read(&path).unwrap();
        for problem in ["is corrupt", "is missing"].into_iter().take(if is_manifest { 1 } else { 2 }) {
            match problem {
                "is corrupt" => write(&archive.path(), &name, 50, b"damage"),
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

#[tokio::test]
async fn a_snapshot_that_lacks_a_segment_never_replaces_a_whole_one() {
    let archive = Archive::new(&["--archive-retention-seconds=1", "--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    archived(&lane).await;
    fs::remove_file(daemon.data().join(FIRST_SEGMENT)).unwrap();
    lane.push(&["later"]).await;
    let is_named = |health: &serde_json::Value| health.to_string().contains("is corrupt or missing");
    health_when(&lane, is_named).await;
    daemon.terminate(PATIENCE);
    let said = archive.ctl(&["export", &lane.queue]);
    assert!(said.status == 0 && said.out.contains("later"), "{}", said.error);
    assert!(said.error.contains("the archive ends with seq"), "{}", said.error);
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

#[tokio::test]
async fn a_damaged_segment_that_all_snapshots_share_costs_only_its_message() {
    let archive = Archive::new(&["--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    snapshot(&archive, &lane).await;
    daemon.terminate(PATIENCE);
    let count = |data: &Path| ctl(data, &["export", &lane.queue]).out.lines().count();
    // Only the newest snapshot remains, as after the retention period.
    for name in archive.objects("snapshots").iter().rev().skip(1) {
        fs::remove_file(archive.path().join(name)).unwrap();
    }
    let part = archive.objects("files").into_iter().rfind(|name| name.ends_with("0001.seg.0")).unwrap();
    let mut bytes = fs::read(archive.path().join(&part)).unwrap();
    let payload = bytes.windows(500).position(|it| it == [b'x'; 500]).unwrap();
    bytes[payload] ^= 1;
    fs::write(archive.path().join(&part), bytes).unwrap();
    let (said, _home, restored) = archive.try_restore(&["--json"]);
    assert!(said.status == 1 && said.error.contains(&part), "{said:?}");
    assert_eq!((&said.json()["lostMessages"], count(&restored)), (&1.into(), count(&daemon.data()) - 1));
}

#[tokio::test]
async fn a_salvage_keeps_the_commits_after_a_damaged_log_object() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let mut lost = String::new();
    for id in ["a", "b", "c"] {
        lane.push(&[id]).await;
        archived(&lane).await;
        lost = if id == "b" { archive.objects("log").pop().unwrap() } else { lost };
        lane.complete(&lane.pop(1).await).await;
        archived(&lane).await;
    }
    lane.push(&["waiting"]).await;
    daemon.terminate(PATIENCE);
    for command in ["salvage", "restore"] {
        let (_home, whole) = target();
        let said = archive.ctl(&["--json", command, whole.to_str().unwrap()]);
        assert!(said.status == 0 && said.json()["lostMessagesIsMinimum"] == true, "{said:?}");
    }
    write(&archive.path(), &lost, 30, b"damage");
    assert!(archive.restore_error(&[]).contains("salvage --from"));
    let (_home, saved) = target();
    let said = archive.ctl(&["--json", "salvage", saved.to_str().unwrap()]);
    let report = said.json();
    assert_eq!((said.status, report["lost"][0]["file"].as_str()), (1, Some(&*lost)), "{said:?}");
    assert_eq!(
        (&report["lostMessages"], &report["lostMessagesIsMinimum"]),
        (&1.into(), &true.into()),
        "{said:?}"
    );
    let new = crate::setups::lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    assert_eq!(new.ids().await, ["waiting"]);
}

#[tokio::test]
async fn a_damaged_block_of_a_log_object_costs_only_the_messages_that_it_holds() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let read = |name: &String| fs::read(archive.path().join(name)).unwrap();
    let largest = || archive.objects("log").into_iter().max_by_key(|name| read(name).len()).unwrap();
    let mut pushed = 0;
    // Each commit has three messages, and takes about one and a half blocks.
    while pushed % 30 != 0 || read(&largest()).len() < 10 * 4096 {
        let item = |id: usize| serde_json::json!({"queue": "large", "transactionId": id.to_string(), "payload": "x".repeat(2_000)});
        lane.api.push_items((pushed..pushed + 3).map(item).collect()).await;
        pushed += 3;
        if pushed % 30 == 0 {
            archived(&lane).await;
        }
    }
    daemon.kill();
    let (name, original) = (largest(), read(&largest()));
    let blocks = original.len() / 4096;
    for block in [0, 1, 2, 3, blocks - 2, blocks - 1] {
        write(&archive.path(), &name, block as u64 * 4096, &[0xAB; 4096]);
        let (_home, saved) = target();
        let said = archive.ctl(&["--json", "salvage", saved.to_str().unwrap()]);
        let kept = ctl(&saved, &["export", "large"]).lines().len()
            + said.json()["messages"].as_u64().unwrap() as usize;
        // The last block has only checksums.
        let (status, lost_max) = if block + 1 == blocks { (0, 0) } else { (1, 4) };
        assert!(
            said.status == status && (pushed - lost_max..=pushed).contains(&kept),
            "block {block} keeps {kept}: {said:?}"
        );
        fs::write(archive.path().join(&name), &original).unwrap();
    }
}

#[tokio::test]
async fn the_timers_in_a_damaged_block_of_a_log_object_are_repaired_from_their_parity() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let body = serde_json::json!({"operations": [], "timers": crate::setups::many_timers()});
    assert_eq!(lane.api.post("/api/v1/transaction", &body).await.json()["success"], true);
    // The parity is in the next commit, which can be in the next object.
    lane.push(&["later"]).await;
    archived(&lane).await;
    daemon.kill();
    let tables = |data: &std::path::Path| ctl(data, &["--json", "inspect"]).json()["tables"].take();
    let read = |name: &String| fs::read(archive.path().join(name)).unwrap();
    let name = archive.objects("log").into_iter().max_by_key(|name| read(name).len()).unwrap();
    let original = read(&name);
    for block in 0..3 {
        write(&archive.path(), &name, block * 4096, &[0xAB; 4096]);
        let (_home, saved) = target();
        let said = archive.ctl(&["salvage", saved.to_str().unwrap()]);
        assert_eq!(tables(&saved), tables(&daemon.data()), "block {block}: {said:?}");
        fs::write(archive.path().join(&name), &original).unwrap();
    }
}

#[tokio::test]
async fn no_timer_of_a_damaged_log_object_is_exported_as_a_message() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    let read = |name: &String| fs::read(archive.path().join(name)).unwrap();
    let largest = || archive.objects("log").into_iter().max_by_key(|name| read(name).len()).unwrap();
    for id in 1.. {
        let timer = serde_json::json!({"op": "push", "queue": "later", "txn": format!("timer-{id}"), "data": "x".repeat(800), "delayMs": 86_400_000});
        let push = serde_json::json!({"type": "push", "items": [{"queue": "now", "payload": id}]});
        lane.api
            .ask("/api/v1/transaction", &serde_json::json!({"operations": [push], "timers": [timer]}))
            .await;
        if id % 20 == 0 {
            archived(&lane).await;
            if read(&largest()).len() >= 5 * 4096 {
                break;
            }
        }
    }
    daemon.kill();
    let (name, original) = (largest(), read(&largest()));
    for position in (0..4 * 4096).step_by(1_500) {
        write(&archive.path(), &name, position as u64, &[original[position] ^ 1]);
        let (_home, saved) = target();
        let said = archive.ctl(&["--json", "salvage", saved.to_str().unwrap()]);
        let exported = said.json()["messagesIn"].as_str().map(|file| fs::read_to_string(file).unwrap());
        assert!(!exported.unwrap_or_default().contains("timer-"), "{position}: {said:?}");
        fs::write(archive.path().join(&name), &original).unwrap();
    }
}

#[tokio::test]
async fn a_new_archive_survives_damage_to_any_object_of_a_snapshot() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    daemon.terminate(PATIENCE);
    for name in [archive.objects("snapshots"), archive.objects("files")].concat() {
        let original = fs::read(archive.path().join(&name)).unwrap();
        write(&archive.path(), &name, 30, b"damage");
        archive.assert_holds(&daemon.data(), &lane);
        fs::write(archive.path().join(&name), original).unwrap();
    }
}

#[tokio::test]
async fn no_daemon_starts_on_an_unfinished_restore_and_the_restore_continues() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    daemon.terminate(PATIENCE);
    let (home, path) = target();
    fs::create_dir(&path).unwrap();
    let mut id = std::hash::DefaultHasher::new();
    std::hash::Hash::hash(&path.canonicalize().unwrap(), &mut id);
    let download = path.join(format!(".combctl-download-{:032x}", std::hash::Hasher::finish(&id)));
    fs::create_dir(&download).unwrap();
    // The second run finds what a kill during the final check leaves.
    for _ in 0..2 {
        fs::create_dir_all(&download).unwrap();
        let output = testkit::run(&["--data=copy", "--port=0"], home.path());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && text.contains("unfinished restore"), "{text}");
        let said = archive.ctl(&["restore", path.to_str().unwrap()]);
        assert_eq!((said.status, ctl(&path, &["export", &lane.queue]).lines().len()), (0, 1), "{said:?}");
    }
    let used = Daemon::start_through(&[], Some(&path), SMALL_FILES);
    used.terminate(PATIENCE);
    fs::create_dir(&download).unwrap();
    assert!(archive.ctl(&["restore", path.to_str().unwrap()]).error.contains("is not empty"));
}

#[tokio::test]
async fn a_dead_letter_in_a_lost_log_object_is_listed_as_unreadable() {
    let archive = Archive::new(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a", "b", "c"]).await;
    let mut lost = String::new();
    for id in ["a", "b", "c"] {
        let popped = lane.pop(1).await;
        archived(&lane).await;
        assert!(lane.settle(&popped, &[(id, "dlq")]).await[0].success);
        archived(&lane).await;
        lost = if id == "b" { archive.objects("log").pop().unwrap() } else { lost };
    }
    daemon.terminate(PATIENCE);
    write(&archive.path(), &lost, 30, b"damage");
    let (_home, saved) = target();
    assert!(archive.ctl(&["salvage", saved.to_str().unwrap()]).out.contains("a copy of all its changes"));
    let new = crate::setups::lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane);
    let cli = crate::live::Cli::of(&new);
    assert_eq!(cli.rows("dlq list Q").len(), 3);
    cli.text("dlq purge Q --yes");
    assert!(cli.rows("dlq list Q").is_empty());
}
