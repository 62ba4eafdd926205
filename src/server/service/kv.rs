//! Key-value calls: the wire form and validation of their operations, their limits, the caller's scope, and running
//! them.

use std::collections::BTreeSet;

use comb_broker::kv::{
    Action, Batch, Decimal, Increment, Key, LOCK_NAMESPACE, ListNamespaces, Precondition, Rejection,
};
pub(crate) use comb_broker::kv::{Entry, Op, Outcome};
use comb_broker::staging::TableFull;
use comb_broker::state::Usage;
use comb_storage::format::row::Space;
use comb_storage::shards::tag;
use serde_json::value::RawValue;

use super::error::clip;
use super::permissions::denied;
use super::{Error, ErrorKind, Service};
#[cfg(test)]
use crate::service::json::Count;
use crate::service::json::{Items, Text, envelope, given};

const KEY_BYTES_MAX: usize = 512;
const VALUE_BYTES_MAX: usize = 64 << 10;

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
        match self.run(Batch(ops)).await? {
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
    let mut written = BTreeSet::new();
    let mut writes = ops.iter().filter(|op| {
        matches!(
            op.action,
            Action::Put { .. }
                | Action::PutIfAbsent { .. }
                | Action::Replace { .. }
                | Action::Delete { .. }
                | Action::Incr(_)
        )
    });
    let Some(op) = writes.find(|op| !written.insert(&op.key)) else { return Ok(()) };
    let text =
        format!("key {:?} is written twice; a request may write each key once", clip(op.key.name(), 100));
    Err(invalid("kv_duplicate_key_in_call", text))
}

envelope!(
    /// A key-value operation. A write needs either `ttlSeconds` or `forever`.
    strict KvOperation {
        /// What to do. `get` and `getMany` read keys, and `getPrefix` pages through them in byte order. `put`
        /// replaces the value and the expiry, and `putIfAbsent` is a `put` with `expect: 0`. `delete` returns the
        /// deleted value, and `check` only tests `expect`. `incr` adds `delta` to an exact decimal with 18 places
        /// between about -1.7e20 and 1.7e20; an absent key counts as 0. An operation that is not applied has the
        /// `reason` `exists`, `absent`, `version`, `limit` or `type`.
        "op" op: Option<Text<'a>> [required] => {"enum": ["get", "getMany", "getPrefix", "put", "putIfAbsent", "delete", "incr", "check"]},
        /// The namespace.
        "ns" ns: Option<Text<'a>> [required] => {"pattern": "^[a-z0-9][a-z0-9._-]{0,63}$"},
        /// 1 to 512 bytes without NUL. Not used by `getMany` and `getPrefix`.
        "key" key: Option<Text<'a>>,
        /// The keys of a `getMany`.
        "keys" keys: Option<Items<Text<'a>>> => {"maxItems": 1024},
        /// The literal, non-empty prefix of a `getPrefix`.
        "prefix" prefix: Option<Text<'a>>,
        /// The `nextAfter` of the previous page.
        "after" after: Option<Text<'a>>,
        /// Rows per page: 100 by default, and clamped to the range from 1 to 1000.
        "limit" limit: Option<i64>,
        /// Leaves the values out of a page.
        "keysOnly" keys_only: Option<bool>,
        /// Any JSON value of up to 64 KiB, including null.
        "value" value: &'a RawValue,
        /// The lifetime. An `incr` applies it only when it creates the counter.
        "ttlSeconds" ttl_seconds: Option<&'a RawValue> as Option<Count> => {"minimum": 1},
        /// The key never expires.
        "forever" forever: Option<bool>,
        /// For a `put` whose `expect` is a version: keeps the expiry, in place of `ttlSeconds` and `forever`.
        "keepExpiry" keep_expiry: Option<bool>,
        /// The version that the key must have; 0 if it must not exist.
        "expect" expect: &'a RawValue as Count,
        /// If this operation is not applied, nothing in the request is.
        "required" required: Option<bool>,
        /// What an `incr` adds.
        "delta" delta: Option<&'a RawValue> as Option<f64>,
        /// An `incr` is not applied if its result is lower.
        "min" min: Option<&'a RawValue> as Option<f64>,
        /// An `incr` is not applied if its result is higher.
        "max" max: Option<&'a RawValue> as Option<f64>,
        /// Rejected: there is only one tenant.
        "tenant" tenant: Option<&'a RawValue> as (),
        /// Rejected, like `tenant`.
        "tenantId" tenant_id: Option<&'a RawValue> as (),
    }
);

