//! The options of a worker's acks under a contract.

use comb_storage::format::attribute::{Owner, Retries};
use comb_storage::format::contract::{Attempts, Contract, Order, Route};

use super::{GROUP, Held, QUEUE, Taking, World, world};
use crate::delivery::ack::AckWork;
use crate::delivery::tasks::ExtendLease;
use crate::protocol::{AckCall, AckOptions, AckStatus, AckVerdict, Patch, Reference, RetryAfter};

impl World {
    fn report_ack(&mut self, held: &Held, status: AckStatus, delay: Option<RetryAfter>) -> AckVerdict {
        let call = AckCall { group: GROUP.to_owned(), items: vec![World::item_about(held, status)] };
        let options = AckOptions { counts_per_message: true, accepts_expired: true, long_retries: true };
        self.bench.run_task(AckWork::new(call, &[delay]).with_options(options))[0]
    }

    /// Fails a message, and returns its next delivery, which must come after exactly this delay.
    fn fail_for(&mut self, held: &Held, seconds: u64) -> Held {
        assert!(self.report_ack(held, AckStatus::Failed, None).success());
        if seconds > 0 {
            self.pass(seconds - 1);
            assert!(self.take_messages(1).is_empty(), "{seconds}");
            self.pass(1);
        }
        self.take_messages(1).pop().unwrap_or_else(|| panic!("the delay exceeds {seconds} s"))
    }
}

/// A contract with three retries, and the first delivery of its message.
fn delivered(change: impl FnOnce(&mut Contract)) -> (World, Held) {
    let mut world = world(|contract| {
        (contract.terminal_after, contract.terminal_route) = (4, Route::DeadLetter);
        contract.unknown_order = Order::Block;
        change(contract);
    });
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    (world, held)
}

#[test]
fn an_expired_lease_is_final() {
    let (mut world, held) = delivered(|_| {});
    world.confirm(&held);
    // No step of the broker has seen the expiry yet.
    world.bench.core.now = world.bench.core.now.plus_seconds(31);
    let extension = ExtendLease { lease: Reference::Id(held.lease), seconds: 30, accepts_expired: true };
    assert_eq!(world.bench.run_task(extension).renewed, 0);
    assert!(!world.report_ack(&held, AckStatus::Completed, None).success());
}

#[test]
fn a_postponing_ack_is_a_failure() {
    let (mut world, held) = delivered(|contract| contract.terminal_after = 1);
    let delay = Some(RetryAfter { ms: 1000, postpones: true });
    assert!(world.report_ack(&held, AckStatus::Failed, delay).dead_lettered);
}

#[test]
fn long_retries_spread_the_budget_of_the_contract() {
    for (budget, delays) in [(4, &[1, 17, 289][..]), (2, &[300])] {
        let (mut world, mut held) = delivered(|contract| contract.terminal_after = budget);
        for seconds in delays {
            held = world.fail_for(&held, *seconds);
        }
        assert!(world.report_ack(&held, AckStatus::Failed, None).dead_lettered);
    }
}

#[test]
fn the_delay_of_the_queue_comes_before_long_retries() {
    let (mut world, held) = delivered(|_| {});
    world.bench.options(QUEUE, |change| change.options.retry_delay_ms = Patch::Set(0));
    let held = world.fail_for(&held, 0);
    world.fail_for(&held, 0);
}

#[test]
fn the_delays_of_a_local_commit_begin_anew_and_double_up_to_a_minute() {
    let (mut world, held) = delivered(|contract| contract.local_commit = true);
    let mut held = world.fail_for(&held, 1);
    world.confirm(&held);
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        held = world.fail_for(&held, seconds);
    }
}

#[test]
fn a_failure_step_is_due_at_once_and_its_delays_double() {
    let (mut world, mut held) =
        delivered(|contract| (contract.failure_step, contract.attempts) = (true, Attempts::Required));
    for seconds in [1, 17, 289, 0, 1, 2, 4, 8, 16] {
        held = world.fail_for(&held, seconds);
    }
}

#[test]
fn the_delay_after_an_unknown_outcome_fits_the_window_of_the_provider() {
    for (repeats, seconds) in [(false, 17), (true, 10)] {
        let (mut world, held) = delivered(|contract| {
            (contract.retry_within_provider_window, contract.provider_dedup_seconds) = (repeats, 80);
        });
        let held = world.fail_for(&held, 1);
        assert_eq!(world.step_of(&held, Taking::Attempt { id: "1".to_owned() }), None);
        let (id, reason) = ("1".to_owned(), "timeout".to_owned());
        // Without a window, an unknown outcome accepts no ack.
        let outcome = if repeats { Taking::Unknown { id, reason } } else { Taking::Deny { id, reason } };
        assert_eq!(world.step_of(&held, outcome), None);
        assert!(world.report_ack(&held, AckStatus::Failed, None).success());
        let group = world.bench.registered(QUEUE, GROUP).unwrap();
        let retries =
            world.bench.core.state.attributes().get::<Retries>(Owner::Cursor(held.partition, group));
        assert_eq!(retries.unwrap().delay_us, seconds * 1_000_000);
    }
}
