//! Reads what the restored state lacks: it saves the readable messages, and lists the rest as lost.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use comb_broker::state::{TableFiles, is_on_disk, peek_partition, restricted_messages, timers_by_message};
use comb_storage::cursor::read_body;
use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::format::delta::Delta;
use comb_storage::format::entry::Entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameKind, frame_bytes};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::format::record::Record;
use comb_storage::format::run::{RunForm, RunHeader, Runs};
use comb_storage::format::superblock::Superblock;
use comb_storage::index::{Place, Run};
use comb_storage::io::{Fs as _, FsFile as _, OpenMode};
use comb_storage::log::walk::Walk;
use comb_storage::types::{FileNumber, GroupId, MessageId, Offset, PartitionId, QueueId, Seq};
use serde_json::{Value, json};

use super::has_contract;
use super::later_commits::Gap;
use super::report::Doubt;
use super::strays::Strays;
use crate::backup::lost_work::LostWork;
use crate::backup::spool::Spool;
use crate::corruption::frame_repair::FrameRepair;
use crate::corruption::losses;
use crate::directory::files::Files;
use crate::directory::messages::Messages;
use crate::directory::scan::{Scan, headed};
use crate::directory::{Directory, open_checkpoint};
use crate::export::{Message, mark_recipient};
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::output::relative;
use crate::salvage::lost_timers::LostTimers;

/// What the source has beyond the restored state.
pub(super) struct Rest<'a> {
    pub(super) layout: &'a Layout,
    pub(super) block: &'a Superblock,
    /// What is on disk.
    pub(super) view: View,
    /// Where messages go.
    pub(super) saved: Spool,
    /// Where the messages of queues with a contract go.
    pub(super) contracted: Spool,
    /// The queues that have a contract or operations in any readable record.
    pub(super) contracted_queues: HashSet<QueueId>,
    groups: HashMap<GroupId, QueueId>,
    pub(super) in_doubt: LostWork,
    pub(super) timers: LostTimers,
    /// The damaged commits that the restored state has passed.
    pub(super) gap: Option<Gap>,
    /// The queues whose age limit is suspended, because a lost commit may have changed it.
    pub(super) unexpiring: Vec<String>,
    /// The Raft log or the archive is incomplete, so confirmed commits may be missing.
    pub(super) lacks_commits: bool,
    /// What the end of the source's log leaves open.
    pub(super) doubt: Option<Doubt>,
    /// How many of the saved messages are replays of dead letters that no readable record restricts to one group.
    pub(super) replays: u64,
    /// The end and the group of each restricted replay, by its partition and first offset.
    recipients: BTreeMap<(PartitionId, Offset), (Offset, String)>,
    /// The made-up queues of the saved messages whose own queue is unknown.
    pub(super) nameless: BTreeSet<String>,
    /// How many queues and partitions were deleted after the restored state.
    pub(super) deletions: u64,
    strays: Strays,
    /// The messages of the restored state's timers. If one was stored later, its timer fires again.
    pending: HashSet<MessageId>,
    queues: HashMap<QueueId, String>,
    partitions: HashMap<PartitionId, (QueueId, String)>,
    /// The last group that is there or that something vouches for: what those behind the restored moment acknowledged and set is
    /// lost, whether they can be read or not.
    pub(super) reached: Seq,
    /// Their messages that do not stand where they should: seq, segment and stretch.
    unpaired: Vec<(Seq, PathBuf, u64, u64)>,
    pub(super) lost: Vec<Value>,
    /// Looks up ids in the restored state.
    earlier: Option<Messages>,
    /// Why there is no restored directory.
    pub(super) why: Option<String>,
}

