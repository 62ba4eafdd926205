//! What a migration copied, and what it did not.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::failure::{Failure, failure};
use crate::live::print::{self, Column, count, plain};
use crate::output::Output;

const QUEUES: &[Column] = &[
    ("QUEUE", "/queue", plain),
    (">PARTITIONS", "/partitions", plain),
    (">GROUPS", "/groups", plain),
    (">RETAINED", "/retained", plain),
    (">NEW", "/new", plain),
    (">COPIED", "/copied", plain),
    (">POSITIONS MOVED", "/positionsMoved", plain),
    ("RESULT", "/error", |error| if error.is_null() { "ok" } else { "failed" }.into()),
];

const OMISSIONS: &[Column] =
    &[("QUEUE", "/queue", plain), (">COUNT", "/count", plain), ("NOT CARRIED OVER", "/detail", plain)];

/// Something that is not carried over.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Kind {
    ExpiredInComb,
    Options,
    Leases,
    RetryCounts,
    UnknownPositions,
    PositionsAhead,
    Conflation,
    MessageMetadata,
    EmptyNames,
    Deletions,
    DeadLetters,
    Traces,
    Timers,
    StreamQueries,
    Keys,
    EphemeralQueues,
    OtherTenants,
}

impl Kind {
    fn detail(self) -> &'static str {
        match self {
            Kind::ExpiredInComb => {
                "unread messages that have expired in Comb; delete the queue there and run again"
            }
            Kind::Options => "option values that Comb rejects; see the warnings",
            Kind::Leases => {
                "live leases; stop the consumers and run again, or Comb redelivers their messages"
            }
            Kind::RetryCounts => "retry counts; they restart at 0",
            Kind::UnknownPositions => {
                "positions that the source has not set yet; they start at the first message"
            }
            Kind::PositionsAhead => {
                "positions that a consumer has already passed in Comb; they were not moved back"
            }
            Kind::Conflation => "conflation policies; delete these groups in Comb and run again",
            Kind::MessageMetadata => "trace ids or producer subjects of the copied messages",
            Kind::EmptyNames => "queues, partitions or groups with an empty name; drain them in the source",
            Kind::Deletions => "deletions of partitions or groups in the source; Comb still has them",
            Kind::DeadLetters => "dead letters; retry them in the source, or save them with --dead-letters",
            Kind::Traces => "traces",
            Kind::Timers => "pending timers; let them fire, or schedule them again in Comb",
            Kind::StreamQueries => "stream queries with their state; open windows start empty",
            Kind::Keys => "key-value entries; write them again from the application",
            Kind::EphemeralQueues => "declared ephemeral queues; configure them again",
            Kind::OtherTenants => "other tenants; copy each to its own daemon with --tenant",
        }
    }
}

/// The result of this run for one queue.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Outcome {
    pub(super) queue: String,
    pub(super) partitions: usize,
    pub(super) groups: usize,
    /// Messages in the source.
    pub(super) retained: u64,
    /// Those that no earlier run copied.
    pub(super) new: u64,
    pub(super) copied: u64,
    pub(super) positions_moved: u64,
    pub(super) error: Option<String>,
    #[serde(skip)]
    pub(super) omitted: BTreeMap<Kind, u64>,
}

impl Outcome {
    pub(super) fn omit(&mut self, kind: Kind, count: usize) {
        *self.omitted.entry(kind).or_default() += count as u64;
    }
}

/// Prints the report. Returns whether everything was carried over, and fails if a queue failed.
pub(super) fn print(
    output: Output,
    outcomes: &[Outcome],
    mut omissions: Vec<(Kind, Option<String>, u64)>,
    is_dry_run: bool,
) -> Result<bool, Failure> {
    for Outcome { queue, omitted, .. } in outcomes {
        omissions.extend(omitted.iter().map(|(kind, count)| (*kind, Some(queue.clone()), *count)));
    }
    omissions.retain(|(_, _, count)| *count > 0);
    omissions.sort();
    let omissions: Vec<Value> = omissions
        .iter()
        .map(|(kind, queue, count)| json!({"kind": kind, "queue": queue, "count": count, "detail": kind.detail()}))
        .collect();
    let sum = |field: fn(&Outcome) -> u64| outcomes.iter().map(field).sum::<u64>();
    let (copied, moved) = (sum(|queue| queue.copied), sum(|queue| queue.positions_moved));
    let summary = match is_dry_run {
        true => format!("Dry run: this would copy {}.", count(sum(|queue| queue.new), "message")),
        false => format!("Copied {} and moved {}.", count(copied, "message"), count(moved, "position")),
    };
    let report = json!({
        "dryRun": is_dry_run,
        "copied": copied,
        "positionsMoved": moved,
        "queues": outcomes,
        "notCarriedOver": omissions,
    });
    let parts =
        [print::table(QUEUES, print::rows(&report["queues"])), print::table(OMISSIONS, &omissions), summary];
    let printed = print::result(output, &report, &parts);
    match sum(|queue| queue.error.is_some().into()) {
        0 => printed.map(|_| omissions.is_empty()),
        failed => Err(failure!("{} failed; fix the cause and run again", count(failed, "queue"))),
    }
}
