//! Decides whether the configured URL leads to this node's own archive.
//!
//! An empty location can be a new archive, an archive that was emptied, or the wrong place: the mount point of a missing
//! volume, or a bucket of the same name on another server. To tell them apart, the file `ARCHIVE` records where the node
//! last found its history. An archive begins again only in that same directory or on that same server. Anywhere else the
//! node writes nothing, so that putting the real archive back is the whole remedy.

use std::path::Path;

use comb_broker::runtime::Status;
use comb_storage::io::Clock;
use comb_storage::io::background::sleep;
use comb_storage::io::volumes::{inode, missing_mount};
use comb_storage::problems::{ARCHIVE_NOT_BEGUN, Code, Problem};
use comb_storage::types::Seq;
use serde::{Deserialize, Serialize};

use super::archiver::{Options, RETRY_PAUSE};
use super::object::{self, Entry, PROBE, fingerprint};
use super::snapshots::readable;
use super::store::Store;
use super::tail::LogFiles;
use super::{ArchiveError, Result, memo};

const FILE: &str = "ARCHIVE";

/// How long a new member waits for the leader to create the archive before it reports its absence.
const CREATION_US: u64 = 30_000_000;

/// Whose history the configured archive holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It is absent or unreachable, or has not been compared with this node's log yet.
    Unknown,
    Owned,
    /// It has commits that this node does not have, so another daemon may delete from it.
    Contested,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Place {
    url: String,
    /// The fingerprint of the log.
    log: u64,
    endpoint: Option<String>,
    /// The inode numbers of the directory and of its parent.
    directory: Option<u64>,
    parent: Option<u64>,
}

pub(super) struct Home<'a> {
    pub(super) options: &'a Options,
    pub(super) status: &'a Status,
    pub(super) files: &'a LogFiles,
}

impl Home<'_> {
    fn current(&self) -> Place {
        let location = &self.options.location;
        Place {
            url: location.to_string(),
            log: fingerprint(self.files.log),
            endpoint: location.endpoint(),
            directory: location.directory().and_then(inode),
            parent: location.directory().and_then(Path::parent).and_then(inode),
        }
    }

    fn recorded(&self) -> Option<Place> {
        memo::read(&self.files.fs, &self.options.data.join(FILE))
    }

    /// Records that the archive is where the URL leads now.
    pub(super) fn remember(&self) {
        let place = self.current();
        if self.recorded().as_ref() != Some(&place) && self.options.location.is_present() {
            memo::write(&self.files.fs, &self.options.data.join(FILE), &place);
        }
    }

    /// Fails unless an archive may begin at the location, which has none. Returns whether it replaces a lost one.
    pub(super) fn check_may_begin(&self, is_starting: bool) -> Result<bool> {
        let (now, directory) = (self.current(), self.options.location.directory());
        if let Some(mount) = directory.and_then(missing_mount) {
            let problem = format!(
                "cannot access the archive: {} is in /etc/fstab but not mounted; mount it",
                mount.display()
            );
            return Err(ArchiveError::Store(problem));
        }
        let has_stubs = self.status.tier.fetcher.copies().iter().any(|copy| copy.archive == now.url);
        let is_same_place = match self.recorded().filter(|then| (&then.url, then.log) == (&now.url, now.log))
        {
            None if !has_stubs => return Ok(false),
            // Backups and older releases have stubs without the record.
            None => directory.is_none(),
            Some(then) if directory.is_none() => then.endpoint == now.endpoint,
            Some(then) if now.directory.is_some() => then.directory == now.directory,
            // The directory was deleted or moved. That is harmless only if it holds nothing but copies.
            Some(then) => then.parent == now.parent && is_starting && !self.options.offloads && !has_stubs,
        };
        if is_same_place { Ok(true) } else { Err(self.absent()) }
    }

    fn absent(&self) -> ArchiveError {
        let (url, is_directory) = (&self.options.location, self.options.location.directory().is_some());
        let remedy = if is_directory { "mount its volume or move it back" } else { "check archive.endpoint" };
        ArchiveError::Store(format!(
            "cannot access the archive: {url} does not hold this node's archive; {remedy}. Only if it is lost for good, \
             give archive.url a new prefix"
        ))
    }

    /// Compares the end of the archive with the log of a cluster member that does not write it. `None` if there is no archive.
    fn inspect(&self) -> Result<Option<Standing>> {
        if !self.options.location.is_present() {
            return Ok(None);
        }
        let store = Store::open(&self.options.location)?;
        if readable(store.get(PROBE))?.is_none() {
            return Ok(None);
        }
        let first = store.snapshots()?.last().map_or(1, |id| id.entry);
        // Without tiering, this node only needs access for the time when it leads.
        let is_tiered = self.status.meters().tiering.enabled.get() == 1;
        let standing = if is_tiered {
            self.compare(&store, store.log_end(first)?.saturating_sub(1))?
        } else {
            Standing::Owned
        };
        if standing == Standing::Owned {
            self.remember();
        }
        Ok(Some(standing))
    }

    fn compare(&self, store: &Store, last: u64) -> Result<Standing> {
        let name = Entry::name(last);
        let head = readable(store.get(&name).and_then(|data| object::decode::<Entry>(&name, &data)))?;
        let Some((head, _)) = head else { return Ok(Standing::Unknown) };
        let is_ahead = || head.last_seq > self.status.positions().1;
        if is_ahead() {
            sleep(RETRY_PAUSE);
        }
        if head.log != fingerprint(self.files.log) || is_ahead() {
            return Ok(Standing::Contested);
        }
        Ok(
            match (head.digest, self.files.seek(Seq(head.last_seq)).ok().and_then(|position| position.digest))
            {
                (Some(_), None) => Standing::Unknown,
                (Some(theirs), Some(ours)) if theirs != ours => Standing::Contested,
                _ => Standing::Owned,
            },
        )
    }
}

