//! `/api/v1/locks`: locks and semaphores.

use std::ops::RangeInclusive;

use comb_storage::types::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::error::clip;
use crate::service::json::schema::ExactTimestamp;
use crate::service::json::{Count, Items, Text, envelope, exact_time, given, parse, parse_list};
use crate::service::locks::{Action, ListPermits, LockCall, NAMESPACE, Outcome, Owner, Permit, SLOTS_MAX};
use crate::service::time::instant;
use crate::service::{Error, ErrorKind};

const OPERATIONS_MAX: usize = 64;
/// Maximum sum of the limits in one request.
const CALL_SLOTS_MAX: u32 = 4096;
/// Maximum length of a name or an owner.
const TEXT_BYTES_MAX: usize = 256;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/locks", locks).rules(Level::ReadWrite, Scope::Denied, Audit::Exempt, Limit::Drain)
            .id("locks")
            .summary("Acquire, renew, release or inspect locks and semaphores")
            .details(
                "It takes up to 64 operations with distinct names, and 4096 slots; they succeed or fail \
                 independently. `acquire` takes the lowest free slot. A `renew` by the owner succeeds \
                 with an outdated token unless the permit has expired. A permit is the key `name#slot` \
                 in the namespace `queen-locks`, and its token is that key's version. At \
                 `kv.memory_bytes` (403) or on a full disk (507), renewals and releases still work. \
                 Lock operations are not audited.",
            )
            .body::<LockRequest>()
            .returns::<LockResponse>()
            .example_body(
                r#"{"operations":[{"op":"acquire","name":"exports","ttlSeconds":3600,"owner":"worker-1","limit":3},
                {"op":"release","name":"nightly-report","slot":0,"token":1767225600000000}]}"#,
            )
            .strictness(Strictness::DryRun),
        Route::get("/api/v1/locks", list).rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("listLocks")
            .summary("List the permits that are held")
            .query::<LockFilter>()
            .returns::<LockList>()
            .example_query("prefix=ex&after=example&limit=100"),
    ]
}

envelope!(
    /// Independent operations on distinct locks.
    strict LockRequest {
        /// The operations.
        "operations" operations: Items<LockOperation<'a>> [required] => {"maxItems": OPERATIONS_MAX},
    }
);

envelope!(
    /// An operation on one lock. `op` selects the fields that apply.
    strict LockOperation {
        /// The operation.
        "op" op: Text<'a> [required] => {"enum": ["acquire", "renew", "release", "get"]},
        /// The lock: 1 to 256 bytes, without control characters or `#`.
        "name" name: Text<'a> [required] => {"minLength": 1},
        /// Required by `acquire` and `renew`: the permit's lifetime from now.
        "ttlSeconds" ttl_seconds: Option<Count>,
        /// Identifies one holder, so that its resent requests are recognized. At most 256 bytes.
        "owner" owner: Option<Text<'a>>,
        /// For `acquire`: the number of permits, from 1 (the default) to 1024.
        "limit" limit: Option<Count>,
        /// For `renew` and `release`: the permit's slot. The default is 0.
        "slot" slot: Option<Count>,
        /// Required by `renew` and `release`: the latest token.
        "token" token: Option<Count>,
    }
);

parameters!(LockFilter {
    /// Only permits whose `name#slot` starts with this.
    "prefix" prefix: Option<String>,
    /// The `nextAfter` of the previous page.
    "after" after: Option<String>,
    /// The page size. The default is 100 and the maximum 1000.
    "limit" limit: Option<usize>,
});

/// One result per operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LockResponse<'a> {
    results: Vec<LockResult<'a>>,
}

/// The result of an operation. It has one of `acquired`, `renewed`, `released` and `held`.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LockResult<'a> {
    index: usize,
    op: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    acquired: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    renewed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    released: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    held: Option<bool>,
    /// The owner already had this permit. Its lifetime was not extended.
    #[serde(skip_serializing_if = "Option::is_none")]
    already: Option<bool>,
    /// `held` or `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
    /// The fencing token.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guard: Option<LockGuard>,
    #[serde(skip_serializing_if = "Option::is_none")]
    holders: Option<Vec<LockHolder>>,
}

