//! Producers, consumers and a worker under a contract. They send to any node that claims to lead.

use std::collections::BTreeMap;

use comb_broker::protocol::PopReply;
use comb_broker::runtime::DeliveryGuard;
use comb_storage::types::{LeaseId, OperationId, PartitionId};

use super::queue::Partition;
use super::readers::Readers;
use super::{Cluster, ELECTION_ROUNDS, Pending, ROUND_US, commands};
use crate::chance::Chance;
use crate::evidence::{Deed, Desk, read_operation};
use crate::failure::{Failure, Invariant, check};
use crate::requests::Reply;

pub(super) const QUEUE: &str = "orders";
const GROUP: &str = "workers";
const PARTITIONS: [&str; 2] = ["a", "b"];

/// Its messages expire at once, so nothing is required of them.
pub(super) const SCRATCH: &str = "scratch";

const OUTSTANDING_MAX: usize = 6;
const TIMEOUT_US: u64 = 3 * ELECTION_ROUNDS * ROUND_US;

/// A batch that a consumer holds: its last message.
#[derive(Clone, Copy, Debug)]
struct Batch {
    name: &'static str,
    partition: PartitionId,
    lease: LeaseId,
    seconds: u32,
    offset: u64,
    number: u64,
}

#[derive(Debug)]
enum Asked {
    Push(&'static str, u64),
    Pop(u32),
    Ack(Batch),
    Extend(Batch),
    Deed(Box<Deed>),
    Unjudged,
}

pub(super) struct Clients {
    chance: Chance,
    partitions: BTreeMap<&'static str, Partition>,
    outstanding: Vec<(Asked, Pending)>,
    readers: Readers,
    pushed: u64,
    batches: Vec<Batch>,
    desk: Option<Desk>,
    /// The highest fence that each operation was handed out with.
    fences: BTreeMap<OperationId, u64>,
    /// One in this many rounds has a request.
    pace: u64,
}

impl Clients {
    pub(super) fn new(seed: u64) -> Clients {
        let mut chance = Chance::new(seed, 22);
        Clients {
            partitions: PARTITIONS.into_iter().map(|name| (name, Partition::default())).collect(),
            outstanding: Vec::new(),
            readers: Readers::default(),
            pushed: 0,
            batches: Vec::new(),
            desk: chance.one_in(2).then(|| Desk::new(seed.wrapping_mul(5))).flatten(),
            fences: BTreeMap::new(),
            pace: chance.pick(&[1, 2, 4]),
            chance,
        }
    }

    fn partition(&mut self, name: &'static str) -> &mut Partition {
        self.partitions.entry(name).or_default()
    }

    /// Takes responses and perhaps sends a request.
    pub(super) fn act(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        self.collect(cluster)?;
        self.readers.act(cluster, self.partitions.values().map(Partition::known).sum())?;
        let serving: Vec<usize> =
            (0..cluster.hosts.len()).filter(|host| cluster.host(*host).broker().is_some()).collect();
        if serving.is_empty() || self.outstanding.len() >= OUTSTANDING_MAX || !self.chance.one_in(self.pace) {
            return Ok(());
        }
        let host = self.chance.pick(&serving);
        let is_working = self.outstanding.iter().any(|(asked, _)| matches!(asked, Asked::Deed(_)));
        let sent = match self.desk.is_some() && !is_working && !self.chance.one_in(3) {
            true => self.work(cluster, host)?,
            false => self.request(cluster, host),
        };
        if let Some((asked, pending)) = sent {
            tracing::debug!(host, now = cluster.now(), ?asked, "sent");
            self.outstanding.push((asked, pending));
        }
        Ok(())
    }

    fn work(&mut self, cluster: &mut Cluster, host: usize) -> Result<Option<(Asked, Pending)>, Failure> {
        let now = cluster.now();
        let (Some(desk), Some((_, handle))) = (&mut self.desk, cluster.host(host).broker()) else {
            return Ok(None);
        };
        let deed = desk.next();
        let Some(command) = desk.prepare(&deed, now, handle.ids(), handle.log())? else { return Ok(None) };
        Ok(cluster.send(host, |_| command).map(|pending| (Asked::Deed(Box::new(deed)), pending)))
    }

