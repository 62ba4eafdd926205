//! Traces for a caller that sees only some queues. The index by name spans all queues, so these queries scan instead.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use comb_storage::types::{PartitionId, WallTime};

use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::{Task, tasks};
use crate::traces::store::NameRow;
use crate::traces::{NamesPage, NamesWork, TracePage, TraceRow};

const SCANNED_BYTES_PER_STEP: u64 = 128 << 10;

/// Whether the caller sees a partition.
pub struct SeesPartition(pub PartitionId);

tasks! {
    impl Task for SeesPartition => bool {
        |task, cx| {
            cx.state.need([task.0])?;
            Ok(cx.sees_partition(task.0))
        };
        const READ_ONLY: bool = true;
    }
}

/// Collects visible traces, oldest first. The default value collects all of them.
#[derive(Default)]
pub(crate) struct ScanTraces {
    /// A name, and the positions of the page among its traces.
    wanted: Option<(String, Range<usize>)>,
    scanned: Option<WallTime>,
    page_bytes: u64,
    page: TracePage,
}

impl ScanTraces {
    pub(crate) fn named(name: String, offset: usize, limit: usize) -> ScanTraces {
        ScanTraces { wanted: Some((name, offset..offset.saturating_add(limit))), ..ScanTraces::default() }
    }
}

impl Task for ScanTraces {
    type Output = TracePage;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<TracePage, Interrupt> {
        let mut scanned_bytes = 0;
        for (time, trace) in cx.state.traces().after(self.scanned) {
            if scanned_bytes >= SCANNED_BYTES_PER_STEP {
                return Err(Wait::Yield.into());
            }
            scanned_bytes += trace.bytes();
            self.scanned = Some(time);
            let (def, wanted) = (trace.def(), self.wanted.as_ref());
            if wanted.is_none_or(|(name, _)| def.names.contains(&name.as_str()))
                && let Some(partition) = cx.state.loaded(def.partition)
                && let Some(queue) =
                    cx.state.queues().get(&partition.queue).filter(|queue| cx.sees(&queue.name))
            {
                if wanted.is_none_or(|(_, page)| {
                    page.contains(&self.page.total) && self.page_bytes < cx.settings.pop_bytes
                }) {
                    self.page_bytes += trace.bytes();
                    let (queue, partition) = (Some(Arc::clone(&queue.name)), Some(partition.name.clone()));
                    self.page.rows.push(TraceRow { trace: trace.clone(), queue, partition });
                }
                self.page.total += 1;
            }
        }
        Ok(std::mem::take(&mut self.page))
    }
}

/// Groups traces by name, most recently used first. Too slow for the storage thread.
pub(crate) fn count_names(traces: &TracePage, page: &NamesWork) -> NamesPage {
    let mut names = BTreeMap::<&str, (u64, BTreeSet<_>, WallTime)>::new();
    for def in traces.rows.iter().map(|row| row.trace.def()) {
        for name in def.names {
            let (traces, messages, last) = names.entry(name).or_default();
            messages.insert((def.partition, def.transaction_id));
            (*traces, *last) = (*traces + 1, def.created);
        }
    }
    let mut rows: Vec<NameRow> = names
        .iter()
        .rev()
        .map(|(name, (traces, messages, last))| NameRow {
            name: (*name).into(),
            traces: *traces,
            messages: messages.len() as u64,
            last: *last,
        })
        .collect();
    rows.sort_by_key(|row| Reverse(row.last));
    NamesPage { total: rows.len(), rows: rows.into_iter().skip(page.offset).take(page.limit).collect() }
}
