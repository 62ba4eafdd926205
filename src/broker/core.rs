//! The broker's core: the state, the journal, and how a command is carried through.
//!
//! A command may have to wait in the middle: for the next group to open (`Block::Room`) or for the bytes of a
//! message that is not in memory (`Block::Load`). It keeps what it has done and goes on from there; commands behind
//! it wait for room, and overtake it while it loads. Deciding again after a wait starts from the state as it is then.

use std::collections::VecDeque;

use hashbrown::{HashMap, HashSet};

use super::age::AgeClock;
use super::autopilot::Drains;
use super::browse::PageLimits;
use super::command::{BrokerError, Command, Piece, Reply};
use super::dead_letters::ReplayScope;
use super::evidence::Pending;
use super::id_search::RepeatedIds;
use super::inflated::InflatedRuns;
use super::journal::Journal;
use super::metering::Metering;
use super::parked::Parked;
use super::policy::{Policies, PolicyPatch};
use super::read_ahead::ReadAhead;
use super::reads::{ReadWork, Waiting};
use super::ready::Ready;
use super::retention::Retention;
use super::settled::Settled;
use super::state::{Partition, State};
use super::task::AnyTask;
use crate::engine::machine::Machine;
use crate::format::delta::Delta;
use crate::format::run::{Packing, RunForm, RunHeader};
use crate::index::runs::Run;
use crate::index::{Found, Lookup, RUNS_PER_LOOKUP};
use crate::io::{Clock, IdSource};
use crate::types::{Epoch, IdHash, LeaseId, LogTime, MessageId, Offset, PartitionId, WallTime};

/// Names who waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Caller(pub u64);

/// Limits and defaults of the core.
#[derive(Clone, Debug)]
pub struct CoreSettings {
    /// Most polls parked at once.
    pub parked_polls: u32,
    /// Most bytes of entries in one pop's answer; one message is delivered whatever its size.
    pub pop_bytes: u64,
    /// Most messages of a pop whose size the broker chooses.
    pub pop_batch: u32,
    /// Most partitions of a pop whose width the broker chooses.
    pub pop_partitions: u32,
    /// What a page of messages or dead letters may cost.
    pub pages: PageLimits,
    /// Tenant, queue and the longer of partition and group, in bytes.
    pub name_bytes: u64,
    /// Directory shown when it is full.
    pub data_dir: String,
    /// Time between two sweeps of retention, in microseconds.
    pub retention_sweep_us: u64,
    /// Memory for traces, in bytes.
    pub traces_bytes: u64,
    /// Age at which a trace goes, in seconds.
    pub trace_retention_seconds: u64,
    /// Most groups that have a contract.
    pub contracts: u32,
}

/// What a command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// Room in the next group.
    Room,
    /// Nothing: it did a bounded part of its work and lets others go first.
    Yield,
    /// What the index files say; the answers go to `Core::answer_lookup`.
    Index(Vec<Lookup>),
    /// The bytes of the run that holds this message; they are to be found in `Core::loaded` afterwards.
    Load {
        /// The partition.
        partition: PartitionId,
        /// The message.
        offset: Offset,
    },
}

/// How far a command got.
#[derive(Debug)]
pub enum Step {
    /// Done; the answer waits for durability.
    Done(Reply),
    /// Done, and nobody waits.
    Silent,
    /// A pop was parked; its answer comes through `Core::answers`. Or a fetch; it goes on through `Core::resumed`.
    Parked,
    /// Waits; call again with the same work.
    Blocked(Block),
}

/// Why something is not carried out now: an answer, or something to wait for.
pub(super) type Stop = Box<Step>;

/// Something to wait for.
pub(super) fn blocked(block: Block) -> Stop {
    Box::new(Step::Blocked(block))
}

/// Bytes of messages in a push that is light, and items of other calls.
const LIGHT_BYTES: usize = 64 << 10;
const LIGHT_ITEMS: usize = 1000;

/// A command being carried out.
#[derive(Debug)]
pub enum Work {
    /// A push.
    Push(super::push::PushWork),
    /// An ack call.
    Ack(super::ack::AckWork),
    /// A transaction.
    Transaction(super::transaction::TransactionWork),
    /// A change of a consumer group.
    Group(super::groups::GroupWork),
    /// A count of what there is.
    Survey(Box<super::survey::SurveyWork>),
    /// A read by offset or time, or of what changed.
    Read(Box<ReadWork>),
    /// A list of dead letters.
    Letters(Box<super::dead_letters::ListWork>),
    /// A removal of dead letters.
    Removal(Box<super::dead_letters::RemovalWork>),
    /// A call about contracts and operations.
    Ledger(Box<super::evidence::LedgerWork>),
    /// A message of a contracted group is to go to the lane.
    Park(super::ack::CursorKey, Offset),
    /// A page of messages.
    Browse(Box<super::browse::BrowseWork>),
    /// A search for a message.
    Message(Box<super::browse::MessageWork>),
    /// Anything that is done in one step.
    Plain(Command),
}

