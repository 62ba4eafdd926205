//! `combctl salvage`: what is left of a directory on which no daemon starts.
//!
//! Method: the newest moment in front of all damage is restored into a new directory. Messages that are readable behind it go into
//! a file of lines that `import` takes, because nobody can say any more what became of them. Without a superblock one is
//! made up from the headers of files; without any moment that can be restored there is the file of messages alone.
//!
//! Must not: write to the directory, nor claim that something is whole which is not.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use comb::cursor::read_body;
use comb::engine::{Layout, superblock};
use comb::format::DecodeError;
use comb::format::checkpoint::Decoder;
use comb::format::delta::Delta;
use comb::format::entry::Entry;
use comb::format::file_header::{FileHeader, FileKind};
use comb::format::frame::{FRAME_HEADER_BYTES, FrameKind, frame_bytes};
use comb::format::ledger::LedgerDelta;
use comb::format::record::Record;
use comb::format::run::{RunForm, RunHeader, Runs};
use comb::format::superblock::Superblock;
use comb::io::{BLOCK_BYTES, Fs as _, FsFile as _, OpenMode, OsFs, ReadAt as _, lock_holder};
use comb::log::walk::Walk;
use comb::types::{Epoch, FileNumber, GroupId, Offset, PartitionId, QueueId, Seq};
use comb::unstable::Content;
use comb::unstable::tables::{TableFiles, is_on_disk, peek_partition};
use serde_json::{Value, json};

use crate::completeness::Completeness;
use crate::copy::{Damaged, contents, copy_anew, save_state};
use crate::directory::{Directory, checkpoint_info, last_in_a_row};
use crate::export::Message;
use crate::failure::Failure;
use crate::keys::KeySource;
use crate::losses;
use crate::lost_timers::LostTimers;
use crate::lost_work::{CONTRACT_LOST, LostWork};
use crate::member::{self, Until};
use crate::mend::{Mended, mend, mend_covered};
use crate::messages::Messages;
use crate::output::{Output, relative, warn};
use crate::partitions::Loading;
use crate::progress::Progress;
use crate::scan::Scan;
use crate::spool::Spool;
use crate::view::{Horizon, View};

