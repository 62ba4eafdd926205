//! Attributes in checkpoints that are taken while their owners come and go.

use comb_storage::engine::Machine;
use comb_storage::format::attribute::{AttributeRecord, Key, Label, Owner};
use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::types::{GroupId, PartitionId, QueueId};

use super::Bench;

impl Bench {
    pub(super) fn attribute(&mut self, record: &AttributeRecord) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        self.open().deltas.push(bytes);
        self.live.apply_attribute(record).unwrap();
    }

    /// Creates a queue, a group and a partition with this id, and labels them and the cursor.
    fn labelled_queue(&mut self, id: u64) {
        self.queue(id, &format!("q{id}"), 1);
        self.group(id, id, "g");
        self.partition(id, id, "p", None);
        let (queue, group, partition) = (QueueId(id), GroupId(id), PartitionId(id));
        let cursor = Owner::Cursor(partition, group);
        for owner in
            [Owner::Log, Owner::Queue(queue), Owner::Group(group), Owner::Partition(partition), cursor]
        {
            self.attribute(&AttributeRecord::set(owner, Label(id)));
        }
    }
}

#[test]
fn attributes_survive_a_checkpoint_and_are_deleted_with_their_owners() {
    for taken in 0..32 {
        let mut bench = Bench::default();
        (1..=4).for_each(|id| bench.labelled_queue(id));
        (0..taken).for_each(|_| bench.slice(1));
        bench.delta(&Delta::QueueDeleted(QueueId(1)));
        bench.delta(&Delta::GroupDeleted(GroupId(2)));
        bench.delta(&Delta::PartitionDeleted(PartitionId(3)));
        bench.attribute(&AttributeRecord::remove::<Label>(Owner::Queue(QueueId(4))));
        bench.labelled_queue(5);
        let state = bench.check();
        let mut labels: Vec<u64> = state.attributes.range::<Label>(..).map(|(_, label)| label.0).collect();
        labels.sort_unstable();
        assert_eq!(labels, [2, 2, 3, 3, 4, 4, 4, 5, 5, 5, 5, 5]);
    }
}

#[test]
fn many_attributes_of_a_deleted_owner_are_freed_in_steps() {
    let (mut bench, owner) = (Bench::default(), Owner::Queue(QueueId(1)));
    bench.queue(1, "q", 1);
    (0..1000).for_each(|id| bench.attribute(&AttributeRecord::set(Key::new(owner, id), Label(0))));
    bench.delta(&Delta::QueueDeleted(QueueId(1)));
    assert!(bench.live.free_some(100));
    assert!(bench.live.attributes.count::<Label>() > 500);
    assert!(!bench.live.free_some(1000));
    assert_eq!(bench.live.attributes.count::<Label>(), 0);
    assert!(bench.live.apply_attribute(&AttributeRecord::set(owner, Label(0))).is_err());
}

#[test]
fn a_subscription_stays_ended_if_its_group_or_queue_is_deleted_during_a_checkpoint() {
    for deletes_queue in [false, true] {
        let mut bench = super::bench();
        bench.slice(1);
        bench.subscribe("late", "a", true);
        bench.group(2, 1, "late");
        match deletes_queue {
            true => bench.delta(&Delta::QueueDeleted(QueueId(1))),
            false => bench.group_with(2, 1, "late", StartPolicy::All, true),
        }
        assert!(bench.check().subscriptions.is_empty());
    }
}
