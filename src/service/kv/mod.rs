//! Key-value calls: their limits, the caller's scope, and running them.

mod operation;

use std::time::Duration;

pub(crate) use self::operation::KvOperation;
use super::error::clip;
use super::permissions::denied;
use super::{Error, ErrorKind, Service};
use crate::broker::kv::namespaces::ListNamespaces;
use crate::broker::kv::{Action, Batch, LOCK_NAMESPACE, Precondition, Rejection};
pub(crate) use crate::broker::kv::{Entry, Op, Outcome};
use crate::broker::staging::rows::TableFull;
use crate::broker::state::rows::Usage;
use crate::format::row::Space;
use crate::shards::tag;
use crate::sorted::SortedSet;

/// The request that carries the operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Call,
    Transaction,
    /// The administrative listing, which allows an empty prefix.
    Listing,
}

pub(crate) fn invalid(code: &'static str, text: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, code, text)
}

impl From<TableFull> for Error {
    fn from(full: TableFull) -> Error {
        if let Some(error) = full.process {
            return error.into();
        }
        let code = match full.space {
            Space::KeyValue => "kv_quota_exceeded",
            Space::Timers => "timers_quota_exceeded",
            Space::Streams => "streams_quota_exceeded",
        };
        Error::forbidden(code, full.to_string())
    }
}

impl Service {
    /// Validates operations. A scoped token may use the namespaces that its queue patterns match.
    pub(crate) fn kv_ops(&self, operations: &[KvOperation<'_>], origin: Origin) -> Result<Vec<Op>, Error> {
        let (ops_max, keys_max) = if origin == Origin::Transaction { (64, 256) } else { (256, 1024) };
        if operations.len() > ops_max {
            let text = format!("the key-value operations exceed the maximum of {ops_max}; split the request");
            return Err(invalid("kv_too_many_ops", text));
        }
        let (mut ops, mut keys_left) = (Vec::with_capacity(operations.len()), keys_max);
        for (index, operation) in operations.iter().enumerate() {
            let located = |error: Error| match operations.len() {
                1 if origin != Origin::Transaction => error,
                _ => error.followed_by(&format!(" (key-value operation {index})")),
            };
            let namespace = operation.namespace().map_err(located)?;
            self.check_queue(namespace)?;
            if namespace == LOCK_NAMESPACE && self.scope().is_some() {
                return Err(denied("scope", "locks need a token without a queues claim".to_owned()));
            }
            keys_left = usize::checked_sub(keys_left, operation.key_count(origin)).ok_or_else(|| {
                let text = format!("the request addresses more than {keys_max} keys, counting the limit of each getPrefix; split it");
                invalid("kv_too_many_keys", text)
            })?;
            let op = operation.validate(namespace, origin).map_err(located)?;
            if origin == Origin::Call
                && matches!(op.action, Action::GetPrefix { .. })
                && tag(op.key.name()).is_none()
            {
                self.check_pinned(namespace, "getPrefix without a tag in its prefix")?;
            }
            ops.push(op);
        }
        if ops.len() > 1 {
            check_distinct_writes(&ops)?;
        }
        Ok(ops)
    }

    /// Runs operations atomically, and returns when their results are durable.
    pub(crate) async fn kv(&self, ops: Vec<Op>) -> Result<Result<Vec<Outcome>, Precondition>, Error> {
        match self.within(Duration::ZERO, self.handle()?.run(Batch(ops))).await? {
            Ok(outcomes) => Ok(Ok(outcomes)),
            Err(Rejection::Precondition(failed)) => Ok(Err(failed)),
            Err(Rejection::Full(full)) => Err(full.into()),
        }
    }

    pub(crate) async fn kv_namespaces(
        &self,
        after: &str,
        limit: usize,
    ) -> Result<Vec<(String, Usage)>, Error> {
        self.run(ListNamespaces::new(after, limit)).await
    }
}

fn check_distinct_writes(ops: &[Op]) -> Result<(), Error> {
    let mut written = SortedSet::new();
    let mut writes = ops.iter().filter(|op| {
        matches!(
            op.action,
            Action::Put { .. } | Action::PutIfAbsent { .. } | Action::Delete { .. } | Action::Incr(_)
        )
    });
    let Some(op) = writes.find(|op| !written.insert(&op.key)) else { return Ok(()) };
    let text =
        format!("key {:?} is written twice; a request may write each key once", clip(op.key.name(), 100));
    Err(invalid("kv_duplicate_key_in_call", text))
}
