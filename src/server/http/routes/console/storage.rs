//! The files of the data directory, disk space and commit latency.

use std::io::ErrorKind;

use comb_storage::io::{FileInfo, disk_space, list_files};
use serde::Serialize;

use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Request};
use crate::service::json::wire_time;

const DIRECTORIES: [&str; 8] =
    ["segments", "cursors", "checkpoints", "spare", "quarantine", "history", "raft", "ids"];
const NEWEST_FILES: usize = 100;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct StorageReport {
    backend: &'static str,
    durable_commit: u64,
    disk: Option<DiskSpace>,
    files: Vec<FileSet>,
    /// What compaction could free.
    reclaimable_bytes: u64,
    compressed: CompressedSegments,
    /// Null without tiering.
    remote: Option<RemoteSegments>,
    /// Commits since the daemon started.
    commit_latency: Vec<LatencyBucket>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct DiskSpace {
    free_bytes: u64,
    total_bytes: u64,
    /// Pushes are rejected when less is free.
    reserve_bytes: u64,
}

/// The compressed segments on the local disk, with their index files.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct CompressedSegments {
    segments: u64,
    bytes: u64,
    original_bytes: u64,
    /// Sealed segments that wait for compression.
    pending_segments: u64,
}

/// The segments that exist only in the archive.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct RemoteSegments {
    segments: u64,
    bytes: u64,
    /// The size of their local cache, which is not part of `files`.
    cache_bytes: u64,
}

impl DiskSpace {
    pub(super) fn read(app: &App) -> Option<DiskSpace> {
        let (free_bytes, total_bytes) = disk_space(&app.config.data).ok()?;
        Some(DiskSpace { free_bytes, total_bytes, reserve_bytes: app.config.log.reserve_bytes })
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct FileSet {
    kind: &'static str,
    count: usize,
    bytes: u64,
    newest: Vec<DataFile>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct DataFile {
    name: String,
    bytes: u64,
    modified: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct LatencyBucket {
    /// Null for the last bucket.
    up_to_ms: Option<f64>,
    count: u64,
}

impl FileSet {
    fn new(kind: &'static str, mut files: Vec<FileInfo>) -> FileSet {
        let (count, bytes) = (files.len(), files.iter().map(|file| file.bytes).sum());
        files.sort_by(|a, b| b.name.cmp(&a.name));
        let show = |file: FileInfo| DataFile {
            name: file.name,
            bytes: file.bytes,
            modified: wire_time(file.modified),
        };
        FileSet { kind, count, bytes, newest: files.into_iter().take(NEWEST_FILES).map(show).collect() }
    }
}

pub(super) async fn storage(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (mut files, mut indexes) = (Vec::new(), Vec::new());
    for directory in DIRECTORIES {
        let mut found = match list_files(&app.config.data.join(directory)) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(ApiError::internal(format!(
                    "cannot list {directory} in the data directory: {error}"
                )));
            }
        };
        indexes.extend(found.extract_if(.., |file| file.name.ends_with(".idx")));
        files.push(FileSet::new(directory, found));
    }
    files.insert(1, FileSet::new("indexes", indexes));
    let buckets = app
        .meters()
        .commits
        .sync_us
        .buckets()
        .map(|(bound, count)| LatencyBucket { up_to_ms: bound.map(|us| us as f64 / 1e3), count });
    let (compression, tiering) = (app.status.compression(), &app.meters().tiering);
    Ok(json_value(&StorageReport {
        backend: app.status.backend(),
        durable_commit: app.status.positions().1,
        disk: DiskSpace::read(app),
        files,
        reclaimable_bytes: app.meters().rewrites.reclaimable_bytes.get(),
        compressed: CompressedSegments {
            segments: compression.segments,
            bytes: compression.stored_bytes,
            original_bytes: compression.original_bytes,
            pending_segments: compression.pending_segments,
        },
        remote: (tiering.enabled.get() == 1).then(|| RemoteSegments {
            segments: tiering.remote_segments.get(),
            bytes: tiering.remote_bytes.get(),
            cache_bytes: tiering.cache_bytes.get(),
        }),
        commit_latency: buckets.collect(),
    }))
}
