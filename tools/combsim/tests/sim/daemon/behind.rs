//! Message frames that reach their segment after the response (`docs/adr/0096`).

use std::path::PathBuf;

use comb_broker::runtime::start::StartError;
use comb_storage::engine::Layout;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FrameHeader, FrameKind};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode};
use comb_storage::types::FileNumber;
use combsim::cluster::commands::{messages, push};

use super::*;

/// The size of a message whose frame is copied, and of one whose frame is too large for that.
const SMALL: u64 = 100;
const LARGE: u64 = 20_000;

/// A daemon without checkpoints and without a tail cache, whose files are prepared.
fn bench(seed: u64, segment_bytes: u64) -> Bench {
    let mut settings = Profile::new(1).settings;
    let engine = &mut settings.engine;
    (engine.segment_bytes, engine.cursor_file_bytes, engine.atomic_group_bytes) =
        (segment_bytes, 1 << 20, 48 << 10);
    (engine.pipeline_depth, engine.noop_idle_us, engine.tail_cache_bytes) = (2, 100_000, 0);
    (engine.checkpoint_cursor_bytes, engine.checkpoint_message_bytes) = (1 << 30, 1 << 30);
    let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
    let disk = SimDisk::new(seed, Faults::none());
    let process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
    let mut bench = Bench { process, clock, hands, disk, settings };
    bench.idle();
    bench
}

impl Bench {
    fn idle(&mut self) {
        (0..300).for_each(|_| self.turn());
    }

    /// Pushes one message at the speed of the disk. Returns whether it was confirmed.
    fn confirm(&mut self, number: u64, bytes: u64) -> bool {
        let mut response = self.send(push(&self.process.handle, ("q", "p"), number, bytes));
        while self.process.step_awake().is_none() && !self.disk.crashed() {
            while self.process.maintain() {}
            self.process.take_answers(|| {});
            if let Some((reply, _)) = response.poll() {
                return matches!(reply, Reply::Push(_));
            }
        }
        false
    }

    fn confirm_all(&mut self, mut numbers: std::ops::Range<u64>) {
        assert!(numbers.all(|number| self.confirm(number, SMALL)));
    }

    fn recover(&mut self, crash: Crash) -> Result<(), StartError> {
        self.disk.settle(crash);
        self.process = Process::start(&self.disk, &self.clock, &self.hands, 2, &self.settings)?;
        Ok(())
    }

    /// Reads all messages, which must be numbered from 0, and returns their count.
    fn read_all(&mut self) -> u64 {
        let mut count = 0;
        while let Some(claim) = self.take(None).claims.first() {
            for (_, number) in messages(claim).unwrap() {
                assert_eq!(number, count);
                count += 1;
            }
        }
        count
    }

    fn first_file(&self, kind: FileKind) -> PathBuf {
        Layout::new(&self.settings.data).path(kind, FileNumber(1))
    }

    /// The positions of the frames of one kind in the first file of a kind.
    fn frames(&self, file: FileKind, kind: FrameKind) -> Vec<u64> {
        let contents = self.disk.contents(&self.first_file(file)).unwrap();
        let blocks = (0..).step_by(BLOCK_BYTES).zip(contents.chunks(BLOCK_BYTES));
        let is_wanted = |block| FrameHeader::decode(block, FileNumber(1)).is_ok_and(|it| it.kind == kind);
        blocks.filter(|(_, block)| is_wanted(block)).map(|(position, _)| position).collect()
    }

    fn zero(&self, file: FileKind, position: u64) {
        let file = self.disk.fs().open(&self.first_file(file), OpenMode::Write).unwrap();
        file.write_at(position, &AlignedBuf::zeroed(BLOCK_BYTES)).unwrap();
        file.sync_data().unwrap();
    }

    fn assert_corrupt(&mut self, file: FileKind, position: u64) {
        self.zero(file, position);
        let digest = self.disk.digest();
        let error = self.recover(Crash::Power).unwrap_err().to_string();
        let parts = [self.first_file(file).display().to_string(), position.to_string(), "corrupt".to_owned()];
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
        assert_eq!(self.disk.digest(), digest, "a failed start changed the files");
    }
}

