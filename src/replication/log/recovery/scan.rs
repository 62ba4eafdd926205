//! Reads what is left of a Raft log for the offline tools. It changes nothing, and continues after corruption.

use std::io;

use bytes::Bytes;

use crate::io::{Fs, FsFile, OpenMode, ReadAt};
use crate::replication::api::NodeId;
use crate::replication::log::file::{BLOCK, Header, LogFile};
use crate::replication::log::{Hard, LogError, Place};
use crate::replication::membership::Base;
use crate::replication::wire::Entry;
use crate::types::FileNumber;

pub(in crate::replication) struct Scanned {
    pub(in crate::replication) node: NodeId,
    pub(in crate::replication) base: Base,
    pub(in crate::replication) hard: Hard,
    /// Whether something unreadable follows the last entry.
    pub(in crate::replication) ends_corrupt: bool,
}

type Opened<File> = (Header, LogFile<File>, Bytes);

impl<F: Fs> Place<F> {
    /// Visits the readable entries in the order of writing, including those that later ones replace. The flag says that
    /// something unreadable precedes the entry. `None` if no file is readable.
    pub(in crate::replication) fn scan(
        &self,
        mut visit: impl FnMut(Entry, bool),
    ) -> Result<Option<Scanned>, LogError> {
        let numbers = self.layout.raft_files(&self.fs)?;
        let newest = numbers.iter().rev().find_map(|number| self.read_only(*number).transpose());
        let Some(newest) = newest.transpose()?.map(|(header, ..)| header) else { return Ok(None) };
        let Header { node, first_file, mut hard, base, .. } = newest;
        let (mut is_corrupt, mut previous_end) = (false, None);
        for number in first_file.0..=numbers.last().map_or(0, |last| last.0) {
            let opened = self.read_only(FileNumber(number))?.filter(|(header, ..)| header.node == node);
            let Some((header, mut file, contents)) = opened else {
                is_corrupt = true;
                continue;
            };
            is_corrupt |= previous_end.is_some_and(|end| end != header.previous_end);
            hard = header.hard;
            let mut position = file.end;
            while position < file.file_bytes {
                let Some(batch) = file.batch(&contents, position)? else {
                    position += BLOCK;
                    continue;
                };
                is_corrupt |= position > file.end;
                for (entry, _) in batch.entries {
                    visit(entry, std::mem::take(&mut is_corrupt));
                }
                (hard, file.end, position) = (batch.hard, batch.end, batch.end);
            }
            previous_end = Some(file.end);
        }
        Ok(Some(Scanned { node, base, hard, ends_corrupt: is_corrupt }))
    }

    /// `None` if the file is missing or its header is invalid.
    fn read_only(&self, number: FileNumber) -> Result<Option<Opened<F::File>>, LogError> {
        let file = match self.fs.open(&self.path(number), OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let file_bytes = file.bytes()?;
        let contents = file.read_at(0, file_bytes as usize)?;
        let (header, _, end) = match Header::parse(file.path(), &contents) {
            Err(LogError::Corrupt { .. }) => return Ok(None),
            parsed => parsed?,
        };
        let file = LogFile { number, file, salt: header.salt, end, file_bytes };
        Ok((header.number == number).then_some((header, file, contents)))
    }
}
