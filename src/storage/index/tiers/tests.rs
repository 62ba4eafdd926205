//! The tiers against what segments hold, segment by segment.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{Builder, Leaf};
use crate::io::sim::Chance;
use crate::types::{FileNumber, LogTime};

/// Segments as their index files would say: the key of each message.
#[derive(Default)]
struct Files(BTreeMap<FileNumber, Vec<u64>>);

impl Files {
    fn time(segment: FileNumber) -> LogTime {
        LogTime(segment.0 * 10)
    }

    fn leaf(&self, segment: FileNumber) -> Leaf {
        let keys = &self.0[&segment];
        let mut leaf = Leaf::empty(u32::try_from(keys.len()).unwrap(), Files::time(segment));
        keys.iter().for_each(|key| leaf.insert(*key));
        leaf
    }

    /// Returns a builder with the leaves of the first `count` segments.
    fn load(&self, count: usize) -> Builder {
        let mut builder = Builder::default();
        self.0.keys().take(count).for_each(|segment| builder.insert(*segment, self.leaf(*segment)));
        builder
    }
}

/// Well mixed numbers, each one once.
fn key(number: u64) -> u64 {
    Chance(number).draw()
}

const SEGMENTS: u64 = 1000;
const MESSAGES: u64 = 500;

fn thousand_segments() -> Files {
    let keys = |segment: u64| (0..MESSAGES).map(|message| key(segment * MESSAGES + message)).collect();
    Files((1..=SEGMENTS).map(|segment| (FileNumber(segment), keys(segment))).collect())
}

/// Over a thousand segments: an id that is nowhere leads to hardly any index file, one that is somewhere to its own, and
/// the filters take about three bytes per message.
#[test]
fn a_thousand_segments_are_asked_at_once() {
    let files = thousand_segments();
    let tiers = files.load(usize::MAX).tiers();
    let messages = SEGMENTS * MESSAGES;
    let bytes = tiers.bytes() as f64 / messages as f64;
    assert!((3.0..3.5).contains(&bytes), "{bytes} bytes per message");

    let (mut all, mut most) = (0, 0);
    let absent = 4_000;
    for number in 0..absent {
        let found = tiers.candidates(key(1 << 40 | number), LogTime(0)).len();
        all += found;
        most = most.max(found);
    }
    assert!(most <= 4, "{most} index files for one id that is nowhere");
    let mean = all as f64 / absent as f64;
    assert!(mean < 0.03, "{mean} index files for each id that is nowhere");
    assert!(all > 0, "filters that never err are no filters: the test asks too little");

    let mixed: Vec<u64> = (0..501).map(|number| key(number * 2003)).collect();
    for not_before in [0, 5_000, 9_950, 20_000].map(LogTime) {
        let one_by_one = mixed.iter().map(|keys| !tiers.candidates(*keys, not_before).is_empty());
        assert!(one_by_one.eq(tiers.may_hold_each(&mixed, not_before)), "a batch differs at {not_before:?}");
    }

    for (segment, keys) in files.0.iter().step_by(7) {
        for key in keys.iter().step_by(101) {
            let found = tiers.candidates(*key, LogTime(0));
            assert!(found.contains(segment), "{segment} denies what it holds");
            assert!(found.len() <= 4);
        }
    }
}

#[test]
fn old_segments_are_not_asked() {
    let files = thousand_segments();
    let tiers = files.load(40).tiers();
    let first = FileNumber(7);
    let keys = files.0[&first][3];
    assert_eq!(tiers.candidates(keys, Files::time(first)).as_slice(), [first]);
    assert!(!tiers.candidates(keys, LogTime(Files::time(first).0 + 1)).contains(&first));
    assert!(!tiers.knows(FileNumber(41)));
}

/// What happens to the segments.
#[derive(Clone, Debug)]
enum Event {
    /// A segment is sealed, after so many numbers that were passed over.
    Seal(u64),
    /// One of them is sealed late, its index was not written in time.
    Late(usize),
    Remove(usize),
    /// The daemon restarts, and loads the leaves of this many segments.
    Restart(usize),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => prop_oneof![9 => Just(0_u64), 1 => 1..20_u64].prop_map(Event::Seal),
        2 => any::<usize>().prop_map(Event::Late),
        2 => any::<usize>().prop_map(Event::Remove),
        1 => (0..40_usize).prop_map(Event::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::effort::cases(20), failure_persistence: None, ..ProptestConfig::default() })]

    /// Whatever the order of sealing, loading and removing: who holds an id is a candidate or unknown, and
    /// what is gone is never one. Copies that were handed out stay as they were.
    #[test]
    fn nobody_who_holds_an_id_is_denied(events in proptest::collection::vec(event(), 1..400)) {
        let mut files = Files::default();
        let mut builder = Builder::default();
        let (mut late, mut next) = (BTreeSet::new(), 1);
        let mut old = None;
        for event in events {
            match event {
                Event::Seal(skipped) => {
                    for number in next..next + skipped {
                        late.insert(FileNumber(number));
                    }
                    let segment = FileNumber(next + skipped);
                    next = segment.0 + 1;
                    files.0.insert(segment, (0..5).map(|message| key(segment.0 * 5 + message)).collect());
                    builder.insert(segment, files.leaf(segment));
                }
                Event::Late(which) if !late.is_empty() => {
                    let segment = *late.iter().nth(which % late.len()).unwrap();
                    late.remove(&segment);
                    files.0.insert(segment, (0..5).map(|message| key(segment.0 * 5 + message)).collect());
                    builder.insert(segment, files.leaf(segment));
                }
                Event::Remove(which) if !files.0.is_empty() => {
                    let segment = *files.0.keys().nth(which % files.0.len()).unwrap();
                    files.0.remove(&segment);
                    builder.remove(segment);
                }
                Event::Late(_) | Event::Remove(_) => {}
                Event::Restart(count) => builder = files.load(count),
            }
            let tiers = builder.tiers();
            for (segment, keys) in &files.0 {
                for key in keys {
                    let found = tiers.candidates(*key, Files::time(*segment));
                    prop_assert!(found.contains(segment) || !tiers.knows(*segment), "{} of {:?}", key, segment);
                    prop_assert!(found.iter().all(|found| files.0.contains_key(found)));
                    prop_assert!(found.is_sorted_by(|one, other| one > other));
                }
            }
            old.get_or_insert((tiers, files.0.clone()));
        }
        if let Some((tiers, files)) = old {
            for (segment, keys) in &files {
                let found = tiers.candidates(keys[0], LogTime(0));
                prop_assert!(found.contains(segment) || !tiers.knows(*segment));
            }
        }
    }
}
