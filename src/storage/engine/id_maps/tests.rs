//! The keeper on a simulated disk, checked against the ids that each segment holds.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::path::Path;

use super::*;
use crate::format::index::{self, RunRow, id_key};
use crate::format::run::Packing;
use crate::index::search::IdQuery;
use crate::index::tiers::Candidates;
use crate::index::{Found, Index, Lookup};
use crate::io::sim::{Chance, Crash, Damage, Faults, SimDisk, SimFs};
use crate::types::{IdHash, MessageId, Offset, PartitionId, WallTime};

const LOG: LogId = LogId(7);
const PARTITION: PartitionId = PartitionId(1);

/// Segment n was written at log time n.
struct Node {
    medium: SimDisk,
    fs: SimFs,
    layout: Layout,
    /// The hashes in each segment.
    segments: BTreeMap<u64, std::ops::Range<u128>>,
    next_hash: u128,
    needs: Needs,
    index: Index,
    filters: Builder,
    keeper: Option<IdMapManager<<SimFs as Fs>::File>>,
}

impl Node {
    fn new(seed: u64, bytes: u64) -> Node {
        let (medium, layout) = (SimDisk::new(seed, Faults::none()), Layout::new(Path::new("/data")));
        let needs = Needs { window: LogTime(0), ledger: LogTime(u64::MAX), reach: Reach::default(), bytes };
        let (fs, (segments, index, filters)) = (medium.fs(), Default::default());
        layout.create(&fs).unwrap();
        let mut node =
            Node { medium, fs, layout, segments, next_hash: 0, needs, index, filters, keeper: None };
        node.restart(Crash::Kill);
        node
    }

    fn restart(&mut self, how: Crash) {
        self.medium.crash();
        self.medium.settle(how);
        (self.fs, self.index, self.filters) = (self.medium.fs(), Index::default(), Builder::default());
        for number in self.segments.keys() {
            let file = index_file::open(&self.fs, &self.layout, LOG, FileNumber(*number)).unwrap();
            self.index.attach_segment(file.info());
        }
        let disk = Disk { fs: &self.fs, layout: &self.layout, log: LOG, keep_free: 0 };
        self.keeper = Some(IdMapManager::open(&disk, self.needs, 2, self.index.members(), &mut self.filters));
        self.index.set_tiers(self.filters.tiers());
    }

    fn write_index(&mut self, number: u64, count: u32) {
        let hashes = self.next_hash..self.next_hash + u128::from(count);
        let ids: Vec<_> = hashes.clone().map(|hash| (IdHash(hash), MessageId(hash))).collect();
        let mut builder = index::Builder::new(LOG, FileNumber(number));
        let run = RunRow {
            partition: PARTITION,
            base: Offset(0),
            count,
            bytes: hashes.end as u32,
            created: WallTime(1),
            logged: LogTime(number),
            position: 4096,
            first_id: 0,
            bare: false,
            packing: Packing::NONE,
        };
        builder.push_run(run, &ids);
        index_file::store(&self.fs, &self.layout, FileNumber(number), builder).unwrap();
        self.next_hash = hashes.end;
        self.segments.insert(number, hashes);
    }

    fn seal(&mut self, number: u64, count: u32) {
        self.write_index(number, count);
        let file = index_file::open(&self.fs, &self.layout, LOG, FileNumber(number)).unwrap();
        self.index.attach_segment(file.info());
        self.keeper.as_mut().unwrap().sealed(FileNumber(number), &Leaf::empty(count, LogTime(number)));
    }

    /// Returns whether the work ended within this many steps.
    fn work(&mut self, steps: u64) -> bool {
        let disk = Disk { fs: &self.fs, layout: &self.layout, log: LOG, keep_free: 0 };
        let keeper = self.keeper.as_mut().unwrap();
        keeper.set_needs(self.needs);
        (0..steps).any(|_| {
            let (has_changed, has_more) = keeper.step(&disk, &mut self.filters);
            if has_changed {
                self.index.set_tiers(self.filters.tiers());
            }
            !has_more
        })
    }

