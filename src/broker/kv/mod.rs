//! Key-value state: versioned JSON values with an expiry, stored as rows.
//!
//! A version is the wall time of its write in microseconds, raised above every timestamp in the log. It is therefore
//! unique, and it keeps rising after a restore has discarded the newest writes (ADR 37). A deadline is a time of the
//! steady clock (ADR 60), which becomes a wall time only in the rows of a result.
//!
//! A call decides its list of operations without changing anything, and then stages their effects. Its reads see the
//! earlier writes of the same call.

pub(crate) mod decimal;
pub(super) mod expiry;
pub(crate) mod namespaces;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use comb_storage::enum_table;
use comb_storage::format::row::Space;
use comb_storage::shards::{shard_in_key, tag};
use comb_storage::types::WallTime;

pub use self::decimal::Decimal;
pub use self::namespaces::ListNamespaces;
use crate::protocol::step::Interrupt;
use crate::staging::ownership::Parts;
use crate::staging::rows::TableFull;
use crate::staging::task::Task;
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::rows::{Row, RowTable, namespace_of, record_bytes};

/// The namespace of lock permits. No scoped token may use it.
pub const LOCK_NAMESPACE: &str = "queen-locks";

/// A namespace, a NUL and a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(String);

impl Key {
    pub fn new(namespace: &str, name: &str) -> Key {
        Key([namespace, "\0", name].concat())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub fn name(&self) -> &str {
        self.0.split_once('\0').unwrap_or_default().1
    }
}

/// A row's key without its namespace.
pub fn name_of(row: &Row) -> &str {
    let name = row.key().get(namespace_of(row.key()).len() + 1..);
    name.and_then(|name| str::from_utf8(name).ok()).unwrap_or_default()
}

/// The entry with this key, unless it has expired at the steady time `now`.
pub(crate) fn live<'a>(state: &'a State, key: &Key, now: WallTime) -> Option<&'a Row> {
    state.rows(Space::KeyValue).get(key.as_bytes()).filter(|row| !row.is_due(now))
}

/// An entry with a new version.
pub(crate) fn new_row(cx: &mut Staging<'_>, key: &Key, json: &[u8], ttl_seconds: Option<u64>) -> Row {
    let version = cx.stamp().0;
    Row::new(key.as_bytes(), json, version, expiry_of(cx.view(), version, ttl_seconds))
}

/// The deadline, on the steady clock, of an entry that is written now.
fn expiry_of(cx: View<'_>, version: u64, ttl_seconds: Option<u64>) -> Option<WallTime> {
    let after_moment_us = version.saturating_sub(cx.moment().0);
    let ttl_us = ttl_seconds?.saturating_mul(1_000_000);
    Some(WallTime(cx.steady_now().0.saturating_add(after_moment_us).saturating_add(ttl_us)))
}

/// A validated operation.
#[derive(Clone, Debug)]
pub struct Op {
    /// For `GetPrefix` its name is the prefix, and for `GetMany` its name is empty.
    pub key: Key,
    pub action: Action,
    /// If the operation is not applied, the whole call is rejected.
    pub required: bool,
}

/// Lists the keys that a shard must own. A lock's key belongs with its lock.
pub(crate) fn list(ops: &[Op], parts: &mut Parts<'_>) {
    for op in ops {
        let keys = if let Action::GetMany(keys) = &op.action { keys } else { std::slice::from_ref(&op.key) };
        for key in keys {
            match (key.0.split_once('\0').unwrap_or_default(), &op.action) {
                // A listing of a whole namespace shows what this shard has.
                ((LOCK_NAMESPACE, _) | (_, ""), Action::GetPrefix { .. }) => {}
                ((LOCK_NAMESPACE, name), _) => parts.lock(name.split('#').next().unwrap_or_default()),
                ((namespace, prefix), Action::GetPrefix { .. })
                    if tag(prefix).is_none() && shard_in_key(prefix).is_none() =>
                {
                    parts.shared(namespace)
                }
                ((namespace, name), _) => parts.key(namespace, name),
            }
        }
    }
}