/// Runs the command; whether nothing was lost.
///
/// # Errors
/// A daemon runs on the directory, nothing in it is of Comb, or the target cannot be written.
pub(crate) fn run(path: &Path, target: &Path, keys: &KeySource, output: &Output) -> Result<bool, Failure> {
    if let Some(pid) = lock_holder(path)? {
        return Err(Failure::Plain(format!(
            "process {pid} is using {}; use `combctl backup` to copy the data of a running daemon",
            path.display()
        )));
    }
    let spools = [Spool::beside(target, ".ndjson")?, Spool::beside(target, ".contracts.ndjson")?];
    let layout = Layout::new(path);
    let mut block = match superblock::read(&OsFs::buffered(), &layout) {
        Ok(Some((block, _))) => block,
        Err(superblock::SuperblockError::Decode(error @ DecodeError::Version { .. })) => {
            return Err(Failure::file(&layout.superblock(), 0, error));
        }
        Ok(None) | Err(superblock::SuperblockError::Decode(_)) => make_up(&layout)?,
        Err(error) => return Err(Failure::file(&layout.superblock(), 0, error)),
    };
    name_newest(&layout, &mut block);
    let (mended, mut known) = mend(&layout, &block)?;
    let mut data = newest(&layout, &block, &known)?;
    // Corruption that the checkpoint covers has stopped recovery at the checkpoint, or before it.
    let reached = data.as_ref().map_or(Some(Seq(0)), |it| it.is_rewound.then_some(it.last_seq));
    if let Some(reached) = reached.filter(|reached| *reached <= block.checkpoint)
        && let Some(covered) = mend_covered(&layout, &block, &known)?
        && let Ok(directory) = newest(&layout, &block, &covered)?
        && (directory.last_seq > reached || !directory.is_rewound)
    {
        (data, known) = (Ok(directory), covered);
    }
    let raft_problem = data.as_ref().ok().and_then(|data| match member::tail(data) {
        Ok(tail) => tail?.problem,
        Err(error) => Some(error.to_string()),
    });
    let mut found = match data.map(|data| member::extend(data, Until::End)) {
        Ok(Ok(directory)) => Ok(directory),
        Ok(Err(error)) => {
            warn(&format!("cannot use the Raft log, so confirmed writes may be missing: {error}"));
            newest(&layout, &block, &known)?
        }
        Err(why) => Err(why),
    };
    // Not before the Raft log is read: a member's first commits may be only there.
    if found.as_ref().is_ok_and(|directory| directory.last_seq == Seq(0)) {
        found = Err("nothing was ever written to this log".to_owned());
    }
    if (found.is_err() || mended.iter().any(|file| file.header.kind == FileKind::Segment))
        && !comb::unstable::RemoteSegments::dependencies(&layout)?.is_empty()
    {
        warn(
            "this directory has offloaded segments; if one of them is reported as lost, run `combctl reindex` and salvage again",
        );
    }
    let mut in_doubt = match &mut found {
        Ok(directory) if may_lack_commits(directory, &mended) || !directory.lost_rows.is_empty() => {
            LostWork::mark(directory, &known.made_up)?
        }
        _ => LostWork::default(),
    };
    let (restored, why) = match found {
        Ok(mut directory) => match restore(&mut directory, target)? {
            Ok(damaged) => {
                directory.reload_state()?;
                (Some((directory, damaged)), None)
            }
            Err(why) => (None, Some(why)),
        },
        Err(why) => (None, Some(why)),
    };
    let (mut restored, damaged) = restored.unzip();
    let corrupt: Vec<_> = damaged.iter().flatten().map(|it| it.segment).collect();
    let mut rest = Rest::new(&layout, &block, known, spools);
    crate::frame_copies::redo(&rest.view, &layout, &block)?;
    for Mended { path, lost: (from, to), why, .. } in &mended {
        rest.lose(path, *from, *to, why);
    }
    let is_named = |damaged: &Damaged| {
        mended.iter().any(|file| file.path == damaged.path && file.lost.0 <= damaged.from)
    };
    for Damaged { path, from, to, .. } in damaged.into_iter().flatten().filter(|it| !is_named(it)) {
        rest.lose(&path, from, to, "messages; run `combctl verify` on the new directory to list them");
    }
    for lost in restored.iter().flat_map(|directory| &directory.lost_rows) {
        rest.lose(&lost.table.paths[0], 0, lost.table.bytes, &lost.cost());
    }
    let lost_in_copy = rest.lost.len();
    rest.learn_names(restored.as_ref())?;
    rest.messages(restored.as_ref())?;
    restored.iter_mut().for_each(Directory::release_state);
    if restored.as_ref().is_some_and(|it| it.raft_commits > 0 && it.last_seq >= rest.reached) {
        // The Raft log has replaced the corrupt commits.
        rest.lost.truncate(lost_in_copy);
    }
    if let Some(problem) = raft_problem {
        rest.lacks_raft_commits = true;
        rest.lose(&path.join("raft"), 0, 0, &format!("{problem}; compare the other members"));
    }
    rest.why = why;
    if rest.contracted.messages > 0 {
        import_in_doubt(&rest.contracted.path, target, keys, &mut in_doubt).map_err(|error| {
            Failure::Plain(format!(
                "{error}; {} is incomplete, do not start a daemon on it",
                target.display()
            ))
        })?;
    }
    if restored.is_some() {
        comb::unstable::pass_on_origin(path, target)?;
    } else if rest.contracted.messages == 0
        && rest.saved.messages > 0
        && let Err(error) = begin_log(target, keys)
    {
        warn(&format!("cannot create a log that records the loss: {error}"));
    }
    if !rest.contracted_queues.is_empty() && restored.is_none() {
        warn(CONTRACT_LOST);
    }
    rest.in_doubt = if restored.is_some() { in_doubt } else { LostWork::default() };
    rest.report(restored.as_ref(), &corrupt, target, output)
}

