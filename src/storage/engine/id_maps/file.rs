//! Reads and writes the file of an id map.
//!
//! An entry is one 64-bit word: 48 bits of an id's key, and the position of its segment in the header's member list.
//! Entries are sorted by key. Each is in the page that its key maps to, or in the next one with space, so a search
//! needs no directory in memory. The header and the entries each end with a page that is not full.

use std::io;
use std::ops::Range;

use crate::format::BLOCK_BYTES;
use crate::format::id_map::{
    MEMBERS_MAX, PAGE_FILL, PAGE_WORDS, decode_page, encode_page, hash_words, header_seed, key_of,
};
use crate::format::index::place_of;
use crate::index::tiers::Candidates;
use crate::io::{AlignedBuf, Fs, FsFile, OpenMode};
use crate::log::files::Layout;
use crate::types::{FileNumber, LogId};

/// The number of pages per read in a sequential scan.
const SCAN_PAGES: u64 = 64;

/// Returns the number of pages over which the keys of this many ids are distributed.
fn pages_for(ids: u64) -> u32 {
    u32::try_from(ids.div_ceil(PAGE_FILL)).unwrap_or(u32::MAX)
}

#[derive(Debug)]
pub(in crate::engine) struct MapFile<File> {
    file: File,
    seed: u64,
    pub(super) ids: u64,
    /// The segments that the file covers, each with a hash of its counters (`stamp`), which detects an outdated map.
    pub(super) members: Vec<(FileNumber, u64)>,
    /// The numbers of the pages that hold entries, after the header.
    body: Range<u64>,
    scanned: u64,
}

impl<File: FsFile> MapFile<File> {
    pub(in crate::engine) fn open(
        fs: &impl Fs<File = File>,
        (layout, log): (&Layout, LogId),
        number: u64,
        mode: OpenMode,
    ) -> io::Result<MapFile<File>> {
        let file = fs.open(&layout.id_map(number), mode)?;
        let body = 1..file.bytes()? / BLOCK_BYTES as u64;
        let mut map = MapFile { file, seed: header_seed(log), ids: 0, members: Vec::new(), body, scanned: 0 };
        let mut header = Vec::new();
        while map.read(map.body.start - 1, 1, &mut header)? {
            map.body.start += 1;
        }
        let (ids, members) = header.split_first().ok_or(io::ErrorKind::InvalidData)?;
        map.members.extend(members.as_chunks().0.iter().map(|[number, stamp]| (FileNumber(*number), *stamp)));
        (map.ids, map.seed) = (*ids, hash_words(&header, map.seed));
        if map.body.end < map.body.start + u64::from(pages_for(map.ids)) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(map)
    }

    /// Appends the words of some pages, and returns whether the last one is full.
    fn read(&self, first: u64, pages: u64, out: &mut Vec<u64>) -> io::Result<bool> {
        let bytes = self.file.read_at(first * BLOCK_BYTES as u64, pages as usize * BLOCK_BYTES)?;
        let mut pages = (first..).zip(bytes.chunks(BLOCK_BYTES));
        pages
            .try_fold(false, |_, (number, page)| decode_page(self.seed, number, page, out))
            .map_err(io::Error::other)
    }

    /// Returns the segments that have an id whose key shares its 48 stored bits with `key`.
    pub(in crate::engine) fn find(&self, key: u64) -> io::Result<Candidates> {
        let (mut page, mut entries) =
            (self.body.start + u64::from(place_of(key, pages_for(self.ids))), Vec::new());
        while self.read(page, 1, &mut entries)? && entries.last().is_some_and(|last| key_of(*last) <= key) {
            page += 1;
        }
        let equal = entries.into_iter().filter(|entry| key_of(*entry) == key_of(key));
        Ok(equal.filter_map(|entry| Some(self.members.get(position_of(entry))?.0)).collect())
    }

    /// Appends the entries of the next pages, and returns whether there are more.
    pub(super) fn scan(&mut self, out: &mut Vec<u64>) -> io::Result<bool> {
        let first = self.body.start + self.scanned;
        // Read at least one page, so that a file which was truncated after a full page causes an error.
        let pages = self.body.end.saturating_sub(first).clamp(1, SCAN_PAGES);
        self.scanned += pages;
        Ok(self.read(first, pages, out)? || first + pages < self.body.end)
    }
}

/// The index of an entry's segment among the members of its file.
pub(super) fn position_of(entry: u64) -> usize {
    ((entry & MEMBERS_MAX) as usize).wrapping_sub(1)
}

#[derive(Debug)]
pub(super) struct MapWriter<File> {
    file: File,
    seed: u64,
    pages: u32,
    first_page: u64,
    /// The number of the page that is being filled from `words`.
    page: u64,
    words: Vec<u64>,
    /// Complete pages that are not written yet.
    buffer: AlignedBuf,
}

impl<File: FsFile> MapWriter<File> {
    pub(super) fn new(file: File, log: LogId, ids: u64, members: &[(FileNumber, u64)]) -> MapWriter<File> {
        let (ids, words, buffer) = (ids.max(1), Vec::new(), AlignedBuf::new());
        let mut writer = MapWriter {
            file,
            seed: header_seed(log),
            pages: pages_for(ids),
            first_page: 0,
            page: 0,
            words,
            buffer,
        };
        let members = members.iter().flat_map(|(segment, stamp)| [segment.0, *stamp]);
        let header: Vec<u64> = [ids].into_iter().chain(members).collect();
        header.iter().for_each(|word| writer.push(*word));
        writer.end_page();
        (writer.seed, writer.first_page) = (hash_words(&header, writer.seed), writer.page);
        writer
    }

    #[inline]
    fn push(&mut self, word: u64) {
        self.words.push(word);
        if self.words.len() == PAGE_WORDS {
            self.end_page();
        }
    }

    fn end_page(&mut self) {
        self.buffer.extend_from_slice(&encode_page(self.seed, self.page, &self.words));
        self.words.clear();
        self.page += 1;
    }

    /// Completes pages until `page`, counted from the first page of entries, is the one being filled.
    #[inline]
    fn advance_to(&mut self, page: u32) -> io::Result<()> {
        while self.page < self.first_page + u64::from(page) {
            self.end_page();
            if self.buffer.len() >= 1 << 19 {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(self.page * BLOCK_BYTES as u64 - self.buffer.len() as u64, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    /// Adds entries in ascending order of their keys.
    pub(super) fn extend(&mut self, entries: &[u64]) -> io::Result<()> {
        for entry in entries {
            self.advance_to(place_of(*entry, self.pages))?;
            self.push(*entry);
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.advance_to(self.pages - 1)?;
        self.end_page();
        self.flush()?;
        self.file.sync_data()
    }
}
