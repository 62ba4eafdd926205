//! Offloaded segments for commands that read a data directory without a daemon.
//!
//! A lost object reads as corrupt bytes, and an outage as an error. The first outage fails all later reads at once, and
//! [`RemoteSegments::check_reachable`] reports it, so that code which tolerates read errors cannot mistake it for a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use comb_storage::engine::{FetchLimits, Layout, Tier, Wait, path_of, stubs_in, write_stub};
use comb_storage::format::stub::{Half, RemoteCopy};
use comb_storage::io::{FsFile, OsFs, ReadAt, Scratch, Unavailable, entropy};
use comb_storage::log::{Content, copy_of, read_stub};
use comb_storage::sync::Mutex;
use comb_storage::types::{FileNumber, LogId};

use super::holds::Hold;
pub(crate) use super::losses::Damage;
use super::losses::Examiner;
use super::remains::Spool;
use super::stubs::{self, copy_in};
use super::{BUFFER_BYTES, Connection, Stores, spawn_fetchers};
use crate::archive::object::HOLDS;
use crate::archive::{Access, Archive, Location};

/// What a data directory keeps only in one archive.
#[derive(Default)]
pub struct Dependency {
    /// The offloaded segments.
    pub segments: BTreeSet<u64>,
    /// Their stored size, with their index files.
    pub bytes: u64,
}

/// How copies are checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckOptions {
    /// An object that is listed with the right size is not read.
    pub is_quick: bool,
    /// An absent or empty archive is a loss instead of an outage.
    pub accepts_empty: bool,
}

/// The state of a segment's copy.
#[derive(Debug, Default)]
pub struct CopyCheck {
    /// The bytes that were read.
    pub bytes: u64,
    /// What is lost of the segment.
    pub messages: Damage,
    /// What is lost of its index.
    pub index: Damage,
    /// The directory has only the stub of the index.
    pub is_index_remote: bool,
}

/// The files that could not be read through the cache, each with its remains.
type Examined = BTreeMap<(FileNumber, Half), (Damage, Arc<dyn ReadAt>)>;

/// Access to the archives that stubs refer to. It contacts none until it is needed.
pub struct RemoteSegments {
    tier: Tier,
    connection: Connection,
    options: CheckOptions,
    started: OnceLock<io::Result<()>>,
    examiner: Mutex<Examiner>,
    spool: Mutex<Spool>,
    examined: Mutex<Examined>,
    outage: OnceLock<String>,
}

/// Reads a file through the cache, and after a failure from its remains.
struct Reader {
    remote: &'static RemoteSegments,
    copy: Arc<RemoteCopy>,
    half: Half,
    cached: Arc<dyn ReadAt>,
}

impl ReadAt for Reader {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let (remote, key) = (self.remote, (self.copy.segment, self.half));
        let known = || remote.examined.lock().get(&key).map(|(_, remains)| Arc::clone(remains));
        remote.check_reachable()?;
        if known().is_none() {
            match self.cached.read_at(position, bytes) {
                Err(error) if Unavailable::of(&error).is_some() => {}
                result => return result,
            }
        }
        let remains = remote.examine(|examiner| {
            if let Some(remains) = known() {
                return Ok(remains);
            }
            let (damage, remains) = remote.spool.lock().download(examiner, &self.copy, self.half)?;
            remote.examined.lock().insert(key, (damage, Arc::clone(&remains)));
            Ok(remains)
        });
        remains?.read_at(position, bytes)
    }

    fn path(&self) -> &Path {
        self.cached.path()
    }
}

impl RemoteSegments {
    /// `moved_to` is tried before the archive that a stub names.
    #[must_use]
    pub fn new(moved_to: Option<Location>, access: Access, options: CheckOptions) -> RemoteSegments {
        let connection = Connection { own: moved_to, access, is_command: true };
        RemoteSegments {
            tier: Tier::default(),
            examiner: Mutex::new(Examiner::new(Stores::new(connection.clone()), options.accepts_empty)),
            // The examiner follows a failed fetch, so only one of them has to wait for an outage to end.
            connection: Connection { is_command: false, ..connection },
            options,
            started: OnceLock::new(),
            spool: Mutex::default(),
            examined: Mutex::default(),
            outage: OnceLock::new(),
        }
    }

