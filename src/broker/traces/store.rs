//! Traces in the state: kept by time, found by message and by name.
//!
//! Invariants:
//! - Every list of traces is in order of time.
//! - `bytes` counts no less than what the traces take in memory with everything that finds them; `tests/process/memory.rs`
//!   measures it.
//!
//! Must not: decide when a trace goes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use comb_storage::engine::{Impossible, SnapshotCursor};
use comb_storage::format::delta::Delta;
use comb_storage::format::id_hash;
use comb_storage::format::trace::TraceDef;
use comb_storage::types::{IdHash, LogId, LogTime, PartitionId, WallTime};
use hashbrown::HashMap;

/// Memory of a trace in addition to its record: 75 bytes in the half-filled tree, 16 in its message's list, 16 of
/// reference counts, and the allocator's rounding.
const TRACE_BYTES: u64 = 144;

/// What a message takes that has traces.
const MESSAGE_BYTES: u64 = 200;

/// What a name takes beside its text.
const NAME_BYTES: u64 = 280;

/// What a name takes for each message that it is about.
const PAIR_BYTES: u64 = 150;

/// What a name takes for each of its traces.
const PLACE_BYTES: u64 = 16;

/// A trace as it is kept: its record, encoded. One allocation, and as short as it can be.
#[derive(Clone, Debug)]
pub struct Trace(Arc<[u8]>);

impl Trace {
    /// What the record says.
    #[must_use]
    pub fn def(&self) -> TraceDef<'_> {
        match TraceDef::decode(&self.0) {
            Ok(def) => def,
            Err(error) => unreachable!("a trace was encoded by its own codec: {error}"),
        }
    }

    /// Bytes of the record.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.len() as u64
    }
}

#[derive(Debug)]
struct Kept {
    trace: Trace,
    logged: LogTime,
}

/// Names a message, whether or not there ever was one.
type Message = (PartitionId, IdHash);

/// What is kept of a name.
#[derive(Debug, Default)]
struct Name {
    /// Its traces.
    traces: VecDeque<WallTime>,
    /// Messages that they are about.
    messages: u64,
}

/// A name in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameRow {
    /// The name.
    pub name: Arc<str>,
    /// Traces that have it.
    pub traces: u64,
    /// Messages that they are about.
    pub messages: u64,
    /// When the newest was recorded.
    pub last: WallTime,
}

/// All traces.
#[derive(Debug, Default)]
pub struct Traces {
    kept: BTreeMap<WallTime, Kept>,
    messages: BTreeMap<Message, VecDeque<WallTime>>,
    names: HashMap<Arc<str>, Name>,
    /// Names by their newest trace.
    recent: BTreeSet<(WallTime, Arc<str>)>,
    /// Traces of a name about one message, so that its messages can be counted.
    pairs: HashMap<(Arc<str>, Message), u64>,
    bytes: u64,
    /// Seeds hashes.
    log: LogId,
}

/// What one more trace takes in memory at most, whose record has so many bytes and so many names.
#[must_use]
pub(crate) fn cost_at_most(record_bytes: u64, names: usize) -> u64 {
    // The record holds the names, and names that are new are kept once more.
    TRACE_BYTES + MESSAGE_BYTES + 2 * record_bytes + names as u64 * (NAME_BYTES + PAIR_BYTES + PLACE_BYTES)
}

