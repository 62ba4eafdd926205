//! Fetches the missing and corrupt stubs of a data directory that is not being served.
//!
//! A stub names its receipt, so one stub of a segment is enough to fetch the other. If both are lost, the receipt has to
//! be found by the segment's number. A clone, or the source of a restore, stores other messages under the same numbers,
//! so such a receipt is used only with evidence that it belongs to this directory's history.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;

use comb_storage::engine::{
    Layout, Objects as _, Receipt, STUB_BYTES_MAX, in_either, is_damage, open_checkpoint, path_of, stubs_in,
    superblock, write_stub,
};
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::stub::{Half, RemoteCopy, Stub, segment_in};
use comb_storage::io::{Fs as _, FsFile, OpenMode, OsFs};
use comb_storage::log::walk::Walk;
use comb_storage::log::{Sealed, copy_of, read_stub};
use comb_storage::types::{FileNumber, LogId, Seq};

use super::Stores;
use super::holds::Hold;
use crate::archive::Options;
use crate::archive::object::fingerprint;
use crate::archive::tail::LogFiles;

pub(super) fn open(layout: &Layout, segment: FileNumber, half: Half) -> io::Result<impl FsFile + use<>> {
    OsFs::buffered().open(&path_of(layout, segment, half), OpenMode::Read)
}

/// The copy that either stub of a segment refers to.
pub(super) fn copy_in(layout: &Layout, segment: FileNumber) -> Option<RemoteCopy> {
    Half::BOTH.into_iter().find_map(|half| {
        copy_of(&open(layout, segment, half).ok()?).ok()?.filter(|copy| copy.segment == segment)
    })
}

/// Verifies a local file of an offloaded segment.
pub(super) fn check(
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
    half: Half,
) -> Result<(), Box<dyn Error>> {
    let file = open(layout, segment, half)?;
    let is_stub = read_stub(&file)?.is_some();
    match half {
        Half::Messages => drop(Walk::open(file, log, FileKind::Segment, segment)?),
        Half::Index if is_stub => drop(Sealed::open(file, log, segment)?),
        Half::Index => Sealed::open(file, log, segment)?.verify()?,
    }
    Ok(())
}

/// The sealed segments that a start from this checkpoint needs.
fn needed(layout: &Layout, log: LogId, seq: Seq) -> Result<BTreeSet<FileNumber>, Box<dyn Error>> {
    let mut decoder = open_checkpoint(&OsFs::buffered(), layout, log, seq)?;
    let mut dropped = BTreeMap::new();
    decoder.for_each(|delta| {
        if let Delta::SegmentsDropped { first, last } = delta {
            dropped.insert(*first, *last);
        }
        Ok(())
    })?;
    let is_kept =
        |segment: &FileNumber| dropped.range(..=segment).next_back().is_none_or(|it| it.1 < segment);
    Ok((1..decoder.info().segment.0).map(FileNumber).filter(is_kept).collect())
}

/// An archive that may have the receipts of a directory.
struct Source {
    url: String,
    receipts: BTreeMap<FileNumber, Vec<String>>,
    /// Its log is this directory's history.
    is_same_history: bool,
    /// The segments that were held when this directory was restored from it.
    held: BTreeSet<u64>,
    /// The newest segment whose stub refers to it. The histories agree at least up to there.
    shared: FileNumber,
}

impl Source {
    fn all(stores: &Stores, layout: &Layout, log: LogId) -> io::Result<Vec<io::Result<Source>>> {
        let files = LogFiles { fs: OsFs::buffered(), layout: layout.clone(), log, pins: Default::default() };
        let mut urls: BTreeMap<_, _> =
            stores.own().map(|url| (url.to_owned(), FileNumber(0))).into_iter().collect();
        for copy in stubs_in(&files.fs, layout)? {
            let shared = urls.entry(copy.archive).or_default();
            *shared = copy.segment.max(*shared);
        }
        Ok(urls.iter().map(|(url, shared)| Source::read(stores, &files, url, *shared)).collect())
    }

    fn read(stores: &Stores, files: &LogFiles, url: &str, shared: FileNumber) -> io::Result<Source> {
        stores.with(url, false, |store| {
            let head = store.head(store.snapshots()?.last())?.0;
            let is_same_history = match head.filter(|head| head.log == fingerprint(files.log)) {
                None => false,
                Some(head) => match files.seek(Seq(head.last_seq))?.digest.zip(head.digest) {
                    Some((ours, theirs)) => ours == theirs,
                    // A follower can be behind its archive, so the configuration decides.
                    None => {
                        stores.own() == Some(url) && !files.layout.root().join("ARCHIVE-CONFLICT").exists()
                    }
                },
            };
            let mut holds = store.holds().unwrap_or_default().into_iter();
            let held = holds.find(|it| it.0 == Hold::name_of(files.log)).map(|it| it.1.segments);
            let mut receipts = BTreeMap::<_, Vec<_>>::new();
            for name in store.receipts()? {
                receipts.entry(segment_in(&name).unwrap_or_default()).or_default().push(name);
            }
            Ok(Source {
                url: url.to_owned(),
                receipts,
                is_same_history,
                held: held.unwrap_or_default(),
                shared,
            })
        })
    }