    /// The index files that a search reads, and the number of maps that it has read.
    fn search(&self, hash: u128, since: u64) -> (Candidates, usize) {
        let query = IdQuery { since: LogTime(since), ..IdQuery::newest(PARTITION, IdHash(hash)) };
        let mut results = hashbrown::HashMap::new();
        self.index.segments_for(&query, None, &mut |lookup| {
            let Lookup::Map { map, .. } = lookup else { return None };
            let file = MapFile::open(&self.fs, (&self.layout, LOG), map, OpenMode::Read);
            let segments = file.and_then(|file| file.find(id_key(PARTITION, query.hash)));
            results.insert(lookup, segments.map_or(Found::UnreadableMap, Found::Segments));
            None
        });
        (self.index.segments_for(&query, None, &mut |lookup| results.get(&lookup)), results.len())
    }

    fn assert_finds(&self, every: usize) {
        for (number, hashes) in &self.segments {
            let ids = hashes.clone().step_by(every);
            assert!(
                !self.index.may_know(PARTITION, ids.clone().map(IdHash), LogTime(*number)).contains(&false)
            );
            ids.for_each(|hash| {
                assert!(self.search(hash, *number).0.contains(&FileNumber(*number)), "{hash}")
            });
        }
    }

    /// The file reads for 1,000 new ids.
    fn useless_reads(&self, since: u64) -> usize {
        (0..1000)
            .map(|hash| self.search(1 << 100 | hash, since))
            .map(|(files, maps)| files.len() + maps)
            .sum()
    }

    fn map_files(&self) -> Vec<PathBuf> {
        self.medium.files().into_iter().filter(|path| path.starts_with(self.layout.id_maps_dir())).collect()
    }

    fn slow(&self) -> Option<Slow> {
        self.keeper.as_ref().unwrap().status.slow.clone()
    }
}

#[test]
fn a_sliding_window_keeps_few_maps_and_a_restart_writes_none() {
    let mut node = Node::new(1, 1 << 20);
    for number in 1..=200_u64 {
        node.seal(number, 1500);
        node.needs.window = LogTime(number.saturating_sub(119));
        assert!(node.work(100));
        assert!(node.map_files().len() <= 10, "{:?}", node.map_files());
    }
    let files = node.map_files();
    let bytes: usize = files.iter().map(|path| node.medium.contents(path).unwrap().len()).sum();
    assert!(bytes < 120 * 1500 * 13, "{bytes}");
    node.restart(Crash::Power);
    node.assert_finds(499);
    assert!(node.work(100));
    assert_eq!(node.map_files(), files);
    assert!(node.useless_reads(81) < 5);
    node.assert_finds(97);
}

#[test]
fn filters_follow_the_budget_and_the_searches() {
    let mut node = Node::new(2, 1 << 20);
    (1..=26).for_each(|number| node.seal(number, 1000));
    node.needs.reach = Reach { usual: None, frequent: Some(LogTime(0)), is_slow: true };
    // The segments end up in maps of 18, 6 and 2. Without filters, each id reads all three.
    for (bytes, reads) in [(1 << 20, 0..5), (40_000, 5..900), (0, 3000..3001), (1 << 20, 0..5)] {
        node.needs.bytes = bytes;
        assert!(node.work(500) && node.work(1));
        assert!(node.filters.tiers.bytes() <= bytes);
        assert!(reads.contains(&node.useless_reads(0)), "{} with {bytes}", node.useless_reads(0));
        assert_eq!(node.slow(), (bytes < 1 << 20).then_some(Slow::Memory { ids: 26_000, bytes: 86_666 }));
        node.assert_finds(97);
    }
    // Time-ordered ids need only the newest map.
    (node.needs.bytes, node.needs.reach.usual) = (25_000, Some(LogTime(25)));
    assert!(node.work(500) && node.filters.tiers.bytes() <= 25_000);
    assert!(node.useless_reads(25) < 5);
}

#[test]
fn a_filter_shrinks_as_its_ids_expire() {
    let mut node = Node::new(2, 1 << 20);
    (1..=26).for_each(|number| node.seal(number, 1000));
    assert!(node.work(500));
    node.needs.window = LogTime(7);
    assert!(node.work(500));
    assert!(node.filters.tiers.bytes() <= 20_000 * 10 / 3, "{}", node.filters.tiers.bytes());
    assert!(node.useless_reads(7) < 5);
    node.assert_finds(1);
}

