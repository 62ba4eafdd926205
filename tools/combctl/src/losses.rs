//! Counts the messages that a corrupt, truncated or missing segment has lost, without a recovered state.

use std::collections::BTreeMap;
use std::fmt;

use comb::cursor::read_body;
use comb::engine::Layout;
use comb::format::file_header::FileKind;
use comb::format::frame::FrameKind;
use comb::format::index::RunRow;
use comb::index::runs::{Place, Run};
use comb::io::{Fs as _, OpenMode};
use comb::log::sealed::Sealed;
use comb::log::walk::Walk;
use comb::types::{FileNumber, LogId};

use crate::failure::Failure;
use crate::messages::Messages;
use crate::scan::Scan;
use crate::view::View;

/// Unreadable messages, including any that were already consumed or expired.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Loss {
    pub(crate) messages: u64,
    /// Without an index the size of an unreadable commit is unknown, and it counts as one message.
    pub(crate) is_minimum: bool,
}

impl Loss {
    pub(crate) fn plus(self, other: Loss) -> Loss {
        Loss { messages: self.messages + other.messages, is_minimum: self.is_minimum || other.is_minimum }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_minimum && self.messages == 0 {
            return f.write_str("no message of the commits that can be checked");
        }
        let bound = if self.is_minimum { "at least " } else { "" };
        write!(f, "{bound}{} message{}", self.messages, if self.messages == 1 { "" } else { "s" })
    }
}

/// Counts the loss in these segments. A run at an abandoned place is lost even if parts of it are readable.
///
/// # Errors
/// The cursor files cannot be read.
pub(crate) fn count(
    layout: &Layout,
    view: &View,
    log: LogId,
    segments: impl IntoIterator<Item = FileNumber>,
    is_abandoned: impl Fn(Place) -> bool,
) -> Result<Loss, Failure> {
    let mut messages = Messages::new(layout, view, log);
    let mut losses = BTreeMap::new();
    for segment in segments {
        let mut lost = 0;
        let index = view.open(&layout.index(segment), OpenMode::Read).ok();
        let index = index.and_then(|file| Sealed::open(file, log, segment).ok());
        let mut count_run = |row| lost += lost_in_run(&mut messages, segment, row, &is_abandoned);
        let is_indexed = index.is_some_and(|index| index.each_run(&mut count_run).is_ok());
        losses.insert(segment, Loss { messages: if is_indexed { lost } else { 0 }, is_minimum: !is_indexed });
    }
    if losses.values().all(|loss| !loss.is_minimum) {
        return Ok(losses.into_values().fold(Loss::default(), Loss::plus));
    }
    for number in layout.numbers(view, FileKind::Cursor)?.0 {
        let file = view.open(&layout.path(FileKind::Cursor, number), OpenMode::Read)?;
        let Ok(mut scan) = Walk::open(file, log, FileKind::Cursor, number).map(Scan::new) else { continue };
        while let Some(found) = scan.next()? {
            if found.header.kind == FrameKind::Commit
                && let Ok((Some(reference), _)) = read_body(&found.body)
                && let Some(loss) = losses.get_mut(&reference.segment).filter(|loss| loss.is_minimum)
                && !matches!(messages.frame_of(found.header.seq, &reference), Ok(Some(_)))
            {
                loss.messages += 1;
            }
        }
    }
    Ok(losses.into_values().fold(Loss::default(), Loss::plus))
}

fn lost_in_run(
    messages: &mut Messages,
    segment: FileNumber,
    row: RunRow,
    is_abandoned: &dyn Fn(Place) -> bool,
) -> u64 {
    let RunRow { partition, base, count, bytes, created, logged, packing, .. } = row;
    let place = Place { segment, position: row.position.into() };
    let run = Run { base, count, bytes, packing, created, logged, place };
    if row.bare {
        0
    } else if is_abandoned(place) {
        count.into()
    } else {
        messages.lost(partition, &run).len() as u64
    }
}
