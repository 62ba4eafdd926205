//! Everything the broker knows, changed by `apply` and `apply_run` alone.
//!
//! Invariants:
//! - Absolute records: applying one twice is the same as applying it once.
//! - `touched` names every partition (and group) whose visibility may have changed since it was last drained, so
//!   that no path to visibility can forget to wake a waiter.
//!
//! Must not: decide anything.

pub(crate) mod age;
mod apply;
pub(crate) mod archive_shares;
pub(crate) mod attributes;
pub(super) mod audiences;
pub(super) mod consumers;
pub(crate) mod cursors;
mod dropped;
pub(crate) mod gap_replay;
mod graveyard;
mod groups;
pub(crate) mod inventory;
pub(crate) mod journal;
pub(super) mod key_ranges;
mod leases;
pub(crate) mod ledger;
pub(crate) mod letters;
pub(crate) mod lost_settings;
mod machine;
pub(super) mod memory;
pub(crate) mod names;
mod partitions;
pub(super) mod policies;
mod queues;
mod registration;
pub(crate) mod rows;
pub(super) mod slack;
mod snapshot;
pub(crate) mod store;
pub(crate) mod usage;

use std::collections::BTreeMap;

use comb_storage::engine::Impossible;
use comb_storage::format::attribute::{FirstOffset, Owner};
use comb_storage::format::subscription::Subscription;
use comb_storage::index::{Index, RunsFrom};
use comb_storage::types::{GroupId, LogId, LogTime, Offset, PartitionId, QueueId, WallTime};
use hashbrown::{DefaultHashBuilder, HashMap};
use indexmap::IndexMap;

use self::age::AgeClock;
pub use self::age::is_limited;
pub use self::archive_shares::{ArchiveShares, Round};
pub(crate) use self::attributes::Attributes;
use self::cursors::Cursors;
use self::dropped::DroppedSegments;
pub use self::gap_replay::{
    GapRepairs, GapReplay, follows_messages, previous_parity, repeated_records, restricted_messages,
    timers_by_message,
};
use self::graveyard::Grave;
pub use self::groups::{Group, Groups};
pub use self::inventory::{
    QueuePart, groups_of, has_reused_name, is_matched, lost_from, only_recipient, other_shards, own_shard,
    pause_end, timer_prefix,
};
use self::leases::Leases;
pub use self::ledger::Ledger;
pub use self::ledger::report::{OperationReport, RetainedVersion};
pub use self::letters::{DeadLetter, DeadLetters, LetterKey};
pub use self::lost_settings::{mark_lost, suspend_expiry};
pub use self::partitions::{Partition, Partitions};
pub use self::queues::{Queue, Queues};
pub use self::rows::{Row, Usage};
pub use self::store::offline::{
    PartitionsBySegment, TableFiles, copy_tables, is_on_disk, is_stored_in, list_tables, load_contracted,
    load_letters, load_named, load_partitions, peek_partition, release_partitions,
};
pub use self::store::salvage::{expected_messages, recover_salvaging};
pub use self::usage::Tally;
use crate::traces::store::Traces;

/// A table that a checkpoint can be taken of in slices while it changes. Entries have positions: a new one goes on
/// top, and a removed one is replaced by the topmost. A walk downwards therefore meets every entry that was there
/// from its begin to its end, perhaps twice. Removal is `swap_remove`, always.
pub type Table<K, V> = IndexMap<K, V, DefaultHashBuilder>;

/// Whose visibility may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touched {
    /// Messages were appended: every group of the queue may see them.
    Partition(PartitionId),
    /// The first messages of it are gone.
    Start(PartitionId),
    /// A cursor changed.
    Cursor(PartitionId, GroupId),
    /// A queue was created, deleted or changed.
    Queue(QueueId),
    /// Messages of a queue become visible earlier or later than before.
    Delays(QueueId),
    /// A group begins elsewhere in partitions that it has not met.
    Group(QueueId, GroupId),
    /// A group is gone.
    GroupGone(GroupId),
}

