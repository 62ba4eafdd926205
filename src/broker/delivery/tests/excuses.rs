//! Failures that must not dead-letter a healthy message: those of its batch, postponements, and Comb's own rejections.

use comb_storage::format::attribute::{Excused, Isolation};
use comb_storage::types::{BacklogLimit, Offset, UNLIMITED};

use super::policies::queue;
use crate::delivery::ack::AckWork;
use crate::protocol::AckStatus::{Completed, Failed, Retry};
use crate::protocol::pop::{Pop, PopReply};
use crate::protocol::{
    AckCall, AckItem, AckStatus, BrokerError, Patch, RetryAfter, Transaction, TransactionAck,
};
use crate::queue::transaction::TransactionWork;
use crate::tests::bench::{Bench, GROUP, ack_item, entry_at, pop, span, spans};

/// An ack for every message of a pop.
pub(super) fn items(reply: &PopReply, status: AckStatus) -> Vec<AckItem> {
    let pieces = reply.claims.iter().flat_map(|claim| claim.pieces.iter().map(move |piece| (claim, piece)));
    let of_piece = pieces.flat_map(|(claim, piece)| {
        (piece.first.0..=piece.last.0).map(move |offset| {
            ack_item(claim.partition, &entry_at(piece, Offset(offset)).transaction_id, status, reply.lease)
        })
    });
    of_piece.collect()
}

impl Bench {
    /// Works like the published batch consumers: one bad message fails the whole pop. Returns the completed messages.
    fn consume_batches(&mut self, bad: u64) -> usize {
        let mut completed = 0;
        for _ in 0..200 {
            let reply = self.pop(Pop { batch: 100, partitions: 8, ..pop("q") });
            let fails = spans(&reply)
                .iter()
                .any(|(name, first, last)| name == "p" && (*first..=*last).contains(&bad));
            let items = items(&reply, if fails { Failed } else { Completed });
            if items.is_empty() {
                break;
            }
            completed += if fails { 0 } else { items.len() };
            assert!(self.try_acks(GROUP, items).iter().all(|verdict| verdict.success()));
            self.pass_ms(1000);
        }
        completed
    }

    fn postpone(&mut self, reply: &PopReply) {
        let call = AckCall { group: GROUP.to_owned(), items: items(reply, Retry) };
        let delays = vec![Some(RetryAfter { ms: 5, postpones: false }); call.items.len()];
        self.run_task(AckWork::new(call, &delays));
        self.pass_ms(5);
        self.run_spawned();
    }

    /// Sends a transaction that completes a pop and pushes this id to the queue `sink`.
    fn forward(&mut self, reply: &PopReply, id: &str) {
        let acks =
            items(reply, Completed).into_iter().map(|item| TransactionAck { group: GROUP.to_owned(), item });
        let pushes = vec![self.group_named("sink", "p", &[1], &[id])];
        let transaction = Transaction { acks: acks.collect(), pushes, ..Transaction::default() };
        let result = self.try_task(TransactionWork::new(transaction, &[]));
        assert!(matches!(result, Ok(_) | Err(BrokerError::BacklogFull(_))), "{result:?}");
    }
}

/// The queue `q` with `maxDeliveries: 2`, and a queue `sink` that is full with the message `stored`.
fn with_full_sink() -> Bench {
    let mut bench = queue(&["a", "b"], |policy| policy.max_deliveries = Patch::Set(2));
    bench.options("sink", |change| {
        change.options.max_backlog = Patch::Set(BacklogLimit { messages: 1, bytes: 0 })
    });
    bench.push_named("sink", "p", &["stored"]);
    bench
}

#[test]
fn a_failing_batch_gives_one_dead_letter() {
    for deliveries in [0, 2, 10] {
        for (retries, bad) in [(5, 19), (5, 0), (1, 7), (0, 19), (0, 0)] {
            let mut bench = queue(&["first"], |policy| policy.max_deliveries = Patch::Set(deliveries));
            bench.options("q", |change| change.options.retry_limit = Patch::Set(retries));
            bench.push("q", "p", 19);
            bench.push("q", "innocent", 1);
            let completed = bench.consume_batches(bad);
            assert_eq!((bench.dead_offsets(), completed), (vec![bad], 20), "{deliveries} {retries}");
            assert_eq!(bench.core.state.attributes().count::<Isolation>(), 0);
        }
    }
}

