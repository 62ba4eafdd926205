//! Reads CSV as spreadsheets save it, and turns each row into a JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::Args;
use encoding_rs::{Encoding, UTF_8};
use serde_json::Value;

use crate::failure::Failure;
use crate::live::input;
use crate::live::print::count;
use crate::output::warn;

/// Rows from which the delimiter and the header are detected.
const SAMPLE_ROWS: usize = 200;

#[derive(Debug, Args)]
#[command(next_help_heading = "CSV")]
pub(crate) struct Csv {
    /// Read CSV with a header row; the default for a .csv or .tsv file. Each row becomes an object of strings.
    #[arg(long, conflicts_with_all = ["text", "array", "payload"])]
    csv: bool,
    /// Field delimiter, or `tab`. Commas, semicolons, tabs and bars are detected.
    #[arg(long, value_name = "CHAR", value_parser = delimiter, conflicts_with_all = ["text", "array", "payload"])]
    delimiter: Option<u8>,
    /// Text encoding, such as windows-1252 or shift_jis. The default is UTF-8, or UTF-16 with a byte order mark.
    #[arg(long, value_name = "NAME", value_parser = encoding, conflicts_with_all = ["text", "array", "payload"])]
    encoding: Option<&'static Encoding>,
    /// Line of the column names. All later rows are then data, including totals.
    #[arg(long, value_name = "LINE", conflicts_with_all = ["text", "array", "payload"])]
    header_line: Option<usize>,
    /// Send this column as a JSON number, or null if it is empty. Repeatable.
    #[arg(long, value_name = "COLUMN", conflicts_with_all = ["text", "array", "payload"])]
    number: Vec<String>,
    /// Decimal separator of the --number columns; needed for values such as 1,234.
    #[arg(long, value_name = "CHAR", requires = "number", value_parser = [".", ","])]
    decimal: Option<String>,
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character, or tab"),
    }
}

fn encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("expected a name such as windows-1252 or macintosh")
}

/// The rows of a file.
pub(crate) struct Sheet {
    pub(crate) payloads: Vec<String>,
    /// The line on which each row starts.
    pub(crate) lines: Vec<usize>,
    columns: Vec<String>,
}

impl Sheet {
    /// The column that the user means.
    pub(crate) fn column(&self, asked: &str) -> Result<String, String> {
        let exact = self.columns.iter().find(|name| *name == asked);
        let found = exact.or_else(|| self.columns.iter().find(|name| is_named(name, asked)));
        found
            .cloned()
            .ok_or_else(|| format!("there is no column {asked:?}; the header has {:?}", self.columns))
    }
}

fn is_named(cell: &str, asked: &str) -> bool {
    [asked, asked.trim_start_matches('/')]
        .iter()
        .any(|name| cell.trim().to_lowercase() == name.to_lowercase())
}

struct Row {
    line: usize,
    cells: csv::StringRecord,
}

impl Row {
    fn filled(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(str::trim).filter(|cell| !cell.is_empty())
    }

    /// Whether each of its lines has the width of a row. Two stray quotes make valid CSV that looks like this.
    fn resembles_several(&self, delimiter: char) -> bool {
        let joined = || Vec::from_iter(&self.cells).join(&delimiter.to_string());
        self.cells.len() > 1
            && self.cells.as_slice().contains('\n')
            && joined().split('\n').all(|line| line.split(delimiter).count() == self.cells.len())
    }

    fn is_units(&self) -> bool {
        self.filled().all(|cell| {
            cell.trim_matches('-').is_empty()
                || (cell.starts_with(['(', '[']) && !cell.contains(char::is_numeric))
        })
    }

    fn is_total(&self) -> bool {
        let label = self.filled().next().unwrap_or_default().trim_end_matches(':').to_lowercase();
        ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt", "totale"]
            .contains(&label.as_str())
            && self.filled().skip(1).all(is_numeric)
    }
}

fn is_numeric(cell: &str) -> bool {
    cell.contains(|c: char| c.is_ascii_digit()) && !cell.contains(char::is_alphabetic)
}

/// Ends every row with `\n`, and leaves the line breaks in quoted cells as they are.
///
/// It also checks the quotes, because the `csv` crate accepts any: a quote that is left open would take the following rows
/// into its cell, up to the next quote in the file.
fn normalize(text: &str, delimiter: char) -> Result<String, String> {
    let (mut out, mut rest) = (String::with_capacity(text.len()), text);
    let line_at = |rest: &str| {
        let before = text.split_at(text.len() - rest.len()).0;
        before.replace("\r\r\n", "\n").replace("\r\n", "\n").split(['\r', '\n']).count()
    };
    while !rest.is_empty() {
        // A doubled quote reads as two quoted parts in a row.
        let mut unquoted = rest;
        while let Some(inside) = unquoted.strip_prefix('"') {
            let unclosed =
                || format!("line {} has a quote that is never closed; close or remove it", line_at(rest));
            unquoted = inside.split_once('"').ok_or_else(unclosed)?.1;
        }
        let (tail, after) =
            unquoted.split_at(unquoted.find([delimiter, '\r', '\n']).unwrap_or(unquoted.len()));
        if rest.starts_with('"') && !tail.trim().is_empty() {
            return Err(format!(
                "line {} opens a quote, but text follows the quote that would close it, in line {}; close the first \
                 quote, and double any quotes inside the value",
                line_at(rest),
                line_at(unquoted)
            ));
        }
        out.push_str(rest.split_at(rest.len() - after.len()).0);
        out.push(if after.starts_with(delimiter) { delimiter } else { '\n' });
        rest = after
            .strip_prefix("\r\r\n")
            .or(after.strip_prefix("\r\n"))
            .or(after.get(1..))
            .unwrap_or_default();
    }
    Ok(out)
}

