//! Index and segment upkeep that does not depend on commands, so a follower does it too.

use crate::broker::reclaim::outlook::outlooks;
use crate::broker::state::State;
use crate::engine::commit::Engine;
use crate::engine::machine::Machine;
use crate::io::Ring;

/// Things of deleted queues freed in a step: 50 to 100 ns each, so about 100 µs.
pub(super) const FREED_PER_STEP: usize = 1024;

/// Resumes the removal of dropped segments after recovery.
pub(super) fn resume(state: &State, engine: &mut Engine<impl Ring>) {
    for segment in engine.take_dropped() {
        engine.drop_segment(segment);
    }
    // A program that assembles the engine itself has no id maps, and gets a filter for each segment.
    if std::sync::Arc::strong_count(engine.indexing.id_maps()) == 1 {
        engine.load_filters(state.index.unknown().collect());
    }
}

/// Frees the long reasons of dead letters that are now on disk, and follows them into a new checkpoint.
pub(super) fn tend_reasons(state: &mut State, engine: &mut Engine<impl Ring>) {
    engine.place_reasons(state, state.reasons.totals());
}

/// Has index files written for sealed segments, and evicts the rows that such files hold.
pub(super) fn tend_index(state: &mut State, engine: &mut Engine<impl Ring>) {
    super::remote::answer_offloader(state, engine);
    for segment in engine.take_sealed() {
        if let Some(rows) = state.index.rows(segment) {
            engine.index(segment, rows);
        }
    }
    for segment in engine.take_indexed() {
        // A follower can apply the drop of a segment before it has indexed it.
        if !state.is_dropped(segment) {
            state.index.set_indexed(segment);
        }
    }
    if let Some(filters) = engine.take_filters() {
        let replaced = state.index.set_tiers(filters);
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
