//! Segments that are fetched from an archive.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use comb::{Comb, Push};
use comb_broker::config::ArchiveLimits;
use comb_broker::runtime::Status;
use comb_cluster::archive::{Access, Location, Options, Store, fetch_segment, start};
use comb_storage::engine::export::open_walk;
use comb_storage::engine::{Layout, superblock};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::io::OsFs;
use comb_storage::types::{FileNumber, LogId};

#[test]
fn a_segment_comes_from_the_snapshot_the_log_or_both() {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let builder = Comb::builder(&data).set("log.segment_bytes", "1MiB").set("log.group_bytes", "128KiB");
    let comb = builder.open().unwrap();
    // Three fit in a segment.
    for _ in 0..11 {
        comb.push(Push::raw("orders", format!("{:?}", "x".repeat(300_000)))).unwrap();
    }
    comb.close().unwrap();
    let (fs, layout, hour) = (OsFs::buffered(), Layout::new(&data), Duration::from_secs(3600));
    let block = superblock::read(&fs, &layout).unwrap().unwrap().0;
    let commits = |segment| {
        let mut walk = open_walk(&fs, &layout, block.log, FileKind::Segment, segment).unwrap();
        let frames = std::iter::from_fn(|| walk.next_frame().unwrap());
        frames
            .filter(|it| it.header.kind == FrameKind::Commit)
            .map(|it| (it.header.seq, it.body))
            .collect::<Vec<_>>()
    };
    let location = Location::new(home.path().join("archive").to_str().unwrap(), &Access::default()).unwrap();
    let (snapshot_bytes, backlog_bytes) = (u64::MAX, u64::MAX);
    let limits = ArchiveLimits {
        interval: hour,
        snapshot_interval: hour,
        retention: hour,
        snapshot_bytes,
        backlog_bytes,
        check_us: 3_600_000_000,
    };
    let options =
        Options { location, data, limits, access: Access::default(), offloads: false, compresses: false };
    for watermark in [commits(FileNumber(2)).remove(0).0, block.clean_seq] {
        let status = Arc::new(Status::default());
        status.set_positions(watermark.0, watermark.0);
        let archiver = start(&options, &status);
        while status.meters().archive.lag_us(watermark.0, 0) > 0 {
            assert!(status.meters().archive.problem().is_none(), "{:?}", status.meters().archive);
            std::thread::sleep(Duration::from_millis(10));
        }
        archiver.finish();
    }
    let snapshots = Store::open(&options.location).unwrap().snapshots().unwrap();
    assert!(snapshots.iter().all(|id| id.seq < block.clean_seq.0));
    let fetch = |log, segment| {
        let mut file = Vec::new();
        let sink = &mut |bytes: &[u8]| io::Write::write_all(&mut file, bytes);
        fetch_segment(&options, log, segment, sink).unwrap().then_some(file)
    };
    for segment in [1, 2, 3].map(FileNumber) {
        let expected = commits(segment);
        std::fs::write(layout.path(FileKind::Segment, segment), fetch(block.log, segment).unwrap()).unwrap();
        assert!(expected.len() == 3 && commits(segment) == expected, "segment {segment}");
    }
    assert!(fetch(block.log, FileNumber(4)).is_none() && fetch(LogId(1), FileNumber(1)).is_none());
}
