//! A data directory as a start would find it: the state that the library's own recovery builds over a `View`.
//!
//! A daemon may be writing to it. Then a horizon is taken first: the last group that is known to be durable. What came
//! later is not looked at. Files that the daemon removes or uses again meanwhile make the attempt fail, and it is repeated.
//!
//! Must not: write to the directory, nor lock it.

pub(crate) mod files;
pub(crate) mod frame_copies;
pub(crate) mod gaps;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod member;
pub(crate) mod messages;
pub(crate) mod partitions;
pub(crate) mod remote;
pub(crate) mod scan;
pub(crate) mod timeline;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{io, thread};

use comb_broker::state::State;
use comb_storage::cursor::read_body;
use comb_storage::engine::recovery::{RecoveryError, Report};
use comb_storage::engine::{Horizon, Layout, Retired as _, View, superblock};
use comb_storage::format::checkpoint::{CheckpointInfo, Decoder};
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FrameKind, frame_bytes};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, Fs, FsFile as _, OpenMode, OsFs, ReadAt as _, lock_holder};
use comb_storage::log::walk::Walk;
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq};

use self::files::Files;
use self::history::{History, hide_obsolete};
use self::member::Until;
use self::messages::Messages;
use self::partitions::LostRows;
use crate::backup::second_checkpoint;
use crate::failure::{Failure, bail, failure};
use crate::output::progress::Progress;
use crate::output::warn;

pub(crate) const UNCERTAIN_END: &str = "the daemon did not stop cleanly, so after a power cut, a last commit that the disk has erased would leave no trace";

/// A directory that a daemon writes to is read anew so often.
const TRIES: u32 = 10;

/// Time for the daemon to finish what it was doing with its files.
const BETWEEN_TRIES: Duration = Duration::from_millis(100);

/// A running member writes a confirmed commit to its data files within this time (`docs/adr/0096`).
const MEMBER_WRITE_DELAY: Duration = Duration::from_millis(250);

/// So many files are held open at most, the oldest ones, which go first. Processes often have no more than 1024 descriptors.
const HELD_MAX: usize = 256;

/// Maximum files after a restored commit that recovery sees. It scans each of them, and history may hold thousands.
const LATER_FILES_MAX: u64 = 8;

/// What to do if the files do not reach back far enough.
pub(crate) const WINDOW_ADVICE: &str =
    "restore an older backup, and set log.recovery_window_seconds to keep more history";

/// Headers for files that have none, by path.
pub(crate) type MadeUp = HashMap<PathBuf, FileHeader>;

/// A data directory whose state was recovered in memory.
pub(crate) struct Directory {
    /// Where everything is.
    pub(crate) layout: Layout,
    /// What was recovered, cut tails and all.
    pub(crate) view: View,
    /// Process that writes to it, if any.
    pub(crate) live: Option<String>,
    /// The superblock as it was found.
    pub(crate) superblock: Superblock,
    /// The state behind the last group.
    pub(crate) state: State,
    /// Last group that is whole.
    pub(crate) last_seq: Seq,
    /// Log time of it.
    pub(crate) log_time: LogTime,
    /// Process start that a start now would be.
    pub(crate) epoch: Epoch,
    /// Segment and byte at which the next message frame would go.
    pub(crate) segment_end: (FileNumber, u64),
    /// The cursor file in which the next commit would go.
    pub(crate) cursor_file: FileNumber,
    /// Recovery stopped at a chosen commit, so there may be later ones.
    pub(crate) is_rewound: bool,
    /// The number of commits that came from a member's Raft log.
    pub(crate) raft_commits: u64,
    /// Whether this is the end of an archive, after which its daemon may have confirmed more.
    pub(crate) ends_archive: bool,
    /// Why later commits may have been confirmed that none of the files has intact.
    pub(crate) missing_end: Option<String>,
    /// Whether the commit that recovery has discarded looks corrupt instead of torn.
    pub(crate) is_cut_corrupt: bool,
    /// Checkpoints that can be used and the first cursor file that each needs, older first.
    pub(crate) checkpoints: Vec<(Seq, FileNumber)>,
    /// What recovery did, in memory.
    pub(crate) report: Report,
    /// What the state lacks because partition tables are damaged.
    pub(crate) lost_rows: Vec<LostRows>,
    /// The segments whose index must be made from the state, because that has messages which their frames lack.
    pub(crate) with_placeholders: BTreeSet<FileNumber>,
}

