//! Expiry, versions and full disks, on a manual clock.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use super::*;
use crate::tests::bench::Bench;

fn op(name: &str, action: Action) -> Op {
    Op { key: Key::new("n", name), action, required: false }
}

fn put(name: &str, ttl_seconds: Option<u64>, expect: Option<u64>) -> Op {
    op(name, Action::Put { value: b"{}".into(), ttl_seconds, expect })
}

fn run(bench: &mut Bench, op: Op) -> Outcome {
    bench.run_task(Batch(vec![op])).unwrap().remove(0)
}

fn advance_without_sweep(bench: &mut Bench, us: u64) {
    bench.hands.advance_us(us);
    bench.core.now = bench.core.now.plus_us(us);
}

fn stored(bench: &Bench) -> usize {
    bench.core.state.rows(Space::KeyValue).len()
}

#[test]
fn an_expired_key_is_absent_before_it_is_swept() {
    let mut bench = Bench::new();
    let version = run(&mut bench, put("a", Some(1), None)).rows()[0].version();
    run(&mut bench, put("counter", Some(1), None));
    advance_without_sweep(&mut bench, 999_999);
    assert_eq!(run(&mut bench, op("a", Action::Get)).rows().len(), 1);
    advance_without_sweep(&mut bench, 2);
    for op in [op("a", Action::Get), put("a", None, Some(version)), op("a", Action::Delete { expect: None })]
    {
        assert_eq!(run(&mut bench, op).rows(), []);
    }
    assert_eq!(stored(&bench), 2);
    assert!(run(&mut bench, put("a", None, Some(0))).rows()[0].version() > version);
    let one = Increment { delta: Decimal::parse(b"1").unwrap(), min: None, max: None, ttl_seconds: Some(9) };
    assert_eq!(run(&mut bench, op("counter", Action::Incr(one.into()))).rows()[0].value(), b"1");
    bench.sweep();
    assert_eq!(stored(&bench), 2, "the old deadlines no longer apply");
}

#[test]
fn scans_and_sweeps_after_a_mass_expiry_take_bounded_steps() {
    let mut bench = Bench::new();
    let expiring = (0..20_000).map(|n| put(&format!("k{n}"), Some(1), None));
    bench.run_task(Batch(expiring.chain([put("kept", None, None)]).collect())).unwrap();
    advance_without_sweep(&mut bench, 2_000_000);
    let mut page =
        |after| match run(&mut bench, op("k", Action::GetPrefix { after, limit: 5, keys_only: false })) {
            Outcome::Page(page) => (page.rows.len(), page.next_after.map(|row| Key::new("n", name_of(&row)))),
            other => panic!("{other:?}"),
        };
    let (rows, after) = page(None);
    assert_eq!((rows, page(after)), (0, (1, None)));
    bench.core.sweep();
    assert!((19_000..20_000).contains(&stored(&bench)));
    bench.sweep();
    assert_eq!(stored(&bench.recover()), 1);
}

#[test]
fn versions_rise_across_deletion_and_recovery_while_the_clock_stands_still() {
    let (mut bench, mut last) = (Bench::new(), 0);
    for _ in 0..3 {
        let version = run(&mut bench, put("a", None, Some(0))).rows()[0].version();
        assert!(version > std::mem::replace(&mut last, version));
        run(&mut bench, op("a", Action::Delete { expect: None }));
        bench = bench.recover();
    }
}

#[test]
fn a_full_disk_rejects_writes_and_allows_reads_deletions_and_expiry() {
    let mut bench = Bench::new();
    bench.run_task(Batch(vec![put("a", None, None), put("b", Some(1), None)])).unwrap();
    bench.core.journal.full_above = Some(0);
    let delete = op("a", Action::Delete { expect: None });
    let rejected = bench.core.with(|cx, _| Batch(vec![delete.clone(), put("c", None, None)]).step(cx, ()));
    assert!(matches!(rejected, Err(Interrupt::Failed(error)) if error.is_storage_full()));
    assert_eq!(run(&mut bench, op("a", Action::Get)).rows().len(), 1);
    run(&mut bench, delete);
    bench.pass_ms(2000);
    assert_eq!(stored(&bench), 0);
}