/// `expect` is the version that the key must have; 0 means that it must not exist.
#[derive(Clone, Debug)]
pub enum Action {
    Get,
    /// The keys are distinct.
    GetMany(Vec<Key>),
    GetPrefix {
        after: Option<Key>,
        limit: usize,
        keys_only: bool,
    },
    Put {
        value: Vec<u8>,
        ttl_seconds: Option<u64>,
        expect: Option<u64>,
    },
    PutIfAbsent {
        value: Vec<u8>,
        ttl_seconds: Option<u64>,
    },
    /// Replaces the value of this version, and keeps its expiry.
    Replace {
        value: Vec<u8>,
        expect: u64,
    },
    Delete {
        expect: Option<u64>,
    },
    Incr(Box<Increment>),
    Check {
        expect: u64,
    },
}

#[derive(Clone, Debug)]
pub struct Increment {
    pub delta: Decimal,
    pub min: Option<Decimal>,
    pub max: Option<Decimal>,
    /// Applies only if the counter is created.
    pub ttl_seconds: Option<u64>,
}

enum_table! {
    /// Why a write or check was not applied.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Reason {
        Exists => "exists",
        Absent => "absent",
        Version => "version",
        Limit => "limit",
        Type => "type",
    }

    pub fn name(self) -> &'static str;
}

/// An entry, or the key that has none.
#[derive(Clone, Debug)]
pub enum Entry {
    Found(Row),
    Missing(Key),
}

impl Entry {
    fn of(key: &Key, row: Option<&Row>) -> Entry {
        row.map_or_else(|| Entry::Missing(key.clone()), |row| Entry::Found(row.clone()))
    }

    pub fn row(&self) -> Option<&Row> {
        match self {
            Entry::Found(row) => Some(row),
            Entry::Missing(_) => None,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Entry::Found(row) => name_of(row),
            Entry::Missing(key) => key.name(),
        }
    }
}

/// The operations that are either applied or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Put,
    PutIfAbsent,
    Delete,
    Incr,
    Check,
}

/// The result of one operation.
#[derive(Clone, Debug)]
pub enum Outcome {
    Get(Entry),
    Many {
        rows: Vec<Row>,
        missing: Vec<Key>,
        truncated: bool,
    },
    Page(Page),
    /// `entry` is the written or deleted entry. With a `failure`, it is the current one.
    Decided {
        verb: Verb,
        entry: Entry,
        failure: Option<Reason>,
    },
}

impl Outcome {
    /// The rows that a response shows.
    pub fn rows(&self) -> &[Row] {
        match self {
            Outcome::Get(entry) | Outcome::Decided { entry, .. } => {
                entry.row().map(std::slice::from_ref).unwrap_or_default()
            }
            Outcome::Many { rows, .. } | Outcome::Page(Page { rows, .. }) => rows,
        }
    }

    fn rows_mut(&mut self) -> &mut [Row] {
        match self {
            Outcome::Get(Entry::Found(row)) | Outcome::Decided { entry: Entry::Found(row), .. } => {
                std::slice::from_mut(row)
            }
            Outcome::Get(_) | Outcome::Decided { .. } => &mut [],
            Outcome::Many { rows, .. } | Outcome::Page(Page { rows, .. }) => rows,
        }
    }

    /// The key that the operation changes, and its new row unless it is deleted.
    fn effect(&self) -> Option<(&[u8], Option<&Row>)> {
        let Outcome::Decided { verb, entry: Entry::Found(row), failure: None } = self else { return None };
        match verb {
            Verb::Put | Verb::PutIfAbsent | Verb::Incr => Some((row.key(), Some(row))),
            Verb::Delete => Some((row.key(), None)),
            Verb::Check => None,
        }
    }
}

/// One page of a prefix scan.
#[derive(Clone, Debug)]
pub struct Page {
    pub rows: Vec<Row>,
    /// The row after which the scan continues; `None` on the last page.
    pub next_after: Option<Row>,
    pub keys_only: bool,
}

/// Why a call changed nothing.
#[derive(Clone, Debug)]
pub enum Rejection {
    Precondition(Precondition),
    Full(TableFull),
}

