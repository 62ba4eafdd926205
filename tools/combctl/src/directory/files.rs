//! Opens the files of a log through a view.

use std::io;

use comb_storage::engine::{Layout, View, ViewFile};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{Fs as _, OpenMode};
use comb_storage::log::Sealed;
use comb_storage::log::walk::Walk;
use comb_storage::types::{FileNumber, LogId};

use crate::directory::messages::Messages;
use crate::directory::scan::Scan;
use crate::failure::Failure;

#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub(crate) view: &'a View,
    pub(crate) layout: &'a Layout,
    pub(crate) log: LogId,
}

impl<'a> Files<'a> {
    pub(crate) fn new(view: &'a View, layout: &'a Layout, log: LogId) -> Files<'a> {
        Files { view, layout, log }
    }

    pub(crate) fn numbers(self, kind: FileKind) -> io::Result<Vec<FileNumber>> {
        Ok(self.layout.numbers(self.view, kind)?.0)
    }

    pub(crate) fn open(self, kind: FileKind, number: FileNumber) -> io::Result<ViewFile> {
        self.view.open(&self.layout.path(kind, number), OpenMode::Read)
    }

    pub(crate) fn walk(self, kind: FileKind, number: FileNumber) -> Result<Walk<ViewFile>, Failure> {
        Walk::open(self.open(kind, number)?, self.log, kind, number)
            .map_err(|error| Failure::file(&self.layout.path(kind, number), 0, error))
    }

    /// `None` if the header of the file is invalid.
    pub(crate) fn scan(self, kind: FileKind, number: FileNumber) -> io::Result<Option<Scan>> {
        Ok(Walk::open(self.open(kind, number)?, self.log, kind, number).ok().map(Scan::new))
    }

    /// A segment that exists and is not offloaded.
    pub(crate) fn local(self, segment: FileNumber) -> Option<ViewFile> {
        self.open(FileKind::Segment, segment).ok().filter(|file| file.stub().is_none())
    }

    pub(crate) fn local_walk(self, segment: FileNumber) -> Option<Walk<ViewFile>> {
        Walk::open(self.local(segment)?, self.log, FileKind::Segment, segment).ok()
    }

    /// `None` without a valid index.
    pub(crate) fn index(self, segment: FileNumber) -> Option<Sealed<ViewFile>> {
        Sealed::open(self.view.open(&self.layout.index(segment), OpenMode::Read).ok()?, self.log, segment)
            .ok()
    }

    pub(crate) fn messages(self) -> Messages {
        Messages::new(self.layout, self.view, self.log)
    }
}
