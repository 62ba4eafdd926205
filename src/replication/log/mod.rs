//! The Raft log: entries, the vote and the node's identity, in the files of `raft/`.
//!
//! Invariants:
//! - One batch is written at a time, so only the last batch of the last file can be torn. Every other invalid byte is
//!   corruption.
//! - Losing that last batch must be harmless or detectable. A batch that changes the term or the vote, or that replaces
//!   entries, is therefore followed by an empty one before the node responds.
//! - A file has its name only after its header is durable, and it is never appended to after a restart.

mod entries;
mod file;
mod recovery;
mod space;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

pub(super) use self::entries::Entries;
pub(super) use self::file::{Hard, LogError};
use self::file::{Header, LogFile};
use self::space::Budget;
use super::api::NodeId;
use super::membership::{Base, Geometry};
use super::wire::Entry;
use crate::engine::Layout;
use crate::format::FIRST_CLUSTER_VERSION;
use crate::io::{AlignedBuf, Fs, FsFile, IdSource, OpenMode, remove_if_there};
use crate::types::FileNumber;

/// The retained entries are spread over about this many files.
const FILES: u64 = 8;

/// Limits of the size at which a file ends.
const FILE_BYTES: (u64, u64) = (32 << 10, 32 << 20);

/// A write buffer that grew beyond this is not kept.
const BUFFER_BYTES: usize = 4 << 20;

fn file_bytes(retained_bytes: u64) -> u64 {
    (retained_bytes / FILES).clamp(FILE_BYTES.0, FILE_BYTES.1)
}

/// The disk space that the engine leaves free for the log, in addition to its own reserve.
pub(super) fn reserve_bytes(retained_bytes: u64) -> u64 {
    4 * file_bytes(retained_bytes)
}

/// Where the log is, and what it needs.
#[derive(Clone, Debug)]
pub(super) struct Place<F> {
    pub(super) fs: F,
    pub(super) layout: Layout,
    pub(super) ids: IdSource,
    /// Bytes of applied entries to keep.
    pub(super) retained_bytes: u64,
}

impl<F: Fs> Place<F> {
    fn path(&self, number: FileNumber) -> PathBuf {
        self.layout.raft_dir().join(format!("{:016}.log", number.0))
    }

    /// An obsolete file that becomes the next one. Overwriting blocks needs no space and less metadata.
    fn spare(&self) -> PathBuf {
        self.layout.raft_dir().join("spare")
    }

    fn file_bytes(&self) -> u64 {
        file_bytes(self.retained_bytes)
    }

    fn create_file(&self, header: &Header, format: u16) -> io::Result<LogFile<F::File>> {
        let (spare, path) = (self.spare(), self.path(header.number));
        let file = match self.fs.open(&spare, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.fs.open(&spare, OpenMode::Create)?
            }
            file => file?,
        };
        let blocks = header.to_blocks(format);
        file.write_at(0, &blocks)?;
        file.sync_data()?;
        self.fs.rename(&spare, &path)?;
        self.fs.sync_dir(&self.layout.raft_dir())?;
        let file = self.fs.open(&path, OpenMode::Write)?;
        let (number, salt, end) = (header.number, header.salt, blocks.len() as u64);
        Ok(LogFile { number, file_bytes: file.bytes()?, file, salt, end })
    }

    /// Removes the files before `first`, and may keep one of them as the spare.
    fn remove_before(&self, first: FileNumber, recycles: bool) -> io::Result<()> {
        let numbers = self.layout.raft_files(&self.fs)?;
        let mut obsolete = numbers.into_iter().filter(|number| *number < first);
        match obsolete.next() {
            None => return Ok(()),
            Some(oldest) if recycles => self.fs.rename(&self.path(oldest), &self.spare())?,
            Some(oldest) => self.fs.remove(&self.path(oldest))?,
        }
        obsolete.try_for_each(|number| remove_if_there(&self.fs, &self.path(number)))?;
        self.fs.sync_dir(&self.layout.raft_dir())
    }
}

pub(super) struct RaftLog<F: Fs> {
    place: Place<F>,
    node: NodeId,
    /// The committed format version. Every file header states it.
    format: u16,
    /// As of the last batch.
    hard: Hard,
    pub(super) entries: Entries,
    /// Oldest first; the last one is written.
    files: VecDeque<LogFile<F::File>>,
    buffer: AlignedBuf,
    budget: Budget,
}

impl<F: Fs> RaftLog<F> {
    /// Starts the log of a node that belongs to no cluster.
    pub(super) fn create_blank(place: Place<F>) -> io::Result<RaftLog<F>> {
        RaftLog::create(place, FIRST_CLUSTER_VERSION, |_| Base::default())
    }

    /// Starts a log with a new node id. It supersedes any files that exist, which move to the quarantine.
    pub(super) fn create(
        place: Place<F>,
        format: u16,
        base: impl FnOnce(NodeId) -> Base,
    ) -> io::Result<RaftLog<F>> {
        let (fs, layout) = (&place.fs, &place.layout);
        layout.create(fs)?;
        fs.create_dir(&layout.raft_dir())?;
        fs.sync_dir(layout.root())?;
        let old = layout.raft_files(fs)?;
        let node = NodeId(place.ids.random_u64().max(1));
        let base = base(node);
        let hard = Hard { term: base.term, vote: 0, commit: base.index };
        let number = old.last().map_or(FileNumber(1), |last| last.next());
        let salt = place.ids.random_u64();
        let header = Header { number, salt, node, first_file: number, previous_end: 0, hard, base };
        remove_if_there(fs, &place.spare())?;
        let file = place.create_file(&header, format)?;
        for number in old {
            let name = format!("raft.{:016}.log.replaced-by-{node}", number.0);
            fs.rename(&place.path(number), &layout.quarantine_dir().join(name))?;
        }
        fs.sync_dir(&layout.raft_dir())?;
        Ok(RaftLog::new(place, node, format, hard, Entries::new(header.base), [file].into()))
    }