impl<'a> KvOperation<'a> {
    /// An operation on one key.
    pub(crate) fn on(op: &'a str, namespace: &'a str, key: &'a str) -> KvOperation<'a> {
        let [op, ns, key] = [op, namespace, key].map(|text| Some(Some(Text(text.into()))));
        KvOperation { op, ns, key, ..KvOperation::default() }
    }

    fn namespace(&self) -> Result<&str, Error> {
        let name = given(&self.ns).unwrap_or_default();
        let is_allowed =
            |(at, byte)| matches!((at, byte), (_, b'a'..=b'z' | b'0'..=b'9') | (1.., b'.' | b'_' | b'-'));
        if (1..=64).contains(&name.len()) && name.bytes().enumerate().all(is_allowed) {
            return Ok(name);
        }
        let text = format!(
            "the namespace (ns) is {:?}; use 1 to 64 lower-case letters, digits, '.', '_' or '-', starting with a letter or digit",
            clip(name, 100)
        );
        Err(invalid("kv_bad_namespace", text))
    }

    /// What the operation counts against the maximum number of keys in a request.
    fn key_count(&self, origin: Origin) -> usize {
        match (given(&self.op), &self.keys) {
            (Some("getMany"), Some(Some(keys))) => keys.0.len(),
            (Some("getPrefix"), _) if origin != Origin::Transaction => self.page_size(),
            _ => 1,
        }
    }

    fn validate(&self, namespace: &str, origin: Origin) -> Result<Op, Error> {
        if self.tenant.flatten().or(self.tenant_id.flatten()).is_some() {
            return Err(invalid(
                "kv_tenant_not_an_input",
                "a request cannot choose a tenant; remove tenant and tenantId",
            ));
        }
        self.check_foreign_fields()?;
        let bad_expect = |text| invalid("kv_bad_expect", text);
        let action = match (given(&self.op).unwrap_or_default(), self.expected_version()?) {
            (op, expect) if self.keep_expiry == Some(Some(true)) => {
                let has_expiry = self.ttl_seconds.flatten().is_some() || self.forever == Some(Some(true));
                let Some(expect @ 1..) = expect.filter(|_| op == "put" && !has_expiry) else {
                    let text =
                        "keepExpiry needs a put whose expect is a version, without ttlSeconds and forever";
                    return Err(invalid("kv_bad_ttl", text));
                };
                Action::Replace { value: self.json()?, expect }
            }
            ("getMany", _) => return self.get_many(namespace),
            ("getPrefix", _) => return self.get_prefix(namespace, origin),
            ("get", _) => Action::Get,
            ("put", expect) => Action::Put { ttl_seconds: self.lifetime()?, value: self.json()?, expect },
            ("putIfAbsent", None | Some(0)) => {
                Action::PutIfAbsent { ttl_seconds: self.lifetime()?, value: self.json()? }
            }
            ("putIfAbsent", _) => return Err(bad_expect("putIfAbsent cannot expect a version; use put")),
            ("delete", expect) => Action::Delete { expect },
            ("incr", None) => Action::Incr(Box::new(self.increment()?)),
            ("incr", _) => {
                return Err(bad_expect("incr does not take expect; use min and max, or add a check"));
            }
            ("check", Some(expect)) => Action::Check { expect },
            ("check", None) => {
                return Err(bad_expect("check needs expect: a version, or 0 for an absent key"));
            }
            (other, _) => {
                let known = "get, getMany, getPrefix, put, putIfAbsent, delete, incr or check";
                return Err(invalid("kv_unknown_op", format!("op is {:?}; use {known}", clip(other, 100))));
            }
        };
        let key = checked_key(namespace, "key", given(&self.key).unwrap_or_default())?;
        Ok(Op { key, action, required: self.required.flatten().unwrap_or(false) })
    }

    /// Rejects a field of another operation, with which a write could be meant to be bounded or conditional.
    fn check_foreign_fields(&self) -> Result<(), Error> {
        let has_value = self.value.is_some_and(|it| it.get() != "null");
        let bounds = [("delta", self.delta), ("min", self.min), ("max", self.max)];
        let bound = bounds.iter().find(|(_, value)| value.flatten().is_some());
        let op = given(&self.op).unwrap_or_default();
        let (name, remedy) = match (op, bound) {
            ("incr", _) if self.limit.flatten().is_some() && self.max.flatten().is_none() => {
                ("limit", "use \"max\"")
            }
            ("incr", _) if has_value && self.delta.flatten().is_none() => ("value", "use \"delta\""),
            ("delete", _) if has_value && self.expected_version()?.is_none() => {
                ("value", "set \"expect\" to the key's version")
            }
            ("put" | "putIfAbsent" | "delete" | "check", Some((name, _))) => (*name, "use the op incr"),
            _ => return Ok(()),
        };
        Err(invalid("kv_bad_request", format!("\"{name}\" has no effect with the op {op}; {remedy}")))
    }

    fn get_many(&self, namespace: &str) -> Result<Op, Error> {
        let Some(Some(Items(names))) = &self.keys else {
            return Err(invalid("kv_bad_request", "getMany needs keys, an array of strings"));
        };
        let mut seen = BTreeSet::new();
        let names = names.iter().map(Text::as_str).filter(|name| seen.insert(*name));
        let keys =
            names.map(|name| checked_key(namespace, "an element of keys", name)).collect::<Result<_, _>>()?;
        Ok(Op { key: Key::new(namespace, ""), action: Action::GetMany(keys), required: false })
    }

    fn page_size(&self) -> usize {
        self.limit.flatten().unwrap_or(100).clamp(1, 1000) as usize
    }

    fn get_prefix(&self, namespace: &str, origin: Origin) -> Result<Op, Error> {
        let key = match (origin, given(&self.prefix)) {
            (Origin::Transaction, _) => {
                let text = "a transaction cannot scan a prefix; send getPrefix to POST /api/v1/kv";
                return Err(invalid("kv_get_prefix_not_allowed_in_transaction", text));
            }
            (Origin::Call, None) => {
                let text = "getPrefix needs a non-empty prefix; POST /api/v1/resources/kv/list lists a whole namespace";
                return Err(invalid("kv_prefix_required", text));
            }
            (Origin::Listing, None) => Key::new(namespace, ""),
            (_, Some(prefix)) => checked_key(namespace, "prefix", prefix)?,
        };
        let after = given(&self.after).map(|after| checked_key(namespace, "after", after)).transpose()?;
        let keys_only = self.keys_only.flatten().unwrap_or(false);
        Ok(Op {
            key,
            action: Action::GetPrefix { after, limit: self.page_size(), keys_only },
            required: false,
        })
    }

    fn json(&self) -> Result<Vec<u8>, Error> {
        let json =
            self.value.ok_or_else(|| invalid("kv_bad_request", "a put needs a value, which may be null"))?;
        let mut value = json.get().as_bytes().to_vec();
        if value.len() > VALUE_BYTES_MAX {
            remove_whitespace(&mut value);
        }
        if value.len() > VALUE_BYTES_MAX {
            let text =
                format!("value has {} bytes, and the maximum is {VALUE_BYTES_MAX}; split it", value.len());
            return Err(Error::new(ErrorKind::TooLarge, "kv_value_too_large", text));
        }
        Ok(value)
    }

    fn increment(&self) -> Result<Increment, Error> {
        let bad = |name| invalid("kv_bad_request", format!("{name} must be a number from -1.7e20 to 1.7e20"));
        let number = |name, field: Option<Option<&RawValue>>| {
            field
                .flatten()
                .map(|json| Decimal::parse(json.get().as_bytes()).ok_or_else(|| bad(name)))
                .transpose()
        };
        Ok(Increment {
            ttl_seconds: self.lifetime()?,
            delta: number("delta", self.delta)?.ok_or_else(|| bad("delta"))?,
            min: number("min", self.min)?,
            max: number("max", self.max)?,
        })
    }

    /// `None` is forever.
    fn lifetime(&self) -> Result<Option<u64>, Error> {
        match (self.ttl_seconds.flatten().map(whole_number), self.forever.flatten().unwrap_or(false)) {
            (None, true) => Ok(None),
            (Some(seconds @ Some(1..)), false) => Ok(seconds),
            (Some(_), false) => {
                Err(invalid("kv_bad_ttl", "ttlSeconds must be a whole number greater than 0"))
            }
            _ => Err(invalid(
                "kv_expiry_not_specified",
                "a write needs exactly one of ttlSeconds and forever: true",
            )),
        }
    }

    /// A null is rejected: it is usually a version that the client failed to read, and must not make the write unconditional.
    fn expected_version(&self) -> Result<Option<u64>, Error> {
        let bad = || {
            invalid(
                "kv_bad_expect",
                "expect must be a version, or 0 for an absent key; omit it to write unconditionally",
            )
        };
        self.expect.map(|json| whole_number(json).ok_or_else(bad)).transpose()
    }
}

/// Also accepts forms such as `60.0` and `1.8e15`, from clients that have only floating-point numbers.
fn whole_number(json: &RawValue) -> Option<u64> {
    json.get().parse().ok().or_else(|| Decimal::parse(json.get().as_bytes())?.to_string().parse().ok())
}

fn checked_key(namespace: &str, field: &str, name: &str) -> Result<Key, Error> {
    if name.len() > KEY_BYTES_MAX {
        let text = format!("{field} has {} bytes, and the maximum is {KEY_BYTES_MAX}", name.len());
        return Err(Error::new(ErrorKind::TooLarge, "kv_key_too_large", text));
    }
    if name.is_empty() || name.contains('\0') {
        return Err(invalid("kv_bad_key", format!("{field} must be a non-empty string without NUL")));
    }
    Ok(Key::new(namespace, name))
}

/// Removes the white space between the tokens of valid JSON, and leaves numbers and escapes as they are.
fn remove_whitespace(json: &mut Vec<u8>) {
    let (mut in_string, mut is_escaped) = (false, false);
    json.retain(|byte| {
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        in_string || !byte.is_ascii_whitespace()
    });
}