/// Whether commits may have followed the recovered ones. The end of a mended file can pass for the end of the log.
fn may_lack_commits(directory: &Directory, mended: &[Mended]) -> bool {
    directory.is_rewound
        || comb::replication::is_member(directory.layout.root())
        || mended.iter().any(|file| file.header.kind == FileKind::Cursor || directory.report.cut.is_some())
}

/// Stores the salvaged messages of queues with a contract. A later `import` would deliver them as new work.
fn import_in_doubt(
    file: &Path,
    target: &Path,
    keys: &KeySource,
    in_doubt: &mut LostWork,
) -> Result<(), Failure> {
    crate::push::import_into(file, target, keys)?;
    let mut copy = Loading::InPlace.during(|| Directory::open(target))?;
    in_doubt.extend(&mut copy)?;
    save_state(&mut copy)?;
    Ok(fs::remove_file(file)?)
}

/// Creates an empty log whose first start begins the lookup period, because the damage may have hidden a contract.
fn begin_log(target: &Path, keys: &KeySource) -> Result<(), Failure> {
    drop(crate::inside::Inside::open(target, keys)?);
    Ok(comb::unstable::write_origin(target, Some(target))?)
}

pub(crate) fn has_contract(directory: &Directory, queue: &str) -> bool {
    let mut groups = directory.state.queue_named(queue).into_iter().flat_map(|queue| queue.groups.values());
    groups.any(|group| directory.state.ledger.contract(*group).is_some())
}