/// A required operation that was not applied.
#[derive(Clone, Debug)]
pub struct Precondition {
    pub index: usize,
    pub reason: Reason,
    pub current: Option<Row>,
}

/// Runs operations atomically.
pub struct Batch(pub Vec<Op>);

impl Task for Batch {
    type Output = Result<Vec<Outcome>, Rejection>;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| list(&self.0, parts))?;
        let planned = plan(cx, &self.0);
        if let Ok(plan) = &planned {
            plan.reserve(cx)?;
        }
        Ok(planned.map(|plan| plan.stage(cx)))
    }
}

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
            Action::Replace { value, expect } => {
                let row =
                    |()| Some(Row::new(key.as_bytes(), value, version, current.and_then(Row::deadline)));
                decided(Verb::Put, current, compare(current, Some(*expect)).map(row))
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
            bytes => cx.room_in_one_commit(bytes),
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

/// What the list operations of one call may still read. Each returns or skips at least one row, so that paging advances.
struct ReadBudget {
    value_bytes: usize,
    /// Bounds the step after a mass expiry, while the expired rows are still in the table.
    expired_rows: usize,
}

impl Default for ReadBudget {
    fn default() -> ReadBudget {
        ReadBudget { value_bytes: 4 << 20, expired_rows: 16_384 }
    }
}

impl ReadBudget {
    /// Charges for a value, and returns whether it was within the budget.
    fn take(&mut self, row: &Row) -> bool {
        let left = self.value_bytes.checked_sub(row.value().len());
        self.value_bytes = left.unwrap_or(0);
        left.is_some()
    }
}

struct Reader<'a> {
    state: &'a State,
    earlier: &'a [Outcome],
    now: WallTime,
}

impl<'a> Reader<'a> {
    fn get(&self, key: &Key) -> Option<&'a Row> {
        let written =
            self.earlier.iter().filter_map(Outcome::effect).find(|(written, _)| *written == key.as_bytes());
        written.map_or_else(|| live(self.state, key, self.now), |(_, row)| row)
    }

    /// A key that exceeds the budget is in neither list.
    fn many(&self, keys: &[Key], budget: &mut ReadBudget) -> Outcome {
        let (mut rows, mut missing, mut truncated) = (Vec::<Row>::new(), Vec::new(), false);
        for key in keys {
            match self.get(key) {
                None => missing.push(key.clone()),
                Some(row) if budget.take(row) || rows.is_empty() => rows.push(row.clone()),
                Some(_) => truncated = true,
            }
        }
        rows.sort_by(|one, other| one.key().cmp(other.key()));
        Outcome::Many { rows, missing, truncated }
    }

    fn page(
        &self,
        prefix: &Key,
        after: Option<&Key>,
        limit: usize,
        keys_only: bool,
        budget: &mut ReadBudget,
    ) -> Page {
        let (prefix, after) = (prefix.as_bytes(), after.map(Key::as_bytes));
        let effects = self.earlier.iter().filter_map(Outcome::effect);
        let changed: BTreeMap<_, _> =
            effects.filter(|(key, _)| key.starts_with(prefix) && Some(*key) > after).collect();
        let mut written = changed.values().copied().flatten().peekable();
        let stored = self.state.rows(Space::KeyValue).scan(prefix, after);
        let mut stored = stored.filter(|row| !changed.contains_key(row.key())).peekable();
        let mut rows: Vec<Row> = Vec::new();
        let next_after = loop {
            let first = written.next_if(|new| stored.peek().is_none_or(|old| new.key() < old.key()));
            let Some(row) = first.or_else(|| stored.next()) else { break None };
            if row.is_due(self.now) {
                let Some(left) = budget.expired_rows.checked_sub(1) else { break Some(row.clone()) };
                budget.expired_rows = left;
            } else if rows.len() < limit && (keys_only || budget.take(row) || rows.is_empty()) {
                rows.push(row.clone());
            } else {
                break rows.last().cloned();
            }
        };
        Page { rows, next_after, keys_only }
    }
}
