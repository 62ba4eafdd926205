//! `combctl verify`: whether every byte that is checked by something is as it was written, and what it costs if not.
//!
//! Method: a recovery in memory says whether a start would succeed and what it would cut. Then every file is walked from its
//! beginning, each commit is held against its message frame, and each index is built anew from its segment and
//! compared byte by byte. What damage in a segment costs is found out by reading its messages as consumers do.

pub(crate) mod history_check;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use comb_broker::config::Config;
use comb_broker::runtime::{broker_settings, replay_unchecked};
use comb_broker::state::{State, TableFiles};
use comb_cluster::archive::{CopyCheck, RemoteSegments};
use comb_cluster::replication::RaftTail;
use comb_server::telemetry::escape;
use comb_storage::cursor::read_body;
use comb_storage::engine::recovery::RecoveryError;
use comb_storage::engine::{Horizon, Layout, Machine as _, View, ViewFile};
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameKind};
use comb_storage::format::run::Runs;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{BLOCK_BYTES, Fs as _, FsFile as _, OpenMode, OsFs, ReadAt as _};
use comb_storage::log::Sealed;
use comb_storage::log::walk::{Found, Walk};
use comb_storage::types::{FileNumber, LogId, Offset, Seq};
use serde_json::{Value, json};

use crate::corruption::losses::{self, Loss};
use crate::corruption::mend::{Mended, mend};
use crate::corruption::unreadable::Unreadable;
use crate::directory::files::Files;
use crate::directory::messages::Messages;
use crate::directory::partitions::Loading;
use crate::directory::remote;
use crate::directory::{Directory, MadeUp, checkpoint_info, identify};
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::output::{Output, relative};
use crate::reindex::{Difference, compare};

/// Something that is not as it should be.
struct Finding {
    path: String,
    position: u64,
    /// What is wrong there.
    what: String,
    /// What follows from it.
    cost: String,
    /// A crash leaves such things, and a start puts them right.
    is_harmless: bool,
}

impl Finding {
    fn json(&self) -> Value {
        let Finding { path, position, what, cost, is_harmless } = self;
        json!({"file": path, "position": position, "what": what, "cost": cost, "damage": !is_harmless})
    }
}

/// Runs the command; whether nothing is damaged.
///
/// # Errors
/// It is no data directory, or it cannot be read.
pub(crate) fn run(path: &Path, output: &Output) -> Result<bool, Failure> {
    let report = examine(path)?;
    output.print(&report.document, &report.text)?;
    Ok(report.is_whole)
}

/// The result of a check, in both forms.
pub(crate) struct Report {
    pub(crate) is_whole: bool,
    pub(crate) document: Value,
    pub(crate) text: String,
}

/// Checks a data directory.
pub(crate) fn examine(path: &Path) -> Result<Report, Failure> {
    let (layout, superblock, live) = identify(path)?;
    let (directory, refused, refused_file) = match Loading::Paged.during(|| Directory::open(path)) {
        Ok(directory) => (Some(directory), None, None),
        Err(Failure::Refused { why, file, .. }) => (None, Some(why), file),
        Err(other) => return Err(other),
    };
    // A daemon may have written a newer one since, and removed what the first one names.
    let superblock = directory.as_ref().map_or(superblock, |known| known.superblock);
    let view = directory.as_ref().map_or_else(|| View::new(Horizon::default()), |known| known.view.clone());
    let is_live = live.is_some();
    if directory.is_none() {
        crate::directory::frame_copies::redo(&view, &layout, &superblock)?;
    }
    let ((mended, stand_ins), salvaged) = match directory.is_none() && !is_live {
        true => (mend(&layout, &superblock)?, crate::salvage::preview(&layout, superblock)?),
        false => Default::default(),
    };
    let messages = Messages::new(&layout, salvaged.as_ref().map_or(&view, |it| &it.view), superblock.log);
    let mut check = Check {
        layout,
        view,
        log: superblock.log,
        is_live,
        directory,
        salvaged,
        findings: vec![],
        files: 0,
        bytes: 0,
        messages,
        unpaired: BTreeMap::new(),
        truncated: MadeUp::new(),
        stand_ins,
        unchecked_state: None,
        lost: Loss::default(),
        unreadable: Unreadable::default(),
        has_stubs: false,
        lacks_partitions: false,
    };
    if path.join(comb_storage::log::files::UNFINISHED_SALVAGE).exists() {
        check.find(
            path,
            0,
            "the salvage or the copy that wrote this directory did not finish",
            "an unknown part of its result",
        );
    }
    check.superblock()?;
    check.checkpoints(&superblock);
    check.tables(&superblock);
    check.tail()?;
    check.raft_log()?;
    let root = check.layout.root().to_owned();
    for gap in crate::directory::gaps::Gaps::read(&root).texts() {
        check.find(
            &root.join(crate::directory::gaps::NAME),
            0,
            gap,
            "what is named here; prefer another backup",
        );
    }
    check.cursor_files()?;
    check.segments(&mended)?;
    check.history()?;
    let report = check.report(refused.as_deref(), refused_file.as_deref());
    remote::check_reachable().map(|()| report)
}