    fn new(
        place: Place<F>,
        node: NodeId,
        format: u16,
        hard: Hard,
        entries: Entries,
        files: VecDeque<LogFile<F::File>>,
    ) -> Self {
        let buffer = AlignedBuf::new();
        RaftLog { place, node, format, hard, entries, files, buffer, budget: Budget::default() }
    }

    pub(super) fn place(&self) -> &Place<F> {
        &self.place
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn format(&self) -> u16 {
        self.format
    }

    /// Commits a newer format version. Once this returns, no build that lacks the version starts on the directory.
    pub(super) fn raise_format(&mut self, format: u16) -> io::Result<()> {
        self.format = self.format.max(format);
        self.roll()
    }

    pub(super) fn hard(&self) -> Hard {
        self.hard
    }

    /// Makes the state and the entries durable. They replace existing entries from the first one's index on.
    pub(super) fn append(&mut self, hard: Hard, entries: Vec<Entry>) -> io::Result<()> {
        if self.files.back().is_none_or(|file| file.end >= self.file_limit()) {
            self.roll()?;
        }
        let replaces = entries.first().is_some_and(|first| first.index <= self.entries.last_index());
        let must_confirm = replaces || (hard.term, hard.vote) != (self.hard.term, self.hard.vote);
        let mut fill_limit = if self.is_short() { 0 } else { self.file_limit() };
        let Some(file) = self.files.back_mut() else { unreachable!("a log has a file") };
        let size = file.file_bytes;
        let mut attempts = 0;
        let extents = self.place.write(|| {
            attempts += 1;
            file.append(hard, &entries, std::mem::take(&mut fill_limit), &mut self.buffer)
        })?;
        if must_confirm {
            self.place.write(|| file.append(hard, &[], 0, &mut self.buffer))?;
        }
        self.budget.free_bytes = self.budget.free_bytes.saturating_sub(file.file_bytes - size);
        if self.buffer.capacity() > BUFFER_BYTES {
            self.buffer = AlignedBuf::new();
        }
        self.hard = hard;
        for (entry, extent) in entries.into_iter().zip(extents) {
            assert!(self.entries.push(entry, file.number, extent), "Raft appends no gaps");
        }
        if attempts > 1 { self.measure() } else { Ok(()) }
    }

    /// Replaces all entries with a snapshot's base.
    pub(super) fn restore(&mut self, hard: Hard, base: Base) -> io::Result<()> {
        self.hard = Hard { commit: base.index, ..hard };
        self.start_file(self.files.len(), base.clone())?;
        self.entries = Entries::new(base);
        Ok(())
    }

    /// Records the geometry of a new cluster.
    pub(super) fn set_geometry(&mut self, geometry: Geometry) -> io::Result<()> {
        let base = Base { geometry: Some(geometry), ..self.entries.base().clone() };
        self.start_file(0, base.clone())?;
        self.entries.purge(base);
        Ok(())
    }

    /// Starts a new file and removes the files that are no longer needed.
    fn roll(&mut self) -> io::Result<()> {
        self.measure()?;
        let (obsolete, index) = self.obsolete();
        let base = self.entries.base_at(index);
        self.start_file(obsolete, base.clone())?;
        self.entries.purge(base);
        Ok(())
    }

    /// Starts a file whose header makes the first `obsolete` files obsolete.
    fn start_file(&mut self, obsolete: usize, base: Base) -> io::Result<()> {
        let (number, previous_end) =
            self.files.back().map_or((FileNumber(1), 0), |last| (last.number.next(), last.end));
        let first_file = self.files.get(obsolete).map_or(number, |file| file.number);
        let salt = self.place.ids.random_u64();
        let header =
            Header { number, salt, node: self.node, first_file, previous_end, hard: self.hard, base };
        self.files.push_back(self.place.write(|| self.place.create_file(&header, self.format))?);
        let recycles = self.files.front().is_some_and(|file| self.recycles(file.file_bytes));
        self.files.drain(..obsolete);
        self.place.remove_before(first_file, recycles)?;
        self.measure()
    }

    /// The entries from `low` to before `high`: at least one, and no more than fit in `max_bytes`.
    pub(super) fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let Some(first) = self.entries.slot(low) else { return Ok(Vec::new()) };
        let slots = (low..high).map_while(|index| Some((index, self.entries.slot(index)?)));
        // Positions include the padding of batches, which a read from the file has to cover.
        let slots = slots.take_while(|(index, slot)| {
            *index == low
                || (slot.file == first.file && slot.extent.end() - first.extent.position <= max_bytes)
        });
        let cached = |(index, slot): (u64, &entries::Slot)| {
            Some(Entry { index, term: slot.term, payload: slot.payload()? })
        };
        if let Some(entries) = slots.clone().map(cached).collect() {
            return Ok(entries);
        }
        let extents: Vec<_> = slots.map(|(_, slot)| slot.extent).collect();
        match self.files.iter().find(|file| file.number == first.file) {
            Some(file) => file.read(&extents),
            None => unreachable!("a file is removed only with its entries"),
        }
    }
}
