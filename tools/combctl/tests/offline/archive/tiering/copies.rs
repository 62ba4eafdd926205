//! The offline commands on a directory with stubs.

use super::*;
use crate::ctl::{copy, ctl_still};

fn exported(data: &Path, lane: &Lane) -> u64 {
    let said = ctl(data, &["export", &lane.queue]);
    assert_eq!(said.status, 0, "{}", said.error);
    assert!(said.out.contains(&payload(0)));
    said.out.lines().count() as u64
}

#[tokio::test]
async fn commands_read_the_archive_and_each_copy_says_whether_it_needs_it() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    let early = inspect(&daemon.data())["log"]["lastSeq"].to_string();
    daemon.terminate(PATIENCE);
    let data = daemon.data();
    assert_eq!((ctl_still(&data, &["verify"]).status, archive.ctl(&["verify"]).status), (0, 0));
    let commands: [(&[&str], bool); 5] = [
        (&["backup"], true),
        (&["backup", "--local-only"], false),
        (&["restore", "--to-seq", &early], false),
        (&["restore", "--self-contained"], true),
        (&["salvage"], false),
    ];
    let copies = commands.map(|(command, is_self_contained)| {
        let (home, path) = target();
        let said = ctl_still(&data, &[command, &["--json", path.to_str().unwrap()]].concat());
        assert!(said.status == 0 && said.json()["selfContained"] == is_self_contained, "{said:?}");
        assert_eq!(exported(&path, &lane), MESSAGES);
        (home, path, is_self_contained)
    });
    assert_eq!(archive.objects("holds").len(), 3);
    // A restored log reads the segments under the id of its source.
    let ((_home, backup), (_other, replayed)) = (target(), target());
    assert_eq!(ctl(&copies[2].1, &["backup", backup.to_str().unwrap()]).status, 0);
    assert_eq!(ctl(&data, &["replay", &lane.queue, "--to-data", replayed.to_str().unwrap()]).status, 0);

    let moved = archive.home.path().join("moved");
    fs::rename(archive.path(), &moved).unwrap();
    assert_eq!([&backup, &replayed].map(|data| exported(data, &lane)), [MESSAGES; 2]);
    for (_, path, is_self_contained) in &copies {
        // Status 1 would mean corruption.
        let status = if *is_self_contained { 0 } else { 2 };
        assert_eq!(
            (ctl(path, &["verify"]).status, ctl(path, &["export", &lane.queue]).status),
            (status, status)
        );
    }
    assert_eq!(ctl(&data, &["verify", "--archive-url", moved.to_str().unwrap()]).status, 0);
    fs::rename(moved, archive.path()).unwrap();
    let object = copy_of(&archive, 2).pop().unwrap();
    fs::remove_file(archive.path().join(&object)).unwrap();
    let said = ctl(&data, &["verify"]);
    assert!(said.status == 1 && said.out.contains(&object), "{said:?}");
}

#[tokio::test]
async fn a_corrupt_stub_is_reported_and_fetched_again() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    for file in [FIRST_SEGMENT, FIRST_INDEX] {
        let stub = fs::read(daemon.data().join(file)).unwrap();
        let flipped = |at: usize| [&stub[..at], &[stub[at] ^ 4], &stub[at + 1..]].concat();
        let last = stub.iter().rposition(|byte| *byte != 0).unwrap();
        assert!((0..=last).all(|at| comb_cluster::archive::reencode_stub(&flipped(at)).is_none()));
        let other = fs::read(daemon.data().join(file.replace("1.", "2."))).unwrap();
        for (case, damaged) in
            [flipped(0), flipped(40), flipped(last), Vec::new(), other].into_iter().enumerate()
        {
            let data = copy(&daemon.data());
            fs::write(data.path().join(file), damaged).unwrap();
            let said = ctl(data.path(), &["verify"]);
            assert!(said.status == 1 && said.out.contains(file), "{file}, case {case}: {said:?}");
            let said = ctl(data.path(), &["reindex"]);
            assert!(fs::read(data.path().join(file)).unwrap() == stub, "{file}, case {case}: {said:?}");
        }
    }
    // A running daemon needs no help.
    daemon.restart();
    fs::write(daemon.data().join(FIRST_INDEX), "").unwrap();
    assert_eq!(drain(&lane).await, MESSAGES);
}