/// Restores a moment; what is damaged in the copy, or why there is none. Where a segment and its index are both damaged, the copy
/// may lack messages that a start asks for.
fn restore(directory: &mut Directory, target: &Path) -> Result<Result<Vec<Damaged>, String>, Failure> {
    let damaged = copy_anew(directory, target, crate::remote::Offloaded::Refer)?;
    // A relative one may be a word of the refusal, such as `backup`.
    let copy = std::path::absolute(target)?;
    directory.release_state();
    match Directory::open(&copy) {
        Err(Failure::Refused { why, .. }) => {
            // The target may be a mount point. If a removal fails, no daemon starts on what remains.
            for path in contents(target) {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
            let _ = fs::remove_dir(target);
            let [copy, from] = [&copy, directory.layout.root()].map(|path| path.display().to_string());
            Ok(Err(why.replace(&copy, &from))) // everything is at the same places there
        }
        opened => opened.map(|_| Ok(damaged)),
    }
}

/// Has a superblock name the newest checkpoints that are whole. An older copy of it, or its older slot, names those before, and
/// what they need is gone. A checkpoint is whole only once all that it knows of is durable, so it counts, named or not.
fn name_newest(layout: &Layout, block: &mut Superblock) {
    let disk = OsFs::buffered();
    let mut checkpoints = layout.numbers(&disk, FileKind::Checkpoint).unwrap_or_default().0;
    checkpoints.retain(|number| checkpoint_info(&disk, layout, block.log, Seq(number.0)).is_ok());
    let mut newest = checkpoints.into_iter().rev().map(|number| Seq(number.0));
    if let Some(checkpoint) = newest.next().filter(|newest| *newest > block.checkpoint) {
        (block.checkpoint, block.previous_checkpoint) = (checkpoint, newest.next().unwrap_or_default());
    }
}

/// A superblock as the headers of files let it be. It names no checkpoint.
fn make_up(layout: &Layout) -> Result<Superblock, Failure> {
    let disk = OsFs::buffered();
    let mut found: Option<FileHeader> = None;
    for kind in [FileKind::Cursor, FileKind::Segment, FileKind::Checkpoint] {
        // A copy may lack an empty directory.
        for number in layout.numbers(&disk, kind).unwrap_or_default().0 {
            let file = Content::open(&disk, &layout.path(kind, number), OpenMode::Read)?;
            let header =
                file.read_at(0, BLOCK_BYTES).ok().and_then(|block| FileHeader::decode_any(&block).ok());
            let epoch = found.map_or(Epoch(0), |found| found.epoch);
            found = found.or(header).map(|known| FileHeader {
                epoch: epoch.max(header.map_or(Epoch(0), |it| it.epoch)),
                ..known
            });
        }
    }
    let found = found.ok_or_else(|| Failure::NoDirectory(layout.root().to_owned()))?;
    Ok(Superblock {
        generation: 1,
        log: found.log,
        shard: 0,
        shards: 1,
        epoch: found.epoch,
        checkpoint: Seq(0),
        previous_checkpoint: Seq(0),
        clean_seq: Seq(0),
    })
}

/// The state at the newest moment that has nothing damaged in front of it, or why there is none.
///
/// # Errors
/// The files cannot be read.
fn newest(
    layout: &Layout,
    block: &Superblock,
    known: &Horizon,
) -> Result<Result<Directory, String>, Failure> {
    // With a horizon, even if nothing is behind it, this superblock is the one that is seen.
    let (mut damaged, mut why) = match Directory::recover(layout.clone(), *block, None, Some(known.clone())) {
        Ok(directory) => return Ok(Ok(directory)),
        Err(Failure::Refused { seq, why }) => (seq, why),
        Err(other) => return Err(other),
    };
    let is_whole = |seq: &Seq| checkpoint_info(&OsFs::buffered(), layout, block.log, *seq).is_ok();
    // The older checkpoint stands in where the newest one needs what is gone; in front of the only one, nothing was removed yet.
    let older = Superblock { checkpoint: block.previous_checkpoint, previous_checkpoint: Seq(0), ..*block };
    for block in [*block, older] {
        let mut seq = match damaged.take() {
            Some(damaged) => damaged.0.saturating_sub(1),
            None => {
                let named = [block.checkpoint, block.previous_checkpoint].into_iter().find(is_whole);
                let (checkpoint, previous_checkpoint) = (named.unwrap_or_default(), Seq(0));
                last_in_a_row(layout, &Superblock { checkpoint, previous_checkpoint, ..block }, known)?.0
            }
        };
        while seq > 0 {
            match Directory::at(layout.clone(), block, None, Seq(seq), known) {
                Ok(directory) => return Ok(Ok(directory)),
                Err(Failure::Refused { seq: damaged, why: text }) => {
                    why = text;
                    let Some(damaged) = damaged.filter(|damaged| damaged.0 <= seq) else { break };
                    seq = damaged.0.saturating_sub(1);
                }
                Err(Failure::Io(error)) => return Err(Failure::Io(error)),
                Err(_) => break,
            }
        }
    }
    Ok(Err(why))
}

/// What is behind that moment.
struct Rest<'a> {
    layout: &'a Layout,
    block: &'a Superblock,
    /// What is on disk.
    view: View,
    /// Where messages go.
    saved: Spool,
    /// Where the messages of queues with a contract go.
    contracted: Spool,
    /// The queues that have a contract or operations in any readable record.
    contracted_queues: HashSet<QueueId>,
    groups: HashMap<GroupId, QueueId>,
    in_doubt: LostWork,
    timers: LostTimers,
    /// The Raft log is incomplete, so confirmed commits may be missing.
    lacks_raft_commits: bool,
    /// How many of the saved messages are replays of dead letters.
    replays: u64,
    /// How many queues and partitions were deleted after the restored state.
    deletions: u64,
    queues: HashMap<QueueId, String>,
    partitions: HashMap<PartitionId, (QueueId, String)>,
    /// The last group that is there or that something vouches for: what those behind the restored moment acknowledged and set is
    /// lost, whether they can be read or not.
    reached: Seq,
    /// Their messages that do not stand where they should: seq, segment and stretch.
    unpaired: Vec<(Seq, PathBuf, u64, u64)>,
    lost: Vec<Value>,
    /// Looks up ids in the restored state.
    earlier: Option<Messages>,
    /// Why there is no restored directory.
    why: Option<String>,
}

