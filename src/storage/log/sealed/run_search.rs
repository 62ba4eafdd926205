//! Finds a partition's runs in the sorted runs section of an index file, normally with at most one page read.
//!
//! A binary search over the pages remembers the first key of each page that it reads, so later searches skip those
//! reads. The remembered keys come from verified pages and depend only on the segment, so they stay valid when the file
//! is closed, corrupted or rebuilt.

use bytes::Bytes;

use super::{IndexError, Sealed};
use crate::format::index::{Row, RunRow, Section};
use crate::io::FsFile;
use crate::types::{Offset, PartitionId};

/// A partition id and an offset, by which the runs section is sorted.
type RunKey = (u64, u64);

/// A key that sorts after every run. It stands for an empty row, and for the first key of a page that has not been
/// read.
const NO_KEY: RunKey = (u64::MAX, u64::MAX);

/// The search state of one index file: 16 bytes per page of 78 runs, and one page.
#[derive(Debug, Default)]
pub(crate) struct RunSearch {
    first_keys: Vec<RunKey>,
    /// The number of the page in `rows`. It is kept because consumers of a backlog often read neighbouring partitions
    /// next.
    current: Option<usize>,
    rows: Bytes,
}

impl RunSearch {
    /// Frees the page that was read last.
    pub(crate) fn release_page(&mut self) {
        (self.current, self.rows) = (None, Bytes::new());
    }

    /// Calls `each` with up to `limit` consecutive runs that have payloads, starting with the one that contains `from`.
    /// Returns their number. A segment can hold several copies of a run; if the last copy has only ids, this returns 0.
    pub(crate) fn runs<File: FsFile>(
        &mut self,
        file: &Sealed<File>,
        (partition, from): (PartitionId, Offset),
        limit: u32,
        mut each: impl FnMut(&RunRow),
    ) -> Result<u32, IndexError> {
        let key = (partition.0, from.0);
        let Some(mut page) = self.page_of(file, key)? else { return Ok(0) };
        self.load(file, page)?;
        let mut slot = self.cells().partition_point(|cell| key_of(cell) <= key).saturating_sub(1);
        let (mut next, mut found) = (from, 0);
        while found < limit {
            let Some(cell) = self.cells().get(slot) else {
                (page, slot) = (page + 1, 0);
                if page == self.first_keys.len() || self.first_key(file, page)? != (partition.0, next.0) {
                    break;
                }
                self.load(file, page)?;
                continue;
            };
            if found > 0 && key_of(cell) != (partition.0, next.0) {
                break;
            }
            let run = RunRow::decode(cell).map_err(|error| IndexError::Page { page: page as u32, error })?;
            let Some(run) = run.filter(|run| run.partition == partition && !run.bare) else { break };
            let end = Offset(run.base.0 + u64::from(run.count));
            if !(run.base..end).contains(&next) {
                break;
            }
            each(&run);
            (next, slot, found) = (end, slot + 1, found + 1);
        }
        Ok(found)
    }

    /// Returns the last page whose first key is at most `key`.
    fn page_of<File: FsFile>(
        &mut self,
        file: &Sealed<File>,
        key: RunKey,
    ) -> Result<Option<usize>, IndexError> {
        if let [first, .., last] = self.cells()
            && (key_of(first)..key_of(last)).contains(&key)
        {
            return Ok(self.current);
        }
        self.first_keys.resize(file.info.pages(Section::Runs) as usize, NO_KEY);
        let (mut low, mut high) = (0, self.first_keys.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.first_key(file, middle)? <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low.checked_sub(1))
    }

    fn first_key<File: FsFile>(&mut self, file: &Sealed<File>, page: usize) -> Result<RunKey, IndexError> {
        if self.first_keys.get(page) == Some(&NO_KEY) {
            self.load(file, page)?;
        }
        Ok(self.first_keys.get(page).copied().unwrap_or(NO_KEY))
    }

    fn load<File: FsFile>(&mut self, file: &Sealed<File>, page: usize) -> Result<(), IndexError> {
        if self.current != Some(page) {
            self.rows = file.page(file.info.first_page(Section::Runs) + page as u32)?;
            self.current = Some(page);
            let first = self.cells().first().map_or(NO_KEY, key_of);
            if let Some(key) = self.first_keys.get_mut(page) {
                *key = first;
            }
        }
        Ok(())
    }

    fn cells(&self) -> &[[u8; RunRow::BYTES]] {
        self.rows.as_chunks().0
    }
}

fn key_of(cell: &[u8; RunRow::BYTES]) -> RunKey {
    RunRow::sort_key(cell).unwrap_or(NO_KEY)
}