/// The rows that are not blank. Their line numbers count `\n`.
fn rows(text: &str, delimiter: u8) -> impl Iterator<Item = Row> {
    let reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let rows = reader.into_records().map(|cells| {
        let cells = cells.expect("text in memory that is split at ASCII characters is valid");
        let (line, byte) = cells.position().map_or((0, 0), |at| (at.line() as usize, at.byte() as usize));
        // The position is before any empty lines.
        Row { line: line + text.bytes().skip(byte).take_while(|byte| *byte == b'\n').count(), cells }
    });
    rows.filter(|row| row.filled().next().is_some())
}

/// The delimiter that gives the most rows the same number of fields. With a single column, that is a comma.
fn detect_delimiter(text: &str) -> Result<u8, String> {
    let mut scores = b",;\t|".map(|delimiter| {
        let mut widths = BTreeMap::new();
        rows(text, delimiter)
            .take(SAMPLE_ROWS)
            .for_each(|row| *widths.entry(row.cells.len()).or_insert(0) += 1);
        let single = widths.remove(&1).unwrap_or(0);
        let best = widths.into_iter().map(|(width, rows)| (rows, width)).max();
        (best.filter(|(rows, _)| *rows * 4 >= single), delimiter)
    });
    scores.sort_unstable();
    match scores {
        [.., (None, _)] => Ok(b','),
        [.., (second, _), (best, _)] if second == best => {
            Err("its delimiter is ambiguous; set --delimiter".into())
        }
        [.., (_, delimiter)] => Ok(delimiter),
    }
}

impl Csv {
    pub(crate) fn is_requested(&self) -> bool {
        self.csv
            || self.delimiter.is_some()
            || self.encoding.is_some()
            || self.header_line.is_some()
            || !self.number.is_empty()
    }

