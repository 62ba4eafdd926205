//! Compares an image with the local files: which segments can stay, whether the rest fits, and whether a received
//! file may replace the local one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use comb_storage::engine::export::{ImageFile, Import, log_files, open_walk};
use comb_storage::engine::{
    Content, FrameId, Layout, ValidPrefix, check_copy, history, indexed_runs, is_valid_stub, open_checkpoint,
    superblock,
};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, remove_if_there};
use comb_storage::types::{FileNumber, Seq};

use super::incoming::{Manifest, incoming};
use crate::replication::messages::Context;

/// Where a complete segment is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    InPlace { has_index: bool },
    Incoming,
}

pub(super) enum Examined {
    Unusable,
    Usable(Kept),
    /// The donor's copy must have this frame too. If it has, a complete local copy is kept.
    Unconfirmed(Option<Kept>, FrameId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Valid,
    Corrupt,
    /// It lacks a commit that the local file has.
    Diverged,
}

pub(super) struct Plan<F> {
    cx: Context<F>,
    pub(super) image: u64,
    pub(super) manifest: Manifest,
    block: Superblock,
    /// Whether the local files were written by this member of this cluster.
    is_own: bool,
    /// Local segments below this one are kept without being read, if the image has an index for them.
    trusted_below: FileNumber,
    indexed: BTreeSet<FileNumber>,
    /// Whether the donor lacks a frame that this node has.
    pub(super) is_contradicted: bool,
}

fn is_index(file: &ImageFile) -> bool {
    std::path::Path::new(&file.name).extension().is_some_and(|extension| extension == "idx")
}

fn segment_of(file: &ImageFile) -> Option<FileNumber> {
    file.identity().filter(|(kind, _)| *kind == FileKind::Segment).map(|(_, number)| number)
}

/// The number of a segment that receives no more frames.
pub(super) fn finished_segment(file: &ImageFile) -> Option<FileNumber> {
    segment_of(file).filter(|_| !is_index(file) && file.bytes == file.file_bytes)
}

impl<F: Fs> Plan<F> {
    /// `is_thorough`: every local segment is read before it is kept.
    pub(super) fn new(
        cx: Context<F>,
        image: u64,
        manifest: Manifest,
        is_thorough: bool,
    ) -> io::Result<Plan<F>> {
        let block = Superblock::decode(&manifest.superblock).map_err(io::Error::other)?;
        let own = superblock::read(&cx.fs, &cx.layout).ok().flatten();
        let is_own = own.is_some_and(|(own, _)| own.log == block.log);
        let indexed: BTreeSet<_> =
            manifest.files.iter().filter(|file| is_index(file)).filter_map(segment_of).collect();
        // The newest common one is compared with the donor's, which shows whether the histories are the same.
        let common = cx.layout.indexes(&cx.fs)?.into_iter().filter(|segment| indexed.contains(segment));
        let trusted_below = common.max().filter(|_| is_own && !is_thorough).unwrap_or_default();
        Ok(Plan { cx, image, manifest, block, is_own, trusted_below, indexed, is_contradicted: false })
    }

    /// Whether recovery can do without reading the segment.
    pub(super) fn is_indexed(&self, segment: FileNumber) -> bool {
        self.indexed.contains(&segment)
    }

    /// Looks for a local copy of a segment.
    pub(super) fn examine(&self, file: &ImageFile) -> io::Result<Examined> {
        let Some(segment) = segment_of(file).filter(|_| !is_index(file)) else {
            return Ok(Examined::Unusable);
        };
        let is_finished = finished_segment(file).is_some();
        let (fs, layout, log) = (&self.cx.fs, &self.cx.layout, self.block.log);
        let runs = indexed_runs(fs, layout, log, segment);
        let is_trusted = is_finished && segment < self.trusted_below && self.is_indexed(segment);
        if is_trusted && runs.is_some() && open_walk(fs, layout, log, FileKind::Segment, segment).is_ok() {
            return Ok(Examined::Usable(Kept::InPlace { has_index: true }));
        }
        let own = ValidPrefix::of(fs, layout, log, FileKind::Segment, segment);
        let has_index = runs == Some(own.records);
        let keep = |layout: &Layout, kept, frame| {
            fs.open(&layout.path(FileKind::Segment, segment), OpenMode::Write)?.sync_data()?;
            Ok(Examined::Unconfirmed(Some(kept), frame))
        };
        match own.last_commit {
            Some(frame) if is_finished && (own.is_sealed || (own.ends_cleanly && has_index)) => {
                return keep(layout, Kept::InPlace { has_index }, frame);
            }
            // A copy from an earlier attempt may not have been compared with this one, so it is not used.
            Some(frame) if self.is_own && frame.header.seq <= self.block.clean_seq => {
                return Ok(Examined::Unconfirmed(None, frame));
            }
            _ => {}
        }
        let received = ValidPrefix::of(fs, &incoming(layout), log, FileKind::Segment, segment);
        match received.last_commit.filter(|_| is_finished && received.is_sealed) {
            Some(frame) => keep(&incoming(layout), Kept::Incoming, frame),
            None => Ok(Examined::Unusable),
        }
    }

    /// The files to receive, each with its index in the donor's list.
    pub(super) fn missing(&self, kept: &BTreeMap<FileNumber, Kept>) -> Vec<(u32, ImageFile)> {
        let is_missing = |file: &ImageFile| match segment_of(file).and_then(|segment| kept.get(&segment)) {
            Some(kept) => is_index(file) && *kept != Kept::InPlace { has_index: true },
            None => true,
        };
        (0..).zip(self.manifest.files.iter().cloned()).filter(|(_, file)| is_missing(file)).collect()
    }