#[test]
fn a_batch_is_whole_until_it_has_no_retry_left_and_then_each_message_has_a_fresh_budget() {
    let mut bench = queue(&["a", "b", "c"], |_| {});
    for last in [2, 2, 2, 2, 0, 0, 0, 0] {
        assert!(bench.dead_offsets().is_empty());
        let reply = bench.pop(pop("q"));
        assert_eq!(spans(&reply), span("p", 0, last));
        bench.try_acks(GROUP, items(&reply, Failed));
        bench.pass_ms(1000);
        bench = bench.recover();
    }
    assert_eq!((bench.dead_offsets(), bench.spans(pop("q"))), (vec![0], span("p", 1, 1)));
}

#[test]
fn by_default_only_the_bad_message_of_a_batch_is_dead_lettered() {
    let mut bench = queue(&["a", "b", "c"], |_| {});
    assert_eq!((bench.consume_batches(2), bench.dead_offsets()), (2, vec![2]));
}

#[test]
fn with_unlimited_retries_a_bad_message_blocks_only_what_follows_it_in_its_partition() {
    let mut bench = queue(&["a", "b", "c", "d"], |policy| policy.retry_limit = Patch::Set(UNLIMITED));
    bench.push("q", "innocent", 3);
    assert_eq!((bench.consume_batches(2), bench.dead_offsets()), (5, vec![]));
}

#[test]
fn postponements_do_not_count_as_deliveries() {
    for (limit, conflation) in [(1, false), (3, false), (3, true)] {
        let mut bench = queue(&["a"], |policy| policy.max_deliveries = Patch::Set(limit));
        let request = Pop { conflation, ..pop("q") };
        for attempt in 1..=8 {
            let reply = bench.pop(request.clone());
            assert_eq!(reply.claims[0].attempt, attempt);
            bench.postpone(&reply);
            bench = bench.recover();
        }
        for _ in 0..limit {
            assert_eq!(bench.spans(request.clone()), span("p", 0, 0));
            bench.expire_leases();
        }
        assert_eq!((bench.dead_offsets(), bench.core.state.attributes().count::<Excused>()), (vec![0], 0));
    }
}

#[test]
fn a_temporary_rejection_excuses_the_expiry_or_failure_that_follows() {
    let mut bench = with_full_sink();
    for round in 0..12 {
        let reply = bench.pop(pop("q"));
        assert_eq!(spans(&reply), span("p", 0, 1));
        bench.forward(&reply, "new");
        bench.forward(&reply, "new");
        bench = bench.recover();
        if round % 2 == 0 {
            bench.try_acks(GROUP, items(&reply, Failed));
            assert!(bench.spans(pop("q")).is_empty(), "the retry is delayed");
        }
        bench.expire_leases();
    }
    // The batch expires once more, and then its first message twice.
    for _ in 0..3 {
        assert!(bench.dead_offsets().is_empty());
        bench.pop(pop("q"));
        bench.expire_leases();
    }
    assert_eq!(bench.dead_offsets(), [0], "crashes still count");
}

#[test]
fn a_rollback_is_not_a_delivery_but_its_worker_can_fail_the_message() {
    let mut bench = with_full_sink();
    for _ in 0..6 {
        let reply = bench.pop(pop("q"));
        bench.forward(&reply, "stored");
        bench.expire_leases();
    }
    assert_eq!(bench.core.shared.meters.all.policies.repeated_deliveries.get(), 2);
    for _ in 0..4 {
        assert!(bench.dead_offsets().is_empty());
        let reply = bench.pop(pop("q"));
        bench.forward(&reply, "stored");
        bench.ack(&reply, "a", Failed);
        bench.pass_ms(1000);
    }
    assert_eq!(bench.dead_offsets(), [0]);
}
