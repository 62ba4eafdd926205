//! Histories of a queue with a short `partitionIdleSeconds`: partitions are removed and their names reused, while clients
//! resend pushes and acks, segments are compacted and the daemon crashes. `oracle::orders` checks them.

use comb_broker::protocol::{AckCall, AckStatus, AckVerdict, Configure, Patch};
use comb_broker::queue::ChangeQueue;
use comb_broker::sim;

use crate::failure::{Failure, Invariant, check};
pub use crate::oracle::orders::Coverage;
use crate::oracle::orders::{Completed, GROUPS, OrderOracle, SECOND};
use crate::sequential::{QUEUE, Sequential, unexpected};

const PARTITIONS: u64 = 4;

type Simulation = Sequential<OrderOracle>;

/// Runs the history of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<Coverage, Failure> {
    let mut sim = Simulation::start(seed, OrderOracle::default())?;
    let (window, idle) = (sim.random.pick(&[0, 200, 3600, 3600]), sim.random.pick(&[1, 20]));
    (sim.oracle.window_us, sim.oracle.idle_us) = (u64::from(window) * SECOND, u64::from(idle) * SECOND);
    let mut configure = Configure { queue: QUEUE.to_owned(), ..Configure::default() };
    configure.options.retention_enabled = Patch::Set(true);
    configure.options.completed_retention_seconds = Patch::Set(1);
    configure.options.dedup_window_seconds = Patch::Set(window);
    configure.options.partition_idle_seconds = Patch::Set(Some(idle));
    sim.call(async |handle| handle.run(ChangeQueue(configure)).await).map_err(unexpected)?;
    sim.drain()?;
    for _ in 0..120 {
        // A crash can follow while a removal, a compaction or a checkpoint is in progress.
        let (pause_us, steps) = (sim.random.pick(&[2, 25, 61]) * SECOND, sim.random.pick(&[1, 3, 10, 60]));
        let (group, partition) = (sim.random.pick(&GROUPS), sim.random.below(PARTITIONS));
        match sim.random.below(12) {
            0..=3 => sim.order(partition).map(drop)?,
            4 => sim.complete(group).map(drop)?,
            5..=6 => sim.drain()?,
            7 => sim.repeat_ack()?,
            8 => sim.crash()?,
            _ => sim.advance(pause_us, steps),
        }
    }
    sim.drain()?;
    (0..2).for_each(|_| sim.idle(3700 * SECOND));
    for partition in (0..=PARTITIONS).step_by(2) {
        let first = sim.order(partition)?;
        check(first == Some(0), Invariant::Retention, || {
            format!("partition {partition} was not removed: {first:?}")
        })?;
    }
    Ok(sim.oracle.coverage)
}

impl Simulation {
    /// Pushes new and repeated ids to a partition and to the next one. Returns the first offset that the former stored.
    fn order(&mut self, partition: u64) -> Result<Option<u64>, Failure> {
        let (first, count) = (self.random.below(12), self.random.between(1, 3));
        let payload = vec![b'1'; self.random.pick(&[1, 3000])];
        let partitions = partition..partition + self.random.between(1, 2);
        let batches =
            partitions.clone().map(|partition| self.batch(partition, first..first + count, &payload));
        let (batches, sent) = (batches.collect(), self.clock.boot_us());
        let results = self.call(async |handle| sim::push(&handle, batches).await).map_err(unexpected)?;
        for (partition, verdicts) in partitions.zip(&results) {
            for (id, verdict) in (first..).zip(verdicts) {
                self.oracle.pushed(partition, id, verdict, (sent, self.clock.boot_us()), self.crashes)?;
            }
        }
        Ok(results.first().into_iter().flatten().find(|it| !it.duplicate).map(|it| it.offset.0))
    }

    fn acknowledge(&mut self, batch: &Completed) -> Result<Vec<AckVerdict>, Failure> {
        let item = |id: &u64| self.ack_item(batch.partition, *id, batch.lease, AckStatus::Completed);
        let call = AckCall { group: batch.group.to_owned(), items: batch.ids.iter().map(item).collect() };
        self.call(async |handle| sim::ack(&handle, call, &[]).await).map_err(unexpected)
    }

    /// Pops and completes once. Returns whether there was anything.
    fn complete(&mut self, group: &'static str) -> Result<bool, Failure> {
        let reply = self.pop(group)?;
        let Some(lease) = reply.lease else { return self.oracle.has_nothing(group).map(|()| false) };
        for claim in &reply.claims {
            let batch = self.oracle.delivered(group, lease, claim)?;
            let verdicts = self.acknowledge(&batch)?;
            check(verdicts.iter().all(|it| it.success() && !it.noop), Invariant::Lease, || {
                format!("{verdicts:?}")
            })?;
            self.oracle.completed.insert((claim.partition, group), batch);
        }
        Ok(true)
    }

    fn drain(&mut self) -> Result<(), Failure> {
        for group in GROUPS {
            while self.complete(group)? {}
        }
        Ok(())
    }

    fn repeat_ack(&mut self) -> Result<(), Failure> {
        let index = self.random.index(self.oracle.completed.len());
        let Some(batch) = self.oracle.completed.values().nth(index).cloned() else { return Ok(()) };
        let verdicts = self.acknowledge(&batch)?;
        self.oracle.repeated(&batch, &verdicts, self.clock.boot_us())
    }
}
