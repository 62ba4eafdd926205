//! Lists, checks and downloads an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::path::Path;

use bytes::Bytes;
use comb_storage::engine::export::Import;
use comb_storage::engine::rebuild::Rebuild;
use comb_storage::engine::{Layout, Receipt, STUB_BYTES_MAX, write_stub};
use comb_storage::format::stub::{FOLDER, Half, segment_in};
use comb_storage::io::background::link_new;
use comb_storage::io::{Fs as _, OsFs, create_data_dir};
use comb_storage::types::{Epoch, FileNumber, Seq, WallTime};

use super::object::{self, Entry, FILES, LOG, Manifest, Part, SNAPSHOTS, SnapshotId, StoredFile};
use super::snapshots::readable;
use super::store::Store;
use super::{ArchiveError, Location, Result, batch};

/// A commit is assumed to be durable this long after its time.
const COMMIT_MARGIN_US: u64 = 10_000_000;

/// Receives the number of objects that are done, and their total.
type Progress<'a> = &'a dyn Fn(u64, u64);

impl Store {
    /// What `parse` makes of the names in a folder, in order.
    fn parsed<T: Ord>(
        &self,
        folder: &str,
        after: Option<&str>,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>> {
        let parsed = self.names(folder, after).filter_map(|name| name.map(|name| parse(&name)).transpose());
        let mut parsed = parsed.collect::<Result<Vec<T>>>()?;
        parsed.sort();
        Ok(parsed)
    }

    /// The snapshots, oldest first.
    pub fn snapshots(&self) -> Result<Vec<SnapshotId>> {
        self.parsed(SNAPSHOTS, None, SnapshotId::parse)
    }

    /// A snapshot's manifest and superblock.
    pub(super) fn manifest(&self, id: &SnapshotId) -> Result<(Manifest, Bytes)> {
        object::decode(&id.name(), &self.get(&id.name())?)
    }

    /// The numbers of the log objects from `first` on.
    fn entries_from(&self, first: u64) -> Result<Vec<u64>> {
        self.parsed(LOG, first.checked_sub(1).map(Entry::name).as_deref(), Entry::number_in)
    }

    /// The number of the first log object from `first` on that does not exist.
    pub(super) fn log_end(&self, first: u64) -> Result<u64> {
        let listed = if self.is_directory() { Vec::new() } else { self.entries_from(first)? };
        let mut end = first;
        while listed.binary_search(&end).is_ok() || (self.is_directory() && self.exists(&Entry::name(end))?) {
            end += 1;
        }
        Ok(end)
    }

    /// Whether the log ends with this object. Listing a directory would read all its names.
    pub(super) fn ends_with(&self, number: u64) -> Result<bool> {
        Ok(match self.is_directory() {
            true => !self.exists(&Entry::name(number + 1))? && self.exists(&Entry::name(number))?,
            false => self.entries_from(number)? == [number],
        })
    }

    /// The last readable log object, and the number of the next one to write.
    pub(super) fn head(&self, newest: Option<&SnapshotId>) -> Result<(Option<Entry>, u64)> {
        let mut next = newest.map_or(1, |id| id.entry);
        // The second pass lists everything, which is needed only if objects are damaged.
        for first in [next.saturating_sub(1), 0] {
            for number in self.entries_from(first)?.into_iter().rev() {
                next = next.max(number + 1);
                let name = Entry::name(number);
                if let Some((entry, _)) =
                    readable(self.get(&name).and_then(|data| object::decode(&name, &data)))?
                {
                    return Ok((Some(entry), next));
                }
            }
        }
        Ok((None, next))
    }
}

/// The segment of which a snapshot has only the stub. A well compressed segment can be as small.
fn stubbed_segment(file: &StoredFile) -> Option<FileNumber> {
    file.segment().filter(|_| file.copy.is_none() && !file.is_index() && file.file_bytes < STUB_BYTES_MAX)
}

fn expired() -> ArchiveError {
    ArchiveError::Invalid("the daemon deleted expired objects during the check; run it again".to_owned())
}

/// The state to download.
#[derive(Clone, Copy, Debug)]
pub enum Point {
    /// The last archived commit.
    Latest,
    /// This commit.
    Seq(Seq),
    /// All commits up to this time. The download can include later ones.
    Time(WallTime),
}

/// A snapshot in the archive.
#[derive(Clone, Debug)]
pub struct SnapshotInfo {
    /// The name of its manifest.
    pub name: String,
    /// Its last commit.
    pub seq: Seq,
    /// When it was taken.
    pub time: WallTime,
}

/// What an archive holds, according to its listing.
#[derive(Clone, Debug)]
pub struct Contents {
    /// Oldest first.
    pub snapshots: Vec<SnapshotInfo>,
    /// The last archived commit and the time of its upload.
    pub last: Option<(Seq, WallTime)>,
    /// Whether a snapshot follows the latest gap, so that the last commit can be restored.
    pub is_current: bool,
    /// The holds of restores and backups on offloaded segments: the name of each object, and where its copy was made.
    pub holds: Vec<(String, String)>,
    /// The number of objects.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The result of reading every object.
#[derive(Debug, Default)]
pub struct Audit {
    /// The missing and corrupt objects, each with what it costs.
    pub damaged: Vec<(ArchiveError, String)>,
    /// For each gap, the last commit before it and the last commit in it.
    pub gaps: Vec<(Seq, Seq)>,
    /// The number of valid objects.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
}

/// A downloaded state.
#[derive(Debug)]
pub struct Downloaded {
    /// The last commit in the directory.
    pub seq: Seq,
    /// Why the commits after `seq` could not be added, although the requested point may include them.
    pub obstacle: Option<ArchiveError>,
    /// Why newer snapshots were not used.
    pub skipped: Vec<ArchiveError>,
    /// The last commit of the whole archive.
    pub archived_seq: Seq,
    /// When the archive was last written.
    pub archived_time: WallTime,
    /// The highest epoch that the archive is known to contain.
    pub epoch: Epoch,
    /// The missing and corrupt objects that a `Tolerance` has let pass.
    pub damaged: Vec<ArchiveError>,
}

/// Which damage a download accepts if no snapshot is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tolerance {
    /// Only lost objects of offloaded segments, which stay in the archive.
    Offloaded,
    /// Also damaged parts of files. They are written as they are, so the checksums in each file show what is lost.
    Files,
    /// Also damaged log objects. The directory lacks some of their commits, so only a salvage can read it.
    Commits,
}

/// An archive that is open for reading. A daemon may be writing to it.
pub struct Archive {
    store: Store,
    url: String,
}

impl Archive {
    /// Opens an archive.
    ///
    /// # Errors
    /// The directory does not exist, or the client cannot be set up.
    pub fn open(location: &Location) -> Result<Archive> {
        Ok(Archive { store: Store::open_for_command(location)?, url: location.to_string() })
    }