struct Check {
    layout: Layout,
    /// As a start would leave the files.
    view: View,
    log: LogId,
    is_live: bool,
    /// Nothing where a start would be refused.
    directory: Option<Directory>,
    /// If a start would be refused: the state that `salvage` would write, which names the lost messages.
    salvaged: Option<Directory>,
    findings: Vec<Finding>,
    files: u64,
    bytes: u64,
    messages: Messages,
    /// For each segment, the first position at which a commit's messages should be and are not.
    unpaired: BTreeMap<FileNumber, (u64, String)>,
    /// Truncated files, which are read at their full size to count what is left in them.
    truncated: MadeUp,
    /// If a start would be refused: the headers and indexes with which `salvage` reads the directory.
    stand_ins: Horizon,
    /// If a start would be refused: the state without the checks of its messages, once it was needed.
    unchecked_state: Option<Result<State, RecoveryError>>,
    lost: Loss,
    unreadable: Unreadable,
    has_stubs: bool,
    /// The state has left partitions in a table that is incomplete.
    lacks_partitions: bool,
}

impl Check {
    fn find(&mut self, path: &Path, position: u64, what: impl ToString, cost: impl ToString) {
        self.note(path, position, what.to_string(), cost.to_string(), false);
    }

    fn find_harmless(&mut self, path: &Path, position: u64, what: impl ToString, cost: impl ToString) {
        self.note(path, position, what.to_string(), cost.to_string(), true);
    }

    fn note(&mut self, path: &Path, position: u64, what: String, cost: String, is_harmless: bool) {
        // A daemon removes files, and writes over dead ones once their names are gone.
        if !self.is_live || path.exists() {
            let path = relative(&self.layout, path);
            self.findings.push(Finding { path, position, what, cost, is_harmless });
        }
    }

    fn count(&mut self, bytes: u64) {
        self.files += 1;
        self.bytes += bytes;
    }

    /// Both slots. One alone is enough for a start, and a crash may tear the one that was being written.
    fn superblock(&mut self) -> Result<(), Failure> {
        let path = self.layout.superblock();
        let file = OsFs::buffered().open(&path, OpenMode::Read)?;
        let bytes = file.bytes()?;
        self.count(bytes);
        for slot in 0..2 {
            let position = slot * BLOCK_BYTES as u64;
            let length = usize::try_from(bytes.saturating_sub(position)).unwrap_or(0).min(BLOCK_BYTES);
            if let Err(error) = Superblock::decode(&file.read_at(position, length)?) {
                self.find_harmless(&path, position, error, "nothing: the other slot is valid");
            }
        }
        Ok(())
    }

