//! `combctl backup` and `restore`: the log behind one group, as a data directory of its own.
//!
//! Method: segments are copied frame by frame, each verified, damage as it is, and partition tables block by block;
//! everything else becomes one checkpoint of the state. A
//! restored log is another log: its frames are sealed under an id of its own. What somebody held at that moment has run out there,
//! which the daemon finds at its first start and treats by its own rules, so that open attempts are unknown.
//!
//! Invariants:
//! - The superblock is written last: without it, what is there is no data directory.
//! - The lower half of the log's id stays: hashes of transaction ids are made with it, and some are all that is left of one.

pub(crate) mod completeness;
pub(crate) mod lost_work;
pub(crate) mod second_checkpoint;
pub(crate) mod spool;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use comb_cluster::replication::is_member;
use comb_storage::engine::{Layout, Machine as _, Snapshot, Writing, index_file, superblock};
use comb_storage::format::attribute::{self, AttributeRecord, Timeline};
use comb_storage::format::checkpoint::{CheckpointInfo, Encoder};
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, body_hash, chain_after, mark};
use comb_storage::format::ledger::{LedgerDelta, Owner};
use comb_storage::format::record::Record;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{
    AlignedBuf, BLOCK_BYTES, Clock, DirectFile, Fs as _, FsFile as _, IdSource, OpenMode, OsFs, ReadAt as _,
    create_data_dir,
};
use comb_storage::log::files::{Blank, prepare};
use comb_storage::log::walk::Found;
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq, WallTime};

use self::completeness::Completeness;
use self::lost_work::LostWork;
use crate::directory::frame_copies;
use crate::directory::gaps::Gaps;
use crate::directory::partitions::Loading;
use crate::directory::remote::{self, Offloaded};
use crate::directory::scan::{Scan, headed};
use crate::directory::{Directory, MadeUp};
use crate::failure::{Failure, bail, failure};
use crate::output::progress::Progress;
use crate::output::{Output, warn};
use crate::reindex::known_runs;

/// Records that are taken of the state at a time.
const SLICE_RECORDS: usize = 4096;

/// Added to the epoch of a copy whose source may have had later restarts or leaders, so that its fences exceed theirs.
pub(crate) const EPOCH_MARGIN: u64 = 10_000;

/// The name of a download from an archive starts with this. It may be inside the target.
pub(crate) const WORK_DIR_PREFIX: &str = comb_storage::log::files::DOWNLOAD_PREFIX;

/// Up to when.
#[derive(Clone, Debug, Args)]
pub(crate) struct Moment {
    /// Sequence number of the last commit to restore.
    #[arg(long, value_name = "SEQ")]
    pub(crate) to_seq: Option<u64>,
    /// The state at this time: 2026-01-31T08:00:00Z, "2026-01-31 08:00:00" (UTC), a date, or an age such as 10m.
    #[arg(long, value_name = "TIME", conflicts_with = "to_seq", value_parser = crate::arguments::time)]
    pub(crate) to_time: Option<WallTime>,
}

/// Runs `backup`.
///
/// # Errors
/// A start would be refused, a segment is damaged, or the target cannot be written.
pub(crate) fn backup(
    path: &Path,
    target: &Path,
    offloaded: Offloaded,
    output: &Output,
) -> Result<bool, Failure> {
    let mut directory = Directory::open_whole(path)?;
    let mut lost = LostWork::default();
    // A member's peers continue while it is stopped, and the messages of lost rows are delivered again.
    if directory.live.is_some() || is_member(path) || !directory.lost_rows.is_empty() {
        lost = LostWork::mark(&mut directory, &MadeUp::new())?;
    } else if !directory.state.ledger().contracts.is_empty() {
        warn(
            "if a daemon runs on the source again, use this backup through `combctl restore`; otherwise an effect without a lookup can repeat",
        );
    }
    let log = directory.log();
    let damaged = copy(&mut directory, target, log, offloaded)?;
    if directory.has_corrupt_tail() {
        comb_storage::engine::mark_lost_commit(target)?;
    }
    report(&mut directory, &lost, &damaged, target, output)
}

/// Runs `restore`.
///
/// # Errors
/// The files do not reach back so far, or as `backup`.
pub(crate) fn restore(
    path: &Path,
    target: &Path,
    moment: &Moment,
    offloaded: Offloaded,
    output: &Output,
) -> Result<bool, Failure> {
    let mut directory = match (moment.to_seq, moment.to_time) {
        (Some(seq), _) => crate::directory::member::open_at(path, Seq(seq)),
        (None, Some(time)) => crate::directory::timeline::open_at(path, time),
        (None, None) => Directory::open_whole(path),
    }?;
    let lost = LostWork::mark(&mut directory, &MadeUp::new())?;
    write_restored(&mut directory, &lost, target, offloaded, output)
}

