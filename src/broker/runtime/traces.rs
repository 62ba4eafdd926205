//! The tasks and the expiry of traces. They are here because `State` contains the traces, so `broker::traces` cannot
//! import `Staging` without a cycle.

use comb_storage::format::delta::Delta;
use comb_storage::format::trace::TraceDef;
use comb_storage::types::LogTime;

use crate::encryption::is_encrypted_text;
use crate::protocol::step::{Interrupt, NoRoom, Wait};
use crate::staging::feature::Feature;
use crate::staging::task::tasks;
use crate::staging::{Staging, View};
use crate::state::journal::DELTA_BYTES;
use crate::traces::store::{Trace, Traces, cost_at_most};
use crate::traces::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery, TraceRow, TracesOf};

/// Maximum traces that one step removes. Each takes about 1 µs.
const GONE_PER_STEP: usize = 512;

/// Maximum names that one step skips. Each takes about 10 ns.
const NAMES_PER_STEP: usize = 4096;

tasks! {
    impl Task for NewTrace => () {
        |trace, cx| { cx.state.need([trace.partition])?; record_trace(cx, trace) };
    }
    impl Task for TraceQuery => TracePage {
        |query, cx| Ok(match query.of {
            TracesOf::Message(partition, _) if !cx.sees_partition(partition) => TracePage::default(),
            _ => list_traces(cx, query),
        });
    }
    impl Task for NamesWork => NamesPage {
        |work, cx| list_trace_names(cx.state.traces(), work);
    }
}

/// Removes old traces.
pub(crate) struct TraceExpiry;

impl Feature for TraceExpiry {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> TraceExpiry {
        TraceExpiry
    }

    /// Traces may outlive their retention by one sweep, so that many are removed together.
    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        if cx.state.traces().bytes() > cx.settings.traces_bytes {
            return Some(cx.now); // the limit was lowered before this start
        }
        let oldest = cx.state.traces().oldest()?;
        Some(oldest.plus_seconds(cx.settings.trace_retention_seconds).plus_us(cx.settings.retention_sweep_us))
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if self.due(cx.view()).is_none_or(|due| due > cx.now) {
            return Ok(());
        }
        cx.room(DELTA_BYTES)?;
        let since = cx.now.minus_seconds(cx.settings.trace_retention_seconds);
        let free = cx.state.traces().bytes().saturating_sub(cx.settings.traces_bytes);
        forget_traces(cx, since, free);
        Ok(())
    }
}

/// Stores a trace, after removing the oldest ones if the memory for traces is full. Its data is encrypted if its queue is.
fn record_trace(cx: &mut Staging<'_>, new: &mut NewTrace) -> Result<(), Interrupt> {
    let queue = cx.state.loaded(new.partition).and_then(|partition| cx.state.queues().get(&partition.queue));
    if queue.is_some_and(|queue| queue.options.encryption_enabled) && !is_encrypted_text(&new.data) {
        new.data = cx.encryption.keys().encrypt_text(None, new.id.0, &new.data)?;
    }
    let bytes = new.bytes();
    cx.reserve(bytes)?;
    cx.admit_memory(cost_at_most(bytes, 1))?;
    let bytes = cx.state.traces().bytes() + cost_at_most(bytes, new.names.len());
    let free = bytes.saturating_sub(cx.settings.traces_bytes);
    if forget_traces(cx, LogTime(0), free) {
        return Err(Wait::Yield.into());
    }
    let created = cx.stamp();
    cx.stage(&Delta::Trace(TraceDef {
        id: new.id,
        created,
        logged: cx.now,
        partition: new.partition,
        transaction_id: &new.transaction_id,
        group: &new.group,
        event: &new.event,
        names: new.names.iter().map(String::as_str).collect(),
        data: &new.data,
    }));
    Ok(())
}

/// Removes the traces that were logged before `since`, and as many of the oldest as free `free` bytes. Returns whether
/// more have to be removed.
fn forget_traces(cx: &mut Staging<'_>, since: LogTime, free: u64) -> bool {
    let (until, more) = cx.state.traces().surplus(since, free, GONE_PER_STEP);
    if let Some(until) = until {
        cx.stage(&Delta::TracesGone(until));
    }
    more
}

/// A page of traces, oldest first.
fn list_traces(cx: &Staging<'_>, query: &TraceQuery) -> TracePage {
    let traces = cx.state.traces();
    let (total, found): (usize, Box<dyn Iterator<Item = &Trace>>) = match &query.of {
        TracesOf::Message(partition, id) => {
            let (total, found) = traces.of_message(*partition, id, query.offset);
            (total, Box::new(found))
        }
        TracesOf::Name(name) => {
            let (total, found) = traces.of_name(name, query.offset);
            (total, Box::new(found))
        }
    };
    let mut page = TracePage { rows: Vec::new(), total };
    let mut bytes = 0;
    for trace in found.take(query.limit) {
        bytes += trace.bytes();
        if bytes > cx.settings.pop_bytes && !page.rows.is_empty() {
            break;
        }
        let partition = cx.state.loaded(trace.def().partition);
        let names =
            partition.and_then(|it| Some((cx.state.queues().get(&it.queue)?.name.clone(), it.name.clone())));
        let (queue, partition) = names.unzip();
        page.rows.push(TraceRow { trace: trace.clone(), queue, partition });
    }
    page
}

/// A page of the names of traces.
fn list_trace_names(traces: &Traces, work: &mut NamesWork) -> Result<NamesPage, Interrupt> {
    let step = work.offset.min(NAMES_PER_STEP);
    if step > 0 {
        let passed = traces.names_behind(work.passed.as_ref()).nth(step - 1);
        if passed.is_none() {
            return Ok(NamesPage { rows: Vec::new(), total: traces.names_len() });
        }
        (work.passed, work.offset) = (passed, work.offset - step);
        if work.offset > 0 {
            return Err(Wait::Yield.into());
        }
    }
    let rows = traces.names_behind(work.passed.as_ref()).take(work.limit).collect();
    Ok(NamesPage { rows, total: traces.names_len() })
}
