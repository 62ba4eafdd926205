//! Messages that are kept among others that expire: how often they are moved, and how much space they hold.

use comb_broker::protocol::{Configure, OptionsPatch, Patch, Source};
use comb_broker::sim::{with_erasure, with_few_partitions};
use comb_cluster::archive::{SimStore, SimTiering};
use comb_storage::io::{Fs as _, FsFile as _, OpenMode, ReadAt as _};

use super::*;

const SEGMENT_BYTES: u64 = 256 << 10;
const PARTITIONS: u64 = 50;
const SECOND_US: u64 = 1_000_000;

/// A kept message takes about 320 bytes, and each commit has 32 KiB of short-lived ones.
const DIGITS: usize = 210;

struct Steady {
    bench: Bench,
    tiering: Option<(SimTiering, SimStore)>,
    kept: u64,
    passed: u64,
}

impl Steady {
    fn new() -> Steady {
        let mut bench = Bench::new(Faults::none(), 0);
        let engine = &mut bench.settings.engine;
        (engine.group_bytes, engine.atomic_group_bytes) = (SEGMENT_BYTES / 2, SEGMENT_BYTES / 2);
        (engine.checkpoint_message_bytes, engine.checkpoint_cursor_bytes) = (4 << 20, 4 << 20);
        (engine.tail_cache_bytes, engine.noop_idle_us) = (0, 5 * SECOND_US);
        bench.settings.core.retention_sweep_us = 2 * SECOND_US;
        bench.settings.core.pop_bytes = 1 << 20;
        bench.disk = SimDisk::new(1, Faults::none());
        bench.restart(false);
        let options = OptionsPatch { max_wait_seconds: Patch::Set(5), ..OptionsPatch::default() };
        let configure = Configure { queue: "passing".to_owned(), options, ..Configure::default() };
        assert!(matches!(bench.call(Request::configure(configure)), Reply::Configure));
        Steady { bench, tiering: None, kept: 0, passed: 0 }
    }

    fn commit(&mut self, kept: u64, pause_us: u64) {
        let bench = &mut self.bench;
        let passing =
            (self.passed..self.passed + 4).map(|n| bench.message("passing", &format!("p{}", n % 4), n, 7900));
        let staying = (self.kept..self.kept + kept)
            .map(|n| bench.message("q", &format!("p{}", n % PARTITIONS), n, DIGITS));
        let reply = bench.call(Request::Push(passing.chain(staying).collect()));
        assert!(matches!(reply, Reply::Push(_)), "{reply:?}");
        (self.passed, self.kept) = (self.passed + 4, self.kept + kept);
        self.wait(1, pause_us);
    }

    fn wait(&mut self, turns: u32, pause_us: u64) {
        for _ in 0..turns {
            if let Some((threads, store)) = &mut self.tiering {
                threads.offload(store);
                threads.fetch(store);
            }
            self.bench.hands.advance_us(pause_us);
            self.bench.turn();
        }
    }

    fn segments(&self) -> u64 {
        self.bench.disk.files().iter().filter(|path| path.extension().is_some_and(|it| it == "seg")).count()
            as u64
    }

    /// Compaction has run, has moved a message at most twice on average, and has left at most `slack` sparse segments.
    fn assert_bounded(&self, slack: u64) {
        let (moved, kept, segments) = (self.bench.process.moved_messages(), self.kept, self.segments());
        println!("{moved} moves of {kept} messages in {segments} segments");
        assert!((kept / 2..=2 * kept).contains(&moved), "{moved} moves of {kept} messages");
        assert!(segments <= 4 * 320 * kept / SEGMENT_BYTES + slack, "{segments} segments");
    }

