//! Searched, sorted and paged lists of queues and consumer groups.

use std::cmp::Reverse;

use serde::Serialize;

use super::backlog::{Backlog, GroupBacklog, QueueBacklog, add_statuses, keep_first};
use crate::http::codec::page::{PageQuery, ROWS_MAX};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Request};
use crate::service::surveys::Subject;

const DEFAULT_ROWS: u64 = 50;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, schemars(rename = "{Row}Page"))]
pub(super) struct BacklogPage<Row> {
    rows: Vec<Row>,
    /// The rows that match, on all pages.
    total: usize,
    /// Age of the message counts; null while the first count is in progress.
    count_age_seconds: Option<u64>,
}

parameters!(ListQuery<'a> {
    /// Only names that contain this text, ignoring case.
    "search" search: Option<&'a str>,
    /// The order. The default is `name`, and `bytes` applies only to queues.
    "sort" sort: Option<&'a str> => {"enum": ["name", "pending", "age", "deadLetters", "partitions", "bytes"]},
});

/// A value of `sort`, and the number by which it orders rows, largest first.
type Order<Row> = (&'static str, fn(&Row) -> Option<u64>);

pub(super) async fn queues(request: &mut Request) -> Reply {
    let backlog = Backlog::load(&request.app, Subject::All).await?;
    let orders: &[Order<QueueBacklog<'_>>] = &[
        ("name", |_| None),
        ("pending", |row| row.figures.pending),
        ("age", |row| row.figures.lag_seconds),
        ("deadLetters", |row| Some(row.figures.dead_letters)),
        ("partitions", |row| Some(row.figures.partitions)),
        ("bytes", |row| row.figures.bytes),
    ];
    Ok(json_value(&page(request, &backlog, backlog.rows().0, orders, |row| [row.name])?))
}

pub(super) async fn groups(request: &mut Request) -> Reply {
    let backlog = Backlog::load(&request.app, Subject::All).await?;
    let orders: &[Order<GroupBacklog<'_>>] = &[
        ("name", |_| None),
        ("pending", |row| row.lag),
        ("age", |row| row.lag_seconds),
        ("deadLetters", |row| Some(row.dead_letters)),
        ("partitions", |row| row.partitions_behind),
    ];
    let mut page = page(request, &backlog, backlog.rows().1, orders, |row| [row.name, row.queue])?;
    add_statuses(&request.app, &mut page.rows).await?;
    Ok(json_value(&page))
}

/// `names` are searched, and break ties in the order.
fn page<'a, Row, const N: usize>(
    request: &Request,
    backlog: &Backlog,
    mut rows: Vec<Row>,
    orders: &[Order<Row>],
    names: impl Fn(&Row) -> [&'a str; N],
) -> Result<BacklogPage<Row>, ApiError> {
    let query = request.query()?;
    let (ListQuery { search, sort }, page) = (ListQuery::read(&query)?, PageQuery::read(&query)?);
    let Some((_, value)) = orders.iter().find(|(name, _)| *name == sort.unwrap_or("name")) else {
        let valid: Vec<&str> = orders.iter().map(|(name, _)| *name).collect();
        return Err(ApiError::bad_request(format!("sort must be one of {}", valid.join(", "))));
    };
    if let Some(search) = search.map(str::to_lowercase) {
        rows.retain(|row| names(row).iter().any(|name| name.to_lowercase().contains(&search)));
    }
    let total = rows.len();
    let offset = page.offset.unwrap_or(0).min(total as u64) as usize;
    let limit = page.limit.unwrap_or(DEFAULT_ROWS).min(ROWS_MAX.into()) as usize;
    keep_first(&mut rows, offset + limit, |row| (Reverse(value(row)), names(row)));
    Ok(BacklogPage { rows: rows.split_off(offset), total, count_age_seconds: backlog.count_age() })
}
