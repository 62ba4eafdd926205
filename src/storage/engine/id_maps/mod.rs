//! Builds the id maps and manages the Bloom filters in memory, on the maintenance thread (`docs/adr/0094`).
//!
//! A newly sealed segment has its own filter, called a *leaf*. Several such segments are later combined into an id map
//! with one filter, and small maps are merged. The storage thread sends its [`Needs`]. After each change, `plan`
//! reviews what is in memory and on disk and chooses the next work, which `pass` does in short steps. Followers do the
//! same, so they are ready to lead.
//!
//! Maps are derived from index files. One that is missing, corrupt, or written for other segments is deleted and built
//! again. Until then its segments are searched one by one, so no result depends on a map.

pub(super) mod file;
mod pass;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use self::file::{MapFile, MapWriter};
use self::pass::MapPass;
use self::plan::{BATCH_IDS, BYTES_MAX, FILL, MapPlan, MapWork, ids_since};
use super::index_file;
use crate::index::demand::Reach;
use crate::index::id_map::{IdMap, MapMember};
use crate::index::tiers::{Builder, Due, Leaf, Tiers};
use crate::io::{Fs, FsFile, OpenMode, remove_if_there};
use crate::log::files::{Layout, numbered};
use crate::log::sealed::{IndexError, Sealed};
use crate::types::{FileNumber, LogId, LogTime};

/// The maximum number of segment filters that a start loads before it serves requests. `START_BYTES_MAX` limits their
/// size.
const START_LEAVES_MAX: usize = 512;
const START_BYTES_MAX: u64 = 64 << 20;

/// How far back the storage thread searches for ids, and how much memory the filters may use.
#[derive(Clone, Copy, Debug)]
pub struct Needs {
    /// The start of the longest deduplication window.
    pub window: LogTime,
    /// The log time from which the cold ledger keeps evidence.
    pub ledger: LogTime,
    /// How far back recent searches have gone.
    pub reach: Reach,
    /// The memory for filters.
    pub bytes: u64,
}

/// Why searches for new transaction ids often read files, instead of being ruled out by a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Slow {
    /// The memory budget is too small: the filters for `ids` ids need `bytes` bytes.
    Memory {
        ids: u64,
        bytes: u64,
    },
    Rebuilding {
        ids: u64,
    },
    Failed(String),
}

/// A job on the filters and id maps. Each one ends with a step of the work that is due.
#[derive(Debug)]
pub enum FilterJob {
    /// Replace the needs.
    Needs(Needs),
    /// Free filters that were replaced, which is too slow for the storage thread.
    Free(Arc<Tiers>),
    /// Only take the step.
    Step,
}

/// What the maintenance thread reports about the filters after each step.
#[derive(Clone, Debug, Default)]
pub struct FilterStatus {
    pub slow: Option<Slow>,
    /// The memory of the pass in progress.
    pub pass_bytes: u64,
    /// The memory budget at which the filters that most searches use would have their full size.
    pub wanted_bytes: u64,
}

/// What a segment's index file can provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IndexSource {
    Local,
    /// The index is in the archive. Its stub has the filter, but not the ids.
    Stub,
    /// The index file could not be read. A lookup may rebuild it, so it is tried again after the next seal.
    Failed,
}

type SegmentCatalog = BTreeMap<FileNumber, (MapMember, IndexSource)>;

/// Access to the data directory for reading and writing id maps.
pub(crate) struct Disk<'a, F> {
    pub(crate) fs: &'a F,
    pub(crate) layout: &'a Layout,
    pub(crate) log: LogId,
    /// A new map must leave this many bytes free.
    pub(crate) keep_free: u64,
}

impl<F: Fs> Disk<'_, F> {
    fn temporary(&self) -> PathBuf {
        self.layout.spare_dir().join("ids.tmp")
    }

    fn open_map(&self, number: u64) -> io::Result<MapFile<F::File>> {
        MapFile::open(self.fs, (self.layout, self.log), number, OpenMode::Read)
    }

    fn remove(&self, path: &std::path::Path) {
        if let Err(error) = remove_if_there(self.fs, path) {
            tracing::warn!("cannot remove an id map: {error}; check the directory's permissions");
        }
    }
}