/// The layout of a directory, its superblock, and the process that writes to it.
///
/// # Errors
/// It is no data directory, or its superblock cannot be used.
pub(crate) fn identify(path: &Path) -> Result<(Layout, Superblock, Option<String>), Failure> {
    let layout = Layout::new(path);
    let live = lock_holder(path)?;
    match superblock::read(&OsFs::buffered(), &layout) {
        Ok(Some((superblock, _))) => Ok((layout, superblock, live)),
        Ok(None) => {
            let count =
                |kind| layout.numbers(&OsFs::buffered(), kind).map_or(0, |(numbers, _)| numbers.len());
            Err(match count(FileKind::Segment) + count(FileKind::Cursor) {
                0 => Failure::NoDirectory(path.to_owned()),
                files => RecoveryError::MissingSuperblock { dir: path.to_owned(), files }.into(),
            })
        }
        Err(error @ superblock::SuperblockError::Io(_)) => Err(Failure::file(&layout.superblock(), 0, error)),
        Err(error) => Err(RecoveryError::from(error).into()),
    }
}

impl Directory {
    /// Recovers the state in memory.
    ///
    /// # Errors
    /// It is no data directory, or a start would be refused.
    pub(crate) fn open(path: &Path) -> Result<Directory, Failure> {
        patiently(path, |layout, block, live| {
            let (block, horizon) = match live {
                Some(_) => horizon(&layout).map(|(block, horizon)| (block, Some(horizon)))?,
                None => (block, second_checkpoint::in_place_of_corrupt(&layout, &block)),
            };
            let mut directory = Directory::recover(layout, block, live, horizon)?;
            if directory.lacks_confirmed_commit() {
                (directory.report.cut, directory.is_cut_corrupt) = (Some(directory.last_seq.next()), true);
            }
            Ok(directory)
        })
    }

    /// Whether a stopped single node is known to have had a later commit, even if the log has no trace of it.
    pub(crate) fn lacks_confirmed_commit(&self) -> bool {
        let was_discarded = self.is_cut_corrupt && self.report.cut.is_none();
        self.live.is_none()
            && !comb_cluster::replication::is_member(self.layout.root())
            && (was_discarded
                || comb_storage::engine::last_confirmed(&OsFs::buffered(), &self.layout) > self.last_seq)
    }

    /// Like `open`, with the commits that only a member's Raft log holds.
    pub(crate) fn open_whole(path: &Path) -> Result<Directory, Failure> {
        match comb_cluster::replication::is_member(path) {
            true => patiently(path, |_, _, _| member::extend(Directory::open(path)?, Until::End)),
            false => Directory::open(path).map(Directory::with_cut_noted),
        }
    }

    /// Like `open`, with the last confirmed commits of a member that was killed, which only its Raft log holds.
    pub(crate) fn open_confirmed(path: &Path) -> Result<Directory, Failure> {
        let mut directory = Directory::open(path)?.with_cut_noted();
        if comb_cluster::replication::is_member(path) {
            warn(member::MAY_BE_BEHIND);
        }
        if directory.live.is_none() {
            return member::extend(directory, Until::End);
        }
        member::note_removal(&mut directory);
        Ok(directory)
    }

    /// Whether a start would discard an incomplete last commit, which may have been confirmed. A member has it in its Raft log.
    pub(crate) fn has_discarded_commit(&self) -> bool {
        self.report.cut.is_some()
            && self.live.is_none()
            && !comb_cluster::replication::is_member(self.layout.root())
    }

    /// Whether a single node has stopped without recording its last commit.
    pub(crate) fn has_crashed(&self) -> bool {
        self.live.is_none()
            && self.superblock.clean_seq < self.last_seq
            && !comb_cluster::replication::is_member(self.layout.root())
    }

    /// Whether commits may have been confirmed after the last one, although nothing shows a loss.
    pub(crate) fn has_open_end(&self) -> bool {
        let is_stopped_member =
            self.live.is_none() && comb_cluster::replication::is_member(self.layout.root());
        self.ends_archive || (!self.is_rewound && (self.has_crashed() || is_stopped_member))
    }