impl<'a> Rest<'a> {
    fn new(
        layout: &'a Layout,
        block: &'a Superblock,
        known: Horizon,
        [saved, contracted]: [Spool; 2],
    ) -> Rest<'a> {
        let (queues, partitions) = Default::default();
        Rest {
            layout,
            block,
            view: View::new(known),
            saved,
            contracted,
            contracted_queues: HashSet::new(),
            groups: HashMap::new(),
            in_doubt: LostWork::default(),
            timers: LostTimers::default(),
            lacks_raft_commits: false,
            replays: 0,
            deletions: 0,
            queues,
            partitions,
            reached: block.clean_seq.max(block.checkpoint),
            unpaired: vec![],
            lost: vec![],
            earlier: None,
            why: None,
        }
    }

    /// A file from its first frame on. One whose header is damaged is lost as a whole.
    fn scan(&mut self, kind: FileKind, number: FileNumber) -> Result<Option<Scan>, Failure> {
        let path = self.layout.path(kind, number);
        let file = self.view.open(&path, OpenMode::Read)?;
        let bytes = file.bytes()?;
        match Walk::open(file, self.block.log, kind, number) {
            Ok(walk) => Ok(Some(Scan::new(walk))),
            Err(error) => {
                self.lose(&path, 0, bytes, &error.to_string());
                Ok(None)
            }
        }
    }

    fn lose(&mut self, path: &Path, from: u64, to: u64, why: &str) {
        let file = relative(self.layout, path);
        self.lost.push(json!({"file": file, "from": from, "to": to, "why": why}));
    }

    fn learn(&mut self, delta: &Delta<'_>) {
        match delta {
            Delta::Queue(def) => drop(self.queues.insert(def.queue, def.name.to_owned())),
            Delta::Partition(def) => {
                drop(self.partitions.insert(def.partition, (def.queue, def.name.to_owned())));
            }
            Delta::Group(def) => drop(self.groups.insert(def.group, def.queue)),
            Delta::Ledger(LedgerDelta::Contract(def)) => {
                self.contracted_queues.extend(self.groups.get(&def.group))
            }
            Delta::Ledger(delta) => {
                self.contracted_queues.extend(delta.operations().iter().map(|it| it.queue))
            }
            _ => {}
        }
    }

    /// Names of queues and partitions, from checkpoints that are whole and all records that can be read.
    fn learn_names(&mut self, restored: Option<&Directory>) -> Result<(), Failure> {
        for table in TableFiles::present(&self.view, self.layout)? {
            table.each_record(|record| {
                // The restored state has most names, and all of them together need not fit in memory.
                let is_known = |id| restored.is_some_and(|directory| is_on_disk(&directory.state, id));
                if let Record::Delta(delta) = record
                    && !matches!(delta, Delta::Partition(def) if is_known(def.partition))
                {
                    self.learn(delta);
                }
                Ok::<(), Failure>(())
            })?;
        }
        for seq in [self.block.previous_checkpoint, self.block.checkpoint] {
            let Ok(file) = self.view.open(&self.layout.checkpoint(seq), OpenMode::Read) else { continue };
            let read = |position, bytes| file.read_at(position, bytes).map_err(Failure::from);
            if let Ok(mut decoder) = Decoder::new(read, file.bytes()?, self.block.log, seq) {
                self.reached = self.reached.max(decoder.info().until);
                decoder.for_each(|delta| {
                    self.learn(delta);
                    Ok(())
                })?;
            }
        }
        let last = restored.map_or(Seq(0), |directory| directory.last_seq);
        let mut messages = Messages::new(self.layout, &self.view, self.block.log);
        for number in self.layout.numbers(&self.view, FileKind::Cursor)?.0 {
            let Some(mut scan) = self.scan(FileKind::Cursor, number)? else { continue };
            let path = self.layout.path(FileKind::Cursor, number);
            let (mut reached, mut known) = (Seq(0), 0);
            loop {
                let found = scan.next()?;
                // Of what the restored directory has, nothing is lost.
                for (from, to) in scan.damaged.iter().skip(known).filter(|_| reached >= last) {
                    self.lose(&path, *from, *to, "acknowledgements and settings");
                }
                known = scan.damaged.len();
                let Some(found) = found else { break };
                reached = reached.max(found.header.seq);
                self.reached = self.reached.max(reached).max(found.header.watermark);
                if found.header.kind == FrameKind::Commit
                    && let Ok((reference, deltas)) = read_body(&found.body)
                {
                    let seq = found.header.seq;
                    for record in deltas.records().map_while(Result::ok) {
                        match record {
                            Record::Delta(Delta::QueueDeleted(_) | Delta::PartitionDeleted(_))
                                if seq > last =>
                            {
                                self.deletions += 1;
                            }
                            Record::Delta(delta) => self.learn(&delta),
                            _ if seq > last => self.timers.note(seq, &record, restored.map(|it| &it.state)),
                            _ => {}
                        }
                    }
                    if let Some(at) = reference.filter(|_| seq > last)
                        && !matches!(messages.pair(seq, &at), Ok(Some(_)))
                    {
                        let end = at.position + frame_bytes(at.body_bytes as usize);
                        self.unpaired.push((seq, messages.path(at.segment), at.position, end));
                    }
                }
            }
        }
        Ok(())
    }

    /// Saves the messages of a run that `read` yields.
    fn save(
        &mut self,
        restored: Option<&Directory>,
        run: &RunHeader,
        read: impl FnOnce(&mut dyn FnMut(Offset, &Entry<'_>)),
    ) -> Result<(), Failure> {
        let unknown = match restored.map_or(Ok(None), |it| peek_partition(&it.state, run.partition))? {
            Some((queue, name, _)) => (queue, name),
            None => (QueueId(0), format!("partition-{}", run.partition)),
        };
        let (queue, partition) = self.partitions.get(&run.partition).unwrap_or(&unknown);
        if partition.is_empty() {
            return Ok(()); // copies that the broker keeps for itself
        }
        let had_contract = self.contracted_queues.contains(queue);
        let queue = &self.queues.get(queue).cloned().unwrap_or_else(|| format!("salvaged-{queue}"));
        let (mut text, mut count) = (String::new(), 0);
        read(&mut |offset, entry| {
            let is_repeat = self.earlier.as_mut().zip(restored).is_some_and(|(messages, directory)| {
                !messages.find(&directory.state, run.partition, entry.hash).is_ok_and(|hits| hits.is_empty())
            });
            text.push_str(
                &Message { queue, partition, offset, created: run.created, entry, is_repeat }.line(),
            );
            text.push('\n');
            count += 1;
            self.replays += u64::from(entry.transaction_id.starts_with("dlq:"));
        });
        let is_contracted = had_contract || restored.is_some_and(|directory| has_contract(directory, queue));
        let spool = if is_contracted { &mut self.contracted } else { &mut self.saved };
        if count > 0 {
            spool.append(&text, count)?;
        }
        Ok(())
    }

    /// Saves the valid messages in a corrupt range of a segment, if its index says where they are.
    fn save_indexed(
        &mut self,
        restored: Option<&Directory>,
        segment: FileNumber,
        range: Range<u64>,
    ) -> Result<(), Failure> {
        let mut messages = Messages::new(self.layout, &self.view, self.block.log);
        for (partition, run) in
            losses::indexed_runs(self.layout, &self.view, self.block.log, segment).unwrap_or_default()
        {
            let known = || restored.map_or(Ok(None), |it| peek_partition(&it.state, partition));
            if range.contains(&run.place.position) && known()?.is_none_or(|(_, _, next)| run.base >= next) {
                self.save(restored, &run.header(partition), |each| {
                    drop(messages.each_readable(partition, &run, each))
                })?;
            }
        }
        Ok(())
    }

    /// Messages that the restored directory does not have.
    fn messages(&mut self, restored: Option<&Directory>) -> Result<(), Failure> {
        let (last, first) = restored.map_or((Seq(0), FileNumber(1)), |it| (it.last_seq, it.segment_end.0));
        self.earlier = restored.map(Directory::messages);
        let progress = Progress::new("reading segments");
        let all = self.layout.numbers(&self.view, FileKind::Segment)?.0;
        let all: Vec<FileNumber> = all.into_iter().filter(|number| *number >= first).collect();
        for (done, number) in all.iter().copied().enumerate() {
            progress.set(done as u64, all.len() as u64);
            let Some(mut scan) = self.scan(FileKind::Segment, number)? else { continue };
            loop {
                let known = scan.damaged.len();
                let found = scan.next()?;
                for (from, to) in scan.damaged.iter().skip(known) {
                    self.save_indexed(restored, number, *from..*to)?;
                }
                let Some(found) = found else { break };
                self.reached = self.reached.max(found.header.seq).max(found.header.watermark);
                if found.header.kind != FrameKind::Commit || found.header.seq <= last {
                    continue;
                }
                for run in Runs::new(&found.body).map_while(Result::ok) {
                    // What was moved is in the restored directory, at its old place.
                    if run.header.form == RunForm::Bare
                        || (run.header.form == RunForm::Moved && restored.is_some())
                    {
                        continue;
                    }
                    let (end, mut read) = (Offset(run.header.end().0 - 1), Ok(()));
                    self.save(restored, &run.header, |each| {
                        read = run.header.messages(run.entries, run.header.base, end, each)
                    })?;
                    if let Err(damage) = read {
                        let at = found.position + FRAME_HEADER_BYTES as u64 + u64::from(run.position);
                        let path = self.layout.path(FileKind::Segment, number);
                        self.lose(
                            &path,
                            at + damage.at,
                            at + u64::from(run.header.bytes),
                            &damage.to_string(),
                        );
                    }
                }
            }
            for (from, to) in scan.damaged {
                self.lose(&self.layout.path(FileKind::Segment, number), from, to, "messages");
            }
        }
        // Zeros say nothing about what stood there, but the other half of the group does.
        for (seq, path, from, to) in std::mem::take(&mut self.unpaired) {
            let file = relative(self.layout, &path);
            let is_named = self.lost.iter().any(|lost| {
                let at = |end: &str| lost.get(end).and_then(Value::as_u64).unwrap_or(0);
                lost.get("file").is_some_and(|name| *name == file) && at("from") < to && at("to") > from
            });
            if !is_named {
                self.lose(&path, from, to, &format!("the messages of seq {seq}"));
            }
        }
        Ok(self.saved.finish().and(self.contracted.finish())?)
    }

    fn report(
        &self,
        restored: Option<&Directory>,
        corrupt: &[FileNumber],
        target: &Path,
        output: &Output,
    ) -> Result<bool, Failure> {
        let last = restored.map(|directory| directory.last_seq.0);
        let groups = self.reached.0.saturating_sub(last.unwrap_or(0));
        let is_whole = self.lost.is_empty() && restored.is_some() && self.saved.messages == 0 && groups == 0;
        let file = (self.saved.messages > 0).then(|| self.saved.path.display().to_string());
        let is_named = |number: &FileNumber| {
            let file = relative(self.layout, &self.layout.path(FileKind::Segment, *number));
            self.lost.iter().any(|lost| lost.get("file").is_some_and(|name| *name == file))
        };
        let segments = self.layout.numbers(&self.view, FileKind::Segment)?.0.into_iter().filter(is_named);
        let mut copy = restored.map(|_| Loading::Paged.during(|| Directory::open(target))).transpose()?;
        let state = copy.as_mut().map(|copy| &mut copy.state);
        let mut loss = losses::count(self.layout, &self.view, self.block.log, segments, state)?;
        drop(copy);
        // A lost commit can have held delayed messages, or have named a segment that is missing too.
        let cursors = relative(self.layout, &self.layout.dir(FileKind::Cursor));
        let is_cursor_file = |lost: &Value| {
            lost.get("file").and_then(Value::as_str).is_some_and(|name| name.starts_with(&cursors))
        };
        loss.is_minimum |= self.lacks_raft_commits
            || restored.is_none()
            || groups > 0
            || self.lost.iter().any(is_cursor_file);
        crate::remote::check_reachable()?;
        let mut document = json!({
            "restoredTo": restored.map(|_| target.display().to_string()),
            "lastSeq": last,
            "notRestored": self.why,
            "groupsBehind": groups,
            "messages": self.saved.messages,
            "messagesImported": self.contracted.messages,
            "inDoubt": self.in_doubt.rows(),
            "messagesIn": file,
            "lost": self.lost,
            "deadLetterReplays": self.replays,
            "deletionsUndone": self.deletions,
            "lostTimers": self.timers.rows(),
            "lostMessagesIsMinimum": loss.is_minimum,
        });
        let check = |_| {
            Completeness::check(
                target,
                Some(crate::directory::identify(target)?.1.log),
                corrupt,
                output,
                &mut document,
            )
        };
        let checked = restored.map(check).transpose()?.unwrap_or_default();
        if loss.is_minimum {
            // The source may lack the commits that name them.
            loss.messages = loss.messages.max(checked.lost_locally);
        }
        loss.messages += checked.lost_remotely + self.timers.count();
        crate::inspect::add(&mut document, "lostMessages", loss.messages.into());
        if output.is_json {
            output.json(&document)?;
            return Ok(checked.verdict()? && is_whole);
        }
        let mut text = match last {
            Some(last) => format!("{}\n{}", checked.headline(target, last), checked.text),
            None => {
                format!("no consistent state can be restored: {}\n", self.why.as_deref().unwrap_or_default())
            }
        };
        if groups > 0 {
            text += &format!(
                "the acknowledgements and settings of {groups} later commits are lost, as are their changes to keys, timers and streams\n"
            );
        }
        if let Some(file) = file {
            text += &format!("{file} contains {} later messages for `combctl import`; ", self.saved.messages);
            text += "it is unknown whether any of them was acknowledged\n";
            if restored.is_none() {
                text += &format!(
                    "import them into a daemon on {}; if any had a contract, then run `combctl contracts declare-restore` before \
                     you start the workers\n",
                    target.display()
                );
            }
        }
        if self.replays > 0 {
            text += &format!(
                "later messages that are replays of dead letters: {}. An import gives them to every group, and their dead \
                 letters may be listed again; to avoid repeats, remove the lines whose transactionId starts with \"dlq:\"\n",
                self.replays
            );
        }
        if self.deletions > 0 {
            text += &format!(
                "later removals of queues and partitions that are undone: {}. Repeat them after the import, but check the file first: a deletion also removes the messages that were pushed after the original one\n",
                self.deletions
            );
        }
        if self.contracted.messages > 0 {
            text += &format!(
                "{} later messages of queues with a contract were stored in {}\n",
                self.contracted.messages,
                target.display()
            );
        }
        for lost in &self.lost {
            let field = |name: &str| crate::table::shown("", lost.get(name));
            text += &format!(
                "lost: {}, bytes {} to {}: {}\n",
                field("file"),
                field("from"),
                field("to"),
                field("why")
            );
        }
        text += &self.timers.text();
        if loss.messages > 0 || (loss.is_minimum && restored.is_none()) {
            text += &format!("lost in total: {loss}\n");
        } else if loss.is_minimum {
            text += "confirmed messages may have been lost too; their number is unknown\n";
        }
        output.text(&(text + &self.in_doubt.text()))?;
        Ok(checked.verdict()? && is_whole)
    }
}
