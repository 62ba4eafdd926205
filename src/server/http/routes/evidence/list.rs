//! `GET /api/v1/operations`: a lookup, an audit of settled operations, or the operations in memory.

use comb_storage::types::{Epoch, Offset, OperationId, PartitionId, WallTime};
use serde::Serialize;

use crate::http::App;
use crate::http::codec::page::ROWS_MAX;
use crate::http::codec::parameters::{Parameter, Time, parameters};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Request};
use crate::service::Error;
use crate::service::error::clip;
use crate::service::evidence::contracts::ContractQuery;
use crate::service::evidence::lookup::{
    Audit, AuditCursor, Awaiting, Filter, Links, Lookup, OperationQuery, OperationView, PageEnd, Standing,
    Verdict,
};
use crate::service::evidence::model::OperationDetail;
use crate::service::json::schema::inline_schema;

const PARAMETERS: [&str; 15] = [
    "queue",
    "group",
    "state",
    "key",
    "transactionId",
    "settled",
    "archived",
    "verdict",
    "awaiting",
    "overdue",
    "from",
    "to",
    "keys",
    "limit",
    "after",
];

parameters!(ListQuery<'a> {
    /// Only this queue.
    "queue" queue: Option<&'a str>,
    /// Only this consumer group.
    "group" group: Option<&'a str>,
    /// Only this state.
    "state" state: Option<&'a str> => {"enum": Standing::ALL.map(Standing::name)},
    /// Only this verdict.
    "verdict" verdict: Option<&'a str> => {"enum": Verdict::ALL.map(Verdict::name)},
    /// Only operations that await their local commit, their failure step, another lookup after a repeated attempt, or their
    /// release after a restore.
    "awaiting" awaiting: Option<&'a str> => {"enum": Awaiting::ALL.map(Awaiting::name)},
    /// True lists only those that the problem `operations_overdue` counts.
    "overdue" overdue: Switch,
    /// Find by operation key, also in the cold ledger.
    "key" key: Option<&'a str> => {"minLength": 1},
    /// Find by transaction id. Cannot be combined with `key`.
    "transactionId" transaction_id: Option<&'a str> => {"minLength": 1},
    /// True lists settled operations, including the cold ledger. False lists open ones.
    "settled" settled: Switch,
    /// False lists only the operations in memory.
    "archived" archived: Switch,
    /// Only operations settled at or after this time.
    "from" from: Time,
    /// Only operations settled before this time.
    "to" to: Time,
    /// Maximum number of rows, up to 1000. The default is 100.
    "limit" limit: Option<u64>,
    /// The `next` of the previous page.
    "after" after: Option<&'a str>,
});

parameters!(KeysQuery {
    /// Read the retained messages to add `key` and `messages`.
    "keys" keys: Switch,
});

/// A flag for which an empty value counts as absent.
pub(crate) struct Switch(pub(super) Option<bool>);
inline_schema!(Switch, {"type": "boolean"});

impl Parameter<'_> for Switch {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.text(key).map(|_| bool::read(query, key)).transpose().map(Switch)
    }
}

/// A page of operations. It can be short or empty before the end.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationList {
    operations: Vec<OperationDetail>,
    /// The `after` of the next page, or null on the last one.
    next: Option<String>,
    includes_archived: bool,
    /// On the first page of indeterminate work: at most this many further messages are in doubt after a restore. They have no
    /// operation until they are delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    undelivered_in_doubt: Option<u64>,
    /// Parameters that were ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    warnings: Option<Vec<String>>,
    #[serde(flatten)]
    caveat: Caveat,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Caveat {
    /// Why a lookup may have missed an operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// Corrupt entries of the cold ledger that were skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<u64>,
}

/// The default number of rows, and the maximum if their messages are read.
const LIMIT_DEFAULT: u32 = 100;

fn invalid(name: &str, fault: &str) -> ApiError {
    ApiError::bad_request(format!("{name} {fault}")).with("invalid", name)
}

/// A request that uses no other known parameter lists only what is in memory, and tolerates unknown ones.
const BASIC_PARAMETERS: [&str; 5] = ["queue", "group", "state", "limit", "after"];

const WARNINGS_MAX: usize = 16;

