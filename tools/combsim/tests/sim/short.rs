//! Known bugs, then histories by the thousand: which decisions of recovery they reach, and what they write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use comb_storage::engine::recovery::marks::{self, Mark};
use comb_storage::format::delta;
use comb_storage::format::frame::FrameKind;
use comb_storage::format::run::RunForm;
use combsim::audit::Kinds;
use combsim::damage::Hurt;
use combsim::failure::{Failure, Invariant};
use combsim::history::{Broken, History};
use combsim::profile::SMALL_MEMORY;
use combsim::world::Finished;

/// Decisions that one history in some thousands reaches.
const RARE: [Mark; 3] = [Mark::SegmentSealed, Mark::SegmentUnsealed, Mark::DroppedEnd];

/// This many histories reach every other decision and every kind of record. CI runs more.
const ENOUGH: u64 = 1_000;

/// With so many histories all decisions are reached.
const MANY: u64 = 10_000;

/// Histories of the short run; `COMBSIM_SEEDS` asks for another number.
fn seeds() -> u64 {
    std::env::var("COMBSIM_SEEDS").map_or(testkit::effort::cases(50).into(), |text| text.parse().unwrap())
}

/// The same for the histories with little memory and with removed partitions, from `COMBSIM_ORDER_SEEDS`. They are slower.
fn order_seeds() -> u64 {
    std::env::var("COMBSIM_ORDER_SEEDS").map_or(50, |text| text.parse().unwrap())
}

