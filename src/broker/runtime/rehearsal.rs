//! Checks whether the daemon could start on a data directory, without changing the directory.

use comb_storage::engine::recovery::RecoveryError;
use comb_storage::engine::{Horizon, KnownCommits, Layout, View, last_confirmed, read_only, superblock};
use comb_storage::format::FORMAT_VERSION;
use comb_storage::io::OsFs;
use comb_storage::types::LogId;

use super::start::{BrokerSettings, StartError};
use super::start_memory::{recover, too_little_memory};
use crate::memory::Budget;
use crate::state::memory::sizer::{CountTables, Sizer};

/// Runs a full recovery and keeps its writes in memory. No daemon may be using the directory. Returns whether a start
/// would discard a corrupt last commit.
pub fn rehearse(settings: &BrokerSettings) -> Result<bool, StartError> {
    let (fs, layout, budget) =
        (View::new(Horizon::default()), Layout::new(&settings.data), Budget::default());
    settings.memory_limit.inspect(|limit| budget.set_limit(*limit));
    let confirmed = last_confirmed(&OsFs::buffered(), &layout);
    let cluster = (FORMAT_VERSION, KnownCommits { confirmed, ..KnownCommits::default() });
    recover(&fs, &layout, &settings.engine, LogId(1), &|_, _| (), &budget, cluster)
        .map(|it| it.had_corrupt_tail)
}

/// Checks the format version and the memory limit while a daemon is using the directory. Its files can change during
/// the check, so a failure to replay them is inconclusive, and is returned as `Ok(Some(error))`.
pub fn estimate(settings: &BrokerSettings) -> Result<Option<RecoveryError>, StartError> {
    let (fs, layout) = (View::new(Horizon::default()), Layout::new(&settings.data));
    superblock::read(&fs, &layout).map_err(RecoveryError::from)?;
    match (read_only::<Sizer, _>(&fs, &layout, &settings.engine, &mut CountTables), settings.memory_limit) {
        (Ok(sizer), Some(limit)) if !limit.starts_with(sizer.needed_bytes()) => {
            Err(too_little_memory(&layout, sizer.needed_bytes(), limit))
        }
        (replayed, _) => Ok(replayed.err()),
    }
}
