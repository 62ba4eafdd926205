//! Writes a partition table in bounded steps, from rows in memory or from other tables.

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::Directory;
use super::read::{Table, TableScan};
use super::rows::Rows;
use crate::format::index::Filter;
use crate::format::table::ids::IdSet;
use crate::format::table::manifest::TableFile;
use crate::format::table::{Builder, Section, id_of_value, id_value};
use crate::io::{AlignedBuf, FsFile, OpenMode};
use crate::types::PartitionId;

/// A step of a merge ends after this many entries or bytes.
const STEP_ENTRIES: usize = 32_768;
const STEP_BYTES: usize = 1 << 20;
/// The estimated bytes per row for its entry in the names section and its share of the Bloom filter.
const NAME_BYTES: u64 = 16;

/// An input table of a merge, with the set of its rows that are still live.
struct MergeInput {
    table: Arc<Table>,
    live: IdSet,
    scan: Option<TableScan>,
    head: Option<(u64, Bytes)>,
}

enum RowSource {
    Rows(Rows),
    Tables(Section, Vec<MergeInput>),
}

/// A durable table and its filter.
pub type Written = (Arc<Table>, Filter);

/// A table that is being written. Dropping the writer removes the files, unless the table is complete.
pub struct TableWriter {
    directory: Directory,
    /// The table's number, row count and size. The size is an estimate until the table is complete.
    pub file: TableFile,
    source: RowSource,
    builder: Builder,
    filter: Option<Filter>,
    /// The number of rows and the number of names that have been written.
    counts: [u64; 2],
    /// The error of the last input block that could not be read.
    skipped: Option<io::Error>,
    copies: Vec<Box<dyn FsFile>>,
}

impl fmt::Debug for TableWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl TableWriter {
    fn new(directory: &Directory, file: TableFile, source: RowSource) -> Self {
        let (directory, builder) = (directory.clone(), Builder::new(file.number));
        TableWriter {
            directory,
            file,
            source,
            builder,
            filter: None,
            counts: [0; 2],
            skipped: None,
            copies: Vec::new(),
        }
    }

    pub fn of_rows(directory: &Directory, number: u64, source: Rows) -> Self {
        let rows = source.len() as u64;
        let file = TableFile { number, rows, bytes: source.bytes() as u64 + rows * NAME_BYTES };
        TableWriter::new(directory, file, RowSource::Rows(source))
    }

    pub fn of_tables(directory: &Directory, number: u64, tables: Vec<(Arc<Table>, IdSet)>) -> Self {
        let rows = tables.iter().map(|(_, live)| live.len()).sum();
        let bytes =
            tables.iter().map(|(table, live)| table.file.bytes / table.file.rows.max(1) * live.len()).sum();
        let inputs =
            tables.into_iter().map(|(table, live)| MergeInput { table, live, scan: None, head: None });
        TableWriter::new(
            directory,
            TableFile { number, rows, bytes },
            RowSource::Tables(Section::Rows, inputs.collect()),
        )
    }

    pub(super) fn is_merge(&self) -> bool {
        matches!(self.source, RowSource::Tables(..))
    }

    pub(super) fn reads(&self, table: u64) -> bool {
        matches!(&self.source, RowSource::Tables(_, inputs) if inputs.iter().any(|it| it.table.file.number == table))
    }

