//! Index and segment upkeep that does not depend on commands, so a follower does it too.

use crate::broker::reclaim::outlook::outlooks;
use crate::broker::state::State;
use crate::engine::commit::Engine;
use crate::engine::index_file;
use crate::engine::machine::Machine;
use crate::engine::maintenance::Maintenance;
use crate::io::{Fs, Ring};
use crate::types::LogTime;

/// Things of deleted queues freed in a step: 50 to 100 ns each, so about 100 µs.
pub(super) const FREED_PER_STEP: usize = 1024;

/// Loads Bloom filters before the first request. Without them a push reads an index file for each segment of its
/// deduplication window, and those reads delay the loading in turn.
pub(super) fn preload_filters(state: &mut State, maintenance: &mut Maintenance<impl Fs>, now: LogTime) {
    let window = state.queues.values().map(|queue| queue.options.dedup_window_seconds).max().unwrap_or(0);
    let segments = state.index.filters_for_start(now.minus_seconds(window.into()));
    if !segments.is_empty() {
        let Maintenance { fs, layout, log, filters, .. } = maintenance;
        filters.set_lean(state.index.has_lean_filters());
        index_file::preload_filters(fs, layout, *log, &segments, filters);
        state.index.set_tiers(filters.tiers());
    }
}

/// Resumes the removal of dropped segments and the loading of filters after recovery.
pub(super) fn resume(state: &State, engine: &mut Engine<impl Ring>) {
    for segment in engine.take_dropped() {
        engine.drop_segment(segment);
    }
    engine.set_lean_filters(state.index.has_lean_filters());
    engine.load_filters(state.index.unknown().filter(|segment| !state.index.is_paged(*segment)).collect());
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
    state.evict_rows(engine.resident_bytes_max());
}
