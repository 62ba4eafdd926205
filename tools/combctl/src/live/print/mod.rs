//! Renders the daemon's responses as tables and JSON.

pub(crate) mod record;

use std::num::NonZeroUsize;

use clap::Args;
use comb_server::telemetry::escape;
use serde_json::Value;

use crate::failure::Failure;
use crate::output::table::{self, Table};
use crate::output::{Output, warn};

/// A title (right-aligned if it starts with `>`), a JSON pointer into the row, and a formatter.
pub(super) type Column = (&'static str, &'static str, fn(&Value) -> String);

/// The largest page that the daemon returns.
pub(super) const PAGE_ROWS: usize = 1000;

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn rows(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// `1 message`, `2 messages`.
pub(crate) fn count(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) if text.is_empty() => "-".into(),
        Value::String(text) => escape::text(text).into_owned(),
        other => other.to_string(),
    }
}

/// Free text, truncated to fit a table.
pub(super) fn short(value: &Value) -> String {
    let mut text = plain(value);
    if let Some((end, _)) = text.char_indices().nth(60) {
        text.replace_range(end.., "...");
    }
    text
}

pub(super) fn size(value: &Value) -> String {
    table::size(number(value))
}

pub(super) fn seconds(value: &Value) -> String {
    value
        .as_i64()
        .map_or_else(|| "-".into(), |seconds| format!("{:#}", jiff::SignedDuration::from_secs(seconds)))
}

fn cell((_, pointer, format): &Column, row: &Value) -> String {
    format(row.pointer(pointer).unwrap_or(&Value::Null))
}

/// A table; empty if there are no rows. Rows that come from one of several shards show its number.
pub(super) fn table(columns: &[Column], rows: &[Value]) -> String {
    let shard: Option<Column> =
        rows.iter().any(|row| row["shard"].is_u64()).then_some((">SHARD", "/shard", plain));
    let columns: Vec<_> =
        shard.filter(|_| !columns.is_empty()).into_iter().chain(columns.iter().copied()).collect();
    let mut table = Table::new(&columns.iter().map(|column| column.0).collect::<Vec<_>>());
    for row in rows {
        table.row(columns.iter().map(|column| cell(column, row)).collect::<Vec<_>>());
    }
    if rows.is_empty() || columns.is_empty() { String::new() } else { table.text() }
}

/// A table without the columns that are empty in every row.
pub(super) fn sparse_table(columns: &[Column], rows: &[Value]) -> String {
    let used = columns.iter().filter(|column| rows.iter().any(|row| cell(column, row) != "-"));
    table(&used.copied().collect::<Vec<_>>(), rows)
}

/// One object, with a line for each column.
pub(super) fn summary(columns: &[Column], object: &Value) -> String {
    table::pairs(columns.iter().map(|column| (column.0.to_owned(), cell(column, object))))
}

/// The leaves of an object under dotted keys.
pub(super) fn flatten(object: &Value) -> Vec<(String, &Value)> {
    let mut leaves = Vec::new();
    for (key, value) in object.as_object().into_iter().flatten() {
        match value.is_object() {
            true => leaves
                .extend(flatten(value).into_iter().map(|(field, leaf)| (format!("{key}.{field}"), leaf))),
            false => leaves.push((key.clone(), value)),
        }
    }
    leaves
}

/// Every field of an object, one per line.
pub(super) fn fields(object: &Value) -> String {
    table::pairs(flatten(object).into_iter().map(|(key, value)| (key, plain(value))))
}

/// Joins the parts that are not empty, with blank lines between them.
pub(super) fn sections(parts: &[String]) -> String {
    let parts = parts.iter().filter(|part| !part.is_empty());
    parts.map(|part| format!("{}\n", part.trim_end())).collect::<Vec<_>>().join("\n")
}

/// A JSON document as one printable line, with its numbers and key order unchanged.
pub(super) fn one_line(json: &str) -> String {
    escape::json(&json.replace(['\n', '\r', '\t'], " ")).into_owned()
}

/// Prints a response or its description, and the daemon's warnings on standard error.
pub(super) fn result(output: Output, response: &Value, parts: &[String]) -> Result<bool, Failure> {
    rows(&response["warnings"]).iter().chain([&response["warning"]]).filter_map(Value::as_str).for_each(warn);
    let reached = serde_json::from_value::<Vec<u8>>(response["shardsReached"].clone());
    let reached =
        reached.map(|shards| format!("Reached {}.\n", super::deployment::named(&shards))).unwrap_or_default();
    output.print(response, &(sections(parts) + &reached))?;
    Ok(true)
}

/// Prints a complete list.
pub(super) fn list(
    output: Output,
    noun: &'static str,
    columns: &'static [Column],
    rows: &[Value],
) -> Result<bool, Failure> {
    let mut listing = Listing::new(output, noun, columns, usize::MAX);
    for row in rows {
        listing.add(row.clone(), row)?;
    }
    listing.finish()
}

#[derive(Debug, Args)]
pub(crate) struct Paging {
    /// Maximum number of rows.
    #[arg(long, default_value = "100", value_name = "ROWS")]
    limit: NonZeroUsize,
    /// List all rows.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

impl Paging {
    pub(super) fn limit(&self) -> usize {
        if self.all { usize::MAX } else { self.limit.get() }
    }

    /// Rows to request at a time. One extra row shows whether the list continues.
    pub(super) fn page(&self) -> usize {
        self.limit().saturating_add(1).min(PAGE_ROWS)
    }
}

/// Prints a list of any length in bounded memory, as a table or as one JSON array.
pub(crate) struct Listing {
    output: Output,
    noun: &'static str,
    columns: &'static [Column],
    limit: usize,
    offered: usize,
    page: Vec<Value>,
}

impl Listing {
    pub(super) fn new(
        output: Output,
        noun: &'static str,
        columns: &'static [Column],
        limit: usize,
    ) -> Listing {
        Listing { output, noun, columns, limit, offered: 0, page: Vec::new() }
    }

    /// Adds a row with its JSON text. Returns false if the row exceeds the limit.
    pub(super) fn add(&mut self, row: Value, json: impl ToString) -> Result<bool, Failure> {
        self.offered += 1;
        if self.offered > self.limit {
            return Ok(false);
        }
        if self.output.is_json {
            let separator = if self.offered == 1 { '[' } else { ',' };
            self.output.text(&format!("{separator}\n  {}", one_line(&json.to_string())))?;
            return Ok(true);
        }
        if self.page.len() == 10 * PAGE_ROWS {
            self.output.text(&table(self.columns, &std::mem::take(&mut self.page)))?;
        }
        self.page.push(row);
        Ok(true)
    }

    pub(super) fn finish(self) -> Result<bool, Failure> {
        match (self.output.is_json, self.offered) {
            (true, 0) => self.output.text("[]\n")?,
            (true, _) => self.output.text("\n]\n")?,
            (false, 0) => warn(&format!("no {} found", self.noun)),
            (false, _) => self.output.text(&table(self.columns, &self.page))?,
        }
        if self.offered > self.limit {
            warn(&format!("there are more {}; use --limit or --all to list them", self.noun));
        }
        Ok(true)
    }
}