#[derive(Debug)]
pub(crate) struct IdMapManager<File> {
    status: FilterStatus,
    needs: Needs,
    /// The number of segments without a map at which one is built, however few ids they have.
    batch: usize,
    catalog: SegmentCatalog,
    next_number: u64,
    /// The value of `next_number` at the last seal. Maps from this number on were built since then.
    first_new: u64,
    /// The pass in progress, and the numbers of the maps that its result replaces.
    pass: Option<(MapPass<File>, Vec<u64>)>,
    /// Why the last map could not be written. The next attempt waits for a seal.
    failure: Option<String>,
    may_write: bool,
    is_review_due: bool,
}

impl<File: FsFile> IdMapManager<File> {
    /// Opens the existing maps and loads the first filters. `segments` are the indexed segments with their stamps; a
    /// map covers a segment only if the stamp matches.
    pub(crate) fn open(
        disk: &Disk<'_, impl Fs<File = File>>,
        needs: Needs,
        batch: usize,
        segments: impl Iterator<Item = (MapMember, u64)>,
        filters: &mut Builder,
    ) -> IdMapManager<File> {
        let mut unclaimed: BTreeMap<_, _> = segments.map(|(it, stamp)| ((it.segment, stamp), it)).collect();
        let catalog =
            unclaimed.values().map(|member| (member.segment, (*member, IndexSource::Local))).collect();
        let entries = disk.fs.list(&disk.layout.id_maps_dir()).unwrap_or_default();
        let mut numbers: Vec<_> =
            entries.iter().filter_map(|entry| Some(numbered(&entry.name, "map")?.0)).collect();
        numbers.sort();
        // Open the newest maps first. If a crash left the inputs of a merge, the merged map claims their segments and
        // they are deleted as empty.
        for number in numbers.iter().rev() {
            let file = disk
                .open_map(*number)
                .inspect_err(|error| tracing::warn!("rebuilding id map {number}: {error}"));
            let (stored_ids, listed) = file.map(|file| (file.ids, file.members)).unwrap_or_default();
            let members = listed.iter().filter_map(|member| unclaimed.remove(member)).collect();
            filters.tiers.maps.push(IdMap { stored_ids, ..IdMap::new(*number, members) });
        }
        let next_number = numbers.last().map_or(1, |last| last + 1);
        let mut keeper = IdMapManager {
            status: FilterStatus::default(),
            needs,
            batch,
            catalog,
            next_number,
            first_new: next_number,
            pass: None,
            failure: None,
            may_write: true,
            is_review_due: true,
        };
        // Load the segments' filters before serving. Otherwise each push would read every index file, which would in
        // turn delay the loading.
        for _ in 0..START_LEAVES_MAX {
            match keeper.review(disk, filters).work {
                Some(MapWork::Leaf(due @ Due::Filter(_))) if filters.tiers.bytes() < START_BYTES_MAX => {
                    keeper.load_leaf(disk, due, filters);
                }
                _ => break,
            }
        }
        keeper
    }

    pub(super) fn status(&self) -> FilterStatus {
        self.status.clone()
    }

    pub(super) fn set_needs(&mut self, needs: Needs) {
        (self.needs, self.is_review_due) = (needs, true);
    }

    pub(super) fn sealed(&mut self, segment: FileNumber, leaf: &Leaf) {
        let member = MapMember { segment, ids: leaf.messages.max(1).into(), last_logged: leaf.last_logged };
        self.catalog.insert(segment, (member, IndexSource::Local));
        self.catalog
            .values_mut()
            .filter(|it| it.1 == IndexSource::Failed)
            .for_each(|it| it.1 = IndexSource::Local);
        (self.may_write, self.is_review_due, self.first_new) = (true, true, self.next_number);
    }

    pub(super) fn dropped(&mut self, segment: FileNumber) {
        self.is_review_due |= self.catalog.remove(&segment).is_some();
    }

