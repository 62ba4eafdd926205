//! Offloaded segments for commands that read a data directory without a daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use super::holds::Hold;
use super::{BUFFER_BYTES, Connection, Stores, spawn_fetchers};
use crate::archive::object::HOLDS;
use crate::archive::{Access, Location};
use crate::engine::Layout;
use crate::engine::tier::copies::{Objects as _, Receipt, download, in_either, is_damage};
use crate::engine::tier::offload::write_stub;
use crate::engine::tier::{Limits, STUB_BYTES_MAX, Tier, Wait, path_of, stubs_in};
use crate::format::file_header::FileKind;
use crate::format::stub::{Half, RemoteCopy, segment_in};
use crate::io::remote::Scratch;
use crate::io::{Fs as _, FsFile, OpenMode, OsFs, entropy};
use crate::log::content::Content;
use crate::log::offloaded::{copy_of, read_stub};
use crate::log::sealed::Sealed;
use crate::log::walk::Walk;
use crate::types::{FileNumber, LogId};

/// What a data directory keeps only in one archive.
#[derive(Default)]
pub struct Dependency {
    /// The offloaded segments.
    pub segments: BTreeSet<u64>,
    /// Their stored size, with their index files.
    pub bytes: u64,
}

/// Access to the archives that stubs refer to. It contacts none until it is needed.
pub struct RemoteSegments {
    tier: Tier,
    connection: Connection,
    stores: Mutex<Stores>,
    started: OnceLock<io::Result<()>>,
    /// The receipts in each archive that was listed.
    receipts: Mutex<BTreeMap<String, BTreeSet<String>>>,
}

fn open(layout: &Layout, segment: FileNumber, half: Half) -> io::Result<impl FsFile + use<>> {
    OsFs::buffered().open(&path_of(layout, segment, half), OpenMode::Read)
}

fn copy_in(layout: &Layout, segment: FileNumber) -> Option<RemoteCopy> {
    Half::BOTH.into_iter().find_map(|half| {
        copy_of(&open(layout, segment, half).ok()?).ok()?.filter(|copy| copy.segment == segment)
    })
}

/// Verifies a local file of an offloaded segment.
fn check(
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
    half: Half,
) -> Result<(), Box<dyn std::error::Error>> {
    let file = open(layout, segment, half)?;
    let is_stub = read_stub(&file)?.is_some();
    match half {
        Half::Messages => drop(Walk::open(file, log, FileKind::Segment, segment)?),
        Half::Index if is_stub => drop(Sealed::open(file, log, segment)?),
        Half::Index => Sealed::open(file, log, segment)?.verify()?,
    }
    Ok(())
}

impl RemoteSegments {
    /// `moved_to` is tried before the archive that a stub names.
    #[must_use]
    pub fn new(moved_to: Option<Location>, access: Access) -> RemoteSegments {
        let connection = Connection { own: moved_to, access, is_command: true };
        let stores = Mutex::new(Stores::new(connection.clone()));
        RemoteSegments {
            tier: Tier::default(),
            connection,
            stores,
            started: OnceLock::new(),
            receipts: Mutex::default(),
        }
    }