    /// The snapshots, the last readable log object and the number after the last.
    fn survey(&self) -> Result<(Vec<SnapshotId>, Option<Entry>, u64)> {
        let snapshots = self.store.snapshots()?;
        let (head, end) = self.store.head(snapshots.last())?;
        if snapshots.is_empty() && end == 1 {
            let problem =
                format!("{} holds no archive; give the URL that the daemon used with --archive", self.url);
            return Err(ArchiveError::Invalid(problem));
        }
        Ok((snapshots, head, end))
    }

    /// Lists the archive.
    ///
    /// # Errors
    /// There is no archive, or the store cannot be read.
    pub fn contents(&self) -> Result<Contents> {
        let (snapshots, head, _) = self.survey()?;
        let info =
            |id: &SnapshotId| SnapshotInfo { name: id.name(), seq: Seq(id.seq), time: WallTime(id.time_us) };
        let mut contents = Contents {
            snapshots: snapshots.iter().map(info).collect(),
            last: head.map(|head| (Seq(head.last_seq), WallTime(head.time_us))),
            is_current: snapshots.last().zip(head).is_some_and(|(id, head)| id.entry > head.base),
            holds: self.store.holds()?.into_iter().map(|(name, hold)| (name, hold.holder)).collect(),
            objects: 0,
            bytes: 0,
        };
        for object in
            [LOG, SNAPSHOTS, FILES, FOLDER].into_iter().flat_map(|folder| self.store.list(folder, None))
        {
            contents.bytes += object?.bytes;
            contents.objects += 1;
        }
        Ok(contents)
    }

