//! The saved messages of unknown partitions, which can be copies of messages that the restored state has.
//!
//! A lost commit can have copied a failed message into a new partition for dead letters. The state then delivers the original again,
//! so an import of the copy would repeat it. A copy keeps its message id.

use std::collections::HashSet;

use comb_broker::state::peek_partition;
use comb_storage::types::{FileNumber, MessageId, PartitionId};

use super::later_commits::each_run;
use crate::directory::Directory;
use crate::failure::Failure;

/// Above this size, the lines are checked before more are collected.
const BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub(super) struct Strays {
    lines: Vec<(MessageId, String)>,
    bytes: usize,
}

impl Strays {
    pub(super) fn add(&mut self, id: MessageId, line: String) {
        self.bytes += line.len();
        self.lines.push((id, line));
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }

    /// Takes the lines of the messages that the state lacks. It reads the index of every segment.
    pub(super) fn take_missing(&mut self, restored: &Directory) -> Result<Vec<String>, Failure> {
        let Strays { lines, .. } = std::mem::take(self);
        if lines.is_empty() {
            return Ok(Vec::new());
        }
        let mut missing: HashSet<MessageId> = lines.iter().map(|(id, _)| *id).collect();
        let mut found = Vec::<(PartitionId, MessageId)>::new();
        each_run(restored.files(), ((FileNumber(1), 0), restored.segment_end), &mut |run, ids, _| {
            found.extend(
                ids.iter().filter(|(_, id)| missing.contains(id)).map(|(_, id)| (run.partition, *id)),
            );
        })?;
        for (partition, id) in found {
            if peek_partition(&restored.state, partition)?.is_some() {
                missing.remove(&id);
            }
        }
        Ok(lines.into_iter().filter(|(id, _)| missing.contains(id)).map(|(_, line)| line).collect())
    }
}