    fn checkpoints(&mut self, block: &Superblock) {
        // Recovery removes a checkpoint that it cannot use.
        let view = self.view.unchanged();
        if !self.is_live
            && crate::backup::second_checkpoint::in_place_of_corrupt(&self.layout, block).is_some()
        {
            let cost = "nothing: `combctl restore` uses its second copy, but a daemon cannot start here";
            self.find(&self.layout.checkpoint(block.checkpoint), 0, "the file is corrupt or missing", cost);
        }
        let named = [block.checkpoint, block.previous_checkpoint].into_iter().filter(|seq| *seq > Seq(0));
        for seq in named {
            let path = self.layout.checkpoint(seq);
            let bytes = view.open(&path, OpenMode::Read).and_then(|file| file.bytes());
            match checkpoint_info(&view, &self.layout, self.log, seq) {
                Ok(_) => self.count(bytes.unwrap_or(0)),
                Err(error) => {
                    let what = match error {
                        Failure::File { error, .. } => error,
                        other => other.to_string(),
                    };
                    let cost = match self.directory {
                        Some(_) => "nothing yet: startup uses the other checkpoint",
                        None => "a start is refused",
                    };
                    self.find(&path, 0, what, cost);
                }
            }
        }
    }

    /// Both copies of every table that a kept checkpoint needs.
    fn tables(&mut self, block: &Superblock) {
        let (view, mut seen) = (self.view.unchanged(), std::collections::BTreeSet::new());
        for seq in [block.checkpoint, block.previous_checkpoint] {
            let is_used = self.directory.as_ref().is_none_or(|directory| directory.report.checkpoint == seq);
            let is_skipped =
                self.directory.as_ref().is_some_and(|directory| directory.report.checkpoint < seq);
            for table in TableFiles::listed(&view, &self.layout, self.log, seq) {
                self.lacks_partitions |= is_used && !table.is_complete();
                // A daemon may have replaced it meanwhile.
                let is_gone = || {
                    table.paths.iter().all(|path| !path.exists())
                        && identify(self.layout.root())
                            .is_ok_and(|(_, now, _)| now.checkpoint != block.checkpoint)
                };
                if !seen.insert(table.paths.clone()) {
                    continue;
                }
                let invalid = table.check(&view);
                (self.files, self.bytes) = (self.files + 2, self.bytes + 2 * table.bytes);
                if invalid.is_empty() || is_gone() {
                    continue;
                }
                let cost = match (!table.is_complete()).then(|| table.lost_rows()) {
                    None => "nothing: the other copy has these blocks, and the daemon replaces the table"
                        .to_owned(),
                    Some(_) if is_skipped && !self.is_needed(&table) => {
                        "nothing: a start rebuilds this table from the log; start or restart the daemon"
                            .to_owned()
                    }
                    Some(_) if !is_used && !is_skipped => {
                        "nothing yet: startup uses the other checkpoint".to_owned()
                    }
                    Some((0, 0)) => {
                        "no partition, but requests can fail; stop the daemon and run `combctl salvage`"
                            .to_owned()
                    }
                    Some((partitions, letters)) => format!(
                        "{letters} dead letters, and the names and cursors of {partitions} partitions; copy this file from a backup that has it, restore a backup, or run `combctl salvage`"
                    ),
                };
                for (path, position, error) in invalid {
                    let what = match error.kind() {
                        std::io::ErrorKind::NotFound => "the file is missing".to_owned(),
                        _ => error.to_string().replace(&format!("{}: ", path.display()), ""),
                    };
                    self.findings.push(Finding {
                        path: relative(&self.layout, &path),
                        position,
                        what,
                        cost: cost.clone(),
                        is_harmless: false,
                    });
                }
            }
        }
    }

    /// Whether the checkpoint that a start would use lists a table.
    fn is_needed(&self, table: &TableFiles) -> bool {
        let used = self.directory.as_ref().map_or(Seq(0), |directory| directory.report.checkpoint);
        TableFiles::listed(&self.view, &self.layout, self.log, used).iter().any(|it| it.paths == table.paths)
    }

