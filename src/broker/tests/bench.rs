//! Shorthands for what clients send. Every task is settled and every step of time ticked, as the storage thread does.

use comb_storage::format::delta::CursorState;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::types::{GroupId, LeaseId, LogTime, Offset, PartitionId, QueueId, QueueOptions};

use super::harness::{Harness, LOG};
use crate::delivery::ack::AckWork;
use crate::delivery::groups::GroupWork;
use crate::protocol::pop::{Piece, Pop, PopReply, PopTarget, PopTicket, Source};
use crate::protocol::step::Caller;
use crate::protocol::{
    AckCall, AckItem, AckStatus, AckVerdict, Configure, GroupChange, Patch, PushGroup, Reference, SeekTo,
};
use crate::queue::push::PushWork;
use crate::queue::tasks::{ChangeQueue, DeleteQueue};

pub(crate) type Bench = Harness<true>;

/// Time between two sweeps of retention: 60 seconds.
pub(crate) const SWEEP_US: u64 = 60_000_000;

pub(crate) const GROUP: &str = "g";

/// A span as (partition name, first offset, last offset).
pub(crate) type Spans = Vec<(String, u64, u64)>;

pub(crate) fn spans(reply: &PopReply) -> Spans {
    let span = |claim: &crate::protocol::pop::Claim| {
        let (first, last) = (claim.pieces.first().unwrap().first.0, claim.pieces.last().unwrap().last.0);
        let mut expected = first;
        for piece in &claim.pieces {
            assert_eq!(piece.first.0, expected, "pieces are contiguous");
            assert!(
                piece.first >= piece.run.base && piece.last.0 < piece.run.base.0 + u64::from(piece.run.count)
            );
            assert!(piece.first <= piece.last);
            expected = piece.last.0 + 1;
        }
        (claim.partition_name.to_string(), first, last)
    };
    reply.claims.iter().map(span).collect()
}

pub(crate) fn span(partition: &str, first: u64, last: u64) -> Spans {
    vec![(partition.to_owned(), first, last)]
}

/// A pop of the group `g` that begins with everything: 10 messages of one partition, no waiting.
pub(crate) fn pop(queue: &str) -> Pop {
    Pop { batch: 10, ..Pop::new(PopTicket(0), PopTarget::Queue(queue.to_owned()), GROUP.to_owned()) }
}

pub(crate) fn pinned(queue: &str, partition: &str) -> Pop {
    let target = PopTarget::Partition { queue: queue.to_owned(), partition: partition.to_owned() };
    Pop { target, ..pop(queue) }
}

pub(crate) fn discovery(namespace: Option<&str>, task: Option<&str>) -> Pop {
    let target =
        PopTarget::Discovery { namespace: namespace.map(str::to_owned), task: task.map(str::to_owned) };
    Pop { target, ..pop("") }
}

/// The same, waiting for 20 seconds.
pub(crate) fn waiting(pop: Pop) -> Pop {
    Pop { wait_us: 20_000_000, ..pop }
}

pub(crate) fn named(group: &str, pop: Pop) -> Pop {
    Pop { group: group.to_owned(), ..pop }
}

/// Moves a group's cursor in one partition of a queue, or in all of them.
pub(crate) fn seek_group(group: &str, queue: &str, partition: Option<&str>, to: SeekTo) -> GroupWork {
    let (group, queue, partition) = (group.to_owned(), queue.to_owned(), partition.map(str::to_owned));
    GroupWork::new(GroupChange::Seek { group, queue, partition, to, skip: false })
}

/// Deletes a group for good, from one queue or from all.
pub(crate) fn forget_group(group: &str, queue: Option<&str>) -> GroupWork {
    let (group, queue) = (group.to_owned(), queue.map(str::to_owned));
    GroupWork::new(GroupChange::Delete { group, queue, forget: true, force: false })
}

/// An acknowledgement as HTTP reads it.
pub(crate) fn ack_item(
    partition: PartitionId,
    id: &str,
    status: AckStatus,
    lease: Option<LeaseId>,
) -> AckItem {
    AckItem {
        hash: Some(id_hash(LOG, id)),
        partition: Reference::Id(partition),
        status,
        lease: lease.map_or(Reference::Absent, Reference::Id),
        error: None,
        evidence: None,
        delivered: None,
    }
}

