//! Claims messages whose segments tiering has offloaded to the archive.
//!
//! A message is claimed only when it is in the local cache, where it stays until it has been read. An outage of the
//! archive therefore costs no delivery attempt, and loses no message of an auto-ack pop.
//!
//! Offloaded segments are divided into *windows* that fit in the cache, and a claim does not cross the end of a window.
//! All partitions finish one window before the next is fetched, so a consumer group fetches each segment about once. A
//! claim crosses the boundary only if `windowBuffer` would otherwise delay its remaining messages again.

use std::collections::BTreeMap;

use comb_storage::engine::{HeldChunks, Need, Tier};
use comb_storage::index::{Lookup, Run};
use comb_storage::types::{Offset, PartitionId};

use crate::protocol::pop::{Claim, Piece, Source};
use crate::staging::Staging;
use crate::staging::messages::Span;
use crate::state::Partition;
use crate::state::cursors::CursorKey;

/// Maximum number of times that a pop waits for the rest of a batch to be fetched before it claims the cached part.
const WAITS_MAX: u32 = 16;

/// Maximum number of partitions that a pop passes over to find a cached one. It does not apply while fetches fail.
const PASSED_MAX: usize = 64;

/// Whether `windowBuffer` may hold back the message at `offset` if a claim ends before it. `windowBufferMax` releases a
/// partition by the age of its oldest message, so newer ones that the claim leaves out have to wait again.
pub(super) fn would_wait_again(cx: &Staging<'_>, partition: &Partition, offset: Offset) -> bool {
    let Some(queue) = cx.state.queues().get(&partition.queue) else { return false };
    let window = queue.options.window_buffer_seconds;
    window > 0
        && partition.last_logged.plus_seconds(window.into()) > cx.now
        && partition.spans.holding(offset).is_some_and(|span| {
            span.last_logged.plus_seconds(queue.options.longest_window_seconds().into()) > cx.now
        })
}

/// Reduces `batch` to the messages that are in the same window of offloaded segments as the message at `from`. All
/// local segments count as one window.
pub(super) fn within_window(cx: &Staging<'_>, partition: &Partition, from: Offset, batch: u32) -> u32 {
    if cx.tier.is_unused() {
        return batch;
    }
    let mut size = None;
    let mut window = |segment| {
        cx.tier
            .is_remote(segment)
            .then(|| segment.0 / *size.get_or_insert_with(|| cx.tier.fetcher.window_segments()))
    };
    let mut spans = partition.spans.from(from);
    let Some((first, start)) = spans.next().map(|span| (window(span.segment()), span.base.max(from).0))
    else {
        return batch;
    };
    let beyond = spans
        .take_while(|span| span.base.0 < start + u64::from(batch))
        .find(|span| window(span.segment()) != first)
        .filter(|span| !would_wait_again(cx, partition, span.base));
    beyond.map_or(batch, |span| (span.base.0 - start) as u32)
}

/// The ready-list positions of claimed partitions that have more messages in the cached window of segments. These
/// partitions return to the same position, because the window would be evicted before their next regular turn. Each
/// entry also counts the partition's consecutive turns.
#[derive(Debug, Default)]
pub(super) struct KeptPositions(BTreeMap<CursorKey, (Option<u64>, u32)>);

impl KeptPositions {
    /// After this many turns in a row, a partition goes to the end of the list.
    const TURNS_MAX: u32 = 64;
    const ENTRIES_MAX: usize = 4096;

    pub(super) fn keep(&mut self, key: CursorKey, position: u64) {
        let turns = self.0.remove(&key).map_or(0, |(_, turns)| turns) + 1;
        // Nothing else removes the entries of deleted groups and partitions, so the map is cleared when it is full.
        if self.0.len() >= Self::ENTRIES_MAX {
            self.0.clear();
        }
        if turns < Self::TURNS_MAX {
            self.0.insert(key, (Some(position), turns));
        }
    }

    pub(super) fn take(&mut self, key: CursorKey) -> Option<u64> {
        self.0.get_mut(&key)?.0.take()
    }

    pub(super) fn forget(&mut self, key: CursorKey) {
        self.0.remove(&key);
    }
}