    /// What a start would cut, which the recovery in memory has copied to its quarantine.
    fn tail(&mut self) -> Result<(), Failure> {
        let Some(cut) = self.directory.as_ref().and_then(|directory| directory.report.cut) else {
            if self.directory.as_ref().is_some_and(Directory::has_crashed) {
                crate::output::warn(crate::directory::UNCERTAIN_END);
            }
            return Ok(());
        };
        let quarantine = self.layout.quarantine_dir();
        let names = self.view.list(&quarantine)?.into_iter().map(|entry| entry.name);
        let names: Vec<String> = names.filter(|name| !quarantine.join(name).exists()).collect();
        if let Some(directory) =
            self.directory.as_ref().filter(|it| names.is_empty() && it.has_corrupt_tail())
        {
            let path = self.layout.path(FileKind::Cursor, directory.cursor_file);
            let cost = "that commit, which may have been confirmed; startup holds the work under a contract";
            self.find(&path, 0, format!("the last commit, seq {cut}, is erased"), cost);
        }
        for name in names {
            // number.extension.position.seq.epoch, as recovery names them
            let mut parts = name.split('.');
            let (Some(number), Some(kind), Some(position)) = (parts.next(), parts.next(), parts.next())
            else {
                continue;
            };
            let kind = if kind == "seg" { FileKind::Segment } else { FileKind::Cursor };
            let path = self.layout.path(kind, FileNumber(number.parse().unwrap_or(0)));
            if self.directory.as_ref().is_some_and(Directory::has_corrupt_tail) {
                let cost = "that commit, which may have been confirmed; startup discards it, and `combctl salvage` exports its messages";
                self.find(
                    &path,
                    position.parse().unwrap_or(0),
                    format!("the last commit, seq {cut}, is corrupt"),
                    cost,
                );
                continue;
            }
            let what = format!("a torn tail: seq {cut} is incomplete, as after an interrupted write");
            let cost = "nothing, unless the disk corrupted it after it was confirmed; startup discards it";
            self.find_harmless(&path, position.parse().unwrap_or(0), what, cost);
        }
        Ok(())
    }

    fn history(&mut self) -> Result<(), Failure> {
        let (damage, sizes) = crate::verify::history_check::run(&self.layout, self.log)?;
        sizes.into_iter().for_each(|bytes| self.count(bytes));
        for (path, position, what) in damage {
            self.find(
                &path,
                position,
                what,
                "no current data, but the points of the recovery window that need this file",
            );
        }
        Ok(())
    }

    /// Compares the end of a cluster member's Raft log with its data.
    fn raft_log(&mut self) -> Result<(), Failure> {
        let read =
            || self.directory.as_ref().map(crate::directory::member::tail).transpose().map(Option::flatten);
        let (tail, is_corrupt) =
            (read()?, |tail: &Option<RaftTail>| tail.as_ref().is_some_and(|tail| tail.has_corruption));
        // A running member may have removed a file during the first read.
        let has_corruption = is_corrupt(&tail) && (!self.is_live || is_corrupt(&read()?));
        // A running member may be writing the end, and reports its loss itself.
        if !self.is_live && tail.as_ref().is_some_and(|tail| tail.is_torn && tail.problem.is_none()) {
            let cost = "nothing, unless the disk corrupted it after it was confirmed; then only other members, if there are any, have it";
            self.find_harmless(
                &self.layout.raft_dir(),
                0,
                "the last batch of the Raft log is incomplete".to_owned(),
                cost,
            );
        }
        if let Some(problem) = tail.filter(|_| !self.is_live).and_then(|tail| tail.problem) {
            let cost = "this member may lack confirmed commits; start it together with all other members, which supply them, or \
                        replace it if it has no Raft log";
            self.find(&self.layout.raft_dir(), 0, problem, cost);
        } else if has_corruption {
            let cost = "no data, but the next start discards this log and joins as a new member; restart it while all others run";
            self.find(&self.layout.raft_dir(), 0, "an entry of the Raft log is corrupt", cost);
        }
        Ok(())
    }

