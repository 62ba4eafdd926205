//! Checks that the archives still hold every offloaded segment, and uploads lost objects again if this node has their
//! data.
//!
//! A check lists `segments/` in each archive, which finds missing and truncated objects. Corruption and denied reads do
//! not show in a listing, so each check also reads the next few chunks of a *sampling pass* over all copies. A chunk
//! that this pass or a consumer could not read becomes a *suspect*, and every check reads it again until it is valid or
//! its segment is dropped.
//!
//! The name of an object depends on its contents, and the stub has its checksums. Any node can therefore replace a lost
//! object with matching bytes from its files or its cache, without coordination.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::copies::{Objects, Receipt, download, is_damage, read_chunks};
use super::offload::TierNode;
use crate::format::stub::{Half, RemoteCopy};
use crate::io::{Fs, ReadAt as _};

/// The maximum number of bytes that the sampling pass reads in one check.
const SAMPLE_BYTES: u64 = 8 << 20;

/// The limit for each of: the suspect chunks, the sampled chunks per check, and the repaired segments per check.
pub(super) const REQUESTS_MAX: usize = 32;

/// Identifies an archived chunk by its segment number, file (segment or index) and chunk number.
pub type Spot = (u64, Half, usize);

/// The problems that a check found in one archive.
#[derive(Default)]
pub struct ArchiveFaults {
    /// The segments with a missing or corrupt object, each with the name of one such object.
    pub lost: BTreeMap<u64, String>,
    /// Why the archive could not be listed or read.
    pub failure: Option<String>,
    /// The number of this node's segments that are stored in the archive.
    pub segments: usize,
}

pub struct ArchiveCheck {
    /// The last chunk that the sampling pass has read.
    cursor: Option<Spot>,
    pub suspects: BTreeSet<Spot>,
    /// The result of the last check, by the URL of the archive.
    pub archives: BTreeMap<String, ArchiveFaults>,
    /// The number of objects that the last check listed.
    pub listed: usize,
    /// The number of segments that the last check repaired.
    pub repaired: usize,
}

fn spots(copy: &RemoteCopy) -> impl Iterator<Item = Spot> {
    let of = move |half| (0..copy.file(half).chunks.len()).map(move |chunk| (copy.segment.0, half, chunk));
    Half::BOTH.into_iter().flat_map(of)
}

impl ArchiveCheck {
    pub fn new(suspects: BTreeSet<Spot>) -> ArchiveCheck {
        ArchiveCheck { cursor: None, suspects, archives: BTreeMap::new(), listed: 0, repaired: 0 }
    }

    /// Checks all archived copies. If `samples` is set, it continues the sampling pass. If `is_owner` is set, it
    /// repairs the configured archive.
    pub fn run(&mut self, node: &TierNode<impl Fs>, objects: &dyn Objects, samples: bool, is_owner: bool) {
        // Get the copies before listing, so that an upload in progress is not reported as lost.
        let copies = node.tier.fetcher.copies();
        let urls: BTreeSet<&str> =
            copies.iter().flat_map(|it| objects.own().into_iter().chain([&*it.archive])).collect();
        let listings: BTreeMap<_, _> = urls.into_iter().map(|url| (url, objects.list(url))).collect();
        let own = objects.own().and_then(|url| listings.get(url)?.as_ref().ok());
        (self.listed, self.repaired) = (listings.values().flatten().map(BTreeMap::len).sum(), 0);
        self.archives.clear();
        self.suspects.extend(node.tier.fetcher.take_suspects());
        if samples {
            self.sample(objects, &copies, node.clock.wall_us());
        }
        let suspects = std::mem::take(&mut self.suspects);
        for copy in copies.iter().filter(|copy| node.tier.is_remote(copy.segment)) {
            let faults = self.archives.entry(copy.archive.clone()).or_default();
            faults.segments += 1;
            let mut lost = match listings.get(&*copy.archive) {
                // A complete copy in the configured archive is enough, because reads try that archive first.
                _ if own.is_some_and(|own| copy.absent_from(own).is_empty()) => Vec::new(),
                Some(Ok(listing)) => copy.absent_from(listing),
                failed => {
                    faults.failure = failed.and_then(|it| it.as_ref().err()).map(ToString::to_string);
                    Vec::new()
                }
            };
            for spot @ (_, half, chunk) in spots(copy).filter(|spot| suspects.contains(spot)) {
                let name = copy.object_name(half, chunk);
                if lost.contains(&name) {
                    continue;
                }
                // Skip further reads after one failure, because each could wait for its timeout.
                match faults.failure.is_none().then(|| download(objects, copy, half, &(chunk..chunk + 1))) {
                    Some(Ok(_)) => continue,
                    Some(Err(error)) if is_damage(&error) => lost.push(name),
                    Some(Err(error)) => faults.failure = Some(error.to_string()),
                    None => {}
                }
                if self.suspects.len() < REQUESTS_MAX {
                    self.suspects.insert(spot);
                }
            }
            let may_repair = is_owner && objects.own() == Some(&copy.archive) && self.repaired < REQUESTS_MAX;
            if let Some(own) = own.filter(|_| may_repair && faults.failure.is_none()) {
                match repair(node, objects, copy, &mut lost, own.contains_key(&copy.name())) {
                    Ok(has_uploaded) => self.repaired += usize::from(has_uploaded),
                    Err(error) => faults.failure = Some(error.to_string()),
                }
            }
            faults.lost.extend(lost.into_iter().next().map(|name| (copy.segment.0, name)));
        }
    }

