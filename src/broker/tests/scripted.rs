//! Shorthands for tests that stage groups and leases themselves. Nothing is settled or ticked, so no pop is served.

use comb_storage::format::delta::{Cause, CursorDelta, CursorState, Delta, GroupDef, Lease, StartPolicy};
use comb_storage::format::id_hash;
use comb_storage::types::{GroupId, IdHash, LeaseId, LogTime, Offset, PartitionId, QueueOptions};

use super::bench::ack_item;
use super::harness::{Harness, LOG};
use crate::delivery::ack::AckWork;
use crate::protocol::{
    AckCall, AckItem, AckStatus, AckVerdict, PushGroup, PushVerdict, Reference, Transaction, TransactionAck,
    TransactionReply,
};
use crate::query::dead_letters::LetterFilter;
use crate::query::dead_letters::list::{DeadLetterPage, ListWork};
use crate::queue::transaction::TransactionWork;

pub(crate) type Bench = Harness<false>;

pub(crate) fn hash(text: &str) -> IdHash {
    id_hash(LOG, text)
}

/// An acknowledgement, to be completed by `with`.
pub(crate) fn item(partition: PartitionId, id: &str, status: AckStatus) -> AckItem {
    ack_item(partition, id, status, None)
}

/// Adds a lease.
pub(crate) fn with(lease: LeaseId, mut item: AckItem) -> AckItem {
    item.lease = Reference::Id(lease);
    item
}

/// A bench with these messages in partition `p` of queue `q`, all leased by the group `g`.
pub(crate) fn leased(ids: &[&str]) -> (Bench, PartitionId, LeaseId) {
    let mut bench = Bench::new();
    bench.push("q", "p", ids);
    let partition = bench.partition("q", "p");
    let lease = bench.lease(partition, "g", ids.len() as u64 - 1);
    (bench, partition, lease)
}

/// Adds a reason.
pub(crate) fn because(reason: &str, mut item: AckItem) -> AckItem {
    item.error = Some(reason.to_owned());
    item
}

impl Bench {
    pub(crate) fn new() -> Bench {
        Bench::starting_at(LogTime(1_000_000_000_000))
    }

    /// Lets time pass.
    pub(crate) fn pass(&mut self, seconds: u64) {
        self.hands.advance_us(seconds * 1_000_000);
        self.core.now = self.core.now.plus_seconds(seconds);
    }

    /// Messages with these transaction ids; the payload is the id as a JSON string.
    pub(crate) fn group(&mut self, queue: &str, partition: &str, ids: &[&str]) -> PushGroup {
        let mut group =
            PushGroup { queue: queue.to_owned(), partition: partition.to_owned(), ..PushGroup::default() };
        for (index, text) in ids.iter().enumerate() {
            let first = ids.iter().position(|other| other == text).unwrap();
            let repeat_of = (first < index).then(|| u32::try_from(first).unwrap());
            self.add_message(&mut group, text, format!("{text:?}").as_bytes(), repeat_of);
        }
        group
    }

    pub(crate) fn push(&mut self, queue: &str, partition: &str, ids: &[&str]) -> Vec<PushVerdict> {
        let group = self.group(queue, partition, ids);
        self.push_groups(vec![group]).remove(0)
    }

    pub(crate) fn consumer(&mut self, queue: &str, group: &str) -> GroupId {
        let queue = self.core.state.queue_named(queue).unwrap();
        if let Some(known) = queue.groups.get(group) {
            return *known;
        }
        let (queue, id) = (queue.id, self.core.state.next_group());
        let created = self.core.stamp();
        self.core.stage(&Delta::Group(GroupDef::new(id, queue, group, StartPolicy::All, created)));
        id
    }

    /// Claims up to `end` for 30 seconds, as a pop does.
    pub(crate) fn lease(&mut self, partition: PartitionId, group: &str, end: u64) -> LeaseId {
        self.leases += 1;
        let lease = LeaseId(self.leases << 64);
        self.lease_as(lease, partition, group, end);
        lease
    }

    pub(crate) fn lease_as(&mut self, id: LeaseId, partition: PartitionId, group: &str, end: u64) {
        let queue = self.core.state.partitions().get(&partition).unwrap().queue;
        let queue = self.core.state.queues().get(&queue).unwrap().name.clone();
        let group = self.consumer(&queue, group);
        let state = &self.core.state;
        let mut cursor = state
            .cursor_or_seed(state.partitions().get(&partition).unwrap(), state.groups().get(&group).unwrap())
            .unwrap();
        let again = cursor.attempts > 0 && cursor.attempt_first == cursor.next;
        cursor.attempts = if again { cursor.attempts + 1 } else { 1 };
        cursor.attempt_first = cursor.next;
        let expires = self.core.now.plus_seconds(30);
        cursor.lease = Some(Lease { id, end: Offset(end), expires });
        self.core.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Claim, state: cursor }));
    }

    pub(crate) fn cursor(&self, partition: PartitionId, group: &str) -> CursorState {
        let queue = self.core.state.partitions().get(&partition).unwrap().queue;
        let group = self.core.state.queues().get(&queue).unwrap().groups.get(group).unwrap();
        self.core.state.cursors().get(&(partition, *group)).unwrap()
    }

    pub(crate) fn ack(&mut self, group: &str, items: Vec<AckItem>) -> Vec<AckVerdict> {
        self.run_task(AckWork::new(AckCall { group: group.to_owned(), items }, &[]))
    }

    pub(crate) fn transact(
        &mut self,
        acks: Vec<(&str, AckItem)>,
        pushes: Vec<PushGroup>,
        required: Vec<LeaseId>,
    ) -> TransactionReply {
        self.run_task(TransactionWork::new(bundle(acks, pushes, required), &[]))
    }

    pub(crate) fn all_letters(&mut self) -> DeadLetterPage {
        self.run_task(ListWork::new(LetterFilter::default(), 100, 0))
    }

    /// Changes a queue's options behind the commands.
    pub(crate) fn options(&mut self, queue: &str, change: impl FnOnce(&mut QueueOptions)) {
        let id = self.core.state.queues().id_of(queue).unwrap();
        change(&mut self.core.state.queue_mut(id).unwrap().options);
    }
}

pub(crate) fn bundle(
    acks: Vec<(&str, AckItem)>,
    pushes: Vec<PushGroup>,
    required: Vec<LeaseId>,
) -> Transaction {
    let acks =
        acks.into_iter().map(|(group, item)| TransactionAck { group: group.to_owned(), item }).collect();
    Transaction {
        acks,
        pushes,
        required: required.into_iter().map(Reference::Id).collect(),
        steps: Vec::new(),
    }
}