    /// What the latest state needs: the names of the other objects that are missing, and the copies of its segments.
    pub(super) fn needs(&self) -> Result<(Vec<String>, Vec<comb_storage::format::stub::RemoteCopy>)> {
        let (snapshots, _, end) = self.survey()?;
        let Some(id) = snapshots.last() else { return Ok(Default::default()) };
        let manifest = readable(self.store.manifest(id))?.map(|(manifest, _)| manifest);
        let files = manifest.iter().flat_map(|manifest| &manifest.files);
        let parts = |file: &StoredFile| file.parts().map(|(name, _)| name).collect::<Vec<_>>();
        let mut missing: BTreeSet<_> =
            files.clone().flat_map(parts).chain((id.entry..end).map(Entry::name)).collect();
        missing.extend(manifest.is_none().then(|| id.name()));
        let before = Entry::name(id.entry.saturating_sub(1));
        for name in self.store.names(FILES, None).chain(self.store.names(LOG, Some(&before))) {
            missing.remove(&name?);
        }
        // A snapshot has the stub or names the receipt of each copy. Later copies are known only by their receipts.
        let mut sources = self.store.receipts()?;
        sources.retain(|name| {
            segment_in(name).zip(manifest.as_ref()).is_some_and(|(it, of)| it.0 >= of.last_segment)
        });
        for file in files.filter(|file| file.segment().is_some() && !file.is_index()) {
            sources.extend(file.copy.clone());
            if file.file_bytes < STUB_BYTES_MAX {
                sources.extend(parts(file));
            }
        }
        let mut copies = Vec::new();
        for (name, data) in self.store.get_all(sources) {
            let is_receipt = segment_in(&name).is_some();
            let data =
                data.and_then(|data| if is_receipt { Ok(data.into()) } else { Part::contents(&name, data) });
            match readable(data)?.map(|data| comb_storage::format::stub::StubHeader::decode(&data)) {
                Some(Ok(header)) => copies.push(header.copy),
                // A well compressed segment is as small as a stub.
                Some(Err(_)) if !is_receipt => {}
                _ => _ = missing.insert(name),
            }
        }
        if !missing.is_empty() && !self.store.snapshots()?.contains(id) {
            return Err(expired());
        }
        Ok((missing.into_iter().collect(), copies))
    }

    /// Reads and verifies every object that a restore can need.
    ///
    /// # Errors
    /// There is no archive, or the store cannot be read.
    pub fn audit(&self, progress: Progress<'_>) -> Result<Audit> {
        let (snapshots, _, end) = self.survey()?;
        let (mut audit, mut parts) = (Audit::default(), BTreeSet::new());
        let (mut segments, mut stubs, mut last_segment) = (BTreeSet::new(), BTreeSet::new(), 0);
        for (name, data) in self.store.get_all(snapshots.iter().map(SnapshotId::name)) {
            let manifest = audit.check(&name, data, "this snapshot", |manifest: Manifest, _| Ok(manifest))?;
            let files = manifest.iter().flat_map(|manifest| &manifest.files);
            stubs = files.clone().filter_map(stubbed_segment).collect();
            last_segment = manifest.as_ref().map_or(last_segment, |manifest| manifest.last_segment);
            segments.extend(files.clone().filter_map(StoredFile::segment));
            parts.extend(files.flat_map(|file| file.parts().map(|(name, _)| name)));
        }
        let entries = snapshots.iter().map(|id| id.entry).min().unwrap_or(end)..end;
        let total = parts.len() as u64 + (entries.end - entries.start.min(end));
        for (name, data) in self.store.get_all(parts) {
            audit.check(
                &name,
                data,
                "the damaged part of this file, unless another snapshot has it",
                |_: Part, _| Ok(()),
            )?;
            progress(audit.objects, total);
        }
        for (name, data) in self.store.get_all(entries.map(Entry::name)) {
            let cost = "the restore points from its commits to the next snapshot; `combctl salvage --from` loses only its damaged ones";
            let entry = audit
                .check(&name, data, cost, |entry: Entry, body| batch::decode(&entry, body).map(|_| entry))?;
            let gap = entry.filter(Entry::is_gap);
            audit.gaps.extend(gap.map(|gap| (Seq(gap.first_seq.saturating_sub(1)), Seq(gap.last_seq))));
            progress(audit.objects, total);
        }
        // The check of the latest state reads its offloaded segments.
        let is_unread = |name: &&String| {
            segment_in(name)
                .is_some_and(|it| (segments.contains(&it) || it.0 >= last_segment) && !stubs.contains(&it))
        };
        for name in self.store.receipts()?.iter().filter(is_unread) {
            let mut count = |_, data: &[u8]| {
                (audit.objects, audit.bytes) = (audit.objects + 1, audit.bytes + data.len() as u64);
                Ok(())
            };
            match Half::BOTH.into_iter().try_for_each(|half| self.store.read_copy(name, half, &mut count)) {
                Err(error) if error.damaged_object().is_some() => {
                    audit.damaged.push((error, "the messages of this segment".to_owned()))
                }
                result => result?,
            }
        }
        // Retention may have deleted objects meanwhile.
        if !audit.damaged.is_empty() && self.store.snapshots()?.first() != snapshots.first() {
            return Err(expired());
        }
        Ok(audit)
    }

