//! Tables for people: columns as wide as what is in them.

use comb_server::telemetry::escape;
use comfy_table::{CellAlignment, presets};
use serde_json::Value;

/// Rows under a head.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    /// Whether a column stands to the right.
    right: Vec<bool>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these columns. Those whose name begins with `>` stand to the right.
    #[must_use]
    pub(crate) fn new(head: &[&str]) -> Table {
        let right = head.iter().map(|name| name.starts_with('>')).collect();
        let names = head.iter().map(|name| name.trim_start_matches('>').to_owned()).collect();
        Table { right, rows: vec![names] }
    }

    /// Rows of JSON objects, with a column for each of these fields. Numbers stand to the right, and what ends in
    /// `Bytes` is shown as a size.
    #[must_use]
    pub(crate) fn of(fields: &[&str], rows: &[Value]) -> Table {
        let first = rows.first();
        let is_number = |field: &&str| first.and_then(|row| row.get(*field)).is_some_and(Value::is_number);
        let rows = rows.iter().map(|row| fields.iter().map(|field| shown(field, row.get(*field))).collect());
        let head = fields.iter().map(|field| title(field).to_uppercase()).collect();
        Table {
            right: fields.iter().map(is_number).collect(),
            rows: [head].into_iter().chain(rows).collect(),
        }
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: impl Into<Vec<String>>) {
        self.rows.push(cells.into());
    }

    /// The table as lines.
    #[must_use]
    pub(crate) fn text(&self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING).add_rows(&self.rows);
        for (column, is_right) in table.column_iter_mut().zip(&self.right) {
            let alignment = if *is_right { CellAlignment::Right } else { CellAlignment::Left };
            column.set_padding((0, 2)).set_cell_alignment(alignment);
        }
        table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
    }
}

/// `liveRatio` as `live ratio`.
fn title(field: &str) -> String {
    let mut title = String::new();
    for letter in field.trim_end_matches("Bytes").chars() {
        if letter.is_uppercase() {
            title.push(' ');
        }
        title.extend(letter.to_lowercase());
    }
    if title.is_empty() { "bytes".to_owned() } else { title }
}

/// A value as people read it.
pub(crate) fn shown(field: &str, value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => escape::text(text).into_owned(),
        Some(Value::Bool(is_so)) => if *is_so { "yes" } else { "no" }.to_owned(),
        Some(value) => match value.as_u64().filter(|_| field.ends_with("ytes")) {
            Some(bytes) => size(bytes),
            None => value.to_string(),
        },
    }
}

/// Fields of a JSON object, one a line.
pub(crate) fn lines(fields: &[&str], object: &Value) -> String {
    pairs(fields.iter().map(|field| (title(field), shown(field, object.get(*field)))))
}

/// Two columns without a header.
pub(crate) fn pairs(rows: impl IntoIterator<Item = (String, String)>) -> String {
    let rows = rows.into_iter().map(|(name, value)| vec![name, value]).collect();
    Table { right: vec![false; 2], rows }.text()
}

/// Bytes in the largest unit that leaves a number of at least 1.
#[must_use]
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in UNITS {
        if value < 1024.0 {
            break;
        }
        (value, unit) = (value / 1024.0, next);
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") }
}
