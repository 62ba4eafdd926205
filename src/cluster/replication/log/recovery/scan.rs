//! Reads what is left of a Raft log for the offline tools. It changes nothing, and continues after corruption.

use std::io;
use std::mem::take;

use bytes::Bytes;
use comb_storage::engine::rebuild::Stretch;
use comb_storage::io::{Fs, FsFile, OpenMode, ReadAt};
use comb_storage::types::FileNumber;

use super::remains::{Piece, pieces};
use crate::replication::api::NodeId;
use crate::replication::log::file::{BLOCK, Header, LogFile};
use crate::replication::log::{Hard, LogError, Place};
use crate::replication::membership::Base;
use crate::replication::wire::Entry;

pub(in crate::replication) struct Scanned {
    pub(in crate::replication) node: NodeId,
    pub(in crate::replication) base: Base,
    pub(in crate::replication) hard: Hard,
    /// Whether something unreadable follows the last entry.
    pub(in crate::replication) ends_corrupt: bool,
    /// Whether the header of a file was read from its copy.
    pub(in crate::replication) has_corrupt_header: bool,
    /// Whether the last batch is incomplete, as it can be after a crash.
    pub(in crate::replication) is_torn: bool,
    /// The last file after its last complete batch.
    pub(in crate::replication) rest: Option<Stretch>,
}

pub(in crate::replication) struct Found {
    pub(in crate::replication) entry: Entry,
    /// Whether something unreadable precedes it.
    pub(in crate::replication) follows_corruption: bool,
    /// What is left of that.
    pub(in crate::replication) skipped: Vec<Stretch>,
}

struct Opened<File> {
    header: Header,
    is_from_copy: bool,
    file: LogFile<File>,
    contents: Bytes,
}

/// Collects the corruption before each entry.
struct Visitor<'a> {
    visit: &'a mut dyn FnMut(Found),
    is_corrupt: bool,
    skipped: Vec<Stretch>,
}

impl Visitor<'_> {
    fn entry(&mut self, entry: Entry) {
        let (follows_corruption, skipped) = (take(&mut self.is_corrupt), take(&mut self.skipped));
        (self.visit)(Found { entry, follows_corruption, skipped });
    }

    /// Passes the bytes between the last valid batch of a file and the position at which the next one is known to start.
    fn skip_to<File: FsFile>(&mut self, opened: &Opened<File>, end: u64, hard: Hard) -> Result<(), LogError> {
        if opened.file.end == end {
            return Ok(());
        }
        self.is_corrupt = true;
        for piece in pieces((&opened.file, &opened.contents), opened.file.end..end, hard.commit)? {
            match piece {
                Piece::Entry(entry) => self.entry(entry),
                Piece::Corrupt(stretch) => {
                    self.is_corrupt = true;
                    self.skipped.push(stretch);
                }
            }
        }
        // Erased entries look like padding.
        self.is_corrupt = true;
        Ok(())
    }
}

impl<F: Fs> Place<F> {
    /// Visits the readable entries in the order of writing, including those that later ones replace. `None` if no file is readable.
    ///
    /// With `replaced_by`, it reads the log in the quarantine that the one of this node has replaced.
    pub(in crate::replication) fn scan(
        &self,
        replaced_by: Option<NodeId>,
        visit: &mut dyn FnMut(Found),
    ) -> Result<Option<Scanned>, LogError> {
        // Read this first, because a running member advances it.
        let last_durable = self.last_durable();
        let numbers = match replaced_by {
            Some(node) => self.replaced_files(node),
            None => self.layout.raft_files(&self.fs)?,
        };
        let newest = numbers.iter().rev().find_map(|number| self.read_only(*number, replaced_by).transpose());
        let Some(newest) = newest.transpose()?.map(|opened| opened.header) else { return Ok(None) };
        let Header { node, first_file, mut hard, base, .. } = newest;
        let mut visitor = Visitor { visit, is_corrupt: false, skipped: Vec::new() };
        let (mut previous, mut has_corrupt_header) = (None, false);
        for number in first_file.0..=numbers.last().map_or(0, |last| last.0) {
            let Some(mut opened) =
                self.read_only(FileNumber(number), replaced_by)?.filter(|it| it.header.node == node)
            else {
                (visitor.is_corrupt, previous) = (true, None);
                continue;
            };
            if let Some(previous) = &previous {
                visitor.skip_to(previous, opened.header.previous_end, hard)?;
            }
            (hard, has_corrupt_header) = (opened.header.hard, has_corrupt_header || opened.is_from_copy);
            let mut position = opened.file.end;
            while position < opened.file.file_bytes {
                let Some(batch) = opened.file.batch(&opened.contents, position)? else {
                    position += BLOCK;
                    continue;
                };
                visitor.skip_to(&opened, position, hard)?;
                batch.entries.into_iter().for_each(|(entry, _)| visitor.entry(entry));
                (hard, opened.file.end, position) = (batch.hard, batch.end, batch.end);
            }
            previous = Some(opened);
        }
        let is_torn =
            previous.as_ref().is_some_and(|last| last.file.starts_batch(&last.contents, last.file.end));
        let end = previous.as_ref().map(|last| (last.file.number, last.file.end));
        let lacks_end = end < last_durable(node);
        let rest = previous.map(|Opened { file, contents, .. }| Stretch {
            range: contents.len().min(file.end as usize)..contents.len(),
            source: contents,
            header_bytes: 0,
        });
        Ok(Some(Scanned {
            rest,
            node,
            base,
            hard,
            ends_corrupt: visitor.is_corrupt || lacks_end,
            has_corrupt_header,
            is_torn,
        }))
    }

    fn replaced_files(&self, by: NodeId) -> Vec<FileNumber> {
        let entries = self.fs.list(&self.layout.quarantine_dir()).unwrap_or_default();
        let number = |name: &str| {
            let number = FileNumber(name.split('.').nth(1)?.parse().ok()?);
            self.replaced_path(number, by).ends_with(name).then_some(number)
        };
        entries.iter().filter_map(|entry| number(&entry.name)).collect()
    }

    /// `None` if the file is missing, or has no valid header.
    fn read_only(
        &self,
        number: FileNumber,
        replaced_by: Option<NodeId>,
    ) -> Result<Option<Opened<F::File>>, LogError> {
        let path = replaced_by.map_or_else(|| self.path(number), |node| self.replaced_path(number, node));
        let file = match self.fs.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let file_bytes = file.bytes()?;
        let contents = file.read_at(0, file_bytes as usize)?;
        let is_own = |(header, ..): &(Header, u16, u64)| header.number == number;
        let first = match Header::parse(file.path(), &contents) {
            Err(LogError::Corrupt { .. }) => None,
            parsed => Some(parsed?).filter(is_own),
        };
        let is_from_copy = first.is_none();
        let parsed = first.or_else(|| Header::parse_copy(file.path(), &contents).filter(is_own));
        Ok(parsed.map(|(header, _, end)| {
            let file = LogFile { number, file, salt: header.salt, end, file_bytes };
            Opened { header, is_from_copy, file, contents }
        }))
    }
}
