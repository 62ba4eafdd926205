//! How a command loads the partitions that are stored in tables.

use std::cell::Cell;

use comb::broker::state::State;
use comb::config::Config;
use comb::engine::Layout;
use comb::engine::recovery::{Progress, Recovered, RecoveryError, recover};
use comb::format::FORMAT_VERSION;
use comb::format::superblock::Superblock;
use comb::unstable::tables::{TableFiles, recover_paged, recover_salvaging};
use comb::wiring::broker_settings;

use crate::view::{View, ViewFile};

#[derive(Clone, Copy)]
pub(crate) enum Loading {
    /// The state has every partition.
    All,
    /// Stored partitions stay on disk, as in a daemon.
    Paged,
    /// `Paged` if the tables can be copied. Otherwise `All`, which needs only their current rows.
    ForCopy,
    /// Like `All`, with replacements for lost rows.
    Salvage,
}

thread_local! {
    static CURRENT: Cell<Loading> = const { Cell::new(Loading::All) };
}

impl Loading {
    /// Applies to every directory that `work` opens.
    pub(crate) fn during<T>(self, work: impl FnOnce() -> T) -> T {
        let (outer, result) = (CURRENT.replace(self), work());
        CURRENT.set(outer);
        result
    }
}

pub(crate) fn recover_state(
    view: &View,
    layout: &Layout,
    block: &Superblock,
    progress: Progress<'_>,
) -> Result<Recovered<State, ViewFile>, RecoveryError> {
    let settings = broker_settings(&Config::defaults()).engine;
    let can_copy = || {
        let tables = TableFiles::listed(view, layout, block.log, block.checkpoint);
        !tables.is_empty() && tables.iter().all(TableFiles::is_complete)
    };
    let paged = || recover_paged(view, layout, &settings, block.log, progress, FORMAT_VERSION);
    match CURRENT.get() {
        Loading::Paged => paged(),
        Loading::ForCopy if can_copy() => paged(),
        Loading::All | Loading::ForCopy => recover(view, layout, &settings, block.log, progress),
        Loading::Salvage => recover_salvaging(view, layout, &settings, block.log, progress),
    }
}
