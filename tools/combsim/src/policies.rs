//! Histories of one queue with a policy: workers that fail, die or postpone, a full backlog, scoped replays, and crashes between
//! requests. `oracle::policies` checks them.

use std::collections::BTreeMap;

use comb_broker::protocol::{
    AckCall, AckItem, AckStatus, BrokerError, Claim, Configure, OptionsPatch, Patch, PushGroup, RetryAfter,
    Transaction, TransactionAck,
};
use comb_broker::query::{LetterFilter, ListWork};
use comb_broker::queue::{ChangeQueue, Replay, ReplayScope};
use comb_broker::sim;
use comb_storage::types::{BacklogLimit, Backoff, DeadLetterId, LeaseId, PartitionId};

use crate::failure::{Failure, Invariant, check};
use crate::oracle::policies::{
    Behavior, Delivery, GROUPS, INITIAL_MS, MAX_BACKLOG, MAX_DELIVERIES, PolicyOracle, RETRY_LIMIT,
};
use crate::sequential::{LEASE_SECONDS, QUEUE, Sequential, unexpected};

const LEASE_OVER_US: u64 = (LEASE_SECONDS as u64 + 1) * 1_000_000;

type Simulation = Sequential<PolicyOracle>;
type Claims = Vec<(PartitionId, Vec<Delivery>)>;

fn accepted<T>(result: Result<T, BrokerError>) -> Result<bool, Failure> {
    match result {
        Err(BrokerError::BacklogFull(_)) => Ok(false),
        result => result.map(|_| true).map_err(unexpected),
    }
}

fn deliveries(group: &'static str, claim: &Claim) -> Vec<Delivery> {
    let partition = claim.partition_name.parse().unwrap_or(u64::MAX);
    claim
        .pieces
        .iter()
        .flat_map(|piece| piece.first.0..=piece.last.0)
        .map(|offset| (group, partition, offset))
        .collect()
}

/// Runs the history of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<(), Failure> {
    let mut sim = Simulation::start(seed, PolicyOracle::default())?;
    sim.configure()?;
    for _ in 0..100 {
        let (group, pause_us) = (sim.random.pick(&GROUPS), sim.random.below(5_000_000));
        match sim.random.below(13) {
            0..=1 => sim.push()?,
            2 => sim.replay()?,
            3 => sim.crash()?,
            4 => sim.idle(pause_us),
            5 => sim.put_off(group)?,
            _ => sim.work(group)?,
        }
    }
    for _ in 0..200 {
        if sim.oracle.backlog() == 0 {
            return sim.dead_letters().map(drop);
        }
        sim.idle(LEASE_OVER_US);
        GROUPS.into_iter().try_for_each(|group| sim.work(group))?;
    }
    Err(unexpected("the queue does not drain"))
}

impl Simulation {
    fn configure(&mut self) -> Result<(), Failure> {
        let (mut backoff, mut limit, mut options) =
            (Backoff::default(), BacklogLimit::default(), OptionsPatch::default());
        // The byte limit is never reached. It makes the broker measure sealed runs.
        (backoff.initial_ms, limit.messages, limit.bytes) =
            (INITIAL_MS, MAX_BACKLOG, self.random.pick(&[0, 1 << 20]));
        (options.backoff, options.max_backlog) = (Patch::Set(Some(backoff)), Patch::Set(limit));
        options.max_deliveries = Patch::Set(MAX_DELIVERIES);
        options.retry_limit = Patch::Set(RETRY_LIMIT);
        let configure = Configure { queue: QUEUE.to_owned(), options, ..Configure::default() };
        self.call(async |handle| handle.run(ChangeQueue(configure)).await).map_err(unexpected)?;
        GROUPS.into_iter().try_for_each(|group| self.work(group))
    }

    /// The next messages of a partition. Each has its offset as its transaction id.
    fn messages(&self, partition: u64, count: usize) -> PushGroup {
        self.batch(partition, (self.oracle.next_offset(partition)..).take(count), b"1")
    }

    fn push(&mut self) -> Result<(), Failure> {
        let (partition, count) = (self.random.below(3), self.random.index(5) + 1);
        let mut behavior = || match self.random.one_in(10) {
            true => Behavior::Fatal,
            false => Behavior::Fails(self.random.pick(&[0, 0, 0, 1, 2, 3])),
        };
        let behaviors: Vec<Behavior> = (0..count).map(|_| behavior()).collect();
        let push = self.messages(partition, count);
        let result = self.call(async |handle| sim::push(&handle, vec![push]).await);
        self.oracle.appended(partition, &behaviors, accepted(result)?)
    }

    /// Lists the dead letters and compares them with the model.
    fn dead_letters(&mut self) -> Result<BTreeMap<Delivery, DeadLetterId>, Failure> {
        let query = ListWork::new(LetterFilter::default(), 1000, 0);
        let page = self.call(async |handle| handle.run(query).await).map_err(unexpected)?;
        let rows = page.rows.iter().filter_map(|row| {
            let group = GROUPS.into_iter().find(|group| **group == *row.group)?;
            Some(((group, row.partition_name.parse().ok()?, row.offset.0), row.id))
        });
        let found: BTreeMap<_, _> = rows.collect();
        found.keys().for_each(|at| self.oracle.found_dead(*at));
        let expected = &self.oracle.dead_letters;
        check(
            found.keys().eq(expected) && page.total == expected.len() as u64,
            Invariant::DeadLetter,
            || format!("{} dead letters {:?}, expected {expected:?}", page.total, found.keys()),
        )?;
        Ok(found)
    }

