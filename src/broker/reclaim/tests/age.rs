//! Delays and expiry across downtime, clock changes and the interval between sweeps.

use comb_storage::format::contract::Contract;

use crate::delivery::tests::consumers::full_survey;
use crate::protocol::pop::Pop;
use crate::protocol::{OptionsPatch, Patch};
use crate::tests::bench::{Bench, discovery, named, pinned, pop, span, waiting};
use crate::tests::harness::put_contract;

const SECOND_US: u64 = 1_000_000;

const YEAR_US: u64 = 365 * 86_400 * SECOND_US;

type Set = fn(&mut OptionsPatch);

const DELAYS: [Set; 2] = [
    |options| options.delayed_processing_seconds = Patch::Set(5),
    |options| options.window_buffer_seconds = Patch::Set(5),
];

const LIMITS: [Set; 2] = [
    |options| options.max_wait_seconds = Patch::Set(5),
    |options| (options.retention_enabled, options.retention_seconds) = (Patch::Set(true), Patch::Set(5)),
];

/// A queue with one message that is a second old.
fn with_message(set: Set) -> Bench {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    bench.options("q", |change| set(&mut change.options));
    bench.pass_us(SECOND_US);
    bench
}

fn after_downtime(bench: Bench, seconds: u64) -> Bench {
    bench.hands.advance_us(seconds * SECOND_US);
    let mut bench = bench.recover();
    bench.sweep();
    bench
}

#[test]
fn downtime_counts_towards_a_delay() {
    for delay in DELAYS {
        let mut bench = after_downtime(after_downtime(with_message(delay), 1), 2);
        bench.push("q", "new", 1);
        bench.pass_ms(999);
        assert_eq!(bench.spans(pop("q")), []);
        bench.pass_ms(1);
        assert_eq!(bench.spans(Pop { partitions: 2, ..pop("q") }), span("p", 0, 0));
    }
}

#[test]
fn time_with_the_machine_off_counts_towards_a_delay() {
    for (delay, conflation) in DELAYS.into_iter().zip([true, false]) {
        let bench = with_message(delay);
        bench.hands.advance_us(6 * SECOND_US);
        bench.hands.set_boot_us(0);
        assert_eq!(bench.recover().spans(Pop { conflation, ..pop("q") }), span("p", 0, 0));
    }
}

#[test]
fn a_clock_that_is_set_back_does_not_restart_a_delay() {
    let bench = after_downtime(with_message(DELAYS[0]), 6);
    bench.hands.set_wall_us(5);
    assert_eq!(bench.recover().spans(pop("q")), span("p", 0, 0));
}

#[test]
fn downtime_expires_only_the_messages_that_were_stored_before_it() {
    for limit in LIMITS {
        let mut bench = after_downtime(with_message(limit), 100);
        bench.push("q", "p", 1);
        bench.pass_ms(1000);
        assert_eq!(after_downtime(bench, 3).spans(pop("q")), span("p", 1, 1));
    }
}

#[test]
fn a_jump_of_one_clock_during_downtime_expires_nothing() {
    for jump in [comb_storage::io::ManualClock::set_wall_us, comb_storage::io::ManualClock::set_boot_us] {
        let bench = with_message(LIMITS[0]);
        jump(&bench.hands, 100 * YEAR_US);
        assert_eq!(after_downtime(bench, 1).spans(pop("q")), span("p", 0, 0));
    }
}

#[test]
fn an_expired_message_is_neither_delivered_nor_counted_before_the_sweep() {
    let conflating = Pop { conflation: true, ..pop("q") };
    for request in [pop("q"), pinned("q", "p"), discovery(Some("q"), None), conflating] {
        for limit in LIMITS {
            let mut bench = with_message(limit);
            (0..20).for_each(|_| _ = bench.push("q", "p", 1));
            bench.pass_ms(5001);
            assert_eq!(full_survey(&mut bench).queues[0].counts.pending, 0);
            assert_eq!(bench.spans(request.clone()), []);
            bench.push("q", "p", 1);
            bench.pass_ms(5001);
            bench.push("q", "p", 1);
            (0..20).for_each(|_| _ = bench.push("other", "p", 1)); // seals the segment
            assert_eq!(bench.spans(request.clone()), span("p", 22, 22));
        }
    }
}

#[test]
fn a_message_that_expires_under_a_lease_is_not_redelivered_to_a_long_poll() {
    for request in [pop("q"), pinned("q", "p")] {
        let mut bench = with_message(LIMITS[0]);
        bench.pop(Pop { lease_seconds: Some(6), ..pop("q") });
        let poll = bench.park(waiting(request));
        bench.pass_ms(4000);
        bench.push("q", "p", 1);
        bench.pass_ms(3000);
        bench.pass_ms(0);
        assert_eq!(bench.served(), [(poll, span("p", 1, 1))]);
    }
}

#[test]
fn a_contract_holds_an_expired_message_for_its_own_group_only() {
    let mut bench = with_message(|_| {});
    let contract = Contract { horizon_seconds: 86_400, ..Contract::default() };
    bench.run_task(put_contract("q", "payments", contract)).unwrap();
    bench.options("q", |change| LIMITS[0](&mut change.options));
    assert_eq!(bench.core.state.ledger().contracts.len(), 1);
    bench.pass_ms(6000);
    assert_eq!(bench.spans(pop("q")), []);
    assert_eq!(bench.spans(named("payments", pop("q"))), span("p", 0, 0));
}
