//! Index files against their segments, and `combctl reindex`.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use comb_storage::engine::index_file::scan;
use comb_storage::engine::{Horizon, Layout, Machine as _, View, index_file};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{Fs as _, FsFile as _, LockGuard, OpenMode, OsFs, ReadAt as _};
use comb_storage::log::{Content, compress_segment};
use comb_storage::types::{FileNumber, LogId};
use serde_json::json;

use crate::directory::files::Files;
use crate::directory::{Directory, identify};
use crate::failure::{Failure, bail};
use crate::output::progress::Progress;
use crate::output::{Output, warn};

/// How the index file of a segment differs from one that is built anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// From this byte on; from the beginning where there is none.
    From(u64),
    /// It is whole, and knows of more runs than the segment has: that is damaged, not the index.
    SegmentIsShort,
}

/// The runs that the index of a segment knows, if it can be read.
pub(crate) fn known_runs(files: Files<'_>, segment: FileNumber) -> Option<u32> {
    let sealed = files.index(segment)?;
    sealed.contents(&mut |_, _| ()).ok()?;
    Some(sealed.info().runs)
}

/// Holds the index file of a segment against one that is built anew.
///
/// # Errors
/// The segment is damaged, or cannot be read.
pub(crate) fn compare(
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Result<Option<Difference>, Failure> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let view = View::new(Horizon::default());
    let file = match view.open(&layout.index(segment), OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        file => Some(file?),
    };
    let size = file.as_ref().map_or(Ok(0), |file| file.bytes())?;
    // An index can be as large as its segment, so neither version is held in memory.
    let (mut same, mut differs, mut chunk) = (0, false, Bytes::new());
    let compare = &mut |wanted: &[u8]| -> std::io::Result<()> {
        if differs {
            return Ok(());
        }
        if let Some(file) = file.as_ref().filter(|_| chunk.is_empty() && same < size) {
            chunk = file.read_at(same, CHUNK_BYTES.min(size - same) as usize)?;
        }
        let there = chunk.split_to(wanted.len().min(chunk.len()));
        differs = there != wanted;
        same += match differs {
            true => there.iter().zip(wanted).take_while(|(one, other)| one == other).count(),
            false => wanted.len(),
        } as u64;
        Ok(())
    };
    let runs = scan(&view, layout, log, segment).and_then(|rows| Ok(rows.finish(compare)?.runs));
    let runs = runs.map_err(|error| Failure::Plain(error.to_string()))?;
    Ok((differs || same < size).then(|| {
        match known_runs(Files::new(&view, layout, log), segment) > Some(runs) {
            true => Difference::SegmentIsShort,
            false => Difference::From(same),
        }
    }))
}

/// The corrupt parts of a compressed segment and its index that reads can do without: file, position and description.
pub(crate) fn lost_redundancy(layout: &Layout, segment: FileNumber) -> Vec<(PathBuf, u64, String)> {
    let check = |path: PathBuf| match Content::open(&OsFs::buffered(), &path, OpenMode::Read)
        .ok()?
        .check_redundancy()
    {
        Ok(found) => found.map(|(position, what)| (path, position, what.to_owned())),
        Err(error) => Some((path, 0, error.to_string())),
    };
    [layout.path(FileKind::Segment, segment), layout.index(segment)].into_iter().filter_map(check).collect()
}

/// Runs the command: builds index files anew that are missing or not those of their segments.
///
/// # Errors
/// A daemon runs on the directory, a start would be refused, or a segment is damaged.
pub(crate) fn reindex(path: &Path, output: &Output) -> Result<bool, Failure> {
    let (layout, ..) = identify(path)?; // before a lock file is made where none belongs
    let _lock = LockGuard::acquire(path)?;
    let remote = crate::directory::remote::segments()?;
    let repaired = remote.repair(&layout)?;
    let directory = Directory::open(path)?;
    let (layout, log, disk) = (&directory.layout, directory.log(), OsFs::new(path)?);
    // A copy may lack the empty directories.
    layout.create(&disk)?;
    let active = directory.segment_end.0;
    let all = layout.numbers(&disk, FileKind::Segment)?.0;
    let sealed = all.into_iter().filter(|number| *number < active && !directory.state.is_dropped(*number));
    // After a crash, the next start can have to complete a segment before it indexes it.
    let is_complete =
        |number: &FileNumber| !directory.view.is_changed(&layout.path(FileKind::Segment, *number));
    let sealed: Vec<FileNumber> = sealed.filter(is_complete).collect();
    let progress = Progress::new("building indexes");
    let mut built: Vec<u64> = repaired.iter().map(|segment| segment.0).collect();
    let mut offloaded = Vec::new();
    for (done, segment) in sealed.iter().enumerate() {
        progress.set(done as u64, sealed.len() as u64);
        if let Some(corrupt) = comb_cluster::archive::RemoteSegments::check_files(layout, log, *segment) {
            offloaded.push((*segment, !corrupt.is_empty()));
            continue;
        }
        let difference = compare(layout, log, *segment)?;
        if difference == Some(Difference::SegmentIsShort) {
            bail!(
                "{} is damaged: it has fewer messages than its index, so the index was kept; run `combctl verify` to see what is lost",
                layout.path(FileKind::Segment, *segment).display()
            );
        }
        if difference.is_some() {
            let rebuilt = index_file::rebuild(&disk, layout, log, *segment);
            rebuilt.map_err(|error| Failure::Plain(error.to_string()))?;
            built.push(segment.0);
        }
        if !lost_redundancy(layout, *segment).is_empty() {
            compress_segment(&disk, layout, log, *segment)?;
            built.extend(difference.is_none().then_some(segment.0));
        }
    }
    drop(progress);
    // These come last, so that an outage does not prevent local repairs.
    let mut is_complete = true;
    for (segment, is_corrupt) in offloaded {
        let lacks_index = remote.lacks_index(layout, segment).map_err(|error| {
            Failure::Outage(format!(
                "the local indexes are valid now, but the offloaded ones are unchecked: {error}"
            ))
        })?;
        if !is_corrupt && !lacks_index {
            continue;
        }
        if crate::backup::download_segment(&directory, segment, false)? {
            built.push(segment.0);
        } else {
            is_complete = false;
            warn(&format!("segment {segment} has lost its index and messages; `combctl verify` names them"));
        }
    }
    built.sort_unstable();
    built.dedup();
    let text = format!("sealed segments: {}, indexes rebuilt: {}\n", sealed.len(), built.len());
    output.print(&json!({"segments": sealed.len(), "built": built}), &text)?;
    Ok(is_complete)
}
