//! Encoding and decoding of the on-disk structures.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod golden;
mod impossible;
mod index_file;
mod memory;
mod packed;
mod properties;

use comb_storage::format::DecodeError;
use comb_storage::format::delta::Delta;
use comb_storage::format::entry::Entry;
use comb_storage::format::record::{Record, Records};

/// Decodes records that must all be deltas.
fn deltas_in(bytes: &[u8]) -> Vec<Delta<'_>> {
    let delta = |record| match record {
        Ok(Record::Delta(delta)) => delta,
        other => panic!("{other:?}"),
    };
    Records::new(bytes).map(delta).collect()
}

/// Decodes consecutive unbound entries, up to the first error.
fn entries_in(mut rest: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, DecodeError>> {
    std::iter::from_fn(move || {
        let decoded = (!rest.is_empty()).then(|| Entry::decode(rest))?;
        rest = decoded.as_ref().map_or(&[][..], |(_, bytes)| rest.split_at(*bytes).1);
        Some(decoded.map(|(entry, _)| entry))
    })
}
