//! Recovers only what an offline command needs to read the messages of one partition (`docs/adr/0098`).
//!
//! The records that create other partitions are skipped, and stored ones are not loaded. Later records therefore treat
//! them like partitions that have been deleted. Their messages are still counted, which keeps the checks of segments valid.

use crate::broker::protocol::step::Wait;
use crate::broker::state::State;
use crate::engine::machine::Impossible;
use crate::format::delta::Delta;
use crate::types::PartitionId;

#[derive(Debug)]
pub(in crate::broker) struct Focus {
    queue: String,
    partition: String,
    /// The tables have been searched for the partition.
    is_loaded: bool,
}

impl Focus {
    pub(in crate::broker) fn new((queue, partition): (&str, &str)) -> Box<Focus> {
        Box::new(Focus { queue: queue.to_owned(), partition: partition.to_owned(), is_loaded: false })
    }
}

impl State {
    /// Whether a state with a focus does without a record.
    pub(in crate::broker::state) fn skips(&mut self, delta: &Delta<'_>) -> bool {
        match delta {
            Delta::Partition(def) => {
                self.next_partition = self.next_partition.max(PartitionId(def.partition.0 + 1));
                self.store.focus.as_ref().is_some_and(|focus| focus.partition != def.name)
            }
            Delta::PartitionStart { partition, .. } => {
                self.will_change(*partition).is_ok() && self.resident(*partition).is_none()
            }
            Delta::Cursor(_) | Delta::DeadLetter(_) | Delta::Ledger(_) | Delta::Trace(_) => true,
            _ => false,
        }
    }

    /// Takes the place of a load, because only the name tells whether a stored partition is the wanted one.
    #[cold]
    pub(super) fn load_focus(&mut self) -> Result<(), Impossible> {
        let Some(focus) = self.store.focus.as_ref().filter(|focus| !focus.is_loaded) else { return Ok(()) };
        let has_queue = self.queue_named(&focus.queue).is_some();
        if let Err(Wait::Tables(wanted)) = self.need_named([(&*focus.queue, &*focus.partition)]) {
            self.read_now(&wanted).map_err(|error| Impossible(error.to_string()))?;
        }
        self.store.focus.iter_mut().for_each(|focus| focus.is_loaded = has_queue);
        Ok(())
    }
}
