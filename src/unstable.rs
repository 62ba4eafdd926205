//! Internals for the tools in this repository. They need the feature `unstable`, and can change in any release.

pub use crate::archive::reader::Tolerance;
pub use crate::archive::tiering::offline::{
    CheckOptions, CopyCheck, Damage, Dependency, RemoteSegments, reencode_stub,
};
#[cfg(feature = "sim")]
pub use crate::archive::tiering::sim::{SimStore, SimTiering};
pub use crate::broker::operation::result_id::is_unusable_result;
pub use crate::broker::runtime::origin::pass_on as pass_on_origin;
pub use crate::broker::state::archive_shares::{ArchiveShares, Round};
pub use crate::broker::state::gap_replay::{
    GapRepairs, GapReplay, follows_messages, previous_parity, repeated_records, restricted_messages,
    timers_by_message,
};
pub use crate::broker::state::inventory::{
    QueuePart, groups_of, has_reused_name, is_matched, lost_from, only_recipient, other_shards, own_shard,
    pause_end, timer_prefix, unfinished_messages,
};
pub use crate::broker::state::lost_settings::{mark_lost, suspend_expiry};
pub use crate::broker::state::usage::Tally;
pub use crate::embedded::{copy, preview_options, register_group, replay_letter};
pub use crate::engine::extraction::{header_of, read_despite_loss};
pub use crate::engine::recovery::redo::Redo;
pub use crate::engine::recovery::substitute::substitute_for;
pub use crate::format::attribute::parity::Parity;
pub use crate::format::entry::repair::{bound_offset, entry_mask, find_entry, invalid_entry};
pub use crate::format::headers::split_headers;
pub use crate::io::origin::write as write_origin;
pub use crate::io::removal_marker::exists as is_removed_member;
pub use crate::log::content::{Content, compress_segment};
pub use crate::service::configure::options_value;

/// Partition tables, for offline commands.
pub mod tables {
    pub use crate::broker::runtime::start_memory::{Scope, recover_paged, recover_scoped, replay_unchecked};
    pub use crate::broker::state::store::offline::{
        PartitionsBySegment, TableFiles, copy_tables, is_on_disk, is_stored_in, list_tables, load_contracted,
        load_letters, load_named, load_partitions, peek_partition, release_partitions,
    };
    pub use crate::broker::state::store::salvage::{expected_messages, recover_salvaging};
    pub use crate::format::table::manifest::reencode_manifest;
}

/// The map of a sharded deployment.
pub mod shards {
    pub use crate::replication::agreement::compare_settings;
    pub use crate::shards::typed::{check_new_prefix, parse_numbers};
    pub use crate::shards::{Rule, SHARDS_MAX, Shard, ShardMap, is_keyless, routing_key, shard_of_id, tag};
}

/// A file system that reads a data directory and keeps every write in memory.
pub mod view {
    pub use crate::engine::overlay::{Horizon, Retired, View, ViewFile};
}

pub use crate::engine::recovery::confirmed::last_confirmed;

/// Records in a copy that its source has lost a last commit.
///
/// # Errors
/// The file cannot be created.
pub fn mark_lost_commit(directory: &std::path::Path) -> std::io::Result<()> {
    let (fs, layout) = (crate::io::OsFs::buffered(), crate::engine::Layout::new(directory));
    crate::engine::recovery::confirmed::LossMarker::Commit.create(&fs, &layout)
}

/// Checks every page of an index file.
pub fn check_index(
    file: view::ViewFile,
    (log, segment): (crate::types::LogId, crate::types::FileNumber),
) -> Result<(), crate::log::sealed::IndexError> {
    crate::log::sealed::Sealed::open(file, log, segment)?.verify()
}

/// Passes each block of the index that a segment should have to `each`, and returns the number of its runs.
pub fn index_blocks(
    fs: &view::View,
    layout: &crate::engine::Layout,
    (log, segment): (crate::types::LogId, crate::types::FileNumber),
    each: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
) -> Result<u32, crate::engine::index_file::IndexFileError> {
    Ok(crate::engine::index_file::scan(fs, layout, log, segment)?.finish(each)?.runs)
}
