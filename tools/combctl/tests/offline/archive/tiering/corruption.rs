//! Corrupts each stub and object of a segment in every way. A command that exits with 0 has every message, and one that
//! exits with 1 has all that it does not name. Without `COMB_MUTILATION`, every other case runs, with one kind of copy.

use std::collections::BTreeSet;

use super::*;
use crate::ctl::copy;
use crate::mutilated::HURTS;

pub(super) const COPIES: [&[&str]; 5] =
    [&["backup"], &["restore"], &["salvage"], &["restore", "--self-contained"], &["backup", "--local-only"]];

pub(super) fn make_copy(data: &Path, command: &[&str]) -> (Said, TempDir, PathBuf) {
    let (home, path) = target();
    (ctl(data, &[command, &["--json", path.to_str().unwrap()]].concat()), home, path)
}

/// The offsets that a report names as unreadable.
pub(super) fn named(said: &Said) -> BTreeSet<u64> {
    let range = |row: &Value| row["firstOffset"].as_u64().unwrap()..=row["lastOffset"].as_u64().unwrap();
    said.json()["unreadable"].as_array().unwrap().iter().flat_map(range).collect()
}

/// The offsets that an export lacks. It must name exactly those, and have the right payloads for the others.
pub(super) fn unexported(data: &Path, lane: &Lane) -> BTreeSet<u64> {
    let said = ctl(data, &["export", &lane.queue, "--partition", &lane.partition]);
    let mut lost: BTreeSet<u64> = (0..MESSAGES).collect();
    for line in said.lines() {
        let offset = line["offset"].as_u64().unwrap();
        assert!(lost.remove(&offset) && line["payload"] == payload(offset), "message {offset}");
    }
    // A salvage has recorded its losses, so they are no error.
    if !lost.is_empty() && said.status == 0 && ctl(data, &["verify"]).status == 0 {
        return lost;
    }
    assert_eq!(said.status, i32::from(!lost.is_empty()), "{}", said.error);
    let named =
        said.error.lines().filter_map(|line| line.split_once(" of partition")).flat_map(|(start, _)| {
            let numbers: Vec<u64> = start.split(' ').filter_map(|word| word.parse().ok()).collect();
            numbers[0]..=numbers[numbers.len() - 1]
        });
    assert_eq!(named.collect::<BTreeSet<_>>(), lost);
    lost
}

#[tokio::test]
async fn no_damage_to_a_stub_or_an_object_is_silent_or_costs_other_messages() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let files = |data: &Path, segment: u64| -> Vec<PathBuf> {
        let objects = copy_of(&archive, segment).into_iter().map(|name| archive.path().join(name));
        objects
            .chain(["idx", "seg"].map(|kind| data.join(format!("segments/{segment:016}.{kind}"))))
            .collect()
    };
    let [receipt, index, messages, index_stub, stub] = [0, 1, 2, 3, 4];
    let sets: [&[usize]; 6] = [
        &[messages],
        &[index],
        &[receipt, index, messages],
        &[stub],
        &[index_stub, receipt],
        &[stub, index_stub],
    ];
    let (mut commands, is_exhaustive) =
        (COPIES.iter().cycle(), std::env::var_os("COMB_MUTILATION").is_some());
    let step = if is_exhaustive { 1 } else { 2 };
    let cases = sets.into_iter().enumerate().flat_map(|(number, set)| {
        HURTS.into_iter().skip(number % step).step_by(step).map(move |hurt| (set, hurt))
    });
    for (set, (what, hurt)) in cases {
        println!("files {set:?} {what}");
        let data = copy(&daemon.data());
        let (data, paths, others) = (data.path(), files(data.path(), 3), files(data.path(), 1));
        let originals: Vec<_> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
        for &file in set {
            let mut bytes = originals[file].clone();
            hurt(&paths[file], &mut bytes, &fs::read(&others[file]).unwrap());
            if paths[file].exists() {
                fs::write(&paths[file], bytes).unwrap();
            }
        }
        let verified = ctl(data, &["--json", "verify"]);
        let has_valid_stubs = set.iter().all(|file| *file < index_stub);
        assert!(verified.status == 1 || (verified.status == 0 && !has_valid_stubs), "{verified:?}");
        let lost = named(&verified);
        assert!(lost.is_empty() != set.contains(&messages) && lost.len() < 110, "{verified:?}");
        let mut uncopied = BTreeSet::new();
        for command in commands.by_ref().take(if is_exhaustive { COPIES.len() } else { 1 }) {
            let (said, _home, path) = make_copy(data, command);
            if has_valid_stubs || said.status == 0 {
                assert!(said.status == 1 || (said.status == 0 && named(&said).is_empty()), "{said:?}");
                let missing = unexported(&path, &lane);
                assert!(missing.is_subset(&named(&said)), "{command:?}: {said:?}");
                uncopied.extend(missing);
                assert!(named(&said).is_subset(&lost), "{command:?}: {said:?}");
            }
        }
        if lost.is_empty() && verified.status == 1 {
            let said = [ctl(data, &["reindex"]), ctl(data, &["verify"])];
            assert!(said.iter().all(|it| it.status == 0), "{said:?}");
        }
        let missing = unexported(data, &lane);
        assert!(missing.is_subset(&lost) && uncopied.is_subset(&missing));
        paths.iter().zip(originals).for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    }
}