/// The state, as a set of parts that each own their tables and indexes. Callers read the parts, and records change them.
#[derive(Debug)]
pub struct State {
    queues: Queues,
    groups: Groups,
    partitions: Partitions,
    cursors: Cursors,
    pub(crate) leases: Leases,
    dead_letters: DeadLetters,
    index: Index,
    traces: Traces,
    ledger: Ledger,
    attributes: Attributes,
    used_options: policies::UsedOptions,
    /// Key-value entries, timers and stream state.
    pub(super) row_tables: rows::RowTables,
    /// The partitions and dead letters that are on disk.
    pub(super) store: store::Store,
    subscriptions: BTreeMap<Subscription, WallTime>,
    /// A cache of the offsets at which groups with a start time begin. Each can be looked up again.
    seeds: HashMap<(PartitionId, GroupId), Offset>,
    dropped: DroppedSegments,
    /// The key of the last timer that was examined for the first contract of a queue with many timers. It is not stored.
    pub(super) examined_timers: BTreeMap<QueueId, Vec<u8>>,
    next_queue: QueueId,
    next_partition: PartitionId,
    next_group: GroupId,
    last_stamp: WallTime,
    /// What changed since this was drained. Bounded by the records of one command.
    pub(super) touched: Vec<Touched>,
    /// Whether a checkpoint, or the commits that were made while it was taken, are being applied.
    catching_up: bool,
    /// The newest format version that may be written; not derived from records.
    format_version: u16,
    log: LogId,
    /// The seed for hashes of names.
    seed: u64,
    /// The data of deleted queues and groups that is not freed yet.
    graveyard: Vec<Grave>,
    /// Set when a core starts; not derived from records alone.
    pub(super) age: AgeClock,
}

impl Default for State {
    fn default() -> State {
        State {
            queues: Queues::default(),
            groups: Groups::default(),
            partitions: Partitions::default(),
            cursors: Cursors::default(),
            leases: Leases::default(),
            dead_letters: DeadLetters::default(),
            index: Index::default(),
            traces: Traces::default(),
            ledger: Ledger::default(),
            attributes: Attributes::default(),
            used_options: Default::default(),
            row_tables: rows::RowTables::default(),
            store: store::Store::default(),
            subscriptions: BTreeMap::new(),
            seeds: HashMap::new(),
            dropped: DroppedSegments::default(),
            examined_timers: BTreeMap::new(),
            // Ids start at 1, because some clients treat 0 as absent.
            next_queue: QueueId(1),
            next_partition: PartitionId(1),
            next_group: GroupId(1),
            last_stamp: WallTime(0),
            touched: Vec::new(),
            catching_up: false,
            format_version: comb_storage::format::FORMAT_VERSION,
            log: LogId(0),
            seed: 0,
            graveyard: Vec::new(),
            age: AgeClock::default(),
        }
    }
}

fn impossible(text: String) -> Impossible {
    Impossible::Record(text)
}

impl State {
    /// Queues.
    pub fn queues(&self) -> &Queues {
        &self.queues
    }

    /// Consumer groups.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The partitions in memory.
    pub fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    /// The cursors of the partitions in memory, including those of deleted groups until they are freed.
    pub fn cursors(&self) -> &Cursors {
        &self.cursors
    }

    /// The dead letters in memory.
    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    /// The locations of messages, and their transaction ids.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// What consumers have recorded about messages.
    pub fn traces(&self) -> &Traces {
        &self.traces
    }

    /// Contracts, and the operations that are open or were settled recently.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Typed values attached to the log, queues, groups, partitions and cursors.
    pub fn attributes(&self) -> &Attributes {
        &self.attributes
    }

    /// When a group first asked for a queue in which it is not registered.
    pub fn subscriptions(&self) -> &BTreeMap<Subscription, WallTime> {
        &self.subscriptions
    }

    /// Next queue id.
    pub(crate) fn next_queue(&self) -> QueueId {
        self.next_queue
    }

    /// Next partition id.
    pub fn next_partition(&self) -> PartitionId {
        self.next_partition
    }

    /// Next group id.
    pub fn next_group(&self) -> GroupId {
        self.next_group
    }

    /// Newest wall time in any record; the next stamp is above.
    pub fn last_stamp(&self) -> WallTime {
        self.last_stamp
    }

    /// The index, for changes to its caches and to what is known about files, which no record describes.
    pub fn index_mut(&mut self) -> &mut Index {
        &mut self.index
    }

    /// The caller must not change the id or the name.
    pub(super) fn queue_mut(&mut self, id: QueueId) -> Option<&mut Queue> {
        self.queues.get_mut(&id)
    }

    #[cfg(test)]
    pub(super) fn partition_mut(&mut self, id: PartitionId) -> Option<&mut Partition> {
        self.partitions.get_mut(&id)
    }

