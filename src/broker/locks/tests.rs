//! Tokens under a clock that the test controls.

use super::*;
use crate::tests::bench::Bench;

fn run(bench: &mut Bench, action: Action) -> u64 {
    let call =
        LockCall { operations: vec![("leader".into(), action)], format_time: |time| time.0.to_string() };
    match bench.run_task(call).as_deref() {
        Ok([Outcome::Acquired(permit) | Outcome::Released(permit)]) => permit.row.version(),
        _ => panic!("the operation failed"),
    }
}

#[test]
fn tokens_rise_although_the_clock_is_set_back_at_each_restart() {
    let (mut bench, mut highest) = (Bench::new(), 0);
    for hours in 1..5 {
        let token = run(&mut bench, Action::Acquire { owner: Owner::new(None), ttl_seconds: 60, limit: 1 });
        assert!(token > highest);
        highest = run(&mut bench, Action::Release { slot: 0, token });
        bench.hands.set_wall_us(token - hours * 3_600_000_000);
        bench = bench.recover();
    }
}