    pub(crate) fn decode(&self, path: &Path) -> Result<String, Failure> {
        let bytes = input::read_bytes(path)?;
        if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") {
            return Err(input::invalid(path, "it is a workbook or an archive; save the sheet as CSV"));
        }
        let remedy =
            "invalid text encoding; save it as CSV UTF-8, or set --encoding, for example to windows-1252";
        input::decode(&bytes, self.encoding.unwrap_or(UTF_8)).ok_or_else(|| input::invalid(path, remedy))
    }

    /// `keys` are the columns that name partitions and transaction ids.
    pub(crate) fn parse(&self, text: &str, keys: &[&str]) -> Result<Sheet, String> {
        let rows = self.split(text)?;
        let (titles, table) = rows.split_at(self.find_header(&rows, keys)?);
        let Some((header, body)) = table.split_first() else { return Err("it is empty".into()) };
        let columns: Vec<String> = header.cells.iter().map(|name| name.trim().to_owned()).collect();
        let mut seen = BTreeSet::new();
        if let Some(name) = header.filled().find(|name| !seen.insert(*name)) {
            return Err(format!("line {} names the column {name:?} twice; rename one", header.line));
        }
        let mut sheet = Sheet { payloads: Vec::new(), lines: Vec::new(), columns };
        let keys = keys.iter().map(|name| sheet.column(name)).collect::<Result<Vec<_>, _>>()?;
        let numbers = self.number.iter().map(|name| sheet.column(name)).collect::<Result<Vec<_>, _>>()?;
        // Spaces around the column names show that the file is padded for reading.
        let is_padded = header.cells.iter().any(|name| name != name.trim());
        let width = sheet.columns.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        for row in body.iter().filter(|row| !row.filled().eq(header.filled())) {
            let line = row.line;
            let is_note =
                width > 2 && row.filled().count() == 1 && body.last().is_some_and(|last| last.line == line);
            if self.header_line.is_none()
                && (row.is_total() || is_note || (sheet.lines.is_empty() && row.is_units()))
            {
                return Err(format!(
                    "line {line} looks like a total, a note or units; remove it, or push it with --header-line {}",
                    header.line
                ));
            }
            if row.cells.len() < width {
                return Err(format!(
                    "line {line} has {} of {width} fields; complete or remove it",
                    row.cells.len()
                ));
            }
            let mut members = Vec::new();
            for (index, cell) in row.cells.iter().enumerate() {
                let Some(name) = sheet.columns.get(index).filter(|name| !name.is_empty()) else {
                    if cell.trim().is_empty() {
                        continue;
                    }
                    return Err(format!(
                        "line {line} has a value in column {}, which has no name in line {}; name it, or quote values that contain the delimiter",
                        index + 1,
                        header.line
                    ));
                };
                let invalid = |cause| format!("line {line}: {name} is {cell:?}, {cause}");
                let value = match cell.trim() {
                    key if keys.contains(name)
                        && key.contains("E+")
                        && key.replace(',', ".").parse::<f64>().is_ok() =>
                    {
                        return Err(invalid("which the spreadsheet has rounded; format the column as text"));
                    }
                    number if numbers.contains(name) => self.json_number(number).map_err(invalid)?,
                    trimmed if is_padded || keys.contains(name) => Value::from(trimmed).to_string(),
                    _ => Value::from(cell).to_string(),
                };
                members.push(format!("{}:{value}", Value::from(name.as_str())));
            }
            sheet.payloads.push(format!("{{{}}}", members.join(",")));
            sheet.lines.push(line);
        }
        if !titles.is_empty() && self.header_line.is_none() {
            warn(&format!(
                "skipping {} above the header in line {}",
                count(titles.len() as u64, "row"),
                header.line
            ));
        }
        Ok(sheet)
    }

    fn split(&self, text: &str) -> Result<Vec<Row>, String> {
        let text = text.trim_end_matches('\x1a');
        let (first, rest) = text.split_at(text.find(['\r', '\n']).unwrap_or(text.len()));
        let declared =
            first.trim_matches('"').strip_prefix("sep=").and_then(|rest| delimiter(rest.get(..1)?).ok());
        let text = if declared.is_some() { rest } else { text };
        let delimiter = self.delimiter.or(declared).map_or_else(|| detect_delimiter(text), Ok)?;
        let rows: Vec<Row> = rows(&normalize(text, delimiter.into())?, delimiter).collect();
        match rows.iter().find(|row| self.header_line.is_none() && row.resembles_several(delimiter.into())) {
            None => Ok(rows),
            Some(row) => Err(format!(
                "line {} starts a quoted value whose lines look like rows; check its quotes, or push it as one value with \
                 --header-line",
                row.line
            )),
        }
    }

    /// The index of the first row that has the named columns, or else of the first that fills most columns.
    fn find_header(&self, rows: &[Row], keys: &[&str]) -> Result<usize, String> {
        if let Some(line) = self.header_line {
            return rows
                .iter()
                .position(|row| row.line == line)
                .ok_or(format!("no row starts in line {line}"));
        }
        let sample = || rows.iter().take(SAMPLE_ROWS).enumerate();
        let width = sample().map(|(_, row)| row.filled().count()).max().unwrap_or(0);
        let wide = || sample().filter(|(_, row)| row.filled().count() * 2 > width);
        let has_keys = |row: &Row| keys.iter().all(|key| row.filled().any(|cell| is_named(cell, key)));
        let named = wide().chain(sample()).find(|(_, row)| !keys.is_empty() && has_keys(row));
        match (named, wide().next()) {
            (Some((index, _)), _) => Ok(index),
            // With so few columns, a title cannot be told from a header whose rows have an unquoted delimiter.
            (_, Some((index, row))) if row.filled().any(is_numeric) || (index > 0 && width < 3) => {
                Err(format!(
                    "line {} may be data, not column names; add a header row, or set --header-line",
                    row.line
                ))
            }
            (_, first) => Ok(first.map_or(0, |(index, _)| index)),
        }
    }

    /// Keeps every digit.
    fn json_number(&self, cell: &str) -> Result<String, &'static str> {
        if cell.is_empty() {
            return Ok("null".into());
        }
        let scientific = cell.replace(',', ".");
        if cell.contains(['e', 'E']) && scientific.parse::<serde_json::Number>().is_ok() {
            return Ok(scientific);
        }
        let (sign, unsigned) = cell.strip_prefix(['-', '−']).map_or(("", cell), |rest| ("-", rest));
        let split = match &self.decimal {
            Some(separator) => unsigned.split_once(separator.as_str()),
            None => unsigned.rsplit_once(['.', ',']),
        };
        let (whole, fraction) = split.map_or((unsigned, None), |(whole, fraction)| (whole, Some(fraction)));
        if self.decimal.is_none() && whole != "0" && fraction.is_some_and(|digits| digits.len() == 3) {
            return Err("which is ambiguous; set --decimal");
        }
        let groups: Vec<&str> = whole.split(['.', ',', ' ', '\'', '’', '\u{a0}', '\u{202f}']).collect();
        let is_digits = |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let is_valid = groups.iter().chain(&fraction).all(is_digits)
            && groups.iter().skip(1).all(|group| group.len() == 3)
            && (whole == "0" || !whole.starts_with('0'));
        let fraction = fraction.map(|digits| format!(".{digits}")).unwrap_or_default();
        is_valid
            .then(|| format!("{sign}{}{fraction}", groups.concat()))
            .ok_or("which is not a plain number; reformat the column, or leave out --number")
    }
}
