//! Reads stored messages for the tasks that need their bytes on the storage thread, such as acks that dead-letter.

use comb_storage::engine::{HeldChunks, Need};
use comb_storage::index::Run;
use comb_storage::io::{Ring, Unavailable};
use comb_storage::types::{Offset, PartitionId};

use super::Storage;
use crate::memory::buffer_bytes;
use crate::runtime::pending::{ActiveTask, FinishedLoad, LOAD_BYTES_MAX, MINOR_READS_MAX};

/// A message, and the run that holds it.
type Located = (PartitionId, Offset, Run);

/// A compressed run yields only the requested message.
fn place((partition, offset, run): &Located) -> (PartitionId, Offset) {
    (*partition, if run.packing.is_packed() { *offset } else { run.base })
}

impl<R: Ring> Storage<R> {
    fn locate(&self, &(partition, offset): &(PartitionId, Offset)) -> Option<Located> {
        let state = &self.core.state;
        Some((partition, offset, state.runs(state.loaded(partition)?, offset).next()?.ok()?))
    }

    /// Starts reading the runs that hold these messages, and suspends the task until they have been read. Only the first
    /// is certain to be read: the others leave half of the reads and of the memory to other tasks.
    pub(super) fn load(&mut self, mut active: ActiveTask, messages: &[(PartitionId, Offset)]) {
        let Some(first) = messages.first().and_then(|message| self.locate(message)) else {
            // The message is no longer available. The task runs again and decides on the current state.
            self.blocked.push_front(active);
            return;
        };
        if let Err(cause) = self.status.tier.hold(&first.2, Need::Now, &mut active.held) {
            return self.await_fetch(active, Vec::new(), cause);
        }
        let (mut bytes, limit) = (first.2.read_bytes(), buffer_bytes(LOAD_BYTES_MAX));
        if self.load_bytes > 0 && active.bytes == 0 && self.load_bytes + bytes > limit {
            self.blocked.push_front(active);
            return;
        }
        let mut chosen = vec![first];
        let spare_reads = MINOR_READS_MAX.saturating_sub(self.pending.file_reads());
        for next in messages.iter().take(spare_reads).skip(1).filter_map(|message| self.locate(message)) {
            if self.load_bytes + bytes + next.2.read_bytes() > limit / 2
                || self.status.tier.hold(&next.2, Need::Now, &mut active.held).is_err()
            {
                break;
            }
            bytes += next.2.read_bytes();
            chosen.push(next);
        }
        active.loaded.extend(chosen.iter().map(place));
        active.bytes += bytes;
        self.load_bytes += bytes;
        let task = self.pending.insert_loading(active);
        for located @ (partition, offset, run) in &chosen {
            let key = self.pending.add_load(task, Some(place(located)));
            if run.packing.is_packed() {
                self.core.journal.unpack(*partition, run, *offset, key);
            } else {
                self.core.journal.load(run, key);
            }
        }
    }

    /// Stores the messages that have been read, and resumes the tasks that wait for no others.
    pub(super) fn finish_loads(&mut self) {
        for (key, result) in self.core.journal.take_loaded() {
            let cause = result.as_ref().err().and_then(Unavailable::of);
            let Some(FinishedLoad { place, resumed }) = self.pending.finish_load(key, cause) else {
                continue;
            };
            if let Some(place) = place.filter(|_| cause.is_none()) {
                if let Err(error) = &result {
                    tracing::error!("cannot read a message: {error}");
                }
                self.core.shared.loaded.insert(place, result.map_err(|error| error.to_string()));
            }
            if let Some((mut active, obstacle)) = resumed {
                active.held = HeldChunks::default();
                match obstacle {
                    Some(cause) => self.await_fetch(active, Vec::new(), cause),
                    None => self.run_task(active),
                }
            }
        }
    }
}
