//! Key-value state: versioned JSON values with an expiry, stored as rows.
//!
//! A version is the wall time of its write in microseconds, raised above every timestamp in the log. It is therefore
//! unique, and it keeps rising after a restore has discarded the newest writes (ADR 37). A deadline is a time of the steady
//! clock (ADR 60), which becomes a wall time only in the rows of a result.

pub(crate) mod decimal;
pub(super) mod expiry;
pub(crate) mod namespaces;
mod planner;
mod reads;
#[cfg(test)]
mod tests;

use self::decimal::Decimal;
pub(crate) use self::planner::*;
use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::ownership::Parts;
use crate::broker::staging::rows::TableFull;
use crate::broker::staging::task::Task;
use crate::broker::staging::{Staging, View};
use crate::broker::state::State;
use crate::broker::state::rows::{Row, namespace_of};
use crate::format::row::Space;
use crate::shards::{shard_in_key, tag};
use crate::types::{WallTime, enum_table};

/// The namespace of lock permits. No scoped token may use it.
pub(crate) const LOCK_NAMESPACE: &str = "queen-locks";

/// A namespace, a NUL and a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(String);

impl Key {
    pub(crate) fn new(namespace: &str, name: &str) -> Key {
        Key([namespace, "\0", name].concat())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub(crate) fn name(&self) -> &str {
        self.0.split_once('\0').unwrap_or_default().1
    }
}

/// A row's key without its namespace.
pub(crate) fn name_of(row: &Row) -> &str {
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
pub(crate) struct Op {
    /// For `GetPrefix` its name is the prefix, and for `GetMany` its name is empty.
    pub(crate) key: Key,
    pub(crate) action: Action,
    /// If the operation is not applied, the whole call is rejected.
    pub(crate) required: bool,
}

/// Lists the keys that a shard must own. A lock's key belongs with its lock.
pub(in crate::broker) fn list(ops: &[Op], parts: &mut Parts<'_>) {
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
pub(crate) enum Action {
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
    Delete {
        expect: Option<u64>,
    },
    Incr(Box<Increment>),
    Check {
        expect: u64,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Increment {
    pub(crate) delta: Decimal,
    pub(crate) min: Option<Decimal>,
    pub(crate) max: Option<Decimal>,
    /// Applies only if the counter is created.
    pub(crate) ttl_seconds: Option<u64>,
}

enum_table! {
    /// Why a write or check was not applied.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Reason {
        Exists => "exists",
        Absent => "absent",
        Version => "version",
        Limit => "limit",
        Type => "type",
    }

    pub(crate) fn name(self) -> &'static str;
}

/// An entry, or the key that has none.
#[derive(Clone, Debug)]
pub(crate) enum Entry {
    Found(Row),
    Missing(Key),
}

impl Entry {
    fn of(key: &Key, row: Option<&Row>) -> Entry {
        row.map_or_else(|| Entry::Missing(key.clone()), |row| Entry::Found(row.clone()))
    }

    pub(crate) fn row(&self) -> Option<&Row> {
        match self {
            Entry::Found(row) => Some(row),
            Entry::Missing(_) => None,
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Entry::Found(row) => name_of(row),
            Entry::Missing(key) => key.name(),
        }
    }
}

/// The operations that are either applied or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Put,
    PutIfAbsent,
    Delete,
    Incr,
    Check,
}

/// The result of one operation.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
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
    pub(crate) fn rows(&self) -> &[Row] {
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
}

/// One page of a prefix scan.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) rows: Vec<Row>,
    /// The row after which the scan continues; `None` on the last page.
    pub(crate) next_after: Option<Row>,
    pub(crate) keys_only: bool,
}

/// Why a call changed nothing.
#[derive(Clone, Debug)]
pub(crate) enum Rejection {
    Precondition(Precondition),
    Full(TableFull),
}

/// A required operation that was not applied.
#[derive(Clone, Debug)]
pub(crate) struct Precondition {
    pub(crate) index: usize,
    pub(crate) reason: Reason,
    pub(crate) current: Option<Row>,
}

/// Runs operations atomically.
pub(crate) struct Batch(pub(crate) Vec<Op>);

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