impl Traces {
    pub(crate) fn set_log(&mut self, log: LogId) {
        self.log = log;
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.kept.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// How many names there are.
    #[must_use]
    pub(crate) fn names_len(&self) -> usize {
        self.names.len()
    }

    /// Bytes that they take in memory at most.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Log time of the oldest.
    #[must_use]
    pub fn oldest(&self) -> Option<LogTime> {
        self.kept.first_key_value().map(|(_, kept)| kept.logged)
    }

    /// The newest of the oldest traces that have to go: those that were logged before `since`, and as many as it takes
    /// to have `free` bytes less, or a few more. At most `most` of them; whether more have to go then.
    #[must_use]
    pub(crate) fn surplus(&self, since: LogTime, free: u64, most: usize) -> (Option<WallTime>, bool) {
        let (mut until, mut freed) = (None, 0);
        for (count, (created, kept)) in self.kept.iter().enumerate() {
            if kept.logged >= since && freed >= free {
                return (until, false);
            }
            if count == most {
                return (until, true);
            }
            until = Some(*created);
            freed += TRACE_BYTES + kept.trace.bytes();
        }
        (until, false)
    }

    /// Traces of a message, oldest first, from one on; and how many there are.
    pub fn of_message(
        &self,
        partition: PartitionId,
        transaction_id: &str,
        from: usize,
    ) -> (usize, impl Iterator<Item = &Trace>) {
        self.list(self.messages.get(&(partition, id_hash(self.log, transaction_id))), from)
    }

    /// Whether any trace is about a message of this partition.
    pub(crate) fn mentions(&self, partition: PartitionId) -> bool {
        self.messages.range((partition, IdHash(0))..).next().is_some_and(|((id, _), _)| *id == partition)
    }

    /// The first partition with a trace, from this id on.
    pub(crate) fn first_partition(&self, from: PartitionId) -> Option<PartitionId> {
        self.messages.range((from, IdHash(0))..).next().map(|((id, _), _)| *id)
    }

    /// Traces with a name, oldest first, from one on; and how many there are.
    pub(crate) fn of_name(&self, name: &str, from: usize) -> (usize, impl Iterator<Item = &Trace>) {
        self.list(self.names.get(name).map(|name| &name.traces), from)
    }

    fn list(&self, times: Option<&VecDeque<WallTime>>, from: usize) -> (usize, impl Iterator<Item = &Trace>) {
        let len = times.map_or(0, VecDeque::len);
        let times = times.into_iter().flat_map(move |times| times.range(from.min(len)..));
        (len, times.filter_map(|time| self.kept.get(time)).map(|kept| &kept.trace))
    }

    /// Names, the one with the newest trace first, behind one that was listed.
    pub(crate) fn names_behind(&self, last: Option<&NameRow>) -> impl Iterator<Item = NameRow> {
        let end = last.map_or(Bound::Unbounded, |row| Bound::Excluded((row.last, Arc::clone(&row.name))));
        self.recent.range((Bound::Unbounded, end)).rev().filter_map(|(last, name)| {
            let known = self.names.get(name)?;
            let traces = known.traces.len() as u64;
            Some(NameRow { name: Arc::clone(name), traces, messages: known.messages, last: *last })
        })
    }

    /// Traces that were recorded after some time, oldest first.
    pub(crate) fn after(&self, time: Option<WallTime>) -> impl Iterator<Item = (WallTime, &Trace)> {
        let from = time.map_or(Bound::Unbounded, Bound::Excluded);
        self.kept.range((from, Bound::Unbounded)).map(|(created, kept)| (*created, &kept.trace))
    }

    fn add(&mut self, def: &TraceDef<'_>) {
        let mut record = Vec::new();
        def.encode(&mut record);
        let message = (def.partition, id_hash(self.log, def.transaction_id));
        self.bytes += TRACE_BYTES + record.len() as u64;
        let times = self.messages.entry(message).or_default();
        self.bytes += if times.is_empty() { MESSAGE_BYTES } else { 0 };
        times.push_back(def.created);
        for name in &def.names {
            let name = match self.names.get_key_value(*name) {
                Some((known, _)) => Arc::clone(known),
                None => Arc::from(*name),
            };
            let known = self.names.entry(Arc::clone(&name)).or_default();
            match known.traces.back() {
                Some(last) => {
                    self.recent.remove(&(*last, Arc::clone(&name)));
                }
                None => self.bytes += NAME_BYTES + name.len() as u64,
            }
            known.traces.push_back(def.created);
            self.recent.insert((def.created, Arc::clone(&name)));
            let traces = self.pairs.entry((name, message)).or_default();
            *traces += 1;
            let new = u64::from(*traces == 1);
            known.messages += new;
            self.bytes += PLACE_BYTES + new * PAIR_BYTES;
        }
        self.kept.insert(def.created, Kept { trace: Trace(record.into()), logged: def.logged });
    }

    /// When the traces of a partition were recorded, oldest first.
    pub(crate) fn times_of(&self, partition: PartitionId) -> Vec<WallTime> {
        let messages = self.messages.range((partition, IdHash(0))..=(partition, IdHash(u128::MAX)));
        let mut times: Vec<_> = messages.flat_map(|(_, times)| times).copied().collect();
        times.sort();
        times
    }

    pub(crate) fn remove_of(&mut self, partition: PartitionId, until: WallTime) {
        self.times_of(partition)
            .into_iter()
            .take_while(|time| *time <= until)
            .for_each(|time| self.remove(time));
    }

    pub(crate) fn remove_until(&mut self, until: WallTime) {
        while let Some(oldest) = self.kept.keys().next().copied().filter(|oldest| *oldest <= until) {
            self.remove(oldest);
        }
    }

    /// Removes a trace, which must be the oldest of its message.
    fn remove(&mut self, created: WallTime) {
        let Some(Kept { trace, .. }) = self.kept.remove(&created) else { return };
        self.bytes -= TRACE_BYTES + trace.bytes();
        let def = trace.def();
        let message = (def.partition, id_hash(self.log, def.transaction_id));
        if let Some(times) = self.messages.get_mut(&message) {
            times.pop_front();
            if times.is_empty() {
                self.messages.remove(&message);
                self.bytes -= MESSAGE_BYTES;
            }
        }
        for name in def.names {
            self.remove_from_name(name, message, created);
        }
    }

    fn remove_from_name(&mut self, name: &str, message: Message, created: WallTime) {
        let Some((name, _)) = self.names.get_key_value(name) else { return };
        let pair = (Arc::clone(name), message);
        let Some(known) = self.names.get_mut(&pair.0) else { return };
        self.bytes -= PLACE_BYTES;
        if let Some(traces) = self.pairs.get_mut(&pair) {
            *traces -= 1;
            if *traces == 0 {
                known.messages -= 1;
                self.pairs.remove(&pair);
                self.bytes -= PAIR_BYTES;
            }
        }
        known.traces.remove(known.traces.partition_point(|time| *time < created));
        let newest = known.traces.back().copied();
        if newest < Some(created) {
            self.recent.remove(&(created, Arc::clone(&pair.0)));
            self.recent.extend(newest.map(|time| (time, Arc::clone(&pair.0))));
        }
        if newest.is_none() {
            self.names.remove(&pair.0);
            self.bytes -= NAME_BYTES + pair.0.len() as u64;
        }
    }
}

impl Traces {
    /// Applies a trace record. While recovery is catching up with a checkpoint, it may be known or already removed.
    pub(crate) fn apply(&mut self, def: &TraceDef<'_>, catching_up: bool) -> Result<(), Impossible> {
        if self.kept.last_key_value().is_none_or(|(newest, _)| def.created > *newest) {
            self.add(def);
        } else if !catching_up && !self.kept.contains_key(&def.created) {
            return Err(Impossible::Record(format!("trace {} is older than the newest one", def.id)));
        }
        Ok(())
    }

    /// Emits up to `left` records for a checkpoint. Returns whether all traces have been emitted.
    pub(crate) fn snapshot(
        &self,
        cursor: &mut SnapshotCursor,
        left: &mut usize,
        each: &mut dyn FnMut(&Delta<'_>),
    ) -> bool {
        for (created, trace) in self.after(cursor.after.map(|(time, _)| time)) {
            if *left == 0 {
                return false;
            }
            *left -= 1;
            cursor.after = Some((created, 0));
            each(&Delta::Trace(trace.def()));
        }
        true
    }
}