    /// Whether that commit was confirmed or written completely, so that a crash does not explain it.
    pub(crate) fn has_corrupt_tail(&self) -> bool {
        self.has_discarded_commit() && self.is_cut_corrupt
    }

    /// Names such a commit, because a copy has no trace of it.
    pub(crate) fn with_cut_noted(mut self) -> Directory {
        let Some(seq) = self.report.cut.filter(|_| self.has_discarded_commit()) else {
            if self.has_crashed() {
                warn(UNCERTAIN_END);
            }
            return self;
        };
        if self.has_corrupt_tail() {
            let problem = format!(
                "the commits from seq {seq} on are corrupt, and are left out although they may have been confirmed; check the disk \
                 and run `combctl salvage`"
            );
            warn(&problem);
            self.missing_end = Some(problem);
        } else {
            warn(&format!(
                "the commits from seq {seq} on are incomplete, and are left out. After a power cut they were not confirmed; \
                 otherwise they may have been, so check the disk and run `combctl salvage`"
            ));
        }
        self
    }

    /// Finds something out that takes a second look at the files. All of it is done anew where a daemon took one of them away
    /// meanwhile, so it must say nothing before it is done.
    ///
    /// # Errors
    /// As `open`, and whatever `work` says.
    pub(crate) fn look<T>(
        open: impl Fn() -> Result<Directory, Failure>,
        mut work: impl FnMut(&mut Directory) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut tries = 1;
        loop {
            let mut directory = open()?;
            match work(&mut directory) {
                Err(Failure::Io(_) | Failure::File { .. }) if directory.live.is_some() && tries < TRIES => {
                    tries += 1;
                }
                result => return result,
            }
        }
    }

    /// Recovers the state as it was behind an earlier group. Whatever came later is not looked at, damaged or not.
    ///
    /// # Errors
    /// As `open`, or the files do not reach back so far.
    pub(crate) fn open_at(path: &Path, seq: Seq) -> Result<Directory, Failure> {
        with_history(path, |layout, block, live, horizon| Directory::at(layout, block, live, seq, &horizon))
    }

    /// The same, where the superblock is known, and something about the files.
    ///
    /// # Errors
    /// As `open_at`.
    pub(crate) fn at(
        layout: Layout,
        block: Superblock,
        live: Option<String>,
        seq: Seq,
        known: &Horizon,
    ) -> Result<Directory, Failure> {
        let disk = View::new(Horizon { made_up: MadeUp::new(), ..known.clone() });
        let mut begin = None;
        let mut oldest = Seq(1);
        let checkpoints =
            layout.numbers(&disk, FileKind::Checkpoint)?.0.into_iter().map(|number| Seq(number.0));
        for checkpoint in checkpoints.rev().filter(|seq| *seq <= block.checkpoint) {
            let Ok(info) = checkpoint_info(&disk, &layout, block.log, checkpoint) else { continue };
            oldest = info.until;
            if info.until <= seq {
                begin = Some(checkpoint);
                break;
            }
        }
        let has_all = layout.numbers(&disk, FileKind::Cursor)?.0.first() == Some(&FileNumber(1));
        let too_old = || {
            failure!("seq {seq} is no longer in the files: they reach back to seq {oldest}; {WINDOW_ADVICE}")
        };
        if seq == Seq(0) || (begin.is_none() && !has_all) {
            return Err(too_old());
        }
        let was_complete = begin.is_some() || block.checkpoint == Seq(0);
        let checkpoint = begin.unwrap_or_default();
        // The files reach back to the older one all the same.
        let previous_checkpoint =
            if checkpoint == block.checkpoint { block.previous_checkpoint } else { Seq(0) };
        let block = Superblock { checkpoint, previous_checkpoint, clean_seq: Seq(0), ..block };
        let mut horizon = survey(&layout, &block, seq, known)?.0;
        if horizon.history.is_some() && checkpoint > Seq(0) {
            hide_obsolete(&mut horizon, &layout, &block)?;
        }
        let directory = match Directory::recover(layout, block, live, Some(horizon)) {
            // Segments went since, which the checkpoint knows and the records before it do not.
            Err(Failure::Refused { .. }) if !was_complete => return Err(too_old()),
            directory => directory?,
        };
        if directory.last_seq != seq {
            let last = directory.last_seq;
            bail!("seq {seq} is not in the files: they end with seq {last}");
        }
        Ok(Directory { is_rewound: true, ..directory })
    }

