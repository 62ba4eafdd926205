//! Presents a checkpoint that refers to partition tables as one that holds all partitions itself.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::Directory;
use super::read::Table;
use crate::format::attribute::Attribute;
use crate::format::delta::{Delta, PartitionDef};
use crate::format::record::Record;
use crate::format::table::manifest::{EncodedManifest, SpanList};
use crate::format::table::row::PartitionRow;
use crate::types::{LogTime, Offset, PartitionId, QueueId, WallTime};

/// For salvage: what the log tells about a partition whose row is lost.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Remnant {
    pub(crate) start: Offset,
    pub(crate) next: Offset,
    pub(crate) last_created: WallTime,
    pub(crate) last_logged: LogTime,
}

pub(crate) type Remnants = Arc<BTreeMap<PartitionId, Remnant>>;

impl Remnant {
    pub(crate) fn name(id: PartitionId) -> String {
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
    /// If set, a lost row is replaced instead of being an error.
    remnants: Option<Remnants>,
}

impl Expander {
    pub(crate) fn new(directory: Directory, remnants: Option<Remnants>) -> Expander {
        Expander { directory, remnants, manifest: EncodedManifest::default() }
    }

    pub(crate) fn push<E: From<io::Error>>(
        &mut self,
        record: &Record<'_>,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        match record {
            _ if self.manifest.collect(record) => Ok(()),
            Record::Attribute(attribute) if attribute.kind == SpanList::KIND => Ok(()),
            // Partitions follow their queues and groups, and precede everything that refers to them.
            Record::Delta(
                Delta::NextIds { .. } | Delta::SegmentsDropped { .. } | Delta::Queue(_) | Delta::Group(_),
            ) => each(record),
            _ => self.finish(each).and_then(|()| each(record)),
        }
    }

    /// Passes on the stored partitions, unless that has happened. Call it after the last record.
    pub(crate) fn finish<E: From<io::Error>>(
        &mut self,
        each: &mut impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.manifest.files.is_empty() {
            return Ok(());
        }
        let manifest = std::mem::take(&mut self.manifest).decode().map_err(io::Error::other)?;
        for (file, mut live) in manifest.tables {
            let table = Table::new(&self.directory, file);
            let mut failure = None;
            for entry in table.rows() {
                match entry {
                    Ok((id, bytes)) if live.remove(PartitionId(id)) => {
                        let row = PartitionRow::decode(PartitionId(id), &bytes)
                            .map_err(|error| table.invalid(error))?;
                        each(&Record::Delta(Delta::Partition(row.def.clone())))?;
                        row.records.iter().try_for_each(&mut *each)?;
                    }
                    Ok(_) => {}
                    // It matters only if the block has a current row.
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(remnants) = &self.remnants {
                for (queue, summary) in &manifest.summaries {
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