    /// Does one step of work. Returns whether the filters have changed, and whether there is more to do.
    pub(super) fn step(
        &mut self,
        disk: &Disk<'_, impl Fs<File = File>>,
        filters: &mut Builder,
    ) -> (bool, bool) {
        let mut has_changed = false;
        let result = if std::mem::take(&mut self.is_review_due) {
            let size =
                |it: &Builder| (it.tiers.bytes(), it.tiers.maps.iter().map(|map| map.ids + 1).sum::<u64>());
            let (before, mut plan) = (size(filters), self.review(disk, filters));
            let work = plan.work.take().filter(|_| self.pass.is_none());
            let begun = work.map_or(Ok(()), |work| self.begin(disk, work, &plan, filters));
            has_changed = size(filters) != before;
            begun
        } else {
            Ok(())
        };
        match result.and_then(|()| self.advance(disk, filters)) {
            Ok(is_complete) => has_changed |= is_complete,
            Err(error) => {
                // If an older map is unreadable, rebuild it at once. After any other failure, wait for the next seal,
                // because a new map that is unreadable would be rebuilt endlessly.
                if !filters
                    .tiers
                    .maps
                    .iter()
                    .any(|map| map.is_broken.load(Relaxed) && map.number < self.first_new)
                {
                    if self.failure.is_none() {
                        tracing::warn!(
                            "cannot write an id map: {error}; check the free space and permissions"
                        );
                    }
                    (self.failure, self.may_write) = (Some(error.to_string()), false);
                }
                self.abandon(disk);
            }
        }
        self.status.pass_bytes = self.pass.as_ref().map_or(0, |(pass, _)| pass.memory_bytes());
        (has_changed, self.is_review_due || self.pass.is_some())
    }

    pub(super) fn abandon(&mut self, disk: &Disk<'_, impl Fs<File = File>>) {
        if self.pass.take().is_some() {
            disk.remove(&disk.temporary());
        }
        self.is_review_due = true;
    }

    /// Deletes the maps that are broken or have no member left, reports why searches are slow, and returns the next
    /// plan.
    fn review(&mut self, disk: &Disk<'_, impl Fs<File = File>>, filters: &mut Builder) -> MapPlan {
        let tiers = &mut filters.tiers;
        tiers.maps.sort_by_key(|map| map.members.first().map(|member| member.segment));
        let plan = loop {
            for map in tiers.maps.extract_if(.., |map| map.ids == 0 || map.is_broken.load(Relaxed)) {
                if map.ids > 0 {
                    tracing::warn!("rebuilding id map {}, which cannot be read; check the disk", map.number);
                }
                disk.remove(&disk.layout.id_map(map.number));
            }
            let plan =
                MapPlan::review(&self.catalog, &self.needs, self.may_write.then_some(self.batch), tiers);
            if tiers.maps.iter().all(|map| map.ids > 0) {
                break plan;
            }
        };
        let Needs { window, ledger, reach, bytes: budget } = self.needs;
        self.status.wanted_bytes = plan.wanted_bytes;
        let failure =
            self.failure.clone().filter(|_| reach.is_slow || plan.unmapped_segments > 2 * self.batch);
        let slow = reach.frequent.filter(|_| reach.is_slow).and_then(|searched| {
            let ids = ids_since(&self.catalog, searched.max(window.min(ledger)));
            let bytes = (ids as f64 * BYTES_MAX / FILL) as u64;
            let rebuilding =
                (plan.unmapped_ids > 4 * BATCH_IDS).then_some(Slow::Rebuilding { ids: plan.unmapped_ids });
            let memory = (bytes - bytes / 4 > budget).then_some(Slow::Memory { ids, bytes });
            memory.or(rebuilding)
        });
        self.status.slow = failure.map(Slow::Failed).or(slow);
        plan
    }

    /// Calls `read` with a segment's index file, unless the ids are needed and only a stub is local. Returns whether
    /// the read succeeded.
    fn read_index(
        &mut self,
        disk: &Disk<'_, impl Fs<File = File>>,
        due: Due,
        read: impl FnOnce(&Sealed<File>) -> Result<(), IndexError>,
    ) -> bool {
        let (Due::Filter(segment) | Due::Leaf(segment) | Due::Ids(segment)) = due;
        let Some((_, source)) = self.catalog.get_mut(&segment) else { return false };
        let result = index_file::open(disk.fs, disk.layout, disk.log, segment).and_then(|index| {
            *source =
                if index.content().offloaded().is_some() { IndexSource::Stub } else { IndexSource::Local };
            let is_readable = *source == IndexSource::Local || due == Due::Filter(segment);
            if is_readable { read(&index).map(|()| true) } else { Ok(false) }
        });
        result.unwrap_or_else(|error| {
            index_file::warn_unfiltered(segment, &error);
            *source = IndexSource::Failed;
            false
        })
    }

