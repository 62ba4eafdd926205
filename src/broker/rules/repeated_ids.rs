//! What decides whether a repeated transaction id is a duplicate.

use comb_storage::format::entry::Entry;
use comb_storage::format::headers::split_headers;

use super::create::options_on_use;
use crate::staging::Staging;

/// The deduplication window of a queue, which need not exist yet.
pub(crate) fn window_seconds(cx: &Staging<'_>, queue: &str) -> u64 {
    let stored = cx.state.queue_named(queue).map(|queue| queue.options.dedup_window_seconds);
    stored.unwrap_or_else(|| options_on_use(cx, queue).dedup_window_seconds).into()
}

/// Whether any consumer group of the queue has a contract.
pub(crate) fn has_contract(cx: &Staging<'_>, queue: &str) -> bool {
    let mut groups = cx.state.queue_named(queue).into_iter().flat_map(|queue| queue.groups.values());
    groups.any(|group| cx.state.ledger().contract(*group).is_some())
}

/// Compares the decrypted payloads of two encoded messages, without their headers. It is false if `first` cannot be read.
pub(crate) fn data_differs(cx: &Staging<'_>, first: &[u8], second: &[u8]) -> bool {
    let data = |entry: &[u8]| {
        let (entry, _) = Entry::decode(entry).ok()?;
        Some(
            split_headers(cx.encryption.keys().decryptor().payload(entry.id, entry.payload).ok()?).1.to_vec(),
        )
    };
    first != second && data(first).is_some_and(|it| Some(it) != data(second))
}
