//! Histories of one queue with a policy: workers that fail or die, a full backlog, scoped replays, and crashes between
//! requests. `oracle::policies` checks them.

use std::collections::BTreeMap;

use comb::broker::command::{AckCall, AckStatus, BrokerError, Claim, Configure, Patch, PushGroup};
use comb::broker::dead_letters::{DeadLetterQuery, Replay, ReplayScope};
use comb::broker::policy::{BacklogLimit, Backoff, PolicyPatch, RetryScope};
use comb::types::DeadLetterId;

use crate::failure::{Failure, Invariant, check};
use crate::oracle::policies::{
    Behavior, Delivery, GROUPS, INITIAL_MS, MAX_BACKLOG, MAX_DELIVERIES, PolicyOracle, RETRY_LIMIT,
};
use crate::sequential::{LEASE_SECONDS, QUEUE, Sequential, unexpected};

const LEASE_OVER_US: u64 = (LEASE_SECONDS as u64 + 1) * 1_000_000;

type Simulation = Sequential<PolicyOracle>;

fn accepted<T>(result: Result<T, BrokerError>) -> Result<bool, Failure> {
    match result {
        Err(BrokerError::Overloaded { .. }) => Ok(false),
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
        match sim.random.below(12) {
            0..=1 => sim.push()?,
            2 => sim.replay()?,
            3 => sim.crash()?,
            4 => sim.idle(pause_us),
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
        let (mut backoff, mut limit, mut policy) =
            (Backoff::default(), BacklogLimit::default(), PolicyPatch::default());
        // The byte limit is never reached. It makes the broker measure sealed runs.
        (backoff.initial_ms, limit.messages, limit.bytes) =
            (INITIAL_MS, MAX_BACKLOG, self.random.pick(&[0, 1 << 20]));
        (policy.backoff, policy.max_backlog) = (Patch::Set(Some(backoff)), Patch::Set(limit));
        (policy.retry_scope, policy.max_deliveries) =
            (Patch::Set(RetryScope::Message), Patch::Set(MAX_DELIVERIES));
        let mut configure = Configure { queue: QUEUE.to_owned(), ..Configure::default() };
        configure.options.retry_limit = Patch::Set(RETRY_LIMIT);
        self.call(async |handle| handle.configure_with_policy(configure, policy).await)
            .map_err(unexpected)?;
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
        let result = self.call(async |handle| handle.push(vec![push]).await);
        self.oracle.appended(partition, &behaviors, accepted(result)?)
    }

    /// Lists the dead letters and compares them with the model.
    fn dead_letters(&mut self) -> Result<BTreeMap<Delivery, DeadLetterId>, Failure> {
        let query = DeadLetterQuery { limit: 1000, ..DeadLetterQuery::default() };
        let page = self.call(async |handle| handle.dead_letters(query).await).map_err(unexpected)?;
        let rows = page.rows.iter().filter_map(|row| {
            let group = GROUPS.into_iter().find(|group| **group == *row.group)?;
            Some(((group, row.partition_name.parse().ok()?, row.offset.0), row.id))
        });
        let (found, expected): (BTreeMap<_, _>, _) = (rows.collect(), &self.oracle.dead_letters);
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
        let moved = accepted(self.call(async |handle| handle.replay_to(replay, ReplayScope::Group).await))?;
        self.oracle.dead_letters.retain(|letter| !moved || letter != at);
        self.oracle.appended(at.1, &[Behavior::Replayed(at.0)], moved)
    }

    /// Pops, then processes each claim up to its first failure, or dies.
    fn work(&mut self, group: &'static str) -> Result<(), Failure> {
        let reply = self.pop(group)?;
        let Some(lease) = reply.lease else { return Ok(()) };
        let mut dies = false;
        for claim in &reply.claims {
            dies |= self.oracle.delivered(&deliveries(group, claim), self.clock.boot_us())?;
        }
        if self.random.one_in(10) {
            self.crash()?;
        }
        if dies {
            self.idle(LEASE_OVER_US);
            return self.dead_letters().map(drop);
        }
        let (mut items, delay) = (Vec::new(), self.random.pick(&[None, None, Some(0), Some(20_000)]));
        for claim in &reply.claims {
            for at in deliveries(group, claim) {
                let succeeds = self.oracle.process(at, self.clock.boot_us(), delay);
                let status = if succeeds { AckStatus::Completed } else { AckStatus::Failed };
                items.push(self.ack_item(claim.partition, at.2, lease, status));
                if !succeeds {
                    break;
                }
            }
        }
        let (delays, call) = (vec![delay; items.len()], AckCall { group: group.to_owned(), items });
        let verdicts =
            self.call(async |handle| handle.ack_with_delays(call, &delays).await).map_err(unexpected)?;
        check(verdicts.iter().all(|verdict| verdict.success()), Invariant::Lease, || format!("{verdicts:?}"))
    }
}
