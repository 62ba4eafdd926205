//! Presents a checkpoint that refers to partition tables as one that holds all partitions itself.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::Directory;
use super::read::Table;
use crate::format::attribute::Attribute;
use crate::format::delta::{Delta, PartitionDef};
use crate::format::record::Record;
use crate::format::table::ids::IdSet;
use crate::format::table::letters::{END, FIRST_LETTER, LetterRow, is_letter};
use crate::format::table::manifest::{EncodedManifest, SpanList, TableFile};
use crate::format::table::row::PartitionRow;
use crate::format::table::summary::Summary;
use crate::types::{LogTime, Offset, PartitionId, QueueId, WallTime};

/// What salvage can infer from the log about a partition whose table row is lost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Remnant {
    pub start: Offset,
    pub next: Offset,
    pub last_created: WallTime,
    pub last_logged: LogTime,
}

pub type Remnants = Arc<BTreeMap<PartitionId, Remnant>>;

impl Remnant {
    pub fn name(id: PartitionId) -> String {
        format!("salvaged-{id}")
    }

    fn def(self, partition: PartitionId, queue: QueueId, name: &str) -> PartitionDef<'_> {
        let Remnant { start, next, last_created, last_logged } = self;
        PartitionDef {
            partition,
            queue,
            name,
            created: last_created,
            start,
            next,
            last_created,
            last_logged,
            dead_letters_of: None,
            lane_of: None,
        }
    }
}

/// Takes the records of a checkpoint, and passes on those of the equivalent checkpoint without tables.
pub(crate) struct Expander {
    directory: Directory,
    manifest: EncodedManifest,
    /// The dead letters in tables. They are emitted last, because their partitions can be defined later in the
    /// checkpoint.
    letters: Vec<(TableFile, IdSet)>,
    /// If set, a lost row is not an error: a partition is replaced by its remnant, and a dead letter is left out.
    remnants: Option<Remnants>,
}

impl Expander {
    pub(crate) fn new(directory: Directory, remnants: Option<Remnants>) -> Expander {
        Expander { directory, remnants, manifest: EncodedManifest::default(), letters: Vec::new() }
    }

    pub(crate) fn push<E: From<io::Error>>(
        &mut self,
        record: &Record<'_>,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        match record {
            _ if self.manifest.collect(record) => Ok(()),
            Record::Attribute(attribute) if attribute.kind == SpanList::KIND => Ok(()),
            // Emit the tables' partitions after the queues and consumer groups, and before any record that can refer to
            // them.
            Record::Delta(
                Delta::NextIds { .. } | Delta::SegmentsDropped { .. } | Delta::Queue(_) | Delta::Group(_),
            ) => each(record),
            _ => self.partitions(each).and_then(|()| each(record)),
        }
    }

    /// Emits the table rows that have not been emitted yet. Call it after the last record.
    pub(crate) fn finish<E: From<io::Error>>(
        &mut self,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.partitions(each)?;
        let letters = std::mem::take(&mut self.letters);
        self.rows(letters, &BTreeMap::new(), each)
    }

    /// Emits the partitions that are stored in tables. Only the first call after the manifest does anything.
    fn partitions<E: From<io::Error>>(
        &mut self,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.manifest.files.is_empty() {
            return Ok(());
        }
        let mut manifest = std::mem::take(&mut self.manifest).decode().map_err(io::Error::other)?;
        for (file, live) in &mut manifest.tables {
            let mut letters = live.clone();
            live.remove_range(FIRST_LETTER..=END);
            letters.remove_all(live);
            self.letters.push((*file, letters));
        }
        self.rows(manifest.tables, &manifest.summaries, each)
    }

    fn rows<E: From<io::Error>>(
        &self,
        tables: Vec<(TableFile, IdSet)>,
        summaries: &BTreeMap<QueueId, Summary>,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        for (file, mut live) in tables.into_iter().filter(|(_, live)| !live.is_empty()) {
            let table = Table::new(&self.directory, file);
            let mut failure = None;
            for entry in table.rows() {
                match entry {
                    Ok((id, bytes)) if is_letter(PartitionId(id)) && live.remove(PartitionId(id)) => {
                        let row = LetterRow::decode(&bytes).map_err(|error| table.invalid(error))?;
                        each(&Record::Delta(Delta::DeadLetter(row.def)))?;
                    }
                    Ok((id, bytes)) if live.remove(PartitionId(id)) => {
                        let row = PartitionRow::decode(PartitionId(id), &bytes)
                            .map_err(|error| table.invalid(error))?;
                        each(&Record::Delta(Delta::Partition(row.def.clone())))?;
                        row.records.iter().try_for_each(&mut *each)?;
                    }
                    Ok(_) => {}
                    // An unreadable block is an error only if a live row turns out to be missing below.
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(remnants) = &self.remnants {
                for (queue, summary) in summaries {
                    for id in summary.stored.intersection(&live).iter() {
                        let (remnant, name) =
                            (remnants.get(&id).copied().unwrap_or_default(), Remnant::name(id));
                        each(&Record::Delta(Delta::Partition(remnant.def(id, *queue, &name))))?;
                    }
                }
            } else if let Some(id) = live.first() {
                return Err(failure
                    .unwrap_or_else(|| table.invalid(format!("partition {id} is missing")))
                    .into());
            }
        }
        Ok(())
    }
}
