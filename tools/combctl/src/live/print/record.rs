//! Responses that contain stored JSON values, and lists that are paged with `after`.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Column, Listing, PAGE_ROWS, Paging};
use crate::failure::Failure;
use crate::live::print;
use crate::live::{Client, Route, Session};
use crate::output::Output;

/// An object whose members `value` and `payload` are kept as text, because parsing would round numbers and sort keys.
pub(crate) struct Record {
    pub(crate) json: String,
    pub(crate) fields: Value,
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Record, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?.to_string();
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(&json).map_err(D::Error::custom)?;
        let fields = members.into_iter().map(|(name, member)| match name.as_str() {
            "value" | "payload" => Ok((name, Value::from(print::one_line(member.get())))),
            _ => serde_json::from_str(member.get()).map(|member| (name, member)),
        });
        Ok(Record { fields: fields.collect::<Result<_, _>>().map_err(D::Error::custom)?, json })
    }
}

impl Record {
    /// Prints the response unchanged, or its description.
    pub(crate) fn print(&self, output: Output, description: &str) -> Result<bool, Failure> {
        let json = print::one_line(&self.json);
        output.text(&format!("{}\n", if output.is_json { &json } else { description.trim_end() }))?;
        Ok(true)
    }
}

/// One page of a list, or the results of a batch.
#[derive(Deserialize)]
pub(crate) struct Page {
    #[serde(alias = "namespaces", alias = "partitions", alias = "permits")]
    #[serde(alias = "queues", alias = "results", alias = "schedules", alias = "streams")]
    pub(crate) rows: Vec<Record>,
    #[serde(alias = "nextAfter")]
    next: Option<String>,
}

/// The rows of a list. `fetch` requests the page after a position when its first row is needed.
pub(crate) fn paged(
    fetch: impl Fn(&Option<String>) -> Result<Page, Failure>,
) -> impl Iterator<Item = Result<Record, Failure>> {
    let mut position = Some(None);
    let pages = std::iter::from_fn(move || {
        Some(match fetch(&position.take()?) {
            Ok(Page { rows, next }) => {
                position = next.map(Some);
                rows.into_iter().map(Ok).collect()
            }
            Err(failure) => vec![Err(failure)],
        })
    });
    pages.flatten()
}

pub(crate) fn print(
    rows: impl Iterator<Item = Result<Record, Failure>>,
    mut listing: Listing,
) -> Result<bool, Failure> {
    for row in rows {
        let Record { fields, json } = row?;
        if !listing.add(fields, json)? {
            break;
        }
    }
    listing.finish()
}

/// The rows of a route that takes `after` and `limit` in its query.
fn of_route(client: &Client, route: Route, limit: usize) -> impl Iterator<Item = Result<Record, Failure>> {
    paged(move |after| client.get(&route.with("limit", limit).optional("after", after)))
}

/// The fields of every row of such a route.
pub(crate) fn each(client: &Client, route: Route) -> impl Iterator<Item = Result<Value, Failure>> {
    of_route(client, route, PAGE_ROWS).map(|row| Ok(row?.fields))
}

pub(crate) fn all(client: &Client, route: Route) -> Result<Vec<Value>, Failure> {
    each(client, route).collect()
}

/// Prints the rows of such a route.
pub(crate) fn list(
    session: &Session,
    route: Route,
    noun: &'static str,
    columns: &'static [Column],
    paging: &Paging,
) -> Result<bool, Failure> {
    print(
        of_route(&session.client, route, paging.page()),
        Listing::new(session.output, noun, columns, paging.limit()),
    )
}