#[test]
fn a_sudden_loss_of_memory_leaves_every_map_a_filter() {
    let mut node = Node::new(2, 1 << 20);
    (1..=26).for_each(|number| node.seal(number, 1000));
    assert!(node.work(500));
    node.needs.bytes = 55_000;
    node.work(1);
    assert!(node.filters.tiers.bytes() <= 55_000);
    assert!(node.useless_reads(0) < 100, "{}", node.useless_reads(0));
    node.assert_finds(1);
}

#[test]
fn a_full_disk_is_reported_and_the_next_seal_tries_again() {
    let mut node = Node::new(3, 1 << 20);
    (1..=4).for_each(|number| node.seal(number, 1000));
    node.needs.reach = Reach { usual: None, frequent: Some(LogTime(0)), is_slow: true };
    node.medium.set_faults(Faults { capacity_bytes: node.medium.used_bytes() + 4096, ..Faults::none() });
    assert!(node.work(100) && node.map_files().is_empty());
    assert!(matches!(node.slow(), Some(Slow::Failed(_))));
    node.medium.set_faults(Faults::none());
    node.seal(5, 1000);
    assert!(node.work(100));
    assert_eq!((node.map_files().len(), node.slow()), (2, None));
}

#[test]
fn headers_and_equal_keys_can_span_pages() {
    let node = Node::new(4, 0);
    node.fs.create_dir(&node.layout.id_maps_dir()).unwrap();
    for (count, key) in [(255, 0), (511, u64::MAX), (1200, 1 << 63), (1022, u64::MAX)] {
        let members: Vec<_> = (1..=count).map(|number| (FileNumber(number), 1)).collect();
        let entries: Vec<_> = (1..=count).map(|position| key >> 16 << 16 | position).collect();
        let file = node.fs.open(&node.layout.id_map(count), OpenMode::Create).unwrap();
        let mut writer = MapWriter::new(file, LOG, count, &members);
        writer.extend(&entries).and_then(|()| writer.finish()).unwrap();
        let mut file = MapFile::open(&node.fs, (&node.layout, LOG), count, OpenMode::Read).unwrap();
        assert!(file.find(key).unwrap().iter().eq(members.iter().map(|member| &member.0)));
        assert!(file.find(key ^ 1 << 16).unwrap().is_empty());
        let mut scanned = Vec::new();
        while file.scan(&mut scanned).unwrap() {}
        assert_eq!(scanned, entries);
    }
}

#[test]
fn no_fault_hides_an_id_and_the_maps_recover() {
    for seed in 0..20 {
        let (mut node, mut random) = (Node::new(seed, 1 << 20), Chance(seed));
        for number in 1..=40 {
            node.seal(number, 1 + (random.draw() % 400) as u32);
            let (earlier, files) = (1 + random.draw() % number, node.map_files());
            match (random.draw() % 10, files.get(earlier as usize % files.len().max(1))) {
                (0, Some(path)) => node.fs.remove(path).unwrap(),
                (1, Some(path)) => assert!(node.medium.damage(path, Damage::FlipBit)),
                (2, _) => node.needs.bytes = 1 << (random.draw() % 20),
                (3, _) => node.needs.window = LogTime(earlier),
                (4, _) => node.restart(Crash::Power),
                // A snapshot gives the number of a segment to another one.
                (5, _) => {
                    node.write_index(earlier, 100);
                    node.restart(Crash::Kill);
                }
                (6, _) => {
                    node.segments.remove(&earlier);
                    node.index.drop_segments(FileNumber(earlier), FileNumber(earlier));
                    node.keeper.as_mut().unwrap().dropped(FileNumber(earlier));
                }
                (7, _) => {
                    node.medium.set_faults(Faults { read_one_in: 9, write_one_in: 3, ..Faults::none() })
                }
                _ => {}
            }
            node.work(random.draw() % 16);
            node.medium.set_faults(Faults::none());
            node.assert_finds(199);
        }
        (node.needs.bytes, node.needs.window) = (1 << 20, LogTime(0));
        node.seal(41, 1);
        assert!(node.work(500) && node.useless_reads(0) < 50, "seed {seed}");
        assert_eq!(node.index.unknown().count(), 0, "seed {seed}");
    }
}
