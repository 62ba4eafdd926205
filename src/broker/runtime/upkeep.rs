//! Maintenance of the index and the segments that does not depend on requests, so that followers run it too.

use comb_storage::engine::{Engine, Machine};
use comb_storage::io::Ring;

use crate::reclaim::outlook::outlooks;
use crate::state::State;

/// The number of entries of deleted queues that are freed per step. Each takes 50 to 100 ns, so about 100 µs in total.
pub(super) const FREED_PER_STEP: usize = 1024;

/// Resumes the removal of dropped segments after recovery.
pub(super) fn resume(engine: &mut Engine<impl Ring>) {
    for segment in engine.take_dropped() {
        engine.drop_segment(segment);
    }
}

/// Frees the long reasons of dead letters once they are on disk, and updates their locations after a new checkpoint.
pub(super) fn tend_reasons(state: &mut State, engine: &mut Engine<impl Ring>) {
    engine.place_reasons(state, state.dead_letters().reasons().totals());
}

/// Requests index files for sealed segments, and evicts the index rows that such files already hold.
pub(super) fn tend_index(state: &mut State, engine: &mut Engine<impl Ring>) {
    super::remote::answer_offloader(state, engine);
    for segment in engine.take_sealed() {
        if let Some(rows) = state.index().rows(segment) {
            engine.index(segment, rows);
        }
    }
    for segment in engine.take_indexed() {
        // A follower can apply the record that drops a segment before that segment's index file is finished.
        if !state.is_dropped(segment) {
            state.index_mut().set_indexed(segment);
        }
    }
    if let Some(filters) = engine.take_filters() {
        let replaced = state.index_mut().set_tiers(filters);
        engine.drop_filters(replaced);
    }
    engine.advise_compression(|segments| outlooks(state, engine.log_time(), segments));
    if let Some(erasure) = state.erasure() {
        engine.purge(&erasure, |round| state.store.rewrite_outdated(round));
        #[cfg(feature = "sim")]
        super::sim::ERASURE.with(|it| it.update(|(seconds, round)| (seconds, round.max(erasure.purged))));
    }
    state.evict_rows(engine.resident_bytes_max());
}