/// Runs histories in two threads; what kinds of things they left on their disks, and the marks.
fn run(histories: &[History]) -> (Kinds, BTreeMap<Mark, u64>) {
    let next = AtomicUsize::new(0);
    let work = || {
        let (mut kinds, mut failures) = (Kinds::new(), Vec::new());
        while let Some(history) = histories.get(next.fetch_add(1, Ordering::Relaxed)) {
            match history.run() {
                Ok(finished) => kinds.extend(finished.kinds),
                Err(broken) => failures.push(format!("{history}: {}", broken.failure)),
            }
        }
        (kinds, failures, marks::take())
    };
    let (mut kinds, mut failures, mut hits) = (Kinds::new(), Vec::new(), BTreeMap::new());
    std::thread::scope(|scope| {
        for half in [scope.spawn(work), scope.spawn(work)] {
            let (seen, failed, marks) = half.join().unwrap();
            kinds.extend(seen);
            failures.extend(failed);
            marks.into_iter().for_each(|(mark, count)| *hits.entry(mark).or_default() += count);
        }
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    (kinds, hits)
}

/// The histories of `bugs.txt`.
fn known_bugs() -> Vec<History> {
    let lines = include_str!("../../bugs.txt").lines().filter(|line| !line.starts_with('#'));
    let words = lines.map(|line| line.split(' ').next().unwrap());
    let each = words.flat_map(|word| match word.strip_suffix("+*") {
        Some(seed) => Hurt::ALL.iter().map(|hurt| format!("{seed}+{hurt:?}")).collect(),
        None => vec![word.to_owned()],
    });
    each.map(|word| word.parse().unwrap()).collect()
}

#[test]
fn histories_keep_every_rule_and_reach_every_decision_and_kind_of_record() {
    run(&known_bugs());
    let (kinds, hits) = run(&(0..seeds()).flat_map(History::of).collect::<Vec<_>>());
    println!("{hits:?}");
    if seeds() < ENOUGH {
        return println!("the rules hold; COMBSIM_SEEDS={ENOUGH} also checks what the histories reach");
    }
    let missed: BTreeSet<Mark> = Mark::ALL.into_iter().filter(|mark| !hits.contains_key(mark)).collect();
    let excused: BTreeSet<Mark> = if seeds() < MANY { RARE.into_iter().collect() } else { BTreeSet::new() };
    assert!(missed.is_subset(&excused), "missed: {missed:?}, reached: {hits:?}");
    let records = (0..=u8::MAX).filter(|kind| delta::is_known(*kind)).map(|kind| ("record", kind));
    let runs = [RunForm::Pushed, RunForm::Moved, RunForm::Bare].map(|form| ("run", form as u8));
    let frames = [FrameKind::Commit, FrameKind::Seal, FrameKind::Noop].map(|kind| ("frame", kind as u8));
    let all = records.chain(runs).chain(frames).chain([("packed run", 1), ("compressed file", 6)]);
    let missed: Vec<_> = all.filter(|kind| !kinds.contains(kind)).collect();
    assert!(
        missed.is_empty(),
        "no history wrote any of {missed:?}; docs/internals/FORMAT.md names the kinds"
    );
}

#[test]
fn histories_with_little_memory_are_rejected_without_loss_and_always_restart() {
    let (mut rejected, mut failures) = (0, Vec::new());
    let count = 2 * order_seeds();
    for seed in SMALL_MEMORY..SMALL_MEMORY + count {
        match (History { seed, hurt: None, steps: None }).run() {
            Ok(finished) => rejected += u64::from(finished.stats.memory_rejections > 0),
            Err(broken) => failures.push(format!("{seed}: {}", broken.failure)),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(rejected >= count / 5, "{rejected} of {count} reached their limit");
}

/// Plays a history under a rule that does not hold: nobody gets a message once a process has died.
fn under_a_false_rule(history: &History) -> Result<Finished, Box<Broken>> {
    let finished = history.run()?;
    // Each history ends with one more start.
    if finished.stats.starts < 3 || finished.stats.delivered == 0 {
        return Ok(finished);
    }
    let failure = Failure::new(Invariant::Progress, format!("{:?}", finished.stats));
    Err(Box::new(Broken { history: History { steps: Some(finished.steps), ..history.clone() }, failure }))
}

#[test]
fn a_failure_is_made_short_and_stays_the_same() {
    for seed in [3, 5, 8] {
        let long = under_a_false_rule(&seed.to_string().parse().unwrap()).unwrap_err();
        assert!(long.len() >= 100, "{}", long.len());
        let place = long.failure.place;
        let short = long.shrunk(under_a_false_rule);
        println!("{} steps: {}", short.len(), short.history);
        assert!(short.len() <= 20, "{} steps of seed {seed} are left", short.len());
        let again = under_a_false_rule(&short.history.to_string().parse().unwrap()).unwrap_err();
        assert_eq!((again.failure.place, again.history), (place, short.history));
    }
}

#[test]
fn the_same_seed_makes_the_same_history_and_the_same_bytes() {
    for seed in 0..50 {
        assert_eq!(combsim::run(seed).unwrap(), combsim::run(seed).unwrap(), "seed {seed}");
    }
}

#[test]
fn queue_policies_hold_across_crashes() {
    for seed in 0..seeds().div_ceil(20) {
        combsim::policies::run(seed).unwrap_or_else(|failure| panic!("policy history {seed}: {failure}"));
    }
}

#[test]
fn removed_partitions_keep_their_duplicates_and_acks_across_crashes() {
    let run =
        |seed| combsim::orders::run(seed).unwrap_or_else(|failure| panic!("order history {seed}: {failure}"));
    let histories: Vec<_> = (0..order_seeds().max(10)).map(run).collect();
    let is_complete =
        |it: &combsim::orders::Coverage| it.reused_names * it.inherited_duplicates * it.late_acks > 0;
    assert!(histories.iter().any(is_complete), "{histories:?}");
}

#[test]
fn automatic_partitions_store_each_id_once() {
    for seed in 0..(seeds() / 100).max(10) {
        combsim::spread::run(seed).unwrap_or_else(|failure| panic!("spread history {seed}: {failure}"));
    }
}

#[test]
fn the_ledger_agrees_with_the_provider_and_the_application() {
    let run = |seed| {
        combsim::effects::run(seed).unwrap_or_else(|failure| panic!("effects history {seed}: {failure}"))
    };
    let histories: Vec<_> = (0..seeds().div_ceil(100).max(18)).map(run).collect();
    let counts = |it: &combsim::effects::Coverage| {
        [
            it.redelivered_for_commit,
            it.failure_steps,
            it.deduplicated_calls,
            it.contended_lookups,
            it.postponements,
            it.double_effects,
            it.terminated_unknown,
            it.expired_windows,
        ]
    };
    let totals = histories
        .iter()
        .map(counts)
        .fold([0; 8], |sum, counts| std::array::from_fn(|at| sum[at] + counts[at]));
    assert!(!totals.contains(&0), "{histories:?}");
    assert_eq!(run(0), histories[0], "a seed must repeat its history");
}

#[test]
fn keys_locks_timers_and_streams_hold_across_crashes() {
    let run =
        |seed| combsim::state::run(seed).unwrap_or_else(|failure| panic!("state history {seed}: {failure}"));
    let summaries: Vec<_> = (0..seeds().div_ceil(200)).map(run).collect();
    assert!(
        summaries.iter().any(|summary| summary.responses > 0 && summary.interrupted > 0),
        "{summaries:?}"
    );
    assert_eq!(run(0), summaries[0], "a seed must repeat its history");
}
