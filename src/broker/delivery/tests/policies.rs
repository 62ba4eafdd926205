//! Queue policies and scoped replay, with a manual clock.

use comb_storage::format::attribute::{Audience, Isolation, Retries};
use comb_storage::types::{BacklogLimit, Backoff, UNLIMITED, WallTime};

use crate::delivery::ack::AckWork;
use crate::delivery::tasks::ReturnLease;
use crate::protocol::AckStatus::{Completed, DeadLetter, Failed, Retry};
use crate::protocol::pop::{Pop, PopReply};
use crate::protocol::step::Wait;
use crate::protocol::{
    AckCall, BrokerError, OptionsPatch, Patch, RetryAfter, SeekTo, Transaction, TransactionAck,
};
use crate::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::queue::dead_letters::removal::{Replay, Replayed};
use crate::queue::push::PushWork;
use crate::queue::transaction::TransactionWork;
use crate::staging::task::Task;
use crate::state::journal::Fit;
use crate::tests::bench::{Bench, GROUP, ack_item, named, pop, seek_group, span, spans, waiting};
use crate::tests::harness::wait_of;

const BACKOFF: Backoff =
    Backoff { initial_ms: 100, max_ms: 300, multiplier_permille: 2000, jitter_permille: 0 };

/// Queue `q` with this policy, and these messages in partition `p`.
pub(super) fn queue(ids: &[&str], change: impl FnOnce(&mut OptionsPatch)) -> Bench {
    let mut bench = Bench::new();
    bench.options("q", |configure| change(&mut configure.options));
    bench.push_named("q", "p", ids);
    bench
}

fn limited(ids: &[&str], messages: u64, bytes: u64) -> Bench {
    queue(ids, |policy| policy.max_backlog = Patch::Set(BacklogLimit { messages, bytes }))
}

impl Bench {
    /// Pops after exactly this delay, and checks that nothing was available before.
    pub(super) fn pop_after_ms(&mut self, ms: u64) -> PopReply {
        // A poll does not wait for a long delay.
        self.pass_ms(ms.saturating_sub(1000));
        self.park(waiting(pop("q")));
        self.pass_us(ms.min(1000) * 1000 - 1);
        assert!(self.served().is_empty());
        self.pass_us(1);
        self.answers().remove(0).1
    }

    fn accepts(&mut self, task: impl Task) -> bool {
        !matches!(self.try_task(task), Err(BrokerError::BacklogFull(_)))
    }

    fn accepts_sizes(&mut self, partition: &str, sizes: &[usize]) -> bool {
        let (group, _) = self.group_of("q", partition, sizes);
        self.accepts(PushWork::new(vec![group]))
    }

    fn seek_to_start(&mut self) {
        self.run_task(seek_group(GROUP, "q", None, SeekTo::Time(WallTime(0))));
    }

    fn drain(&mut self, request: &Pop) -> Vec<u64> {
        let mut offsets = Vec::new();
        loop {
            let reply = self.pop(request.clone());
            let Some((_, first, last)) = spans(&reply).pop() else { return offsets };
            offsets.extend(first..=last);
            self.complete(&request.group, &reply);
        }
    }

    fn replay_to_group(&mut self) {
        let letter = self.core.state.dead_letters().values().next().unwrap().id;
        let replay = Replay { letter, group: self.group_of("q", "p", &[1]).0, asked: Vec::new() };
        let results = self.run_task(ReplayLetters::new(vec![replay], ReplayScope::Group));
        assert!(matches!(results[..], [Ok(Replayed::Moved(_))]));
    }
}

#[test]
fn backoff_grows_survives_recovery_and_starts_over_for_the_next_message() {
    let mut bench = queue(&["a", "b"], |policy| policy.backoff = Patch::Set(Some(BACKOFF)));
    let mut reply = bench.pop(pop("q"));
    for ms in [100, 200, 300] {
        bench.ack(&reply, "a", Failed);
        bench = bench.recover();
        reply = bench.pop_after_ms(ms);
        assert_eq!(spans(&reply), span("p", 0, 1));
    }
    assert!(bench.ack(&reply, "a", Failed).dead_lettered);
    let reply = bench.pop(pop("q"));
    bench.ack(&reply, "b", Failed);
    let reply = bench.pop_after_ms(100);
    bench.complete(GROUP, &reply);
    assert_eq!(bench.core.state.attributes().count::<Retries>(), 0);
}

