//! Interrupted changes of policies, and own values that a policy has overwritten.

use comb_storage::format::attribute::{Forced, OwnOptions, Owner, PolicyDefinition};
use comb_storage::types::QueueOptions;

use super::change::ChangePolicies;
use super::{QUEUES_PER_STEP, enforce};
use crate::protocol::Patch;
use crate::reclaim::retention::forecast::CountExpiring;
use crate::tests::bench::{Bench, GROUP, pop};

/// Sets or deletes policies that force `maxWaitTimeSeconds` on every queue. The longest time has the highest priority.
fn change(policies: &[(&str, Option<u32>)]) -> ChangePolicies {
    let policy = |name: &str, max_wait_seconds: u32| {
        let values = QueueOptions { max_wait_seconds, ..QueueOptions::configured() };
        let forced = Forced::new(values, |name| name == "maxWaitTimeSeconds");
        let (name, priority) = (name.into(), max_wait_seconds.into());
        PolicyDefinition { name, patterns: vec!["*".into()], priority, forced, quotas: Default::default() }
    };
    let policies =
        policies.iter().map(|&(name, seconds)| (name.to_owned(), seconds.map(|it| policy(name, it))));
    ChangePolicies::new(policies.collect(), Default::default(), false)
}

fn all_have(bench: &Bench, seconds: &[u32]) -> bool {
    bench.core.state.queues().values().all(|queue| seconds.contains(&queue.options.max_wait_seconds))
}

/// Crashes after some steps, and then repeats the change.
fn interrupt(mut bench: Bench, steps: usize, policies: &[(&str, Option<u32>)]) -> Bench {
    let mut task = change(policies);
    for _ in 0..steps {
        _ = bench.core.run_step(&mut task);
        assert!(all_have(&bench, &[500, 900]));
    }
    let mut bench = bench.recover();
    bench.core.with(|cx, _| cx.open_policies());
    while bench.core.with(|cx, _| enforce(cx)) != Ok(true) {}
    assert!(all_have(&bench, &[500]) || all_have(&bench, &[900]), "after {steps} steps");
    bench.run_task(change(policies));
    bench
}

#[test]
fn an_interrupted_change_leaves_the_old_options_or_the_new_ones() {
    for steps in 1..=3 {
        let mut bench = Bench::new();
        for number in 0..=QUEUES_PER_STEP {
            bench.options(&number.to_string(), |change| change.options.max_wait_seconds = Patch::Set(500));
        }
        let bench = interrupt(bench, steps, &[("a", Some(1)), ("b", Some(900)), ("c", Some(2))]);
        assert!(all_have(&bench, &[900]));
        let bench = interrupt(bench, steps, &[("a", None), ("b", None), ("c", None)]);
        assert!(all_have(&bench, &[500]));
        assert_eq!(bench.core.state.attributes().count::<OwnOptions>(), 0);
    }
}

#[test]
fn an_overwritten_value_is_not_mistaken_for_the_own_one() {
    let mut bench = Bench::new();
    bench.run_task(change(&[("p", Some(60))]));
    ["unknown", "set"].into_iter().for_each(|queue| bench.options(queue, |_| ()));
    // Release 0.3.0 stored only the effective options.
    for queue in Vec::from_iter(bench.core.state.queues().keys().copied()) {
        bench.core.with(|cx, _| cx.remove_attribute::<OwnOptions>(Owner::Queue(queue)));
    }
    bench.run_task(change(&[("p", Some(900))]));
    bench.options("unknown", |change| change.options.retry_limit = Patch::Set(9));
    bench.options("set", |change| change.options.max_wait_seconds = Patch::Set(700));
    let kept = bench.run_task(change(&[("p", None)])).kept;
    assert_eq!(
        kept.get("maxWaitTimeSeconds").map(|(count, queue, _)| (*count, &**queue)),
        Some((1, "unknown"))
    );
    assert_eq!(["unknown", "set"].map(|queue| bench.effective(queue).max_wait_seconds), [900, 700]);
}

#[test]
fn the_forecast_counts_by_age_and_by_consumption() {
    let mut bench = Bench::new();
    bench.push("q", "read", 2);
    let popped = bench.pop(pop("q"));
    bench.complete(GROUP, &popped);
    bench.push("q", "unread", 3);
    bench.pass_ms(100_000);
    bench.push("q", "unread", 4);
    bench.pass_ms(10_000);
    for (retention_seconds, completed_retention_seconds, expected) in
        [(200, 0, 0), (0, 5, 2), (50, 5, 5), (5, 0, 9)]
    {
        let options = QueueOptions {
            retention_enabled: true,
            retention_seconds,
            completed_retention_seconds,
            ..bench.effective("q")
        };
        let queues = bench.core.state.queues().keys().map(|id| (*id, options.clone())).collect();
        let forecast = bench.run_task(CountExpiring::new(queues));
        assert_eq!((forecast.messages.values().sum::<u64>(), forecast.is_complete), (expected, true));
    }
}
