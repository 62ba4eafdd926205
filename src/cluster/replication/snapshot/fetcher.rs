//! Fetches an image from one of the other members. Verified segments are kept when it changes to another donor.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use comb_storage::engine::export::ImageFile;
use comb_storage::engine::{FrameId, STUB_BYTES_MAX};
use comb_storage::io::{BLOCK_BYTES, Fs};
use comb_storage::types::{FileNumber, Seq};

use super::IDLE_TIMEOUTS;
use super::download::{Download, Place};
use super::incoming::{Manifest, install};
use super::plan::{Examined, Kept, Plan, Verdict, finished_segment};
use crate::replication::api::Channel;
use crate::replication::messages::{Context, Donors, Input, Report};
use crate::replication::wire::{Body, Fetch, Image};

/// A segment is accepted although it is corrupt after this many failures per donor. The donors try to repair it
/// meanwhile, also from this node's copy.
const ATTEMPTS: usize = 3;

enum Phase<F: Fs> {
    Listing,
    /// Looks for local copies of the image's segments, from this index in its list on.
    Examining(Plan<F>, u32),
    /// Waits for the donor's frame, to compare it with the local copy at this index.
    Confirming(Plan<F>, u32, Option<Kept>, FrameId),
    Receiving(Plan<F>, Download<F>),
}

pub(in crate::replication) struct Fetcher<F: Fs> {
    cx: Context<F>,
    /// The first one is being asked.
    donors: Donors,
    seq: Seq,
    is_thorough: bool,
    phase: Phase<F>,
    kept: BTreeMap<FileNumber, Kept>,
    /// How often each segment arrived corrupt.
    corrupt: BTreeMap<FileNumber, usize>,
    session: u64,
    retry_at_us: u64,
    retries: u64,
    listing_retries: u64,
}

impl<F: Fs> Fetcher<F> {
    pub(in crate::replication) fn new(
        cx: Context<F>,
        mut donors: Donors,
        seq: Seq,
        is_thorough: bool,
    ) -> Fetcher<F> {
        // If one donor's image is unusable, the next fetch is likely to ask another.
        let first = cx.ids.random_u64() as usize % donors.members.len().max(1);
        donors.members.rotate_left(first);
        let mut fetcher = Fetcher {
            session: cx.ids.random_u64(),
            cx,
            donors,
            seq,
            is_thorough,
            phase: Phase::Listing,
            kept: BTreeMap::new(),
            corrupt: BTreeMap::new(),
            retry_at_us: 0,
            retries: 0,
            listing_retries: 2,
        };
        fetcher.ask();
        fetcher
    }

    /// Whether `work` has something to do without a response.
    pub(in crate::replication) fn is_busy(&self) -> bool {
        matches!(self.phase, Phase::Examining(..))
    }

    fn donor(&self) -> &str {
        self.donors.members.first().map_or("", |donor| &donor.address)
    }

    fn send(&self, request: Fetch) {
        if let Some(donor) = self.donors.members.first() {
            let body = Body::Fetch { session: self.session, request };
            self.cx.outlets.send(&self.donors.me, donor.id, &donor.address, Channel::Control, body);
        }
    }

    fn read(&self, plan: &Plan<F>, (file, position): Place) {
        self.send(Fetch::Read { image: plan.image, file, position });
    }

    fn wait(&mut self) {
        self.retry_at_us = self.cx.clock.boot_us() + self.cx.election_us / 2;
    }

    /// Sends the requests that have no response yet.
    fn ask(&mut self) {
        self.wait();
        match &self.phase {
            Phase::Listing => self.send(Fetch::List { seq: self.seq }),
            // An empty read keeps the session open.
            Phase::Examining(plan, _) => self.read(plan, (0, u64::MAX)),
            Phase::Confirming(.., FrameId { position, header }) => {
                self.send(Fetch::Excerpt {
                    segment: header.file,
                    position: *position,
                    bytes: BLOCK_BYTES as u64,
                });
            }
            Phase::Receiving(plan, download) => download.overdue().for_each(|place| self.read(plan, place)),
        }
    }

    fn next_donor(&mut self, pause_us: u64) {
        self.send(Fetch::Done);
        let shift = 1.min(self.donors.members.len());
        self.donors.members.rotate_left(shift);
        (self.session, self.phase, self.retries) = (self.cx.ids.random_u64(), Phase::Listing, 0);
        self.retry_at_us = self.cx.clock.boot_us() + pause_us;
    }

