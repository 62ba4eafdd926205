//! Commit and recovery of the broker's state on real files.
//!
//! Do not start processes here: between fork and exec, a child holds the directory locks of the other tests.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod archive;
mod poison;
mod recovery;

use std::path::Path;

use comb_broker::state::State;
use comb_storage::engine::recovery::Recovered;
use comb_storage::engine::start::{Contents, Environment, Needs, Workers, start};
use comb_storage::engine::{Engine, EngineSettings, Layout};
use comb_storage::io::{Clock, DirectFile, OsFs, Ring};
use comb_storage::types::LogTime;

fn settings() -> EngineSettings {
    EngineSettings {
        // The small messages of these tests stand for large ones, whose frames have no copy. The simulator covers copies.
        copied_frame_bytes: 0,
        checkpoint_cursor_bytes: u64::MAX / 8,
        checkpoint_message_bytes: u64::MAX / 8,
        ..EngineSettings::small()
    }
}

/// Every segment needs a filter, and there is enough memory for all.
fn all_filters() -> Needs {
    Needs { window: LogTime(0), ledger: LogTime(0), reach: Default::default(), bytes: 1 << 30 }
}

fn start_engine<R: Ring<File = DirectFile>>(
    dir: &Path,
    ring: R,
    settings: &EngineSettings,
    recovered: Recovered<State, DirectFile>,
) -> (State, Engine<R>, Workers<OsFs>) {
    let (fs, layout) = (OsFs::new(dir).unwrap(), Layout::new(dir));
    let environment = Environment { fs, layout, ring, clock: Clock::system(), shared: Default::default() };
    start(environment, settings, recovered, |state| Contents::of(state.index_mut())).unwrap()
}
