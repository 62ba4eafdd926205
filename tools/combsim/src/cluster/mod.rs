//! Several replicated nodes as they ship, each with its own disk and clock, on a seeded network.
//!
//! A history lets clients work (`clients`) while faults happen (`faults`), then repairs everything, and requires that the
//! cluster becomes whole, has every confirmed write, and has the same state on all nodes.

mod clients;
pub mod commands;
mod conversion;
mod faults;
mod host;
mod network;
mod nodes;
mod queue;
mod readers;
mod upgrade;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use self::clients::Clients;
use self::faults::Nemesis;
pub use self::host::Host;
pub use self::network::Network;
pub use self::nodes::{Cluster, ELECTION_ROUNDS, Pending, ROUND_US};
pub use self::upgrade::NEXT_FORMAT;
use self::upgrade::Upgrade;
use crate::chance::Chance;
use crate::failure::{Failure, Invariant};

/// How often each kind of event happened.
pub type Counts = BTreeMap<&'static str, u64>;

/// Runs the history of a seed.
///
/// # Errors
/// The first broken rule.
pub fn run(seed: u64) -> Result<Counts, Failure> {
    let history = || {
        let mut chance = Chance::new(seed, 20);
        let mut cluster = Cluster::new(seed, chance.pick(&[3, 3, 3, 5]));
        let (mut clients, mut nemesis) = (Clients::new(seed), Nemesis::new(seed));
        // One member keeps the other form.
        cluster.hosts.iter_mut().skip(1).for_each(|host| host.compresses = seed % 4 == 2);
        let mut upgrade = Upgrade::new(seed);
        if chance.one_in(3) {
            let sizes: Vec<u64> = (0..chance.below(8)).map(|_| chance.pick(&[10, 12_000])).collect();
            cluster.host(0).run_alone((clients::SCRATCH, "a"), &sizes)?;
            cluster.count("conversions");
        }
        cluster.found()?;
        // In the other histories, faults also hit the cluster while it forms.
        if !chance.one_in(4) {
            cluster.heal()?;
        }
        for _ in 0..chance.pick(&[100, 200, 300]) {
            nemesis.act(&mut cluster)?;
            upgrade.act(&mut cluster)?;
            clients.act(&mut cluster)?;
            cluster.round()?;
        }
        upgrade.finish(&mut cluster);
        nemesis.finish(&mut cluster)?;
        upgrade.confirm(&mut cluster)?;
        // In a healthy cluster, any one node can be lost.
        cluster.become_healthy()?;
        let victim = chance.index(cluster.hosts.len());
        cluster.host(victim).crash(comb_storage::io::sim::Crash::Power);
        clients.finish(&mut cluster)?;
        cluster.compare_states()?;
        Ok(cluster.counts)
    };
    catch_panic(history)
}

fn catch_panic(history: impl FnOnce() -> Result<Counts, Failure>) -> Result<Counts, Failure> {
    catch_unwind(AssertUnwindSafe(history))
        .unwrap_or_else(|panic| Err(Failure::new(Invariant::Panic, crate::history::said(panic.as_ref()))))
}

/// Runs many histories. Returns the sum of their counts, and the failures by seed.
#[must_use]
pub fn run_many(seeds: Range<u64>, threads: usize) -> (Counts, BTreeMap<u64, Failure>) {
    run_each(seeds, threads, run)
}

/// Like [`run_many`], for any kind of history. A panic is a failure.
pub fn run_each(
    seeds: Range<u64>,
    threads: usize,
    run: impl Fn(u64) -> Result<Counts, Failure> + Sync,
) -> (Counts, BTreeMap<u64, Failure>) {
    let seeds = Mutex::new(seeds);
    let results = Mutex::new((Counts::new(), BTreeMap::new()));
    let work = || {
        while let Some(seed) = seeds.lock().ok().and_then(|mut seeds| seeds.next()) {
            let result = catch_panic(|| run(seed));
            let mut results = results.lock().expect("a panic of a history is caught");
            let (totals, failures) = &mut *results;
            match result {
                Ok(counts) => {
                    counts.into_iter().for_each(|(event, count)| *totals.entry(event).or_default() += count)
                }
                Err(failure) => drop(failures.insert(seed, failure)),
            }
        }
    };
    std::thread::scope(|scope| (0..threads.max(1)).for_each(|_| drop(scope.spawn(work))));
    results.into_inner().expect("a panic of a history is caught")
}
