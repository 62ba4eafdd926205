//! Histories of a queue whose `autoPartitions` keeps changing, while pushes are resent, partitions are removed and the
//! daemon crashes. Each transaction id must be stored and delivered exactly once.

use std::collections::BTreeMap;

use comb_broker::protocol::{Configure, Patch, PushGroup};
use comb_broker::queue::ChangeQueue;
use comb_broker::sim;
use comb_storage::types::{DEFAULT_PARTITION, MessageId};

use crate::failure::{Failure, Invariant, check};
use crate::oracle::orders::SECOND;
use crate::sequential::{QUEUE, Sequential, unexpected};

/// The message id and offset of each transaction id.
type Simulation = Sequential<BTreeMap<u64, (MessageId, u64)>>;

/// Runs the history of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<(), Failure> {
    let (mut sim, mut delivered) = (Simulation::start(seed, BTreeMap::new())?, 0);
    sim.resize()?;
    for _ in 0..80 {
        match sim.random.below(10) {
            0..=4 => sim.push_unkeyed()?,
            5 => sim.resize()?,
            6 => delivered += sim.consume()?,
            7 => sim.crash()?,
            _ => sim.idle(700 * SECOND),
        }
    }
    delivered += sim.consume()?;
    let stored = sim.oracle.len() as u64;
    check(delivered == stored, Invariant::Progress, || format!("{delivered} deliveries of {stored} messages"))
}

impl Simulation {
    fn resize(&mut self) -> Result<(), Failure> {
        let mut change = Configure { queue: QUEUE.to_owned(), ..Configure::default() };
        // The maximum stands for "each".
        change.options.auto_partitions =
            Patch::Set(self.random.pick(&[0, 1, 2, 7, 40, 1024, u32::MAX, u32::MAX]));
        change.options.partition_idle_seconds = Patch::Set(Some(self.random.pick(&[0, 1])));
        change.options.dedup_window_seconds = Patch::Set(86_400);
        change.options.completed_retention_seconds = Patch::Set(1);
        change.options.retention_enabled = Patch::Set(true);
        self.call(async |handle| handle.run(ChangeQueue(change)).await).map(drop).map_err(unexpected)
    }

    fn push_unkeyed(&mut self) -> Result<(), Failure> {
        let (first, count) = (self.random.below(100), self.random.between(1, 6));
        let batch = PushGroup {
            partition: DEFAULT_PARTITION.to_owned(),
            ..self.batch(0, first..first + count, &[b'1'; 1500])
        };
        let results = self.call(async |handle| sim::push(&handle, vec![batch]).await).map_err(unexpected)?;
        (first..).zip(results.concat()).try_for_each(|(id, verdict)| {
            let place = (verdict.id, verdict.offset.0);
            let original = self.oracle.insert(id, place);
            check(original == verdict.duplicate.then_some(place), Invariant::Dedup, || {
                format!("id {id} was stored as {original:?} and got {verdict:?}")
            })
        })
    }

    /// Takes every message with `autoAck`, and returns their number.
    fn consume(&mut self) -> Result<u64, Failure> {
        let mut messages = 0;
        loop {
            let reply = self.pop_as("workers", true)?;
            if reply.claims.is_empty() {
                return Ok(messages);
            }
            let pieces = reply.claims.iter().flat_map(|claim| &claim.pieces);
            messages += pieces.map(|piece| piece.last.0 - piece.first.0 + 1).sum::<u64>();
        }
    }
}
