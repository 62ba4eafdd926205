//! Gives offline commands access to partition tables.
//!
//! Some functions check, read and copy the tables without loading their partitions. The others let a command read the
//! partitions of a paged state, a few at a time.
//!
//! The command loads what it is about to read, on its own thread, and releases it afterwards. It uses the daemon's
//! loads and evictions, so a loaded partition looks as if it had always been in memory. In a state without tables,
//! nothing is loaded or released. Every error is that of an unreadable table.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use comb_storage::engine::tables::{Directory, copies, manifest_of};
use comb_storage::engine::{Layout, Table, check_copy};
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::ledger::Operation;
use comb_storage::format::record::Record;
use comb_storage::format::table::{IdSet, LetterRow, PartitionRow, TableFile, is_letter};
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};
use comb_storage::types::{FileNumber, LogId, Offset, PartitionId, QueueId, Seq};

use crate::protocol::step::{Wait, Wanted};
use crate::state::State;
use crate::state::ledger::report::linked_deliveries;

const CHUNK_BYTES: usize = 1 << 20;

/// Loads the partitions of the queues that have a contract, unless their summary counts their messages.
///
/// # Errors
/// A table is unreadable.
pub fn load_contracted(state: &mut State) -> io::Result<()> {
    let groups = state.ledger.contracts.keys().filter_map(|group| state.groups.get(group));
    for queue in groups.map(|group| group.queue).collect::<Vec<_>>() {
        state.update_summary(queue);
        state.uncounted(queue).iter().try_for_each(|id| state.will_change(id)).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Whether a stored partition has messages in a segment.
#[must_use]
pub fn is_stored_in(state: &State, segment: FileNumber) -> bool {
    state.store.queues.values().any(|stored| stored.summary.segments.contains_key(&segment))
}

/// Like [`copy_tables`], for a checkpoint in the directory that has the tables.
pub fn list_tables(state: &mut State, active_segment: FileNumber) -> Vec<Record<'static>> {
    state.freeze_tables(active_segment).records().collect()
}

/// Copies the tables of a state. Returns the first records of its checkpoint, which a snapshot of the unchanged state
/// completes.
///
/// # Errors
/// A table cannot be read or written.
pub fn copy_tables(
    state: &mut State,
    active_segment: FileNumber,
    fs: &impl Fs,
    to: &Layout,
) -> io::Result<Vec<Record<'static>>> {
    let manifest = state.freeze_tables(active_segment);
    for table in state.store.tables().filter(|table| manifest.files.contains(&table.file)) {
        let [first, second] = to.table(table.file.number).map(|path| fs.open(&path, OpenMode::Create));
        let files = [first?, second?];
        for position in (0..table.file.bytes).step_by(CHUNK_BYTES) {
            let chunk = AlignedBuf::from(&*table.read_valid(position, CHUNK_BYTES)?);
            files.iter().try_for_each(|file| file.write_at(position, &chunk))?;
        }
        files.iter().try_for_each(FsFile::sync_data)?;
    }
    fs.sync_dir(&to.dir(FileKind::Checkpoint))?;
    Ok(manifest.records().collect())
}

/// The two copies of a partition table.
#[derive(Debug)]
pub struct TableFiles {
    /// Where they should be.
    pub paths: [PathBuf; 2],
    /// The size that each should have.
    pub bytes: u64,
    table: Arc<Table>,
    live: IdSet,
}

impl TableFiles {
    fn new(fs: &impl Fs, layout: &Layout, file: TableFile, live: IdSet) -> TableFiles {
        TableFiles {
            paths: layout.table(file.number),
            bytes: file.bytes,
            table: Table::new(&Directory::new(fs, layout), file),
            live,
        }
    }

    /// The tables that a checkpoint needs; none if it is unreadable.
    pub fn listed(fs: &impl Fs, layout: &Layout, log: LogId, checkpoint: Seq) -> Vec<TableFiles> {
        let manifest =
            manifest_of(fs, layout, log, checkpoint).ok().and_then(|encoded| encoded.decode().ok());
        manifest
            .into_iter()
            .flat_map(|it| it.tables)
            .map(|(file, live)| TableFiles::new(fs, layout, file, live))
            .collect()
    }