#[tokio::test]
async fn a_salvage_keeps_the_rest_of_a_push_after_a_damaged_block_of_an_offloaded_segment() {
    let archive = Archive::new(&["--tiering-local-bytes=1", "--log-compression=off"]);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    // The second block has the headers of the first frame, its run and its first message.
    for block in [1, 3] {
        let path = archive.path().join(copy_of(&archive, 2).pop().unwrap());
        let (original, mut bytes) = (fs::read(&path).unwrap(), fs::read(&path).unwrap());
        bytes[block * 4096..][..4096].fill(0xAB);
        fs::write(&path, bytes).unwrap();
        let (said, _home, saved) = make_copy(&daemon.data(), &["salvage"]);
        let missing = unexported(&saved, &lane);
        assert!((1..=2).contains(&missing.len()) && missing == named(&said), "{said:?}");
        fs::write(&path, original).unwrap();
    }
}

#[tokio::test]
async fn an_empty_archive_or_an_unreadable_object_is_an_outage_and_not_a_loss() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let (data, away) = (daemon.data(), archive.home.path().join("away"));
    let assert_outage = || {
        let reads = [ctl(&data, &["verify"]), ctl(&data, &["export", &lane.queue])];
        for said in COPIES.map(|command| make_copy(&data, command).0).into_iter().chain(reads) {
            assert!(said.status == 2 && said.error.contains("cannot access the archive"), "{}", said.error);
            assert!(!said.error.contains(" lost:") && !said.out.contains("firstOffset"), "{}", said.error);
        }
    };
    let object = archive.path().join(copy_of(&archive, 2).pop().unwrap());
    fs::rename(&object, &away).unwrap();
    // Unlike permissions, a link to itself also stops root.
    std::os::unix::fs::symlink(&object, &object).unwrap();
    assert_outage();
    fs::rename(&away, &object).unwrap();

    fs::rename(archive.path(), &away).unwrap();
    fs::create_dir_all(archive.path().join("log")).unwrap();
    assert_outage();
    let said = ctl(&data, &["--json", "inspect"]);
    assert!(said.status == 1 && said.json()["archiveError"].is_string(), "{said:?}");
    assert_eq!(said.json()["queues"][0]["messages"], MESSAGES);
    let (said, _home, saved) = make_copy(&data, &["backup", "--archive-lost"]);
    assert!(said.status == 1 && said.json()["selfContained"] == true, "{said:?}");
    assert!(unexported(&saved, &lane) == named(&said) && !named(&said).contains(&(MESSAGES - 1)));

    // These fail if a command has written below the mount point.
    fs::remove_dir(archive.path().join("log")).unwrap();
    fs::rename(&away, archive.path()).unwrap();
    assert!(unexported(&data, &lane).is_empty());
}