    pub(in crate::replication) fn receive(&mut self, session: u64, response: Image) -> io::Result<()> {
        if session != self.session {
            return Ok(());
        }
        if let Image::Chunk { bytes, .. } | Image::Excerpt { bytes, .. } = &response {
            self.cx.counters.fetched_bytes.add_shared(bytes.len() as u64);
        }
        self.retries = 0;
        self.phase = match (response, std::mem::replace(&mut self.phase, Phase::Listing)) {
            // The donor has offloaded the segment, so it has no frame to compare. Its stub replaces the local copy.
            (Image::Unavailable, Phase::Confirming(plan, index, ..))
                if plan
                    .manifest
                    .files
                    .get(index as usize)
                    .is_some_and(|it| it.file_bytes < STUB_BYTES_MAX) =>
            {
                Phase::Examining(plan, index + 1)
            }
            (Image::Unavailable, _) => {
                self.next_donor(self.cx.election_us / 8);
                Phase::Listing
            }
            (Image::Listing { image, superblock, files }, Phase::Listing) => {
                let finished: BTreeSet<_> = files.iter().filter_map(finished_segment).collect();
                self.kept.retain(|segment, _| finished.contains(segment));
                let manifest = Manifest { superblock, files };
                Phase::Examining(Plan::new(self.cx.clone(), image, manifest, self.is_thorough)?, 0)
            }
            (Image::Excerpt { position, bytes }, Phase::Confirming(mut plan, index, kept, frame))
                if position == frame.position =>
            {
                match frame.matches(&bytes) {
                    true => self.kept.extend(kept.map(|kept| (frame.header.file, kept))),
                    false => plan.is_contradicted = true,
                }
                Phase::Examining(plan, index + 1)
            }
            (Image::Chunk { file, position, bytes }, Phase::Receiving(plan, mut download)) => {
                if download.receive((file, position), bytes) {
                    self.wait();
                }
                Phase::Receiving(plan, download)
            }
            (_, phase) => phase,
        };
        Ok(())
    }

    /// One step. Returns the report to make, once the fetch has ended.
    pub(in crate::replication) fn work(&mut self) -> io::Result<Option<Report>> {
        if self.cx.clock.boot_us() >= self.retry_at_us {
            self.retries += 1;
            // A silent donor is probably down. It may also need long for its list, so each one gets more time than the last.
            let is_listing = matches!(self.phase, Phase::Listing);
            if self.retries > if is_listing { self.listing_retries } else { 2 * IDLE_TIMEOUTS } {
                self.listing_retries += u64::from(is_listing);
                self.next_donor(0);
            }
            self.ask();
        }
        match std::mem::replace(&mut self.phase, Phase::Listing) {
            Phase::Examining(plan, index) => self.examine(plan, index),
            Phase::Receiving(plan, download) => self.store(plan, download),
            phase => {
                self.phase = phase;
                Ok(None)
            }
        }
    }

    fn examine(&mut self, plan: Plan<F>, mut index: u32) -> io::Result<Option<Report>> {
        while let Some(file) = plan.manifest.files.get(index as usize) {
            if self.cx.clock.boot_us() >= self.retry_at_us {
                self.phase = Phase::Examining(plan, index);
                return Ok(None);
            }
            let segment = finished_segment(file);
            if segment.is_none_or(|segment| !self.kept.contains_key(&segment)) {
                match plan.examine(file)? {
                    Examined::Unusable => {}
                    Examined::Usable(kept) => self.kept.extend(segment.zip(Some(kept))),
                    Examined::Unconfirmed(kept, frame) => {
                        self.phase = Phase::Confirming(plan, index, kept, frame);
                        self.ask();
                        return Ok(None);
                    }
                }
            }
            index += 1;
        }
        let files = plan.missing(&self.kept);
        let import = plan.begin(files.iter().map(|(_, file)| file.clone()).collect(), &self.kept)?;
        let download = Download::new(import, files);
        let (bytes, reused_segments) = (download.progress.1, self.kept.len());
        tracing::info!(from = self.donor(), bytes, reused_segments, "fetching a snapshot");
        self.cx.counters.snapshots_started.add_shared(1);
        self.store(plan, download)
    }

    fn store(&mut self, plan: Plan<F>, mut download: Download<F>) -> io::Result<Option<Report>> {
        loop {
            let complete = download.write()?;
            // The donor reads further chunks while this file is verified.
            while let Some(place) = download.request() {
                self.read(&plan, place);
                self.wait();
            }
            let Some(file) = complete else { break };
            match plan.verify(&file)? {
                Verdict::Diverged => return Ok(Some(Report::Diverged)),
                Verdict::Corrupt if !self.accepts_corrupt(&plan, &file)? => {
                    self.next_donor(self.cx.election_us);
                    return Ok(None);
                }
                _ => self.kept.extend(finished_segment(&file).map(|segment| (segment, Kept::Incoming))),
            }
        }
        if download.is_complete() {
            install(&self.cx.fs, &self.cx.layout, &plan.manifest)?;
            return Ok(Some(Report::Closed));
        }
        let (done, all) = download.progress;
        (self.cx.outlets.consensus)(Input::Replica(Report::Fetching(done, all)));
        self.phase = Phase::Receiving(plan, download);
        Ok(None)
    }

    /// Tells the donor about its corrupt file. A segment that no member has intact must not keep this node out for good.
    fn accepts_corrupt(&mut self, plan: &Plan<F>, file: &ImageFile) -> io::Result<bool> {
        tracing::error!(
            file = file.name,
            donor = self.donor(),
            "a member's copy of a file is corrupt; check its disk"
        );
        self.send(Fetch::Corrupt { name: file.name.as_str().into() });
        let Some(segment) = finished_segment(file).filter(|segment| plan.is_indexed(*segment)) else {
            return Ok(false);
        };
        let failures = self.corrupt.entry(segment).or_default();
        *failures += 1;
        if *failures < ATTEMPTS * self.donors.members.len() {
            return Ok(false);
        }
        plan.set_aside(segment).map(|()| true)
    }
}

impl<F: Fs> Drop for Fetcher<F> {
    fn drop(&mut self) {
        self.send(Fetch::Done);
    }
}
