//! Replaces the data directory with another node's image.
//!
//! The old files stay until a donor offers an image. The superblock goes first and returns last, so a crash in between
//! leaves a directory that is fetched again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use super::IDLE_TIMEOUTS;
use crate::engine::export::{ImageFile, Import, open_walk};
use crate::engine::index_file::remove_if_there;
use crate::engine::{Layout, history};
use crate::format::file_header::FileKind;
use crate::format::frame::FrameKind;
use crate::format::superblock::Superblock;
use crate::io::{Clock, Fs, IdSource};
use crate::replication::api::Channel;
use crate::replication::membership::Member;
use crate::replication::messages::{Input, Outlets, Report};
use crate::replication::wire::{Body, Fetch, Image, Sender};
use crate::types::{FileNumber, Seq};

/// An image that is being received.
struct Transfer<F: Fs> {
    image: u64,
    import: Import<F>,
    superblock: Bytes,
    /// The files to receive, each with its index in the donor's list.
    files: Vec<(u32, ImageFile)>,
    /// The current file in `files`, and the position in it.
    next: (usize, u64),
    done_bytes: u64,
    all_bytes: u64,
}

pub(in crate::replication) struct Fetcher<F: Fs> {
    fs: F,
    layout: Layout,
    clock: Clock,
    ids: IdSource,
    outlets: Outlets,
    me: Sender,
    /// The first one is being asked.
    donors: Vec<Member>,
    seq: Seq,
    /// Segments that are complete and indexed here. Their messages are at the same positions on every node.
    reusable: BTreeSet<FileNumber>,
    /// How often each segment arrived corrupt.
    corrupt: BTreeMap<FileNumber, usize>,
    session: u64,
    transfer: Option<Transfer<F>>,
    retry_us: u64,
    retry_at_us: u64,
    retries: u64,
    listing_retries: u64,
}

impl<F: Fs> Fetcher<F> {
    #[expect(clippy::too_many_arguments, reason = "the parts of an order and of the replica")]
    pub(in crate::replication) fn new(
        fs: F,
        layout: Layout,
        (clock, ids): (Clock, IdSource),
        outlets: Outlets,
        election_ms: u64,
        me: Sender,
        (mut donors, seq): (Vec<Member>, Seq),
        is_corrupt: bool,
    ) -> io::Result<Fetcher<F>> {
        let reusable = if is_corrupt { BTreeSet::new() } else { layout.indexes(&fs)?.into_iter().collect() };
        // If one donor's image is unusable, the next fetch is likely to ask another.
        let first = ids.random_u64() as usize % donors.len().max(1);
        donors.rotate_left(first);
        let (session, retry_us) = (ids.random_u64(), election_ms * 1000 / 2);
        let mut fetcher = Fetcher {
            fs,
            layout,
            clock,
            ids,
            outlets,
            me,
            donors,
            seq,
            reusable,
            session,
            retry_us,
            corrupt: BTreeMap::new(),
            transfer: None,
            retry_at_us: 0,
            retries: 0,
            listing_retries: 2,
        };
        fetcher.ask();
        Ok(fetcher)
    }

    fn send(&self, request: Fetch) {
        if let Some(donor) = self.donors.first() {
            let body = Body::Fetch { session: self.session, request };
            self.outlets.send(&self.me, donor.id, &donor.address, Channel::Control, body);
        }
    }

    /// Sends the current request.
    fn ask(&mut self) {
        self.retry_at_us = self.clock.boot_us() + self.retry_us;
        self.send(match &self.transfer {
            None => Fetch::List { seq: self.seq },
            Some(Transfer { image, files, next: (index, position), .. }) => match files.get(*index) {
                Some((file, _)) => Fetch::Read { image: *image, file: *file, position: *position },
                None => Fetch::Done,
            },
        });
    }

    fn next_donor(&mut self) {
        self.send(Fetch::Done);
        let shift = 1.min(self.donors.len());
        self.donors.rotate_left(shift);
        (self.session, self.transfer, self.retries) = (self.ids.random_u64(), None, 0);
    }

    /// Repeats an overdue request.
    pub(in crate::replication) fn retry(&mut self) {
        if self.clock.boot_us() < self.retry_at_us {
            return;
        }
        self.retries += 1;
        // A silent donor is probably down. It may also need long for its list, so each one gets more time than the last.
        let limit = if self.transfer.is_some() { 2 * IDLE_TIMEOUTS } else { self.listing_retries };
        if self.retries > limit {
            self.listing_retries += u64::from(self.transfer.is_none());
            self.next_donor();
        }
        self.ask();
    }

