//! The lookup thread's pool of open index files.
//!
//! The number of descriptors and the amount of mapped memory are bounded. The least recently used file is closed first.

use std::io;
use std::sync::Arc;

use hashbrown::HashMap;

use crate::engine::id_maps::file::MapFile;
use crate::engine::index_file::{self, IndexFileError};
use crate::engine::tier::{Tier, Wait};
use crate::index::tiers::Candidates;
use crate::io::mapped::{MapBudget, MappedFile};
use crate::io::{Fs, OpenMode};
use crate::log::files::Layout;
use crate::log::sealed::{IndexError, RunSearch, Sealed};
use crate::types::{FileNumber, LogId};

/// The maximum size of the mapped index pages that are resident in memory at once.
const MAPPED_BYTES: usize = 32 << 20;

pub(super) type IndexFile<F> = Sealed<MappedFile<<F as Fs>::File>>;

pub(super) struct IndexFiles<F: Fs> {
    fs: F,
    pub(super) layout: Layout,
    log: LogId,
    pub(super) open_max: usize,
    pub(super) tier: Arc<Tier>,
    /// The open files, each with the value of `uses` at its last use.
    open: HashMap<FileNumber, (u64, IndexFile<F>)>,
    uses: u64,
    /// The id maps that the current batch has opened.
    maps: HashMap<u64, MapFile<F::File>>,
    /// The value of `uses` at the start of the current batch, and the segments used since then.
    batch: (u64, Vec<FileNumber>),
    /// The search state of each segment. It is kept when the file is closed, so a log with more segments than
    /// `open_max` needs no additional page reads.
    searches: HashMap<FileNumber, RunSearch>,
    /// The limit for mapped memory. If it is `None`, files are read with system calls instead of being mapped.
    budget: Option<Arc<MapBudget>>,
}

impl<F: Fs> IndexFiles<F> {
    pub(super) fn new(fs: F, layout: Layout, log: LogId, open_max: usize) -> IndexFiles<F> {
        let (open, searches) = (HashMap::new(), HashMap::new());
        IndexFiles {
            fs,
            layout,
            log,
            open_max,
            open,
            uses: 0,
            maps: HashMap::new(),
            tier: Arc::default(),
            batch: (0, Vec::new()),
            searches,
            budget: None,
        }
    }

    /// Enables memory mapping for the files that are opened from now on.
    pub(super) fn enable_mapping(&mut self) {
        self.budget = Some(Arc::new(MapBudget::new(MAPPED_BYTES)));
    }

    pub(super) fn get(&mut self, segment: FileNumber) -> Result<(&IndexFile<F>, &mut RunSearch), IndexError> {
        if self.budget.as_ref().is_some_and(|budget| budget.take_stale()) {
            self.release_mapped();
        }
        if !self.open.contains_key(&segment) {
            let file = self.open_file(segment)?;
            self.tier.attach(file.content(), Wait::Never);
            self.open.insert(segment, (0, file));
        }
        let Some((used, file)) = self.open.get_mut(&segment) else { unreachable!("it was just opened") };
        if *used <= self.batch.0 {
            self.batch.1.push(segment);
        }
        self.uses += 1;
        *used = self.uses;
        Ok((file, self.searches.entry(segment).or_default()))
    }

    /// Returns the segments that id map `number` lists for a key. It can fail because a merge has just removed the map.
    pub(super) fn search_map(&mut self, number: u64, key: u64) -> io::Result<Candidates> {
        if let Some(map) = self.maps.get(&number) {
            return map.find(key);
        }
        let map = MapFile::open(&self.fs, (&self.layout, self.log), number, OpenMode::Cached)?;
        self.maps.entry(number).or_insert(map).find(key)
    }

    /// Ends a batch of lookups, and frees the id maps and pages that were cached for it.
    pub(super) fn finish_batch(&mut self) {
        self.maps.clear();
        self.batch.0 = self.uses;
        for segment in self.batch.1.drain(..) {
            self.searches.entry(segment).and_modify(RunSearch::release_page);
        }
    }

    fn open_file(&mut self, segment: FileNumber) -> Result<IndexFile<F>, IndexError> {
        if self.open.len() >= self.open_max
            && let Some((_, oldest)) = self.open.iter().map(|(number, (used, _))| (*used, *number)).min()
        {
            self.open.remove(&oldest);
        }
        let path = self.layout.index(segment);
        let file = match self.fs.open(&path, OpenMode::Cached) {
            // The process may be out of descriptors: retry after closing ours.
            Err(error) if error.kind() != io::ErrorKind::NotFound && !self.open.is_empty() => {
                self.open.clear();
                self.fs.open(&path, OpenMode::Cached)
            }
            opened => opened,
        };
        // When the pool is full, a file may be closed after one read, so mapping it is not worth the cost.
        let budget = self.budget.as_ref().filter(|_| self.open.len() + 1 < self.open_max);
        Sealed::open(MappedFile::new(file?, budget), self.log, segment)
    }

    pub(super) fn close(&mut self, segment: FileNumber) {
        self.open.remove(&segment);
        self.searches.remove(&segment);
    }

    /// Rebuilds a segment's index file from the segment.
    pub(super) fn rebuild(&mut self, segment: FileNumber) -> Result<(), IndexFileError> {
        self.close(segment);
        index_file::rebuild(&self.fs, &self.layout, self.log, segment)
    }

    pub(super) fn has_mapped(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.is_used())
    }

    /// Removes mapped pages from the process's resident memory.
    pub(super) fn release_mapped(&self) {
        self.open.values().for_each(|(_, sealed)| sealed.content().stored().release());
    }
}