    /// Reads the next chunks of the sampling pass. The pass starts at a random copy, so that frequent restarts do not
    /// check only the oldest ones.
    fn sample(&mut self, objects: &dyn Objects, copies: &[Arc<RemoteCopy>], random: u64) {
        let first =
            || Some((copies.get((random as usize).checked_rem(copies.len())?)?.segment.0, Half::Messages, 0));
        let Some(cursor) = self.cursor.or_else(first) else { return };
        let all = || copies.iter().flat_map(|copy| spots(copy).map(move |spot| (copy, spot)));
        let pass = all().skip_while(|it| it.1 <= cursor).chain(all().take_while(|it| it.1 <= cursor));
        let mut bytes = 0;
        for (copy, spot @ (_, half, chunk)) in pass.take(REQUESTS_MAX) {
            let (range, read) = (
                copy.file(half).range(&(chunk..chunk + 1)),
                download(objects, copy, half, &(chunk..chunk + 1)),
            );
            (self.cursor, bytes) = (Some(spot), bytes + range.end - range.start);
            self.suspects.extend(read.is_err().then_some(spot));
            if bytes >= SAMPLE_BYTES || read.is_err_and(|error| !is_damage(&error)) {
                break;
            }
        }
    }
}

/// Uploads the lost objects that this node has, and removes them from `lost`. Returns whether it uploaded anything.
fn repair(
    node: &TierNode<impl Fs>,
    objects: &dyn Objects,
    copy: &RemoteCopy,
    lost: &mut Vec<String>,
    has_receipt: bool,
) -> io::Result<bool> {
    let count = lost.len();
    for (half, chunks) in copy.objects().filter(|_| count > 0) {
        let name = copy.object_name(half, chunks.start);
        if lost.contains(&name)
            && let Some(data) = local_bytes(node, copy, half, &chunks)
        {
            // Create before deleting: the object may have reappeared since the listing, and a valid one must not be
            // deleted even briefly.
            objects.create(&copy.archive, &name, data.clone())?;
            match read_chunks(objects, &copy.archive, copy, half, &chunks) {
                Err(error) if is_damage(&error) => {
                    objects.delete(&copy.archive, &name)?;
                    objects.create(&copy.archive, &name, data)?;
                    read_chunks(objects, &copy.archive, copy, half, &chunks)?
                }
                read => read?,
            };
            lost.retain(|other| *other != name);
        }
    }
    if lost.is_empty()
        && !has_receipt
        && let Some(receipt) = Receipt::from_files(&node.fs, &node.layout, copy)
    {
        return objects.create(&copy.archive, &copy.name(), receipt.encode()).map(|()| true);
    }
    Ok(lost.len() < count)
}

/// The verified bytes of an object, from a file that no stub has replaced yet or from the cache.
fn local_bytes(
    node: &TierNode<impl Fs>,
    copy: &RemoteCopy,
    half: Half,
    chunks: &Range<usize>,
) -> Option<Bytes> {
    let (stored, range) = (copy.file(half), copy.file(half).range(chunks));
    let is_valid = |data: &Bytes| stored.matches(chunks, data);
    let file = node
        .open(copy.segment, half)
        .and_then(|it| it.read_at(range.start, (range.end - range.start) as usize));
    file.ok().filter(is_valid).or_else(|| {
        let mut data = Vec::new();
        for chunk in chunks.clone() {
            let (block, start) = (node.tier.fetcher.cached((half, copy.segment, chunk))?, data.len());
            data.resize((stored.range(&(chunk..chunk + 1)).end - range.start) as usize, 0);
            block.read(0, data.get_mut(start..)?).ok()?;
        }
        Some(data.into()).filter(is_valid)
    })
}