impl<'a> Rest<'a> {
    pub(super) fn new(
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
            gap: None,
            unexpiring: Vec::new(),
            lacks_commits: false,
            doubt: None,
            replays: 0,
            recipients: BTreeMap::new(),
            nameless: BTreeSet::new(),
            deletions: 0,
            strays: Strays::default(),
            pending: HashSet::new(),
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

    pub(super) fn lose(&mut self, path: &Path, from: u64, to: u64, why: &str) {
        let file = relative(self.layout, path);
        self.lost.push(json!({"file": file, "from": from, "to": to, "why": why}));
    }

    /// Whether a part of these bytes is listed as lost.
    fn is_named(&self, path: &Path, from: u64, to: u64) -> bool {
        let file = relative(self.layout, path);
        self.lost.iter().any(|lost| {
            let at = |end: &str| lost.get(end).and_then(Value::as_u64).unwrap_or(0);
            lost.get("file").is_some_and(|name| *name == file) && at("from") < to && at("to") > from
        })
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
    pub(super) fn learn_names(&mut self, restored: Option<&Directory>) -> Result<(), Failure> {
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
            if let Ok(mut decoder) = open_checkpoint(&self.view, self.layout, self.block.log, seq) {
                self.reached = self.reached.max(decoder.info().until);
                decoder.for_each(|delta| {
                    self.learn(delta);
                    Ok(())
                })?;
            }
        }
        let last = restored.map_or(Seq(0), |directory| directory.last_seq);
        let intact = self.gap.as_ref().map_or(last, |gap| gap.before.0);
        let mut messages = Messages::new(self.layout, &self.view, self.block.log);
        for number in self.layout.numbers(&self.view, FileKind::Cursor)?.0 {
            let Some(mut scan) = self.scan(FileKind::Cursor, number)? else { continue };
            let path = self.layout.path(FileKind::Cursor, number);
            let (mut reached, mut known) = (Seq(0), 0);
            loop {
                let found = scan.next()?;
                // Of what the restored directory has, nothing is lost.
                for (from, to) in scan.damaged.iter().skip(known).filter(|_| reached >= intact) {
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
                    for record in deltas.map_while(Result::ok) {
                        if let Some((partition, offsets, group)) = restricted_messages(&record) {
                            self.recipients.insert((partition, offsets.start), (offsets.end, group));
                        }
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
                    if let Some(at) = reference.filter(|_| seq > intact)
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

    /// Whether the restored state has had a partition. If it lacks that now, the partition was deleted with its messages.
    fn has_known(&self, restored: &Directory, partition: PartitionId) -> bool {
        let is_known = |gap: &Gap| gap.repairs.has_known(partition);
        // Messages whose run has lost its header have the partition 0.
        partition != PartitionId(0)
            && restored.lost_rows.is_empty()
            && self.gap.as_ref().map_or(partition < restored.state.next_partition(), is_known)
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
            None if restored.is_some_and(|it| self.has_known(it, run.partition)) => return Ok(()),
            None => (QueueId(0), format!("partition-{}", run.partition)),
        };
        let (queue, partition) = self.partitions.get(&run.partition).unwrap_or(&unknown);
        if partition.is_empty() {
            return Ok(()); // copies that the broker keeps for itself
        }
        let had_contract = self.contracted_queues.contains(queue);
        let is_named = self.queues.contains_key(queue);
        let queue = &self.queues.get(queue).cloned().unwrap_or_else(|| format!("salvaged-{queue}"));
        let (mut text, mut count) = (String::new(), 0);
        let is_stray = !is_named && restored.is_some() && !self.partitions.contains_key(&run.partition);
        read(&mut |offset, entry| {
            if self.pending.contains(&entry.id) {
                return;
            }
            let is_repeat = self.earlier.as_mut().zip(restored).is_some_and(|(messages, directory)| {
                !messages.find(&directory.state, run.partition, entry.hash).is_ok_and(|hits| hits.is_empty())
            });
            let mut line =
                Message { queue, partition, offset, created: run.created, entry, is_repeat }.line();
            let nearest =
                self.recipients.range((run.partition, Offset(0))..=(run.partition, offset)).next_back();
            match nearest.filter(|(_, (end, _))| offset < *end) {
                Some((_, (_, group))) => mark_recipient(&mut line, group),
                None => self.replays += u64::from(entry.transaction_id.starts_with("dlq:")),
            }
            line.push('\n');
            if is_stray {
                return self.strays.add(entry.id, line);
            }
            text.push_str(&line);
            count += 1;
        });
        let is_contracted = had_contract || restored.is_some_and(|directory| has_contract(directory, queue));
        let spool = if is_contracted { &mut self.contracted } else { &mut self.saved };
        if count > 0 {
            spool.append(&text, count)?;
        }
        self.nameless.extend((!is_named && (count > 0 || is_stray)).then(|| queue.clone()));
        if self.strays.is_full() { self.save_strays(restored) } else { Ok(()) }
    }

    fn save_strays(&mut self, restored: Option<&Directory>) -> Result<(), Failure> {
        let Some(restored) = restored else { return Ok(()) };
        Ok(self.strays.take_missing(restored)?.iter().try_for_each(|line| self.saved.append(line, 1))?)
    }

    /// Saves the valid messages in a corrupt range of a segment that the restored state lacks.
    fn save_damaged(
        &mut self,
        restored: Option<&Directory>,
        segment: FileNumber,
        range: Range<u64>,
    ) -> Result<(), Failure> {
        let mut messages = Messages::new(self.layout, &self.view, self.block.log);
        let runs = match losses::indexed_runs(Files::new(&self.view, self.layout, self.block.log), segment) {
            Some(runs) => runs,
            None => self.pushed_runs(segment, restored.map_or(Seq(0), |it| it.last_seq))?,
        };
        for (partition, run) in runs {
            let known = || restored.map_or(Ok(None), |it| peek_partition(&it.state, partition));
            if range.contains(&run.place.position) && known()?.is_none_or(|(_, _, next)| run.base >= next) {
                self.save(restored, &run.header(partition), |each| {
                    drop(messages.each_readable(partition, &run, each))
                })?;
            }
        }
        Ok(())
    }

    /// The runs of a segment without an index that were pushed after this commit, or to a partition of no known queue.
    fn pushed_runs(&self, segment: FileNumber, last: Seq) -> Result<Vec<(PartitionId, Run)>, Failure> {
        let is_orphan = |id| self.gap.as_ref().is_some_and(|gap| gap.repairs.orphans.contains(&id));
        let mut runs = Vec::new();
        for found in headed(Files::new(&self.view, self.layout, self.block.log), segment)? {
            let found = found?;
            for item in Runs::new(&found.body).map_while(Result::ok) {
                let RunHeader { form, partition, base, count, bytes, packing, created, logged } = item.header;
                let position = found.position + FRAME_HEADER_BYTES as u64 + u64::from(item.position);
                let run =
                    Run { base, count, bytes, packing, created, logged, place: Place { segment, position } };
                let is_wanted = form == RunForm::Pushed && (found.header.seq > last || is_orphan(partition));
                runs.extend(is_wanted.then_some((partition, run)));
            }
        }
        Ok(runs)
    }

    /// Messages that the restored directory does not have.
    pub(super) fn messages(
        &mut self,
        restored: Option<&Directory>,
        repair: &FrameRepair,
    ) -> Result<(), Failure> {
        let (last, first) = restored.map_or((Seq(0), FileNumber(1)), |it| (it.last_seq, it.segment_end.0));
        let first = self.gap.as_ref().map_or(first, |gap| gap.before.1);
        let orphans = self.gap.as_ref().map(|gap| gap.repairs.orphans.clone()).unwrap_or_default();
        self.earlier = restored.map(Directory::messages);
        self.pending.extend(restored.into_iter().flat_map(|it| timers_by_message(&it.state).into_keys()));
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
                    self.save_damaged(restored, number, *from..*to)?;
                }
                let Some(found) = found else { break };
                self.reached = self.reached.max(found.header.seq).max(found.header.watermark);
                if found.header.kind != FrameKind::Commit {
                    continue;
                }
                for run in Runs::new(&found.body).map_while(Result::ok) {
                    // What was moved is in the restored directory, at its old place.
                    if run.header.form == RunForm::Bare
                        || (found.header.seq <= last && !orphans.contains(&run.header.partition))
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
            let path = self.layout.path(FileKind::Segment, number);
            for (from, to) in scan.damaged {
                if !self.is_named(&path, from, to) {
                    self.lose(&path, from, to, "messages");
                }
            }
        }
        for (run, entries) in repair.unidentified() {
            self.save(restored, &run, |each| {
                drop(run.messages(entries, run.base, Offset(run.end().0 - 1), each))
            })?;
        }
        self.save_strays(restored)?;
        self.nameless.retain(|_| self.saved.messages + self.contracted.messages > 0);
        // Zeros say nothing about what stood there, but the other half of the group does.
        for (seq, path, from, to) in std::mem::take(&mut self.unpaired) {
            if !self.is_named(&path, from, to) {
                self.lose(&path, from, to, &format!("the messages of seq {seq}"));
            }
        }
        Ok(self.saved.finish().and(self.contracted.finish())?)
    }
}