    fn replay(&mut self) -> Result<(), Failure> {
        let letters = self.dead_letters()?;
        let Some((at, letter)) = letters.iter().nth(self.random.index(letters.len())) else { return Ok(()) };
        let replay = Replay { letter: *letter, group: self.messages(at.1, 1), asked: Vec::new() };
        let moved =
            accepted(self.call(async |handle| handle.replay_letter(replay, ReplayScope::Group).await))?;
        self.oracle.dead_letters.retain(|letter| !moved || letter != at);
        self.oracle.appended(at.1, &[Behavior::Replayed(at.0)], moved)
    }

    /// Pops and checks the claims. Returns the lease, and each claim's partition and messages.
    fn claims(&mut self, group: &'static str) -> Result<Option<(LeaseId, Claims)>, Failure> {
        let reply = self.pop(group)?;
        let claims: Claims =
            reply.claims.iter().map(|claim| (claim.partition, deliveries(group, claim))).collect();
        claims.iter().try_for_each(|(_, claim)| self.oracle.delivered(claim, self.clock.boot_us()))?;
        if self.random.one_in(10) {
            self.crash()?;
        }
        Ok(reply.lease.map(|lease| (lease, claims)))
    }

    fn ack_all(&self, claims: &Claims, lease: LeaseId, status: AckStatus) -> Vec<AckItem> {
        let messages = claims.iter().flat_map(|(partition, claim)| claim.iter().map(|at| (*partition, at.2)));
        messages.map(|(partition, offset)| self.ack_item(partition, offset, lease, status)).collect()
    }

    fn ack(&mut self, group: &str, items: Vec<AckItem>, delay: Option<u32>) -> Result<(), Failure> {
        let delay = delay.map(|ms| RetryAfter { ms, postpones: false });
        let (delays, call) = (vec![delay; items.len()], AckCall { group: group.to_owned(), items });
        let verdicts =
            self.call(async |handle| sim::ack(&handle, call, &delays).await).map_err(unexpected)?;
        check(verdicts.iter().all(|verdict| verdict.success()), Invariant::Lease, || format!("{verdicts:?}"))
    }

    /// Pops more often than `maxDeliveries` allows, and each time postpones the messages or is rejected.
    fn put_off(&mut self, group: &'static str) -> Result<(), Failure> {
        for _ in 0..=MAX_DELIVERIES {
            let Some((lease, claims)) = self.claims(group)? else { break };
            if self.random.one_in(2) {
                self.ack(group, self.ack_all(&claims, lease, AckStatus::Retry), Some(0))?;
                continue;
            }
            // The backlog holds the leased messages, so this push does not fit.
            let first = self.ack_all(&claims, lease, AckStatus::Retry).into_iter().take(1);
            let transaction = Transaction {
                acks: first.map(|item| TransactionAck { group: group.to_owned(), item }).collect(),
                pushes: vec![self.messages(0, MAX_BACKLOG as usize)],
                ..Transaction::default()
            };
            let result = self.call(async |handle| sim::transact(&handle, transaction).await);
            check(!accepted(result)?, Invariant::RefusedPush, || "a full backlog took a push".to_owned())?;
            if self.random.one_in(2) {
                self.ack(group, self.ack_all(&claims, lease, AckStatus::Failed), None)?;
            }
            self.idle(LEASE_OVER_US);
        }
        self.dead_letters().map(drop)
    }

    /// Pops, then processes each claim up to its first failure, or dies. Some workers fail the whole pop.
    fn work(&mut self, group: &'static str) -> Result<(), Failure> {
        let Some((lease, claims)) = self.claims(group)? else { return Ok(()) };
        if claims.iter().filter(|(_, claim)| self.oracle.kills(claim)).count() > 0 {
            self.idle(LEASE_OVER_US);
            return self.dead_letters().map(drop);
        }
        let mut results = Vec::new();
        for (partition, claim) in &claims {
            for at in claim {
                let succeeds = self.oracle.process(*at);
                results.push((*partition, *at, succeeds));
                if !succeeds {
                    break;
                }
            }
        }
        let (now_us, delay) = (self.clock.boot_us(), self.random.pick(&[None, None, Some(0), Some(20_000)]));
        let failures = results.iter().filter(|(.., succeeds)| !succeeds).count();
        if failures > 0 && self.random.one_in(2) {
            let items = self.ack_all(&claims, lease, AckStatus::Failed);
            let heads = claims.iter().filter_map(|(_, claim)| claim.first());
            heads.for_each(|at| self.oracle.failed(*at, items.len() == 1, now_us, delay));
            return self.ack(group, items, delay);
        }
        let mut items = Vec::new();
        for (partition, at, succeeds) in results {
            match succeeds {
                true => self.oracle.completed(at),
                false => self.oracle.failed(at, failures == 1, now_us, delay),
            }
            let status = if succeeds { AckStatus::Completed } else { AckStatus::Failed };
            items.push(self.ack_item(partition, at.2, lease, status));
        }
        self.ack(group, items, delay)
    }
}
