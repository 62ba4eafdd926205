//! What a worker can ask for: acceptance of an expired lease, long retries, postponement, and the hints about suspects.

use comb_storage::format::attribute::{FailureHistory, Postponed, Suspects};
use comb_storage::types::{Backoff, UNLIMITED, WallTime};

use super::excuses::items;
use super::policies::queue;
use crate::delivery::ack::AckWork;
use crate::delivery::tasks::ExtendLease;
use crate::protocol::AckStatus::{self, Completed, Failed, Retry};
use crate::protocol::pop::{Hints, Pop, PopReply, Suspicion};
use crate::protocol::{
    AckCall, AckItem, AckOptions, AckVerdict, OptionsPatch, Patch, Reference, RetryAfter, SeekTo,
};
use crate::tests::bench::{Bench, GROUP, ack_item, pop, seek_group, span, spans};

const WORKER: AckOptions = AckOptions { counts_per_message: true, accepts_expired: true, long_retries: true };

const HOUR_MS: u32 = 3_600_000;

impl Bench {
    fn report(&mut self, items: Vec<AckItem>, delay: Option<RetryAfter>) -> Vec<AckVerdict> {
        let delays = vec![delay; items.len()];
        self.run_task(AckWork::new(AckCall { group: GROUP.to_owned(), items }, &delays).with_options(WORKER))
    }

    /// Reports one message of a pop of one partition.
    fn tell(&mut self, reply: &PopReply, id: &str, status: AckStatus) -> AckVerdict {
        self.report(vec![ack_item(reply.claims[0].partition, id, status, reply.lease)], None)[0]
    }

    /// Postpones the first message of a pop.
    fn put_off(&mut self, reply: &PopReply, ms: u32) -> AckVerdict {
        self.report(items(reply, Failed)[..1].to_vec(), Some(RetryAfter { ms, postpones: true }))[0]
    }

    /// Returns the number of partitions in which the lease was extended.
    fn extend_late(&mut self, reply: &PopReply) -> u32 {
        let task = ExtendLease::new(Reference::Id(reply.lease.unwrap()), 60);
        self.run_task(ExtendLease { accepts_expired: true, ..task }).renewed
    }

    /// Fails the first message after each of these delays, and returns the verdict of the last failure.
    fn fail_after(&mut self, mut reply: PopReply, seconds: &[u64]) -> AckVerdict {
        for delay in seconds {
            assert!(!self.tell(&reply, "a", Failed).dead_lettered);
            reply = if *delay == 0 { self.pop(pop("q")) } else { self.pop_after_ms(delay * 1000) };
        }
        self.tell(&reply, "a", Failed)
    }

    fn count<A: comb_storage::format::attribute::Attribute>(&self) -> usize {
        self.core.state.attributes().count::<A>()
    }
}

/// A queue with these messages, whose lease has expired.
fn stalled(ids: &[&str]) -> (Bench, PopReply) {
    let mut bench = queue(ids, |_| {});
    let reply = bench.pop(pop("q"));
    bench.expire_leases();
    (bench, reply)
}

#[test]
fn a_late_ack_is_accepted_on_request_also_after_a_restart() {
    let (bench, reply) = stalled(&["a", "b"]);
    let mut bench = bench.recover();
    assert!(!bench.try_acks(GROUP, items(&reply, Completed))[0].success());
    let first = bench.tell(&reply, "a", Completed);
    assert!(first.success() && !first.lease_released);
    bench.expire_leases();
    assert!(bench.tell(&reply, "b", Completed).lease_released);
    assert!(bench.tell(&reply, "b", Completed).noop);
    assert!(bench.recover().spans(pop("q")).is_empty());
}

#[test]
fn a_late_failure_uses_a_retry_and_its_expiry_is_not_counted() {
    let mut bench = queue(&["a"], |options| options.max_deliveries = Patch::Set(2));
    let reply = bench.pop(pop("q"));
    bench.expire_leases();
    assert!(bench.tell(&reply, "a", Failed).success());
    let reply = bench.pop_after_ms(1000);
    assert_eq!(bench.cursor("q", "p", GROUP).retries_used, 1);
    bench.expire_leases();
    assert!(bench.tell(&reply, "a", Completed).success());
    assert!(bench.dead_offsets().is_empty());
}

#[test]
fn a_late_extension_withholds_the_partition_again() {
    let (bench, reply) = stalled(&["a"]);
    let mut bench = bench.recover();
    assert_eq!(bench.extend_late(&reply), 1);
    assert!(bench.spans(pop("q")).is_empty());
    let mut bench = bench.recover();
    assert_eq!(bench.count::<FailureHistory>(), 0);
    bench.complete(GROUP, &reply);
}