    /// The tables of which the directory has a copy.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn present(fs: &impl Fs, layout: &Layout) -> io::Result<Vec<TableFiles>> {
        let mut found = copies(fs, layout)?;
        found.sort_by(|one, other| other.cmp(one));
        found.dedup_by_key(|(number, _)| *number);
        let open = |(number, bytes)| {
            TableFiles::new(fs, layout, TableFile { number, bytes, rows: 0 }, IdSet::default())
        };
        Ok(found.into_iter().map(open).collect())
    }

    /// The invalid copies, each with the bytes that were verified and the error.
    pub fn check(&self, fs: &impl Fs) -> Vec<(PathBuf, u64, io::Error)> {
        let check = |path: &PathBuf| {
            let (mut reached, file) = (0, fs.open(path, OpenMode::Read));
            let error = file
                .and_then(|file| check_copy(&file, self.table.file.number, self.bytes, 0, |at| reached = at))
                .err()?;
            Some((path.clone(), reached, error))
        };
        self.paths.iter().filter_map(check).collect()
    }

    /// Whether every block is valid in at least one copy.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.table.check_complete().is_ok()
    }

    /// The numbers of partitions and of dead letters that the checkpoint needs from it and that neither copy has.
    #[must_use]
    pub fn lost_rows(&self) -> (u64, u64) {
        let mut lost = self.live.clone();
        for (id, _) in self.table.rows().flatten() {
            lost.remove(PartitionId(id));
        }
        let letters = lost.iter().filter(|key| is_letter(*key)).count() as u64;
        (lost.len() - letters, letters)
    }

    /// Passes on the records of every readable row, including outdated ones.
    ///
    /// # Errors
    /// The first error of `each`.
    pub fn each_record<E>(&self, mut each: impl FnMut(&Record<'_>) -> Result<(), E>) -> Result<(), E> {
        for (id, bytes) in self.table.rows().flatten() {
            if is_letter(PartitionId(id)) {
                LetterRow::decode(&bytes)
                    .map_or(Ok(()), |row| each(&Record::Delta(Delta::DeadLetter(row.def))))?;
                continue;
            }
            let Ok(row) = PartitionRow::decode(PartitionId(id), &bytes) else { continue };
            each(&Record::Delta(Delta::Partition(row.def.clone())))?;
            row.records.iter().try_for_each(&mut each)?;
        }
        Ok(())
    }
}

fn load(state: &mut State, needed: Result<(), Wait>) -> io::Result<()> {
    match needed {
        Err(Wait::Tables(wanted)) => state.read_now(&wanted).map_err(io::Error::other),
        _ => Ok(()),
    }
}

/// Brings partitions into memory.
pub fn load_partitions(state: &mut State, ids: &[PartitionId]) -> io::Result<()> {
    load(state, state.need(ids.iter().copied()))
}

/// Brings a partition into memory by its name, and returns its id if it exists.
pub fn load_named(state: &mut State, queue: &str, name: &str) -> io::Result<Option<PartitionId>> {
    load(state, state.need_named([(queue, name)]))?;
    Ok(state.queue_named(queue).and_then(|queue| state.resident_named(queue, name)))
}

/// Brings the dead letters of an operation's report into memory.
pub fn load_letters(state: &mut State, operation: &Operation) -> io::Result<()> {
    linked_deliveries(operation).try_for_each(|delivery| {
        // Only the partition knows the rows of its dead letters.
        load_partitions(state, &[delivery.partition])?;
        load(state, state.need_letters_of(delivery.partition, delivery.offset))
    })
}

/// Removes all stored partitions from memory. From now on the state may only be read, and not be copied.
pub fn release_partitions(state: &mut State) {
    state.store.is_read_only = true;
    state.store.limits.fix(0);
    while state.evict_partitions(|_, _| true) {}
}

/// Whether a partition is in a table and not in memory.
#[must_use]
pub fn is_on_disk(state: &State, id: PartitionId) -> bool {
    state.is_cold(id)
}

/// The queue, the name and the next offset of a partition, without loading it.
pub fn peek_partition(state: &State, id: PartitionId) -> io::Result<Option<(QueueId, String, Offset)>> {
    if !state.is_cold(id) {
        return Ok(state.resident(id).map(|it| (it.queue, it.name.to_string(), it.next)));
    }
    let queries = state.queries(&Wanted { ids: vec![id], ..Wanted::default() });
    let Some((_, row)) = queries.iter().flat_map(|query| query.run().rows).next() else { return Ok(None) };
    let row = row?;
    let def = PartitionRow::decode(id, &row).map_err(io::Error::other)?.def;
    Ok(Some((def.queue, def.name.to_owned(), def.next)))
}

/// For each segment, the partitions that have messages in it.
#[derive(Debug)]
pub struct PartitionsBySegment(BTreeMap<FileNumber, IdSet>);

impl PartitionsBySegment {
    /// Reads all tables once. Unreadable rows are skipped.
    #[must_use]
    pub fn new(state: &State) -> PartitionsBySegment {
        let mut all = BTreeMap::<FileNumber, IdSet>::new();
        state.all_spans().for_each(|(id, span)| _ = all.entry(span.segment).or_default().insert(id));
        PartitionsBySegment(all)
    }

    /// Those of one segment, in ascending order.
    #[must_use]
    pub fn of(&self, segment: FileNumber) -> Vec<PartitionId> {
        self.0.get(&segment).map(|ids| ids.iter().collect()).unwrap_or_default()
    }
}