impl Work {
    /// Work for a command.
    #[must_use]
    pub fn new(command: Command) -> Work {
        match command {
            Command::Push(groups) => Work::Push(super::push::PushWork::new(groups)),
            Command::Ack(call) => Work::Ack(super::ack::AckWork::new(call)),
            Command::Transaction(transaction) => {
                Work::Transaction(super::transaction::TransactionWork::new(transaction))
            }
            Command::Group(change) => Work::Group(super::groups::GroupWork::new(change)),
            Command::Survey(query) => Work::Survey(Box::new(super::survey::SurveyWork::new(query))),
            Command::Read(read) => Work::Read(Box::new(ReadWork::new(read))),
            Command::DeadLetters(query) => Work::Letters(Box::new(super::dead_letters::ListWork::new(query))),
            Command::RemoveLetters(filter) => {
                Work::Removal(Box::new(super::dead_letters::RemovalWork::new(filter)))
            }
            Command::Ledger(call) => Work::Ledger(Box::new(super::evidence::LedgerWork::new(call))),
            Command::Browse(query) => Work::Browse(Box::new(super::browse::BrowseWork::new(query))),
            Command::Message(partition, hash) => {
                Work::Message(Box::new(super::browse::MessageWork::new(partition, hash)))
            }
            other => Work::Plain(other),
        }
    }

    /// Whether its memory may be kept for the moment until it is answered. What is large goes at once.
    #[must_use]
    pub fn is_light(&self) -> bool {
        match self {
            Work::Push(work) => work.bytes() <= LIGHT_BYTES,
            Work::Ack(work) => work.items() <= LIGHT_ITEMS,
            Work::Ledger(work) => work.items() <= LIGHT_ITEMS,
            _ => false,
        }
    }

    /// Whether it only looks. Whoever wants something done goes first.
    #[must_use]
    pub fn only_looks(&self) -> bool {
        matches!(self, Work::Survey(_) | Work::Letters(_) | Work::Browse(_) | Work::Message(_))
    }
}

/// The core.
pub struct Core<J> {
    /// The state.
    pub state: State,
    /// The engine.
    pub journal: J,
    /// Limits.
    pub settings: CoreSettings,
    /// Log time of this step; the storage thread sets it before each command and tick.
    pub now: LogTime,
    /// Answers that `settle` and `tick` produced for parked pops: the caller and what it gets.
    pub answers: Vec<(Caller, Reply)>,
    /// Fetches that waited and go on.
    pub resumed: VecDeque<(Caller, Work)>,
    /// Entries of runs that were loaded for a blocked command, by partition and run base. Of a packed run it is one entry,
    /// by its own offset. `Err`: unreadable.
    pub loaded: HashMap<(PartitionId, Offset), Result<bytes::Bytes, String>>,
    /// What was looked up for blocked commands and is kept nowhere else.
    pub finds: HashMap<Lookup, Found>,
    /// What has to be looked up so that parked polls can be served. No more than pairs of partition and group.
    pub wanted: Vec<Lookup>,
    /// Background tasks that the storage thread has not started yet.
    pub(super) spawned: VecDeque<AnyTask>,
    /// Cursors with a pending `SkipForeign` task.
    pub(super) skipping: HashSet<super::ack::CursorKey>,
    pub(super) policies: Policies,
    pub(super) repeated_ids: RepeatedIds,
    pub(super) ready: Ready,
    pub(super) read_ahead: ReadAhead,
    pub(super) parked: Parked,
    pub(super) waiting: Waiting,
    pub(super) retention: Retention,
    pub(super) settled: Settled,
    pub(super) evidence: Pending,
    pub(super) drains: Drains,
    pub(super) meters: Metering,
    pub(super) inflated: InflatedRuns,
    pub(super) ids: IdSource,
    clock: Clock,
    pub(super) epoch: Epoch,
    leases_minted: u64,
    /// The newest stamp; no record may have it.
    last_minted: WallTime,
}