    fn load_leaf(&mut self, disk: &Disk<'_, impl Fs<File = File>>, due: Due, filters: &mut Builder) {
        self.read_index(disk, due, |index| index_file::read_leaf(index, due, filters));
        self.is_review_due = true;
    }

    fn begin(
        &mut self,
        disk: &Disk<'_, impl Fs<File = File>>,
        work: MapWork,
        plan: &MapPlan,
        filters: &mut Builder,
    ) -> io::Result<()> {
        let (inputs, mut members, loaded_bytes) = match work {
            MapWork::Leaf(due) => {
                self.load_leaf(disk, due, filters);
                return Ok(());
            }
            MapWork::Load(position, bytes) => (position..position + 1, Vec::new(), Some(bytes)),
            MapWork::Build(members) => (0..0, members, None),
            MapWork::Merge(positions) => (positions, Vec::new(), None),
        };
        let inputs = filters.tiers.maps.get(inputs).unwrap_or_default();
        let mut pass = if let Some((map, bytes)) = inputs.first().zip(loaded_bytes) {
            MapPass::new(map.clone(), bytes)
        } else {
            members.extend(inputs.iter().flat_map(|map| map.members.iter()));
            let map = IdMap::new(self.next_number, members);
            self.next_number += 1;
            let (needed, free) = (9 * map.ids + disk.keep_free, disk.fs.free_bytes(disk.layout.root())?);
            if free < needed {
                return Err(io::Error::other(format!("{needed} bytes are needed, and {free} are free")));
            }
            // If the plan gives the new map no filter, use the size of its inputs' filters, provided that they all have
            // one.
            let kept = inputs.iter().map(|map| map.filter.as_ref().map(|it| it.bytes().min(3 * map.ids)));
            let bytes = Some(plan.filter_bytes(&map)).filter(|bytes| *bytes > 0).or(kept.sum());
            MapPass::new(map, bytes.unwrap_or(0).min(self.needs.bytes / 4))
        };
        for map in inputs {
            pass.add_map(map, disk.open_map(map.number).inspect_err(|_| map.is_broken.store(true, Relaxed))?);
        }
        self.pass = Some((pass, inputs.iter().map(|map| map.number).collect()));
        Ok(())
    }

    /// Continues the pass. Returns whether it is complete and its map is in place.
    fn advance(&mut self, disk: &Disk<'_, impl Fs<File = File>>, filters: &mut Builder) -> io::Result<bool> {
        let unread =
            self.pass.as_ref().and_then(|(pass, _)| pass.map.members.get(pass.members.len()).copied());
        if let Some(MapMember { segment, .. }) = unread
            && let Some((mut pass, replaced)) = self.pass.take()
        {
            match self.read_index(disk, Due::Ids(segment), |index| pass.add_segment(index)) {
                true => self.pass = Some((pass, replaced)),
                false => self.is_review_due = true,
            }
            return Ok(false);
        }
        let Some((pass, replaced)) = &mut self.pass else { return Ok(false) };
        if pass.writer.is_none() && !replaced.contains(&pass.map.number) {
            remove_if_there(disk.fs, &disk.temporary())?;
            let file = disk.fs.open(&disk.temporary(), OpenMode::Create)?;
            pass.writer = Some(MapWriter::new(file, disk.log, pass.map.ids, &pass.members));
        }
        if pass.step()? {
            return Ok(false);
        }
        if let Some(writer) = pass.writer.take() {
            writer.finish()?;
            disk.fs.create_dir(&disk.layout.id_maps_dir())?;
            disk.fs.rename(&disk.temporary(), &disk.layout.id_map(pass.map.number))?;
            disk.fs.sync_dir(&disk.layout.id_maps_dir())?;
            self.failure = None;
            replaced.iter().for_each(|number| disk.remove(&disk.layout.id_map(*number)));
        }
        filters.tiers.maps.retain(|map| !replaced.contains(&map.number));
        filters.tiers.leaves.retain(|segment, _| !pass.map.covers(*segment));
        filters.tiers.maps.extend(self.pass.take().map(|(pass, _)| pass.into_map()));
        self.is_review_due = true;
        Ok(true)
    }
}
