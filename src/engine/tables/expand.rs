//! Presents a checkpoint that refers to partition tables as one that holds all partitions itself.

use std::io;

use super::Directory;
use super::read::Table;
use crate::format::attribute::Attribute;
use crate::format::delta::Delta;
use crate::format::record::Record;
use crate::format::table::Section;
use crate::format::table::manifest::{EncodedManifest, SpanList};
use crate::format::table::row::PartitionRow;
use crate::types::PartitionId;

/// Takes the records of a checkpoint, and passes on those of the equivalent checkpoint without tables.
pub(crate) struct Expander {
    directory: Directory,
    manifest: EncodedManifest,
}

impl Expander {
    pub(crate) fn new(directory: Directory) -> Expander {
        Expander { directory, manifest: EncodedManifest::default() }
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
        for (file, mut live) in std::mem::take(&mut self.manifest).decode().map_err(io::Error::other)?.tables
        {
            let table = Table::new(&self.directory, file);
            let (mut scan, mut failure) = (table.scan(Section::Rows)?, None);
            while let Some(entry) = scan.next().transpose() {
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
            if let Some(id) = live.first() {
                return Err(failure
                    .unwrap_or_else(|| table.invalid(format!("partition {id} is missing")))
                    .into());
            }
        }
        Ok(())
    }
}
