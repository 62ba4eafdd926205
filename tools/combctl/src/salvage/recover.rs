//! Recovers the latest state that a damaged directory allows, in memory.

use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::format::superblock::Superblock;
use comb_storage::types::Seq;

use super::later_commits::{self, Gap};
use super::newest::newest;
use crate::corruption::frame_repair::FrameRepair;
use crate::corruption::mend::{mend_covered, mend_indexes};
use crate::directory::Directory;
use crate::directory::files::Files;
use crate::directory::member::{self, Until};
use crate::failure::Failure;
use crate::output::warn;

pub(super) const NEVER_WRITTEN: &str = "nothing was ever written to this log";

pub(super) struct Recovered {
    /// The state, or why there is none.
    pub(super) found: Result<Directory, String>,
    pub(super) gap: Option<Gap>,
    /// The stand-ins with which it was recovered.
    pub(super) known: Horizon,
    pub(super) raft_problem: Option<String>,
    pub(super) is_raft_log_torn: bool,
}

/// Repairs the damaged message frames, and recovers with them.
pub(super) fn repair_and_recover(
    layout: &Layout,
    block: &Superblock,
    plain: &Horizon,
    has_mended_files: bool,
) -> Result<(FrameRepair, Recovered), Failure> {
    let mut repair = FrameRepair::new(Files::new(&View::new(plain.clone()), layout, block.log))?;
    let recover =
        |repair: &FrameRepair| recover(layout, block, repair.applied_to(plain.clone()), has_mended_files);
    if repair.has_unidentified()
        && let Ok(mut without_them) = recover(&repair)?.found
    {
        repair.identify(&mut without_them)?;
    }
    recover(&repair).map(|recovered| (repair, recovered))
}

/// `plain` has the stand-ins for everything but indexes.
fn recover(
    layout: &Layout,
    block: &Superblock,
    plain: Horizon,
    has_mended_files: bool,
) -> Result<Recovered, Failure> {
    let mut known = mend_indexes(layout, block, plain)?;
    let mut data = newest(layout, block, &known)?;
    // Corruption that the checkpoint covers has stopped recovery at the checkpoint, or before it.
    let reached = data.as_ref().map_or(Some(Seq(0)), |it| it.is_rewound.then_some(it.last_seq));
    if let Some(reached) = reached.filter(|reached| *reached <= block.checkpoint)
        && let Some(covered) = mend_covered(layout, block, &known)?
        && let Ok(directory) = newest(layout, block, &covered)?
        && (directory.last_seq > reached || !directory.is_rewound)
    {
        (data, known) = (Ok(directory), covered);
    }
    let (raft_problem, is_raft_log_torn) = match data.as_ref().map_or(Ok(None), member::tail) {
        Ok(tail) => tail.map_or((None, false), |tail| (tail.problem, tail.is_torn)),
        Err(error) => (Some(error.to_string()), false),
    };
    let mut found = match data.map(|data| member::extend(data, Until::End)) {
        Ok(Ok(directory)) => Ok(directory),
        Ok(Err(error)) => {
            warn(&format!("cannot use the Raft log, so confirmed writes may be missing: {error}"));
            newest(layout, block, &known)?
        }
        Err(why) => Err(why),
    };
    // Not before the Raft log is read: a member's first commits may be only there.
    if found.as_ref().is_ok_and(|directory| directory.last_seq == Seq(0)) {
        found = Err(NEVER_WRITTEN.to_owned());
    }
    let mut gap = match &mut found {
        Ok(it) if it.raft_commits == 0 && (it.is_rewound || has_mended_files) => {
            later_commits::apply(it, &known)?
        }
        _ => None,
    };
    if found.is_err()
        && block.checkpoint == Seq(0)
        && let Ok(mut empty) = Directory::before_first_commit(layout.clone(), *block, &known)
        && let Some(passed) = later_commits::apply(&mut empty, &known)?
    {
        (found, gap) = (Ok(empty), Some(passed));
    }
    Ok(Recovered { found, gap, known, raft_problem, is_raft_log_torn })
}
