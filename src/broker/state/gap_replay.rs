//! Applies the commits that follow a lost one to a state, for `combctl salvage` (`docs/adr/0109`).
//!
//! The next commit usually repeats what a damaged one had defined. Where it does not, most later records still apply as they are,
//! because they are absolute. The others show what the lost commit must have done:
//! - An unknown queue, group or partition was created there. Unless a later record names it, it gets the name `salvaged-ID`.
//! - A name that is in use was given up there.
//! - Missing offsets were appended there, if a later run follows them or a record names them. They become placeholders, which
//!   read as corrupt messages. Otherwise a new message would get such an offset, and that record would apply to it.
//! - An unknown partition whose messages are operations is an archive of the ledger.
//! - A copy in a dead-letter partition that no record names lost its dead letter there. It gets a new one, unless
//!   later commits have removed as many unknown dead letters of its group as there are such copies.
//!
//! The lost commit can also have confirmed or parked an operation, and nothing shows which. A cursor therefore stays
//! before the first operation that has no outcome in this state.
//!
//! All commits are applied like a single one: first their records, then their runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use comb_storage::engine::Machine as _;
use comb_storage::format::attribute::id_times::IdTimes;
use comb_storage::format::attribute::{
    AttributeRecord, Audience, ContractVersion, KeyChange, Owner, Parity, PreviousCommit, RestoredTimers,
};
use comb_storage::format::delta::{
    Cause, CursorDelta, CursorState, DeadLetterDef, Delta, GroupDef, PartitionDef, QueueDef, StartPolicy,
};
use comb_storage::format::entry::Entry;
use comb_storage::format::envelope::KeyId;
use comb_storage::format::ledger::{Effect, LedgerDelta, Operation, Place as MessagePlace, Settlement};
use comb_storage::format::record::{Record, Records};
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::run::{Packing, RunForm, RunHeader};
use comb_storage::format::stream::{Query, StateId, name_key, query_key};
use comb_storage::format::timer::Timer;
use comb_storage::index::Place;
use comb_storage::types::{
    BLOCK_BYTES, DEFAULT_PARTITION, DeadLetterId, FileNumber, GroupId, IdHash, LogTime, MessageId, Offset,
    PartitionId, QueueId, QueueOptions, SALVAGED_PREFIX, WallTime,
};

use super::State;
use super::key_ranges::change_at;
use super::ledger::archive_options;
use super::rows::Row;
use super::store::offline::load_named;

/// The partition of the dead letters whose records are lost.
const LETTERS_PARTITION: &str = "salvaged-dead-letters";

/// What the replay had to make up or leave out.
#[derive(Debug, Default)]
pub struct GapRepairs {
    /// Each queue and group whose name is lost, in words.
    pub renamed: Vec<String>,
    /// Each group whose start is lost, in words.
    pub restarted: Vec<String>,
    /// Each group whose contract was created or changed in a lost commit, in words. These groups are paused.
    pub outdated_contracts: Vec<String>,
    /// The queues that have later encrypted messages, but whose option `encryptionEnabled` is off.
    pub unencrypted: BTreeSet<String>,
    /// The state has stream queries, or later commits have state of lost ones.
    pub has_streams: bool,
    /// The number of partitions whose name is lost.
    pub renamed_partitions: u64,
    /// The number of dead letters whose partition and reason are lost.
    pub dead_letters: u64,
    /// How many of those dead letters a later commit has removed. It is unknown which ones.
    pub removed_letters: u64,
    /// The number of records and runs that contradict the state, and are left out.
    pub skipped: u64,
    /// The partitions whose queue is unknown. Their messages are not in the state.
    pub orphans: BTreeSet<PartitionId>,
    /// The first partition id that was unused before the gap, and the later ones that the replay has defined or deleted.
    known_partitions: (PartitionId, BTreeSet<PartitionId>),
    /// The messages that were acknowledged, and that a transaction which has lost its messages can have had as its input.
    pub inputs: BTreeMap<(PartitionId, GroupId), Range<Offset>>,
    /// The segments that need placeholders in their index.
    pub placeholders: BTreeSet<FileNumber>,
}

