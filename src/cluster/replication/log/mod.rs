//! The Raft log: entries, the vote and the node's identity, in the files of `raft/`.
//!
//! Invariants:
//! - One batch is written at a time, so only the last batch of the last file can be torn. Every other invalid byte is
//!   corruption.
//! - Losing that last batch must be harmless or detectable. A batch that changes the term or the vote, or that replaces
//!   entries, is therefore followed by an empty one before the node responds. So is the last one before a clean stop.
//! - A file has its name only after its header is durable, and it is never appended to after a restart.
//!
//! The log also tracks how much disk space it takes, and stays writable on a full disk (`docs/adr/0062`).

mod entries;
mod file;
mod recovery;
pub(super) mod replaced;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

use comb_storage::engine::Layout;
use comb_storage::format::OLDEST_CLUSTER_VERSION;
use comb_storage::io::{
    AlignedBuf, DurableEnd, DurableEndWriter, Fs, FsFile, IdSource, OpenMode, remove_if_there,
};
use comb_storage::types::FileNumber;

pub(super) use self::entries::Entries;
pub(super) use self::file::{Hard, LogError};
use self::file::{Header, LogFile};
pub(super) use self::recovery::scan::Found;
use super::api::NodeId;
use super::membership::{Base, Geometry};
use super::wire::Entry;

/// The retained entries are spread over about this many files.
const FILES: u64 = 8;

/// Limits of the size at which a file ends.
const FILE_BYTES: (u64, u64) = (32 << 10, 32 << 20);

/// A write buffer that grew beyond this is not kept.
const BUFFER_BYTES: usize = 4 << 20;

/// Maximum number of files that are kept for absent members. Each start adds one.
const FILES_MAX: usize = 4096;

/// Limits of what is kept beyond `retained_bytes` for members that are catching up: open files, and the memory of the
/// entries' positions.
const HELD_FILES_MAX: usize = 512;
const HELD_MEMORY_BYTES: u64 = 128 << 20;

/// Maximum size of the file that is deleted when a write finds the disk full.
const BALLAST_BYTES: u64 = 4 << 20;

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
    /// Records the end of each batch outside the log, so that its loss shows as corruption.
    pub(super) durable_end: DurableEndWriter,
}

impl<F: Fs> Place<F> {
    pub(super) fn new(fs: F, layout: Layout, ids: IdSource, retained_bytes: u64) -> Place<F> {
        Place { fs, layout, ids, retained_bytes, durable_end: DurableEndWriter::default() }
    }

    /// The file and the position up to which the log of a node was durable, if that is known.
    fn last_durable(&self) -> impl Fn(NodeId) -> Option<(FileNumber, u64)> + use<F> {
        let end = DurableEnd::read(&self.fs, self.layout.root());
        move |node| end.filter(|end| end.owner == node.0).map(|end| (FileNumber(end.file), end.position))
    }

    fn path(&self, number: FileNumber) -> PathBuf {
        self.layout.raft_dir().join(format!("{:016}.log", number.0))
    }

