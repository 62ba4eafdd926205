//! Row tables against a plain map, and their checkpoints.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use comb_storage::engine::{Machine, Snapshot};
use comb_storage::format::DecodeError;
use comb_storage::format::checkpoint::{CHUNK_TARGET_BYTES, CheckpointInfo, Decoder, Encoder};
use comb_storage::format::record::{Record, Records};
use comb_storage::format::row::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq};
use testkit::chance::Chance;

use super::*;

type Model = BTreeMap<(Space, Vec<u8>), Row>;

/// Applies a random record to the state and the model, and returns it encoded.
fn change(random: &mut Chance, state: &mut State, model: &mut Model) -> Vec<u8> {
    let space = Space::ALL[random.index(3)];
    let key = format!("n{}\0{}", random.between(0, 3), random.between(0, 11)).into_bytes();
    let deadline = (random.between(0, 2) > 0).then(|| WallTime(random.between(0, 3)));
    let row = Row::new(&key, &vec![7; random.index(9)], random.between(0, 2), deadline);
    let record = if random.between(0, 2) == 0 {
        model.remove(&(space, key.clone()));
        RowRecord::remove(space, &key)
    } else {
        model.insert((space, key.clone()), row.clone());
        row.record(space)
    };
    state.apply_row(&record);
    let mut encoded = Vec::new();
    record.encode(&mut encoded);
    assert!(encoded.len() as u64 <= row.record_bytes());
    encoded
}

fn assert_matches(state: &State, model: &Model) {
    for space in Space::ALL {
        let table = state.rows(*space);
        let mut rows: Vec<_> = model.iter().filter(|(key, _)| key.0 == *space).map(|(_, row)| row).collect();
        assert_eq!(Vec::from_iter(table.scan(b"", None)), rows);
        let names = rows.iter().filter(|_| *space == Space::KeyValue).map(|row| namespace_of(row.key()));
        let bytes: u64 = rows.iter().map(|row| row.memory_bytes()).sum();
        assert_eq!(
            table.memory_bytes(),
            bytes + BTreeSet::from_iter(names).len() as u64 * memory_bytes(2, 0)
        );
        assert!(
            table.namespaces(b"").all(|(name, usage)| table.scan(name, None).count() as u64 == usage.rows)
        );
        rows.retain(|row| row.deadline().is_some());
        rows.sort_by_key(|row| (row.deadline(), row.version()));
        assert_eq!(Vec::from_iter(table.by_deadline()), rows);
    }
}

#[test]
fn a_checkpoint_taken_during_changes_and_their_replay_rebuild_the_tables() {
    for seed in 0..100 {
        let (mut random, mut state, mut model) = (Chance::new(seed), State::default(), Model::new());
        for _ in 0..seed * 3 {
            change(&mut random, &mut state, &mut model);
        }
        let (mut snapshot, mut checkpoint, mut log) = (Snapshot::default(), Vec::new(), Vec::new());
        while !snapshot.slice(&state, 1 + random.index(5), &mut |record| record.encode(&mut checkpoint)) {
            log.extend((0..seed % 4).flat_map(|_| change(&mut random, &mut state, &mut model)));
        }
        let mut recovered = State::default();
        recovered.set_catching_up(true);
        for record in Records::new(&[checkpoint, log].concat()) {
            recovered.apply_record(&record.unwrap()).unwrap();
        }
        recovered.set_catching_up(false);
        assert_matches(&state, &model);
        assert_matches(&recovered, &model);
    }
}

#[test]
fn the_largest_row_fits_a_checkpoint_after_an_almost_full_chunk() {
    let (log, seq) = (LogId(1), Seq(1));
    let mut encoder = Encoder::new(log, seq);
    for (key_bytes, value_bytes) in [(1, CHUNK_TARGET_BYTES - 100), (KEY_BYTES_MAX, VALUE_BYTES_MAX)] {
        let row = Row::new(&vec![1; key_bytes], &vec![2; value_bytes], 3, Some(WallTime(4)));
        encoder.push_record(&Record::Row(row.record(Space::Timers)));
    }
    let (log_time, last_stamp, segment) = (LogTime(0), WallTime(3), FileNumber(1));
    let info = CheckpointInfo {
        seq,
        until: seq,
        log_time,
        last_stamp,
        cursor_file: 1,
        records: 0,
        segment,
        segment_position: 0,
    };
    let ending = encoder.finish(info, Epoch(1));
    let file = [ending.header, ending.bytes].concat();
    let read = |at: u64, bytes: usize| Ok::<_, DecodeError>(&file[at as usize..][..bytes]);
    assert_eq!(Decoder::new(read, ending.file_bytes, log, seq).unwrap().info().records, 2);
}