#[test]
fn downtime_counts_towards_a_backoff() {
    let mut bench = queue(&["a"], |policy| policy.backoff = Patch::Set(Some(BACKOFF)));
    let reply = bench.pop(pop("q"));
    bench.ack(&reply, "a", Failed);
    bench.hands.advance_us(70_000);
    assert_eq!(spans(&bench.recover().pop_after_ms(30)), span("p", 0, 0));
}

#[test]
fn a_backoff_affects_one_cursor_and_a_seek_ends_it() {
    let mut bench = queue(&["a"], |policy| policy.backoff = Patch::Set(Some(BACKOFF)));
    let reply = bench.pop(pop("q"));
    bench.ack(&reply, "a", Failed);
    assert_eq!(bench.drain(&named("other", pop("q"))), [0]);
    bench.push("q", "second", 2);
    assert_eq!(bench.drain(&pop("q")), [0, 1]);
    bench.seek_to_start();
    assert_eq!(bench.drain(&pop("q")).len(), 3);
}

#[test]
fn retry_after_overrides_the_backoff_unless_the_nack_is_rejected() {
    let mut bench = queue(&["a"], |policy| policy.backoff = Patch::Set(Some(BACKOFF)));
    let mut reply = bench.pop(pop("q"));
    for (status, ms) in [(Failed, 7), (Retry, 5000)] {
        let items = vec![ack_item(reply.claims[0].partition, "a", status, reply.lease)];
        let nack = |ms| {
            AckWork::new(
                AckCall { group: GROUP.to_owned(), items: items.clone() },
                &[Some(RetryAfter { ms, postpones: false })],
            )
        };
        assert!(bench.run_task(nack(ms))[0].success());
        assert!(!bench.run_task(nack(9999))[0].success(), "the lease is gone");
        reply = bench.pop_after_ms(ms.into());
    }
}

#[test]
fn each_message_has_its_own_budget() {
    let ids = ["a", "b", "c", "d"];
    let mut bench = queue(&ids, |_| {});
    for (index, id) in ids.iter().enumerate() {
        let reply = bench.pop(pop("q"));
        if index > 0 {
            bench.ack(&reply, ids[index - 1], Completed);
        }
        bench.ack(&reply, id, Failed);
    }
    assert!(bench.dead_offsets().is_empty());
}

#[test]
fn alternating_failures_are_counted_separately() {
    let mut bench = queue(&["a", "b"], |policy| policy.retry_delay_ms = Patch::Set(0));
    for (round, id) in ["a", "b"].iter().cycle().take(8).enumerate() {
        let reply = bench.pop(pop("q"));
        assert_eq!(bench.ack(&reply, id, Failed).dead_lettered, round >= 6);
        bench = bench.recover();
    }
}

#[test]
fn only_the_message_that_kills_its_worker_is_dead_lettered() {
    for (limit, poison) in [0, 1, 2, 5].into_iter().flat_map(|limit| [0, 2, 3].map(|poison| (limit, poison)))
    {
        let mut bench = queue(&["a", "b", "c", "d"], |policy| policy.max_deliveries = Patch::Set(limit));
        bench.push("q", "innocent", 3);
        let (mut crashes, mut completed) = (0, 0);
        for _ in 0..30 {
            let reply = bench.pop(Pop { partitions: 8, ..pop("q") });
            let spans = spans(&reply);
            if spans.iter().any(|(name, first, last)| name == "p" && (first..=last).contains(&&poison)) {
                crashes += 1;
                bench = bench.recover();
                bench.expire_leases();
            } else {
                completed += spans.iter().map(|(_, first, last)| last + 1 - first).sum::<u64>();
                bench.complete(GROUP, &reply);
            }
        }
        let limit = if limit == 0 { 20 } else { limit };
        assert_eq!((bench.dead_offsets(), crashes, completed), (vec![poison], limit.min(2) + limit, 6));
        assert_eq!(bench.core.state.attributes().count::<Isolation>(), 0);
        bench.push("q", "p", 3);
        assert_eq!(bench.spans(pop("q")), span("p", 4, 6), "batches resume");
    }
}