/// Writes a state whose lost work is marked as a new log, and reports the result.
pub(crate) fn write_restored(
    directory: &mut Directory,
    lost: &LostWork,
    target: &Path,
    offloaded: Offloaded,
    output: &Output,
) -> Result<bool, Failure> {
    let damaged = copy_anew(directory, target, offloaded)?;
    report(directory, lost, &damaged, target, output)
}

/// What a target holds, except for the `lost+found` of a fresh volume and the directories of unfinished commands.
pub(crate) fn contents(target: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = target.read_dir().into_iter().flatten().map_while(Result::ok);
    entries.map(|entry| entry.path()).filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !(path.is_dir()
            && (name == "lost+found"
                || name == comb_storage::log::files::UNFINISHED_SALVAGE
                || name.starts_with(WORK_DIR_PREFIX)))
    })
}

pub(crate) fn require_empty(target: &Path) -> Result<(), Failure> {
    match contents(target).next().is_some() {
        true => Err(failure!("{} is not empty; name another directory", target.display())),
        false => Ok(()),
    }
}

/// A stretch of a file that is damaged, and is so in the copy.
pub(crate) struct Damaged {
    pub(crate) segment: FileNumber,
    pub(crate) path: PathBuf,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

fn name_damage(damaged: &[Damaged]) {
    for Damaged { segment, path, from, to } in damaged {
        warn(&remote::loss_in(*segment).unwrap_or_else(|| {
            format!("{}, bytes {from} to {to}, is corrupt in the source and in the copy", path.display())
        }));
    }
}

/// Writes another log with everything that is in a directory.
///
/// # Errors
/// The target cannot be written.
pub(crate) fn copy_anew(
    directory: &mut Directory,
    target: &Path,
    offloaded: Offloaded,
) -> Result<Vec<Damaged>, Failure> {
    const LOWER: u128 = u64::MAX as u128;
    let random = IdSource::system(Clock::system()).random_u128();
    let log = LogId(random & !LOWER | directory.log().0 & LOWER);
    copy(directory, target, log, offloaded)
}

/// Reads the copy as a start would, and says what it is. Returns whether every retained message can be read.
fn report(
    directory: &mut Directory,
    lost: &LostWork,
    damaged: &[Damaged],
    target: &Path,
    output: &Output,
) -> Result<bool, Failure> {
    name_damage(damaged);
    directory.release_state();
    let copy = Loading::Paged.during(|| Directory::open(target))?;
    if copy.last_seq != directory.last_seq {
        let (one, other) = (copy.last_seq, directory.last_seq);
        bail!("the copy in {} ends with seq {one} instead of {other}; do not use it", target.display());
    }
    let mut origin = match directory.raft_commits {
        0 => String::new(),
        count => format!("the last {count} commits are from the member's Raft log\n"),
    };
    if is_member(directory.layout.root()) && !directory.is_rewound {
        origin = format!("{origin}{}\n", crate::directory::member::MAY_BE_BEHIND);
    }
    // In a copy, the timeline has the time of the last commit.
    let time = copy
        .state
        .attributes()
        .get::<Timeline>(attribute::Owner::Log)
        .map(|it| comb_server::http::wire_time(it.wall_time));
    origin.extend(time.as_ref().map(|time| {
        format!("its last commit is from {time}, and it lacks whatever was written after that\n")
    }));
    let has_copies = || frame_copies::patches(directory.files());
    if !damaged.is_empty() && has_copies().is_ok_and(|copies| !copies.is_empty()) {
        origin +=
            "the cursor files still have copies of some lost messages, which `combctl salvage` recovers\n";
    }
    let mut document = output.about(&copy);
    crate::inspect::add(&mut document, "lastCommitTime", time.into());
    if let Some(shard) = comb_broker::state::own_shard(&copy.state) {
        warn(&format!("this is a copy of shard {shard} only; each other shard needs its own"));
    }
    let new_log = Some(copy.log()).filter(|log| *log != directory.log());
    drop(copy);
    let corrupt: Vec<_> = damaged.iter().map(|it| it.segment).collect();
    let mut checked = Completeness::check(target, new_log, &corrupt, false, output, &mut document)?;
    if new_log.is_none() {
        Gaps::add_unreadable(target, checked.lost_locally + checked.lost_remotely)?;
    }
    checked.note_source(directory, &mut document);

    crate::inspect::add(&mut document, "inDoubt", lost.rows().into());
    crate::inspect::add(&mut document, "raftLogCommits", directory.raft_commits.into());
    let text = format!(
        "{}{}\n{}{origin}{}",
        checked.headline(target, directory.last_seq.0),
        if matches!(checked.verdict(), Ok(true)) { " and passed the recovery check" } else { "" },
        checked.text,
        // A backup holds work only when it is restored, which prints these steps.
        if new_log.is_some() { lost.text() } else { String::new() }
    );
    output.print(&document, &text)?;
    checked.verdict()
}

/// Writes the log as it is behind the last group of a directory, under this id.
fn copy(
    directory: &mut Directory,
    target: &Path,
    log: LogId,
    offloaded: Offloaded,
) -> Result<Vec<Damaged>, Failure> {
    if directory.last_seq == Seq(0) {
        bail!("nothing was ever written to this log");
    }
    require_empty(target)?;
    create_data_dir(target)?;
    let (fs, to) = (OsFs::new(target)?, Layout::new(target));
    // Until the first file exists, a daemon would take the directory for a new one. A salvage has its own marker.
    let marker = Some(target.join(comb_storage::log::files::UNFINISHED_SALVAGE)).filter(|it| !it.exists());
    marker.iter().try_for_each(|marker| fs.create_dir(marker))?;
    to.create(&fs)?;
    // A daemon expects an index file for every segment that a table refers to, so the copy may need a new active segment.
    let last = directory.segment_end.0;
    // A corrupt segment cannot be the active one either.
    let end =
        match comb_broker::state::is_stored_in(&directory.state, last) || is_substituted(directory, last) {
            true => (last.next(), BLOCK_BYTES as u64),
            false => directory.segment_end,
        };
    let manifest = comb_broker::state::copy_tables(&mut directory.state, end.0, &fs, &to)?;
    let copy = Copy { from: directory, fs, to, log };
    let damaged = copy.segments(offloaded, end.0)?;
    remote::check_reachable()?;
    if end.0 > last {
        copy.empty_file(FileKind::Segment, last, end.0)?;
    }
    // What came before the cursor file is in the checkpoint.
    let cursors = directory.layout.numbers(&directory.view, FileKind::Cursor)?.0;
    copy.empty_file(FileKind::Cursor, cursors.last().copied().unwrap_or(FileNumber(1)), FileNumber(1))?;
    copy.checkpoint(FileNumber(1), end, &manifest)?;
    let block = Superblock {
        generation: 1,
        log,
        epoch: Epoch(directory.epoch.0 + if is_member(directory.layout.root()) { EPOCH_MARGIN } else { 0 }),
        checkpoint: directory.last_seq,
        previous_checkpoint: Seq(0),
        // A copy without a clean stop counts as outdated, so a start on it holds the work under a contract.
        clean_seq: if directory.has_corrupt_tail() && !copy.is_another() {
            Seq(0)
        } else {
            directory.last_seq
        },
    };
    // A backup is the same log as its source, so a daemon that starts on it has to know that it is a copy.
    comb_storage::io::origin::write(target, (!copy.is_another()).then(|| directory.layout.root()))?;
    if !copy.is_another() {
        comb_broker::runtime::origin::pass_on(directory.layout.root(), target)?;
        Gaps::pass_on(directory, target)?;
    }
    marker.iter().try_for_each(std::fs::remove_dir)?;
    superblock::create(&copy.fs, &copy.to, &block.encode())?;
    Ok(damaged)
}

/// Whether the state has passed corruption in this segment, which `mend_covered` and `later_commits` allow.
fn is_substituted(directory: &Directory, segment: FileNumber) -> bool {
    let substitute = comb_storage::engine::substitute_for(&directory.layout, FileKind::Segment, segment);
    directory.with_placeholders.contains(&segment) || directory.view.open(&substitute, OpenMode::Read).is_ok()
}

/// Makes the changed state of a cleanly stopped copy its only checkpoint.
///
/// # Errors
/// The directory cannot be written.
pub(crate) fn save_state(directory: &mut Directory) -> Result<(), Failure> {
    let manifest = comb_broker::state::list_tables(&mut directory.state, directory.segment_end.0);
    let (layout, seq) = (&directory.layout, directory.last_seq);
    let copy =
        Copy { from: directory, fs: OsFs::new(layout.root())?, to: layout.clone(), log: directory.log() };
    let block =
        superblock::read(&copy.fs, layout).map_err(|error| Failure::file(&layout.superblock(), 0, error))?;
    let mut block = block.ok_or_else(|| Failure::NoDirectory(layout.root().to_owned()))?;
    // If this is interrupted, no daemon starts on the directory. That is safer than starting on the unchanged state.
    let _ = copy.fs.remove(&crate::backup::second_checkpoint::path(layout));
    for number in layout.numbers(&copy.fs, FileKind::Checkpoint)?.0 {
        copy.fs.remove(&layout.path(FileKind::Checkpoint, number))?;
    }
    copy.checkpoint(directory.cursor_file, directory.segment_end, &manifest)?;
    Ok(superblock::write(&copy.fs, layout, &mut block, |block| {
        (block.checkpoint, block.previous_checkpoint) = (seq, Seq(0))
    })?)
}

/// Replaces the stubs of a segment with the segment itself and its index, and returns whether it did. If messages are lost,
/// it does so only with `accepts_loss`.
pub(crate) fn download_segment(
    directory: &Directory,
    segment: FileNumber,
    accepts_loss: bool,
) -> Result<bool, Failure> {
    let (layout, log) = (&directory.layout, directory.log());
    let work = layout.root().join(format!("{WORK_DIR_PREFIX}segment"));
    if work.exists() {
        std::fs::remove_dir_all(&work)?;
    }
    let copy = Copy { from: directory, fs: OsFs::new(layout.root())?, to: Layout::new(&work), log };
    create_data_dir(&work)?;
    copy.to.create(&copy.fs)?;
    let is_complete = copy.segment(segment)?.is_none() && remote::loss_in(segment).is_none();
    if is_complete {
        index_file::rebuild(&copy.fs, &copy.to, log, segment)
            .map_err(|error| Failure::Plain(error.to_string()))?;
        comb_storage::log::compress_segment(&copy.fs, &copy.to, log, segment)?;
    } else if accepts_loss {
        copy.carry_index(segment)?;
        remote::check_reachable()?;
    }
    if is_complete || accepts_loss {
        // A local index beside the stub of its segment is valid, so an interruption between these does no harm.
        let paths = |layout: &Layout| [layout.index(segment), layout.path(FileKind::Segment, segment)];
        for (from, to) in paths(&copy.to).iter().zip(paths(layout)) {
            copy.fs.replace(from, &to)?;
            copy.fs.sync_dir(&layout.dir(FileKind::Segment))?;
        }
    }
    std::fs::remove_dir_all(&work)?;
    Ok(is_complete || accepts_loss)
}

/// Writes bytes that begin at a block, and zeros to the end of the last one.
pub(crate) fn write(file: &DirectFile, position: u64, parts: &[&[u8]]) -> io::Result<()> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut data = AlignedBuf::with_capacity(length.next_multiple_of(BLOCK_BYTES));
    parts.iter().for_each(|part| data.extend_from_slice(part));
    data.pad_to_block();
    file.write_at(position, &data)
}

