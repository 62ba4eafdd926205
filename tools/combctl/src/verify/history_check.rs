//! Checks the files of the recovery window for `combctl verify`. No start reads them, so only a restore would meet their damage.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use comb_storage::cursor::read_body;
use comb_storage::engine::{Horizon, Layout, View, history};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::io::{Fs as _, OpenMode, OsFs};
use comb_storage::log::walk::Walk;
use comb_storage::types::{FileNumber, LogId, Seq};

use crate::directory::history::History;
use crate::directory::partitions::Loading;
use crate::directory::timeline::oldest;
use crate::directory::{Directory, checkpoint_info};
use crate::failure::Failure;

/// A file, the position of its damage, and what is wrong there.
pub(crate) type Damage = (PathBuf, u64, String);

struct Check<'a> {
    layout: &'a Layout,
    view: View,
    log: LogId,
    /// The oldest commit that can be restored.
    first: Seq,
    /// The files that the commits after it need.
    needed: BTreeSet<PathBuf>,
}

/// Returns the damage, and the sizes of the files.
pub(crate) fn run(layout: &Layout, log: LogId) -> Result<(Vec<Damage>, Vec<u64>), Failure> {
    let (files, root) = (history::list(&OsFs::buffered(), layout)?, layout.root());
    let first = || oldest(root).ok().flatten().map(|point| point.seq);
    let (mut found, sizes) =
        (Vec::new(), files.iter().filter_map(|it| Some(it.path.metadata().ok()?.len())).collect());
    let Some(seq) = (!files.is_empty()).then(first).flatten() else { return Ok((found, sizes)) };
    let view = View::new(Horizon { history: Some(Arc::new(History::new(layout))), ..Horizon::default() });
    let mut check = Check { layout, view, log, first: seq, needed: BTreeSet::new() };
    for file in &files {
        let name = file.original.file_name().unwrap_or_default().to_string_lossy();
        let Some((Ok(number), extension)) = name.split_once('.').map(|(digits, rest)| (digits.parse(), rest))
        else {
            continue;
        };
        let damage = match extension {
            "seg" => check.frames(FileKind::Segment, FileNumber(number)),
            "wal" => check.frames(FileKind::Cursor, FileNumber(number)),
            "ckpt" => checkpoint_info(&check.view, layout, log, Seq(number)).map(|_| None),
            // An index is rebuilt, and a table has a second copy.
            _ => continue,
        };
        let damage = damage.unwrap_or_else(|error| Some((0, error.to_string())));
        found.extend(damage.map(|(position, what)| (file.path.clone(), position, what)));
    }
    let missing = check.needed.iter().filter(|path| check.view.open(path, OpenMode::Read).is_err());
    let mut missing: Vec<_> =
        missing.map(|path| format!("{} is missing", crate::output::relative(layout, path))).collect();
    if found.is_empty() && missing.is_empty() {
        missing.extend(
            Loading::Paged.during(|| Directory::open_at(root, seq)).err().map(|error| error.to_string()),
        );
    }
    // Otherwise a daemon has deleted the oldest files meanwhile.
    if first() == Some(seq) {
        found.extend(missing.into_iter().map(|what| (history::directory(layout), 0, what)));
    }
    Ok((found, sizes))
}

impl Check<'_> {
    fn frames(&mut self, kind: FileKind, number: FileNumber) -> Result<Option<(u64, String)>, Failure> {
        let file = self.view.open(&self.layout.path(kind, number), OpenMode::Read)?;
        if file.stub().is_some() {
            return Ok(None);
        }
        let mut walk =
            Walk::open(file, self.log, kind, number).map_err(|error| Failure::Plain(error.to_string()))?;
        while let Some(found) = walk.next_frame()? {
            let is_needed = kind == FileKind::Cursor && found.header.seq >= self.first;
            match found.header.kind {
                FrameKind::Seal => {
                    self.needed.extend(is_needed.then(|| self.layout.path(kind, number.next())));
                    return Ok(None);
                }
                FrameKind::Commit if is_needed && found.header.seq > self.first => {
                    let reference = read_body(&found.body)?.0;
                    self.needed.extend(reference.map(|at| self.layout.path(FileKind::Segment, at.segment)));
                }
                _ => {}
            }
        }
        let what = "invalid frame before the end of the file".to_owned();
        Ok((!walk.ends_here()?).then(|| (walk.resume().position, what)))
    }
}