#[test]
fn max_deliveries_counts_retry_acks_but_neither_failures_nor_undelivered_claims() {
    for (limit, status) in [(1, Retry), (1, Failed), (3, Retry), (3, Failed)] {
        let mut bench = queue(&["a"], |policy| policy.max_deliveries = Patch::Set(limit));
        for _ in 0..limit {
            let lease = bench.pop(pop("q")).lease.unwrap();
            bench.run_task(ReturnLease(lease, None));
            let reply = bench.pop(pop("q"));
            bench.ack(&reply, "a", status);
            bench.pass_ms(1000);
            bench.run_spawned();
        }
        assert_eq!(bench.dead_offsets().len(), usize::from(status == Retry));
    }
}

#[test]
fn a_conflating_group_counts_the_deliveries_of_each_value() {
    let mut bench = queue(&["a", "b"], |policy| policy.max_deliveries = Patch::Set(2));
    for offset in [1, 2, 2] {
        assert_eq!(bench.spans(Pop { conflation: true, ..pop("q") }), span("p", offset, offset));
        bench.push_named("q", "p", &["c"]);
        bench.expire_leases();
    }
    assert_eq!(bench.dead_offsets(), [2]);
}

#[test]
fn an_exhausted_message_waits_for_disk_space() {
    let mut bench = queue(&["a"], |policy| policy.max_deliveries = Patch::Set(1));
    bench.pop(pop("q"));
    bench.core.journal.fit = Some(Fit::Full { free_bytes: 0, copies: false });
    bench.expire_leases();
    assert!(bench.dead_offsets().is_empty() && bench.spans(pop("q")).is_empty());
    bench.core.journal.fit = None;
    bench.expire_leases();
    assert_eq!(bench.dead_offsets(), [0]);
}

#[test]
fn by_default_a_single_message_is_dead_lettered_after_20_expired_leases_whatever_else_happened() {
    let mut bench = queue(&["a"], |_| {});
    for round in 0..20 {
        for status in [Retry, Retry, Failed].into_iter().take(if round < 3 { 3 } else { 2 }) {
            let reply = bench.pop(pop("q"));
            bench.ack(&reply, "a", status);
            bench.pass_ms(1000);
        }
        assert_eq!((bench.spans(pop("q")), bench.dead_offsets()), (span("p", 0, 0), vec![]));
        bench.expire_leases();
    }
    assert_eq!(bench.dead_offsets(), [0]);
}

#[test]
fn the_expiry_of_a_batch_does_not_count_for_a_message_that_is_then_popped_alone() {
    for (limit, between) in
        [0, 2, 3].into_iter().flat_map(|limit| [None, Some(Failed)].map(|between| (limit, between)))
    {
        let mut bench = queue(&["a", "b"], |policy| policy.max_deliveries = Patch::Set(limit));
        assert_eq!(bench.spans(pop("q")), span("p", 0, 1));
        bench.expire_leases();
        if let Some(status) = between {
            let reply = bench.pop(pop("q"));
            bench.ack(&reply, "a", status);
            bench.pass_ms(1000);
        }
        let mut expiries = 0;
        while bench.dead_offsets().is_empty() {
            assert_eq!(bench.spans(Pop { batch: 1, ..pop("q") }), span("p", 0, 0));
            bench = bench.recover();
            bench.expire_leases();
            expiries += 1;
        }
        assert_eq!(expiries, if limit == 0 { 20 } else { limit }, "{between:?}");
    }
}

#[test]
fn the_default_limit_drops_nothing_and_spares_streams_and_strict_order() {
    type Change = fn(&mut OptionsPatch);
    let cases: [(&str, Change); 4] = [
        (GROUP, |it| {
            (it.dead_letter_queue, it.dlq_after_max_retries) = (Patch::Set(false), Patch::Set(false))
        }),
        (GROUP, |it| it.retry_limit = Patch::Set(UNLIMITED)),
        (GROUP, |it| it.max_deliveries = Patch::Set(UNLIMITED)),
        ("streams.totals", |_| {}),
    ];
    for (group, change) in cases {
        let mut bench = queue(&["a", "b"], change);
        for round in 0..30 {
            let last = u64::from(round < 2 || group != GROUP);
            assert_eq!(bench.spans(named(group, pop("q"))), span("p", 0, last));
            bench.expire_leases();
        }
        assert_eq!(bench.core.shared.meters.all.policies.repeated_deliveries.get(), 26);
    }
}