/// A key-value operation that rolls a transaction back unless the permit is still held.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LockGuard {
    op: &'static str,
    ns: &'static str,
    key: String,
    expect: u64,
    required: bool,
}

/// The holder of a slot. Only `get` shows its token and times.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LockHolder {
    slot: u32,
    owner: Option<String>,
    #[serde(flatten)]
    term: Option<LockTerm>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct LockTerm {
    token: u64,
    since: ExactTimestamp,
    renewed_at: ExactTimestamp,
    expires_at: Option<ExactTimestamp>,
}

/// A permit that is held.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LockPermit<'a> {
    name: &'a str,
    slot: u32,
    owner: Option<String>,
    #[serde(flatten)]
    term: LockTerm,
}

/// A page of permits.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct LockList<'a> {
    permits: Vec<LockPermit<'a>>,
    /// Null on the last page.
    next_after: Option<String>,
}

impl LockPermit<'_> {
    fn of(permit: &Permit) -> LockPermit<'_> {
        #[derive(Default, Deserialize)]
        struct Stored {
            owner: Option<String>,
            since: Option<String>,
        }
        // A client can write any value through the key-value routes.
        let Stored { owner, since } = serde_json::from_slice(permit.row.value()).unwrap_or_default();
        let renewed = WallTime(permit.row.version());
        let term = LockTerm {
            token: permit.row.version(),
            since: ExactTimestamp(since.as_deref().and_then(instant).unwrap_or(renewed)),
            renewed_at: ExactTimestamp(renewed),
            expires_at: permit.row.deadline().map(ExactTimestamp),
        };
        let owner = owner.map(|owner| clip(&owner, TEXT_BYTES_MAX).to_owned());
        LockPermit { name: permit.name(), slot: permit.slot, owner, term }
    }
}

fn invalid(reason: &'static str, text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, reason, text)
}

impl LockOperation<'_> {
    fn op(&self) -> &str {
        self.op.as_ref().map_or("", Text::as_str)
    }

    fn name(&self) -> &str {
        self.name.as_ref().map_or("", Text::as_str)
    }

    fn action(&self, index: usize) -> Result<Action, Error> {
        let wrong = |reason, text: &str| invalid(reason, format!("operations[{index}]: {text}"));
        let name = self.name();
        if !(1..=TEXT_BYTES_MAX).contains(&name.len()) || name.contains(|c: char| c == '#' || c.is_control())
        {
            return Err(wrong(
                "locks_bad_name",
                "name must have 1 to 256 bytes, without control characters or #",
            ));
        }
        if given(&self.owner).is_some_and(|owner| owner.len() > TEXT_BYTES_MAX) {
            return Err(wrong("locks_bad_owner", "owner must have at most 256 bytes"));
        }
        let owner = Owner::new(given(&self.owner).map(|owner| Value::from(owner).to_string()));
        let number =
            |reason, field: &str, value: Option<Option<Count>>, default, range: RangeInclusive<u64>| {
                let text =
                    || format!("{field} must be a whole number from {} to {}", range.start(), range.end());
                let value = value.flatten().map_or(default, |Count(value)| value);
                range.contains(&value).then_some(value).ok_or_else(|| wrong(reason, &text()))
            };
        let slots = u64::from(SLOTS_MAX);
        let ttl = || number("locks_bad_ttl", "ttlSeconds", self.ttl_seconds, 0, 1..=u32::MAX.into());
        let token = || number("locks_bad_token", "token", self.token, 0, 1..=u64::MAX);
        let slot = number("locks_bad_slot", "slot", self.slot, 0, 0..=slots - 1)? as u32;
        let limit = number("locks_bad_limit", "limit", self.limit, 1, 1..=slots)? as u32;
        match self.op() {
            "acquire" => Ok(Action::Acquire { owner, ttl_seconds: ttl()?, limit }),
            "renew" => Ok(Action::Renew { owner, ttl_seconds: ttl()?, slot, token: token()? }),
            "release" => Ok(Action::Release { slot, token: token()? }),
            "get" => Ok(Action::Get),
            _ => Err(wrong("locks_unknown_op", "op must be acquire, renew, release or get")),
        }
    }

    fn result(&self, index: usize, outcome: &Outcome) -> LockResult<'_> {
        let (op, name) = (self.op(), self.name());
        let base = || LockResult { index, op, name, ..LockResult::default() };
        let granted = |&Permit { slot, ref row }| {
            let (key, expect) = (format!("{name}#{slot}"), row.version());
            let guard = Some(LockGuard { op: "check", ns: NAMESPACE, key, expect, required: true });
            LockResult { slot: Some(slot), token: Some(expect), guard, ..base() }
        };
        let held_by = |permits: &[Permit]| {
            let holder = |LockPermit { slot, owner, term, .. }| LockHolder {
                slot,
                owner,
                term: (op == "get").then_some(term),
            };
            LockResult { holders: Some(permits.iter().map(LockPermit::of).map(holder).collect()), ..base() }
        };
        match outcome {
            Outcome::Acquired(permit) | Outcome::AlreadyOwned(permit) => LockResult {
                acquired: Some(true),
                already: matches!(outcome, Outcome::AlreadyOwned(_)).then_some(true),
                owner: Some(given(&self.owner)),
                ..granted(permit)
            },
            Outcome::Held(permits) => {
                LockResult { acquired: Some(false), reason: Some("held"), ..held_by(permits) }
            }
            Outcome::Renewed(permit) => LockResult { renewed: Some(true), ..granted(permit) },
            Outcome::Released(permit) => {
                LockResult { released: Some(true), slot: Some(permit.slot), ..base() }
            }
            Outcome::Lost { slot, holder } => LockResult {
                renewed: (op == "renew").then_some(false),
                released: (op == "release").then_some(false),
                reason: Some("lost"),
                slot: Some(*slot),
                ..held_by(holder.as_slice())
            },
            Outcome::Holders(permits) => LockResult { held: Some(!permits.is_empty()), ..held_by(permits) },
        }
    }
}

