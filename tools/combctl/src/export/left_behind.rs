//! Names the parts of a whole queue that its export does not carry.

use comb_broker::state::{QueuePart, State};

use crate::export::Description;
use crate::output::warn;

/// The plural of a part's noun.
fn plural(part: QueuePart) -> String {
    match part {
        QueuePart::Policies => "team policies".to_owned(),
        QueuePart::FormerCounts => "earlier values of autoPartitions".to_owned(),
        QueuePart::RemovedIds => "removed messages' ids".to_owned(),
        part => format!("{}s", part.noun()),
    }
}

/// Names what a copy from a data directory lacks. A part of a queue is not expected to have its other state.
pub(crate) fn report(state: &State, queue: &str, is_whole: bool, description: Option<&Description>) {
    if is_whole {
        report_parts(queue, description, |part| part.count(state, queue));
    }
    let others = comb_broker::state::other_shards(state, queue);
    if !others.is_empty() {
        warn(&format!(
            "this directory is one shard, so this is only its part of queue {queue:?}; copy the rest from the data of {}",
            crate::live::deployment::named(&others)
        ));
    }
}

/// Names on standard error the parts of a queue that neither the lines nor their description carry, unless nothing is known
/// to be there. `count` returns the number of a part's items, if that is known.
pub(crate) fn report_parts(
    queue: &str,
    description: Option<&Description>,
    count: impl Fn(QueuePart) -> Option<u64>,
) {
    let paused = description.map_or(0, |it| it.groups.iter().filter(|group| group.paused).count() as u64);
    let left = |part| match part {
        QueuePart::Messages | QueuePart::Timers | QueuePart::Audiences => Some(0),
        QueuePart::Options | QueuePart::Groups if description.is_some() => Some(0),
        QueuePart::Pauses => count(part).map(|all| all.saturating_sub(paused)),
        _ => count(part),
    };
    let parts = QueuePart::ALL.map(|part| (part, left(part)));
    if parts.iter().all(|(_, count)| count.unwrap_or(0) == 0) {
        return;
    }
    let phrase = |&(part, count): &(QueuePart, Option<u64>)| match count {
        None => Some(format!("any {}", plural(part))),
        Some(0) => None,
        Some(1) => Some(format!("1 {}", part.noun())),
        Some(count) => Some(format!("{count} {}", plural(part))),
    };
    warn(&format!(
        "not copied from queue {queue:?}: {}; `combctl config` copies settings, and `combctl backup` everything",
        parts.iter().filter_map(phrase).collect::<Vec<_>>().join(", ")
    ));
}