impl GapRepairs {
    /// Whether a partition has existed in the state, so that its absence shows that it was deleted.
    #[must_use]
    pub fn has_known(&self, partition: PartitionId) -> bool {
        partition < self.known_partitions.0 || self.known_partitions.1.contains(&partition)
    }
}

/// Call `foresee` and then `record` for all readable records in order, then `run` for all readable runs in order, and then `finish`.
pub struct GapReplay<'a> {
    state: &'a mut State,
    /// The ids that were unused before the gap.
    first: (QueueId, GroupId, PartitionId),
    /// What any later record says about the queues and groups that are newer than the gap.
    queue_names: BTreeMap<QueueId, String>,
    group_names: BTreeMap<GroupId, (QueueId, String, Option<StartPolicy>)>,
    /// The later ids that a record or this replay has defined.
    queues: BTreeSet<QueueId>,
    groups: BTreeSet<GroupId>,
    partitions: BTreeSet<PartitionId>,
    /// The made-up partitions that have no run yet, so that their first offset is unknown.
    unstarted: BTreeSet<PartitionId>,
    /// For each partition, the offset up to which records show that it had messages.
    reach: BTreeMap<PartitionId, Offset>,
    /// The highest version of each group's contract that a later operation cites.
    cited: BTreeMap<GroupId, u32>,
    /// The groups that had an open operation without a contract.
    uncontracted: BTreeSet<GroupId>,
    /// The copies that a dead letter's record has named.
    copies: BTreeSet<(PartitionId, Offset)>,
    /// The time of the last stamp before the gap, and the dead letters that records have defined since.
    letters: (WallTime, BTreeSet<DeadLetterId>),
    /// For each group, the dead letters that this replay has made up, and the number of unknown ones that records have removed.
    lost_letters: BTreeMap<GroupId, (Vec<DeadLetterId>, usize)>,
    /// The queues that have later pushes in partitions that are named like automatic ones.
    spread: BTreeSet<QueueId>,
    /// The timers that are pending after all records.
    timers: Option<HashMap<MessageId, Vec<u8>>>,
    repairs: GapRepairs,
}

/// The records of the previous commit that this record repeats, and whether they are all of them.
#[must_use]
pub fn repeated_records<'a>(record: &'a Record<'_>) -> Option<(Records<'a>, bool)> {
    let Record::Attribute(attribute) = record else { return None };
    attribute.value::<PreviousCommit>().map(|it| (Records::new(&it.records), it.is_whole))
}

/// The parity of the previous commit's records, if this record has it.
#[must_use]
pub fn previous_parity<'a>(record: &'a Record<'_>) -> Option<&'a Parity> {
    let Record::Attribute(attribute) = record else { return None };
    attribute.value::<PreviousCommit>()?.parity.as_ref()
}

/// Whether this record says that the previous commit has stored messages.
#[must_use]
pub fn follows_messages(record: &Record<'_>) -> bool {
    matches!(record, Record::Attribute(it) if it.value::<PreviousCommit>().is_some_and(|it| it.has_messages))
}

/// The row keys of the pending timers, by the id of their message. A schedule has none.
#[must_use]
pub fn timers_by_message(state: &State) -> HashMap<MessageId, Vec<u8>> {
    let pair = |row: &Row| {
        let timer = Timer::decode(row.key(), row.value()).ok().filter(|it| it.recurrence.is_none())?;
        Some((Entry::decode(timer.entry).ok()?.0.id, row.key().to_vec()))
    };
    state.rows(Space::Timers).scan(&[], None).filter_map(pair).collect()
}

/// The replayed messages that this record restricts to one group, and that group.
#[must_use]
pub fn restricted_messages(record: &Record<'_>) -> Option<(PartitionId, Range<Offset>, String)> {
    let Record::Attribute(attribute) = record else { return None };
    let (Owner::Partition(partition), audience) = (attribute.key.owner, attribute.value::<Audience>()?)
    else {
        return None;
    };
    Some((partition, Offset(attribute.key.id.try_into().ok()?)..audience.end, audience.group.to_string()))
}

