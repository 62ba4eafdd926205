//! The Raft log under power cuts and corruption, on the simulated disk.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::Path;

use comb_storage::engine::replicated::{Commit, Mark};
use comb_storage::io::sim::{Chance, Crash, Faults, SimDisk, SimFs};
use comb_storage::io::{BLOCK_BYTES, Clock};
use comb_storage::types::{LogTime, Seq};

use super::*;
use crate::replication::membership::{Member, Members, Step};
use crate::replication::wire::Payload;

fn place(disk: &SimDisk, seed: u64) -> Place<SimFs> {
    let ids = IdSource::seeded(Clock::manual(0, 0).0, seed);
    Place::new(disk.fs(), Layout::new(Path::new("/data")), ids, 40 << 10)
}

fn base(id: NodeId) -> Base {
    let members = Members(vec![Member { id, address: "a:1".into(), is_voter: true }]);
    let geometry =
        Some(Geometry { segment_bytes: 1 << 20, cursor_file_bytes: 1 << 19, atomic_group_bytes: 1 << 18 });
    Base { cluster: 9, index: 1, term: 1, members, geometry, ..Base::default() }
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let mark = Mark { seq: Seq(index), segment: FileNumber(1), log_time: LogTime(term) };
    let (deltas, messages) = (vec![term as u8; 3].into(), vec![index as u8; bytes].into());
    Entry {
        index,
        term,
        payload: Payload::Commit(Commit { mark, position: 4096, runs: 1, records: 2, deltas, messages }),
    }
}

/// Reads every entry from the files.
fn contents(log: &mut RaftLog<SimFs>) -> Vec<Entry> {
    log.entries.evict(u64::MAX);
    let indexes = log.entries.base().index + 1..=log.entries.last_index();
    indexes.flat_map(|index| log.read(index, index + 1, 0).unwrap()).collect()
}

fn reopen(disk: &SimDisk, how: Crash, seed: u64) -> Result<RaftLog<SimFs>, LogError> {
    disk.settle(how);
    disk.crash_after(u64::MAX);
    RaftLog::open(place(disk, seed)).map(Option::unwrap)
}

fn zero_block(disk: &SimDisk, path: &Path, position: u64) {
    let file = disk.fs().open(path, OpenMode::Write).unwrap();
    file.write_at(position, &AlignedBuf::zeroed(BLOCK_BYTES)).unwrap();
    file.sync_data().unwrap();
}

#[test]
fn a_crash_at_any_operation_keeps_the_state_before_or_after_the_last_batch() {
    let mut purged = 0;
    for seed in 0..40 {
        let (disk, mut chance) = (SimDisk::new(seed, Faults::crashes_only()), Chance::new(seed, 1));
        let mut log = RaftLog::create(place(&disk, chance.draw()), 3, base).unwrap();
        let (node, mut durable) = (log.node(), (log.hard(), Vec::<Entry>::new()));
        for _ in 0..12 {
            disk.crash_after(chance.below(40));
            let attempted = loop {
                let (mut hard, mut entries) = durable.clone();
                let mut next = entries.last().map_or(2, |last| last.index + 1);
                if chance.one_in(4) {
                    (hard.term, hard.vote) = (hard.term + 1, chance.draw());
                    next -= chance.below(next - hard.commit);
                }
                hard.commit += chance.below(next - hard.commit);
                let new: Vec<Entry> = (next..=next + chance.below(3))
                    .map(|index| entry(index, hard.term, chance.index(9000)))
                    .collect();
                entries.retain(|old| old.index < next);
                entries.extend(new.clone());
                log.set_purgeable(hard.commit, u64::MAX);
                match log.append(hard, new) {
                    Ok(()) => durable = (hard, entries),
                    Err(_) => break (hard, entries),
                }
            };
            drop(log);
            log = reopen(&disk, if chance.one_in(3) { Crash::Kill } else { Crash::Power }, chance.draw())
                .unwrap();
            if log.hard() == attempted.0 && contents(&mut log).last() == attempted.1.last() {
                durable = attempted;
            }
            let first = log.entries.base().index;
            let kept: Vec<Entry> = durable.1.iter().filter(|entry| entry.index > first).cloned().collect();
            assert_eq!((log.node(), log.hard()), (node, durable.0), "seed {seed}");
            assert!(first <= durable.0.commit && contents(&mut log) == kept, "seed {seed}");
        }
        purged += log.entries.base().index;
        assert!(disk.used_bytes() < 1 << 20, "obsolete files are removed");
    }
    assert!(purged > 1000, "{purged}");
}

/// The ninth counterexample of the design: a corrupt newest record must not bring back an older vote.
#[test]
fn no_corrupt_block_makes_a_node_forget_its_vote() {
    let voted = Hard { term: 5, vote: 77, commit: 1 };
    let (mut kept, mut detected) = (0, 0);
    for block in 0..4 {
        let disk = SimDisk::new(1, Faults::none());
        let mut log = RaftLog::create(place(&disk, 1), 3, base).unwrap();
        log.append(Hard { term: 1, vote: 0, commit: 1 }, vec![entry(2, 1, 10)]).unwrap();
        log.append(voted, Vec::new()).unwrap();
        zero_block(&disk, &log.place.path(FileNumber(1)), block * file::BLOCK);
        match reopen(&disk, Crash::Power, 2) {
            Ok(log) => kept += u32::from(log.hard() == voted),
            Err(error) => detected += u32::from(matches!(error, LogError::Corrupt { .. })),
        }
    }
    assert_eq!((kept, detected), (1, 3));
}