    pub(super) fn set_examined_timer(&mut self, queue: QueueId, key: Vec<u8>) {
        self.examined_timers.retain(|queue, _| self.queues.contains_key(queue));
        self.examined_timers.insert(queue, key);
    }

    /// Identity of the log.
    #[must_use]
    pub fn log(&self) -> LogId {
        self.log
    }

    /// A queue by name.
    #[must_use]
    pub fn queue_named(&self, name: &str) -> Option<&Queue> {
        self.queues.get(&self.queues.id_of(name)?)
    }

    /// The runs of a partition from the one that holds `offset`, or the first one behind it. Ends with a lookup where
    /// the rows are not in memory.
    #[must_use]
    pub fn runs<'a>(&'a self, partition: &'a Partition, offset: Offset) -> RunsFrom<'a> {
        self.index.runs(partition.id, &partition.spans, offset)
    }

    /// Whether the id of a message that was appended at `logged` to `offset` is still known to acknowledgements: it is
    /// for the queue's horizon, and beyond that for as long as a cursor or a live lease has yet to pass it.
    ///
    /// A group that has not met the partition counts with the place where it would begin. Without any group, ids are
    /// known as long as their messages are there: whoever comes first must be able to acknowledge them.
    #[must_use]
    pub(crate) fn knows_id(
        &self,
        partition: &Partition,
        offset: Offset,
        logged: LogTime,
        now: LogTime,
    ) -> bool {
        let Some(queue) = self.queues.get(&partition.queue) else { return false };
        if logged >= now.minus_seconds(queue.options.id_horizon_seconds()) {
            return true; // the usual case, before every cursor is looked at
        }
        // A live lease counts even if retention has removed its messages.
        let is_leased = |group: &GroupId| {
            let cursor = self.cursors.get(&(partition.id, *group)).filter(|cursor| cursor.next <= offset);
            cursor.and_then(|cursor| cursor.lease).is_some_and(|lease| lease.expires >= now)
        };
        // While a start position needs a lookup, nothing is forgotten.
        offset >= self.first_needed(queue, partition).unwrap_or(Offset(0))
            || queue.groups.values().any(is_leased)
    }

    /// If the index rows take more than `most` bytes, drops some that index files also hold. Returns whether more can go.
    pub fn evict_rows(&mut self, most: u64) -> bool {
        self.index.evict(most, |partition, see| {
            if let Some(partition) = self.partitions.get_mut(&partition) {
                see(&mut partition.spans);
            }
        })
    }

    /// Makes every later stamp exceed this one.
    pub fn note_stamp(&mut self, stamp: WallTime) {
        self.last_stamp = self.last_stamp.max(stamp);
    }

    /// The groups that have dead letters, deleted ones included: of one queue, or of all.
    pub(crate) fn groups_with_letters(&self, queue: Option<QueueId>) -> impl Iterator<Item = &Group> {
        let known = queue.and_then(|queue| self.queues.get(&queue));
        let own = known.into_iter().flat_map(|queue| queue.groups.values());
        let all = self.groups.values().filter(move |_| queue.is_none());
        let retired = self
            .groups
            .retired()
            .values()
            .filter(move |group| queue.is_none_or(|queue| queue == group.queue));
        own.filter_map(|group| self.groups.get(group))
            .chain(all)
            .chain(retired)
            .filter(|group| group.letters > 0)
    }

    /// Whether the log and checkpoints may contain records of this format version. It is always true on a
    /// single node and up to `OLDEST_CLUSTER_VERSION`, and never becomes false again.
    pub(crate) fn allows_format(&self, version: u16) -> bool {
        version <= self.format_version
    }

    /// Limits a cluster member to the version that the cluster has committed.
    pub(crate) fn set_format_version(&mut self, version: u16) {
        self.format_version = version;
    }

    /// Whether a client may have stored offsets of this queue.
    pub(crate) fn is_fetched(&self, queue: &Queue) -> bool {
        queue.is_read_by_offset || self.attributes.get::<FirstOffset>(Owner::Queue(queue.id)).is_some()
    }

    /// The offset at which a partition starts if it is created now.
    pub(crate) fn first_offset(&self, queue: QueueId, partition: &str) -> Offset {
        self.attributes
            .get::<FirstOffset>(FirstOffset::key(queue, partition))
            .map_or(Offset(0), |first| first.0)
    }
}

#[cfg(test)]
pub(super) mod tests;
