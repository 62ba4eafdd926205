//! The group commits that the cursor files still hold, in order.

use std::path::{Path, PathBuf};

use comb::format::file_header::FileKind;
use comb::format::frame::FrameKind;
use comb::io::{Fs as _, OpenMode};
use comb::log::walk::{Found, Walk};
use comb::types::{FileNumber, Seq};

use crate::directory::Directory;
use crate::failure::Failure;

/// Where a frame stands.
#[derive(Clone, Debug)]
pub(crate) struct Stand {
    /// The file.
    pub(crate) path: PathBuf,
    /// Byte of the frame's header.
    pub(crate) position: u64,
}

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
    let Directory { layout, view, .. } = directory;
    let mut last: Option<Seq> = None;
    let mut stand = Stand { path: layout.path(FileKind::Cursor, first), position: 0 };
    let missing = |stand: &Stand, last: Option<Seq>| {
        let wanted = last.unwrap_or(after).next();
        Failure::file(
            &stand.path,
            stand.position,
            format!("the group commit with seq {wanted} was not found"),
        )
    };
    for number in layout.numbers(view, FileKind::Cursor)?.0.into_iter().filter(|number| *number >= first) {
        let path = layout.path(FileKind::Cursor, number);
        let file = view.open(&path, OpenMode::Read)?;
        let mut walk = Walk::open(file, directory.log(), FileKind::Cursor, number)
            .map_err(|error| Failure::file(&path, 0, error))?;
        while let Some(found) = walk.next_frame()? {
            if found.header.kind != FrameKind::Commit {
                continue;
            }
            let seq = found.header.seq;
            if last.map_or(seq > after.next(), |last| seq != last.next()) {
                return Err(missing(&stand, last));
            }
            each(&path, &found)?;
            last = Some(seq);
            stand = Stand { path: path.clone(), position: walk.resume().position };
        }
    }
    if last.unwrap_or(after).max(after) < directory.last_seq {
        return Err(missing(&stand, last));
    }
    Ok(())
}
