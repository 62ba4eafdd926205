//! Which files are in use, and what they must contain.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use comb_broker::query::LiveSegment;
use comb_broker::runtime::Status;
use comb_storage::engine::{Layout, Table, superblock};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::OsFs;
use comb_storage::types::{FileNumber, LogId, Seq};
use serde::{Deserialize, Serialize};

/// Kinds of files, in the order of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Segment,
    Index,
    Cursor,
    Checkpoint,
    Table,
    TableCopy,
    Superblock,
}

impl Kind {
    pub(super) fn is_table(self) -> bool {
        matches!(self, Kind::Table | Kind::TableCopy)
    }

    pub(super) fn next(self) -> Option<Kind> {
        match self {
            Kind::Segment => Some(Kind::Index),
            Kind::Index => Some(Kind::Cursor),
            Kind::Cursor => Some(Kind::Checkpoint),
            Kind::Checkpoint => Some(Kind::Table),
            Kind::Table => Some(Kind::TableCopy),
            Kind::TableCopy => Some(Kind::Superblock),
            Kind::Superblock => None,
        }
    }

    pub(super) fn remedy(self) -> &'static str {
        match self {
            Kind::Segment => {
                "check the disk, and run `combctl verify` before any restart to list the affected messages; recover them from a backup (docs/RUNBOOKS.md#corruption)"
            }
            Kind::Index => {
                "no message is lost; check the disk, stop the daemon and run `combctl reindex` (docs/RUNBOOKS.md#corruption)"
            }
            Kind::Table | Kind::TableCopy => {
                "the daemon rewrites this partition table from the valid blocks of its two copies; check the disk (docs/RUNBOOKS.md#corruption)"
            }
            Kind::Cursor | Kind::Checkpoint | Kind::Superblock => {
                "the state in memory is intact, but a restart may fail until later checkpoints replace this file; keep the daemon running, check the disk and run `combctl verify` (docs/RUNBOOKS.md#corruption)"
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileId {
    pub(super) kind: Kind,
    pub(super) number: u64,
}

impl FileId {
    pub(super) fn path(self, layout: &Layout) -> PathBuf {
        let number = FileNumber(self.number);
        match self.kind {
            Kind::Segment => layout.path(FileKind::Segment, number),
            Kind::Index => layout.index(number),
            Kind::Cursor => layout.path(FileKind::Cursor, number),
            Kind::Checkpoint => layout.path(FileKind::Checkpoint, number),
            Kind::Table => layout.table(self.number)[0].clone(),
            Kind::TableCopy => layout.table(self.number)[1].clone(),
            Kind::Superblock => layout.superblock(),
        }
    }
}

/// A file in use, with what was durable before it is read. Later writes may still be in flight.
pub(super) struct LiveFile {
    pub(super) id: FileId,
    /// The runs of a segment; otherwise 0.
    pub(super) runs: u64,
    pub(super) is_sealed: bool,
    pub(super) watermark: Seq,
    pub(super) table: Option<Arc<Table>>,
}

/// Finds the first segment in use from this one on, and waits until its runs are durable.
pub(crate) type FindLive = dyn Fn(FileNumber) -> io::Result<Option<LiveSegment>> + Send;

pub(super) struct Files {
    pub(super) layout: Layout,
    pub(super) log: LogId,
    pub(super) status: Arc<Status>,
    pub(super) find: Box<FindLive>,
}

impl Files {
    fn listed(&self, kind: FileKind) -> io::Result<Vec<FileNumber>> {
        Ok(self.layout.numbers(&OsFs::uncached(), kind)?.0)
    }

    /// An invalid superblock has no checkpoints; its own check reports it.
    fn checkpoints(&self) -> impl Iterator<Item = u64> {
        let current = superblock::read(&OsFs::uncached(), &self.layout).ok().flatten();
        current
            .into_iter()
            .flat_map(|(slot, _)| [slot.previous_checkpoint.0, slot.checkpoint.0])
            .filter(|seq| *seq > 0)
    }

    fn tables(&self) -> impl Iterator<Item = Arc<Table>> {
        self.status.tables().tables.into_iter().filter_map(|table| table.upgrade())
    }

    /// Whether it is a copy of a table that is no longer in use.
    pub(super) fn is_replaced_table(&self, file: FileId) -> bool {
        file.kind.is_table() && self.tables().all(|table| table.file.number != file.number)
    }

    /// No file of this kind has a higher number now.
    pub(super) fn last(&self, kind: Kind) -> io::Result<u64> {
        let last = |kind| Ok(self.listed(kind)?.last().map_or(u64::MAX, |number| number.0));
        match kind {
            Kind::Segment | Kind::Index => last(FileKind::Segment),
            Kind::Cursor => last(FileKind::Cursor),
            Kind::Checkpoint => Ok(self.checkpoints().max().unwrap_or(0)),
            Kind::Table | Kind::TableCopy => Ok(u64::MAX),
            Kind::Superblock => Ok(0),
        }
    }

    /// This file, or the next of its kind that is in use. It need not exist. Waits for the commits in flight.
    pub(super) fn first_from(&self, FileId { kind, number }: FileId) -> io::Result<Option<LiveFile>> {
        let segment = (self.find)(FileNumber(number))?;
        let watermark = Seq(self.status.positions().1);
        self.status.pins().unwritten().wait(Seq(u64::MAX))?;
        let live = |number| LiveFile {
            id: FileId { kind, number },
            runs: 0,
            is_sealed: false,
            watermark,
            table: None,
        };
        Ok(match kind {
            Kind::Segment | Kind::Index => segment.map(|segment| LiveFile {
                runs: segment.runs,
                is_sealed: segment.is_indexed,
                ..live(segment.number.0)
            }),
            Kind::Cursor => {
                let listed = self.listed(FileKind::Cursor)?;
                let range = listed.first().zip(listed.last()).filter(|(_, last)| number <= last.0);
                range.map(|(first, _)| live(number.max(first.0)))
            }
            Kind::Checkpoint => self.checkpoints().filter(|seq| *seq >= number).min().map(live),
            Kind::Table | Kind::TableCopy => {
                let later = self.tables().filter(|table| table.file.number >= number);
                later
                    .min_by_key(|table| table.file.number)
                    .map(|table| LiveFile { table: Some(Arc::clone(&table)), ..live(table.file.number) })
            }
            Kind::Superblock => (number == 0).then(|| live(0)),
        })
    }

    /// The file, if it is still in use.
    pub(super) fn get(&self, id: FileId) -> io::Result<Option<LiveFile>> {
        Ok(self.first_from(id)?.filter(|live| live.id == id))
    }
}