    /// Fails if this command has met an outage.
    pub fn check_reachable(&self) -> io::Result<()> {
        self.outage.get().map_or(Ok(()), |cause| Err(Unavailable::Failed(cause.clone()).into()))
    }

    /// Runs `work` unless there is an outage. Its failure is one.
    fn examine<T>(&self, work: impl FnOnce(&mut Examiner) -> io::Result<T>) -> io::Result<T> {
        let mut examiner = self.examiner.lock();
        self.check_reachable()?;
        work(&mut examiner).map_err(|error| {
            Unavailable::Failed(self.outage.get_or_init(|| error.to_string()).clone()).into()
        })
    }

    /// Lets a file read from the archive, if it is a stub. A read that fails has the kind `HostUnreachable`.
    pub fn attach(&'static self, content: &Content<impl FsFile>) -> io::Result<()> {
        let Some(stub) = content.offloaded() else { return Ok(()) };
        let started = self.started.get_or_init(|| {
            let (cache_bytes, keep_free_bytes, memory_bytes) = (1 << 30, 1 << 30, 4 * BUFFER_BYTES);
            let limits = FetchLimits { cache_bytes, keep_free_bytes, memory_bytes, waits_for_failure: true };
            self.tier.fetcher.configure(limits, Scratch::create(&std::env::temp_dir()).ok());
            spawn_fetchers(&self.tier.fetcher, &self.connection)
        });
        started.as_ref().map_err(|error| io::Error::other(format!("cannot start a thread: {error}")))?;
        self.tier.add(stub.header.copy.clone());
        let (copy, half) = (Arc::new(stub.header.copy.clone()), stub.header.half);
        let cached = self.tier.reader(Arc::clone(&copy), half, Wait::Block);
        stub.remote.get_or_init(|| Arc::new(Reader { remote: self, copy, half, cached }));
        Ok(())
    }

    /// Describes the lost objects that reads of a segment's messages have met.
    #[must_use]
    pub fn loss_in(&self, segment: FileNumber) -> Option<String> {
        let objects = self.examined.lock().get(&(segment, Half::Messages))?.0.objects.join("; ");
        Some(objects).filter(|objects| !objects.is_empty())
    }

    /// The dependencies of a directory, by the URL of the archive.
    pub fn dependencies(layout: &Layout) -> io::Result<BTreeMap<String, Dependency>> {
        let mut all = BTreeMap::<String, Dependency>::new();
        for copy in stubs_in(&OsFs::buffered(), layout)? {
            let dependency = all.entry(copy.archive).or_default();
            dependency.segments.insert(copy.segment.0);
            dependency.bytes += copy.messages.bytes + copy.index.bytes;
        }
        Ok(all)
    }

    /// The corrupt local files of an offloaded segment, with the causes. `None` if the segment is local.
    #[must_use]
    pub fn check_files(layout: &Layout, log: LogId, segment: FileNumber) -> Option<Vec<(PathBuf, String)>> {
        copy_in(layout, segment)?;
        let failure = |half| {
            Some((
                path_of(layout, segment, half),
                stubs::check(layout, log, segment, half).err()?.to_string(),
            ))
        };
        Some(Half::BOTH.into_iter().filter_map(failure).collect())
    }

    /// Whether checks rely on the archive's listing.
    #[must_use]
    pub fn is_quick(&self) -> bool {
        self.options.is_quick
    }