fn validate(sent: &[LockOperation<'_>]) -> Result<LockCall, Error> {
    if sent.len() > OPERATIONS_MAX {
        let text = format!("operations has too many elements, the maximum is {OPERATIONS_MAX}");
        return Err(invalid("locks_too_many_ops", text));
    }
    let (mut operations, mut slots) = (Vec::with_capacity(sent.len()), 0);
    for (index, operation) in sent.iter().enumerate() {
        let action = operation.action(index)?;
        if operations.iter().any(|(name, _)| name == operation.name()) {
            let text = format!("operations[{index}]: name is used twice; send a separate request");
            return Err(invalid("locks_duplicate_name", text));
        }
        slots += if let Action::Acquire { limit, .. } = action { limit } else { 1 };
        operations.push((operation.name().to_owned(), action));
    }
    if slots > CALL_SLOTS_MAX {
        let text = format!("the operations cover {slots} slots, the maximum per request is {CALL_SLOTS_MAX}");
        return Err(invalid("locks_too_many_slots", text));
    }
    Ok(LockCall { operations, format_time: exact_time })
}

async fn locks(request: &mut Request) -> Reply {
    apply(request).await.map_err(|error| error.of_state("locks_bad_request"))
}

async fn apply(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (body, limits) = (&received.bytes, &app.config.limits);
    let operations = match body.trim_ascii_start().starts_with(b"[") {
        true => parse_list(body, limits.json_depth, "locks", OPERATIONS_MAX)?,
        false => parse::<LockRequest<'_>>(body, limits.json_depth, "locks")?.operations,
    };
    let Items(operations) =
        operations.ok_or_else(|| Error::bad_body("bad locks body: operations is required"))?;
    let outcomes = app.change_locks(validate(&operations)?).await?;
    let results = operations.iter().zip(&outcomes).enumerate();
    let results = results.map(|(index, (operation, outcome))| operation.result(index, outcome)).collect();
    Ok(json_value(&LockResponse { results }))
}

async fn list(request: &mut Request) -> Reply {
    let app = &*request.app;
    let LockFilter { prefix, after, limit } = LockFilter::read(&request.query()?)?;
    let page =
        ListPermits { prefix: prefix.unwrap_or_default(), after, limit: limit.unwrap_or(100).clamp(1, 1000) };
    let (permits, next_after) = app.permits(page).await?;
    Ok(json_value(&LockList { permits: permits.iter().map(LockPermit::of).collect(), next_after }))
}
