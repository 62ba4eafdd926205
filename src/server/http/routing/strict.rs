//! Rejects destructive requests that carry a parameter the route does not understand.
//!
//! Ignoring `dryRun=true` or a misspelled filter would delete more than the caller intended. A route accepts the names in
//! its OpenAPI example, so a new route is strict by default and the check cannot disagree with the documentation.
//! Routes that destroy nothing ignore unknown parameters, as the protocol requires, unless one asks for a dry run;
//! `mistakes` rejects those that it understands.

use super::{ApiError, Request, Route};
use crate::http::codec::query::Query;
use crate::service::error::clip;
use crate::service::inflight::account::temporarily;
use crate::service::json::{Members, parse_borrowed};

/// The part of a request that is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strictness {
    /// Nothing: unknown names are ignored, or left to the handler.
    Lenient,
    /// The query only, because the handler rejects unknown body fields itself.
    Query,
    /// The query and the top-level fields of the body.
    QueryAndBody,
    /// Only a dry run in the query is rejected. The handler checks the body.
    DryRun,
    /// Only a dry run is rejected, in the query or the body, and a `scope` in the query, which would reach every group.
    Replay,
}

/// Whether a parameter asks not to apply the change.
pub(super) fn is_dry_run(name: &str) -> bool {
    let word = name.replace(['_', '-'], "").to_ascii_lowercase();
    ["dryrun", "simulate", "preview", "validateonly"].contains(&word.as_str())
}

/// Checks a request to a route that is not lenient. The body stays available to the handler.
pub(super) async fn check(request: &mut Request, route: &Route) -> Result<(), ApiError> {
    let Route { path, example_query, example_body, strictness, .. } = *route;
    let query = request.query()?;
    let is_strict = matches!(strictness, Strictness::Query | Strictness::QueryAndBody);
    if is_strict {
        check_query(&query, &Query::parse(Some(example_query))?)?;
    } else if let Some((name, _)) = query.pairs().find(|(name, _)| is_dry_run(name)) {
        return Err(rejected(
            clip(name, 100),
            &format!("{} is not supported by this request", clip(name, 100)),
        ));
    } else if strictness == Strictness::Replay && query.get("scope").is_some() {
        return Err(rejected("scope", "scope belongs in the JSON body"));
    }
    if matches!(strictness, Strictness::Query | Strictness::DryRun) {
        return Ok(());
    }
    let depth = request.app.config.limits.json_depth;
    let body = request.peek_body().await?;
    if matches!(body.trim_ascii(), b"" | b"null") {
        return Ok(());
    }
    let action = path.rsplit('/').find(|segment| !segment.starts_with('{')).unwrap_or_default();
    let known: Members<'_> = serde_json::from_str(example_body).unwrap_or_default();
    let is_rejected = |name: &str| if is_strict { known.get(name).is_none() } else { is_dry_run(name) };
    temporarily(|| {
        let Members(fields) = parse_borrowed(body, depth, action)?;
        match fields.iter().find(|(name, value)| value.get() != "null" && is_rejected(name.as_str())) {
            Some((name, _)) => {
                Err(unknown("body field", name.as_str(), known.0.iter().map(|(name, _)| name.as_str())))
            }
            None => Ok(()),
        }
    })?
}

fn check_query(query: &Query<'_>, known: &Query<'_>) -> Result<(), ApiError> {
    for (name, value) in query.pairs() {
        if known.get(name).is_none() {
            return Err(unknown("query parameter", name, known.pairs().map(|(name, _)| name)));
        }
        // Usually an unset shell variable. As a filter it would match everything.
        if value.is_empty() {
            return Err(rejected(name, &format!("{name} is empty: give it a value or leave it out")));
        }
        if query.get(name) != Some(value) {
            return Err(rejected(name, &format!("{name} has several values: send one request for each")));
        }
    }
    Ok(())
}

fn unknown<'a>(kind: &str, name: &str, known: impl Iterator<Item = &'a str>) -> ApiError {
    let name = clip(name, 100);
    let known = known.collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() { "none" } else { &known };
    rejected(name, &format!("unknown {kind} {name:?}: this request accepts {known}"))
}

fn rejected(name: &str, reason: &str) -> ApiError {
    ApiError::bad_request(format!("{reason}; nothing was changed")).with("invalid", name)
}