    /// Where a file is kept after the log of a new node has replaced it.
    fn replaced_path(&self, number: FileNumber, by: NodeId) -> PathBuf {
        self.layout.quarantine_dir().join(format!("raft.{:016}.log.replaced-by-{by}", number.0))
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

    fn ballast(&self) -> PathBuf {
        self.layout.raft_dir().join("reserve")
    }

    /// Runs a write. If the disk is full, it frees the ballast and repeats the whole write.
    fn write<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match write() {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                self.free_ballast()?;
                write()
            }
            written => written,
        }
    }

    fn free_ballast(&self) -> io::Result<()> {
        [self.ballast(), self.spare()].iter().try_for_each(|path| remove_if_there(&self.fs, path))?;
        self.fs.sync_dir(&self.layout.raft_dir())
    }

    fn tend_ballast(&self, bytes: u64, free_bytes: u64) -> io::Result<()> {
        match self.fs.links(&self.ballast()) {
            Ok(_) if free_bytes < bytes => self.free_ballast(),
            Err(_) if bytes > 0 && free_bytes >= 4 * bytes => {
                let file = self.fs.open(&self.ballast(), OpenMode::Create)?;
                if !file.allocate_zeroed(bytes)? {
                    file.write_at(0, &AlignedBuf::zeroed(bytes as usize))?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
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
        RaftLog::create(place, OLDEST_CLUSTER_VERSION, |_| Base::default())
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
            fs.rename(&place.path(number), &place.replaced_path(number, node))?;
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

    /// Makes the log look like one that an older release has written.
    #[cfg(feature = "sim")]
    pub(super) fn lower_format(&mut self, format: u16) -> io::Result<()> {
        self.format = format;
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
        self.place.durable_end.write(DurableEnd {
            owner: self.node.0,
            file: file.number.0,
            position: file.end,
        });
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

    /// Appends an empty batch, after which the loss of the previous one shows as corruption.
    pub(in crate::replication) fn mark_complete(&mut self) -> io::Result<()> {
        self.append(self.hard, Vec::new())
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

    pub(in crate::replication) fn free_bytes(&self) -> u64 {
        self.budget.free_bytes
    }

    /// A commit takes at most half a segment.
    fn ballast_bytes(&self) -> u64 {
        self.entries.base().geometry.map_or(0, |geometry| BALLAST_BYTES.min(2 * geometry.segment_bytes))
    }

    /// Whether the remaining space must be left to commits that free some.
    pub(in crate::replication) fn is_low_on_space(&self) -> bool {
        self.budget.free_bytes < self.place.file_bytes().max(self.ballast_bytes())
    }

    /// Reserves space for entries of this size in the next batch. Some always remains for votes.
    pub(in crate::replication) fn promise(&mut self, bytes: u64) -> bool {
        // The engine may have prepared a file since the last measurement. A failure shows at the next write.
        if self.is_short() && self.budget.promised_bytes == 0 {
            let _ = self.measure();
        }
        let promised = self.budget.promised_bytes + bytes;
        let fits = 2 * promised + self.ballast_bytes() / 4 <= self.budget.free_bytes;
        if fits {
            self.budget.promised_bytes = promised;
        }
        fits
    }

    /// Allows the removal of entries up to `applied`. Those after `replicated` stay while the disk has space.
    pub(in crate::replication) fn set_purgeable(&mut self, applied: u64, replicated: u64) {
        (self.budget.purgeable, self.budget.replicated) = (applied, replicated);
        self.budget.promised_bytes = 0;
    }

    /// Measures the disk, and removes files now if waiting for the next one would waste space.
    pub(in crate::replication) fn review_space(&mut self, ample_bytes: u64) -> io::Result<()> {
        self.budget.ample_bytes = ample_bytes;
        self.measure()?;
        if let Err(error) = self.place.tend_ballast(self.ballast_bytes(), self.budget.free_bytes) {
            tracing::debug!("cannot reserve space for the Raft log: {error}");
        }
        let obsolete: u64 = self.files.iter().take(self.obsolete().0).map(|file| file.end).sum();
        let worthwhile = if self.is_short() { self.file_limit() / 2 } else { 3 * self.place.file_bytes() };
        if obsolete >= worthwhile { self.roll() } else { Ok(()) }
    }

    /// Replaces all files for a round of erasure, and returns whether they are gone. A reused file has old entries after
    /// its new ones, so nothing is reused until then. Entries are not kept for absent members, which get a snapshot.
    pub(in crate::replication) fn erase(&mut self, round: u64) -> io::Result<bool> {
        if self.budget.erasing.0 != round {
            self.budget.erasing = (round, self.files.back().map_or(FileNumber(0), |file| file.number));
            remove_if_there(&self.place.fs, &self.place.spare())?;
            self.roll()?;
        } else if self.is_erasing() && self.obsolete().0 > 0 {
            self.roll()?;
        }
        Ok(!self.is_erasing())
    }

    fn is_erasing(&self) -> bool {
        self.files.front().is_some_and(|file| file.number <= self.budget.erasing.1)
    }

    fn measure(&mut self) -> io::Result<()> {
        self.budget.free_bytes = self.place.fs.free_bytes(self.place.layout.root())?;
        Ok(())
    }

    fn is_short(&self) -> bool {
        self.budget.free_bytes < self.budget.ample_bytes
    }

    /// Whether an obsolete file of this size should be kept for reuse.
    fn recycles(&self, bytes: u64) -> bool {
        !self.is_short() && !self.is_erasing() && bytes <= 4 * self.place.file_bytes()
    }

    /// The size at which a file ends. Files grow with the log, and shrink with the free space.
    fn file_limit(&self) -> u64 {
        let usual = self.place.file_bytes() << (self.files.len() as u64 / (2 * FILES)).min(10);
        usual.min(self.budget.free_bytes / 4).clamp(FILE_BYTES.0, FILE_BYTES.1)
    }

    /// The number of files that can be removed, and the last index in them.
    fn obsolete(&self) -> (usize, u64) {
        let Budget { mut free_bytes, ample_bytes, purgeable, replicated, .. } = self.budget;
        let retained_bytes = self.place.retained_bytes;
        let held_entries =
            comb_broker::memory::buffer_bytes(HELD_MEMORY_BYTES) / size_of::<entries::Slot>() as u64;
        let (mut obsolete, mut index) = (0, self.entries.base().index);
        let limit = purgeable.min(self.hard.commit).max(index);
        let mut bytes: u64 = self.files.iter().map(|file| file.file_bytes).sum();
        for file in &self.files {
            let (last, files) = (self.entries.last_in(file.number), self.files.len() - obsolete);
            bytes -= file.file_bytes;
            let is_retained = bytes < retained_bytes
                && free_bytes >= ample_bytes
                && files <= FILES_MAX
                && file.number > self.budget.erasing.1;
            // At most half of the space that the data directory can spare.
            let held_bytes =
                free_bytes.saturating_sub(ample_bytes).max(self.place.file_bytes().min(free_bytes / 2));
            let is_held = last > replicated
                && bytes < held_bytes
                && files <= HELD_FILES_MAX
                && self.entries.last_index() - last < held_entries;
            if last > limit || (last > index && (is_retained || is_held)) {
                break;
            }
            (obsolete, index, free_bytes) = (obsolete + 1, last, free_bytes.saturating_add(file.file_bytes));
        }
        (obsolete, index)
    }
}

/// What the log knows about its disk, and who needs its entries.
#[derive(Debug)]
struct Budget {
    /// The last measurement, less what was written since.
    free_bytes: u64,
    /// Entries that were accepted and are not written yet.
    promised_bytes: u64,
    /// Below this much free space, the data directory needs it more than an absent member does.
    ample_bytes: u64,
    /// Entries up to here are committed and durable in the data directory.
    purgeable: u64,
    /// Every reachable member has the entries up to here.
    replicated: u64,
    /// The last round of erasure, and the last file that can hold what it erases.
    erasing: (u64, FileNumber),
}

impl Default for Budget {
    fn default() -> Budget {
        Budget {
            free_bytes: u64::MAX,
            promised_bytes: 0,
            ample_bytes: 0,
            purgeable: 0,
            replicated: u64::MAX,
            erasing: Default::default(),
        }
    }
}
