//! The rows of `inspect --queue`, one per partition and one per cursor. They can be millions, so they wait in a sorter.

use std::fmt::Write as _;
use std::io;

use comb_storage::types::PartitionId;
use serde_json::Value;

use crate::output::Output;
use crate::output::table::Table;
use crate::sorter::Sorter;

/// Rows are printed in pages of this many. As text, each page is a table with its own header.
const PAGE_ROWS: usize = 10_000;

pub(crate) struct Listing {
    name: &'static str,
    fields: &'static [&'static str],
    rows: Sorter<2>,
}

impl Listing {
    pub(crate) fn new(name: &'static str, fields: &'static [&'static str]) -> Listing {
        Listing { name, fields, rows: Sorter::new() }
    }

    /// Adds a row. They are printed by section and partition.
    pub(crate) fn add(&mut self, section: u64, partition: PartitionId, row: &Value) -> io::Result<()> {
        self.rows.push([section, partition.0], &serde_json::to_vec(row)?)
    }

    fn each_page(self, mut each: impl FnMut(&[Value]) -> io::Result<()>) -> io::Result<()> {
        let (mut rows, mut page) = (self.rows.finish()?, Vec::new());
        while let Some((_, row)) = rows.take_if(|_| true)? {
            page.push(serde_json::from_slice(&row)?);
            if page.len() == PAGE_ROWS || rows.peek().is_none() {
                each(&std::mem::take(&mut page))?;
            }
        }
        Ok(())
    }

    pub(crate) fn print_text(self, output: &Output) -> io::Result<()> {
        let fields = self.fields;
        self.each_page(|page| output.text(&format!("\n{}", Table::of(fields, page).text())))
    }
}

/// Prints an object that has fields, with the listings as further fields.
pub(crate) fn print_json(object: &Value, listings: Vec<Listing>, output: &Output) -> io::Result<()> {
    output.text(format!("{object:#}").trim_end_matches("\n}"))?;
    for listing in listings {
        output.text(&format!(",\n  \"{}\": [", listing.name))?;
        let mut separator = "";
        listing.each_page(|page| {
            let mut text = String::new();
            for row in page {
                let _ = write!(text, "{}\n{row:#}", std::mem::replace(&mut separator, ","));
            }
            output.text(&text.replace('\n', "\n    "))
        })?;
        output.text("\n  ]")?;
    }
    output.text("\n}\n")
}
