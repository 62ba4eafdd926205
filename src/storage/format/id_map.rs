//! Encodes the pages of an id map, a sorted file that says which sealed segments may hold a transaction id.
//!
//! A page holds up to 511 nonzero 64-bit words and a checksum. The first pages are the header, which lists the
//! segments, and the others hold the entries. The checksums of those pages depend on the header, so a page from another
//! map fails its check. `docs/internals/FORMAT.md` has the layout.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::index::{IndexInfo, PAGE_ROW_BYTES};
use super::{BLOCK_BYTES, DecodeError};
use crate::types::{LogId, LogTime};

pub(crate) const PAGE_WORDS: usize = PAGE_ROW_BYTES / 8;

/// The mean number of entries in a page. It leaves enough space that a search seldom needs a second page.
pub(crate) const PAGE_FILL: u64 = 480;

/// The maximum number of segments in a map. An entry has the high 48 bits of an index key, and in its low 16 bits the
/// position of a segment in the header, counted from 1.
pub(crate) const MEMBERS_MAX: u64 = 0xFFFF;

/// Returns the high 48 bits of an entry or of an index key, by which the two are compared.
pub(crate) fn key_of(entry: u64) -> u64 {
    entry & !MEMBERS_MAX
}

pub(crate) fn hash_words(words: &[u64], seed: u64) -> u64 {
    xxh3_64_with_seed(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>(), seed)
}

/// Returns the seed for the checksums of the header pages. A future layout must replace the constant 1, so that older
/// builds reject it.
pub(crate) fn header_seed(log: LogId) -> u64 {
    xxh3_64_with_seed(&log.0.to_le_bytes(), 1)
}

/// Returns a nonzero fingerprint of a segment's content. The segment's number does not identify the content, because a
/// snapshot or a repair can give that number to another segment.
pub(crate) fn stamp(ids: u64, runs: u64, entry_bytes: u64, last_logged: LogTime) -> u64 {
    hash_words(&[ids, runs, entry_bytes, last_logged.0], 0) | 1
}

pub(crate) fn stamp_of(info: &IndexInfo) -> u64 {
    stamp(info.messages.into(), info.runs.into(), info.entry_bytes, info.last_logged)
}

pub(crate) fn encode_page(seed: u64, number: u64, words: &[u64]) -> [u8; BLOCK_BYTES] {
    let mut page = [0; BLOCK_BYTES];
    let (rows, sum) = page.split_at_mut(PAGE_ROW_BYTES);
    rows.as_chunks_mut().0.iter_mut().zip(words).for_each(|(cell, word)| *cell = word.to_le_bytes());
    sum.copy_from_slice(&xxh3_64_with_seed(rows, seed.wrapping_add(number)).to_le_bytes());
    page
}

/// Verifies a page, appends its words to `out`, and returns whether the page is full.
pub(crate) fn decode_page(
    seed: u64,
    number: u64,
    page: &[u8],
    out: &mut Vec<u64>,
) -> Result<bool, DecodeError> {
    let (rows, _) = page
        .split_at_checked(PAGE_ROW_BYTES)
        .filter(|(rows, sum)| *sum == xxh3_64_with_seed(rows, seed.wrapping_add(number)).to_le_bytes())
        .ok_or(DecodeError::Checksum { what: "id map page" })?;
    let cells = rows.as_chunks().0;
    let count = cells.partition_point(|cell| *cell != [0; 8]);
    out.extend(cells.iter().take(count).map(|cell| u64::from_le_bytes(*cell)));
    Ok(count == PAGE_WORDS)
}
