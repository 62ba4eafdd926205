//! A shop whose daemon is restored and rolled back repeats no effect.

use combsim::cluster::run_each;
use combsim::failure::Invariant;
use combsim::restores::{Flaw, run, run_with};

/// Each of these must happen in the short run.
const EVENTS: &[&str] = &[
    "backups of a cluster",
    "backups of a single node",
    "case 1: a payout that was made is delivered as new work",
    "case 2: a charged order is released before the workers start",
    "case 3: an unknown outcome was retried, and the lookup lags",
    "case 4: an unknown outcome was retried, and the order cancelled",
    "case 5: a failure step waited, and the order was reopened and paid",
    "clusters created from a restore",
    "confirmed steps",
    "crashes while a rollback is marked",
    "daemon kills",
    "decisions on single held operations",
    "declared rollbacks",
    "declines",
    "delayed orders",
    "deployments that add an effect",
    "deployments that change an effect",
    "effects",
    "failure steps",
    "histories whose unfinished orders are named",
    "histories with a cluster",
    "histories with a single node",
    "leader kills",
    "lookupFirst: absent",
    "lookupFirst: found",
    "lookupFirst: found before a failure step",
    "lookupFirst: the lookup fails",
    "lookupFirst: too early",
    "lost provider requests",
    "lost provider responses",
    "orders",
    "rejected terminations",
    "releases",
    "reopened orders",
    "repeated restores",
    "resent pushes",
    "resent pushes of cancelled orders",
    "restores from a backup or the archive",
    "restores from the recovery window",
    "restores of a member",
    "rollbacks of a cluster",
    "rollbacks that a position reveals",
    "salvages",
    "starts on a copy",
    "starts on a copy that may be a move",
    "terminations of held operations",
    "worker kills",
];

/// `COMBSIM_RESTORE_SEEDS` asks for more histories.
fn seeds() -> u64 {
    std::env::var("COMBSIM_RESTORE_SEEDS").map_or(200, |text| text.parse().unwrap())
}

#[test]
fn no_restore_repeats_an_effect_and_every_order_finishes() {
    let (counts, failures) = run_each(0..seeds(), 2, run);
    assert!(failures.is_empty(), "see `combsim restores --seeds N..N+1 --trace`: {failures:#?}");
    let missing: Vec<_> = EVENTS.iter().filter(|event| !counts.contains_key(**event)).collect();
    assert!(missing.is_empty(), "never happened: {missing:?} in {counts:#?}");
}

#[test]
fn a_seed_repeats_its_history() {
    for seed in 0..4 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

#[test]
fn flawed_workers_and_operators_are_caught() {
    for (flaw, rule) in [
        (Flaw::IgnoresLookupFirst, "a key has two effects"),
        (Flaw::IgnoresLookupFirst, "a paid order is cancelled"),
        (Flaw::IgnoresGrace, "a key has two effects"),
        (Flaw::SendsNoPosition, "a key has two effects"),
        (Flaw::ReleasesCancelledOrders, "a cancelled order is charged"),
    ] {
        let is_caught = |seed| {
            run_with(seed, Some(flaw))
                .is_err_and(|it| it.invariant == Invariant::Evidence && it.text.starts_with(rule))
        };
        assert!((0..2_000).any(is_caught), "{flaw:?} never fails with {rule:?}");
    }
}
