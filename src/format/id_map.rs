//! The pages of an id map file (`docs/internals/FORMAT.md`).
//!
//! A page holds up to 511 words, none of which is zero, and a checksum. The checksums of the entries depend on the
//! header, so a page of another map never passes.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::index::{IndexInfo, PAGE_ROW_BYTES};
use super::{BLOCK_BYTES, DecodeError};
use crate::types::{LogId, LogTime};

pub(crate) const PAGE_WORDS: usize = PAGE_ROW_BYTES / 8;

/// The mean number of entries in a page. It leaves enough space that a search seldom needs a second page.
pub(crate) const PAGE_FILL: u64 = 480;

/// An entry is the high 48 bits of an index key, and the position of a segment in the header, from 1 up to this.
pub(crate) const MEMBERS_MAX: u64 = 0xFFFF;

/// The key of an entry, or the part of an index key that an entry keeps.
pub(crate) fn key_of(entry: u64) -> u64 {
    entry & !MEMBERS_MAX
}

pub(crate) fn hash_words(words: &[u64], seed: u64) -> u64 {
    xxh3_64_with_seed(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>(), seed)
}

/// The seed of the header's checksums. A later layout must use another number than 1.
pub(crate) fn header_seed(log: LogId) -> u64 {
    xxh3_64_with_seed(&log.0.to_le_bytes(), 1)
}

/// Identifies the content of a segment, because a snapshot or a repair can give its number to another one.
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

/// Appends the words of a page, and returns whether it is full.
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