/// Rejects or reports what cannot be applied: an ignored filter would answer "was this order charged?" with other orders.
fn check_parameters(query: &Query<'_>, is_search: bool) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    for (name, value) in query.pairs() {
        let fault = if !PARAMETERS.contains(&name) {
            format!("is not a parameter of this request, which accepts {}", PARAMETERS.join(", "))
        } else if query.get(name) != Some(value) {
            "has several values: send one request for each".to_owned()
        } else if value.is_empty() && matches!(name, "key" | "transactionId") {
            "is empty: give it a value or leave it out".to_owned()
        } else {
            continue;
        };
        let word = name.replace(['_', '-'], "").to_ascii_lowercase();
        if is_search || ["key", "operationkey", "transactionid"].contains(&word.as_str()) {
            return Err(invalid(clip(name, 100), &fault));
        } else if warnings.len() < WARNINGS_MAX {
            warnings.push(format!("{} {fault}", clip(name, 100)));
        }
    }
    Ok(warnings)
}

fn choice<T: Copy>(
    text: Option<&str>,
    name: &str,
    all: &[T],
    word: fn(T) -> &'static str,
) -> Result<Option<T>, ApiError> {
    let Some(text) = text else { return Ok(None) };
    all.iter().copied().find(|value| word(*value) == text).map(Some).ok_or_else(|| {
        let words: Vec<&str> = all.iter().copied().map(word).collect();
        invalid(name, &format!("is {:?}, it must be one of {}", clip(text, 100), words.join(", ")))
    })
}

fn filter(query: &ListQuery<'_>) -> Result<Filter, ApiError> {
    let state = choice(query.state, "state", &Standing::ALL, Standing::name)?;
    let (from, to) = (query.from.0, query.to.0);
    let implied = [query.settled.0, state.map(Standing::is_settled), from.or(to).map(|_| true)];
    if implied.contains(&Some(true)) && implied.contains(&Some(false)) {
        return Err(invalid(
            "settled",
            "and open operations cannot both be required: from, to and settled=true apply only to the states acknowledged and terminal_failure",
        ));
    }
    let verdict = choice(query.verdict, "verdict", &Verdict::ALL, Verdict::name)?;
    let awaiting = choice(query.awaiting, "awaiting", &Awaiting::ALL, Awaiting::name)?;
    let is_overdue = query.overdue.0 == Some(true);
    if is_overdue && query.key.or(query.transaction_id).is_some() {
        return Err(invalid("overdue", "cannot be combined with key or transactionId"));
    }
    Ok(Filter {
        state,
        settled: implied.into_iter().flatten().next(),
        verdict,
        awaiting,
        is_overdue,
        from,
        to,
    })
}

struct Listing<'a> {
    app: &'a App,
    names: ContractQuery,
    filter: Filter,
    limit: u32,
    after: Option<&'a str>,
}

struct Page {
    operations: Vec<OperationView>,
    next: Option<String>,
    caveat: Caveat,
}

pub(super) async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let is_search =
        query.pairs().any(|(name, _)| PARAMETERS.contains(&name) && !BASIC_PARAMETERS.contains(&name));
    let warnings = check_parameters(query, is_search)?;
    let (keys, query) = (KeysQuery::read(query)?.keys, &ListQuery::read(query)?);
    let lookup = match (query.key, query.transaction_id) {
        (Some(_), Some(_)) => {
            return Err(invalid("transactionId", "cannot be combined with key: send one request for each"));
        }
        (key, id) => key.map(Lookup::Key).or(id.map(Lookup::TransactionId)),
    };
    let (mut filter, archived) = (filter(query)?, query.archived.0);
    match (archived, lookup) {
        (Some(false), Some(_)) => {
            return Err(invalid(
                "archived",
                "cannot be false in a lookup, which always searches the cold ledger",
            ));
        }
        (Some(true), None) if !*filter.settled.get_or_insert(true) => {
            return Err(invalid("archived", "applies only to settled operations"));
        }
        _ => {}
    }
    let links = match keys.0 {
        Some(true) => Links::MessagesAndKey,
        _ => lookup.map_or(Links::None, |_| Links::Messages),
    };
    let limit = u32::try_from(query.limit.unwrap_or(LIMIT_DEFAULT.into())).unwrap_or(u32::MAX);
    let limit = limit.clamp(1, if links == Links::None { ROWS_MAX } else { LIMIT_DEFAULT });
    let [queue, group] = [query.queue, query.group].map(|name| name.map(str::to_owned));
    let names = ContractQuery { queue, group };
    let is_about_doubt = lookup.is_none()
        && query.after.is_none()
        && filter.settled != Some(true)
        && (filter.state == Some(Standing::Indeterminate)
            || filter.verdict == Some(Verdict::Indeterminate)
            || filter.awaiting == Some(Awaiting::Release));
    let undelivered = if is_about_doubt { app.undelivered_in_doubt(names.clone()).await? } else { 0 };
    let listing = Listing { app, names, filter, limit, after: query.after };
    // Overdue operations are never archived.
    let is_audit = is_search && filter.settled == Some(true) && archived != Some(false) && !filter.is_overdue;
    let page = match lookup {
        Some(lookup) => listing.look_up(lookup).await?,
        None if is_audit => listing.audit().await?,
        None => listing.in_memory().await?,
    };
    Ok(json_value(&OperationList {
        operations: app.records(page.operations, links).await?,
        next: page.next,
        includes_archived: is_audit || lookup.is_some(),
        undelivered_in_doubt: (undelivered > 0).then_some(undelivered),
        warnings: Some(warnings).filter(|warnings| !warnings.is_empty()),
        caveat: page.caveat,
    }))
}