    pub(super) fn has_begun(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Writes the next part, and returns the table once it is durable. A table of rows from memory takes one step.
    pub fn step(&mut self) -> io::Result<Option<Written>> {
        // Dropping an unfinished writer deletes the files that it has created.
        assert!(!self.reads(self.file.number), "invariant violated: a merge would replace its own input");
        for path in self.directory.layout.table(self.file.number).iter().skip(self.copies.len()) {
            self.copies.push(self.directory.fs.open_file(path, OpenMode::Create)?);
        }
        // Size the Bloom filter for 16 bits per name.
        let size = u32::try_from(self.file.rows * 4 / 3).unwrap_or(u32::MAX);
        let mut filter = self.filter.take().unwrap_or_else(|| Filter::for_messages(size));
        if let RowSource::Rows(rows) = &mut self.source {
            let rows = std::mem::take(rows);
            self.add_rows(rows, &mut filter)?;
        } else if !self.merge_some(&mut filter)? {
            self.filter = Some(filter);
            return self.flush().map(|_| None);
        }
        if self.counts != [self.file.rows; 2] {
            return Err(self.skipped.take().unwrap_or_else(|| {
                io::Error::other(
                    "the merged tables lack partitions that they should have; run `combctl verify`",
                )
            }));
        }
        self.builder.finish(filter.bytes());
        self.file.bytes = self.flush()?;
        self.copies.iter().try_for_each(|copy| copy.sync_data())?;
        self.directory.fs.sync_directory(&self.directory.path())?;
        self.copies.clear();
        Ok(Some((Table::new(&self.directory, self.file), filter)))
    }

    fn add_rows(&mut self, rows: Rows, filter: &mut Filter) -> io::Result<()> {
        let mut entries = Vec::with_capacity(rows.len());
        for chunk in rows.into_chunks() {
            for (id, hash, row) in chunk.iter() {
                self.builder.push(Section::Rows, id.0, row);
                entries.push((id, hash));
            }
            if self.builder.pending_bytes() >= STEP_BYTES {
                self.flush()?;
            }
        }
        entries.sort_unstable_by_key(|(_, hash)| *hash);
        for (id, hash) in &entries {
            let (value, length) = id_value(*id);
            self.builder.push(Section::Names, *hash, value.split_at(length).0);
            filter.insert(*hash);
        }
        self.counts = [entries.len() as u64; 2];
        Ok(())
    }

    /// Merges a bounded number of entries. Returns whether all inputs are exhausted.
    fn merge_some(&mut self, filter: &mut Filter) -> io::Result<bool> {
        let RowSource::Tables(section, inputs) = &mut self.source else { return Ok(true) };
        // Skip an unreadable block, because it may hold only outdated rows. If it held live ones, the final count check
        // fails.
        let mut next = |scan: &mut TableScan| loop {
            match scan.next() {
                Ok(entry) => break entry,
                Err(error) => self.skipped = Some(error),
            }
        };
        for input in inputs.iter_mut().filter(|input| input.scan.is_none()) {
            input.head = next(input.scan.insert(input.table.scan(*section)?));
        }
        for _ in 0..STEP_ENTRIES {
            let heads = inputs.iter_mut().filter_map(|input| Some((input.head.as_ref()?.0, input)));
            let Some((key, MergeInput { live, scan: Some(scan), head, .. })) =
                heads.min_by_key(|(key, _)| *key)
            else {
                inputs.iter_mut().for_each(|input| input.scan = None);
                return Ok(std::mem::replace(section, Section::Names) == Section::Names);
            };
            let (_, value) = std::mem::replace(head, next(scan)).unwrap_or_default();
            match *section {
                Section::Rows if live.contains(PartitionId(key)) => self.counts[0] += 1,
                Section::Names if live.contains(id_of_value(&value)) => {
                    self.counts[1] += 1;
                    filter.insert(key);
                }
                _ => continue,
            }
            self.builder.push(*section, key, &value);
            if self.builder.pending_bytes() >= STEP_BYTES {
                break;
            }
        }
        Ok(false)
    }

    /// Writes the pending blocks to both copies, and returns the size of the file so far.
    fn flush(&mut self) -> io::Result<u64> {
        let (mut position, bytes) = self.builder.take();
        for part in bytes.chunks(STEP_BYTES).map(AlignedBuf::from) {
            self.copies.iter().try_for_each(|copy| copy.write_at(position, &part))?;
            position += part.len() as u64;
        }
        Ok(position)
    }
}

impl Drop for TableWriter {
    fn drop(&mut self) {
        // If the removal fails, the next start removes the file.
        self.copies.iter().for_each(|copy| drop(self.directory.fs.remove_file(copy.path())));
    }
}
