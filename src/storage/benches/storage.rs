//! Encoding, checksums and the index: `cargo bench -p comb-storage`. `combload` measures the disk.

#![expect(clippy::unwrap_used, reason = "benchmarks")]

use std::hint::black_box;

use comb_storage::format::entry::Entry;
use comb_storage::format::frame::body_hash;
use comb_storage::format::id_hash;
use comb_storage::format::index::Filter;
use comb_storage::format::run::{Packing, RunForm, RunHeader};
use comb_storage::index::{Index, Place, Spans};
use comb_storage::types::{
    FileNumber, IdHash, LogId, LogTime, MessageId, Offset, PartitionId, Seq, WallTime,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use xxhash_rust::xxh3::xxh3_128;

const LOG: LogId = LogId(7);
const BATCH: usize = 100;

/// A number whose bits look random.
fn mixed(number: u64) -> u128 {
    xxh3_128(&number.to_le_bytes())
}

fn bytes(bench: &mut Criterion) {
    let payload = vec![b'x'; 256];
    let text = MessageId(mixed(1)).text();
    let (id, hash) = (MessageId(mixed(2)), id_hash(LOG, &text));
    let entry =
        Entry { id, hash, transaction_id: (&*text).into(), trace: None, producer: None, payload: &payload };
    let mut encoded = Vec::new();
    bench.bench_function("entry: encode", |b| {
        b.iter(|| {
            encoded.clear();
            entry.encode(&mut encoded);
        });
    });
    bench.bench_function("entry: decode", |b| b.iter(|| Entry::decode(black_box(&encoded)).unwrap()));
    bench.bench_function("transaction id: hash", |b| b.iter(|| id_hash(LOG, black_box(&text))));
    let frame = vec![1; 64 << 10];
    let mut group = bench.benchmark_group("frame of 64 KiB");
    group.throughput(Throughput::Bytes(frame.len() as u64));
    group.bench_function("hash", |b| b.iter(|| body_hash(LOG, FileNumber(1), Seq(1), black_box(&frame))));
    group.finish();
}

/// Looks for ids that are nowhere, which is what a push does, among a million in the rows of one segment.
fn index(bench: &mut Criterion) {
    let (mut index, mut spans) = (Index::default(), Spans::default());
    let partition = PartitionId(1);
    for run in 0..10_000_u64 {
        let ids: Vec<_> =
            (run * 100..run * 100 + 100).map(|n| (IdHash(mixed(n)), MessageId(u128::from(n)))).collect();
        let header = RunHeader {
            form: RunForm::Pushed,
            packing: Packing::NONE,
            partition,
            base: Offset(run * 100),
            count: 100,
            bytes: 31_300,
            created: WallTime(run + 1),
            logged: LogTime(run + 1),
        };
        let place = Place { segment: FileNumber(1), position: 4096 + run * 32_000 };
        index.add(&mut spans, &header, &ids, place, true);
    }
    let mut next = 1_000_000_u64;
    let mut absent = || {
        next += BATCH as u64;
        (next..next + BATCH as u64).map(|number| IdHash(mixed(number)))
    };
    let mut group = bench.benchmark_group("a hundred new ids among a million");
    group.throughput(Throughput::Elements(BATCH as u64));
    group.bench_function("one by one", |b| {
        b.iter(|| {
            absent().map(|hash| index.find_resident(partition, hash, LogTime(0)).count()).sum::<usize>()
        });
    });
    group.bench_function("together", |b| b.iter(|| index.may_know(partition, absent(), LogTime(0))));
    group.finish();
    let mut filter = Filter::for_messages(1_000_000);
    (0..1_000_000).for_each(|number| filter.insert(mixed(number) as u64));
    bench.bench_function("filter: ask for an absent key", |b| {
        b.iter(|| {
            next += 1;
            filter.may_hold(mixed(next) as u64)
        });
    });
}

criterion_group!(benches, bytes, index);
criterion_main!(benches);