impl Listing<'_> {
    fn after<T>(&self, parse: fn(&str) -> Option<T>) -> Result<Option<T>, ApiError> {
        let fault =
            |text| format!("is {:?}, it must be the `next` of a page with the same filters", clip(text, 100));
        self.after.map(|text| parse(text).ok_or_else(|| invalid("after", &fault(text)))).transpose()
    }

    async fn look_up(self, lookup: Lookup<'_>) -> Result<Page, ApiError> {
        let skipped: usize = self.after(|text| text.parse().ok())?.unwrap_or(0);
        let found = self.app.find_operations(lookup, self.names).await?;
        let mut rest =
            found.operations.into_iter().filter(|view| self.filter.matches(&view.operation)).skip(skipped);
        let operations: Vec<_> = rest.by_ref().take(self.limit as usize).collect();
        let next = rest.next().map(|_| (skipped + operations.len()).to_string());
        Ok(Page {
            operations,
            next,
            caveat: Caveat { warning: found.warning.map(Into::into), unreadable: None },
        })
    }

    async fn audit(self) -> Result<Page, ApiError> {
        let cursor = self.after(parse_cursor)?.unwrap_or_default();
        let task = Audit::new(self.names, self.filter, self.limit as usize, cursor);
        let page = self.app.settled_operations(task).await?;
        let caveat = Caveat { warning: None, unreadable: (page.unreadable > 0).then_some(page.unreadable) };
        Ok(Page { operations: page.operations, next: page.next.as_ref().map(cursor_text), caveat })
    }

    async fn in_memory(self) -> Result<Page, ApiError> {
        let after = self.after(parse_page_end)?;
        let Listing { app, names: ContractQuery { queue, group }, filter, limit, .. } = self;
        let query = OperationQuery { queue, group, standing: filter.state, after, limit };
        let page = app.operations_in_memory(query, filter).await?;
        let next = page.next.map(|PageEnd { epoch, row }| format!("{}-{row}", epoch.0));
        Ok(Page { operations: page.operations, next, caveat: Caveat::default() })
    }
}

fn parse_page_end(text: &str) -> Option<PageEnd> {
    let (epoch, row) = text.split_once('-')?;
    Some(PageEnd { epoch: Epoch(epoch.parse().ok()?), row: row.parse().ok()? })
}

fn cursor_text(AuditCursor { began, memory: (time, id), archives }: &AuditCursor) -> String {
    let offsets = archives.iter().map(|(archive, offset)| format!(".{}-{}", archive.0, offset.0));
    std::iter::once(format!("{}.{}.{:x}", began.0, time.0, id.0)).chain(offsets).collect()
}

fn parse_cursor(text: &str) -> Option<AuditCursor> {
    let mut parts = text.split('.');
    let (began, time) = (WallTime(parts.next()?.parse().ok()?), WallTime(parts.next()?.parse().ok()?));
    let id = OperationId(u128::from_str_radix(parts.next()?, 16).ok()?);
    let archives = parts.map(|part| {
        let (archive, offset) = part.split_once('-')?;
        Some((PartitionId(archive.parse().ok()?), Offset(offset.parse().ok()?)))
    });
    Some(AuditCursor { began, memory: (time, id), archives: archives.collect::<Option<_>>()? })
}