    /// The empty state before the first commit of a log that has no checkpoint.
    pub(crate) fn before_first_commit(
        layout: Layout,
        block: Superblock,
        known: &Horizon,
    ) -> Result<Directory, Failure> {
        let (mut horizon, view) = (known.clone(), View::new(known.clone()));
        for kind in [FileKind::Segment, FileKind::Cursor] {
            let paths = layout.numbers(&view, kind)?.0.into_iter().map(|number| layout.path(kind, number));
            horizon.ends.extend(paths.map(|path| (path, BLOCK_BYTES as u64)));
        }
        let block = Superblock { clean_seq: Seq(0), ..block };
        Ok(Directory { is_rewound: true, ..Directory::recover(layout, block, None, Some(horizon))? })
    }

    /// Recovers the state in memory, up to the horizon if there is one.
    ///
    /// # Errors
    /// A start would be refused.
    pub(crate) fn recover(
        layout: Layout,
        block: Superblock,
        live: Option<String>,
        horizon: Option<Horizon>,
    ) -> Result<Directory, Failure> {
        let is_cut = horizon.is_some();
        let view = View::new(horizon.unwrap_or_default());
        if is_cut {
            freeze(&view, &layout, &block)?;
        }
        Directory::recover_view(layout, block, live, view)
    }

    /// Frees the state, so that a copy of the directory can be opened in the same memory.
    pub(crate) fn release_state(&mut self) {
        self.state = State::default();
    }

    /// Undoes `release_state`, without the changes that the command had made.
    pub(crate) fn reload_state(&mut self) -> Result<(), Failure> {
        self.state = crate::directory::partitions::recover_state(
            &self.view,
            &self.layout,
            &self.superblock,
            &|_, _| (),
        )?
        .0
        .machine;
        Ok(())
    }

    /// Recovers the state after commits were added to the view.
    pub(crate) fn recover_again(self) -> Result<Directory, Failure> {
        drop(self.state);
        Directory::recover_view(self.layout, self.superblock, self.live, self.view)
    }

    fn recover_view(
        layout: Layout,
        block: Superblock,
        live: Option<String>,
        view: View,
    ) -> Result<Directory, Failure> {
        let progress = Progress::new("reading the log");
        let told = |done, all| progress.set(done, all);
        let recovered = crate::directory::partitions::recover_state(&view, &layout, &block, &told);
        if matches!(recovered, Err(RecoveryError::Io(_))) {
            // `salvage` would give up the state if this passed for corruption.
            crate::directory::remote::check_reachable()?;
        }
        let (mut recovered, lost_rows) = recovered?;
        if !lost_rows.is_empty() {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                for lost in &lost_rows {
                    warn(&format!(
                        "both copies of {} have lost {}",
                        lost.table.paths[0].display(),
                        lost.cost()
                    ));
                }
            });
        }
        if recovered.report.checkpoint < block.checkpoint {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                warn(&format!(
                    "{} or one of its partition tables is corrupt, so the state was rebuilt from earlier files; check the disk, and run `combctl verify`",
                    layout.checkpoint(block.checkpoint).display()
                ));
            });
        }
        // The newest stamp may be the version of a deleted key, which only the checkpoint's footer remembers.
        recovered.machine.note_stamp(recovered.last_stamp);
        let active = &recovered.parts.segments.active;
        Ok(Directory {
            layout,
            view,
            live,
            superblock: block,
            state: recovered.machine,
            last_seq: recovered.parts.last_seq,
            log_time: recovered.parts.log_time,
            epoch: recovered.parts.epoch,
            segment_end: (active.number(), active.position()),
            cursor_file: recovered.parts.cursors.active.number(),
            is_rewound: false,
            raft_commits: 0,
            ends_archive: false,
            missing_end: None,
            is_cut_corrupt: recovered.had_corrupt_tail,
            checkpoints: recovered.checkpoints,
            report: recovered.report,
            lost_rows,
            with_placeholders: BTreeSet::new(),
        })
    }

    /// A reader of its messages.
    pub(crate) fn messages(&self) -> Messages {
        self.files().messages()
    }

    /// The log.
    pub(crate) fn log(&self) -> LogId {
        self.superblock.log
    }

    pub(crate) fn files(&self) -> Files<'_> {
        Files::new(&self.view, &self.layout, self.log())
    }
}