impl<J: Journal> Core<J> {
    /// A core over a recovered state.
    #[must_use]
    pub fn new(
        mut state: State,
        journal: J,
        settings: CoreSettings,
        clock: Clock,
        ids: IdSource,
        epoch: Epoch,
        now: LogTime,
    ) -> Core<J> {
        state.age = AgeClock::start(&state, &clock, epoch, now);
        let retention = Retention::new(&state, now.plus_us(settings.retention_sweep_us));
        let mut core = Core {
            state,
            journal,
            settings,
            now,
            answers: Vec::new(),
            resumed: VecDeque::new(),
            loaded: HashMap::new(),
            finds: HashMap::new(),
            wanted: Vec::new(),
            ready: Ready::default(),
            read_ahead: ReadAhead::default(),
            spawned: VecDeque::new(),
            skipping: HashSet::new(),
            policies: Policies::default(),
            repeated_ids: RepeatedIds::default(),
            parked: Parked::default(),
            waiting: Waiting::default(),
            retention,
            settled: Settled::new(now),
            evidence: Pending::default(),
            drains: Drains::default(),
            meters: Metering::default(),
            inflated: InflatedRuns::default(),
            ids,
            clock,
            epoch,
            leases_minted: 0,
            last_minted: WallTime(0),
        };
        core.state.touched.clear();
        core.rebuild_ready();
        core
    }

    /// Carries a command on. Call `settle` afterwards.
    pub fn execute(&mut self, caller: Caller, work: &mut Work) -> Step {
        match work {
            Work::Push(work) => self.push(work),
            Work::Ack(work) => self.ack(work),
            Work::Transaction(work) => self.transaction(work),
            Work::Group(work) => self.change_groups(work),
            Work::Survey(work) => self.survey(work),
            Work::Read(work) => self.read(caller, work),
            Work::Letters(work) => self.dead_letters(work),
            Work::Removal(work) => self.remove_letters(work),
            Work::Ledger(work) => self.call_ledger(work),
            Work::Park(key, offset) => self.park_message(*key, *offset),
            Work::Browse(work) => self.browse(work),
            Work::Message(work) => self.message(work),
            Work::Plain(command) => match command {
                Command::Pop(pop) => self.pop(caller, pop),
                Command::Gone(ticket) => {
                    self.gone(*ticket);
                    Step::Silent
                }
                Command::Return { lease, only } => self.return_lease(*lease, only.as_deref()),
                Command::Extend { lease, seconds } => self.extend(*lease, *seconds),
                Command::Configure(configure) => self.configure(configure, &PolicyPatch::default()),
                Command::DeleteQueue { queue, force } => self.delete_queue(queue, *force),
                Command::Trace(trace) => self.record_trace(trace),
                Command::Traces(query) => self.list_traces(query),
                Command::TraceNames(work) => self.list_trace_names(work),
                Command::Replay(replay) => self.replay(replay, ReplayScope::Queue),
                Command::Push(_)
                | Command::Ack(_)
                | Command::Transaction(_)
                | Command::Group(_)
                | Command::Survey(_)
                | Command::Read(_)
                | Command::DeadLetters(_)
                | Command::RemoveLetters(_)
                | Command::Ledger(_)
                | Command::Browse(_)
                | Command::Message(..) => {
                    unreachable!("Work::new gives these kinds of their own")
                }
            },
        }
    }

    /// Stages a record and applies it. Under a contract a cursor does not move alone.
    pub(super) fn stage(&mut self, delta: &Delta<'_>) {
        match delta {
            Delta::Cursor(cursor) if self.state.ledger.contract(cursor.group).is_some() => {
                self.stage_contracted(cursor);
            }
            _ => self.stage_one(delta),
        }
    }

    /// Stages a record and applies it, and nothing else.
    pub(super) fn stage_one(&mut self, delta: &Delta<'_>) {
        self.follow_policies(delta);
        self.journal.stage(delta);
        if let Err(error) = self.state.apply(delta) {
            unreachable!("a staged record must apply: {error}: {delta:?}");
        }
    }

    /// Stages messages at the end of a partition and applies them; the offset of the first. `parts` are their entries,
    /// or what a packed run has in their place; `ids` has one element per message, at least one.
    pub(super) fn stage_run(
        &mut self,
        partition: PartitionId,
        packing: Packing,
        parts: &[&[u8]],
        ids: &[(IdHash, MessageId)],
    ) -> Offset {
        let created = self.stamp();
        let base = match self.state.partitions.get(&partition) {
            Some(partition) => partition.next,
            None => unreachable!("messages are staged for partitions that exist"),
        };
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let run = RunHeader {
            form: RunForm::Pushed,
            packing,
            partition,
            base,
            count: u32::try_from(ids.len()).expect("a group's messages are counted in 32 bits"),
            bytes: u32::try_from(bytes).expect("a group's bytes are counted in 32 bits"),
            created,
            logged: self.now,
        };
        self.policies.backlogs.touch(&self.state, partition);
        let place = self.journal.stage_run(&run, parts);
        if let Err(error) = self.state.apply_run(&run, ids, place) {
            unreachable!("a staged run must apply: {error}: {run:?}");
        }
        base
    }

