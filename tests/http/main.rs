//! The HTTP layer against a scripted broker: what reaches it, what its answers become, and what never gets that far.
//!
//! Requests are written as raw bytes, so that the malformed ones can be, too.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod binary;
mod browsers;
mod delivery;
mod framing;
mod harness;
mod hostile;
mod json;
mod limits;
mod lists;
mod memory;
mod metrics;
mod parameters;
mod reads;
mod routes;
mod shapes;
mod slow;
mod stalls;

use comb_storage::format::DecodeError;
use comb_storage::format::entry::Entry;

/// Decodes consecutive unbound entries, up to the first error.
fn entries_in(mut rest: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, DecodeError>> {
    std::iter::from_fn(move || {
        let decoded = (!rest.is_empty()).then(|| Entry::decode(rest))?;
        rest = decoded.as_ref().map_or(&[][..], |(_, bytes)| rest.split_at(*bytes).1);
        Some(decoded.map(|(entry, _)| entry))
    })
}