    /// Builds a data directory from a snapshot and the commits after it. If a snapshot is damaged, it uses the one before.
    ///
    /// The directory has the identity of the source and must not be served: `combctl restore` makes a safe copy of it.
    /// To resume after a failure, remove its superblock if it has one, and call this again.
    ///
    /// # Errors
    /// No usable snapshot precedes the point, or the store or the directory cannot be accessed.
    pub fn download(
        &self,
        point: Point,
        directory: &Path,
        tolerance: Tolerance,
        progress: Progress<'_>,
    ) -> Result<Downloaded> {
        let (snapshots, head, end) = self.survey()?;
        let precedes = |id: &&SnapshotId| match point {
            Point::Latest => true,
            Point::Seq(seq) => id.seq <= seq.0,
            Point::Time(time) => id.time_us <= time.0,
        };
        create_data_dir(directory)?;
        let mut skipped = Vec::new();
        let unwanted = if tolerance == Tolerance::Commits {
            self.since_offloading_damaged(&snapshots, head)?
        } else {
            0
        };
        let candidates = snapshots.iter().filter(precedes).rev().skip(unwanted).enumerate();
        // An older snapshot and the log may still have a lost segment, so accepting the loss is the last resort.
        for ((newer, id), accepts_loss) in
            [false, true].into_iter().flat_map(|it| candidates.clone().zip(repeat(it)))
        {
            let lost = skipped.get(newer).and_then(ArchiveError::damaged_object);
            let is_part = tolerance >= Tolerance::Files && lost.is_some_and(|name| name.starts_with(FILES));
            if accepts_loss && lost.and_then(segment_in).is_none() && !is_part {
                continue;
            }
            let (accepted, mut damaged) = (accepts_loss.then_some(tolerance), Vec::new());
            let (mut rebuild, manifest) = match self.import(id, directory, accepted, &mut damaged, progress) {
                Err(error) if error.damaged_object().is_some() => {
                    skipped.push(error);
                    continue;
                }
                imported => imported?,
            };
            skipped.truncate(newer);
            let passed = (tolerance == Tolerance::Commits).then_some(&mut damaged);
            let obstacle = match self.replay(&mut rebuild, &manifest, id.entry..end, point, passed, progress)
            {
                Err(error) if error.damaged_object().is_none() && !matches!(error, ArchiveError::Gap(_)) => {
                    return Err(error);
                }
                result => result.err(),
            };
            let seq = rebuild.seq;
            rebuild.finish()?;
            let (fs, kept) = (OsFs::buffered(), Layout::new(directory).spare_dir());
            fs.list(&kept)?.iter().try_for_each(|entry| fs.remove(&kept.join(&entry.name)))?;
            let newest = snapshots.last().unwrap_or(id);
            return Ok(Downloaded {
                seq,
                obstacle,
                skipped,
                archived_seq: Seq(head.map_or(0, |head| head.last_seq).max(newest.seq)),
                archived_time: WallTime(head.map_or(0, |head| head.time_us).max(newest.time_us)),
                epoch: Epoch(head.map_or(0, |head| head.epoch)),
                damaged,
            });
        }
        Err(skipped.into_iter().next().unwrap_or_else(|| {
            ArchiveError::Invalid(match snapshots.first() {
                Some(oldest) => format!(
                    "that point is before the oldest snapshot (seq {}); `combctl inspect --from` lists the snapshots",
                    oldest.seq
                ),
                None => "the archive has no snapshot yet, so nothing can be restored".to_owned(),
            })
        }))
    }

