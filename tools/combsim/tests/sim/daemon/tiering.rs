//! Offloading, with the machine stopped at every operation on the disk or the store.

mod histories;

use std::rc::Rc;

use comb_broker::protocol::Source;
use comb_cluster::archive::{SimStore, SimTiering};

use super::*;

const MESSAGES: u64 = 6;
const DIGITS: usize = 20_000;

struct Tiered {
    bench: Bench,
    store: Rc<SimStore>,
    threads: SimTiering,
    failure: Option<String>,
}

impl Tiered {
    /// Two sealed segments whose ids are past the deduplication window.
    fn new(seed: u64) -> Tiered {
        let mut settings = Profile::new(1).settings;
        let engine = &mut settings.engine;
        (engine.segment_bytes, engine.tail_cache_bytes, engine.resident_index_bytes) = (64 << 10, 0, 0);
        let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
        let disk = SimDisk::new(seed, Faults::default());
        let process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
        let threads = process.tiering(&clock);
        let mut bench = Bench { process, clock, hands, disk, settings };
        for number in 0..MESSAGES {
            let reply = bench.call(Request::Push(vec![bench.message("q", "p", number, DIGITS)]));
            assert!(matches!(reply, Reply::Push(_)), "{reply:?}");
        }
        bench.hands.advance_us(7_200_000_000);
        (0..20).for_each(|_| bench.turn());
        Tiered { bench, store: Rc::default(), threads, failure: None }
    }

    /// Returns whether the machine still runs.
    fn turn(&mut self) -> bool {
        let Bench { process, disk, hands, .. } = &mut self.bench;
        self.failure = self.threads.offload(&self.store);
        self.threads.fetch(&self.store);
        for _ in 0..4 {
            while !disk.crashed() && process.maintain() {}
            if disk.crashed() || process.step_awake().is_some() {
                return false;
            }
            process.take_answers(|| {});
            hands.advance_us(50_000);
        }
        true
    }

    fn stubs(&self) -> usize {
        let disk = &self.bench.disk;
        let files = disk.files().into_iter().filter(|path| path.parent().unwrap().ends_with("segments"));
        files.filter(|path| disk.contents(path).unwrap().starts_with(b"CbRm")).count()
    }

    fn offload(&mut self) {
        assert!(
            (0..1000).any(|_| self.stubs() == 4 || !self.turn()),
            "{} stubs; {:?}",
            self.stubs(),
            self.failure
        );
    }

    fn restart(&mut self, how: Crash) {
        let Bench { process, disk, clock, hands, settings } = &mut self.bench;
        disk.settle(how);
        disk.crash_after(u64::MAX);
        *process = Process::start(disk, clock, hands, 2, settings).unwrap();
        let is_contested = self.threads.is_contested;
        self.threads = process.tiering(clock);
        self.threads.is_contested = is_contested;
    }

    fn pop(&mut self, group: &str) -> Reply {
        let mut receiver =
            self.bench.send(Request::Pop(Pop { group: group.to_owned(), ..pop_request(None) }));
        let answer = (0..1000).find_map(|_| self.turn().then(|| receiver.poll()).unwrap());
        delivered(answer.unwrap())
    }

    fn assert_complete(&mut self) {
        self.assert_readable("g", MESSAGES);
    }

    /// Pops every message with auto-ack. The store is not used between a claim and its read.
    fn assert_readable(&mut self, group: &str, messages: u64) {
        let mut next = 0;
        while next < messages {
            let reply = self.pop(group);
            let Reply::Pop(reply) = reply else { panic!("{reply:?}") };
            for piece in &reply.claims[0].pieces {
                let Source::File { file, position, bytes } = &piece.source else { panic!("in memory") };
                let run = file.read_at(*position, *bytes as usize).unwrap();
                let read = piece.run.messages(&run, piece.first, piece.last, |_, entry| {
                    assert!(entry.payload == format!("{{\"number\":{next:0DIGITS$}}}").as_bytes());
                    next += 1;
                });
                read.unwrap();
            }
        }
    }
}

#[test]
fn a_kill_or_a_power_cut_at_any_step_of_offloading_loses_nothing() {
    for how in [Crash::Kill, Crash::Power] {
        let mut states = std::collections::BTreeSet::new();
        for operations in 0.. {
            let mut tiered = Tiered::new(1);
            // The checkpoints that come first have their own tests.
            tiered.store.is_down.set(true);
            assert!((0..100).any(|_| tiered.turn() && tiered.failure.is_some()));
            tiered.store.is_down.set(false);
            tiered.bench.hands.advance_us(1_000_000);
            tiered.bench.disk.crash_after(operations);
            tiered.offload();
            let has_crashed = tiered.bench.disk.crashed();
            tiered.restart(how);
            states.insert(tiered.store.objects.borrow().len() + tiered.stubs());
            tiered.offload();
            tiered.assert_complete();
            assert_eq!(tiered.store.objects.borrow().len(), 6, "after {operations} operations");
            assert_eq!(tiered.bench.disk.tracker_violations(), [""; 0]);
            if !has_crashed {
                println!("{how:?}: {operations} crash points");
                break;
            }
        }
        // Six objects and four stubs were each the last thing before a crash.
        assert_eq!(states, (0..=10).collect());
    }
}

#[test]
fn a_file_stays_until_its_copy_reads_back_unchanged() {
    let mut tiered = Tiered::new(2);
    tiered.store.corrupts.set(true);
    assert!((0..100).all(|_| tiered.turn()));
    assert_eq!(tiered.stubs(), 0);
    assert!(tiered.failure.take().unwrap().contains("differs from what was uploaded"));
    tiered.store.corrupts.set(false);
    tiered.offload();
    tiered.assert_complete();
}

#[test]
fn a_claim_from_before_the_upload_keeps_the_local_file() {
    let mut tiered = Tiered::new(3);
    let claimed = tiered.bench.take(Some(600));
    assert!((0..100).all(|_| tiered.turn()));
    assert_eq!((tiered.store.objects.borrow().len(), tiered.stubs()), (6, 0));
    drop(claimed);
    tiered.offload();
}

#[test]
fn a_start_needs_no_store_and_an_outage_moves_no_cursor() {
    let mut tiered = Tiered::new(4);
    tiered.offload();
    tiered.store.is_down.set(true);
    tiered.restart(Crash::Power);
    assert!(matches!(tiered.pop("g"), Reply::Failed(BrokerError::RemoteUnavailable(_))));
    assert!(tiered.bench.push("recent", 0));
    tiered.store.is_down.set(false);
    tiered.bench.hands.advance_us(1_000_000);
    tiered.assert_complete();
}
