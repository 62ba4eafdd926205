//! Every kind of history, with memory for only one to three partitions.

use comb_broker::sim::{Loads, with_debt, with_erasure, with_few_partitions};
use combsim::history::History;
use combsim::profile::FEW_PARTITIONS;

/// `COMBSIM_PAGING_SEEDS` asks for another number.
pub(crate) fn seeds() -> u64 {
    std::env::var("COMBSIM_PAGING_SEEDS").map_or(50, |text| text.parse().unwrap())
}

/// Runs histories, and checks that they have loaded partitions without blocking the storage thread.
pub(crate) fn check<T, E: std::fmt::Display>(count: u64, run: impl Fn(u64) -> Result<T, E>) {
    let (mut loaded, mut failures) = (0, Vec::new());
    for seed in 0..count {
        let (result, Loads { all, blocking, .. }) =
            with_few_partitions([1, 3, 2][seed as usize % 3], || run(seed));
        failures.extend(result.err().map(|failure| format!("seed {seed}: {failure}")));
        failures.extend((blocking > 0).then(|| format!("seed {seed}: {blocking} blocking loads")));
        loaded += all;
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(loaded >= count, "{count} histories loaded only {loaded} partitions");
}

fn with_stored_letters(run: impl FnOnce()) {
    let ((), Loads { letters, .. }) = with_few_partitions(1, run);
    assert!(letters > 0, "no dead letter was read from a table");
}

#[test]
fn main_histories() {
    let run =
        |history: History| history.run().map(drop).map_err(|broken| format!("{history}: {}", broken.failure));
    with_stored_letters(|| check(seeds(), |seed| History::of(FEW_PARTITIONS + seed).try_for_each(run)));
}

#[test]
fn main_histories_with_delayed_pushes() {
    // The simulated pushes are small, so only a high pressure delays them.
    let ((), delayed) = with_debt(500, || {
        for history in (0..seeds() / 5).flat_map(|seed| History::of(FEW_PARTITIONS + seed)) {
            history.run().map(drop).unwrap_or_else(|broken| panic!("{history}: {}", broken.failure));
        }
    });
    assert!(delayed > 0, "no push was delayed");
}

#[test]
fn main_histories_with_erasure() {
    let run =
        |history: History| history.run().map(drop).map_err(|broken| format!("{history}: {}", broken.failure));
    let ((), rounds) =
        with_erasure(4, || check(seeds() / 2, |seed| History::of(FEW_PARTITIONS + seed).try_for_each(run)));
    assert!(rounds > 1, "{rounds} rounds");
}

#[test]
fn queue_policies() {
    check(seeds() / 20, combsim::policies::run);
}

#[test]
fn removed_partitions() {
    check(seeds() / 20, combsim::orders::run);
}

#[test]
fn automatic_partitions() {
    check(seeds() / 50, combsim::spread::run);
}

#[test]
fn effects() {
    check(seeds() / 50, combsim::effects::run);
}

#[test]
fn keys_locks_timers_and_streams() {
    check(seeds().div_ceil(100), combsim::state::run);
}

#[test]
fn a_power_cut_during_the_load_of_a_partition_interrupts_the_transaction() {
    with_few_partitions(1, || combsim::state::run(6)).0.unwrap();
}

#[test]
fn every_task_type() {
    check(seeds().div_ceil(100), |seed| combsim::tour::run(seed, include_str!("../../tour.txt")));
}

#[test]
fn clusters() {
    check(seeds() / 5, combsim::cluster::run);
}

#[test]
fn clusters_with_erasure() {
    let ((), rounds) = with_erasure(10, || check(seeds() / 10, combsim::cluster::run));
    assert!(rounds > 1, "{rounds} rounds");
}

/// 57 fills the disk while a table is due. In 548, a cold partition needs an index lookup.
#[test]
fn waiting_for_space_or_a_lookup_does_not_spin() {
    for history in [57, 548].into_iter().flat_map(|seed| History::of(FEW_PARTITIONS + seed)) {
        if let Err(broken) = history.run() {
            panic!("{history}: {}", broken.failure);
        }
    }
}
