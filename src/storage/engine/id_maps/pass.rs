//! One pass over sorted entries, in steps that are short enough not to delay the maintenance thread's other jobs.
//!
//! The inputs are index files or maps. The outputs are a new map file, a filter, or both. Building, merging and loading
//! a map are therefore the same work. Nothing is published before the pass is complete.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::file::{MapFile, MapWriter, position_of};
use crate::format::id_map::{key_of, stamp_of};
use crate::index::id_map::{IdMap, MapFilter};
use crate::io::FsFile;
use crate::log::sealed::{IndexError, Sealed};
use crate::types::FileNumber;

/// The maximum number of entries that one call of `slice` takes from each input.
const SLICE_ENTRIES: usize = 32_768;

#[derive(Debug)]
struct PassInput<File> {
    /// The buffered entries, sorted by key. Their segment positions already refer to the output's member list.
    entries: Vec<u64>,
    taken: usize,
    /// The input map while it has unread entries, with the output position of each of its segments. Position 0 omits
    /// the segment.
    more: Option<(IdMap, MapFile<File>, Vec<u64>)>,
}

impl<File: FsFile> PassInput<File> {
    /// Returns the next entries without consuming them. The result is empty only at the end of the input.
    fn peek(&mut self) -> io::Result<&[u64]> {
        while self.entries.len() - self.taken < SLICE_ENTRIES
            && let Some((map, file, positions)) = &mut self.more
        {
            let mut read = Vec::with_capacity(SLICE_ENTRIES);
            let has_more = file.scan(&mut read).inspect_err(|_| map.is_broken.store(true, Relaxed))?;
            self.entries.drain(..std::mem::take(&mut self.taken));
            self.entries.extend(read.into_iter().filter_map(|entry| {
                Some(key_of(entry) | positions.get(position_of(entry)).filter(|position| **position > 0)?)
            }));
            self.more.take_if(|_| !has_more);
        }
        let rest = self.entries.get(self.taken..).unwrap_or_default();
        Ok(rest.get(..SLICE_ENTRIES).unwrap_or(rest))
    }
}

#[derive(Debug)]
pub(super) struct MapPass<File> {
    /// The map that the pass produces, without its filter.
    pub(super) map: IdMap,
    /// The segments of the inputs, with their stamps.
    pub(super) members: Vec<(FileNumber, u64)>,
    inputs: Vec<PassInput<File>>,
    pub(super) writer: Option<MapWriter<File>>,
    filter: Option<MapFilter>,
}

impl<File: FsFile> MapPass<File> {
    pub(super) fn new(map: IdMap, filter_bytes: u64) -> MapPass<File> {
        let (map, filter) =
            (IdMap { filter: None, ..map }, (filter_bytes > 0).then(|| MapFilter::new(filter_bytes)));
        MapPass { map, members: Vec::new(), inputs: Vec::new(), writer: None, filter }
    }

    pub(super) fn add_map(&mut self, map: &IdMap, file: MapFile<File>) {
        let positions = file.members.iter().map(|member| {
            let is_live = map.covers(member.0);
            self.members.extend(is_live.then_some(member));
            if is_live { self.members.len() as u64 } else { 0 }
        });
        let positions = positions.collect();
        let more = Some((IdMap { filter: None, ..map.clone() }, file, positions));
        self.inputs.push(PassInput { entries: Vec::new(), taken: 0, more });
    }

    pub(super) fn add_segment(&mut self, index: &Sealed<File>) -> Result<(), IndexError> {
        self.members.push((index.info().segment, stamp_of(index.info())));
        let mut entries = Vec::with_capacity(index.info().messages as usize);
        index.keys(&mut |key| entries.push(key_of(key) | self.members.len() as u64))?;
        entries.sort_unstable();
        entries.dedup();
        self.inputs.push(PassInput { entries, taken: 0, more: None });
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let entries: usize = self.inputs.iter().map(|input| input.entries.capacity()).sum();
        8 * entries as u64 + self.filter.as_ref().map_or(0, MapFilter::bytes)
    }

    /// Works for some milliseconds, and returns whether there is more to do.
    pub(super) fn step(&mut self) -> io::Result<bool> {
        (0..8_usize.div_ceil(self.inputs.len().max(1))).try_fold(true, |more, _| Ok(more && self.slice()?))
    }

    /// Processes the next entries of all inputs, up to a key that every input has buffered completely. Returns whether
    /// there were any.
    fn slice(&mut self) -> io::Result<bool> {
        let (mut bound, mut entries) = (u64::MAX, Vec::new());
        for input in &mut self.inputs {
            bound = input.peek()?.get(SLICE_ENTRIES - 1).map_or(bound, |last| bound.min(key_of(*last)));
        }
        for input in &mut self.inputs {
            let next = input.peek()?;
            let count = next.partition_point(|entry| key_of(*entry) <= bound);
            entries.extend(next.iter().take(count));
            input.taken += count;
        }
        if let Some(writer) = &mut self.writer {
            // Use the stable sort, which is fast on a concatenation of sorted sequences.
            entries.sort();
            writer.extend(&entries)?;
        }
        self.filter.iter_mut().for_each(|filter| filter.extend(&entries));
        Ok(!entries.is_empty())
    }

    pub(super) fn into_map(self) -> IdMap {
        IdMap { filter: self.filter.map(Arc::new), ..self.map }
    }
}