/// Fails if opening a directory for writing would discard a last commit that may have been confirmed.
pub(crate) fn reject_corrupt_tail(path: &Path) -> Result<(), Failure> {
    let has_crashed = identify(path).is_ok_and(|(_, block, _)| block.clean_seq == Seq(0));
    let open = || crate::directory::partitions::Loading::Paged.during(|| Directory::open(path));
    if has_crashed && open().is_ok_and(|directory| directory.has_corrupt_tail()) {
        bail!(
            "the last commit of {} is corrupt, and may have been confirmed; check the disk, and use the result of `combctl salvage`",
            path.display()
        );
    }
    Ok(())
}

/// The last group up to which the cursor files have every one, from the newest checkpoint on.
///
/// # Errors
/// The files cannot be read.
pub(crate) fn last_in_a_row(layout: &Layout, block: &Superblock, known: &Horizon) -> Result<Seq, Failure> {
    Ok(survey(layout, block, Seq(u64::MAX), known)?.2)
}

/// Has a view show this superblock, whatever is on disk.
pub(crate) fn freeze(view: &View, layout: &Layout, block: &Superblock) -> io::Result<()> {
    let path = layout.superblock();
    let file = match view.open(&path, OpenMode::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => view.open(&path, OpenMode::Create)?,
        file => file?,
    };
    let mut data = comb_storage::io::AlignedBuf::with_capacity(2 * BLOCK_BYTES);
    for _ in 0..2 {
        data.extend_from_slice(&block.encode()[..]);
    }
    file.write_at(0, &data)
}

/// Reads what a checkpoint says about itself; it is verified whole.
///
/// # Errors
/// It cannot be used.
pub(crate) fn checkpoint_info<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    seq: Seq,
) -> Result<CheckpointInfo, Failure> {
    Ok(*open_checkpoint(fs, layout, log, seq)?.info())
}

/// A checkpoint whose records can be read.
#[expect(clippy::type_complexity, reason = "a type alias cannot contain `impl Trait`")]
pub(crate) fn open_checkpoint<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    seq: Seq,
) -> Result<Decoder<impl FnMut(u64, usize) -> Result<bytes::Bytes, Failure> + use<F>>, Failure> {
    let path = layout.checkpoint(seq);
    let file = fs.open(&path, OpenMode::Read)?;
    let size = file.bytes()?;
    let read = move |position, bytes| file.read_at(position, bytes).map_err(Failure::from);
    Decoder::new(read, size, log, seq).map_err(|error| error.within(&path))
}

/// A commit that nothing vouches for yet.
struct Pending {
    seq: Seq,
    cursor: (FileNumber, u64),
    /// End of its message frame.
    segment: Option<(FileNumber, u64)>,
}