#[test]
fn corruption_at_the_end_of_an_earlier_file_and_a_missing_file_are_named() {
    for is_missing in [false, true] {
        let disk = SimDisk::new(1, Faults::none());
        let mut log = RaftLog::create(place(&disk, 1), 3, base).unwrap();
        log.append(log.hard(), vec![entry(2, 1, 10)]).unwrap();
        let path = reopen(&disk, Crash::Kill, 2).unwrap().place.path(FileNumber(1));
        match is_missing {
            true => disk.fs().remove(&path).unwrap(),
            false => zero_block(&disk, &path, file::BLOCK),
        }
        let error = reopen(&disk, Crash::Kill, 3).err().unwrap();
        assert!(matches!(&error, LogError::Corrupt { path: named, .. } if *named == path), "{error}");
    }
}

#[test]
fn version_1_is_written_and_read_as_in_its_fixture() {
    const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/raft/v1/0000000000000001.log");
    let disk = SimDisk::new(1, Faults::none());
    let mut log = RaftLog::create(place(&disk, 1), 3, base).unwrap();
    let learner = Member { id: NodeId(4), address: "b:2".into(), is_voter: false };
    let others =
        [Payload::Empty, Payload::Members(Step::Set(learner)), Payload::Members(Step::Remove(NodeId(4)))];
    let mut entries = vec![entry(2, 1, 20)];
    entries.extend((3..).zip(others).map(|(index, payload)| Entry { index, term: 1, payload }));
    let hard = Hard { term: 1, vote: 0, commit: 3 };
    log.append(hard, entries.clone()).unwrap();
    let written = disk.contents(&log.place.path(FileNumber(1))).unwrap();
    let filling = written.strip_prefix(FIXTURE).expect("the format changed; raise its version");
    assert!(filling.iter().all(|byte| *byte == 0));
    let node = log.node();
    let mut log = reopen(&disk, Crash::Power, 2).unwrap();
    assert_eq!((log.hard(), log.entries.base()), (hard, &base(node)));
    assert_eq!(contents(&mut log), entries);
}

#[test]
fn version_2_is_read_and_written_as_in_its_fixture() {
    const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/raft/v2/0000000000000001.log");
    let (header, format, _) =
        Header::parse(Path::new("fixture"), &bytes::Bytes::from_static(FIXTURE)).unwrap();
    assert_eq!((format, header.base.members.0.len()), (4, 1));
    assert!(header.to_blocks(format).as_slice() == FIXTURE, "the format changed; raise its version");
}

#[test]
fn version_3_is_read_and_written_as_in_its_fixture() {
    const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/raft/v3/0000000000000001.log");
    let (header, format, end) =
        Header::parse(Path::new("fixture"), &bytes::Bytes::from_static(FIXTURE)).unwrap();
    assert_eq!((format, header.base.members.0.len(), end), (6, 1, FIXTURE.len() as u64));
    assert!(header.to_blocks(format).as_slice() == FIXTURE, "the format changed; raise its version");
}

#[test]
fn a_raised_format_version_survives_a_power_cut() {
    let disk = SimDisk::new(1, Faults::none());
    let mut log = RaftLog::create(place(&disk, 1), 3, base).unwrap();
    log.append(log.hard(), vec![entry(2, 1, 20)]).unwrap();
    log.raise_format(6).unwrap();
    let mut log = reopen(&disk, Crash::Power, 2).unwrap();
    assert_eq!((log.format(), contents(&mut log)), (6, vec![entry(2, 1, 20)]));
}

#[test]
fn a_node_outside_any_cluster_forgets_the_format_version() {
    const NEXT: u16 = comb_storage::format::FORMAT_VERSION + 1;
    let disk = SimDisk::new(1, Faults::none());
    RaftLog::create_blank(place(&disk, 1)).unwrap().raise_format(NEXT).unwrap();
    let log = comb_storage::format::with_newest_version(NEXT, || reopen(&disk, Crash::Power, 2)).unwrap();
    assert_eq!(log.format(), OLDEST_CLUSTER_VERSION);
}

#[test]
fn a_newer_format_version_or_an_unknown_entry_is_not_corruption() {
    for has_unknown_entry in [false, true] {
        let disk = SimDisk::new(1, Faults::none());
        let mut log = RaftLog::create(place(&disk, 1), 3, base).unwrap();
        if has_unknown_entry {
            log.append(log.hard(), vec![Entry { index: 2, term: 1, payload: Payload::Empty }]).unwrap();
            let (file, extent) = (log.files.back().unwrap(), log.entries.slot(2).unwrap().extent);
            let mut bytes = disk.contents(&log.place.path(file.number)).unwrap().to_vec();
            let record = bytes.get_mut(extent.position as usize..extent.end() as usize).unwrap();
            let (hash, hashed) = record.split_at_mut(8);
            *hashed.last_mut().unwrap() = 99;
            let seed = file.salt.wrapping_add(extent.position);
            hash.copy_from_slice(&xxhash_rust::xxh3::xxh3_64_with_seed(hashed, seed).to_le_bytes());
            file.file.write_at(0, &AlignedBuf::from(&bytes[..])).unwrap();
        } else {
            log.raise_format(comb_storage::format::FORMAT_VERSION + 1).unwrap();
        }
        let error = reopen(&disk, Crash::Kill, 2).err().unwrap();
        assert!(matches!(error, LogError::Newer { .. }), "{error}");
    }
}
