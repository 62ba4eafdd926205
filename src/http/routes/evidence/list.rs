//! `GET /api/v1/operations`: a lookup, an audit of settled operations, or the operations in memory.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::broker::command::{ContractQuery, OperationPage, OperationQuery, OperationView, PageEnd};
use crate::broker::evidence::audit::{Audit, AuditCursor, Filter, InMemory};
use crate::broker::evidence::steps::Standing;
use crate::broker::operation::verdict::Verdict;
use crate::http::App;
use crate::http::codec::page::{self, ROWS_MAX};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Request};
use crate::service::error::clip;
use crate::service::evidence::lookup::{Links, Lookup};
use crate::types::{Epoch, Offset, OperationId, PartitionId, WallTime};

const PARAMETERS: [&str; 13] = [
    "queue",
    "group",
    "state",
    "key",
    "transactionId",
    "settled",
    "archived",
    "verdict",
    "from",
    "to",
    "keys",
    "limit",
    "after",
];

/// The default number of rows, and the maximum if their messages are read.
const LIMIT_DEFAULT: u32 = 100;

fn invalid(name: &str, fault: &str) -> ApiError {
    ApiError::bad_request(format!("{name} {fault}")).with("invalid", name)
}

/// An ignored filter would answer "was this order charged?" with other orders.
fn check_parameters(query: &Query<'_>) -> Result<(), ApiError> {
    for (name, value) in query.pairs() {
        if !PARAMETERS.contains(&name) {
            return Err(invalid(
                clip(name, 100),
                &format!("is not a parameter of this request, which accepts {}", PARAMETERS.join(", ")),
            ));
        } else if query.get(name) != Some(value) {
            return Err(invalid(name, "has several values: send one request for each"));
        } else if value.is_empty() && matches!(name, "key" | "transactionId") {
            return Err(invalid(name, "is empty: give it a value or leave it out"));
        }
    }
    Ok(())
}

pub(super) fn flag(query: &Query<'_>, name: &str) -> Result<Option<bool>, ApiError> {
    query.text(name).map(|_| query.flag(name).map_err(ApiError::bad_request)).transpose()
}

fn choice<T: Copy>(
    query: &Query<'_>,
    name: &str,
    all: &[T],
    word: fn(T) -> &'static str,
) -> Result<Option<T>, ApiError> {
    let Some(text) = query.text(name) else { return Ok(None) };
    all.iter().copied().find(|value| word(*value) == text).map(Some).ok_or_else(|| {
        let words: Vec<&str> = all.iter().copied().map(word).collect();
        invalid(name, &format!("is {:?}, it must be one of {}", clip(text, 100), words.join(", ")))
    })
}

fn filter(query: &Query<'_>) -> Result<Filter, ApiError> {
    let state = choice(query, "state", &Standing::ALL, Standing::name)?;
    let (from, to) = (page::time(query, "from")?, page::time(query, "to")?);
    let implied = [flag(query, "settled")?, state.map(Standing::is_settled), from.or(to).map(|_| true)];
    if implied.contains(&Some(true)) && implied.contains(&Some(false)) {
        return Err(invalid(
            "settled",
            "and open operations cannot both be required: from, to and settled=true apply only to the states acknowledged and terminal_failure",
        ));
    }
    let verdict = choice(query, "verdict", &Verdict::ALL, Verdict::name)?;
    Ok(Filter { state, settled: implied.into_iter().flatten().next(), verdict, from, to })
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
    /// A response field that says why the page may be incomplete.
    caveat: Option<(&'static str, Value)>,
}

pub(super) async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    check_parameters(query)?;
    let lookup = match (query.text("key"), query.text("transactionId")) {
        (Some(_), Some(_)) => {
            return Err(invalid("transactionId", "cannot be combined with key: send one request for each"));
        }
        (key, id) => key.map(Lookup::Key).or(id.map(Lookup::TransactionId)),
    };
    let (mut filter, archived) = (filter(query)?, flag(query, "archived")?);
    match (archived, lookup) {
        (Some(false), Some(_)) => {
            return Err(invalid(
                "archived",
                "cannot be false in a lookup, which always searches the archive",
            ));
        }
        (Some(true), None) if !*filter.settled.get_or_insert(true) => {
            return Err(invalid("archived", "applies only to settled operations"));
        }
        _ => {}
    }
    let links = match flag(query, "keys")? {
        Some(true) => Links::MessagesAndKey,
        _ => lookup.map_or(Links::None, |_| Links::Messages),
    };
    let limit = u32::try_from(page::whole(query, "limit", LIMIT_DEFAULT.into())?).unwrap_or(u32::MAX);
    let limit = limit.clamp(1, if links == Links::None { ROWS_MAX } else { LIMIT_DEFAULT });
    let [queue, group] = ["queue", "group"].map(|name| query.text(name).map(str::to_owned));
    let listing =
        Listing { app, names: ContractQuery { queue, group }, filter, limit, after: query.text("after") };
    let is_audit = filter.settled == Some(true) && archived != Some(false);
    let page = match lookup {
        Some(lookup) => listing.look_up(lookup).await?,
        None if is_audit => listing.audit().await?,
        None => listing.in_memory().await?,
    };
    let fields = [
        ("operations", app.records(page.operations, links).await?.into()),
        ("next", page.next.into()),
        ("includesArchived", (is_audit || lookup.is_some()).into()),
    ];
    Ok(json_value(
        &fields
            .into_iter()
            .chain(page.caveat)
            .map(|(name, value)| (name.to_owned(), value))
            .collect::<Map<_, _>>(),
    ))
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
        Ok(Page { operations, next, caveat: found.warning.map(|text| ("warning", text.into())) })
    }

    async fn audit(self) -> Result<Page, ApiError> {
        let cursor = self.after(parse_cursor)?.unwrap_or_default();
        let task = Audit::new(self.names, self.filter, self.limit as usize, cursor);
        let page = self.app.within(Duration::ZERO, self.app.handle()?.run(task)).await?;
        let caveat = (page.unreadable > 0).then(|| ("unreadable", page.unreadable.into()));
        Ok(Page { operations: page.operations, next: page.next.as_ref().map(cursor_text), caveat })
    }

    async fn in_memory(self) -> Result<Page, ApiError> {
        let after = self.after(parse_page_end)?;
        let Listing { app, names: ContractQuery { queue, group }, filter, limit, .. } = self;
        let query = OperationQuery { queue, group, standing: filter.state, after, limit };
        let by_state = Filter {
            state: filter.state,
            settled: filter.state.map(Standing::is_settled),
            ..Filter::default()
        };
        let page = if filter == by_state {
            app.within(Duration::ZERO, app.handle()?.operations(query)).await?
        } else {
            app.within(Duration::ZERO, app.handle()?.run(InMemory(query, filter, OperationPage::default())))
                .await?
        };
        let next = page.next.map(|PageEnd { epoch, row }| format!("{}-{row}", epoch.0));
        Ok(Page { operations: page.operations, next, caveat: None })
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
