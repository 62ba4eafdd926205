//! The broker on a simulated disk: `cargo bench -p combsim`.
//!
//! Nothing here touches a disk: what the kernel and the device take is measured by `combload`.

#![expect(clippy::unwrap_used, reason = "benchmarks")]

use std::hint::black_box;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use comb_broker::config::Config;
use comb_broker::protocol::{Pop, PopTarget, PushVerdict};
use comb_broker::runtime::broker_settings;
use comb_broker::runtime::start::BrokerSettings;
use comb_broker::sim;
use comb_server::http::{JsonPush, render_pop};
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{Clock, ManualClock};
use comb_storage::types::MessageId;
use combsim::process::Process;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};

const BATCH: usize = 100;

/// A number whose bits look random.
fn mixed(number: u64) -> u128 {
    let mut chance = comb_storage::io::sim::Chance(number);
    u128::from(chance.draw()) << 64 | u128::from(chance.draw())
}

/// A push of a hundred messages with 256 bytes of payload.
fn body(first: u64) -> Vec<u8> {
    let items: Vec<String> = (first..first + BATCH as u64)
        .map(|number| {
            let (id, text) = (MessageId(mixed(number)).text(), "x".repeat(245));
            format!(r#"{{"queue":"q","partition":"p","transactionId":"{id}","payload":{{"text":"{text}"}}}}"#)
        })
        .collect();
    format!(r#"{{"items":[{}]}}"#, items.join(",")).into_bytes()
}

/// A daemon's core over a simulated disk.
struct Bench {
    disk: SimDisk,
    clock: Clock,
    hands: ManualClock,
    settings: BrokerSettings,
    process: Process,
    pushed: u64,
}

impl Bench {
    fn new() -> Bench {
        let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
        let disk = SimDisk::new(1, Faults::none());
        let mut settings = broker_settings(&Config::defaults());
        settings.data = "/data".into();
        settings.engine.segment_bytes = 8 << 20;
        settings.engine.cursor_file_bytes = 1 << 20;
        settings.engine.atomic_group_bytes = 1 << 20;
        settings.engine.group_bytes = 1 << 20;
        let process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
        Bench { disk, clock, hands, settings, process, pushed: 0 }
    }

    /// Steps the storage thread until a call is answered.
    fn wait<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        loop {
            if let Poll::Ready(answer) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return answer;
            }
            assert!(self.process.step().is_none(), "the storage thread ended");
            while self.process.maintain() {}
            self.process.take_answers(|| {});
        }
    }

    fn push(&mut self) -> Vec<PushVerdict> {
        let limits = Config::defaults().limits;
        let groups = JsonPush::read(&self.process.handle, &limits, &body(self.pushed));
        self.pushed += BATCH as u64;
        let handle = self.process.handle.clone();
        self.wait(sim::push(&handle, groups)).unwrap().remove(0)
    }
}

fn broker(bench: &mut Criterion) {
    let limits = Config::defaults().limits;
    let mut daemon = Bench::new();
    let verdicts = daemon.push();
    let meters = Arc::clone(daemon.process.handle.status().meters());
    let so_far =
        |daemon: &Bench| (daemon.process.watermark().0, daemon.disk.operations(), meters.commits.bytes.sum());
    let before = so_far(&daemon);
    (0..100).for_each(|_| _ = daemon.push());
    let after = so_far(&daemon);
    let (commits, operations, bytes) = (after.0 - before.0, after.1 - before.1, after.2 - before.2);
    println!("{commits} commits of {BATCH} messages: {operations} operations of the disk, {bytes} bytes");
    let mut group = bench.benchmark_group("a hundred messages");
    group.throughput(Throughput::Elements(BATCH as u64));
    let push = body(1 << 40);
    group.bench_function("read a push", |b| {
        b.iter(|| JsonPush::read(&daemon.process.handle, &limits, black_box(&push)))
    });
    group.bench_function("answer a push", |b| b.iter(|| JsonPush::render("q", black_box(&verdicts))));
    let handle = daemon.process.handle.clone();
    let ticket = handle.next_ticket();
    let pop = handle.claim(Pop {
        batch: BATCH as u32,
        ..Pop::new(ticket, PopTarget::Queue("q".to_owned()), "g".to_owned())
    });
    let (reply, guard) = daemon.wait(pop).unwrap().split();
    group.bench_function("read and answer a pop", |b| b.iter(|| render_pop(black_box(&reply))));
    guard.delivered();
    group.bench_function("commit a push", |b| b.iter(|| daemon.push()));
    group.finish();
}

/// A start that replays the commits of ten thousand messages.
fn recovery(bench: &mut Criterion) {
    let mut daemon = Bench::new();
    (0..100).for_each(|_| _ = daemon.push());
    let Bench { disk, clock, hands, settings, process, .. } = daemon;
    drop(process);
    bench.bench_function("recover ten thousand messages", |b| {
        b.iter_batched(
            || disk.settle(Crash::Kill),
            |()| Process::start(&disk, &clock, &hands, 1, &settings).unwrap(),
            BatchSize::PerIteration,
        );
    });
}

criterion_group!(benches, broker, recovery);
criterion_main!(benches);