/// One of a piece's messages.
pub(crate) fn entry_at(piece: &Piece, offset: Offset) -> Entry<'_> {
    let Source::Memory(entries) = &piece.source else { panic!("{piece:?}") };
    let mut rest = &entries[..];
    for _ in piece.run.base.0..offset.0 {
        rest = &rest[Entry::decode(rest).unwrap().1..];
    }
    Entry::decode(rest).unwrap().0
}

impl Bench {
    pub(crate) fn new() -> Bench {
        Bench::starting_at(LogTime(1_000_000_000))
    }

    pub(crate) fn pass_us(&mut self, us: u64) {
        self.hands.advance_us(us);
        self.core.now = self.core.now.plus_us(us);
        self.core.tick();
        self.look_up_wanted();
        self.sweep();
    }

    /// Sweeps until there is nothing more to do now, as the storage thread does step by step.
    pub(crate) fn sweep(&mut self) {
        self.index.seal(&mut self.core);
        loop {
            self.core.sweep();
            self.core.settle();
            self.look_up_wanted();
            if self.core.sweep_due().is_none_or(|due| due > self.core.now) {
                return;
            }
        }
    }

    pub(crate) fn pass_ms(&mut self, ms: u64) {
        self.pass_us(ms * 1000);
    }

    /// Lets every lease of the default length expire, and runs the tasks that this starts.
    pub(crate) fn expire_leases(&mut self) {
        self.pass_ms(300_001);
        self.run_spawned();
    }

    pub(crate) fn dead_offsets(&self) -> Vec<u64> {
        self.core.state.dead_letters().values().map(|letter| letter.offset.0).collect()
    }

    /// A pop that is answered at once.
    pub(crate) fn pop(&mut self, pop: Pop) -> PopReply {
        self.run_task(pop)
    }

    pub(crate) fn spans(&mut self, pop: Pop) -> Spans {
        spans(&self.pop(pop))
    }

    /// A pop that parks.
    pub(crate) fn park(&mut self, pop: Pop) -> Caller {
        self.start(Pop { ticket: PopTicket(self.callers + 1), ..pop }).unwrap_err()
    }

    /// Answers of parked polls since the last call.
    pub(crate) fn answers(&mut self) -> Vec<(Caller, PopReply)> {
        self.wake::<Pop>().into_iter().map(|(caller, reply)| (caller, reply.unwrap())).collect()
    }

    /// The same as spans.
    pub(crate) fn served(&mut self) -> Vec<(Caller, Spans)> {
        self.answers().iter().map(|(caller, reply)| (*caller, spans(reply))).collect()
    }

    /// Messages of one push to one partition, with payloads of so many bytes; the group and their transaction ids.
    pub(crate) fn group_of(
        &mut self,
        queue: &str,
        partition: &str,
        sizes: &[usize],
    ) -> (PushGroup, Vec<String>) {
        let names: Vec<String> =
            (self.messages + 1..).take(sizes.len()).map(|number| format!("t{number}")).collect();
        (self.group_named(queue, partition, sizes, &names), names)
    }

    pub(crate) fn group_named(
        &mut self,
        queue: &str,
        partition: &str,
        sizes: &[usize],
        names: &[impl AsRef<str>],
    ) -> PushGroup {
        let mut group =
            PushGroup { queue: queue.to_owned(), partition: partition.to_owned(), ..PushGroup::default() };
        for (size, name) in sizes.iter().zip(names) {
            self.add_message(&mut group, name.as_ref(), &vec![b'1'; *size], None);
        }
        group
    }

    /// One push of small messages with these transaction ids.
    pub(crate) fn push_named(&mut self, queue: &str, partition: &str, names: &[&str]) {
        let group = self.group_named(queue, partition, &vec![1; names.len()], names);
        self.run_task(PushWork::new(vec![group]));
    }

    pub(crate) fn push_sized(&mut self, queue: &str, partition: &str, sizes: &[usize]) -> Vec<String> {
        let (group, names) = self.group_of(queue, partition, sizes);
        self.run_task(PushWork::new(vec![group]));
        names
    }

