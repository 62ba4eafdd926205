//! Names the acknowledged messages whose transaction can have pushed a lost message.
//!
//! The log does not say which ack belongs to which push, so these are candidates. The salvage does not seek back by itself,
//! because that would repeat the work of all the others.

use std::ops::Range;

use comb_broker::state::{GapRepairs, State, peek_partition};
use serde_json::{Value, json};

use crate::corruption::unreadable::span;
use crate::failure::Failure;

/// The text lists this many cursors. The JSON report has all.
const LISTED_MAX: usize = 20;

struct Input {
    queue: String,
    partition: String,
    group: String,
    offsets: Range<u64>,
}

pub(super) struct Inputs(Vec<Input>);

impl Inputs {
    pub(super) fn named(repairs: Option<&GapRepairs>, state: &State) -> Result<Inputs, Failure> {
        let mut inputs = Vec::new();
        for ((partition, group), offsets) in repairs.into_iter().flat_map(|it| &it.inputs) {
            if let Some((queue, partition, _)) = peek_partition(state, *partition)?
                && let Some((queue, group)) = state.queues().get(&queue).zip(state.groups().get(group))
            {
                let (queue, group) = (queue.name.to_string(), group.name.to_string());
                inputs.push(Input { queue, partition, group, offsets: offsets.start.0..offsets.end.0 });
            }
        }
        Ok(Inputs(inputs))
    }

    pub(super) fn rows(&self) -> Vec<Value> {
        let row = |Input { queue, partition, group, offsets }: &Input| json!({"queue": queue, "partition": partition, "group": group, "firstOffset": offsets.start, "lastOffset": offsets.end - 1});
        self.0.iter().map(row).collect()
    }

    /// The advice for a salvage that has lost messages.
    pub(super) fn text(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let mut text = "if a transaction pushed a lost message, its input can stay acknowledged; to repeat it, push it again under a \
                        new id, or use `combctl groups seek`, which also repeats the later messages. These are the candidates:\n"
            .to_owned();
        for Input { queue, partition, group, offsets } in self.0.iter().take(LISTED_MAX) {
            text += &format!(
                "  queue {queue:?}, partition {partition:?}, group {group:?}: offset {}\n",
                span(offsets)
            );
        }
        if self.0.len() > LISTED_MAX {
            text += &format!("  and {} more, which --json lists\n", self.0.len() - LISTED_MAX);
        }
        text
    }
}
