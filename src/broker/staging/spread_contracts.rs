//! Decides whether a queue that is spread over shards may get a contract (`docs/adr/0102`).
//!
//! Each of its transaction ids must have the routing key of its partition. A request that stores any other id marks the
//! queue with `UnroutedIds`. Timers outlive a deleted queue and its mark, so the first contract also examines the queue's
//! timers, a slice in each step. A timer that is stored or fires meanwhile sets the mark, so no slice is examined twice.

use comb_storage::format::attribute::{Owner, UnroutedIds};
use comb_storage::format::entry::{TransactionId, peek, peek_transaction_text};
use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, row_key};
use comb_storage::shards::{Rule, routing_key};

use super::Staging;
use super::ownership::ID_REMEDY;
use crate::protocol::BrokerError;
use crate::protocol::step::{NoRoom, Wait};
use crate::state::journal::DELTA_BYTES;
use crate::state::rows::Row;
use crate::state::{Queue, State};

const TIMERS_PER_STEP: usize = 4096;

fn spread<'a>(state: &'a State, queue: &str) -> Option<(&'a Rule, &'a Queue)> {
    let rule = state.assignment()?.map.rule(queue).filter(|rule| rule.is_spread())?;
    Some((rule, state.queue_named(queue)?))
}

/// Whether another shard could have a message with the transaction id of this timer.
fn is_unrouted(rule: &Rule, row: &Row) -> bool {
    let Ok(timer) = Timer::decode(row.key(), row.value()) else { return false };
    let Some(id) = peek_transaction_text(timer.entry) else { return false };
    // An id that the daemon chose is unique.
    let is_minted = || peek(timer.entry).into_iter().any(|(_, own, _)| *id == *TransactionId::of_uuid(own.0));
    routing_key(&id) != rule.message_key(timer.partition, &id) && !is_minted()
}