    /// Checks the copy of a segment.
    pub fn examine_copy(&self, layout: &Layout, segment: FileNumber) -> io::Result<CopyCheck> {
        let Some(copy) = copy_in(layout, segment) else { return Ok(CopyCheck::default()) };
        let index = stubs::open(layout, segment, Half::Index).and_then(|file| copy_of(&file));
        self.examine(|examiner| {
            if self.is_quick() && examiner.unlisted(&copy)?.is_empty() {
                return Ok(CopyCheck::default());
            }
            Ok(CopyCheck {
                bytes: copy.messages.bytes + copy.index.bytes,
                messages: examiner.examine(&copy, Half::Messages, |_| Ok(()))?,
                index: examiner.examine(&copy, Half::Index, |_| Ok(()))?,
                is_index_remote: !matches!(index, Ok(None)),
            })
        })
    }

    /// Whether the archive has lost a part of a segment's index.
    pub fn lacks_index(&self, layout: &Layout, segment: FileNumber) -> io::Result<bool> {
        let Some(copy) = copy_in(layout, segment) else { return Ok(false) };
        self.examine(|examiner| {
            Ok((!self.is_quick() || !examiner.unlisted(&copy)?.is_empty())
                && !examiner.examine(&copy, Half::Index, |_| Ok(()))?.objects.is_empty())
        })
    }

    /// The objects that a directory needs, and that are not listed with the right size. It does not wait for an outage to end.
    pub fn unlisted(&self, layout: &Layout) -> io::Result<Vec<String>> {
        let mut examiner = Examiner::new(Stores::new(self.connection.clone()), self.options.accepts_empty);
        let mut names = Vec::new();
        for copy in stubs_in(&OsFs::buffered(), layout)? {
            names.extend(self.examine(|_| examiner.unlisted(&copy))?);
        }
        Ok(names)
    }

    /// The same for the latest state of an archive.
    pub fn unlisted_in(&self, archive: &Archive) -> io::Result<Vec<String>> {
        let (mut names, copies) = archive.needs().map_err(io::Error::other)?;
        for copy in copies {
            names.extend(self.examine(|examiner| examiner.unlisted(&copy))?);
        }
        Ok(names)
    }

    /// Fetches corrupt or missing stubs again, and replaces the corrupt indexes of offloaded segments with stubs.
    pub fn repair(&self, layout: &Layout) -> io::Result<Vec<FileNumber>> {
        stubs::repair(&self.examiner.lock().stores, layout)
    }

    /// Copies a file to another data directory if it is a stub, and returns whether it is one.
    pub fn copy_stub(&self, file: &impl FsFile, fs: &OsFs, to: &Layout) -> io::Result<bool> {
        let Some(mut stub) = read_stub(file)? else { return Ok(false) };
        stub.header.copy.archive = self.examine(|examiner| examiner.home(&stub.header.copy))?;
        write_stub(fs, to, &stub, |replace| replace()).map(|()| true)
    }

    /// Keeps an archive from deleting what a new copy needs. The daemon of `log` releases the hold; without a log, the
    /// operator does. Returns the hold's name, unless the archive is lost.
    pub fn place_hold(
        &self,
        url: &str,
        needed: &Dependency,
        copy: &Path,
        log: Option<LogId>,
    ) -> io::Result<Option<String>> {
        // Nothing may be written below the mount point of an unmounted volume.
        if !self.examine(|examiner| examiner.confirm(url))? {
            return Ok(None);
        }
        let name =
            log.map_or_else(|| format!("{HOLDS}/backup-{:016x}", entropy::random_u64()), Hold::name_of);
        Hold::new(copy, needed.segments.iter().copied().collect()).place(
            &self.examiner.lock().stores,
            url,
            &name,
        )?;
        if log.is_some() {
            super::keeper::note_restored(&OsFs::buffered(), copy);
        }
        Ok(Some(name))
    }
}

/// Parses a stub, for the fuzzer. Returns its canonical encoding.
#[must_use]
pub fn reencode_stub(bytes: &[u8]) -> Option<Vec<u8>> {
    comb_storage::format::stub::Stub::decode(bytes).ok().map(|(stub, _)| stub.encode())
}