struct Copy<'a> {
    from: &'a Directory,
    fs: OsFs,
    to: Layout,
    log: LogId,
}

impl Copy<'_> {
    fn is_another(&self) -> bool {
        self.log != self.from.log()
    }

    /// `next_active` is the segment in which a daemon on the copy continues.
    fn segments(&self, offloaded: Offloaded, next_active: FileNumber) -> Result<Vec<Damaged>, Failure> {
        let mut damaged = Vec::new();
        let active = self.from.segment_end.0;
        let all = self.from.layout.numbers(&self.from.view, FileKind::Segment)?.0;
        let wanted = |number: &FileNumber| *number <= active && !self.from.state.is_dropped(*number);
        let all: Vec<FileNumber> = all.into_iter().filter(wanted).collect();
        let progress = Progress::new("copying segments");
        for (done, number) in all.iter().copied().enumerate() {
            progress.set(done as u64, all.len() as u64);
            if offloaded == Offloaded::Refer
                && number < active
                && self.stub(&self.from.layout.path(FileKind::Segment, number))?
            {
                if !self.stub(&self.from.layout.index(number))? {
                    self.carry_index(number)?;
                }
                continue;
            }
            let copied = self.segment(number).map_err(|error| {
                let path = self.from.layout.path(FileKind::Segment, number);
                if path.exists() {
                    return error;
                }
                let (path, target) = (path.display(), self.to.root().display());
                failure!("the daemon removed {path} before it was copied: empty {target} and try again")
            })?;
            match copied {
                _ if number == next_active => {}
                damage if is_substituted(self.from, number) => {
                    let path = self.from.layout.path(FileKind::Segment, number);
                    self.index_from_state(number)?;
                    // Frames that were replaced by zeros look like the end of the segment.
                    let (from, to) = damage.unwrap_or((BLOCK_BYTES as u64, self.from.segment_end.1));
                    damaged.push(Damaged { segment: number, path, from, to });
                }
                None => {
                    let rebuilt = index_file::rebuild(&self.fs, &self.to, self.log, number);
                    rebuilt.map_err(|error| Failure::Plain(error.to_string()))?;
                    // The copy must fit on a disk of the source's size.
                    let source = self
                        .from
                        .view
                        .open(&self.from.layout.path(FileKind::Segment, number), OpenMode::Cached);
                    if source.is_ok_and(|source| source.compressed().is_some() || source.stub().is_some()) {
                        comb_storage::log::compress_segment(&self.fs, &self.to, self.log, number)?;
                    }
                }
                Some((from, to)) => {
                    self.carry_index(number)?;
                    let path = self.from.layout.path(FileKind::Segment, number);
                    damaged.push(Damaged { segment: number, path, from, to });
                }
            }
        }
        self.fs.sync_dir(&self.to.dir(FileKind::Segment))?;
        Ok(damaged)
    }

    /// Copies a file if it is a stub, and returns whether it is one.
    fn stub(&self, path: &Path) -> io::Result<bool> {
        match self.from.view.open(path, OpenMode::Read).as_ref().ok().and_then(|file| file.stub()) {
            Some(stub) => remote::segments()?.copy_stub(stub, &self.fs, &self.to),
            None => Ok(false),
        }
    }

    /// Of a damaged segment its index tells best what is left. Consumers meet the damage in the copy as they did before.
    fn carry_index(&self, segment: FileNumber) -> Result<(), Failure> {
        let mut spans = Vec::new();
        if let Some(sealed) = self.from.files().index(segment) {
            if index_file::carry(&sealed, &self.fs, &self.to, self.log, segment).is_ok() {
                return Ok(());
            }
            // A stub has the spans even if the archive has lost the index. Recovery notices if any are missing.
            let _ = sealed.spans(&mut |span| spans.push(span));
        }
        // It is damaged as well, or gone: what the segment still says of itself is all there is.
        let frames = headed(self.from.files(), segment)?;
        Ok(index_file::gather(&self.fs, &self.to, (self.log, segment), frames, (&spans, 0))?)
    }

    /// Indexes the readable runs of a corrupt segment, with a placeholder for each other message that the state has there.
    fn index_from_state(&self, segment: FileNumber) -> Result<(), Failure> {
        let expected = comb_broker::state::expected_messages(&self.from.state, &[segment]);
        let (spans, total) = expected.into_values().next().unwrap_or_default();
        let is_recovered =
            |found: &io::Result<Found>| !found.as_ref().is_ok_and(|it| it.header.seq > self.from.last_seq);
        let frames = headed(self.from.files(), segment)?.filter(is_recovered);
        Ok(index_file::gather(&self.fs, &self.to, (self.log, segment), frames, (&spans, total))?)
    }

    /// Copies a segment: frames sealed for the new log, at the same places. The first damaged stretch, if any; what is there
    /// is copied as it is, because single messages in it may be readable.
    fn segment(&self, number: FileNumber) -> Result<Option<(u64, u64)>, Failure> {
        let walk = self.from.files().walk(FileKind::Segment, number)?;
        let (active, end) = self.from.segment_end;
        // The header may stand in for a lost one.
        let after_seq = walk.header().after_seq.min(self.from.last_seq);
        let header = FileHeader { log: self.log, after_seq, ..*walk.header() };
        let file = self.fs.open(&self.to.path(FileKind::Segment, number), OpenMode::Create)?;
        if number == active {
            // The daemon goes on in it, and overwrites what was written before (`docs/adr/0003`).
            Blank::Filled.initialize(&file, &header)?;
        } else {
            write(&file, 0, &[&header.encode()])?;
        }
        let mut chain = chain_after(&header.encode());
        let mut runs = 0;
        let mut scan = Scan::new(walk);
        while let Some(found) = scan.next()? {
            if number == active && found.position >= end {
                break;
            }
            let frame = FrameHeader {
                mark: mark(self.log, number),
                chain,
                body_hash: body_hash(self.log, number, found.header.seq, &found.body),
                ..found.header
            };
            let mut bytes = [0; FRAME_HEADER_BYTES];
            frame.encode(&mut bytes);
            chain = chain_after(&bytes);
            write(&file, found.position, &[&bytes, &found.body])?;
            match found.header.kind {
                FrameKind::Commit => runs += found.header.records,
                FrameKind::Seal => break,
                FrameKind::Noop => {}
            }
        }
        let source = self.from.files().open(FileKind::Segment, number)?;
        for (from, to) in &scan.damaged {
            for position in (*from..*to).step_by(BLOCK_BYTES) {
                let block = source.read_at(position, BLOCK_BYTES)?;
                // Lost bytes read as ones and need no space. Two blocks of them keep the range from passing for the file's end.
                if position < from + 2 * BLOCK_BYTES as u64 || *block != [0xFF; BLOCK_BYTES] {
                    write(&file, position, &[&block])?;
                }
            }
        }
        if file.bytes()? < header.file_bytes {
            write(&file, header.file_bytes - BLOCK_BYTES as u64, &[&[0; BLOCK_BYTES]])?;
        }
        file.sync_data()?;
        // Frames that are gone without a trace are missed by the index alone.
        let known = known_runs(self.from.files(), number);
        let is_short =
            number < active && known.map_or(remote::loss_in(number).is_some(), |known| known > runs);
        Ok(scan.damaged.first().copied().or(is_short.then_some((BLOCK_BYTES as u64, header.file_bytes))))
    }

    /// Creates a file in which a daemon continues, with the sizes of the source's file `like`.
    fn empty_file(&self, kind: FileKind, like: FileNumber, number: FileNumber) -> Result<(), Failure> {
        let walk = self.from.files().walk(kind, like)?;
        let (epoch, after_seq) = (self.from.epoch, self.from.last_seq);
        let header = FileHeader { log: self.log, number, epoch, after_seq, ..*walk.header() };
        Ok(prepare(&self.fs, &self.to, &header, Blank::Filled)?)
    }

    fn checkpoint(
        &self,
        cursor_file: FileNumber,
        segment_end: (FileNumber, u64),
        manifest: &[Record<'_>],
    ) -> Result<(), Failure> {
        let Directory { state, last_seq, log_time, epoch, .. } = self.from;
        let mut writing = Writing::begin(&self.fs, &self.to, *last_seq)?;
        let mut encoder = Encoder::new(self.log, *last_seq);
        manifest.iter().for_each(|record| encoder.push_record(record));
        let mut snapshot = Snapshot::default();
        let mut is_done = false;
        while !is_done {
            is_done = snapshot.slice(state, SLICE_RECORDS, &mut |record| match record {
                Record::Delta(delta) if self.is_another() => encoder.push(&run_out(delta)),
                // The source may have granted the lock again, so its old token must not become valid.
                Record::Row(row) if self.is_another() && crate::inspect::rows::is_permit(row) => {}
                record => encoder.push_record(record),
            });
            if let Some(bytes) = encoder.take_closed() {
                writing.append(&bytes)?;
            }
        }
        if let Some(timeline) = crate::directory::timeline::for_copy(self.from) {
            encoder.push_record(&Record::Attribute(AttributeRecord::set(attribute::Owner::Log, timeline)));
        }
        let info = CheckpointInfo {
            seq: *last_seq,
            until: *last_seq,
            log_time: *log_time,
            last_stamp: state.last_stamp(),
            cursor_file: cursor_file.0,
            records: 0, // the encoder counts
            segment: segment_end.0,
            segment_position: segment_end.1,
        };
        writing.end(&self.fs, &self.to, &encoder.finish(info, *epoch))?;
        Ok(crate::backup::second_checkpoint::write(&self.to, *last_seq)?)
    }
}

/// The same record, but whatever somebody holds has run out.
fn run_out<'a>(delta: &Delta<'a>) -> Delta<'a> {
    let mut delta = delta.clone();
    match &mut delta {
        Delta::Cursor(cursor) => {
            if let Some(lease) = &mut cursor.state.lease {
                lease.expires = LogTime(0);
            }
        }
        Delta::Ledger(LedgerDelta::Operation(operation)) => {
            if let Some(Owner::Until(expires)) = &mut Arc::make_mut(operation).owner {
                *expires = LogTime(0);
            }
        }
        _ => {}
    }
    delta
}