    fn stores(&self) -> MutexGuard<'_, Stores> {
        self.stores.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets a file read from the archive, if it is a stub. A read that fails has the kind `HostUnreachable`.
    pub fn attach(&self, content: &Content<impl FsFile>) -> io::Result<()> {
        let Some(stub) = content.offloaded() else { return Ok(()) };
        let started = self.started.get_or_init(|| {
            let (cache_bytes, keep_free_bytes, memory_bytes) = (1 << 30, 1 << 30, 4 * BUFFER_BYTES);
            let limits = Limits { cache_bytes, keep_free_bytes, memory_bytes, waits_for_failure: true };
            self.tier.fetcher.configure(limits, Scratch::create(&std::env::temp_dir()).ok());
            spawn_fetchers(&self.tier.fetcher, &self.connection)
        });
        started.as_ref().map_err(|error| io::Error::other(format!("cannot start a thread: {error}")))?;
        self.tier.add(stub.header.copy.clone());
        self.tier.attach(content, Wait::Block);
        Ok(())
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
            Some((path_of(layout, segment, half), check(layout, log, segment, half).err()?.to_string()))
        };
        Some(Half::BOTH.into_iter().filter_map(failure).collect())
    }

    /// Reads the whole copy of a segment. Returns its size, and describes each object that is missing or corrupt.
    pub fn check_copy(&self, layout: &Layout, segment: FileNumber) -> io::Result<(u64, Vec<String>)> {
        let (Some(copy), mut damaged) = (copy_in(layout, segment), Vec::new()) else {
            return Ok((0, Vec::new()));
        };
        for (half, chunks) in copy.objects() {
            match download(&*self.stores(), &copy, half, &chunks) {
                Err(error) if is_damage(&error) => damaged.push(error.to_string()),
                result => drop(result?),
            }
        }
        Ok((copy.messages.bytes + copy.index.bytes, damaged))
    }

    fn with_receipts<T>(&self, url: &str, read: impl FnOnce(&BTreeSet<String>) -> T) -> io::Result<T> {
        let mut listed = self.receipts.lock().unwrap_or_else(PoisonError::into_inner);
        if !listed.contains_key(url) {
            listed.insert(url.to_owned(), self.stores().with(url, false, |store| store.receipts())?);
        }
        Ok(read(listed.entry(url.to_owned()).or_default()))
    }

    /// Fetches corrupt or missing stubs again, and replaces the corrupt indexes of offloaded segments with stubs.
    pub fn repair(&self, layout: &Layout, log: LogId) -> io::Result<Vec<FileNumber>> {
        let (fs, mut repaired) = (OsFs::new(layout.root())?, Vec::new());
        let mut urls: BTreeSet<String> = Self::dependencies(layout)?.into_keys().collect();
        urls.extend(self.stores().own().map(str::to_owned));
        let numbers: BTreeSet<_> =
            layout.numbers(&fs, FileKind::Segment)?.0.into_iter().chain(layout.indexes(&fs)?).collect();
        for segment in numbers {
            let is_valid = |half| check(layout, log, segment, half).is_ok();
            let is_small = || {
                open(layout, segment, Half::Messages).and_then(|it| it.bytes()).unwrap_or(0) < STUB_BYTES_MAX
            };
            let receipt = match copy_in(layout, segment) {
                Some(_) if Half::BOTH.into_iter().all(is_valid) => continue,
                Some(copy) => {
                    let stores = self.stores();
                    Some(in_either(&*stores, &copy, |url| Receipt::read(&*stores, url, &copy.name()))?)
                }
                None if is_small() && !is_valid(Half::Messages) => self.find(&urls, log, segment)?,
                None => continue,
            };
            let Some(receipt) = receipt else { continue };
            layout.create(&fs)?;
            for half in Half::BOTH.into_iter().filter(|half| !is_valid(*half)) {
                write_stub(&fs, layout, receipt.stub(half), |replace| replace())?;
            }
            repaired.push(segment);
        }
        Ok(repaired)
    }

    /// The receipt of a segment that has no readable stub, unless an archive has it from two histories.
    fn find(&self, urls: &BTreeSet<String>, log: LogId, segment: FileNumber) -> io::Result<Option<Receipt>> {
        for url in urls {
            let names: Vec<String> = self.with_receipts(url, |all| {
                all.iter().filter(|name| segment_in(name) == Some(segment)).cloned().collect()
            })?;
            if let [name] = names.as_slice() {
                let receipt = Receipt::read(&*self.stores(), url, name)?;
                return Ok(Some(receipt).filter(|receipt| receipt.copy().log.0 as u64 == log.0 as u64));
            }
        }
        Ok(None)
    }

    /// Copies a file to another data directory if it is a stub, and returns whether it is one.
    pub fn copy_stub(&self, file: &impl FsFile, fs: &OsFs, to: &Layout) -> io::Result<bool> {
        let Some(mut stub) = read_stub(file)? else { return Ok(false) };
        let (copy, own) = (&mut stub.header.copy, self.stores().own().map(str::to_owned));
        if let Some(own) = own.filter(|own| *own != copy.archive)
            && self.with_receipts(&own, |all| all.contains(&copy.name()))?
        {
            copy.archive = own;
        }
        write_stub(fs, to, &stub, |replace| replace()).map(|()| true)
    }

    /// Keeps an archive from deleting what a new copy needs. The daemon of `log` releases the hold; without a log, the
    /// operator does. Returns the hold's name, and the segments that the archive has already lost.
    pub fn hold(
        &self,
        url: &str,
        needed: &Dependency,
        copy: &Path,
        log: Option<LogId>,
    ) -> io::Result<(String, Vec<u64>)> {
        let name =
            log.map_or_else(|| format!("{HOLDS}/backup-{:016x}", entropy::random_u64()), Hold::name_of);
        let stores = self.stores();
        Hold::new(copy, needed.segments.clone()).place(&*stores, url, &name)?;
        let receipts = stores.with(url, false, |store| store.receipts())?;
        let present: BTreeSet<u64> = receipts.iter().filter_map(|name| Some(segment_in(name)?.0)).collect();
        Ok((name, needed.segments.difference(&present).copied().collect()))
    }
}

/// Parses a stub, for the fuzzer. Returns its canonical encoding.
#[must_use]
pub fn reencode_stub(bytes: &[u8]) -> Option<Vec<u8>> {
    crate::format::stub::Stub::decode(bytes).ok().map(|(stub, _)| stub.encode())
}