    /// Prepares `incoming/`. Fails with `StorageFull` if the files do not fit.
    pub(super) fn begin(
        &self,
        files: Vec<ImageFile>,
        kept: &BTreeMap<FileNumber, Kept>,
    ) -> io::Result<Import<F>> {
        let incoming = incoming(&self.cx.layout);
        let received = kept.iter().filter(|(_, kept)| **kept == Kept::Incoming);
        let received: BTreeSet<_> =
            received.map(|(segment, _)| incoming.path(FileKind::Segment, *segment)).collect();
        let bytes = files.iter().fold(0, |sum, file| {
            file.file_bytes.saturating_mul(file.paths(&incoming).len() as u64).saturating_add(sum)
        });
        let import = Import::begin(&self.cx.fs, &incoming, files, |path| received.contains(path))?;
        self.make_space(bytes)?;
        Ok(import)
    }

    /// If the image fits only without the local files that the cluster has made obsolete, deletes those. Otherwise a
    /// full member could never apply a deletion. A segment that the image has is never deleted, unless it is empty.
    fn make_space(&self, bytes: u64) -> io::Result<()> {
        let (fs, layout) = (&self.cx.fs, &self.cx.layout);
        let is_short = || Ok::<_, io::Error>(fs.free_bytes(layout.root())? < bytes);
        let spares = fs.list(&layout.spare_dir())?.into_iter().filter(|entry| entry.name.ends_with(".tmp"));
        let retired = history::list(fs, layout)?.into_iter().map(|retired| retired.path);
        for path in spares.map(|entry| layout.spare_dir().join(entry.name)).chain(retired) {
            if is_short()? {
                remove_if_there(fs, &path)?;
            }
        }
        if !is_short()? {
            return Ok(());
        }
        if self.is_own && self.is_contradicted {
            let problem =
                "no old file is deleted for it, because this node has a commit that the donor lacks";
            return Err(io::Error::new(io::ErrorKind::StorageFull, problem));
        }
        let segments =
            self.manifest.files.iter().filter(|file| file.bytes > BLOCK_BYTES as u64).filter_map(segment_of);
        let needed: BTreeSet<PathBuf> = segments
            .flat_map(|segment| [layout.path(FileKind::Segment, segment), layout.index(segment)])
            .collect();
        let mut obsolete = log_files(fs, layout)?;
        obsolete.retain(|(path, _)| !needed.contains(path));
        let available = fs.free_bytes(layout.root())? + obsolete.iter().map(|(_, bytes)| bytes).sum::<u64>();
        if available < bytes {
            let problem = format!("it needs {} more", comb_broker::memory::mib(bytes - available));
            return Err(io::Error::new(io::ErrorKind::StorageFull, problem));
        }
        tracing::warn!(
            "the disk has no space for a snapshot beside the old files; deleting the obsolete ones first"
        );
        // Without the superblock, no start takes the remaining files for a complete directory.
        super::incoming::disown(fs, layout)?;
        obsolete.iter().try_for_each(|(path, _)| fs.remove(path))
    }

    /// Verifies a received file. An index needs no check, because it can be rebuilt.
    pub(super) fn verify(&self, file: &ImageFile) -> io::Result<Verdict> {
        let (fs, incoming, log) = (&self.cx.fs, incoming(&self.cx.layout), self.block.log);
        if let Some(table) = file.table() {
            let check =
                |path: &PathBuf| check_copy(&fs.open(path, OpenMode::Read)?, table, file.bytes, 0, drop);
            return Ok(file
                .paths(&incoming)
                .iter()
                .try_for_each(check)
                .map_or(Verdict::Corrupt, |()| Verdict::Valid));
        }
        if let Some(is_valid) = is_valid_stub(fs, &incoming.root().join(&file.name)) {
            return Ok(if is_valid { Verdict::Valid } else { Verdict::Corrupt });
        }
        let Some((kind, number)) = file.identity().filter(|_| !is_index(file)) else {
            return Ok(Verdict::Valid);
        };
        if kind == FileKind::Checkpoint {
            let is_valid = open_checkpoint(fs, &incoming, log, Seq(number.0)).is_ok();
            return Ok(if is_valid { Verdict::Valid } else { Verdict::Corrupt });
        }
        let (new, is_finished) =
            (ValidPrefix::of(fs, &incoming, log, kind, number), finished_segment(file).is_some());
        if !new.ends_cleanly || (!is_finished && new.end != file.bytes) {
            return Ok(Verdict::Corrupt);
        }
        let old = (self.is_own && kind == FileKind::Segment)
            .then(|| ValidPrefix::of(fs, &self.cx.layout, log, kind, number));
        let Some(frame) = old.and_then(|old| old.last_commit) else { return Ok(Verdict::Valid) };
        if frame.position < new.end {
            let block = Content::open(fs, &incoming.path(kind, number), OpenMode::Read)?
                .read_at(frame.position, BLOCK_BYTES)?;
            return Ok(if frame.matches(&block) { Verdict::Valid } else { Verdict::Diverged });
        }
        Ok(match is_finished && !new.is_sealed {
            // Its end was overwritten with zeros.
            true => Verdict::Corrupt,
            false if frame.header.seq <= self.block.clean_seq => Verdict::Diverged,
            false => Verdict::Valid,
        })
    }

    /// Moves the local copy of a segment to the quarantine, because its replacement is corrupt too.
    pub(super) fn set_aside(&self, segment: FileNumber) -> io::Result<()> {
        let (fs, layout) = (&self.cx.fs, &self.cx.layout);
        let aside = layout.quarantine_dir().join(format!("{:016}.seg", segment.0));
        match fs.rename(&layout.path(FileKind::Segment, segment), &aside) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists) => {
                Ok(())
            }
            moved => moved.and_then(|()| fs.sync_dir(&layout.quarantine_dir())),
        }
    }
}