/// The runs of a partition that are not in the local cache. Waiting for `lookup` waits until the first is fetched.
pub(super) struct MissingRuns {
    lookup: Lookup,
    runs: Vec<Run>,
}

impl From<Lookup> for MissingRuns {
    fn from(lookup: Lookup) -> MissingRuns {
        MissingRuns { lookup, runs: Vec::new() }
    }
}

/// Pins the offloaded messages of a span in the cache. If some are not cached, it either returns them as missing or, if
/// the pop should not wait any longer, truncates the span to the cached part.
pub(super) fn hold(
    tier: &Tier,
    partition: PartitionId,
    span: &mut Span,
    waits: u32,
) -> Result<HeldChunks, MissingRuns> {
    let mut held = HeldChunks::default();
    if tier.is_unused() || !span.runs().any(|(run, _)| tier.is_remote(run.place.segment)) {
        return Ok(held);
    }
    let missing =
        span.runs().enumerate().find(|(_, (run, _))| tier.hold(run, Need::IfCached, &mut held).is_err());
    if let Some((cached, (run, from))) = missing {
        let segment = run.place.segment;
        if cached == 0 || (waits < WAITS_MAX && !tier.fetcher.is_failing(segment)) {
            let runs = span.runs().skip(cached).map(|(run, _)| *run).collect();
            return Err(MissingRuns { lookup: Lookup::Runs { segment, partition, from }, runs });
        }
        span.truncate(cached);
    }
    Ok(held)
}

/// Attaches the cache pins to the pieces of a claim, so that the data stays cached until the pieces are dropped.
pub(super) fn attach(held: HeldChunks, pieces: &mut [Piece]) {
    if !held.is_empty()
        && let Some(Source::File { file, .. }) = pieces
            .iter_mut()
            .map(|piece| &mut piece.source)
            .find(|source| matches!(source, Source::File { .. }))
    {
        *file = held.with(file.clone());
    }
}

/// The partitions that one attempt of a pop has passed over because their messages are not cached.
#[derive(Default)]
pub(super) struct PassedOver {
    first: Option<PartitionId>,
    count: usize,
    /// The missing runs that are oldest in the log. Segments whose fetch is failing rank last.
    oldest: Option<MissingRuns>,
    /// Whether the pop claimed other offloaded messages, which were cached.
    pub(super) has_alternative: bool,
}

impl PassedOver {
    /// Records a partition whose messages are not cached. Returns whether the pop should move it to the end of the
    /// ready list and try the next one.
    pub(super) fn add(&mut self, tier: &Tier, missing: MissingRuns, claims: &[Claim]) -> bool {
        let (segment, partition) = (missing.lookup.segment(), missing.lookup.partition());
        let is_repeated = self.first == Some(partition);
        self.first.get_or_insert(partition);
        self.count += 1;
        // A partition whose data is being fetched keeps its position. At the end of the list, its turn could come after
        // the data has been evicted again.
        let is_coming = missing.runs.first().is_none_or(|run| tier.is_coming(run));
        // Failing segments rank last, so that an object missing from the archive does not block other fetches.
        let is_failing = |segment: Option<_>| segment.is_some_and(|segment| tier.fetcher.is_failing(segment));
        let rank = |segment| (is_failing(segment), segment);
        if self.oldest.as_ref().is_none_or(|oldest| rank(segment) < rank(oldest.lookup.segment())) {
            self.oldest = Some(missing);
        }
        !is_repeated && ((claims.is_empty() && !is_coming && self.count < PASSED_MAX) || is_failing(segment))
    }

    /// Starts to fetch the oldest missing runs, unless the pop found other cached messages to claim. Returns the lookup
    /// that the pop should wait for.
    pub(super) fn fetch(self, tier: &Tier) -> Option<Lookup> {
        let MissingRuns { lookup, runs } = self.oldest.filter(|_| !self.has_alternative)?;
        let mut held = HeldChunks::default();
        for (index, run) in runs.iter().enumerate() {
            // An error can be ignored here, because the returned lookup reports it.
            let _ = tier.hold(run, if index == 0 { Need::Now } else { Need::Soon }, &mut held);
        }
        Some(lookup)
    }
}
