//! Responses that contain stored JSON values, and lists that are paged with `after`.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use super::print::{self, Column, Listing, Paging};
use super::{Route, Session};
use crate::failure::Failure;
use crate::output::Output;

/// An object whose members `value` and `payload` are kept as text, because parsing would round numbers and sort keys.
pub(super) struct Record {
    pub(super) json: String,
    pub(super) fields: Value,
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
    pub(super) fn print(&self, output: Output, description: &str) -> Result<bool, Failure> {
        let json = print::one_line(&self.json);
        output.text(&format!("{}\n", if output.is_json { &json } else { description.trim_end() }))?;
        Ok(true)
    }
}

/// One page of a list, or the results of a batch.
#[derive(Deserialize)]
pub(super) struct Page {
    #[serde(alias = "namespaces", alias = "partitions", alias = "permits")]
    #[serde(alias = "queues", alias = "results", alias = "schedules", alias = "streams")]
    pub(super) rows: Vec<Record>,
    #[serde(alias = "nextAfter")]
    next: Option<String>,
}

/// Requests the page after a position.
pub(super) trait Pages: Fn(&Option<String>) -> Result<Page, Failure> {
    /// Calls `each` with every row until it returns false. Returns whether it reached the end.
    fn walk(&self, mut each: impl FnMut(Record) -> Result<bool, Failure>) -> Result<bool, Failure> {
        let mut after = None;
        loop {
            let Page { rows, next } = self(&after)?;
            for row in rows {
                if !each(row)? {
                    return Ok(false);
                }
            }
            if next.is_none() {
                return Ok(true);
            }
            after = next;
        }
    }

    fn print(&self, mut listing: Listing) -> Result<bool, Failure> {
        self.walk(|row| listing.add(row.fields, row.json))?;
        listing.finish()
    }
}

impl<F: Fn(&Option<String>) -> Result<Page, Failure>> Pages for F {}

/// The pages of a route that takes `after` and `limit` in its query.
pub(super) fn pages(session: &Session, route: Route, rows: usize) -> impl Pages {
    move |after: &Option<String>| session.client.get(&route.with("limit", rows).optional("after", after))
}

/// Prints the rows of such a route.
pub(super) fn list(
    session: &Session,
    route: Route,
    noun: &'static str,
    columns: &'static [Column],
    paging: &Paging,
) -> Result<bool, Failure> {
    pages(session, route, paging.page()).print(Listing::new(session.output, noun, columns, paging.limit()))
}