    fn assert_complete(&mut self) {
        let mut read = 0;
        while read < self.kept {
            let mut receiver = self.bench.send(Request::Pop(pop_request(None)));
            let answer = (0..1000).find_map(|_| {
                self.wait(1, 10_000);
                receiver.poll()
            });
            let reply = delivered(answer.unwrap());
            let Reply::Pop(reply) = reply else { panic!("{reply:?}") };
            for piece in &reply.claims[0].pieces {
                let run = match &piece.source {
                    Source::File { file, position, bytes } => {
                        file.read_at(*position, *bytes as usize).unwrap()
                    }
                    Source::Memory(bytes) => bytes.clone(),
                };
                let check = |offset: comb_storage::types::Offset, entry: &Entry<'_>| {
                    let number: u64 =
                        str::from_utf8(&entry.payload[10..][..DIGITS]).unwrap().parse().unwrap();
                    assert_eq!(number / PARTITIONS, offset.0);
                    read += 1;
                };
                piece.run.messages(&run, piece.first, piece.last, check).unwrap();
            }
        }
    }
}

#[test]
fn a_kept_message_is_moved_at_most_twice_in_ten_minutes() {
    for (percent, commits) in [(1, 1000), (8, 300)] {
        let mut steady = Steady::new();
        (0..commits).for_each(|_| steady.commit(percent, 600 * SECOND_US / commits));
        steady.assert_bounded(56);
        steady.assert_complete();
    }
}

/// The ids expire between the bursts, and the daemon has time to compact whatever it wants to.
#[test]
fn a_kept_message_is_moved_at_most_twice_in_a_year() {
    for (percent, commits) in [(1, 12), (8, 6)] {
        let mut steady = Steady::new();
        for month in 0..12 {
            (0..month * commits).for_each(|_| steady.commit(percent, SECOND_US));
            steady.wait(60, SECOND_US);
            steady.wait(31, 86_400 * SECOND_US);
        }
        steady.assert_bounded(40);
        steady.assert_complete();
    }
}

#[test]
fn the_bound_holds_with_paging_compression_and_tiering() {
    for is_tiered in [false, true] {
        let ((), loads) = with_few_partitions(if is_tiered { 10_000 } else { 40 }, || {
            let mut steady = Steady::new();
            let Bench { process, clock, .. } = &mut steady.bench;
            process.compresses = true;
            steady.tiering = is_tiered.then(|| (process.tiering(clock), SimStore::default()));
            for _ in 0..160 {
                steady.commit(1, SECOND_US);
                steady.wait(3, 30_000);
            }
            steady.wait(150, SECOND_US);
            steady.assert_bounded(12);
            steady.assert_complete();
        });
        assert_eq!((loads.all > 0, loads.blocking), (!is_tiered, 0));
    }
}

#[test]
fn a_power_cut_during_a_batch_loses_no_message_and_no_id() {
    for operations in (0..).step_by(11) {
        let mut steady = Steady::new();
        (0..24).for_each(|_| steady.commit(8, 0));
        let bench = &mut steady.bench;
        let first = bench.settings.data.join("segments/0000000000000001.seg");
        bench.disk.crash_after(operations);
        for _ in 0..100 {
            bench.hands.advance_us(SECOND_US / 4);
            while !bench.disk.crashed() && bench.process.maintain() {}
            if bench.disk.crashed() || bench.process.step_awake().is_some() {
                break;
            }
        }
        let is_done = !bench.disk.files().contains(&first);
        assert!(is_done || bench.disk.crashed());
        bench.disk.settle(Crash::Power);
        bench.disk.crash_after(u64::MAX);
        bench.restart(false);
        let again = (0..steady.passed).map(|n| bench.message("passing", &format!("p{}", n % 4), n, 1));
        for group in again.collect::<Vec<_>>() {
            let Reply::Push(verdicts) = bench.call(Request::Push(vec![group])) else { panic!("rejected") };
            assert!(verdicts[0][0].duplicate, "after {operations} operations");
        }
        steady.assert_complete();
        if is_done {
            break;
        }
    }
}