/// The view that a cluster member has of the archive while another member writes it.
pub(super) struct Follower<'a> {
    home: Home<'a>,
    started_us: u64,
    next_us: u64,
    pause_us: u64,
    last: (Standing, Option<Problem>),
}

impl<'a> Follower<'a> {
    pub(super) fn new(home: Home<'a>) -> Follower<'a> {
        Follower {
            home,
            started_us: Clock::system().boot_us(),
            next_us: 0,
            pause_us: 0,
            last: (Standing::Unknown, None),
        }
    }

    /// Inspects the archive if that is due. Returns the last result, with the problem if it is out of reach.
    pub(super) fn standing(&mut self) -> (Standing, Option<Problem>) {
        let (now_us, check_us) = (Clock::system().boot_us(), self.home.options.limits.check_us);
        if now_us >= self.next_us {
            let is_new = || matches!(self.home.check_may_begin(false), Ok(false));
            self.last = match self.home.inspect() {
                Ok(Some(standing)) => (standing, None),
                Ok(None) if is_new() => {
                    let problem = match now_us < self.started_us + CREATION_US {
                        true => Code::NotReady.because(ARCHIVE_NOT_BEGUN),
                        false => Code::ArchiveFailing
                            .because(format!("{ARCHIVE_NOT_BEGUN}, and {}", self.home.absent())),
                    };
                    (Standing::Unknown, Some(problem.split_remedy()))
                }
                failed => {
                    let error = failed.err().unwrap_or_else(|| self.home.absent());
                    let problem = Code::ArchiveFailing.because(error.to_string());
                    (
                        Standing::Unknown,
                        Some(
                            problem
                                .remedy("check the store, and this member's archive settings and keys")
                                .split_remedy(),
                        ),
                    )
                }
            };
            let is_owned = self.last.0 == Standing::Owned;
            self.pause_us =
                if is_owned { 0 } else { (2 * self.pause_us).clamp(100_000, check_us.min(10_000_000)) };
            self.next_us = Clock::system().boot_us() + if is_owned { check_us } else { self.pause_us };
        }
        self.last.clone()
    }
}
