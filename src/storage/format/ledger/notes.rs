//! Translates between the [parts](super::parts) of an operation and their stored form.
//!
//! An operation's record has one list of evidence entries. It begins with a *note* for each fact that is set, in any
//! order, and ends with the contrary results. A note's source is NUL followed by its name, and its result is the value
//! as text. `docs/internals/FORMAT.md` lists them.

use std::io::Write as _;

use super::event::PackedEvents;
use super::parts::{
    AttemptWindow, CitedVersion, CommitDoubt, CommitReport, Compensations, Conflict, CountedDelivery,
    Decisions, FailureStep, HandoffAck, Heartbeat, Held, History, LookupClaim, NoEffect, Postponed, Recheck,
    Run, UnprovenAck, UnresolvedCall,
};
use super::{Effect, Evidence, Operation, Settlement, encode_evidence};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime};

/// The first character of a note's source.
pub(super) const MARK: char = '\0';

/// The stored reason of an operation with the note `held` has this prefix.
const HELD_PREFIX: &str = "restored: ";

/// A list of events that is empty.
const NO_EVENTS: &str = "0 ";

/// The time of a note that has none.
const NO_TIME: WallTime = WallTime(0);

/// The value of a note. Several numbers are separated by spaces.
#[derive(Clone, Copy)]
enum Value<'a> {
    Text(&'a str),
    Decimal(&'a [u64]),
    /// Numbers of 16 hexadecimal digits each.
    Padded(&'a [u64]),
    /// A hexadecimal number without leading zeros.
    Id(u128),
    /// A decimal number, a space and a text.
    Counted(u64, &'a str),
}

impl Value<'_> {
    fn len(self) -> usize {
        let digits = |number: u64| number.max(1).ilog10() as usize + 1;
        match self {
            Value::Text(text) => text.len(),
            Value::Decimal(all) => all.iter().map(|it| digits(*it) + 1).sum::<usize>().saturating_sub(1),
            Value::Padded(all) => (17 * all.len()).saturating_sub(1),
            Value::Id(id) => id.max(1).ilog2() as usize / 4 + 1,
            Value::Counted(count, text) => digits(count) + 1 + text.len(),
        }
    }

    fn put(self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        let mut spaces = std::iter::once("").chain(std::iter::repeat(" "));
        // Writing to a vector cannot fail.
        _ = match self {
            Value::Text(text) => out.write_all(text.as_bytes()),
            Value::Decimal(all) => {
                all.iter().zip(&mut spaces).try_for_each(|(it, gap)| write!(out, "{gap}{it}"))
            }
            Value::Padded(all) => {
                all.iter().zip(&mut spaces).try_for_each(|(it, gap)| write!(out, "{gap}{it:016x}"))
            }
            Value::Id(id) => write!(out, "{id:x}"),
            Value::Counted(count, text) => write!(out, "{count} {text}"),
        };
    }
}

/// Whether any part of the operation is allocated.
#[inline]
fn has_parts(operation: &Operation) -> bool {
    let Operation { trail, origin, progress, runs, commit, termination, acks, doubt, .. } = operation;
    trail.allocated().is_some()
        | origin.allocated().is_some()
        | progress.allocated().is_some()
        | runs.allocated().is_some()
        | commit.allocated().is_some()
        | termination.allocated().is_some()
        | acks.allocated().is_some()
        | doubt.allocated().is_some()
}

/// Calls `note` with the name, value and time of each note of an operation.
fn each_note(operation: &Operation, note: &mut dyn FnMut(&str, Value<'_>, WallTime)) {
    use Value::{Counted, Decimal, Id, Padded, Text};
    if let Some(trail) = operation.trail.allocated() {
        match &trail.history {
            History::Derived { worker } => worker.iter().for_each(|it| note("worker", Text(it), NO_TIME)),
            History::Stored(events) => note("history", Text(events.text()), NO_TIME),
        }
        trail.decisions.iter().for_each(|it| note("decisions", Padded(&it.digests), it.at));
    }
    if let Some(origin) = operation.origin.allocated() {
        origin.schema_version.iter().for_each(|it| note("schema_version", Text(it), NO_TIME));
        if let Some(CitedVersion { queue, changed }) = origin.cited_version {
            note("cited_version", Padded(&[queue.0, changed.0]), NO_TIME);
        }
        origin.conflict.iter().for_each(|it| note("conflicts_with", Id(it.with.0), it.at));
    }
    if let Some(progress) = operation.progress.allocated() {
        if let Some(AttemptWindow { attempt, seconds }) = progress.attempt_window {
            note("attempt_window", Decimal(&[attempt.into(), seconds.into()]), NO_TIME);
        }
        progress.heartbeat.iter().for_each(|it| note("heartbeat", Counted(it.count, &it.progress), it.at));
    }
    if let Some(runs) = operation.runs.allocated() {
        if let Some(NoEffect { run, at }) = runs.no_effect {
            note("no_effect", Decimal(&[run.fence, run.attempts.into()]), at);
        }
        if let Some(&Postponed { since, count, run, at }) = runs.postponed.as_deref() {
            note("postponed", Decimal(&[since.0, count, run.fence, run.attempts.into()]), at);
        }
        if let Some(UnresolvedCall { began, is_reconciled, at }) = runs.unresolved_call {
            note("unresolved_call", Decimal(&[began.0, is_reconciled.into()]), at);
        }
    }
    if let Some(commit) = operation.commit.allocated() {
        if commit.is_required {
            note("commit_required", Decimal(&[commit.failures.into()]), NO_TIME);
        }
        if let Some(CommitReport { at, details }) = &commit.report {
            note("local_commit", Text(details.as_ref().map_or(NO_EVENTS, PackedEvents::text)), *at);
        }
        if let Some(doubt) = commit.doubt {
            let code = match doubt {
                CommitDoubt::Undelivered => "0",
                CommitDoubt::Delivered => "1",
                CommitDoubt::Withdrawn => "2",
            };
            note("commit_in_doubt", Text(code), NO_TIME);
        }
    }
    if let Some(termination) = operation.termination.allocated() {
        termination.exhausted.iter().for_each(|at| note("exhausted", Text(""), *at));
        if let Some(FailureStep { failures, was_delivered }) = termination.failure_step {
            note("failure_step_required", Decimal(&[failures.into(), was_delivered.into()]), NO_TIME);
        }
        termination.concluded.iter().for_each(|at| note("failure_step", Text(""), *at));
        termination.compensations.iter().for_each(|it| note("compensations", Text(it.events.text()), it.at));
    }
    if let Some(acks) = operation.acks.allocated() {
        acks.attempted.iter().for_each(|at| note("ack_attempt", Text(""), *at));
        acks.unproven.iter().for_each(|it| note("unproven_ack", Id(it.lease.0), it.at));
        acks.after_handoff.iter().for_each(|it| note("handoff_ack", Decimal(&[it.by_lane.into()]), it.at));
        for (name, delivery) in [("acknowledged", &acks.credited), ("redelivered", &acks.redelivered)] {
            if let Some(&CountedDelivery { partition, offset, count, at }) = delivery.as_deref() {
                note(name, Decimal(&[partition.0, offset.0, count.into()]), at);
            }
        }
    }
    if let Some(doubt) = operation.doubt.allocated() {
        doubt.restored.iter().for_each(|at| note("restored", Text(""), *at));
        doubt.held.iter().for_each(|it| note("held", Decimal(&[it.was_terminated.into()]), it.at));
        if let Some(&LookupClaim { holder, taken, ends, at, until }) = doubt.lookup.as_deref() {
            note("lookup", Decimal(&[holder, taken.0, ends.0, until.0]), at);
        }
        doubt.recheck.iter().for_each(|it| note("recheck", Decimal(&[it.attempts.into()]), it.at));
    }
}

fn decimal<const N: usize>(text: &str) -> Option<[u64; N]> {
    let (mut words, mut numbers) = (text.split(' '), [0; N]);
    for number in &mut numbers {
        *number = words.next()?.parse().ok()?;
    }
    Some(numbers)
}

fn padded(text: &str) -> Option<Vec<u64>> {
    text.split(' ').map(|word| u64::from_str_radix(word, 16).ok()).collect()
}

fn small(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Sets the fact that a note stores. Returns `None` if the name or the value is not valid.
fn apply_note(operation: &mut Operation, name: &str, text: &str, at: WallTime) -> Option<()> {
    let Operation { trail, origin, progress, runs, commit, termination, acks, doubt, .. } = operation;
    let id = || u128::from_str_radix(text, 16).ok();
    let run = |fence, attempts| Run { fence, attempts: small(attempts) };
    let delivery = || {
        let [partition, offset, count] = decimal(text)?;
        let (partition, offset) = (PartitionId(partition), Offset(offset));
        Some(Box::new(CountedDelivery { partition, offset, count: small(count), at }))
    };
    match name {
        "worker" => trail.edit().history = History::Derived { worker: Some(text.into()) },
        "history" => trail.edit().history = History::Stored(PackedEvents::from_text(text)),
        "decisions" => trail.edit().decisions = Some(Box::new(Decisions { digests: padded(text)?, at })),
        "schema_version" => origin.edit().schema_version = Some(text.into()),
        "cited_version" => {
            let [queue, changed] = *padded(text)? else { return None };
            origin.edit().cited_version =
                Some(CitedVersion { queue: QueueId(queue), changed: WallTime(changed) });
        }
        "conflicts_with" => {
            origin.edit().conflict = Some(Box::new(Conflict { with: OperationId(id()?), at }))
        }
        "attempt_window" => {
            let [attempt, seconds] = decimal(text)?.map(small);
            progress.edit().attempt_window = Some(AttemptWindow { attempt, seconds });
        }
        "heartbeat" => {
            let (count, text) = text.split_once(' ')?;
            progress.edit().heartbeat =
                Some(Heartbeat { count: count.parse().ok()?, progress: text.into(), at });
        }
        "no_effect" => {
            let [fence, attempts] = decimal(text)?;
            runs.edit().no_effect = Some(NoEffect { run: run(fence, attempts), at });
        }
        "postponed" => {
            let [since, count, fence, attempts] = decimal(text)?;
            let postponed = Postponed { since: LogTime(since), count, run: run(fence, attempts), at };
            runs.edit().postponed = Some(Box::new(postponed));
        }
        "unresolved_call" => {
            let [began, reconciled] = decimal(text)?;
            let call = UnresolvedCall { began: WallTime(began), is_reconciled: reconciled != 0, at };
            runs.edit().unresolved_call = Some(call);
        }
        "commit_required" => {
            let [failures] = decimal(text)?.map(small);
            (commit.edit().is_required, commit.edit().failures) = (true, failures);
        }
        "local_commit" => {
            let details = (text != NO_EVENTS).then(|| PackedEvents::from_text(text));
            commit.edit().report = Some(CommitReport { at, details });
        }
        "commit_in_doubt" => {
            commit.edit().doubt = Some(match text {
                "0" => CommitDoubt::Undelivered,
                "1" => CommitDoubt::Delivered,
                "2" => CommitDoubt::Withdrawn,
                _ => return None,
            });
        }
        "exhausted" => termination.edit().exhausted = Some(at),
        "failure_step_required" => {
            let [failures, delivered] = decimal(text)?.map(small);
            termination.edit().failure_step = Some(FailureStep { failures, was_delivered: delivered == 1 });
        }
        "failure_step" => termination.edit().concluded = Some(at),
        "compensations" => {
            termination.edit().compensations =
                Some(Compensations { events: PackedEvents::from_text(text), at });
        }
        "ack_attempt" => acks.edit().attempted = Some(at),
        "unproven_ack" => acks.edit().unproven = Some(Box::new(UnprovenAck { lease: LeaseId(id()?), at })),
        "handoff_ack" => acks.edit().after_handoff = Some(HandoffAck { by_lane: decimal(text)? != [0], at }),
        "acknowledged" => acks.edit().credited = Some(delivery()?),
        "redelivered" => acks.edit().redelivered = Some(delivery()?),
        "restored" => doubt.edit().restored = Some(at),
        "held" => doubt.edit().held = Some(Held { was_terminated: decimal(text)? == [1], at }),
        "lookup" => {
            let [holder, taken, ends, until] = decimal(text)?;
            let (taken, ends, until) = (LogTime(taken), LogTime(ends), WallTime(until));
            doubt.edit().lookup = Some(Box::new(LookupClaim { holder, taken, ends, at, until }));
        }
        "recheck" => {
            let [attempts] = decimal(text)?.map(small);
            doubt.edit().recheck = Some(Box::new(Recheck { attempts, at }));
        }
        _ => return None,
    }
    Some(())
}

fn is_on_hold(operation: &Operation) -> bool {
    operation.doubt.held.is_some()
        && (operation.effect, operation.settlement) == (Effect::Unknown, Settlement::Open)
}

/// Appends the reason, the decider and the list of notes and contrary results.
#[inline]
pub(super) fn encode(operation: &Operation, out: &mut Vec<u8>) {
    if has_parts(operation) {
        return encode_parts(operation, out);
    }
    put_varint_text(out, &operation.reason);
    out.extend_from_slice(&[0, 0]); // no decider, and no entries
}

fn encode_parts(operation: &Operation, out: &mut Vec<u8>) {
    // A cause is stored without the prefix, because it is recognized by its text.
    match is_on_hold(operation) && operation.cause().is_none() {
        true => put_varint_text(out, &[HELD_PREFIX, &operation.reason].concat()),
        false => put_varint_text(out, &operation.reason),
    }
    put_varint_text(out, &operation.trail.decided_by);
    let mut entries = operation.contrary_results().len() as u64;
    each_note(operation, &mut |_, _, _| entries += 1);
    put_varint(out, entries);
    each_note(operation, &mut |name, value, at| {
        value.put(out);
        put_varint(out, 1 + name.len() as u64);
        out.push(MARK as u8);
        out.extend_from_slice(name.as_bytes());
        put_varint(out, 0); // the observed time
        put_varint(out, at.0);
    });
    operation.contrary_results().for_each(|evidence| encode_evidence(&evidence.result, evidence, out));
}

/// Decodes what `encode` wrote into an operation whose effect and settlement are set.
///
/// An entry with a reserved source that is no valid note is skipped. Only a client of format version 1 can have sent one.
pub(super) fn decode(reader: &mut FieldReader<'_>, operation: &mut Operation) -> Result<(), DecodeError> {
    let (reason, decided_by) = (reader.varint_text("reason")?, reader.varint_text("decided by")?);
    if !decided_by.is_empty() {
        operation.trail.edit().decided_by = decided_by.into();
    }
    for _ in 0..reader.varint_len()? {
        let (result, source) = (reader.varint_text("result id")?, reader.varint_text("source")?);
        let (observed, recorded) = (WallTime(reader.varint()?), WallTime(reader.varint()?));
        match source.strip_prefix(MARK) {
            Some(name) => _ = apply_note(operation, name, result, recorded),
            None => {
                let evidence = Evidence { result: result.into(), source: source.into(), observed, recorded };
                operation.doubt.edit().contrary_results.edit().push(evidence);
            }
        }
    }
    operation.reason =
        reason.strip_prefix(HELD_PREFIX).filter(|_| is_on_hold(operation)).unwrap_or(reason).into();
    Ok(())
}

impl Operation {
    /// An upper bound on the bytes that the parts add to the operation's record.
    #[inline]
    pub fn parts_bytes(&self) -> usize {
        if !has_parts(self) {
            return 0;
        }
        let mut bytes = self.trail.decided_by.len() + usize::from(is_on_hold(self)) * HELD_PREFIX.len();
        each_note(self, &mut |name, value, _| bytes += Evidence::FIXED_BYTES + 1 + name.len() + value.len());
        bytes + self.contrary_results().map(Evidence::bytes).sum::<usize>()
    }
}