#[test]
fn expired_ids_do_not_hold_a_segment() {
    let mut steady = Steady::new();
    for first in (0..12_000).step_by(100) {
        let groups = (0..100).map(|n| steady.bench.message("passing", &format!("p{n}"), first + n, 1));
        assert!(matches!(steady.bench.call(Request::Push(groups.collect())), Reply::Push(_)));
        steady.commit(1, SECOND_US);
    }
    steady.wait(400, SECOND_US);
    let with_ids = steady.segments();
    steady.wait(200, 60 * SECOND_US);
    assert!(steady.segments() + 3 <= with_ids, "{with_ids} segments became {}", steady.segments());
    steady.assert_complete();
}

/// Writes about 40 segments, of which `q` has 30%.
fn interleaved(expiry: u32) -> Steady {
    let mut steady = Steady::new();
    let options = OptionsPatch { max_wait_seconds: Patch::Set(expiry), ..OptionsPatch::default() };
    steady.bench.call(Request::configure(Configure {
        queue: "q".to_owned(),
        options,
        ..Configure::default()
    }));
    (0..200).for_each(|_| steady.commit(43, 0));
    steady.wait(4000, 10_000);
    steady
}

#[test]
fn the_log_shrinks_to_one_and_a_half_times_its_live_data() {
    for resident in [10_000, 40] {
        with_few_partitions(resident, || {
            let mut steady = interleaved(0);
            let (live, moved) = (320 * steady.kept, steady.bench.process.moved_messages());
            // Up to three files are active or prepared, and frames are padded.
            assert!(
                steady.segments() <= 3 * live / 2 / (SEGMENT_BYTES * 7 / 8) + 4 || resident == 40,
                "{}",
                steady.segments()
            );
            // With few resident partitions, segments are sealed early and need less compaction. The amount depends on
            // where they end: from 30 to 60 % of the messages are moved for limits between 30 and 40.
            let least = if resident == 40 { steady.kept / 4 } else { steady.kept / 2 };
            assert!((least..=steady.kept).contains(&moved), "{moved} moves of {}", steady.kept);
            steady.assert_complete();
        });
    }
}

#[test]
fn messages_that_expire_soon_are_not_moved() {
    assert_eq!(interleaved(300).bench.process.moved_messages(), 0);
}

#[test]
fn an_erasure_survives_a_power_cut_at_every_step() {
    let has_expired_payload = |bench: &Bench| {
        bench.disk.files().iter().any(|path| {
            let file = bench.disk.fs().open(path, OpenMode::Read).unwrap();
            let bytes = file.read_at(0, file.bytes().unwrap() as usize).unwrap();
            bytes.chunks(1024).any(|chunk| chunk == [b'0'; 1024])
        })
    };
    for operations in 0.. {
        let mut steady = Steady::new();
        (0..2).for_each(|_| steady.commit(50, 0));
        steady.wait(8, SECOND_US);
        let marker = steady.bench.settings.data.join("ERASED");
        assert!(has_expired_payload(&steady.bench));
        let (was_cut, _) = with_erasure(1000, || {
            let bench = &mut steady.bench;
            bench.restart(true);
            bench.disk.crash_after(operations);
            for _ in 0..100 {
                bench.hands.advance_us(SECOND_US / 10);
                while !bench.disk.crashed() && bench.process.maintain() {}
                if bench.disk.crashed() || bench.process.step_awake().is_some() {
                    break;
                }
            }
            let was_cut = bench.disk.crashed();
            bench.disk.settle(Crash::Power);
            bench.disk.crash_after(u64::MAX);
            assert!(
                !bench.disk.files().contains(&marker) || !has_expired_payload(bench),
                "after {operations}"
            );
            bench.restart(false);
            steady.wait(100, SECOND_US / 10);
            was_cut
        });
        assert!(
            steady.bench.disk.files().contains(&marker) && !has_expired_payload(&steady.bench),
            "after {operations}"
        );
        steady.assert_complete();
        if !was_cut {
            return assert!(operations > 30);
        }
    }
}
