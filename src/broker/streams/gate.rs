//! Recognizes the consumer groups of queries, which the default limit on expired leases spares, and the queries that have
//! a gate, so that a `maxDeliveries` that was set does not count the messages that it holds back.
//!
//! The published runners do not declare a gate, and send nothing when it denies a whole batch. ADR 58 lists the signs.

use comb_storage::format::attribute::{Gate, Owner, StreamGate};
use comb_storage::format::stream::StateId;
use comb_storage::types::{GroupId, PartitionId};

use super::queries::Stream;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::journal::DELTA_BYTES;

/// A change of what is known about a group's query.
#[derive(Clone, Copy)]
pub(super) struct GateChange(GroupId, StreamGate);

impl GateChange {
    /// The change, if any, after seeing a sign of this kind of gate.
    pub(super) fn after(cx: &Staging<'_>, group: GroupId, state: StateId, gate: Gate) -> Option<GateChange> {
        let known = cx.state.attributes().get::<StreamGate>(Owner::Group(group));
        let is_news = match known.filter(|known| known.state == state).map(|known| known.gate) {
            None => true,
            Some(Gate::Possible) => gate != Gate::Possible,
            Some(Gate::Absent) => gate == Gate::Present,
            Some(Gate::Present) => false,
        };
        is_news.then_some(GateChange(group, StreamGate { state, gate }))
    }

    /// Takes `DELTA_BYTES`.
    pub(super) fn stage(self, cx: &mut Staging<'_>) {
        cx.set_attribute(Owner::Group(self.0), self.1);
    }
}

/// Notes a read of a partition's whole state. Under a lease of the query's default group, it may be a gate's.
pub(super) fn note_whole_read(cx: &mut Staging<'_>, stream: &Stream, partition: PartitionId) {
    let state = stream.query().state;
    if let Some((group, _)) = super::lease_of(cx, partition, &stream.group())
        && GateChange::after(cx, group.id, state, Gate::Possible).is_some()
    {
        let group = group.id;
        cx.spawn(NotePossibleGate { group, state });
    }
}

struct NotePossibleGate {
    group: GroupId,
    state: StateId,
}

tasks! {
    impl Task for NotePossibleGate => () {
        |task, cx| {
            if let Some(change) = GateChange::after(cx, task.group, task.state, Gate::Possible) {
                cx.room(DELTA_BYTES)?;
                change.stage(cx);
            }
            Ok(())
        };
    }
}
