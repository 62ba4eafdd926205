//! How a directory becomes a cluster node: by `init`, or by starting empty.

use std::io;
use std::path::Path;

use comb_broker::runtime::recover_paged;
use comb_storage::engine::replicated::Mark;
use comb_storage::engine::{EngineSettings, Horizon, Layout, View};
use comb_storage::format::newest_version;
use comb_storage::io::{Clock, Fs, IdSource, LockGuard, OpenMode, OsFs, create_data_dir};
use comb_storage::types::LogId;

use super::api::{Exit, NodeId};
use super::log::{LogError, Place, RaftLog};
use super::membership::{Base, Geometry, Member, Members};

/// Whether a data directory has a Raft log, or has lost one. Only a cluster node may write to it then.
#[must_use]
pub fn is_member(data: &Path) -> bool {
    Layout::new(data).is_member(&OsFs::buffered()).unwrap_or(false)
}

/// Checks that `init` can use a directory, and changes nothing. A node that only waited to be added passes.
///
/// # Errors
/// The directory belongs to a cluster, or its Raft log cannot be read.
pub fn check_unjoined(data: &Path) -> io::Result<()> {
    let ids = IdSource::system(Clock::system());
    let place = Place::new(OsFs::buffered(), Layout::new(data), ids, u64::MAX);
    match RaftLog::has_joined(&place) {
        Ok(true) => Err(already_joined(data)),
        Ok(_) | Err(LogError::Corrupt { .. }) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn already_joined(data: &Path) -> io::Error {
    let problem = format!(
        "{} already belongs to a cluster; start the daemon to use it. To join another cluster, use an empty directory. \
         To start a new cluster from this data, copy it with `combctl restore`, and run `combctl cluster init` on the copy",
        data.display()
    );
    io::Error::new(io::ErrorKind::AlreadyExists, problem)
}

/// Makes a directory that belongs to no cluster the only voter of a new one. Returns the ids of the cluster and the node.
///
/// # Errors
/// The directory is in use, cannot be recovered, or already belongs to a cluster.
pub fn init(data: &Path, address: &str, engine: &EngineSettings) -> io::Result<(u128, NodeId)> {
    Layout::new(data).check_location()?;
    create_data_dir(data)?;
    let _lock = LockGuard::acquire(data)?;
    let ids = IdSource::system(Clock::system());
    init_at(Place::new(OsFs::new(data)?, Layout::new(data), ids, u64::MAX), address, engine)
}

/// The cluster begins at the newest format version, because a single node may have written any record.
pub(super) fn init_at<F: Fs>(
    place: Place<F>,
    address: &str,
    engine: &EngineSettings,
) -> io::Result<(u128, NodeId)> {
    match RaftLog::open(place.clone()) {
        Ok(Some(log)) if !log.entries.base().is_blank() => return Err(already_joined(place.layout.root())),
        Ok(_) | Err(LogError::Corrupt { .. }) => {}
        Err(error) => return Err(io::Error::other(error)),
    }
    let (log_id, format) = (LogId(place.ids.random_u128()), newest_version());
    let parts = recover_paged(&place.fs, &place.layout, engine, log_id, &|_, _| (), format)
        .map_err(io::Error::other)?
        .parts;
    let cluster = place.ids.random_u128().max(1);
    let log = RaftLog::create(place, format, |id| Base {
        cluster,
        index: 1,
        // A leader's epoch is twice its term, and must exceed every epoch of the single node.
        term: parts.epoch.0 / 2 + 1,
        mark: Mark { seq: parts.last_seq, segment: parts.segments.active.number(), log_time: parts.log_time },
        members: Members(vec![Member { id, address: address.into(), is_voter: true }]),
        geometry: None,
    })?;
    mark_member(log.place());
    Ok((cluster, log.node()))
}

/// Records outside `raft/` that the data depends on a Raft log. A failure only delays this until the next start.
fn mark_member<F: Fs>(Place { fs, layout, .. }: &Place<F>) {
    let marked = match fs.open(&layout.member_mark(), OpenMode::Create) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| fs.sync_dir(layout.root())),
    };
    if let Err(error) = marked {
        tracing::warn!("cannot create {}: {error}", layout.member_mark().display());
    }
}

