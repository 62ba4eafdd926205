//! Loads the checkpoint from which replay starts, and compares rebuilt indexes with its spans.
//!
//! A start normally takes the spans from the index files, and notices a gap in a partition. A checkpoint with partition
//! tables supplies the spans itself, and only records how many messages each segment has. An outdated copy of a segment
//! can have as many, from writes that were later discarded. Its rebuilt index is therefore checked span by span.

use std::collections::BTreeMap;
use std::path::Path;

use super::error::LoadError;
use super::marks::{Mark, hit};
use super::{Recovery, RecoveryError};
use crate::engine::machine::{Impossible, Machine};
use crate::engine::reasons::RecordFile;
use crate::engine::tables::Directory;
use crate::engine::tables::expand::Expander;
use crate::format::checkpoint::{CheckpointInfo, Decoder};
use crate::format::file_header::FileKind;
use crate::format::record::Record;
use crate::format::table::manifest::EncodedManifest;
use crate::format::table::row::StoredSpan;
use crate::io::{Fs, FsFile, OpenMode, ReadAt};
use crate::log::sealed::{IndexError, Sealed};
use crate::types::{FileNumber, Offset, PartitionId, Seq};

/// The maximum number of index files that the check keeps open.
const OPEN_MAX: usize = 16;

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    /// Loads the newest checkpoint, or the older one if the newest is unusable. It verifies both, and lists the valid
    /// ones in `checkpoints`.
    pub(super) fn restore_checkpoint(&mut self) -> Result<(), RecoveryError> {
        let block = self.superblock.0;
        if block.checkpoint == Seq(0) {
            if let Some(first) = self.cursors.first()
                && first.number != FileNumber(1)
            {
                return Err(RecoveryError::MissingFile {
                    path: self.layout.path(FileKind::Cursor, FileNumber(1)),
                    why: "there is no checkpoint, so every cursor file is needed".to_owned(),
                });
            }
            hit(Mark::NoCheckpoint);
            return Ok(());
        }
        let mut failure = None;
        for seq in [block.checkpoint, block.previous_checkpoint] {
            if seq == Seq(0) || (seq == block.checkpoint && self.is_newest_unread) {
                continue;
            }
            let path = self.layout.checkpoint(seq);
            let loaded = self.load_checkpoint(&path, seq);
            self.checks.result()?;
            match loaded {
                Ok(info) => {
                    if self.checkpoint.is_none() {
                        let newest = seq == block.checkpoint;
                        hit(if newest { Mark::CheckpointNewest } else { Mark::CheckpointOlder });
                        self.last_seq = seq;
                        self.log_time = info.log_time;
                        self.report.checkpoint = seq;
                        self.durable_seq = self.durable_seq.max(info.until);
                        self.checkpoint = Some(info);
                    }
                    self.checkpoints.insert(0, (seq, FileNumber(info.cursor_file)));
                }
                Err(LoadError::Decode(error)) if crate::format::checkpoint::is_from_newer_build(&error) => {
                    return Err(RecoveryError::Newer { path, error });
                }
                Err(error) => {
                    hit(Mark::CheckpointDamaged);
                    self.is_newest_unread |= seq == block.checkpoint && matches!(error, LoadError::Io(_));
                    tracing::error!("checkpoint {} cannot be used: {error}", path.display());
                    failure.get_or_insert(RecoveryError::Checkpoint { path, error: error.to_string() });
                }
            }
        }
        match (self.checkpoint, failure) {
            (None, Some(error)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Verifies a whole checkpoint file, and then applies its records unless another checkpoint is already loaded.
    fn load_checkpoint(&mut self, path: &Path, seq: Seq) -> Result<CheckpointInfo, LoadError> {
        let file = self.fs.open(path, OpenMode::Read)?;
        let read = |position, bytes| file.read_at(position, bytes).map_err(LoadError::from);
        let mut decoder = Decoder::new(read, file.bytes()?, self.superblock.0.log, seq)?;
        let info = *decoder.info();
        if self.checkpoint.is_none() {
            let mut machine = M::default();
            machine.set_log(self.superblock.0.log);
            // The records were captured at different times while commits continued. The state becomes consistent only
            // when replay reaches `info.until`.
            machine.set_catching_up(true);
            let reasons = self.checks.guard.long_reasons();
            let keeps_tables = self.checks.guard.prepare(&mut machine);
            let (mut manifest, mut expander) = (
                EncodedManifest::default(),
                Expander::new(Directory::new(self.fs, self.layout), self.checks.guard.remnants()),
            );
            let apply = |machine: &mut M, record: &Record<'_>| -> Result<(), LoadError> {
                machine.apply_record(record)?;
                machine.forget_notes();
                Ok(())
            };
            self.has_spans = false;
            let mut tables = Vec::new();
            decoder.for_each_located(|record, end| {
                self.checks.check(&mut machine)?;
                if !keeps_tables {
                    expander.push(record, &mut |record| apply(&mut machine, record))?;
                } else if !manifest.collect(record) {
                    if !manifest.files.is_empty() {
                        tables.clone_from(&manifest.files);
                        self.checks.guard.open_tables(
                            &mut machine,
                            std::mem::take(&mut manifest).decode()?,
                            info.segment,
                        )?;
                        self.has_spans = true;
                    }
                    apply(&mut machine, record)?;
                }
                reasons.place(&mut machine, record, RecordFile::Checkpoint(seq), end);
                Ok(())
            })?;
            expander.finish(&mut |record| apply(&mut machine, record))?;
            self.machine = machine;
            self.tables = if seq == self.superblock.0.checkpoint { tables } else { Vec::new() };
            self.checkpoint_bytes = decoder.header().file_bytes;
        }
        Ok(info)
    }

    pub(super) fn check_rebuilt(&mut self) -> Result<(), RecoveryError> {
        if !self.has_spans || self.rebuilt.is_empty() {
            return Ok(());
        }
        let mut open = BTreeMap::new();
        let mut first_missing = |partition: PartitionId,
                                 span: &StoredSpan|
         -> Result<Option<Offset>, IndexError> {
            if self.rebuilt.binary_search(&span.segment).is_err() || self.machine.is_dropped(span.segment) {
                return Ok(None);
            }
            if open.len() == OPEN_MAX {
                open.pop_first();
            }
            let index = match open.get_mut(&span.segment) {
                Some(known) => known,
                None => {
                    let file = self.fs.open(&self.layout.index(span.segment), OpenMode::Cached)?;
                    open.entry(span.segment).or_insert(Sealed::open(
                        file,
                        self.superblock.0.log,
                        span.segment,
                    )?)
                }
            };
            let mut next = span.base;
            while next < span.end
                && let Some(row) = index.span(partition, next)?
            {
                next = row.end;
            }
            Ok((next < span.end).then_some(next))
        };
        let found = self.checks.guard.spans(&self.machine).find_map(|(partition, span)| {
            Some((partition, span.segment, first_missing(partition, &span).transpose()?))
        });
        let Some((partition, segment, missing)) = found else { return Ok(()) };
        let offset = missing.map_err(|error| RecoveryError::index(self.layout.index(segment), error))?;
        Err(self.incomplete(Impossible::Record(format!(
            "message {offset} of partition {partition} is missing: segment {segment} was truncated or replaced by an older copy"
        ))))
    }
}