#[test]
fn a_small_push_takes_one_write_and_one_sync() {
    let mut bench = bench(1, 4 << 20);
    let before = bench.disk.operations();
    bench.confirm_all(0..200);
    bench.idle();
    let operations = bench.disk.operations() - before;
    assert!((400..440).contains(&operations), "{operations}");
    assert_eq!(bench.frames(FileKind::Segment, FrameKind::Commit).len(), 200);
}

#[test]
fn messages_are_delivered_before_their_segment_has_them() {
    let mut bench = bench(1, 1 << 20);
    bench.confirm_all(0..20);
    assert_eq!(bench.read_all(), 20);
    assert!(bench.frames(FileKind::Segment, FrameKind::Commit).is_empty());
}

/// The history has full batches, large frames between small ones, and new segments.
#[test]
fn confirmed_pushes_survive_a_power_cut_at_every_operation() {
    for operations in 1..200 {
        let mut bench = bench(operations, 128 << 10);
        bench.disk.crash_after(operations);
        let size = |number| if number % 13 == 12 { LARGE } else { SMALL };
        let confirmed = (0..).find(|number| !bench.confirm(*number, size(*number))).unwrap();
        bench.recover(Crash::Power).unwrap();
        // The second start must not need the copies.
        bench.recover(Crash::Power).unwrap();
        let read = bench.read_all();
        assert!(
            (confirmed..=confirmed + 1).contains(&read),
            "{read} of {confirmed} after {operations} operations"
        );
    }
}

#[test]
fn a_redo_can_be_interrupted_at_every_operation() {
    for operations in 1.. {
        let mut bench = bench(operations, 256 << 10);
        bench.confirm_all(0..8);
        assert!(bench.frames(FileKind::Segment, FrameKind::Commit).is_empty());
        bench.disk.settle(Crash::Power);
        bench.disk.crash_after(operations);
        let is_complete = Process::start(&bench.disk, &bench.clock, &bench.hands, 2, &bench.settings).is_ok();
        bench.recover(Crash::Power).unwrap();
        assert_eq!(bench.read_all(), 8, "after {operations} operations");
        if is_complete {
            return;
        }
    }
}

#[test]
fn a_failed_batch_is_written_again_although_the_page_cache_shows_it() {
    for seed in 0..20 {
        let mut bench = bench(seed, 1 << 20);
        bench.confirm_all(0..20);
        bench.disk.set_faults(Faults { sync_one_in: 1, ..Faults::none() });
        assert!((0..1000).any(|_| bench.process.step().is_some()), "the failure must end the process");
        bench.disk.set_faults(Faults::none());
        bench.recover(Crash::Kill).unwrap();
        bench.recover(Crash::Power).unwrap();
        assert_eq!(bench.read_all(), 20, "seed {seed}");
    }
}

#[test]
fn a_copy_after_a_torn_noop_is_truncated() {
    let mut bench = bench(1, 1 << 20);
    bench.confirm_all(0..3);
    bench.idle();
    bench.confirm_all(3..4);
    bench.zero(FileKind::Segment, *bench.frames(FileKind::Segment, FrameKind::Noop).last().unwrap());
    bench.recover(Crash::Power).unwrap();
    assert_eq!(bench.read_all(), 3);
}

#[test]
fn corruption_of_the_second_last_cursor_frame_fails_the_start() {
    let mut bench = bench(1, 1 << 20);
    bench.confirm_all(0..10);
    let commits = bench.frames(FileKind::Cursor, FrameKind::Commit);
    bench.assert_corrupt(FileKind::Cursor, commits[commits.len() - 2]);
}

#[test]
fn corruption_of_a_written_message_frame_fails_the_start_despite_its_copy() {
    let proofs: [fn(&mut Bench); 3] =
        [Bench::idle, |bench| bench.confirm_all(10..100), |bench| bench.recover(Crash::Power).unwrap()];
    for prove_written in proofs {
        let mut bench = bench(1, 1 << 20);
        bench.confirm_all(0..10);
        prove_written(&mut bench);
        bench.assert_corrupt(FileKind::Segment, bench.frames(FileKind::Segment, FrameKind::Commit)[5]);
    }
}