/// Does something that fails where a daemon takes away a file that it needs. All of it is done anew then.
fn patiently<T>(
    path: &Path,
    mut work: impl FnMut(Layout, Superblock, Option<String>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut tries = 1;
    loop {
        let (layout, block, live) = identify(path)?;
        let is_live = live.is_some();
        match work(layout, block, live) {
            Err(error) if is_live && tries < TRIES && !matches!(error, Failure::Plain(_)) => {
                tries += 1;
                thread::sleep(BETWEEN_TRIES);
            }
            result => return result,
        }
    }
}

/// Like `patiently`, with a horizon that includes the files of the recovery window.
///
/// # Errors
/// It is no data directory, or the error of `work`.
pub(crate) fn with_history<T>(
    path: &Path,
    mut work: impl FnMut(Layout, Superblock, Option<String>, Horizon) -> Result<T, Failure>,
) -> Result<T, Failure> {
    patiently(path, |layout, block, live| {
        let (block, mut horizon) = match live {
            Some(_) => hold(&layout)?,
            None => (block, second_checkpoint::horizon(&layout, &block)),
        };
        let history = History::new(&layout);
        for (dir, entries) in &mut horizon.listings {
            history.extend(dir, entries)?;
        }
        horizon.history = Some(Arc::new(history));
        list(&mut horizon, &layout, FileKind::Checkpoint)?;
        work(layout, block, live, horizon)
    })
}

/// The superblock of a directory that a daemon writes to, and the checkpoints and cursor files that go with it, held open.
///
/// A busy daemon removes them sooner than they are read, time after time. It only unlinks them, so what is open stays as it is;
/// segments are written over, but they stay for longer.
fn hold(layout: &Layout) -> Result<(Superblock, Horizon), Failure> {
    let disk = OsFs::buffered();
    let mut block = identify(layout.root())?.1;
    loop {
        // What is being prepared comes and goes, and is nothing yet.
        let mut horizon =
            Horizon { listings: [(layout.spare_dir(), Vec::new())].into(), ..Horizon::default() };
        for kind in [FileKind::Checkpoint, FileKind::Cursor] {
            let dir = layout.dir(kind);
            let mut seen = Vec::new();
            for entry in disk.list(&dir)? {
                let path = dir.join(&entry.name);
                if horizon.held.len() < HELD_MAX {
                    match disk.open(&path, OpenMode::Read) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                        file => horizon.held.insert(path, Arc::new(comb_storage::log::Content::new(file?)?)),
                    };
                }
                seen.push(entry);
            }
            horizon.listings.insert(dir, seen);
        }
        // Files go after the superblock has named a newer checkpoint: without one, all that this one needs are there.
        let now = identify(layout.root())?.1;
        if now.checkpoint == block.checkpoint {
            return Ok((block, horizon));
        }
        block = now;
    }
}

/// Where the log ends for whoever asks now: behind all groups that were written when this was called, once a later
/// frame vouches for them, which a daemon writes soon even if nothing happens. With the superblock that goes with it.
fn horizon(layout: &Layout) -> Result<(Superblock, Horizon), Failure> {
    if comb_cluster::replication::is_member(layout.root()) {
        thread::sleep(MEMBER_WRITE_DELAY);
    }
    let mut wanted = None;
    let mut tries = 1;
    loop {
        let (block, held) = hold(layout)?;
        let (horizon, vouched, written) = survey(layout, &block, Seq(0), &held)?;
        if vouched >= *wanted.get_or_insert(written) || tries == TRIES {
            return Ok((block, horizon));
        }
        tries += 1;
        thread::sleep(BETWEEN_TRIES);
    }
}

/// The files of a kind that are there. Later ones are not seen.
fn list(horizon: &mut Horizon, layout: &Layout, kind: FileKind) -> Result<Vec<FileNumber>, Failure> {
    let dir = layout.dir(kind);
    let entries = View::new(horizon.clone()).list(&dir)?;
    horizon.listings.insert(dir, entries);
    Ok(layout.numbers(&View::new(horizon.clone()), kind)?.0)
}