    fn request(&mut self, cluster: &mut Cluster, host: usize) -> Option<(Asked, Pending)> {
        let kind = self.chance.below(20);
        let batch = (!self.batches.is_empty()).then(|| self.chance.pick(&self.batches));
        Some(match (kind, batch) {
            (0..=3, Some(batch)) => {
                self.batches.retain(|other| other.lease != batch.lease);
                self.partition(batch.name).acking(batch.lease, batch.offset, cluster.now());
                let ack =
                    |handle: &_| commands::ack(handle, GROUP, batch.partition, batch.lease, batch.number);
                (Asked::Ack(batch), cluster.send(host, ack)?)
            }
            (4 | 5, Some(batch)) => {
                (Asked::Extend(batch), cluster.send(host, |_| commands::extend(batch.lease, batch.seconds))?)
            }
            (0..=9, _) => {
                let (batch, seconds) = (self.chance.pick(&[1, 3]), self.chance.pick(&[1, 2, 5]));
                (
                    Asked::Pop(seconds),
                    cluster.send(host, |handle| commands::pop(handle, (QUEUE, GROUP), batch, seconds))?,
                )
            }
            (10, _) => (Asked::Unjudged, cluster.send(host, |_| commands::expire_quickly(SCRATCH))?),
            (11 | 12, _) => {
                let number = self.chance.bits();
                (
                    Asked::Unjudged,
                    cluster.send(host, |handle| commands::push(handle, (SCRATCH, "a"), number, 12_000))?,
                )
            }
            _ => {
                // A repeated push may be the retry of one whose outcome is unknown.
                self.pushed += u64::from(!self.chance.one_in(4));
                let number = self.pushed.saturating_sub(self.chance.pick(&[0, 0, 0, 1, 3]));
                let name = if number.is_multiple_of(2) { PARTITIONS[0] } else { PARTITIONS[1] };
                let bytes = self.chance.pick(&[50, 50, 5_000]);
                (
                    Asked::Push(name, number),
                    cluster.send(host, |handle| commands::push(handle, (QUEUE, name), number, bytes))?,
                )
            }
        })
    }

    fn collect(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        for (asked, mut pending) in std::mem::take(&mut self.outstanding) {
            match cluster.poll(&mut pending)? {
                Some(Some((reply, guard))) => self.judge(cluster, asked, reply, guard, pending.sent)?,
                None if cluster.now() < pending.sent + TIMEOUT_US => self.outstanding.push((asked, pending)),
                _ => {}
            }
        }
        Ok(())
    }

    fn judge(
        &mut self,
        cluster: &mut Cluster,
        asked: Asked,
        reply: Reply,
        guard: Option<DeliveryGuard>,
        sent: u64,
    ) -> Result<(), Failure> {
        let now = cluster.now();
        tracing::debug!(now, ?asked, "response");
        match (asked, reply) {
            (Asked::Push(name, number), Reply::Push(verdicts)) => {
                cluster.count("confirmed pushes");
                verdicts
                    .iter()
                    .flatten()
                    .try_for_each(|verdict| self.partition(name).stored(verdict.offset.0, number))
            }
            (Asked::Pop(seconds), Reply::Pop(reply)) => {
                guard.into_iter().for_each(DeliveryGuard::delivered);
                self.popped(cluster, &reply, seconds, sent)
            }
            (Asked::Ack(batch), Reply::Ack(verdicts)) => {
                if verdicts.iter().all(|verdict| verdict.success()) {
                    cluster.count("confirmed acks");
                    self.partition(batch.name).acked(batch.offset, now);
                }
                Ok(())
            }
            (Asked::Extend(Batch { name, lease, seconds, .. }), Reply::Extend(reply)) => {
                match reply.renewed {
                    0 => self.partition(name).lease_ended(lease, now),
                    _ => self.partition(name).leased(lease, sent, now, sent + u64::from(seconds) * 1_000_000),
                }
            }
            (Asked::Deed(deed), reply) => {
                if let Reply::Admitted(Some(admitted)) = &reply {
                    for admitted in admitted.iter().filter(|admitted| admitted.token.is_some()) {
                        cluster.count("fences");
                        let before = self.fences.insert(admitted.operation, admitted.fence).unwrap_or(0);
                        check(before <= admitted.fence, Invariant::Evidence, || {
                            format!("the fence fell from {before}: {admitted:?}")
                        })?;
                    }
                }
                self.desk.as_mut().map_or(Ok(()), |desk| desk.receive(*deed, reply, guard, sent))
            }
            (Asked::Unjudged, _) => Ok(()),
            (asked, reply) => {
                Err(Failure::new(Invariant::Durable, format!("{asked:?} got the response {reply:?}")))
            }
        }
    }