#[test]
fn the_backlog_follows_the_slowest_group_seeks_and_expiry() {
    let mut bench = limited(&["a", "b", "c"], 4, 0);
    assert!(!bench.accepts_sizes("other", &[1, 1]));
    bench.push_named("q", "p", &["a", "b", "d"]); // two duplicates need no capacity
    let slow = bench.pop(named("slow", pop("q")));
    bench.drain(&pop("q"));
    assert!(!bench.accepts_sizes("other", &[1]));
    bench.complete("slow", &slow);
    assert!(bench.accepts_sizes("other", &[1]));
    bench.seek_to_start();
    assert!(!bench.accepts_sizes("other", &[1]));
    bench.options("q", |change| change.options.max_wait_seconds = Patch::Set(1));
    bench.expire_leases();
    assert!(bench.accepts_sizes("other", &[1; 4]));
}

#[test]
fn backlog_bytes_are_measured_again_after_recovery() {
    let mut bench = limited(&["a"], 0, 20_000);
    assert!([9000, 10, 10, 10, 9000].iter().all(|size| bench.accepts_sizes("p", &[*size])));
    bench = bench.recover();
    assert!(!bench.accepts_sizes("other", &[2000]));
    let reply = bench.pop(Pop { batch: 2, ..pop("q") });
    bench.complete(GROUP, &reply);
    assert!(!bench.accepts_sizes("other", &[11_000]));
    assert!(bench.accepts_sizes("other", &[10_000]));
}

#[test]
fn a_waiting_push_keeps_its_share_of_the_backlog() {
    let mut bench = limited(&["a"], 3, 0);
    let mut first = PushWork::new(vec![bench.group_of("q", "other", &[1, 1]).0]);
    bench.core.journal.room = Some(0);
    assert_eq!(wait_of(bench.core.run_step(&mut first)), Wait::Room);
    bench.core.journal.room = None;
    assert!(!bench.accepts_sizes("p", &[1]));
    drop(first);
    assert!(bench.accepts_sizes("p", &[1, 1]));
}

#[test]
fn a_transaction_may_use_the_capacity_that_its_acks_free() {
    let mut bench = limited(&["a", "b"], 2, 0);
    let reply = bench.pop(pop("q"));
    for (sizes, accepted) in [(&[1, 1][..], false), (&[1], true)] {
        let item = ack_item(reply.claims[0].partition, "a", Completed, reply.lease);
        let (acks, pushes) =
            (vec![TransactionAck { group: GROUP.to_owned(), item }], vec![bench.group_of("q", "p", sizes).0]);
        assert_eq!(
            bench.accepts(TransactionWork::new(Transaction { acks, pushes, ..Transaction::default() }, &[])),
            accepted
        );
        assert_eq!(bench.cursor("q", "p", GROUP).next.0, u64::from(accepted));
    }
}

#[test]
fn a_replay_to_one_group_is_invisible_to_all_others() {
    let mut bench = queue(&["old", "new"], |_| {});
    assert_eq!(bench.drain(&named("done", pop("q"))), [0, 1]);
    let reply = bench.pop(pop("q"));
    bench.ack(&reply, "old", DeadLetter);
    bench.replay_to_group();
    bench = bench.recover();
    bench.run_spawned();
    assert_eq!(bench.cursor("q", "p", "done").next.0, 3, "an idle group has no lag");
    assert_eq!(bench.drain(&Pop { conflation: true, ..named("latest", pop("q")) }), [1]);
    bench.push("q", "p", 1);
    assert_eq!(bench.drain(&named("late", pop("q"))), [0, 1, 3]);
    assert_eq!(bench.drain(&pop("q")), [1, 2, 3]);

    bench.options("q", |change| change.options.max_wait_seconds = Patch::Set(1));
    bench.expire_leases();
    assert_eq!(bench.core.state.attributes().count::<Audience>(), 0);
}