    /// The run that holds a message, for whoever goes on with older ones: a look-up begins below it.
    pub(super) fn run_before(&self, partition: &Partition, offset: Offset) -> Result<Option<Run>, Lookup> {
        match self.state.runs(partition, offset).next().transpose() {
            Ok(run) => Ok(run.filter(|run| run.base <= offset)),
            Err(Lookup::Runs { segment, partition: id, from }) => {
                let begin = partition.spans.holding(from).map_or(from, |span| span.base);
                let below = begin.max(Offset((from.0 + 1).saturating_sub(RUNS_PER_LOOKUP.into())));
                // If that was answered already and did not reach so far, it is asked exactly.
                let is_known = self.state.index.cold.get(segment, id, below).is_some();
                Err(Lookup::Runs { segment, partition: id, from: if is_known { from } else { below } })
            }
            Err(lookup) => Err(lookup),
        }
    }

    /// Some messages of a run, and where their bytes are.
    pub(super) fn piece(&self, partition: PartitionId, run: &Run, first: Offset, last: Offset) -> Piece {
        Piece {
            run: run.header(partition),
            source: self.journal.source(partition, run),
            first,
            last,
            inflated: self.inflated.place(partition, run, first, last),
        }
    }

    /// Takes the answer to a lookup in, for whoever asks again.
    pub fn answer_lookup(&mut self, lookup: Lookup, found: Found) {
        let partition = lookup.partition();
        match (lookup, found) {
            (Lookup::Find { .. }, found @ Found::Ids(_)) => {
                self.finds.insert(lookup, found);
            }
            (Lookup::Runs { segment, .. }, Found::Runs(runs)) => {
                self.state.index.cold.insert(segment, partition, runs);
                self.rows_arrived(partition);
            }
            (Lookup::Created { time, .. }, Found::Created(offset)) => {
                self.state.seed(partition, time, offset);
                self.finds.insert(lookup, Found::Created(offset));
                self.rows_arrived(partition);
            }
            (lookup, found) => unreachable!("{found:?} is no answer to {lookup:?}"),
        }
    }

    /// A wall time above every one in any record: the clock, or one microsecond after the last stamp.
    pub(super) fn stamp(&mut self) -> WallTime {
        let last = self.last_minted.max(self.state.last_stamp);
        self.last_minted = WallTime(self.clock.wall_us().max(last.0 + 1));
        self.last_minted
    }

    /// Wall time of a moment in log time, for display.
    pub(super) fn wall_of(&self, time: LogTime) -> WallTime {
        let ahead = time.0.saturating_sub(self.now.0);
        WallTime(self.clock.wall_us().saturating_add(ahead))
    }

    /// A lease id that no other lease of this log has: a UUIDv7 whose free bits hold the epoch and a counter.
    pub(super) fn mint_lease(&mut self) -> LeaseId {
        self.leases_minted += 1;
        let ms = u128::from(self.clock.wall_us() / 1000) & 0xFFFF_FFFF_FFFF;
        let epoch = u128::from(self.epoch.0) & 0xFFFF_FFFF; // 32 bits
        let count = u128::from(self.leases_minted) & 0x3FF_FFFF_FFFF; // 42 bits
        let free = epoch << 42 | count; // 74 bits: 12 in rand_a, 62 in rand_b
        let bits = ms << 80 | 0x7 << 76 | (free >> 62) << 64 | 0b10 << 62 | (free & 0x3FFF_FFFF_FFFF_FFFF);
        LeaseId(bits)
    }

    /// The lowest fence that an owner gets: above all that were given out before for operations that memory does not have.
    pub(super) fn fence_min(&self) -> u64 {
        (self.epoch.0 << 32).max(self.evidence.fence_left + 1)
    }

    /// The error for a full disk.
    pub(super) fn storage_full(&self, free_bytes: u64) -> BrokerError {
        BrokerError::StorageFull { dir: self.settings.data_dir.clone(), free_bytes }
    }
}

/// Orders leases by when they were taken, whatever the clock said.
pub(super) fn minted_at(lease: LeaseId) -> u128 {
    (lease.0 >> 64 & 0xFFF) << 62 | (lease.0 & 0x3FFF_FFFF_FFFF_FFFF)
}
