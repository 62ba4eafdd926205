//! Decides a list of operations without changing anything, and then stages their effects.

use super::decimal::Decimal;
use super::reads::{ReadBudget, Reader};
use super::{Action, Entry, Increment, Op, Outcome, Precondition, Reason, Rejection, Verb, expiry_of};
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::state::journal::Fit;
use crate::broker::state::rows::{Row, RowTable, record_bytes};
use crate::format::row::Space;

/// Decided operations. A plan is valid only in the step that made it, and until another key is written.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    outcomes: Vec<Outcome>,
    record_bytes: u64,
    added_bytes: u64,
    freed_bytes: u64,
}

/// Decides operations in order. Each key is written at most once.
pub(crate) fn plan(cx: &Staging<'_>, ops: &[Op]) -> Result<Plan, Rejection> {
    let (table, now) = (cx.state.rows(Space::KeyValue), cx.view().steady_now());
    let mut plan = Plan { outcomes: Vec::with_capacity(ops.len()), ..Plan::default() };
    let (mut budget, mut version) = (ReadBudget::default(), cx.moment().0);
    for (index, Op { key, action, required }) in ops.iter().enumerate() {
        let reader = Reader { state: cx.state, earlier: &plan.outcomes, now };
        let stored = table.get(key.as_bytes());
        let current = stored.filter(|row| !row.is_due(now));
        let decided = |verb, current, result: Result<Option<Row>, Reason>| match result {
            Ok(Some(row)) => Outcome::Decided { verb, entry: Entry::Found(row), failure: None },
            other => Outcome::Decided { verb, entry: Entry::of(key, current), failure: other.err() },
        };
        let put = |verb, value: &[u8], ttl_seconds, expect| {
            let row = |()| {
                Some(Row::new(key.as_bytes(), value, version, expiry_of(cx.view(), version, ttl_seconds)))
            };
            decided(verb, current, compare(current, expect).map(row))
        };
        let outcome = match action {
            Action::Get => Outcome::Get(Entry::of(key, reader.get(key))),
            Action::GetMany(keys) => reader.many(keys, &mut budget),
            Action::GetPrefix { after, limit, keys_only } => {
                Outcome::Page(reader.page(key, after.as_ref(), *limit, *keys_only, &mut budget))
            }
            Action::Check { expect } => {
                let current = reader.get(key);
                decided(Verb::Check, current, compare(current, Some(*expect)).map(|()| None))
            }
            Action::Put { value, ttl_seconds, expect } => put(Verb::Put, value, *ttl_seconds, *expect),
            Action::PutIfAbsent { value, ttl_seconds } => {
                put(Verb::PutIfAbsent, value, *ttl_seconds, Some(0))
            }
            Action::Delete { expect } => {
                // With `expect: 0`, deleting an absent key succeeds: older clients assert absence that way.
                let result = match (current, expect) {
                    (None, None) => Err(Reason::Absent),
                    _ => compare(current, *expect),
                };
                decided(Verb::Delete, current, result.map(|()| None))
            }
            Action::Incr(increment) => {
                let expiry =
                    current.map_or(expiry_of(cx.view(), version, increment.ttl_seconds), Row::deadline);
                let row = |sum: Decimal| {
                    Some(Row::new(key.as_bytes(), sum.to_string().as_bytes(), version, expiry))
                };
                decided(Verb::Incr, current, increment.apply(current).map(row))
            }
        };
        if *required && let Outcome::Decided { entry, failure: Some(reason), .. } = &outcome {
            let mut failed = Precondition { index, reason: *reason, current: entry.row().cloned() };
            failed.current.iter_mut().for_each(|row| cx.view().shown(row));
            return Err(Rejection::Precondition(failed));
        }
        if let Some((key, new)) = outcome.effect() {
            plan.count(table, key, stored, new);
            version += u64::from(new.is_some());
        }
        plan.outcomes.push(outcome);
    }
    let writes = plan.outcomes.iter().filter_map(Outcome::effect);
    cx.check_row_quotas(Space::KeyValue, writes.map(|(key, new)| (key, new.map_or(0, Row::memory_bytes))))
        .map_err(Rejection::Full)?;
    cx.check_row_memory(Space::KeyValue, plan.added_bytes, plan.freed_bytes).map_err(Rejection::Full)?;
    Ok(plan)
}

fn compare(current: Option<&Row>, expect: Option<u64>) -> Result<(), Reason> {
    match (current.map(Row::version), expect) {
        (_, None) | (None, Some(0)) => Ok(()),
        (None, Some(_)) => Err(Reason::Absent),
        (Some(_), Some(0)) => Err(Reason::Exists),
        (version, expect) if version == expect => Ok(()),
        _ => Err(Reason::Version),
    }
}

impl Increment {
    fn apply(&self, current: Option<&Row>) -> Result<Decimal, Reason> {
        let value = current.map_or(b"0".as_slice(), Row::value);
        if !matches!(value.first(), Some(b'-' | b'0'..=b'9')) {
            return Err(Reason::Type);
        }
        let sum = Decimal::parse(value).and_then(|value| value.checked_add(self.delta));
        sum.filter(|sum| self.min.is_none_or(|min| *sum >= min) && self.max.is_none_or(|max| *sum <= max))
            .ok_or(Reason::Limit)
    }
}

impl Outcome {
    /// The key that the operation changes, and its new row unless it is deleted.
    pub(super) fn effect(&self) -> Option<(&[u8], Option<&Row>)> {
        let Outcome::Decided { verb, entry: Entry::Found(row), failure: None } = self else { return None };
        match verb {
            Verb::Put | Verb::PutIfAbsent | Verb::Incr => Some((row.key(), Some(row))),
            Verb::Delete => Some((row.key(), None)),
            Verb::Check => None,
        }
    }
}

impl Plan {
    fn count(&mut self, table: &RowTable, key: &[u8], old: Option<&Row>, new: Option<&Row>) {
        self.record_bytes += new.map_or(record_bytes(key.len(), 0), Row::record_bytes);
        self.added_bytes += new.map_or(0, Row::memory_bytes);
        match old {
            Some(old) => self.freed_bytes += old.memory_bytes(),
            None => self.added_bytes += table.new_namespace_bytes(key),
        }
    }

    /// Maximum size of the records that `stage` writes.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// Whether it stores a value, which a full disk forbids.
    pub(crate) fn adds_data(&self) -> bool {
        self.added_bytes > 0
    }

    /// Checks that the plan fits the open commit, if nothing else is staged with it.
    pub(crate) fn reserve(&self, cx: &Staging<'_>) -> Result<(), Interrupt> {
        match self.record_bytes() {
            0 => Ok(()),
            bytes if self.adds_data() => cx.reserve(bytes),
            bytes => match cx.journal.fits(0, bytes) {
                Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }.into()),
                _ => Ok(cx.room(bytes)?),
            },
        }
    }

    /// Stages the effects and returns one outcome per operation.
    pub(crate) fn stage(mut self, cx: &mut Staging<'_>) -> Vec<Outcome> {
        for (key, new) in self.outcomes.iter().filter_map(Outcome::effect) {
            match new {
                Some(row) => cx.put_row(Space::KeyValue, row.clone()),
                None => cx.remove_row(Space::KeyValue, key),
            }
        }
        self.outcomes.iter_mut().flat_map(Outcome::rows_mut).for_each(|row| cx.view().shown(row));
        self.outcomes
    }
}