impl Staging<'_> {
    /// Marks a queue before these timers fire into it, if a deleted queue has left one with such an id.
    pub(crate) fn note_firing<'r>(
        &mut self,
        queue: &str,
        mut timers: impl Iterator<Item = &'r Row>,
    ) -> Result<(), NoRoom> {
        let Some((rule, known)) = spread(self.state, queue) else { return Ok(()) };
        let owner = Owner::Queue(known.id);
        if self.state.attributes().get::<UnroutedIds>(owner).is_none()
            && timers.any(|row| is_unrouted(rule, row))
        {
            self.room(DELTA_BYTES)?;
            self.set_attribute(owner, UnroutedIds(self.moment()));
        }
        Ok(())
    }

    /// Rejects a contract that the naming rules forbid. `pointer` is the JSON pointer to its operation key, if that is
    /// not the transaction id.
    pub(crate) fn check_contract(
        &mut self,
        queue: &str,
        pointer: Option<&str>,
    ) -> Result<Result<(), BrokerError>, Wait> {
        let owned = self.check_owner(|parts| parts.contract(queue, pointer));
        if owned.is_err() || !self.has_unrouted_ids(queue)? {
            return Ok(owned);
        }
        Ok(Err(BrokerError::CrossShard(format!(
            "the queue {queue:?} is spread, and has taken messages whose transaction ids do not have the routing key of \
             their partition, so two shards could each allow one effect; in a new queue, {ID_REMEDY}"
        ))))
    }

    fn has_unrouted_ids(&mut self, queue: &str) -> Result<bool, Wait> {
        let state = &*self.state;
        let Some((rule, known)) = spread(state, queue) else { return Ok(false) };
        if known.groups.values().any(|group| state.ledger().contract(*group).is_some()) {
            return Ok(false);
        }
        if state.attributes().get::<UnroutedIds>(Owner::Queue(known.id)).is_some() {
            return Ok(true);
        }
        let (id, prefix) = (known.id, row_key(queue, ""));
        let after = state.examined_timers.get(&id).map(Vec::as_slice);
        let mut last = None;
        for (count, row) in (1..=TIMERS_PER_STEP).zip(state.rows(Space::Timers).scan(&prefix, after)) {
            if is_unrouted(rule, row) {
                return Ok(true);
            }
            last = (count == TIMERS_PER_STEP).then(|| row.key().to_vec());
        }
        let Some(last) = last else { return Ok(false) };
        self.state.set_examined_timer(id, last);
        Err(Wait::Yield)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::Arc;

    use comb_storage::format::attribute::StoredAssignment;
    use comb_storage::format::contract::Contract;
    use comb_storage::shards::{Assignment, Shard, ShardMap};

    use super::*;
    use crate::tests::bench::Bench;
    use crate::tests::harness::{put_contract, wait_of};
    use crate::timers::schedule::{ChangeTimers, Schedule, TimerOp};

    const DELAY_US: u64 = 60_000_000;

    /// The shard that owns the partition "p" of the spread queue "q".
    fn shard() -> Bench {
        let rule = Rule { prefix: "q".to_owned(), shards: vec![0, 1], auto_partitions: false };
        let shard = rule.shard(Some("p"));
        let shards = ["a", "b"].map(|id| Shard { id: id.to_owned(), urls: vec![id.to_owned()] }).into();
        let map = ShardMap { deployment: "d".to_owned(), version: 1, shards, rules: vec![rule] };
        let mut bench = Bench::new();
        bench.options("q", |_| {});
        let own = StoredAssignment(Arc::new(Assignment { shard, map }));
        bench.core.with(|cx, _| cx.set_attribute(Owner::Log, own));
        bench
    }

    fn schedule(bench: &mut Bench, key: &str, id: &str) {
        let message = bench.group_named("q", "p", &[4], &[id]);
        let schedule =
            Some(Schedule { message, delay_us: DELAY_US as i64, at: None, client_encrypted: false });
        let timer =
            TimerOp { queue: "q".to_owned(), key: format!("{{p}}{key}"), schedule, ..TimerOp::default() };
        bench.run_task(ChangeTimers(vec![timer])).unwrap();
    }

    /// Releases up to 0.5.0 kept the timers of a deleted queue.
    fn recreate_queue_keeping_timers(mut bench: Bench) -> Bench {
        let rows: Vec<Row> = bench.core.state.rows(Space::Timers).scan(&[], None).cloned().collect();
        bench.delete("q");
        bench.options("q", |_| {});
        for row in rows {
            bench.core.with(|cx, _| cx.room(4096).map(|()| cx.put_row(Space::Timers, row.clone()))).unwrap();
        }
        bench.recover()
    }

    #[test]
    fn the_first_contract_examines_timers_in_slices_and_misses_none() {
        for case in ["routed", "left by a deleted queue", "stored during the check"] {
            let mut bench = shard();
            for number in 0..TIMERS_PER_STEP {
                schedule(&mut bench, &format!("m{number}"), &format!("{{p}}{number}"));
            }
            if case == "left by a deleted queue" {
                schedule(&mut bench, "z", "unrouted");
                bench = recreate_queue_keeping_timers(bench);
            }
            let mut put = put_contract("q", "g", Contract::default());
            assert_eq!(wait_of(bench.core.run_step(&mut put)), Wait::Yield, "{case}");
            if case == "stored during the check" {
                schedule(&mut bench, "a", "unrouted");
            }
            match bench.try_task(put) {
                Ok(Ok(_)) => assert_eq!(case, "routed"),
                Err(BrokerError::CrossShard(_)) => assert_ne!(case, "routed"),
                other => panic!("{case}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_timer_of_a_deleted_queue_prevents_a_contract_after_it_has_fired() {
        for (id, is_accepted) in [("{p}routed", true), ("unrouted", false)] {
            let mut bench = shard();
            schedule(&mut bench, "key", id);
            let mut bench = recreate_queue_keeping_timers(bench);
            bench.pass_us(DELAY_US);
            bench.run_spawned();
            assert_eq!(bench.core.state.rows(Space::Timers).len(), 0);
            assert_eq!(
                bench.try_task(put_contract("q", "g", Contract::default())).is_ok(),
                is_accepted,
                "{id}"
            );
        }
    }
}
