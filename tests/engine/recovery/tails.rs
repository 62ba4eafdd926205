//! The end of the log: what is cut, and what vouches for it.

use super::*;

#[test]
fn a_torn_last_cursor_frame_is_cut_and_its_messages_never_come_back() {
    let dir = TempDir::new().unwrap();
    let (_, seq) = fill(dir.path(), 10);
    let (path, found) = last_cursor(dir.path());
    flip(&path, found.last().unwrap() + 130);
    let recovered = try_recover(dir.path()).unwrap();
    assert_eq!(recovered.report.cut, Some(seq));
    assert_eq!(recovered.parts.last_seq, Seq(seq.0 - 1));
    let before = picture(dir.path(), LogId(77), &recovered.machine);
    drop(recovered);
    assert!(!files(dir.path(), "quarantine").is_empty());
    // A new group takes the seq; the old frames are gone from both files.
    let mut driver = Driver::open(dir.path());
    assert_eq!(picture(dir.path(), LogId(77), &driver.state), before);
    driver.push(2, &[payload(7, 50)]);
    assert_eq!(driver.commit(), seq);
    let after = driver.crash();
    assert_eq!(picture(dir.path(), LogId(77), &try_recover(dir.path()).unwrap().machine), after);
}

#[test]
fn a_seal_after_the_last_messages_is_no_torn_tail() {
    let dir = TempDir::new().unwrap();
    let mut driver = Driver::open(dir.path());
    driver.create(1);
    driver.push(1, &[payload(0, 1000)]);
    driver.commit();
    driver.engine.roll_soon();
    wait::block_until(|| {
        driver.engine.submit();
        driver.engine.poll(Some(Duration::ZERO));
        !driver.engine.take_sealed().is_empty()
    });
    driver.crash();
    assert_eq!(try_recover(dir.path()).unwrap().report.cut, None);
}

#[test]
fn a_torn_last_message_frame_is_cut() {
    let dir = TempDir::new().unwrap();
    let (_, seq) = fill(dir.path(), 10);
    let path = files(dir.path(), "segments").remove(0);
    let last = *frames(&path).last().unwrap();
    flip(&path, last + 200);
    let recovered = try_recover(dir.path()).unwrap();
    assert_eq!(recovered.report.cut, Some(seq));
    assert_eq!(recovered.parts.last_seq, Seq(seq.0 - 1));
}

#[test]
fn damage_that_a_later_watermark_vouches_for_is_refused() {
    for kind in ["segments", "cursors"] {
        let dir = TempDir::new().unwrap();
        fill(dir.path(), 20);
        let path = files(dir.path(), kind).remove(0);
        let found = frames(&path);
        flip(&path, found[5] + 140);
        let before = fs::read(&path).unwrap();
        match try_recover(dir.path()) {
            Err(RecoveryError::Refused { verdict, seq, .. }) => {
                assert_eq!(verdict, Verdict::Corruption, "{kind}");
                assert_eq!(seq, Seq(6), "{kind}");
            }
            Err(other) => panic!("{kind}: {other}"),
            Ok(_) => panic!("{kind}: damage was accepted"),
        }
        assert_eq!(fs::read(&path).unwrap(), before, "a refusal writes nothing");
    }
}

/// Zeros to the end look like a file that was left for its successor, which is whole.
#[test]
fn a_cursor_file_that_lost_its_end_is_blamed_for_it_and_not_the_next_one() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 400);
    let first = files(dir.path(), "cursors").remove(0);
    zero_from(&first, frames(&first)[5]);
    match try_recover(dir.path()) {
        Err(RecoveryError::Refused { path, seq, .. }) => assert_eq!((path, seq), (first, Seq(6))),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("damage was accepted"),
    }
}

pub(super) fn zero_from(path: &Path, position: u64) {
    let end = fs::metadata(path).unwrap().len();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&vec![0; usize::try_from(end - position).unwrap()], position).unwrap();
}

/// Groups without messages leave nothing in a segment but the noop that comes when it is quiet.
#[test]
fn a_noop_of_the_segment_vouches_for_what_the_cursor_file_lost() {
    let dir = TempDir::new().unwrap();
    let mut driver = Driver::open(dir.path());
    driver.create(1);
    driver.push(1, &[payload(1, 100)]);
    driver.commit();
    for id in [2, 3, 4] {
        driver.stage(&Delta::PartitionStart { partition: PartitionId(1), start: Offset(id % 2) });
        driver.commit();
    }
    let (segment, cursors) =
        (files(dir.path(), "segments").remove(0), files(dir.path(), "cursors").remove(0));
    while frames(&segment).len() < 2 {
        driver.engine.submit();
        driver.engine.poll(Some(Duration::from_millis(20)));
    }
    driver.crash();
    zero_from(&cursors, frames(&cursors)[1]);
    match try_recover(dir.path()) {
        Err(RecoveryError::Refused { verdict, seq, .. }) => {
            assert_eq!((verdict, seq), (Verdict::Corruption, Seq(2)));
        }
        Err(other) => panic!("{other}"),
        Ok(recovered) => panic!("it goes on behind {}", recovered.parts.last_seq),
    }
}

/// The newest half of the superblock may be lost, or a copy of it brought back: what it says is true of the end that it knew.
#[test]
fn a_clean_stop_says_nothing_of_what_came_later() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 5);
    Driver::open(dir.path()).close();
    let superblock = dir.path().join("SUPERBLOCK");
    let clean = fs::read(&superblock).unwrap();
    let mut driver = Driver::open(dir.path());
    let last = driver.engine.watermark();
    for number in 0..5 {
        driver.push(1, &[payload(100 + number, 50)]);
        driver.commit();
    }
    driver.crash();
    fs::write(&superblock, clean).unwrap();
    let (path, found) = last_cursor(dir.path());
    let first = found.iter().rev().nth(4).unwrap();
    flip(&path, first + 130);
    match try_recover(dir.path()) {
        Err(RecoveryError::Refused { verdict, seq, .. }) => {
            assert_eq!((verdict, seq), (Verdict::Corruption, last.next()));
        }
        Err(other) => panic!("{other}"),
        Ok(recovered) => panic!("it goes on behind {}", recovered.parts.last_seq),
    }
}