    /// `None` also if the archive has the segment from two histories.
    fn find(&self, stores: &Stores, log: LogId, segment: FileNumber) -> io::Result<Option<Receipt>> {
        let Some([name]) = self.receipts.get(&segment).map(Vec::as_slice) else { return Ok(None) };
        let receipt = Receipt::read(stores, &self.url, name)?;
        let writer = receipt.copy().log;
        let is_inherited = segment < self.shared || (writer != log && self.held.contains(&segment.0));
        Ok((writer.0 as u64 == log.0 as u64 && (self.is_same_history || is_inherited)).then_some(receipt))
    }
}

/// Searches every source. One that cannot be read is an error only if no other has the segment.
fn find(
    stores: &Stores,
    sources: &[io::Result<Source>],
    log: LogId,
    segment: FileNumber,
) -> io::Result<Option<Receipt>> {
    let mut result = Ok(None);
    for source in sources {
        let source = source.as_ref().map_err(|error| io::Error::other(error.to_string()));
        match source.and_then(|source| source.find(stores, log, segment)) {
            Ok(None) => {}
            Err(error) => result = Err(error),
            found => return found,
        }
    }
    result
}

/// Passes `each` the replacement of every missing or corrupt file of an offloaded segment, and returns those segments.
/// It contacts no archive if there is no such file.
fn fetch(
    stores: &Stores,
    layout: &Layout,
    each: impl Fn(&Stub) -> io::Result<()>,
) -> io::Result<Vec<FileNumber>> {
    let (fs, mut sources, mut fetched) = (OsFs::buffered(), None, Vec::new());
    let Ok(Some((block, _))) = superblock::read(&fs, layout) else { return Ok(fetched) };
    let mut checkpoints = [block.checkpoint, block.previous_checkpoint].into_iter();
    let mut segments = checkpoints.find_map(|seq| needed(layout, block.log, seq).ok()).unwrap_or_default();
    segments.extend(layout.numbers(&fs, FileKind::Segment)?.0);
    for segment in segments {
        // A larger file is the segment itself, whose valid messages a stub must not replace.
        match path_of(layout, segment, Half::Messages).metadata() {
            Ok(file) if file.len() >= STUB_BYTES_MAX => continue,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let invalid = Half::BOTH.into_iter().filter(|half| check(layout, block.log, segment, *half).is_err());
        let invalid: Vec<Half> = invalid.collect();
        let receipt = match copy_in(layout, segment).filter(|copy| copy.log.0 as u64 == block.log.0 as u64) {
            Some(copy) if !invalid.is_empty() => {
                in_either(stores, &copy, |url| Receipt::read(stores, url, &copy.name())).map(Some)
            }
            None if invalid.contains(&Half::Messages) => {
                let known = sources.take().map_or_else(|| Source::all(stores, layout, block.log), Ok)?;
                find(stores, sources.insert(known), block.log, segment)
            }
            _ => continue,
        };
        // A lost receipt does not keep the other segments from being repaired. Recovery names the file.
        if let Some(receipt) =
            receipt.or_else(|error| if is_damage(&error) { Ok(None) } else { Err(error) })?
        {
            invalid.into_iter().try_for_each(|half| each(receipt.stub(half)))?;
            fetched.push(segment);
        }
    }
    Ok(fetched)
}

/// Writes what `fetch` finds. The caller holds the directory's lock.
pub(super) fn repair(stores: &Stores, layout: &Layout) -> io::Result<Vec<FileNumber>> {
    let fs = OsFs::new(layout.root())?;
    layout.create(&fs)?;
    fetch(stores, layout, |stub| write_stub(&fs, layout, stub, |replace| replace()))
}

fn stores_of(options: Option<&Options>) -> Stores {
    Stores::new(options.map(Options::connection).unwrap_or_default())
}

/// For a start whose recovery has failed. Returns whether it fetched any stubs.
pub fn repair_for_start(options: Option<&Options>, layout: &Layout) -> bool {
    let repaired = repair(&stores_of(options), layout).unwrap_or_else(|error| {
        tracing::error!("cannot look for lost stubs: {error}; if the file named below was offloaded, restore access and start again");
        Vec::new()
    });
    for segment in &repaired {
        tracing::warn!(%segment, "fetched a missing or corrupt stub from the archive; check the disk");
    }
    !repaired.is_empty()
}

/// Whether a start would fetch stubs. It changes nothing.
pub fn can_repair(options: Option<&Options>, layout: &Layout) -> bool {
    fetch(&stores_of(options), layout, |_| Ok(())).is_ok_and(|segments| !segments.is_empty())
}