    /// A walk from a file's beginning; nothing where the daemon took the file away meanwhile, or the header is damaged.
    fn walk(&mut self, kind: FileKind, number: FileNumber) -> Result<Option<Walk<ViewFile>>, Failure> {
        let path = self.layout.path(kind, number);
        let file = match self.view.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && self.is_live => return Ok(None),
            file => file?,
        };
        let bytes = file.bytes()?;
        self.count(file.compressed().map_or(Ok(bytes), |file| file.stored().bytes())?);
        let header =
            file.read_at(0, BLOCK_BYTES).ok().and_then(|block| FileHeader::decode(&block, kind, number).ok());
        self.truncated
            .extend(header.filter(|header| bytes < header.file_bytes).map(|header| (path.clone(), header)));
        match Walk::open(file, self.log, kind, number) {
            Ok(walk) => Ok(Some(walk)),
            Err(error) => {
                let cost = if kind == FileKind::Segment {
                    self.lost_with_file(number)?
                } else {
                    "a start is refused".to_owned()
                };
                match self.truncated.contains_key(&path) {
                    true => self.find(&path, bytes, format!("the file is truncated: {error}"), cost),
                    false => self.find(&path, 0, error, cost),
                }
                Ok(None)
            }
        }
    }

    /// Every frame of every cursor file, and its pair in a segment.
    fn cursor_files(&mut self) -> Result<(), Failure> {
        let archives = RemoteSegments::dependencies(&self.layout).unwrap_or_default();
        let offloaded: std::collections::BTreeSet<u64> =
            archives.into_values().flat_map(|it| it.segments).collect();
        let needed = self.directory.as_ref().and_then(|directory| directory.checkpoints.first().copied());
        for number in self.layout.numbers(&self.view, FileKind::Cursor)?.0 {
            let path = self.layout.path(FileKind::Cursor, number);
            let Some(mut walk) = self.walk(FileKind::Cursor, number)? else { continue };
            let mut is_sealed = false;
            while let Some(found) = walk.next_frame()? {
                is_sealed = found.header.kind == FrameKind::Seal;
                if found.header.kind != FrameKind::Commit {
                    continue;
                }
                let seq = found.header.seq;
                let wrong = match read_body(&found.body) {
                    Err(error) => Some(error.to_string()),
                    Ok((reference, mut deltas)) => {
                        // This frame's checksum is valid, so the fault is the segment's.
                        if let Some(at) = reference.filter(|at| {
                            !offloaded.contains(&at.segment.0) && self.messages.pair(seq, at).is_err()
                        }) {
                            let what = format!("the messages of seq {seq} are missing at this position");
                            self.unpaired.entry(at.segment).or_insert((at.position, what));
                        }
                        deltas.find_map(Result::err).map(|error| error.to_string())
                    }
                };
                if let Some(wrong) = wrong {
                    self.find(
                        &path,
                        found.position,
                        format!("seq {seq}: {wrong}"),
                        "the changes of this commit cannot be verified",
                    );
                }
            }
            if !is_sealed && !walk.ends_here()? {
                let cost = match (&self.directory, needed) {
                    (None, _) => "a start is refused",
                    (_, Some((_, first))) if number >= first => {
                        "nothing yet: the newest checkpoint covers it, but the older one is no longer a usable fallback"
                    }
                    _ => "nothing: both checkpoints cover it",
                };
                let resume = walk.resume();
                let what = format!(
                    "invalid frame before the end of the file; the last valid frame has seq {}",
                    resume.last_seq
                );
                self.find(&path, resume.position, what, cost);
            }
        }
        Ok(())
    }

    /// Every frame and message of every segment that counts, and its index.
    fn segments(&mut self, mended: &[Mended]) -> Result<(), Failure> {
        let numbers = self.layout.numbers(&self.view, FileKind::Segment)?.0;
        // One that is missing is no damage: a start builds it, as the recovery in memory did.
        let indexes = self.layout.indexes(&OsFs::buffered())?;
        let progress = Progress::new("checking segments");
        for (done, number) in numbers.iter().copied().enumerate() {
            progress.set(done as u64, numbers.len() as u64);
            if self.directory.as_ref().is_some_and(|directory| directory.state.is_dropped(number)) {
                continue;
            }
            if self.offloaded(number)? {
                continue;
            }
            let Some(mut walk) = self.walk(FileKind::Segment, number)? else {
                self.index_alone(number);
                continue;
            };
            let mut damage = None;
            loop {
                match walk.next_frame()? {
                    Some(found) if found.header.kind == FrameKind::Seal => break,
                    Some(found) => damage = damage.or_else(|| damage_in(&found)),
                    None if walk.ends_here()? => break,
                    None => {
                        let what = "invalid frame before the end of the file".to_owned();
                        damage = damage.or(Some((walk.resume().position, what)));
                        break;
                    }
                }
            }
            let path = self.layout.path(FileKind::Segment, number);
            match damage.or_else(|| self.unpaired.remove(&number)) {
                Some((position, what)) => {
                    self.lost.is_minimum |=
                        losses::has_unlisted_runs(Files::new(&self.view, &self.layout, self.log), number)
                            .unwrap_or(false);
                    let cost = self.lost_in(number, None)?;
                    self.find(&path, position, what, cost);
                    self.index_alone(number);
                }
                None if self.stand_ins.held.contains_key(&self.layout.index(number))
                    && self.count_lost(number)?.messages > 0 =>
                {
                    let cost = self.lost_in(number, None)?;
                    self.find(
                        &path,
                        walk.resume().position,
                        "the segment ends here, but it had more messages",
                        cost,
                    );
                    self.index_alone(number);
                }
                None => {
                    if indexes.contains(&number) {
                        self.index(number, walk.resume().position)?;
                    }
                    for (path, position, what) in crate::reindex::lost_redundancy(&self.layout, number) {
                        let cost =
                            "no message; stop the daemon and run `combctl reindex` to rewrite the file";
                        self.find(&path, position, what, cost);
                    }
                }
            }
        }
        // A daemon removes the index before its segment.
        let needed =
            mended.iter().filter(|file| file.header.kind == FileKind::Segment).map(|file| file.header.number);
        let needed: std::collections::BTreeSet<_> = needed.chain(indexes).collect();
        for number in needed.into_iter().filter(|number| numbers.binary_search(number).is_err()) {
            if self.directory.is_none() && !self.offloaded(number)? {
                let cost = self.lost_with_file(number)?;
                self.find(&self.layout.path(FileKind::Segment, number), 0, "the file is missing", cost);
                self.index_alone(number);
            }
        }
        Ok(())
    }

    /// Checks the stubs of an offloaded segment and its copy in the archive. Returns `false` for a local segment.
    fn offloaded(&mut self, segment: FileNumber) -> Result<bool, Failure> {
        let Some(corrupt) = RemoteSegments::check_files(&self.layout, self.log, segment) else {
            return Ok(false);
        };
        for (path, what) in corrupt {
            self.find(&path, 0, what, "no message: the daemon or `combctl reindex` fetches the file again");
        }
        let copy = remote::segments()?.examine_copy(&self.layout, segment)?;
        self.has_stubs = true;
        self.count(copy.bytes);
        let what = [&copy.messages.objects[..], &copy.index.objects].concat().join("; ");
        let path = self.layout.path(FileKind::Segment, segment);
        if !copy.messages.objects.is_empty() {
            let cost = self.lost_in(segment, Some(&copy))?;
            self.find(&path, 0, what, cost);
        } else if !what.is_empty() {
            self.find(
                &path,
                0,
                what,
                "no message, but reads can fail; stop the daemon and run `combctl reindex`",
            );
        }
        Ok(true)
    }

    /// Holds the index of a segment, which seems whole and ends at this byte, against one that is built anew.
    fn index(&mut self, segment: FileNumber, end: u64) -> Result<(), Failure> {
        let path = self.layout.index(segment);
        match compare(&self.layout, self.log, segment) {
            Ok(None) => {}
            Ok(Some(Difference::SegmentIsShort)) => {
                let cost = self.lost_in(segment, None)?;
                let path = self.layout.path(FileKind::Segment, segment);
                self.find(&path, end, "the segment ends here, but its index lists more messages", cost);
            }
            Ok(Some(Difference::From(position))) => {
                let cost = "no message; stop the daemon and run `combctl reindex` to rebuild it";
                self.find(&path, position, "the index does not match its segment", cost);
            }
            Err(_) if self.is_live => {} // the segment went away meanwhile
            Err(error) => return Err(error),
        }
        self.count(path.metadata().map_or(0, |meta| meta.len()));
        Ok(())
    }

    /// Checks the index of a corrupt or missing segment, which cannot be compared with a new one.
    fn index_alone(&mut self, segment: FileNumber) {
        let path = self.layout.index(segment);
        let Ok(file) = self.view.unchanged().open(&path, OpenMode::Read) else { return };
        self.count(path.metadata().map_or(0, |meta| meta.len()));
        if let Err(error) = Sealed::open(file, self.log, segment).and_then(|index| index.verify()) {
            let cost = "reads of the segment's valid messages can fail, and `combctl reindex` cannot help; stop the daemon and run `combctl salvage`";
            self.find(&path, 0, error, cost);
        }
    }

    /// The loss in a segment if a start would be refused.
    fn count_lost(&mut self, segment: FileNumber) -> Result<Loss, Failure> {
        let mut horizon = self.stand_ins.clone();
        horizon.made_up.extend(self.truncated.clone());
        let (view, settings) = (View::new(horizon), broker_settings(&Config::defaults()).engine);
        let replay = || replay_unchecked(&view.unchanged(), &self.layout, &settings);
        let state = self.unchecked_state.get_or_insert_with(replay).as_mut().ok();
        losses::count(Files::new(&view, &self.layout, self.log), [segment], state)
    }

    /// The loss in a segment whose file cannot be opened. Without its index, nothing shows whether it was only a stub.
    fn lost_with_file(&mut self, segment: FileNumber) -> Result<String, Failure> {
        if self.directory.is_some()
            || Files::new(&self.view, &self.layout, self.log).index(segment).is_some()
            || RemoteSegments::dependencies(&self.layout)?.is_empty()
        {
            return self.lost_in(segment, None);
        }
        self.lost.is_minimum = true;
        Ok("its messages, unless it was offloaded; run `combctl reindex`, and verify again".to_owned())
    }

    /// Which messages of a damaged segment cannot be read any more.
    fn lost_in(&mut self, segment: FileNumber, remote: Option<&CopyCheck>) -> Result<String, Failure> {
        let is_refused = self.directory.is_none();
        let Some(directory) = self.directory.as_mut().or(self.salvaged.as_mut()) else {
            let loss = self.count_lost(segment)?;
            self.lost = self.lost.plus(loss);
            return Ok(format!("{loss}; a start is refused"));
        };
        if std::mem::take(&mut self.lacks_partitions) {
            match Loading::All.during(|| Directory::open(self.layout.root())) {
                Ok(whole) => directory.state = whole.state,
                Err(_) => self.lost.is_minimum = true,
            }
        }
        if is_refused {
            self.lost.is_minimum |= losses::count(directory.files(), [segment], None)?.has_uncounted();
        }
        let lost = Unreadable::find(&mut self.messages, &mut directory.state, segment, remote);
        let text = match lost.count() {
            0 if self.lost.is_minimum => "an unknown number of messages".to_owned(),
            0 => "none of the retained messages".to_owned(),
            _ => format!(
                "cannot be read any more: {}",
                lost.summary(&directory.state, "`combctl --json verify` lists all").join("; ")
            ),
        };
        self.lost.messages += lost.count();
        self.unreadable.extend(lost);
        Ok(if is_refused { text + "; a start is refused" } else { text })
    }

    fn report(&mut self, refused: Option<&str>, refused_file: Option<&Path>) -> Report {
        let unreadable = self
            .directory
            .as_mut()
            .or(self.salvaged.as_mut())
            .map(|it| self.unreadable.rows(&mut self.messages, &mut it.state));
        let damaged = self.findings.iter().filter(|finding| !finding.is_harmless).count();
        let is_whole = damaged == 0 && refused.is_none();
        // A lost commit can have held delayed messages.
        let cursors = relative(&self.layout, &self.layout.dir(FileKind::Cursor));
        self.lost.is_minimum |= refused_file
            .is_some_and(|file| file.starts_with(self.layout.dir(FileKind::Cursor)))
            || (refused.is_some()
                && self.findings.iter().any(|it| !it.is_harmless && it.path.starts_with(&cursors)));
        let document = json!({
            "whole": is_whole,
            "refused": refused,
            "lostMessages": self.lost.messages,
            "lostMessagesIsMinimum": self.lost.is_minimum || self.directory.as_ref().is_some_and(Directory::has_discarded_commit),
            "unreadable": unreadable.unwrap_or_default(),
            "findings": self.findings.iter().map(Finding::json).collect::<Value>(),
            "files": self.files,
            "bytes": self.bytes,
        });
        let mut text = String::new();
        for Finding { path, position, what, cost, is_harmless } in &self.findings {
            let cost = escape::text(cost);
            let word = if *is_harmless { "harmless" } else { "DAMAGED" };
            let _ = writeln!(text, "{word}  {path}, byte {position}: {what}\n          lost: {cost}");
        }
        if let Some(why) = refused {
            let _ = writeln!(text, "REFUSED   startup fails with: {why}");
            if self.has_stubs {
                text +=
                    "          if that file was offloaded, a start or `combctl reindex` fetches it again\n";
            }
        }
        if self.has_stubs && remote::segments().is_ok_and(RemoteSegments::is_quick) {
            text += remote::QUICK_NOTE;
        }
        if self.lost.messages > 0 || self.lost.is_minimum {
            let _ = writeln!(text, "LOST      {}", self.lost);
        }
        if self.lost.messages > 0
            && crate::directory::frame_copies::patches(Files::new(&self.view, &self.layout, self.log))
                .is_ok_and(|it| !it.is_empty())
        {
            text += "          the cursor files still have copies of some; stop the daemon and run `combctl salvage` to recover them\n";
        }
        let verdict = if is_whole { "nothing is damaged" } else { "damaged files found" };
        let size = crate::output::table::size(self.bytes);
        let _ = writeln!(text, "{} files, {size}: {verdict}", self.files);
        Report { is_whole, document, text }
    }
}

/// What is wrong with the messages of a frame whose body is as it was written: byte of the file, and how.
fn damage_in(found: &Found) -> Option<(u64, String)> {
    let begins = found.position + FRAME_HEADER_BYTES as u64;
    if found.header.kind == FrameKind::Noop {
        return None;
    }
    for item in Runs::new(&found.body) {
        let item = match item {
            Ok(item) => item,
            Err(error) => return Some((begins, error.to_string())),
        };
        let last = Offset(item.header.end().0.saturating_sub(1));
        let is_bare = item.header.form == comb_storage::format::run::RunForm::Bare;
        let read = match is_bare {
            true => item.ids(&mut Vec::new()).map_err(|error| error.to_string()),
            false => {
                let read = item.header.messages(item.entries, item.header.base, last, |_, _| ());
                read.map_err(|error| error.to_string())
            }
        };
        if let Err(error) = read {
            return Some((begins + u64::from(item.position), error));
        }
    }
    None
}