#[test]
fn a_replay_does_not_supersede_an_unread_value_of_its_own_group() {
    let (mut bench, newest) = (queue(&["old"], |_| {}), Pop { conflation: true, ..pop("q") });
    let reply = bench.pop(newest.clone());
    bench.ack(&reply, "old", DeadLetter);
    bench.push("q", "p", 2);
    bench.replay_to_group();
    assert_eq!(bench.drain(&newest), [2, 3]);
}

#[test]
fn max_deliveries_counts_the_nacks_of_a_conflating_group() {
    let mut bench = queue(&["a", "b"], |policy| policy.max_deliveries = Patch::Set(3));
    for _ in 0..3 {
        let reply = bench.pop(Pop { conflation: true, ..pop("q") });
        bench.ack(&reply, "b", Retry);
        bench.run_spawned();
    }
    assert_eq!(bench.dead_offsets(), [1]);
}

/// Limits the age of messages to two seconds, and lets the first sweep pass.
fn limit_age(bench: &mut Bench) {
    bench.options("q", |change| change.options.max_wait_seconds = Patch::Set(2));
    bench.pass_ms(1500);
}

#[test]
fn expired_messages_free_the_backlog_before_the_sweep() {
    let mut bench = limited(&["a", "b"], 2, 0);
    limit_age(&mut bench);
    assert!(!bench.accepts_sizes("other", &[1]));
    bench.pass_ms(501);
    assert!(bench.accepts_sizes("other", &[1, 1]));
}

#[test]
fn a_backoff_ends_when_its_message_expires() {
    let backoff = Backoff { initial_ms: 30_000, max_ms: 30_000, ..BACKOFF };
    let mut bench = queue(&["a"], |policy| policy.backoff = Patch::Set(Some(backoff)));
    limit_age(&mut bench);
    let reply = bench.pop(pop("q"));
    bench.push("q", "p", 1);
    bench.ack(&reply, "a", Failed);
    assert!(bench.drain(&pop("q")).is_empty());
    bench.pass_ms(501);
    assert_eq!(bench.drain(&pop("q")), [1]);
}

#[test]
fn a_scoped_replay_does_not_keep_an_expired_value_deliverable() {
    let mut bench = queue(&["a"], |_| {});
    limit_age(&mut bench);
    let reply = bench.pop(pop("q"));
    bench.ack(&reply, "a", DeadLetter);
    bench.replay_to_group();
    bench.pass_ms(501);
    assert!(bench.drain(&Pop { conflation: true, ..named("latest", pop("q")) }).is_empty());
}

#[test]
fn a_retry_delay_applies_only_if_it_is_enforced_and_there_is_no_backoff() {
    for (is_enforced, backoff, delays) in
        [(true, None, [1000, 1000]), (true, Some(BACKOFF), [100, 200]), (false, None, [0, 1000])]
    {
        let mut bench = queue(&["a"], |policy| {
            (policy.enforces_retry_delay, policy.backoff) = (Patch::Set(is_enforced), Patch::Set(backoff))
        });
        let mut reply = bench.pop(pop("q"));
        for ms in delays {
            bench.ack(&reply, "a", Failed);
            reply = if ms == 0 { bench.pop(pop("q")) } else { bench.pop_after_ms(ms) };
            assert_eq!(spans(&reply), span("p", 0, 0));
        }
    }
}

#[test]
fn a_window_ends_when_the_oldest_waiting_message_reaches_its_maximum() {
    let mut bench = queue(&["a"], |policy| policy.window_max_seconds = Patch::Set(3));
    bench.options("q", |change| change.options.window_buffer_seconds = Patch::Set(2));
    for first in [0, 15] {
        for _ in 0..14 {
            bench.pass_ms(200);
            bench.push("q", "p", 1);
            assert!(bench.spans(pop("q")).is_empty());
        }
        bench.pass_ms(200);
        let reply = bench.pop(Pop { batch: 20, ..pop("q") });
        assert_eq!(spans(&reply), span("p", first, first + 14));
        bench.complete(GROUP, &reply);
        bench.push("q", "p", 1);
    }
    bench.options("q", |change| change.options.window_max_seconds = Patch::Set(1));
    assert_eq!(spans(&bench.pop_after_ms(1000)), span("p", 30, 30));
}