fn made_up_name(id: impl std::fmt::Display) -> String {
    format!("{SALVAGED_PREFIX}{id}")
}

impl<'a> GapReplay<'a> {
    /// `state` has all commits before the first lost one.
    pub fn new(state: &'a mut State) -> GapReplay<'a> {
        GapReplay {
            first: (state.next_queue, state.next_group, state.next_partition),
            letters: (state.last_stamp, BTreeSet::new()),
            lost_letters: BTreeMap::new(),
            state,
            queue_names: BTreeMap::new(),
            group_names: BTreeMap::new(),
            queues: BTreeSet::new(),
            groups: BTreeSet::new(),
            partitions: BTreeSet::new(),
            unstarted: BTreeSet::new(),
            reach: BTreeMap::new(),
            cited: BTreeMap::new(),
            uncontracted: BTreeSet::new(),
            copies: BTreeSet::new(),
            spread: BTreeSet::new(),
            timers: None,
            repairs: GapRepairs::default(),
        }
    }

    /// Notes the names in a record, which earlier records may need.
    pub fn foresee(&mut self, record: &Record<'_>) {
        let (queue, group) = match record {
            Record::Delta(Delta::Queue(def)) => (Some((def.queue, def.name)), None),
            Record::Delta(Delta::Group(def)) => {
                (None, Some((def.group, def.queue, def.name, Some(def.start))))
            }
            Record::Attribute(attribute) => {
                let Some(it) = attribute.value::<ContractVersion>() else { return };
                (Some((it.queue_id, &*it.queue)), Some((it.def.group, it.queue_id, &*it.group, None)))
            }
            _ => return,
        };
        if let Some((id, name)) = queue.filter(|it| it.0 >= self.first.0) {
            self.queue_names.entry(id).or_insert_with(|| name.to_owned());
        }
        if let Some((id, queue, name, start)) = group.filter(|it| it.0 >= self.first.1) {
            let known = self.group_names.entry(id).or_insert_with(|| (queue, name.to_owned(), start));
            known.2 = known.2.or(start);
        }
    }

    /// Notes the messages that are leased when a commit is lost, because it can have acknowledged any of them.
    pub fn note_lost_commit(&mut self) {
        for key in self.state.all_leased_cursors().copied().collect::<Vec<_>>() {
            let end = self.state.resident_cursor(key).and_then(|it| it.lease).map(|it| it.end.next());
            end.into_iter().for_each(|end| self.note_input(key, end));
        }
    }

    /// Notes the messages that a record passes in a commit that has lost its messages. Call it before `record`.
    pub fn note_halved_commit(&mut self, record: &Record<'_>) {
        if let Record::Delta(Delta::Cursor(cursor)) = record
            && matches!(cursor.cause, Cause::Ack | Cause::Nack | Cause::Seek)
        {
            self.note_input((cursor.partition, cursor.group), cursor.state.next);
        }
    }

    fn note_input(&mut self, key: (PartitionId, GroupId), end: Offset) {
        let start = self.state.resident_cursor(key).map_or(Offset(0), |it| it.next);
        let known = self.repairs.inputs.entry(key).or_insert(start..end);
        *known = known.start.min(start)..known.end.max(end);
    }

    /// Applies a record, after whatever it needs of the lost commits.
    pub fn record(&mut self, record: &Record<'_>) {
        if let Record::Attribute(attribute) = record {
            match attribute.key.owner {
                Owner::Queue(queue) => self.need_queue(queue),
                Owner::Group(group) => self.need_named_group(group),
                Owner::Partition(partition) => {
                    let restricted = attribute.value::<Audience>().map(|it| it.end);
                    let end = restricted.or(attribute.value::<RestoredTimers>().map(|it| it.0));
                    end.into_iter().for_each(|end| self.note_reach(partition, end));
                }
                _ => {}
            }
        }
        match record {
            Record::Delta(delta) => self.delta(delta),
            Record::Row(row) if row.value.is_some() && self.is_state_of_lost_query(row) => {
                self.repairs.has_streams = true;
                self.repairs.skipped += 1;
            }
            other => self.repairs.skipped += u64::from(self.state.apply_record(other).is_err()),
        }
        self.state.forget_notes();
    }

    /// Whether the lost commit has registered or reset the query that a row belongs to.
    fn is_state_of_lost_query(&self, row: &RowRecord<'_>) -> bool {
        let Some((id, ..)) = StateId::split(row.key).filter(|_| row.space == Space::Streams) else {
            return false;
        };
        let rows = self.state.rows(Space::Streams);
        let query = rows.get(&name_key(id.query)).and_then(|name| rows.get(&query_key(name.value())));
        query.and_then(|it| Query::decode(it.value()).ok()).is_none_or(|query| query.state != id)
    }

    fn apply(&mut self, delta: &Delta<'_>) -> bool {
        let is_applied = self.state.apply(delta).is_ok();
        self.repairs.skipped += u64::from(!is_applied);
        is_applied
    }

    fn delta(&mut self, delta: &Delta<'_>) {
        match delta {
            Delta::Queue(def) => {
                self.free_queue_name(def.name, def.queue);
                self.queues.insert(def.queue);
            }
            Delta::Group(def) => {
                self.need_queue(def.queue);
                self.free_group_name(def);
                self.groups.insert(def.group);
            }
            Delta::Partition(def) => return self.define_partition(def),
            Delta::Cursor(cursor) => {
                self.need_both(cursor.partition, cursor.group);
                let leased = cursor.state.lease.map(|lease| lease.end.next());
                self.note_reach(cursor.partition, cursor.state.next.max(leased.unwrap_or_default()));
                // The lost commit may have moved it back.
                self.apply(&Delta::Cursor(CursorDelta { cause: Cause::Seek, ..*cursor }));
                return;
            }
            Delta::DeadLetter(def) => {
                self.need_both(def.partition, def.group);
                self.need_internal(def.copy_partition, def.group, false);
                self.note_reach(def.partition, def.offset.next());
                self.note_reach(def.copy_partition, def.copy_offset.next());
                self.copies.insert((def.copy_partition, def.copy_offset));
                self.letters.1.insert(def.id);
            }
            Delta::DeadLetterRemoved(id) => self.note_removal(*id),
            Delta::PartitionStart { partition, .. } if self.is_lost(*partition) => return,
            Delta::PartitionStart { partition, start } => self.note_reach(*partition, *start),
            Delta::PartitionDeleted(id) => return self.delete_partition(*id),
            // The removal of its dead letters is lost.
            Delta::GroupDeleted(id) if self.state.group_of_letters(*id).is_some_and(|it| it.letters > 0) => {
                self.repairs.skipped += 1;
                return;
            }
            // The lost commit may have had the compacted copies. A daemon drops these segments again.
            Delta::SegmentsDropped { .. } => return,
            Delta::Ledger(LedgerDelta::Passed { partition, group, next, time }) => {
                let next = self.first_unproven(*partition, *group, *next).unwrap_or(*next);
                return self.state.ledger.passed((*partition, *group), next, *time);
            }
            Delta::Ledger(LedgerDelta::Contract(def)) => self.need_named_group(def.group),
            Delta::Ledger(delta) => {
                for operation in delta.operations() {
                    self.need_queue(operation.queue);
                    self.need_group(operation.group, operation.queue);
                    operation
                        .deliveries
                        .iter()
                        .for_each(|it| self.note_reach(it.partition, it.offset.next()));
                    let cited = self.cited.entry(operation.group).or_default();
                    *cited = operation.version.max(*cited);
                    operation.lane.inspect(|lane| self.need_internal(*lane, operation.group, true));
                    if operation.settlement == Settlement::Open
                        && self.state.ledger.contract(operation.group).is_none()
                    {
                        self.uncontracted.insert(operation.group);
                    }
                }
            }
            _ => {}
        }
        self.apply(delta);
    }

    /// Whether a lost commit has created this partition, and nothing has shown its queue so far.
    #[must_use]
    pub fn is_lost(&self, id: PartitionId) -> bool {
        id >= self.first.2 && !self.partitions.contains(&id)
    }

    /// Counts the removal of a dead letter that a lost commit has created.
    fn note_removal(&mut self, id: DeadLetterId) {
        let (gap_start, defined) = &self.letters;
        if id.failure_time().0 / 1000 >= gap_start.0 / 1000
            && !defined.contains(&id)
            && self.state.letter_with_id(id).is_none()
        {
            self.lost_letters.entry(id.group()).or_default().1 += 1;
        }
    }

    fn note_reach(&mut self, partition: PartitionId, offset: Offset) {
        let reach = self.reach.entry(partition).or_default();
        *reach = offset.max(*reach);
    }

    fn free_queue_name(&mut self, name: &str, queue: QueueId) {
        if let Some(other) = self.state.queue_named(name).filter(|it| it.id != queue) {
            self.apply(&Delta::QueueDeleted(other.id));
        }
    }

    fn need_queue(&mut self, queue: QueueId) {
        if queue >= self.first.0 && self.queues.insert(queue) {
            let name = &self.queue_names.remove(&queue).unwrap_or_else(|| {
                self.repairs.renamed.push(format!("queue {:?}", made_up_name(queue)));
                made_up_name(queue)
            });
            let (created, options) = (self.state.last_stamp, (&QueueOptions::created_on_use()).into());
            self.free_queue_name(name, queue);
            self.apply(&Delta::Queue(QueueDef { queue, name, namespace: "", task: "", created, options }));
        }
    }

    fn need_named_group(&mut self, group: GroupId) {
        if let Some((queue, ..)) = self.group_names.get(&group).filter(|_| !self.groups.contains(&group)) {
            let queue = *queue;
            self.need_queue(queue);
            self.need_group(group, queue);
        }
    }

    fn need_group(&mut self, group: GroupId, queue: QueueId) {
        if group < self.first.1 || !self.groups.insert(group) {
            return;
        }
        let (name, start) =
            self.group_names.remove(&group).map(|(_, name, start)| (name, start)).unwrap_or_default();
        let def =
            GroupDef::new(group, queue, &name, start.unwrap_or(StartPolicy::All), self.state.last_stamp);
        let is_free = self.state.queues.get(&queue).is_some_and(|it| !it.groups.contains_key(def.name));
        if name.is_empty() || !is_free {
            self.rename_group(def);
        } else {
            self.apply(&Delta::Group(def));
        }
        if start.is_none() {
            self.repairs.restarted.extend(self.describe(group));
        }
    }

    fn describe(&self, group: GroupId) -> Option<String> {
        let group = self.state.groups.get(&group)?;
        Some(format!("group {:?} of queue {:?}", group.name, self.state.queues.get(&group.queue)?.name))
    }

    fn rename_group(&mut self, def: GroupDef<'_>) {
        let name = &made_up_name(def.group);
        if self.apply(&Delta::Group(GroupDef { name, ..def })) {
            let queue = self.state.queues.get(&def.queue).map_or("", |queue| &*queue.name);
            self.repairs.renamed.push(format!("group {name:?} of queue {queue:?}"));
        }
    }

    /// The other group with this name was deleted or renamed. It keeps its cursors, in case it is still in use.
    fn free_group_name(&mut self, def: &GroupDef<'_>) {
        let other = self.state.queues.get(&def.queue).and_then(|queue| queue.groups.get(def.name));
        let other =
            other.filter(|id| **id != def.group && !def.retired).and_then(|id| self.state.groups.get(id));
        if let Some(other) = other {
            let kept = GroupDef::new(other.id, other.queue, "", other.start, other.created);
            self.rename_group(GroupDef { conflating: other.conflating, ..kept });
        }
    }

    /// Makes up a partition or a group in the queue of the other one.
    fn need_both(&mut self, partition: PartitionId, group: GroupId) {
        // A failure leaves the partition unreadable, which the check of the result reports.
        let _ = self.state.will_change(partition);
        if let Some(queue) = self.state.resident(partition).map(|it| it.queue) {
            self.need_group(group, queue);
        } else if let Some(queue) = self.state.group_of_letters(group).map(|it| it.queue)
            && self.is_lost(partition)
        {
            let name = &made_up_name(partition);
            self.make_up_partition(&PartitionDef::empty(partition, queue, name, self.state.last_stamp));
            self.repairs.renamed_partitions += 1;
        }
    }

    /// Makes up a group's review partition, or the one with the copies of its dead letters.
    fn need_internal(&mut self, partition: PartitionId, group: GroupId, is_review: bool) {
        if let Some(queue) = self.state.group_of_letters(group).map(|it| it.queue)
            && self.is_lost(partition)
        {
            let name = &if is_review { made_up_name(partition) } else { String::new() };
            self.make_up_partition(&PartitionDef {
                lane_of: is_review.then_some(group),
                dead_letters_of: (!is_review).then_some(group),
                ..PartitionDef::empty(partition, queue, name, self.state.last_stamp)
            });
        }
    }

    fn make_up_partition(&mut self, def: &PartitionDef<'_>) {
        if self.apply(&Delta::Partition(def.clone())) {
            self.partitions.insert(def.partition);
            self.unstarted.insert(def.partition);
        }
    }

    fn define_partition(&mut self, def: &PartitionDef<'_>) {
        self.need_queue(def.queue);
        if let Some(group) = def.dead_letters_of.or(def.lane_of) {
            self.need_group(group, def.queue);
        } else if let Some(queue) = self.state.queues.get(&def.queue).map(|queue| queue.name.clone())
            && let Ok(Some(other)) = load_named(self.state, &queue, def.name)
        {
            self.delete_partition(other);
        }
        if self.apply(&Delta::Partition(def.clone())) {
            self.partitions.insert(def.partition);
        }
    }

    fn delete_partition(&mut self, partition: PartitionId) {
        let _ = self.state.will_change(partition);
        if let Some(start) = self.state.resident(partition).map(|it| it.next) {
            self.apply(&Delta::PartitionStart { partition, start });
            self.apply(&Delta::PartitionDeleted(partition));
        }
        self.partitions.insert(partition);
    }

    /// The first message before `next` whose operation has no outcome.
    fn first_unproven(&self, partition: PartitionId, group: GroupId, next: Offset) -> Option<Offset> {
        let ledger = &self.state.ledger;
        ledger.within(group, partition, Offset(0)..next).find_map(|(offset, operation)| {
            let is_unproven = operation.settlement == Settlement::Open
                && operation.effect != Effect::Confirmed
                && ledger.place_of(operation, partition, offset) == MessagePlace::Waiting;
            is_unproven.then_some(offset)
        })
    }

    /// Makes a lost partition an archive of the ledger, if this message of it is an operation. Call it before the first run.
    pub fn identify(&mut self, partition: PartitionId, message: &Entry<'_>) {
        let is_unnamed = self.is_lost(partition) && *message.transaction_id == *message.id.text();
        let Some(operation) = Operation::decode(message.payload).ok().filter(|_| is_unnamed) else { return };
        let (queue, created) = (self.state.next_queue, self.state.last_stamp);
        let options = (&archive_options(operation.horizon_seconds)).into();
        self.apply(&Delta::Queue(QueueDef { queue, name: "", namespace: "", task: "", created, options }));
        self.make_up_partition(&PartitionDef::empty(partition, queue, "", created));
    }

    /// Applies a run, after placeholders for the offsets that are missing before it.
    pub fn run(&mut self, run: &RunHeader, ids: &[(IdHash, MessageId)], place: Place) {
        if self.is_lost(run.partition) {
            self.repairs.orphans.insert(run.partition);
        }
        let is_pushed = run.form == RunForm::Pushed;
        self.fill(run.partition, if is_pushed { run.base } else { run.end() }, place.segment);
        // An index file does not say whether compaction has moved a run.
        let is_moved = is_pushed && self.state.resident(run.partition).is_some_and(|it| run.end() <= it.next);
        let run = &RunHeader { form: if is_moved { RunForm::Moved } else { run.form }, ..*run };
        if run.form == RunForm::Pushed {
            self.name_copies(run, ids);
            let is_automatic =
                |name: &str| name.strip_prefix(DEFAULT_PARTITION).is_some_and(|it| it.starts_with('-'));
            let partition = self.state.resident(run.partition).filter(|it| is_automatic(&it.name));
            self.spread.extend(partition.map(|it| it.queue));
        }
        match self.state.apply_run(run, ids, place) {
            Ok(_) if run.form == RunForm::Pushed => self.remove_fired(ids),
            Ok(_) => {}
            Err(_) => self.repairs.skipped += 1,
        }
        self.state.forget_notes();
    }

    /// Removes the timers of these messages, which a lost commit has fired.
    fn remove_fired(&mut self, ids: &[(IdHash, MessageId)]) {
        let timers = self.timers.get_or_insert_with(|| timers_by_message(self.state));
        for key in ids.iter().filter_map(|(_, id)| timers.remove(id)).collect::<Vec<_>>() {
            self.record(&Record::Row(RowRecord::remove(Space::Timers, &key)));
        }
    }

    /// Records the encryption key of a run after the run itself, because the lost commit may have changed the key.
    pub fn note_key(&mut self, run: &RunHeader, message: &Entry<'_>) {
        let key = KeyId::of_payload(message.payload).filter(|_| !run.packing.is_packed());
        let queue = self.state.resident(run.partition).and_then(|it| self.state.queues.get(&it.queue));
        let Some(queue) = queue.filter(|it| !it.name.is_empty()) else { return };
        if key.is_some() && !queue.options.encryption_enabled {
            self.repairs.unencrypted.insert(queue.name.to_string());
        }
        if key != self.state.key_at(run.partition, run.base) {
            self.record(&Record::Attribute(AttributeRecord::set(
                change_at(run.partition, run.base),
                KeyChange(key),
            )));
        }
    }

    /// Extends a partition to `end`, with placeholders in `segment` for the messages that it retains.
    fn fill(&mut self, id: PartitionId, end: Offset, segment: FileNumber) {
        let _ = self.state.will_change(id);
        let Some(partition) = self.state.partitions.get_mut(&id) else { return };
        if self.unstarted.remove(&id) {
            partition.start = partition.start.max(end);
        }
        partition.next = partition.next.max(partition.start.min(end));
        let (base, created, logged) = (partition.next, partition.last_created, partition.last_logged);
        let Ok(count @ 1..) = u32::try_from(end.0.saturating_sub(base.0)) else { return };
        let (form, packing) = (RunForm::Pushed, Packing::NONE);
        let run = RunHeader { form, packing, partition: id, base, count, bytes: count, created, logged };
        let ids: Vec<_> = (base.0..end.0).map(|offset| (IdHash(offset.into()), MessageId(0))).collect();
        self.name_copies(&run, &ids);
        let applied = self.state.apply_run(&run, &ids, Place { segment, position: BLOCK_BYTES as u64 });
        self.repairs.skipped += u64::from(applied.is_err());
        self.repairs.placeholders.insert(segment);
    }

    /// Adds a dead letter for each copy in a run that has none. Under a contract, the cursor stays before its message instead.
    fn name_copies(&mut self, run: &RunHeader, ids: &[(IdHash, MessageId)]) {
        let owner = self.state.resident(run.partition).and_then(|it| Some((it.queue, it.dead_letters_of()?)));
        let Some((queue, group)) = owner.filter(|(_, group)| self.state.ledger.contract(*group).is_none())
        else {
            return;
        };
        for (copy_offset, (_, id)) in (run.base.0..).map(Offset).zip(ids) {
            if !self.copies.contains(&(run.partition, copy_offset))
                && let Some(partition) = self.letters_partition(queue)
            {
                // A placeholder has no message id.
                let id = DeadLetterId(id.0 ^ (u128::from(group.0) << 64 | u128::from(copy_offset.0)));
                let is_applied = self.apply(&Delta::DeadLetter(DeadLetterDef {
                    id,
                    partition,
                    group,
                    offset: Offset(0),
                    copy_partition: run.partition,
                    copy_offset,
                    retries_used: 0,
                    error: "the reason and the partition were lost in a salvage",
                    created: run.created,
                    failed: run.created,
                }));
                self.lost_letters.entry(group).or_default().0.extend(is_applied.then_some(id));
            }
        }
    }

    fn letters_partition(&mut self, queue: QueueId) -> Option<PartitionId> {
        let name = self.state.queues.get(&queue)?.name.clone();
        if let Some(id) = load_named(self.state, &name, LETTERS_PARTITION).ok()? {
            return Some(id);
        }
        let id = self.state.next_partition;
        let def = PartitionDef::empty(id, queue, LETTERS_PARTITION, self.state.last_stamp);
        self.apply(&Delta::Partition(def)).then_some(id)
    }

    /// Keeps the partition ids up to `last` from being issued again. Call it before the first run, with the highest id of any.
    pub fn reserve(&mut self, last: PartitionId) {
        self.state.next_partition = self.state.next_partition.max(PartitionId(last.0 + 1));
    }

    /// Completes the state. `segment` is that of the last run. `lost_by` is the log time of the last commit, if any records are lost.
    #[must_use]
    pub fn finish(mut self, segment: FileNumber, lost_by: Option<LogTime>) -> GapRepairs {
        for (partition, end) in std::mem::take(&mut self.reach) {
            self.fill(partition, end, segment);
        }
        self.repairs.known_partitions = (self.first.2, self.partitions.clone());
        self.repairs.inputs.retain(|key, offsets| {
            offsets.end = offsets.end.min(self.state.resident_cursor(*key).map_or(offsets.end, |it| it.next));
            !offsets.is_empty()
        });
        for (made_up, removed) in std::mem::take(&mut self.lost_letters).into_values() {
            if removed >= made_up.len() {
                made_up.into_iter().for_each(|id| _ = self.apply(&Delta::DeadLetterRemoved(id)));
            } else {
                self.repairs.dead_letters += made_up.len() as u64;
                self.repairs.removed_letters += removed as u64;
            }
        }
        let operations = self.state.ledger.operations.from(0);
        let cursors: BTreeSet<_> = operations
            .flat_map(|(_, it)| it.deliveries.iter().map(|delivery| (delivery.partition, it.group)))
            .collect();
        for (partition, group) in cursors {
            let Some(cursor) = self.state.resident_cursor((partition, group)) else { continue };
            let unproven = self.first_unproven(partition, group, cursor.next);
            let (next, time) = (unproven.unwrap_or(cursor.next), self.state.last_stamp);
            self.state.ledger.passed((partition, group), next, time);
            if unproven.is_some() {
                let state = CursorState { next, ..CursorState::default() };
                self.apply(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Seek, state }));
            }
        }
        for (group, cited) in std::mem::take(&mut self.cited) {
            let current = self.state.ledger.current(group);
            if current.map_or(self.uncontracted.contains(&group), |def| def.version < cited) {
                self.repairs.outdated_contracts.extend(self.describe(group));
                self.state.pause_outdated(group);
            }
        }
        for queue in std::mem::take(&mut self.spread) {
            if let Some(now) = lost_by.filter(|_| self.state.queues.contains_key(&queue)) {
                self.state.search_all_auto_partitions(queue, now);
            }
        }
        // The lost commit may have recorded a fast clock of a producer. Without this record, deduplication searches everything.
        self.record(&Record::Attribute(AttributeRecord::remove::<IdTimes>(Owner::Log)));
        self.repairs.has_streams |= !self.state.rows(Space::Streams).is_empty();
        self.state.forget_notes();
        self.repairs
    }
}
