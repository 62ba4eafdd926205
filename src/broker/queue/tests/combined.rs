//! Pushes of several requests in one task.

use comb_storage::io::sim::Chance;
use comb_storage::types::BacklogLimit;

use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, Patch, PushGroup, PushVerdict};
use crate::queue::push::combined::CombinedPush;
use crate::tests::bench::Bench;

fn message(bench: &mut Bench, partition: &str, id: &str) -> PushGroup {
    bench.group_named("q", partition, &[1], &[id])
}

/// The offset of each push and whether it is a duplicate.
fn shape(task: &CombinedPush) -> Vec<Option<(u64, bool)>> {
    let first = |verdict: PushVerdict| (verdict.offset.0, verdict.duplicate);
    task.results.iter().map(|verdict| verdict.clone().ok()?.map(first)).collect()
}

fn ordinary(bench: &mut Bench, push: PushGroup) -> Vec<PushVerdict> {
    bench.push_groups(vec![push]).remove(0)
}

#[test]
fn results_equal_those_of_ordinary_pushes_in_the_same_order() {
    let (mut untouched, mut stored) = (0, 0);
    for seed in 0..20 {
        let (mut chance, mut combined, mut separate) = (Chance::new(seed, 0), Bench::new(), Bench::new());
        for _ in 0..20 {
            let names: Vec<_> = (0..=chance.below(12))
                .map(|_| [8, 3, 40].map(|count| chance.below(count)))
                .map(|[queue, partition, id]| [queue / 7, partition, id].map(|number| number.to_string()))
                .collect();
            let [pushes, copies] = [&mut combined, &mut separate].map(|bench| {
                let push =
                    |[queue, partition, id]: &[String; 3]| bench.group_named(queue, partition, &[1], &[id]);
                names.iter().map(push).collect::<Vec<_>>()
            });
            let CombinedPush { pushes, results, .. } = combined.run_task(CombinedPush::new(pushes));
            let mut rest = Vec::new();
            for ((push, result), copy) in pushes.into_iter().zip(results).zip(copies) {
                let Some(verdict) = result.unwrap() else {
                    rest.push((push, copy));
                    continue;
                };
                stored += 1;
                assert_eq!(ordinary(&mut separate, copy), [verdict], "seed {seed}");
            }
            for (push, copy) in rest {
                untouched += 1;
                assert_eq!(ordinary(&mut combined, push), ordinary(&mut separate, copy), "seed {seed}");
            }
        }
        combined.recover();
    }
    assert!(untouched > 0 && stored > 0, "{untouched} were left untouched, {stored} were stored");
}

#[test]
fn a_full_commit_suspends_the_task_and_nothing_is_stored_twice() {
    let mut bench = Bench::new();
    bench.push_named("q", "p", &["0"]);
    let mut task = CombinedPush::new(["1", "2", "3", "3"].map(|id| message(&mut bench, "p", id)).into());
    bench.core.journal.full_every = Some(2);
    let mut waits = 0;
    let task = loop {
        match bench.core.run_step(&mut task) {
            Err(Interrupt::Blocked(Wait::Room)) => waits += 1,
            done => break done.unwrap(),
        }
    };
    assert!(waits >= 2);
    assert_eq!(shape(&task), [Some((1, false)), Some((2, false)), Some((3, false)), None]);
}

#[test]
fn a_full_disk_fails_the_task_only_if_nothing_was_stored() {
    let mut bench = Bench::new();
    bench.core.journal.full_above = Some(500);
    let mut run = |sizes: [usize; 3]| {
        let pushes = sizes.map(|bytes| bench.group_of("q", "p", &[bytes]).0);
        bench.core.run_step(&mut CombinedPush::new(pushes.into()))
    };
    assert!(matches!(run([1000, 1, 1]), Err(Interrupt::Failed(error)) if error.is_storage_full()));
    assert_eq!(shape(&run([1, 1000, 1]).unwrap()), [Some((0, false)), None, Some((1, false))]);
}

#[test]
fn an_unusual_push_does_not_affect_the_others() {
    let mut bench = Bench::new();
    let long = "p".repeat(1 << 16);
    let pushes =
        [("p", "1"), ("p", "1"), (&long, "2"), ("p", "3")].map(|(at, id)| message(&mut bench, at, id));
    let (sender, mut untouched) = tokio::sync::oneshot::channel();
    let task = bench.run_task(CombinedPush { untouched: Some(sender), ..CombinedPush::new(pushes.into()) });
    assert_eq!(untouched.try_recv(), Ok(vec![1]));
    assert_eq!(shape(&task), [Some((0, false)), None, None, Some((1, false))]);
    assert_eq!(task.results[1], Ok(None), "the caller must compare the payloads");
    assert!(matches!(task.results[2], Err(BrokerError::NameTooLong { .. })));
}

#[test]
fn a_backlog_limit_counts_the_earlier_pushes_of_the_task() {
    let mut bench = Bench::new();
    bench.options("q", |change| {
        change.options.max_backlog = Patch::Set(BacklogLimit { messages: 2, bytes: 0 })
    });
    let pushes = [("q", "1"), ("q", "2"), ("q", "3"), ("q", "1"), ("other", "4")];
    let pushes = pushes.map(|(queue, id)| bench.group_named(queue, "p", &[1], &[id]));
    let task = bench.run_task(CombinedPush::new(pushes.into()));
    assert_eq!(shape(&task), [Some((0, false)), Some((1, false)), None, None, Some((0, false))]);
    assert!(matches!(&task.results[2], Err(BrokerError::BacklogFull(full)) if full.backlog == 2));
}