#[test]
fn an_expired_lease_is_lost_once_its_cursor_has_changed() {
    let changes: [fn(&mut Bench, &PopReply); 6] = [
        |bench, _| drop(bench.pop(pop("q"))),
        |bench, _| {
            bench.pop(pop("q"));
            bench.expire_leases();
        },
        |bench, _| {
            let other = bench.pop(pop("q"));
            bench.ack(&other, "a", Retry);
        },
        |bench, _| _ = bench.run_task(seek_group(GROUP, "q", None, SeekTo::Time(WallTime(0)))),
        |bench, reply| _ = bench.ack_as(GROUP, reply.claims[0].partition, "a", Completed, None),
        |bench, _| {
            bench.options("q", |change| change.options.max_wait_seconds = Patch::Set(1));
            bench.expire_leases();
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (mut bench, reply) = stalled(&["a", "b"]);
        change(&mut bench, &reply);
        let before = bench.cursor("q", "p", GROUP);
        assert_eq!(bench.extend_late(&reply), 0, "{index}");
        assert!(!bench.tell(&reply, "b", Completed).success(), "{index}");
        assert_eq!(bench.cursor("q", "p", GROUP), before, "{index}");
    }
}

#[test]
fn an_expired_lease_is_lost_with_its_dead_letter() {
    let mut bench = queue(&["a"], |options| options.max_deliveries = Patch::Set(1));
    let reply = bench.pop(pop("q"));
    bench.expire_leases();
    assert_eq!((bench.dead_offsets(), bench.extend_late(&reply)), (vec![0], 0));
    assert!(!bench.tell(&reply, "a", Completed).success());
}

#[test]
fn an_expired_lease_is_kept_in_the_partitions_that_nobody_claimed() {
    let mut bench = queue(&["a"], |_| {});
    bench.push("q", "other", 1);
    let reply = bench.pop(Pop { partitions: 2, ..pop("q") });
    bench.expire_leases();
    let taken = bench.pop(Pop { partitions: 1, ..pop("q") }).claims[0].partition;
    assert_eq!(bench.extend_late(&reply), 1);
    let verdicts = bench.report(items(&reply, Completed), None);
    for (claim, verdict) in reply.claims.iter().zip(verdicts) {
        assert_eq!(verdict.success(), claim.partition != taken);
    }
}

#[test]
fn an_ack_without_a_lease_does_not_pass_a_late_failure_of_its_request() {
    let (mut bench, reply) = stalled(&["a", "b"]);
    let partition = reply.claims[0].partition;
    let items =
        vec![ack_item(partition, "b", Completed, None), ack_item(partition, "a", Failed, reply.lease)];
    bench.report(items, None);
    assert_eq!(spans(&bench.pop_after_ms(1000)), span("p", 0, 1));
}

#[test]
fn long_retries_span_five_minutes_unless_the_queue_sets_a_delay() {
    const BACKOFF: Backoff =
        Backoff { initial_ms: 2000, max_ms: 5000, multiplier_permille: 2000, jitter_permille: 0 };
    type Case = (fn(&mut OptionsPatch), &'static [u64]);
    let cases: [Case; 5] = [
        (|_| {}, &[1, 17, 289]),
        (|options| options.retry_limit = Patch::Set(1), &[300]),
        (|options| options.backoff = Patch::Set(Some(BACKOFF)), &[2, 4, 5]),
        (|options| options.enforces_retry_delay = Patch::Set(true), &[1, 1, 1]),
        (|options| options.retry_delay_ms = Patch::Set(0), &[0, 0, 0]),
    ];
    for (change, seconds) in cases {
        let mut bench = queue(&["a"], change);
        let reply = bench.pop(pop("q"));
        assert!(bench.fail_after(reply, seconds).dead_lettered, "{seconds:?}");
    }
    let mut bench = queue(&["a"], |options| options.retry_limit = Patch::Set(UNLIMITED));
    let reply = bench.pop(pop("q"));
    assert!(!bench.fail_after(reply, &[1, 2, 4, 8, 16, 32, 60, 60]).dead_lettered);
}

#[test]
fn long_retries_count_only_failures_and_yield_to_the_delay_of_an_ack() {
    let (mut bench, _) = stalled(&["a"]);
    let reply = bench.pop(pop("q"));
    bench.tell(&reply, "a", Retry);
    let reply = bench.pop(pop("q"));
    bench.put_off(&reply, 5);
    let reply = bench.pop_after_ms(5);
    bench.report(items(&reply, Failed), Some(RetryAfter { ms: 7, postpones: false }));
    let reply = bench.pop_after_ms(7);
    assert!(bench.recover().fail_after(reply, &[17, 289]).dead_lettered);
}

#[test]
fn postponements_use_no_retry_and_no_delivery_for_a_day_across_restarts() {
    let mut bench = queue(&["a", "b"], |options| {
        (options.retry_limit, options.max_deliveries) = (Patch::Set(0), Patch::Set(2));
    });
    let one = || Pop { batch: 1, ..pop("q") };
    for (id, dead) in [("a", vec![0]), ("b", vec![0, 1])] {
        for hour in 0..24 {
            let reply = bench.pop(one());
            let verdict = bench.put_off(&reply, HOUR_MS);
            assert!(verdict.success() && !verdict.dead_lettered, "{id} {hour}");
            bench = bench.recover();
            bench.pass_ms(u64::from(HOUR_MS) - 1);
            assert!(bench.spans(one()).is_empty());
            bench.pass_ms(1);
            bench.run_spawned();
        }
        let reply = bench.pop(one());
        assert!(bench.put_off(&reply, 1).dead_lettered);
        assert_eq!((bench.dead_offsets(), bench.count::<Postponed>()), (dead, 0));
    }
}

#[test]
fn time_in_which_the_daemon_was_down_counts_towards_the_day() {
    let mut bench = queue(&["a"], |options| options.retry_limit = Patch::Set(0));
    let reply = bench.pop(pop("q"));
    bench.put_off(&reply, 1);
    bench.hands.advance_us(86_400_000_000);
    let mut bench = bench.recover();
    let reply = bench.pop(pop("q"));
    assert!(bench.put_off(&reply, 1).dead_lettered);
}

#[test]
fn a_postponement_that_is_not_allowed_is_a_failure_with_its_delay() {
    for (ms, format) in [(24 * HOUR_MS + 1, 7), (0, 7), (5, 6)] {
        let mut bench = queue(&["a"], |_| {});
        bench.core.state.set_format_version(format);
        let reply = bench.pop(pop("q"));
        bench.put_off(&reply, ms);
        assert_eq!((bench.cursor("q", "p", GROUP).retries_used, bench.count::<Postponed>()), (1, 0));
        let again = if ms == 0 { bench.pop(pop("q")) } else { bench.pop_after_ms(ms.into()) };
        assert_eq!(spans(&again), span("p", 0, 0));
    }
}

#[test]
fn a_seek_or_the_next_message_begins_a_new_day() {
    let mut bench = queue(&["a", "b"], |options| options.retry_limit = Patch::Set(0));
    let day = Some(RetryAfter { ms: 24 * HOUR_MS, postpones: true });
    let reply = bench.pop(pop("q"));
    bench.report(items(&reply, Failed), day);
    bench.pass_ms(5);
    bench.run_task(seek_group(GROUP, "q", None, SeekTo::Time(WallTime(0))));
    let reply = bench.pop(pop("q"));
    bench.report(items(&reply, Failed), day);
    let reply = bench.pop_after_ms((24 * HOUR_MS).into());
    let mut both = items(&reply, Failed);
    both[0].status = Completed;
    bench.report(both, day);
    let reply = bench.pop_after_ms((24 * HOUR_MS).into());
    assert_eq!((spans(&reply), bench.dead_offsets()), (span("p", 1, 1), vec![]));
    assert!(bench.put_off(&reply, 1).dead_lettered);
}

fn hinted() -> Pop {
    Pop { partitions: 8, batch: 100, hints: Some(Hints { probe: 0 }), ..pop("q") }
}

#[test]
fn after_one_expiry_each_partition_is_delivered_alone_until_it_recovers() {
    let mut bench = queue(&["a", "b"], |_| {});
    bench.push("q", "other", 2);
    let killed = bench.pop(hinted());
    assert_eq!((killed.claims.len(), killed.suspicion), (2, Suspicion::None));
    bench.expire_leases();
    for _ in 0..2 {
        let reply = bench.pop(hinted());
        assert_eq!((reply.claims.len(), reply.suspicion), (1, Suspicion::Expired));
        bench.complete(GROUP, &reply);
    }
    bench.push("q", "p", 1);
    assert_eq!(bench.pop(hinted()).suspicion, Suspicion::None);
    assert_eq!(bench.count::<Suspects>(), 0);
}

#[test]
fn every_message_of_an_expired_lease_is_a_suspect() {
    for expiries in [1, 2] {
        let mut bench = queue(&["a", "b", "c"], |_| {});
        for _ in 0..expiries {
            bench.pop(hinted());
            bench.expire_leases();
        }
        for id in ["a", "b", "c"] {
            let reply = bench.pop(Pop { batch: 1, ..hinted() });
            let expected = if (id, expiries) == ("a", 2) { Suspicion::Strong } else { Suspicion::Expired };
            assert_eq!(reply.suspicion, expected, "{id} after {expiries}");
            bench.ack(&reply, id, Completed);
            bench = bench.recover();
        }
    }
}

#[test]
fn a_suspect_that_is_returned_stays_one_and_one_that_fails_does_not() {
    for format in [6, 7] {
        let (mut bench, _) = stalled(&["a", "b"]);
        bench.core.state.set_format_version(format);
        let reply = bench.pop(hinted());
        bench.tell(&reply, "a", Retry);
        let reply = bench.pop(hinted());
        assert_eq!(reply.suspicion, Suspicion::Expired);
        bench.tell(&reply, "a", Failed);
        bench.pass_ms(1000);
        let reply = bench.pop(hinted());
        assert_eq!((spans(&reply), reply.suspicion), (span("p", 0, 1), Suspicion::None));
    }
}