#[tokio::test]
async fn a_clone_or_restore_does_not_take_a_segment_of_its_source_for_its_own() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let (clone, (_, _home, restored)) =
        (copy(&daemon.data()).keep(), make_copy(&daemon.data(), &["restore"]));
    daemon.restart();
    fill(std::slice::from_ref(&lane), 150).await;
    offloaded(&daemon, 4).await;
    daemon.terminate(PATIENCE);
    for data in [clone, restored] {
        // It has the same offsets in the same segment.
        let other = lane_on(Daemon::start_on(&data, SMALL_FILES), &lane);
        fill_until_checkpoint(&other, 450).await;
        other.api.daemon.terminate(PATIENCE);
        let data = other.api.daemon.data();
        [2, 4].into_iter().for_each(|segment| remove_files(&data, segment));
        let said = ctl(&data, &["reindex"]);
        assert!(said.status == 2 && said.error.contains("4.seg is missing"), "{said:?}");
        assert!(is_stub(&data, "segments/0000000000000002.seg"));
    }
}

/// Pushes messages, and waits for the checkpoint that they cause.
pub(super) async fn fill_until_checkpoint(lane: &Lane, messages: u64) {
    let newest = || inspect(&lane.api.daemon.data())["superblock"]["checkpoint"].take();
    let before = newest();
    fill(std::slice::from_ref(lane), messages).await;
    eventually(async || (newest() != before).then_some(())).await;
}

pub(super) fn remove_files(data: &Path, segment: u64) {
    let path = data.join(format!("segments/{segment:016}.seg"));
    fs::remove_file(&path).unwrap();
    // A segment that was just sealed may have no index yet.
    let _ = fs::remove_file(path.with_extension("idx"));
}

#[tokio::test]
async fn a_salvage_keeps_as_much_of_a_corrupt_object_as_a_backup() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let object = archive.path().join(copy_of(&archive, 3).pop().unwrap());
    let mut bytes = fs::read(&object).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 1;
    fs::write(object, bytes).unwrap();
    let [backup, restored, salvaged] =
        ["backup", "restore", "salvage"].map(|it| make_copy(&daemon.data(), &[it]));
    assert!(named(&backup.0).len() < named(&restored.0).len(), "{:?}", restored.0);
    // It keeps more if the bit is in a length, which only a salvage repairs.
    let lost = named(&salvaged.0);
    assert!(
        salvaged.0.status == 1 && !lost.is_empty() && lost.is_subset(&named(&backup.0)),
        "{:?}",
        salvaged.0
    );
    assert_eq!(salvaged.0.json()["lostMessages"], lost.len());
    assert_eq!(unexported(&salvaged.2, &lane), lost);
}

#[tokio::test]
async fn a_restore_from_the_archive_needs_no_receipt() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let receipt = copy_of(&archive, 1).remove(0);
    crate::setups::write(&archive.path(), &receipt, 40, b"damage");
    for _ in 0..2 {
        let (said, _home, path) = archive.try_restore(&["--self-contained"]);
        assert!(said.status == 0 && unexported(&path, &lane).is_empty(), "{said:?}");
        let _ = fs::remove_file(archive.path().join(&receipt));
    }
}

#[tokio::test]
async fn a_corrupt_object_is_found_before_a_snapshot_lists_it_and_salvaged_from_an_older_one() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let object = copy_of(&archive, 2).pop().unwrap();
    crate::setups::write(&archive.path(), &object, 20_000, b"damage");
    let verified = archive.ctl(&["verify"]);
    assert!(verified.status == 1 && verified.out.contains(&object), "{verified:?}");

    daemon.add_flag("--archive-snapshot-interval-seconds=1");
    daemon.restart();
    snapshot(&archive, &lane).await;
    daemon.terminate(PATIENCE);
    let [(_home, restored), (_other, saved)] = [target(), target()];
    let said = archive.ctl(&["restore", restored.to_str().unwrap()]);
    assert!(said.status == 1 && said.error.contains("salvage --from"), "{said:?}");
    let said = archive.ctl(&["salvage", saved.to_str().unwrap()]);
    assert_eq!((said.status, unexported(&saved, &lane).len()), (0, 0), "{said:?}");
}