    /// One push of so many small messages; their transaction ids.
    pub(crate) fn push(&mut self, queue: &str, partition: &str, count: usize) -> Vec<String> {
        self.push_sized(queue, partition, &vec![1; count])
    }

    /// One acknowledgement that succeeds.
    pub(crate) fn ack_as(
        &mut self,
        group: &str,
        partition: PartitionId,
        id: &str,
        status: AckStatus,
        lease: Option<LeaseId>,
    ) -> AckVerdict {
        let verdict = self.try_ack(group, partition, id, status, lease);
        assert!(verdict.success(), "{verdict:?}");
        verdict
    }

    /// One acknowledgement.
    pub(crate) fn try_ack(
        &mut self,
        group: &str,
        partition: PartitionId,
        id: &str,
        status: AckStatus,
        lease: Option<LeaseId>,
    ) -> AckVerdict {
        self.try_acks(group, vec![ack_item(partition, id, status, lease)])[0]
    }

    /// Acknowledgements of one call.
    pub(crate) fn try_acks(&mut self, group: &str, items: Vec<AckItem>) -> Vec<AckVerdict> {
        self.run_task(AckWork::new(AckCall { group: group.to_owned(), items }, &[]))
    }

    /// One acknowledgement of the group `g` under the lease of a pop of one partition.
    pub(crate) fn ack(&mut self, reply: &PopReply, id: &str, status: AckStatus) -> AckVerdict {
        self.ack_as(GROUP, reply.claims[0].partition, id, status, reply.lease)
    }

    /// Completes every claim of a pop of `group`.
    pub(crate) fn complete(&mut self, group: &str, reply: &PopReply) {
        for claim in &reply.claims {
            let piece = claim.pieces.last().unwrap();
            let hash = entry_at(piece, piece.last).hash;
            let item = ack_item(claim.partition, "", AckStatus::Completed, Some(reply.lease.unwrap()));
            let verdicts = self.try_acks(group, vec![AckItem { hash: Some(hash), ..item }]);
            assert!(verdicts[0].success() && verdicts[0].lease_released, "{verdicts:?}");
        }
    }

    /// Says this about the first message of every claim of a pop of `group`.
    pub(crate) fn settle_first(&mut self, group: &str, reply: &PopReply, status: AckStatus) {
        for claim in &reply.claims {
            let hash = entry_at(&claim.pieces[0], claim.pieces[0].first).hash;
            let item = ack_item(claim.partition, "", status, Some(reply.lease.unwrap()));
            let verdicts = self.try_acks(group, vec![AckItem { hash: Some(hash), ..item }]);
            assert!(verdicts[0].success(), "{verdicts:?}");
        }
    }

    /// Creates a queue, or changes it as an operator does.
    pub(crate) fn options(&mut self, queue: &str, change: impl FnOnce(&mut Configure)) {
        let mut configure = Configure { queue: queue.to_owned(), ..Configure::default() };
        change(&mut configure);
        self.run_task(ChangeQueue(configure));
    }

    /// Enables retention, and sets the age at which consumed messages expire.
    pub(crate) fn keep_completed(&mut self, queue: &str, seconds: u32) {
        self.options(queue, |change| {
            change.options.retention_enabled = Patch::Set(true);
            change.options.completed_retention_seconds = Patch::Set(seconds);
        });
    }

    pub(crate) fn delete(&mut self, queue: &str) {
        assert!(self.run_task(DeleteQueue { queue: queue.to_owned(), force: false }));
    }

    pub(crate) fn effective(&self, queue: &str) -> QueueOptions {
        self.core.state.queue_named(queue).unwrap().options.clone()
    }

    pub(crate) fn registered(&self, queue: &str, group: &str) -> Option<GroupId> {
        self.core.state.queue_named(queue)?.groups.get(group).copied()
    }

    /// A queue and one of its groups, if they are there.
    pub(crate) fn registered_if(&self, queue: &str, group: &str) -> Option<(QueueId, GroupId)> {
        let queue = self.core.state.queue_named(queue)?;
        Some((queue.id, *queue.groups.get(group)?))
    }

    pub(crate) fn cursor(&self, queue: &str, partition: &str, group: &str) -> CursorState {
        let key = (self.partition(queue, partition), self.registered(queue, group).unwrap());
        self.core.state.cursors().get(&key).unwrap()
    }
}