    /// Takes a response. Returns whether the data directory is complete.
    pub(in crate::replication) fn receive(&mut self, session: u64, response: Image) -> io::Result<bool> {
        match (response, &mut self.transfer) {
            _ if session != self.session => return Ok(false),
            (Image::Unavailable, _) => {
                self.next_donor();
                self.retry_at_us = self.clock.boot_us() + self.retry_us / 4;
                return Ok(false);
            }
            (Image::Listing { image, superblock, files }, None) => {
                // Nothing is deleted for an image that this build cannot open.
                Superblock::decode(&superblock).map_err(io::Error::other)?;
                self.transfer = Some(self.begin(image, superblock, files)?);
                self.ask();
            }
            (Image::Chunk { file, position, bytes }, Some(transfer)) => {
                let (index, expected) = transfer.next;
                let listed =
                    transfer.files.get(index).filter(|(listed, _)| (*listed, expected) == (file, position));
                let Some((_, listed)) = listed else { return Ok(false) };
                let end = position + bytes.len() as u64;
                let complete =
                    listed.identity().filter(|(kind, _)| *kind == FileKind::Segment && end == listed.bytes);
                let is_index = is_index(listed);
                transfer.next = if end < listed.bytes { (index, end) } else { (index + 1, 0) };
                transfer.done_bytes += bytes.len() as u64;
                // The donor reads the next chunk while this one is written.
                self.ask();
                if let Some(transfer) = &mut self.transfer {
                    transfer.import.write(index, position, &bytes)?;
                }
                match complete {
                    // An index follows its segment.
                    Some((_, segment)) if is_index => drop(self.reusable.insert(segment)),
                    Some((_, segment)) if !self.accepts(segment)? => {
                        self.next_donor();
                        self.ask();
                    }
                    _ => {}
                }
            }
            _ => return Ok(false),
        }
        self.retries = 0;
        let Some(transfer) = &self.transfer else { return Ok(false) };
        (self.outlets.consensus)(Input::Replica(Report::Fetching(transfer.done_bytes, transfer.all_bytes)));
        match self.transfer.take_if(|transfer| transfer.next.0 == transfer.files.len()) {
            Some(transfer) => transfer.import.finish(&transfer.superblock).map(|()| true),
            None => Ok(false),
        }
    }

    /// Verifies a segment, because recovery reads only recent ones. A corrupt one is accepted when every donor has failed.
    fn accepts(&mut self, segment: FileNumber) -> io::Result<bool> {
        let superblock = self.transfer.as_ref().map_or(&[][..], |transfer| &transfer.superblock);
        let log = Superblock::decode(superblock).map_err(io::Error::other)?.log;
        let is_valid = match open_walk(&self.fs, &self.layout, log, FileKind::Segment, segment) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => false,
            walk => {
                let (mut walk, mut is_sealed) = (walk?, false);
                while let Some(found) = walk.next_frame()? {
                    is_sealed = found.header.kind == FrameKind::Seal;
                }
                is_sealed || walk.ends_here()?
            }
        };
        if is_valid {
            return Ok(true);
        }
        let failures = self.corrupt.entry(segment).or_default();
        *failures += 1;
        let donor = self.donors.first().map_or("", |donor| &donor.address);
        tracing::error!(%segment, donor, "a member's copy of a segment is corrupt; run `combctl verify` there");
        Ok(*failures >= self.donors.len())
    }

    /// Deletes everything but the reusable segments that the image needs too.
    fn begin(&mut self, image: u64, superblock: Bytes, files: Vec<ImageFile>) -> io::Result<Transfer<F>> {
        let (fs, layout) = (&self.fs, &self.layout);
        let sealed: BTreeSet<FileNumber> =
            files.iter().filter(|file| is_index(file)).filter_map(|file| Some(file.identity()?.1)).collect();
        self.reusable.retain(|segment| sealed.contains(segment));
        let is_reused = |file: &ImageFile| {
            file.identity()
                .is_some_and(|(kind, number)| kind == FileKind::Segment && self.reusable.contains(&number))
        };
        let files: Vec<(u32, ImageFile)> = (0..).zip(files).filter(|(_, file)| !is_reused(file)).collect();
        let reused = self
            .reusable
            .iter()
            .flat_map(|number| [layout.path(FileKind::Segment, *number), layout.index(*number)]);
        let aside = |(number, path): (usize, PathBuf)| {
            (path, layout.spare_dir().join(format!("{number}.reused.tmp")))
        };
        let reused: Vec<(PathBuf, PathBuf)> = reused.enumerate().map(aside).collect();

        layout.create(fs)?;
        remove_if_there(fs, &layout.superblock())?;
        remove_if_there(fs, &layout.root().join("SCRUB"))?;
        fs.sync_dir(layout.root())?;
        // The history continues the old cursor files, not the new ones.
        history::list(fs, layout)?.iter().try_for_each(|retired| remove_if_there(fs, &retired.path))?;
        for (path, aside) in &reused {
            remove_if_there(fs, aside)?;
            fs.rename(path, aside)?;
        }
        let import = Import::begin(fs, layout, files.iter().map(|(_, file)| file.clone()).collect())?;
        reused.iter().try_for_each(|(path, aside)| fs.rename(aside, path))?;
        let all_bytes = files.iter().map(|(_, file)| file.bytes).sum();
        let donor = self.donors.first().map_or("", |donor| &donor.address);
        tracing::info!(
            from = donor,
            bytes = all_bytes,
            reused_segments = self.reusable.len(),
            "fetching a snapshot"
        );
        Ok(Transfer { image, import, superblock, files, next: (0, 0), done_bytes: 0, all_bytes })
    }
}

fn is_index(file: &ImageFile) -> bool {
    std::path::Path::new(&file.name).extension().is_some_and(|extension| extension == "idx")
}