    fn popped(
        &mut self,
        cluster: &mut Cluster,
        reply: &PopReply,
        seconds: u32,
        sent: u64,
    ) -> Result<(), Failure> {
        let (Some(lease), Some(claim)) = (reply.lease, reply.claims.first()) else { return Ok(()) };
        let name = PARTITIONS.into_iter().find(|name| claim.partition_name == *name).unwrap_or_default();
        self.partition(name).leased(lease, sent, cluster.now(), sent + u64::from(seconds) * 1_000_000)?;
        // The node may have crashed since, or its disk may fail. The final read has no such excuse.
        let Ok(messages) = commands::messages(claim) else { return Ok(()) };
        messages.iter().try_for_each(|(offset, number)| self.partition(name).stored(*offset, *number))?;
        if let (Some((first, _)), Some(&(offset, number))) = (messages.first(), messages.last()) {
            self.partition(name).delivered(*first, sent)?;
            self.batches.push(Batch { name, partition: claim.partition, lease, seconds, offset, number });
        }
        if self.batches.len() > 3 {
            self.batches.remove(0);
        }
        Ok(())
    }

    /// On a healed cluster: every confirmed message and all confirmed evidence are there.
    pub(super) fn finish(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        self.outstanding.clear();
        let mut read: BTreeMap<&str, u64> = BTreeMap::new();
        // After an unknown outcome, a partition stays leased for a while.
        let mut attempts = 0..;
        loop {
            let reply = cluster.call(|handle| commands::pop(handle, (QUEUE, "audit"), 1000, 1))?;
            let Reply::Pop(PopReply { lease: Some(lease), claims, .. }) = reply else {
                match self.partitions.iter().try_for_each(|(name, partition)| {
                    partition.check_complete(read.get(name).copied().unwrap_or(0))
                }) {
                    Err(_) if attempts.next() < Some(2 * ELECTION_ROUNDS) => continue,
                    complete => break complete?,
                }
            };
            for claim in &claims {
                let name =
                    PARTITIONS.into_iter().find(|name| claim.partition_name == *name).unwrap_or_default();
                let messages = commands::messages(claim)
                    .map_err(|error| Failure::new(Invariant::AcknowledgedPush, error))?;
                let next = read.entry(name).or_default();
                for &(offset, number) in &messages {
                    check(offset <= *next, Invariant::AcknowledgedPush, || {
                        format!("offset {next} of {name} is missing")
                    })?;
                    *next = (*next).max(offset + 1);
                    self.partition(name).stored(offset, number)?;
                }
                if let Some((_, number)) = messages.last() {
                    cluster.call(|handle| commands::ack(handle, "audit", claim.partition, lease, *number))?;
                }
            }
        }
        for (id, result) in self.desk.iter().flat_map(Desk::proven) {
            let reply = cluster.call(|_| read_operation(*id))?;
            let is_kept = matches!(&reply, Reply::Operation(Some(view))
                if view.operation.evidence.as_ref().is_some_and(|evidence| evidence.result == *result));
            check(is_kept, Invariant::Evidence, || format!("the evidence {result:?} is gone: {reply:?}"))?;
            cluster.count("proven effects");
        }
        Ok(())
    }
}