    /// The number of the newest snapshots that refer to a damaged copy of an offloaded segment, if an older one and the log
    /// after it still have that segment. Otherwise 0.
    fn since_offloading_damaged(&self, snapshots: &[SnapshotId], head: Option<Entry>) -> Result<usize> {
        let mut damaged = BTreeSet::new();
        let without_gap =
            snapshots.iter().rev().take_while(|id| head.is_some_and(|head| id.entry > head.base));
        for (newer, id) in without_gap.enumerate() {
            let Some((manifest, _)) = readable(self.store.manifest(id))? else { continue };
            if newer == 0 {
                damaged = manifest.files.iter().filter_map(stubbed_segment).collect();
                for name in self.store.receipts()? {
                    if let Some(segment) = segment_in(&name).filter(|it| damaged.contains(it))
                        && readable(self.store.read_copy(&name, Half::Messages, |_, _| Ok(())))?.is_some()
                    {
                        damaged.remove(&segment);
                    }
                }
            }
            let referred =
                |file: &StoredFile| stubbed_segment(file).or(file.copy.as_ref().and(file.segment()));
            if !manifest.files.iter().filter_map(referred).any(|it| damaged.contains(&it)) {
                // A damaged log object between them would cost more than the copy.
                let between = id.entry..snapshots.last().map_or(0, |newest| newest.entry);
                for (name, data) in self.store.get_all(between.map(Entry::name)) {
                    if readable(data.and_then(|data| object::decode::<Entry>(&name, &data)))?.is_none() {
                        return Ok(0);
                    }
                }
                return Ok(newer);
            }
        }
        Ok(0)
    }

    /// With a tolerance, a segment or index whose copy has lost an object becomes a stub. `damaged` receives the damaged
    /// parts that it accepts.
    fn import(
        &self,
        id: &SnapshotId,
        directory: &Path,
        tolerance: Option<Tolerance>,
        damaged: &mut Vec<ArchiveError>,
        progress: Progress<'_>,
    ) -> Result<(Rebuild<OsFs>, Manifest)> {
        let (manifest, superblock) = self.store.manifest(id)?;
        let (fs, layout) = (OsFs::new(directory)?, Layout::new(directory));
        // A complete file that replay does not change gets a second name, under which a later attempt finds it.
        let kept = |file: &StoredFile| layout.spare_dir().join(file.stem().replace('/', "-"));
        layout.create(&fs)?;
        let copied =
            manifest.files.iter().filter(|file| file.is_finished_in(&manifest) && !kept(file).is_file());
        let copied: Vec<_> = copied.filter_map(|file| Some((file, file.copy.as_ref()?))).collect();
        let mut stubs = BTreeMap::new();
        for ((file, name), done) in copied.iter().zip(1..) {
            let half = if file.is_index() { Half::Index } else { Half::Messages };
            match self.store.download_copy(name, half, &fs, &kept(file)) {
                Err(error)
                    if tolerance.is_some()
                        && error.damaged_object().is_some_and(|object| object != *name) =>
                {
                    let mut stub = Receipt::decode(name, &self.store.get(name)?)?.stub(half).clone();
                    stub.header.copy.archive.clone_from(&self.url);
                    stubs.insert(&file.name, stub);
                }
                Err(error) if tolerance >= Some(Tolerance::Files) && error.damaged_object() == Some(name) => {
                    self.store.download_without_receipt(name, half, &fs, &kept(file))?;
                    damaged.extend((half == Half::Messages).then_some(error));
                }
                result => result?,
            }
            progress(done, copied.len() as u64);
        }
        let files = manifest.files.iter().filter(|file| !stubs.contains_key(&file.name));
        let (present, wanted): (Vec<_>, Vec<_>) =
            files.partition(|file| file.is_finished_in(&manifest) && kept(file).is_file());
        let mut import =
            Import::begin(&fs, &layout, wanted.iter().map(|file| file.image_file()).collect(), |_| false)?;
        stubs.into_values().try_for_each(|stub| write_stub(&fs, &layout, &stub, |replace| replace()))?;
        for file in present {
            let (kept, path) = (kept(file), directory.join(&file.name));
            link_new(&kept, &path).or_else(|_| fs.rename(&kept, &path))?;
        }
        let parts: Vec<String> = wanted.iter().flat_map(|file| file.parts().map(|(name, _)| name)).collect();
        let total = parts.len() as u64;
        let mut last_damaged = None;
        for ((name, data), done) in self.store.get_all(parts).zip(1..) {
            let (index, position) =
                import.wanted().ok_or_else(|| ArchiveError::corrupt(&name, "it is too long"))?;
            let accepts_damage = tolerance >= Some(Tolerance::Files);
            let found = data.as_ref().ok().filter(|_| accepts_damage).cloned();
            let contents = match data.and_then(|data| Part::contents(&name, data)) {
                Err(error) if accepts_damage && error.damaged_object().is_some() => {
                    damaged.push(error);
                    last_damaged = Some(index);
                    Part::remains(found, wanted.get(index).map_or(0, |file| file.bytes - position))
                }
                contents => contents?,
            };
            import.write(index, position, &contents)?;
            let complete = wanted.get(index).filter(|file| position + contents.len() as u64 == file.bytes);
            if let Some(file) =
                complete.filter(|file| file.is_finished_in(&manifest) && last_damaged != Some(index))
            {
                // On a file system without hard links, a later attempt downloads it again.
                let _ = link_new(&directory.join(&file.name), &kept(file));
            }
            progress(done, total);
        }
        import.finish(&superblock)?;
        // It needs the headers of the files that receive the later commits.
        let mut rebuild = Rebuild::open(fs, layout, FileNumber(manifest.last_segment))
            .map_err(|error| last_damaged.and_then(|_| damaged.pop()).unwrap_or_else(|| error.into()))?;
        if last_damaged.is_some() {
            for file in manifest.files.iter().map(StoredFile::image_file) {
                rebuild.keep(file.identity(), file.bytes);
            }
        }
        Ok((rebuild, manifest))
    }

