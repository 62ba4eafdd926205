//! Records, expires and lists traces.

use super::store::{Trace, Traces, cost_at_most};
use super::{Host, NamesPage, NamesWork, NewTrace, TracePage, TraceQuery, TraceRow, TracesOf};
use crate::broker::protocol::settings::CoreSettings;
use crate::broker::protocol::step::{Interrupt, NoRoom, Wait};
use crate::format::delta::Delta;
use crate::format::trace::TraceDef;
use crate::types::LogTime;

/// Traces that go in one step: about 1 µs each.
const GONE_PER_STEP: usize = 512;

/// Names that are passed over in one step: about 10 ns each.
const NAMES_PER_STEP: usize = 4096;

/// Keeps a trace.
pub(in crate::broker) fn record_trace(host: &mut impl Host, new: &NewTrace) -> Result<(), Interrupt> {
    let bytes = new.bytes();
    host.reserve(bytes)?;
    let bytes = host.traces().bytes() + cost_at_most(bytes, new.names.len());
    let free = bytes.saturating_sub(host.settings().traces_bytes);
    if forget_traces(host, LogTime(0), free) {
        return Err(Wait::Yield.into());
    }
    let created = host.stamp();
    host.stage(&Delta::Trace(TraceDef {
        id: new.id,
        created,
        logged: host.now(),
        partition: new.partition,
        transaction_id: &new.transaction_id,
        group: &new.group,
        event: &new.event,
        names: new.names.iter().map(String::as_str).collect(),
        data: &new.data,
    }));
    Ok(())
}

/// Forgets the oldest traces: those that were logged before `since`, and as many as free so many bytes. Whether
/// there are more to forget.
fn forget_traces(host: &mut impl Host, since: LogTime, free: u64) -> bool {
    let (until, more) = host.traces().surplus(since, free, GONE_PER_STEP);
    if let Some(until) = until {
        host.stage(&Delta::TracesGone(until));
    }
    more
}

/// When `expire_traces` has something to do, if nothing happens before. Traces may outlive their time by one sweep,
/// so that they go many at a time.
pub(in crate::broker) fn traces_due(
    traces: &Traces,
    settings: &CoreSettings,
    now: LogTime,
) -> Option<LogTime> {
    if traces.bytes() > settings.traces_bytes {
        return Some(now); // it was more before the last start
    }
    let oldest = traces.oldest()?;
    Some(oldest.plus_seconds(settings.trace_retention_seconds).plus_us(settings.retention_sweep_us))
}

/// Forgets traces that are too old, or too many.
pub(in crate::broker) fn expire_traces(host: &mut impl Host) -> Result<(), NoRoom> {
    if traces_due(host.traces(), host.settings(), host.now()).is_none_or(|due| due > host.now()) {
        return Ok(());
    }
    host.reserve_removal()?;
    let since = host.now().minus_seconds(host.settings().trace_retention_seconds);
    let free = host.traces().bytes().saturating_sub(host.settings().traces_bytes);
    forget_traces(host, since, free);
    Ok(())
}

/// A page of traces, oldest first.
pub(in crate::broker) fn list_traces(host: &impl Host, query: &TraceQuery) -> TracePage {
    let traces = host.traces();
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
        if bytes > host.settings().pop_bytes && !page.rows.is_empty() {
            break;
        }
        let (queue, partition) = host.names_of(trace.def().partition).unzip();
        page.rows.push(TraceRow { trace: trace.clone(), queue, partition });
    }
    page
}

/// A page of the names of traces.
pub(in crate::broker) fn list_trace_names(
    traces: &Traces,
    work: &mut NamesWork,
) -> Result<NamesPage, Interrupt> {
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
