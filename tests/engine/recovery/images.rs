//! Images of a running directory, and the pins that protect their files.

use comb_storage::engine::export::{Export, ImageFile, Import, Pins};

use super::*;

/// A driver whose maintenance runs only in `settle`.
fn open(dir: &Path, settings: EngineSettings) -> (Driver, Pins) {
    let (mut driver, _) = Driver::assemble(dir, settings);
    let pins = driver.by_hand.as_ref().unwrap().maintenance.pins();
    driver.create(2);
    driver.commit();
    (driver, pins)
}

/// Runs the pending maintenance jobs and completes a requested checkpoint.
pub(super) fn settle(driver: &mut Driver) {
    loop {
        driver.tend_index();
        driver.engine.checkpoint(&driver.state, WallTime(driver.now));
        driver.engine.submit();
        let has_worked = driver.by_hand.as_mut().unwrap().work();
        driver.engine.poll(Some(Duration::ZERO));
        if !has_worked && !driver.engine.is_checkpointing() && driver.engine.is_idle() {
            return;
        }
    }
}

pub(super) fn checkpoint(driver: &mut Driver) {
    settle(driver);
    driver.engine.request_checkpoint();
    settle(driver);
}

fn push(driver: &mut Driver, groups: u64) {
    for group in 0..groups {
        driver.push(group % 2 + 1, &[payload(group, 20_000)]);
        driver.commit();
    }
}

/// Deletes all messages, drops the sealed segments and writes enough checkpoints to make the old files obsolete.
fn drop_everything(driver: &mut Driver) {
    settle(driver);
    for partition in [PartitionId(1), PartitionId(2)] {
        driver.stage(&Delta::PartitionStart { partition, start: driver.state.partitions()[&partition].next });
    }
    for number in (1..driver.engine.active_segment().0).map(FileNumber) {
        driver.stage(&Delta::SegmentsDropped { first: number, last: number });
        driver.engine.drop_segment(number);
    }
    for _ in 0..3 {
        push(driver, 1);
        checkpoint(driver);
    }
}

fn take(dir: &Path, pins: &Pins, seq: Seq) -> Export {
    Export::take(&OsFs::buffered(), &Layout::new(dir), pins, || seq).unwrap()
}

fn import(export: &Export) -> TempDir {
    let (target, fs) = (TempDir::new().unwrap(), OsFs::buffered());
    let mut import =
        Import::begin(&fs, &Layout::new(target.path()), export.files.clone(), |_| false).unwrap();
    while let Some((index, position)) = import.wanted() {
        import.write(index, position, &export.read(&fs, index, position, 192 << 10).unwrap()).unwrap();
    }
    import.finish(&export.superblock).unwrap();
    target
}

fn assert_recovers(export: &Export, seq: Seq, expected: &[String]) {
    let copy = import(export);
    let recovered = try_recover(copy.path()).unwrap();
    assert_eq!((export.seq, recovered.parts.last_seq, recovered.report.cut), (seq, seq, None));
    assert_eq!(picture(copy.path(), LogId(77), &recovered.machine), expected);
}

#[test]
fn an_image_ends_at_the_watermark_although_the_files_continue() {
    let dir = TempDir::new().unwrap();
    let (mut driver, pins) = open(dir.path(), settings());
    for round in 0..12 {
        push(&mut driver, 17);
        match round % 4 {
            1 => checkpoint(&mut driver),
            2 => driver.engine.roll_soon(),
            _ => {}
        }
        settle(&mut driver);
        let (seq, expected) = (driver.engine.watermark(), picture(dir.path(), driver.log, &driver.state));
        push(&mut driver, round % 3);
        assert_recovers(&take(dir.path(), &pins, seq), seq, &expected);
    }
    assert!(files(dir.path(), "segments").len() > 4, "the test must roll segments");
}

#[test]
fn obsolete_files_stay_until_the_image_is_dropped() {
    let dir = TempDir::new().unwrap();
    let (mut driver, pins) = open(dir.path(), settings());
    push(&mut driver, 130);
    checkpoint(&mut driver);
    let (seq, expected) = (driver.engine.watermark(), picture(dir.path(), driver.log, &driver.state));
    let export = take(dir.path(), &pins, seq);
    push(&mut driver, 70);
    drop_everything(&mut driver);
    assert!(pins.held_bytes() > 2 * SEGMENT_BYTES);
    assert_recovers(&export, seq, &expected);

    let listed = export.files.clone();
    drop(export);
    driver.by_hand.as_mut().unwrap().maintenance.tidy();
    assert_eq!(pins.held_bytes(), 0);
    for file in listed.iter().filter(|file| file.bytes > 4096) {
        assert!(!dir.path().join(&file.name).exists(), "{file:?}");
    }
    let (seq, expected) = (driver.engine.watermark(), picture(dir.path(), driver.log, &driver.state));
    assert_recovers(&take(dir.path(), &pins, seq), seq, &expected);
}

#[test]
fn a_pin_is_revoked_when_it_exceeds_its_budget_or_the_disk_is_full() {
    for is_full in [false, true] {
        let dir = TempDir::new().unwrap();
        let (mut driver, pins) = open(dir.path(), settings());
        push(&mut driver, 130);
        let export = take(dir.path(), &pins, driver.engine.watermark());
        drop_everything(&mut driver);
        assert!(!export.pin.is_revoked());
        let maintenance = &mut driver.by_hand.as_mut().unwrap().maintenance;
        if is_full {
            let (kind, number, keep_free) = (FileKind::Cursor, FileNumber(99), u64::MAX / 2);
            maintenance.work(Job::Prepare { kind, number, after: Seq(0), keep_free, relief: false });
        } else {
            export.pin.set_budget(SEGMENT_BYTES);
            maintenance.tidy();
        }
        assert_eq!(pins.held_bytes(), 0);
        let error = export.read(&OsFs::buffered(), 0, 0, 4096).unwrap_err();
        assert!(error.to_string().contains("removed to free disk space"), "{error}");
    }
}

#[test]
fn an_import_rejects_foreign_names_wrong_chunks_and_existing_data() {
    let (dir, fs) = (TempDir::new().unwrap(), OsFs::buffered());
    let layout = Layout::new(dir.path());
    let begin = |name: &str, bytes| {
        Import::begin(&fs, &layout, vec![ImageFile { name: name.into(), bytes, file_bytes: 8192 }], |_| false)
    };
    let valid = "segments/0000000000000001.seg";
    for name in
        ["SUPERBLOCK", "../0000000000000001.seg", "segments/../x.seg", "segments/+000000000000001.seg"]
    {
        assert!(begin(name, 4096).is_err(), "{name}");
    }
    for bytes in [0, 100, 12_288] {
        assert!(begin(valid, bytes).is_err(), "{bytes}");
    }
    let mut import = begin(valid, 4096).unwrap();
    for (index, position, bytes) in [(1, 0, 4096), (0, 4096, 4096), (0, 0, 100), (0, 0, 8192)] {
        assert!(import.write(index, position, &vec![1; bytes]).is_err());
    }
    assert!(import.finish(&[]).unwrap_err().to_string().contains("incomplete"));
    Driver::open(dir.path()).crash();
    assert_eq!(begin(valid, 4096).unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
}