/// Where the log ends behind a group, that group, and the last one that was written. The group is `wanted`, or the last one
/// that a watermark vouches for if that is 0.
fn survey(
    layout: &Layout,
    block: &Superblock,
    wanted: Seq,
    known: &Horizon,
) -> Result<(Horizon, Seq, Seq), Failure> {
    let mut horizon = known.clone();
    let disk = View::new(horizon.clone());
    let begin = BLOCK_BYTES as u64;
    let mut vouched = block.clean_seq.max(block.checkpoint);
    let (mut cursor, mut segment) = ((FileNumber(1), begin), (FileNumber(1), begin));
    if block.checkpoint > Seq(0) {
        let info = checkpoint_info(&disk, layout, block.log, block.checkpoint)?;
        vouched = vouched.max(info.until);
        cursor.0 = FileNumber(info.cursor_file);
        segment = segment.max((info.segment, info.segment_position));
    }
    let cursors = list(&mut horizon, layout, FileKind::Cursor)?;
    let mut pending: Vec<Pending> = Vec::new();
    let first = cursor.0;
    let mut written = block.checkpoint;
    'files: for number in cursors.iter().copied().filter(|number| *number >= first) {
        if wanted > Seq(0) && written >= wanted {
            break; // what comes later may be damaged
        }
        let path = layout.path(FileKind::Cursor, number);
        let file = disk.open(&path, OpenMode::Read)?;
        let mut walk = match Walk::open(file, block.log, FileKind::Cursor, number) {
            Err(_) if wanted > Seq(0) => break,
            walk => walk.map_err(|error| Failure::file(&path, 0, error))?,
        };
        while let Some(found) = walk.next_frame()? {
            vouched = vouched.max(found.header.watermark);
            if found.header.kind == FrameKind::Commit {
                if found.header.seq > written.next() {
                    break 'files; // what was between is damaged
                }
                written = written.max(found.header.seq);
                let (reference, _) =
                    read_body(&found.body).map_err(|error| Failure::file(&path, found.position, error))?;
                pending.push(Pending {
                    seq: found.header.seq,
                    cursor: (number, walk.resume().position),
                    segment: reference.map(|reference| {
                        let end = reference.position + frame_bytes(reference.body_bytes as usize);
                        (reference.segment, end)
                    }),
                });
            }
            let last = if wanted > Seq(0) { wanted } else { vouched };
            for group in pending.extract_if(.., |pending| pending.seq <= last) {
                cursor = cursor.max(group.cursor);
                segment = segment.max(group.segment.unwrap_or_default());
            }
        }
    }
    // Not before: the commits that were read may name new segments, and old ones may be gone by now.
    let segments = list(&mut horizon, layout, FileKind::Segment)?;
    for (kind, all) in [(FileKind::Segment, segments), (FileKind::Cursor, cursors)] {
        let (last, end) = if kind == FileKind::Segment { segment } else { cursor };
        let (mut is_readable, mut before) = (true, None);
        for number in all.into_iter().filter(|number| *number >= last) {
            let path = layout.path(kind, number);
            is_readable &= known.history.is_none() || number.0 <= last.0 + LATER_FILES_MAX;
            if is_readable && wanted > Seq(0) && number > last {
                // Recovery looks at every header and wants every number, and later files do not matter here.
                let opened =
                    disk.open(&path, OpenMode::Read).map(|file| Walk::open(file, block.log, kind, number));
                let follows = before.is_none_or(|before: FileNumber| before.next() == number);
                is_readable &= follows && matches!(opened, Ok(Ok(_)));
            }
            before = Some(number);
            if let (false, Some(seen)) = (is_readable, horizon.listings.get_mut(&layout.dir(kind))) {
                let name = path.file_name().unwrap_or_default();
                seen.retain(|entry| name != entry.name.as_str());
                horizon.made_up.remove(&path);
            }
            horizon.ends.insert(path, if number == last { end } else { begin });
        }
    }
    Ok((horizon, vouched, written))
}

impl From<RecoveryError> for Failure {
    fn from(error: RecoveryError) -> Failure {
        let seq = match &error {
            RecoveryError::Refused { seq, .. } | RecoveryError::Impossible { seq, .. } => Some(*seq),
            _ => None,
        };
        let file = match &error {
            RecoveryError::MissingFile { path, .. }
            | RecoveryError::File { path, .. }
            | RecoveryError::Newer { path, .. }
            | RecoveryError::Impossible { path, .. }
            | RecoveryError::Refused { path, .. } => Some(path.clone()),
            _ => None,
        };
        Failure::Refused { why: error.to_string(), seq, file }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_server::embedded::{Comb, Push};

    use super::*;

    #[test]
    fn files_that_a_daemon_removes_after_the_first_look_are_read_all_the_same() {
        let data = tempfile::tempdir().unwrap();
        Comb::open(&data).unwrap().push(Push::raw("orders", "1")).unwrap();
        let last_seq = Directory::open(data.path()).unwrap().last_seq;

        let layout = Layout::new(data.path());
        let (block, held) = hold(&layout).unwrap();
        for kind in [FileKind::Checkpoint, FileKind::Cursor] {
            std::fs::remove_dir_all(layout.dir(kind)).unwrap();
        }
        let horizon = survey(&layout, &block, Seq(0), &held).unwrap().0;
        let directory = Directory::recover(layout, block, None, Some(horizon)).unwrap();
        assert_eq!(directory.last_seq, last_seq);
        assert!(last_seq > Seq(0) && directory.state.queue_named("orders").is_some());
    }
}
