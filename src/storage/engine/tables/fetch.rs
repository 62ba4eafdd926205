//! Reads a batch of partitions from partition tables, by id or by name, on an I/O thread.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::read::Table;
use crate::format::table::{Section, id_of_value};
use crate::io::ReadAt;
use crate::sync::Mutex;
use crate::types::PartitionId;

/// What to read from one table.
#[derive(Debug)]
pub struct TableQuery {
    pub table: Arc<Table>,
    pub ids: Vec<PartitionId>,
    /// The hashes of the partition names to find, sorted and without duplicates.
    pub names: Vec<u64>,
    /// Whether `names` has already been checked against the table's Bloom filter.
    pub is_filtered: bool,
}

/// The results of a query on one table. A newer table or the state in memory can supersede its rows.
#[derive(Debug)]
pub struct TableHits {
    pub table: u64,
    pub names: Vec<(u64, io::Result<PartitionId>)>,
    /// The row of each requested id and of each name that was found, in ascending order of ids.
    pub rows: Vec<(PartitionId, io::Result<Bytes>)>,
}

impl TableQuery {
    pub fn run(&self) -> TableHits {
        let (table, mut hashes, mut names) = (&self.table, self.names.clone(), Vec::new());
        if !self.is_filtered {
            table.retain_possible(&mut hashes);
        }
        table.get_all(Section::Names, &hashes, |hash, value| {
            names.push((hash, value.map(|value| id_of_value(&value))))
        });
        let named = names.iter().filter_map(|(_, id)| id.as_ref().ok());
        let (mut ids, mut found): (Vec<u64>, _) =
            (self.ids.iter().chain(named).map(|id| id.0).collect(), Vec::new());
        ids.sort_unstable();
        ids.dedup();
        // Copy each row, so that it does not keep its whole block in memory.
        table.get_all(Section::Rows, &ids, |id, row| {
            found.push((id, row.map(|row| Bytes::copy_from_slice(&row))))
        });
        let mut found = found.into_iter().peekable();
        let rows = ids.into_iter().map(|id| {
            let missing = || Err(table.invalid(format!("partition {id} is missing; run `combctl verify`")));
            (PartitionId(id), found.next_if(|(key, _)| *key == id).map_or_else(missing, |(_, row)| row))
        });
        TableHits { table: table.file.number, names, rows: rows.collect() }
    }
}

/// The results of a batch.
#[derive(Clone, Default)]
pub struct Fetched(Arc<Mutex<Option<Option<Vec<TableHits>>>>>);

impl Fetched {
    pub fn has_ended(&self) -> bool {
        self.0.lock().is_some()
    }

    /// `Some` once the batch has ended, and `Some(None)` if no thread could run it.
    pub fn take(&self) -> Option<Option<Vec<TableHits>>> {
        self.0.lock().take()
    }
}

/// Adapts a batch of queries to the ring's read interface. The ring calls `read_at` on an I/O thread.
struct FetchJob(Vec<TableQuery>, Fetched);

impl ReadAt for FetchJob {
    fn read_at(&self, _: u64, _: usize) -> io::Result<Bytes> {
        let hits = self.0.iter().map(TableQuery::run).collect();
        *self.1.0.lock() = Some(Some(hits));
        Ok(Bytes::new())
    }

    fn path(&self) -> &Path {
        Path::new("partition tables")
    }
}

impl Drop for FetchJob {
    fn drop(&mut self) {
        self.1.0.lock().get_or_insert(None);
    }
}

/// Returns a job that runs the queries when an I/O thread calls its `read_at`, and the place where its result will be.
pub(in crate::engine) fn job(queries: Vec<TableQuery>) -> (Arc<dyn ReadAt>, Fetched) {
    let fetched = Fetched::default();
    (Arc::new(FetchJob(queries, fetched.clone())), fetched)
}
