//! The group commits that the cursor files still hold, in order.

use std::path::Path;

use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::log::walk::Found;
use comb_storage::types::{FileNumber, Seq};

use crate::directory::Directory;
use crate::failure::Failure;

/// Calls `each` with the commits in the cursor files from `first` on. Those from `after` + 1 to the last one of the log
/// have to be there without a gap; earlier ones that share a file with them come as well.
///
/// # Errors
/// A commit is missing or damaged, or the first error of `each`.
pub(crate) fn each_group(
    directory: &Directory,
    (first, after): (FileNumber, Seq),
    mut each: impl FnMut(&Path, &Found) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (layout, files) = (&directory.layout, directory.files());
    let mut last: Option<Seq> = None;
    let mut next_frame = (first, 0);
    let missing = |(number, position), last: Option<Seq>| {
        let wanted = last.unwrap_or(after).next();
        let path = layout.path(FileKind::Cursor, number);
        Failure::file(&path, position, format!("the group commit with seq {wanted} was not found"))
    };
    for number in files.numbers(FileKind::Cursor)?.into_iter().filter(|number| *number >= first) {
        let path = layout.path(FileKind::Cursor, number);
        let mut walk = files.walk(FileKind::Cursor, number)?;
        while let Some(found) = walk.next_frame()? {
            if found.header.kind != FrameKind::Commit {
                continue;
            }
            let seq = found.header.seq;
            if last.map_or(seq > after.next(), |last| seq != last.next()) {
                return Err(missing(next_frame, last));
            }
            each(&path, &found)?;
            last = Some(seq);
            next_frame = (number, walk.resume().position);
        }
    }
    if last.unwrap_or(after).max(after) < directory.last_seq {
        return Err(missing(next_frame, last));
    }
    Ok(())
}
