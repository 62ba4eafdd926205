//! Compression of sealed segments, interrupted at every disk operation.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use comb_storage::io::{FsFile, OpenMode, ReadAt};
use comb_storage::log::Content;

use super::*;

const MESSAGES: u64 = 200;

/// One sealed segment with a run for each of many partitions, and the start of the next one.
fn filled(seed: u64) -> Bench {
    let mut bench = Bench::new(Faults::none(), 0);
    for first in (0..MESSAGES).step_by(10) {
        let groups =
            (first..first + 10).map(|number| bench.message("q", &format!("p{}", number % 10), number, 1200));
        assert!(matches!(bench.call(Request::Push(groups.collect())), Reply::Push(_)));
    }
    // Compression waits until the last frames have reached their segment.
    bench.hands.advance_us(200_000);
    (0..20).for_each(|_| bench.turn());
    bench.disk.set_chance(SimDisk::new(seed, Faults::none()).chance());
    bench
}

fn sealed_files(bench: &Bench) -> [PathBuf; 2] {
    ["seg", "idx"].map(|extension| bench.settings.data.join(format!("segments/{:016}.{extension}", 1)))
}

fn open(bench: &Bench, path: &std::path::Path) -> Content<comb_storage::io::sim::SimFile> {
    Content::open(&bench.disk.fs(), path, OpenMode::Read).unwrap()
}

fn contents(bench: &Bench) -> [Bytes; 2] {
    sealed_files(bench)
        .map(|path| open(bench, &path))
        .map(|file| file.read_at(0, file.bytes().unwrap() as usize).unwrap())
}

fn compressed(bench: &Bench) -> [bool; 2] {
    sealed_files(bench).map(|path| bench.disk.contents(&path).unwrap().starts_with(b"CbZs"))
}

fn compress(bench: &mut Bench) {
    bench.process.compresses = true;
    for _ in 0..30 {
        if !bench.disk.crashed() {
            bench.process.maintain();
            bench.process.step_awake();
            bench.hands.advance_us(1000);
        }
    }
}

#[test]
fn a_kill_or_power_cut_at_any_operation_leaves_one_whole_form() {
    let mut outcomes = BTreeMap::<_, u32>::new();
    'all: for operations in 0.. {
        for how in [Crash::Kill, Crash::Power] {
            let mut bench = filled(operations);
            let original = contents(&bench);
            bench.disk.crash_after(operations);
            compress(&mut bench);
            if !bench.disk.crashed() {
                break 'all;
            }
            bench.disk.settle(how);
            assert!(contents(&bench) == original, "{how:?} after {operations} operations");
            *outcomes.entry(compressed(&bench)).or_default() += 1;
            bench.restart(false);
            assert!(!bench.disk.files().iter().any(|path| path.extension().is_some_and(|it| it == "tmp")));
            assert_eq!((0..10).map(|_| bench.pop()).sum::<u64>(), MESSAGES);
            assert_eq!(bench.disk.tracker_violations(), [""; 0]);
        }
    }
    assert!(outcomes.keys().eq(&[[false, false], [true, false], [true, true]]), "{outcomes:?}");
}

#[test]
fn a_read_decompresses_only_its_own_run() {
    let mut bench = filled(1);
    let [original, _] = contents(&bench);
    compress(&mut bench);
    let file = open(&bench, &sealed_files(&bench)[0]);
    let mut delivered = 0;
    for run in
        comb_storage::format::run::Runs::new(&original[4096 + 128..]).take(10).skip(1).map(Result::unwrap)
    {
        let (position, bytes) = (4096 + 128 + run.position as usize, 48 + run.entries.len());
        assert_eq!(file.read_at(position as u64, bytes).unwrap(), original[position..][..bytes]);
        delivered += bytes as u64;
    }
    assert!(delivered > 9 * 1200);
    assert_eq!(file.decoded_bytes(), delivered);
}

#[test]
fn a_full_disk_postpones_compression() {
    let mut bench = filled(2);
    let used = bench.disk.used_bytes();
    bench.disk.set_faults(Faults { capacity_bytes: used + 4096, ..Faults::none() });
    compress(&mut bench);
    assert_eq!((compressed(&bench), bench.disk.used_bytes()), ([false; 2], used));
    bench.disk.set_faults(Faults::none());
    bench.hands.advance_us(61_000_000);
    compress(&mut bench);
    assert_eq!(compressed(&bench), [true; 2]);
}
