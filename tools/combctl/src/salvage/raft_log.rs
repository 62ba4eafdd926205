//! Continues the data files of a member with its Raft log if either is damaged, so that the salvage passes that damage like any other.
//!
//! The result is a horizon that has the appended frames as patches.

use comb_broker::config::Config;
use comb_broker::runtime::broker_settings;
use comb_cluster::replication::{RaftTail, is_member};
use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::superblock::Superblock;
use comb_storage::types::Seq;

use crate::directory::files::Files;
use crate::directory::frame_copies::each_commit;
use crate::directory::member::tail;
use crate::directory::{Directory, freeze};
use crate::failure::Failure;
use crate::output::warn;

fn append(tail: RaftTail, view: &View, data: &Directory) -> Result<Option<Horizon>, Failure> {
    let (layout, settings) = (&data.layout, broker_settings(&Config::defaults()).engine);
    if let Err(error) = tail.append_to(view, layout, settings, data.segment_end.0, Seq(u64::MAX)) {
        warn(&format!("cannot use the rest of the Raft log, so confirmed writes may be missing: {error}"));
        return Ok(None);
    }
    Ok(Some(view.horizon_with_changes(&[FileKind::Segment, FileKind::Cursor].map(|kind| layout.dir(kind)))?))
}

/// For intact data that lacks a damaged entry or an incomplete last one. It also returns what is wrong with the Raft log.
pub(super) fn after_intact_data(
    layout: &Layout,
    block: &Superblock,
    plain: &Horizon,
) -> Result<Option<(Horizon, String)>, Failure> {
    let recover = || Directory::recover(layout.clone(), *block, None, Some(plain.clone())).ok();
    let Some(data) = is_member(layout.root()).then(recover).flatten() else { return Ok(None) };
    // The salvage reports a Raft log that it cannot read.
    let Ok(Some(mut tail)) = tail(&data) else { return Ok(None) };
    if !tail.is_torn && !tail.has_later_commits() {
        return Ok(None);
    }
    let problem = tail.problem.take().unwrap_or_else(|| "its last batch is incomplete".to_owned());
    Ok(append(tail, &data.view, &data)?.map(|horizon| (horizon, problem)))
}

/// For data whose damage the salvage has passed, if the Raft log continues it.
pub(super) fn after_damaged_data(data: &Directory, plain: &Horizon) -> Result<Option<Horizon>, Failure> {
    let Ok(Some(mut tail)) = tail(data) else { return Ok(None) };
    if tail.last_seq == data.last_seq && !tail.has_later_commits() {
        return Ok(None);
    }
    let view = View::new(plain.clone());
    freeze(&view, &data.layout, &data.superblock)?;
    tail.keep(FileKind::Segment, data.segment_end.0, data.segment_end.1);
    each_commit(Files::new(&view, &data.layout, data.log()), |found| {
        if found.header.seq == data.last_seq {
            tail.keep(FileKind::Cursor, found.header.file, found.position + found.header.frame_bytes());
        }
    })?;
    append(tail, &view, data)
}
