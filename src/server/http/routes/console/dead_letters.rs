//! Dead letters grouped by error.

use std::cmp::Reverse;

use comb_storage::format::reason::PREFIX_CHARACTERS;
use serde::Serialize;

use super::backlog::keep_first;
use super::is_visible;
use crate::http::codec::parameters::{Time, parameters};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::Request;
use crate::service::dead_letters::{self, LetterFilter};
use crate::service::json::wire_time;

const MAX_ROWS: usize = 200;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ErrorGroups<'a> {
    /// Most frequent first.
    rows: Vec<ErrorGroup<'a>>,
    /// Older dead letters or rare errors were left out.
    truncated: bool,
    /// The parameter `from` as a time, if it was given.
    from: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ErrorGroup<'a> {
    queue: &'a str,
    group: &'a str,
    /// The first 200 characters of the error text.
    error: String,
    /// Selects exactly this error text in the list, purge and bulk replay of dead letters.
    error_hash: String,
    count: u64,
    last_failed_at: String,
}

parameters!(ErrorsQuery {
    /// Only this queue.
    "queue" queue: Option<String>,
    /// Only this consumer group.
    "consumerGroup" consumer_group: Option<String>,
    /// Only errors that contain this text.
    "error" error: Option<String>,
    /// Only errors with exactly the text that has this hash.
    "errorHash" error_hash: Option<String> => {"pattern": "^[0-9a-fA-F]{1,32}$"},
    /// Only failures at or after this time, or within an age such as `2h`.
    "from" from: Time,
});

pub(super) async fn by_error(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, request.query()?);
    let ErrorsQuery { queue, consumer_group: group, error, error_hash, from: Time(from) } =
        ErrorsQuery::read(&query)?;
    let error_hash = error_hash.as_deref().map(dead_letters::error_hash).transpose()?;
    let filter = LetterFilter { queue, group, error, error_hash, from, ..LetterFilter::default() };
    let counts = app.count_by_error(filter).await?;
    let mut groups: Vec<_> = counts.groups.iter().filter(|(key, _)| is_visible(app, &key.queue)).collect();
    let truncated = counts.truncated || groups.len() > MAX_ROWS;
    keep_first(&mut groups, MAX_ROWS, |(key, error)| (Reverse((error.count, error.last_failed)), *key));
    let rows = groups.into_iter().map(|(key, error)| ErrorGroup {
        queue: &key.queue,
        group: &key.group,
        error: error.text.chars().take(PREFIX_CHARACTERS).collect(),
        error_hash: format!("{:032x}", key.hash),
        count: error.count,
        last_failed_at: wire_time(error.last_failed),
    });
    Ok(json_value(&ErrorGroups { rows: rows.collect(), truncated, from: from.map(wire_time) }))
}