pub(super) fn has_data<F: Fs>(fs: &F, layout: &Layout) -> io::Result<bool> {
    match fs.open(&layout.superblock(), OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    }
}

pub(super) fn report_lost_log(error: &LogError) {
    tracing::error!(
        "the Raft log is corrupt ({error}). It moves to quarantine/, and the leader will add this node again under a new \
         id. If this was the only member, stop it and run `combctl salvage`, which still reads that log, and then \
         `combctl cluster init` on the result"
    );
}

/// Opens the Raft log as a start would, with every write kept in memory. Returns whether other members can supply data.
pub fn rehearse_opening(data: &Path, address: &str, engine: &EngineSettings) -> Result<bool, String> {
    let (fs, ids) = (View::new(Horizon::default()), IdSource::system(Clock::system()));
    let place = Place::new(fs, Layout::new(data), ids, u64::MAX);
    match open_log(place, address, Geometry::of(engine)) {
        Ok(log) => Ok(log.entries.base_at(log.entries.last_index()).members.0.len() != 1),
        Err(Exit::Refused(cause) | Exit::Failed(cause)) => Err(cause),
        Err(Exit::Stopped) => Ok(false),
    }
}

/// Opens the Raft log of a starting node, or creates an empty one.
pub(super) fn open_log<F: Fs>(
    place: Place<F>,
    address: &str,
    geometry: Geometry,
) -> Result<RaftLog<F>, Exit> {
    let refused = |error: io::Error| Exit::Refused(error.to_string());
    let root = place.layout.root().display().to_string();
    let mut log = match RaftLog::open(place.clone()) {
        Ok(Some(log)) => log,
        Ok(None) if place.layout.is_member(&place.fs).map_err(refused)? => {
            return Err(Exit::Refused(format!(
                "{root} is a cluster member that has lost its Raft log, and may lack the last writes. If raft/ is on \
                 another volume, mount it. If the cluster still runs, move the directory away, start with an empty one \
                 and run `combctl cluster add {address}`. Run `combctl cluster init` only if no other member is left"
            )));
        }
        Ok(None) if has_data(&place.fs, &place.layout).map_err(refused)? => {
            return Err(Exit::Refused(format!(
                "{root} has data but no Raft log. If it was a member and its cluster still runs, move the directory away, \
                 start with an empty one and run `combctl cluster add {address}`; `cluster init` would make a second cluster \
                 with the same work. If it holds the data of a single node or a restore, make it the first node of a cluster \
                 with `combctl cluster init`"
            )));
        }
        Ok(None) => RaftLog::create_blank(place).map_err(refused)?,
        Err(error @ LogError::Corrupt { .. }) => {
            report_lost_log(&error);
            RaftLog::create_blank(place).map_err(refused)?
        }
        Err(error) => return Err(Exit::Refused(error.to_string())),
    };
    mark_member(log.place());
    let base = log.entries.base_at(log.entries.last_index());
    if base.is_blank() && has_data(&log.place().fs, &log.place().layout).map_err(refused)? {
        tracing::warn!(id = %log.node(), "this node has lost its Raft log, and waits for the leader to add it again; start the other members");
        return Ok(log);
    } else if base.is_blank() {
        tracing::info!(id = %log.node(), "waiting to be added to a cluster: run `combctl cluster add {address}`. If there is no \
             cluster yet, stop this node and run `combctl cluster init`");
        return Ok(log);
    }
    // A copy of a member's directory would vote under the same id.
    if let Some(member) =
        base.members.get(log.node()).filter(|member| *member.address != *address && base.members.0.len() > 1)
    {
        return Err(Exit::Refused(format!(
            "{root} belongs to the member {:?}, but cluster.address is {address:?}; correct the setting, or start with an \
             empty directory and add the new address",
            member.address
        )));
    }
    match base.geometry {
        None => log.set_geometry(geometry).map_err(refused)?,
        Some(shared) if shared != geometry => tracing::warn!(
            segment_bytes = shared.segment_bytes,
            cursor_file_bytes = shared.cursor_file_bytes,
            atomic_group_bytes = shared.atomic_group_bytes,
            "the cluster's file sizes replace this node's settings"
        ),
        Some(_) => {}
    }
    Ok(log)
}