    /// With `damaged`, it keeps what is intact of damaged objects, and adds them to that list.
    fn replay(
        &self,
        rebuild: &mut Rebuild<OsFs>,
        manifest: &Manifest,
        numbers: std::ops::Range<u64>,
        point: Point,
        mut damaged: Option<&mut Vec<ArchiveError>>,
        progress: Progress<'_>,
    ) -> Result<()> {
        let last = if let Point::Seq(seq) = point { seq } else { Seq(u64::MAX) };
        let total = numbers.end.saturating_sub(numbers.start);
        let mut follows_damage = false;
        for ((name, data), done) in self.store.get_all(numbers.map(Entry::name)).zip(1..) {
            if rebuild.seq >= last {
                break;
            }
            let object = data.as_ref().ok().cloned();
            let (entry, body): (Entry, _) =
                match (data.and_then(|it| object::decode(&name, &it)), &mut damaged) {
                    (Err(error), Some(damaged)) if error.damaged_object().is_some() => {
                        damaged.push(error);
                        if let Some(object) = object.filter(|_| !follows_damage) {
                            super::remains::append(rebuild, &name, &object)?;
                        }
                        follows_damage = true;
                        continue;
                    }
                    (decoded, _) => decoded?,
                };
            // If the damaged object was a gap, the commits after it may be those of another history.
            if std::mem::take(&mut follows_damage) && entry.lineage == manifest.lineage && !entry.is_gap() {
                rebuild.seq = rebuild.seq.max(Seq(entry.first_seq.saturating_sub(1)));
            }
            entry.check_follows(manifest, rebuild.seq.0)?;
            for group in batch::decode(&entry, body)? {
                if group.seq > rebuild.seq && group.seq <= last {
                    rebuild.append(&group)?;
                }
            }
            progress(done, total);
            let is_past = |time: WallTime| entry.time_us > time.0.saturating_add(COMMIT_MARGIN_US);
            if entry.last_seq >= entry.watermark && matches!(point, Point::Time(time) if is_past(time)) {
                break;
            }
        }
        Ok(())
    }
}

impl Audit {
    /// Counts a valid object or records a damaged one.
    fn check<H: serde::de::DeserializeOwned, T>(
        &mut self,
        name: &str,
        data: Result<Bytes>,
        cost: &str,
        inspect: impl FnOnce(H, Bytes) -> Result<T>,
    ) -> Result<Option<T>> {
        let checked = data.and_then(|data| {
            let (header, body) = object::decode(name, &data)?;
            Ok((inspect(header, body)?, data.len() as u64))
        });
        match checked {
            Ok((value, bytes)) => {
                (self.objects, self.bytes) = (self.objects + 1, self.bytes + bytes);
                Ok(Some(value))
            }
            Err(error) if error.damaged_object().is_some() => {
                self.damaged.push((error, cost.to_owned()));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
