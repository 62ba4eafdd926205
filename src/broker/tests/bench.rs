//! A core, a clock that stands still, and shorthands for what clients send. Every command is settled and every step
//! of time ticked, as the storage thread does.

use std::cell::Cell;
use std::sync::Arc;

use crate::broker::protocol::pop::{
    Open, Piece, Pop, PopReply, PopTarget, PopTicket, Presence, Source, StartRequest,
};
use crate::broker::protocol::settings::CoreSettings;
use crate::broker::protocol::step::{Block, Caller, Interrupt, Wait};
use crate::broker::protocol::{
    AckCall, AckItem, AckStatus, AckVerdict, Configure, PushGroup, PushItem, Reference,
};
use crate::broker::query::reads::ReadReply;
use crate::broker::query::reads::fetch::Fetched;
use crate::broker::runtime::compat::command::{Command, Reply};
use crate::broker::runtime::compat::work::{Step, Work};
use crate::broker::runtime::core::Core;
use crate::broker::staging::task::{Progress, Task};
use crate::broker::state::State;
use crate::broker::state::journal::memory::{MemoryIndex, MemoryJournal};
use crate::broker::state::journal::{Fit, Journal};
use crate::format::attribute::AttributeRecord;
use crate::format::delta::{CursorState, Delta};
use crate::format::entry::Entry;
use crate::format::id_hash;
use crate::format::record::Record;
use crate::format::row::RowRecord;
use crate::format::run::RunHeader;
use crate::index::runs::{Place, Run};
use crate::io::{Clock, IdSource, ManualClock};
use crate::types::{
    Epoch, GroupId, LeaseId, LogId, LogTime, MessageId, Offset, PartitionId, QueueId, QueueOptions,
};

/// A journal in memory whose room can be taken away.
#[derive(Default)]
pub(in crate::broker) struct Script {
    pub(in crate::broker) inner: MemoryJournal,
    /// Records that still fit; no limit if unset.
    pub(in crate::broker) room: Option<usize>,
    /// Every so many questions the open group is full, and the next one is asked of a new group; never if unset.
    pub(in crate::broker) full_every: Option<u64>,
    asked: Cell<u64>,
    /// Most bytes of records that were asked for since something was staged, or what is left of them since then.
    promised: Cell<u64>,
    is_staging: Cell<bool>,
}

impl Script {
    fn use_room(&mut self, record: &Record<'_>) {
        if let Some(room) = &mut self.room {
            *room = room.checked_sub(1).expect("staged without room");
        }
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let left = self.promised.get().checked_sub(bytes.len() as u64);
        self.promised.set(left.unwrap_or_else(|| panic!("no room was asked for {record:?}")));
        self.is_staging.set(true);
    }
}

impl Journal for Script {
    fn fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit {
        self.asked.set(self.asked.get() + 1);
        if self.full_every.is_some_and(|every| self.asked.get().is_multiple_of(every)) {
            return Fit::Later;
        }
        let before = if self.is_staging.take() { 0 } else { self.promised.get() };
        self.promised.set(before.max(delta_bytes));
        if self.room == Some(0) { Fit::Later } else { self.inner.fits(run_bytes, delta_bytes) }
    }

    fn stage(&mut self, delta: &Delta<'_>) {
        self.use_room(&Record::Delta(delta.clone()));
        self.inner.stage(delta);
    }

    fn stage_attribute(&mut self, record: &AttributeRecord) {
        self.use_room(&Record::Attribute(record.clone()));
        self.inner.stage_attribute(record);
    }

    fn stage_row(&mut self, record: &RowRecord<'_>) {
        self.use_room(&Record::Row(*record));
        self.inner.stage_row(record);
    }

    fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place {
        self.inner.stage_run(run, entries)
    }

    fn source(&self, partition: PartitionId, run: &Run) -> Source {
        self.inner.source(partition, run)
    }
}

pub(in crate::broker) struct Bench {
    pub(in crate::broker) core: Core<Script>,
    index: MemoryIndex,
    pub(in crate::broker) hands: ManualClock,
    clock: Clock,
    messages: u128,
    callers: u64,
    looked_up: usize,
    epoch: u64,
}

const LOG: LogId = LogId(77);

/// Time between two sweeps of retention: 60 seconds.
pub(in crate::broker) const SWEEP_US: u64 = 60_000_000;

pub(in crate::broker) const GROUP: &str = "g";

/// A span as (partition name, first offset, last offset).
pub(in crate::broker) type Spans = Vec<(String, u64, u64)>;

pub(in crate::broker) fn spans(reply: &PopReply) -> Spans {
    let span = |claim: &crate::broker::protocol::pop::Claim| {
        let (first, last) = (claim.pieces.first().unwrap().first.0, claim.pieces.last().unwrap().last.0);
        let mut expected = first;
        for piece in &claim.pieces {
            assert_eq!(piece.first.0, expected, "pieces are contiguous");
            assert!(
                piece.first >= piece.run.base && piece.last.0 < piece.run.base.0 + u64::from(piece.run.count)
            );
            assert!(piece.first <= piece.last);
            expected = piece.last.0 + 1;
        }
        (claim.partition_name.to_string(), first, last)
    };
    reply.claims.iter().map(span).collect()
}

pub(in crate::broker) fn span(partition: &str, first: u64, last: u64) -> Spans {
    vec![(partition.to_owned(), first, last)]
}

/// A pop of the group `g` that begins with everything: 10 messages of one partition, no waiting.
pub(in crate::broker) fn pop(queue: &str) -> Pop {
    Pop {
        ticket: PopTicket(0),
        target: PopTarget::Queue(queue.to_owned()),
        group: GROUP.to_owned(),
        batch: 10,
        partitions: 1,
        open: Open::default(),
        conflation: false,
        auto_ack: false,
        wait_us: 0,
        lease_seconds: None,
        start: StartRequest::All,
        presence: Arc::new(Presence::default()),
        looks: 0,
    }
}

pub(in crate::broker) fn pinned(queue: &str, partition: &str) -> Pop {
    let target = PopTarget::Partition { queue: queue.to_owned(), partition: partition.to_owned() };
    Pop { target, ..pop(queue) }
}

pub(in crate::broker) fn discovery(namespace: Option<&str>, task: Option<&str>) -> Pop {
    let target =
        PopTarget::Discovery { namespace: namespace.map(str::to_owned), task: task.map(str::to_owned) };
    Pop { target, ..pop("") }
}

/// The same, waiting for 20 seconds.
pub(in crate::broker) fn waiting(pop: Pop) -> Pop {
    Pop { wait_us: 20_000_000, ..pop }
}

pub(in crate::broker) fn named(group: &str, pop: Pop) -> Pop {
    Pop { group: group.to_owned(), ..pop }
}

/// An acknowledgement as HTTP reads it.
pub(in crate::broker) fn ack_item(
    partition: PartitionId,
    id: &str,
    status: AckStatus,
    lease: Option<LeaseId>,
) -> AckItem {
    AckItem {
        hash: Some(id_hash(LOG, id)),
        partition: Reference::Id(partition),
        status,
        lease: lease.map_or(Reference::Absent, Reference::Id),
        error: None,
        evidence: None,
        delivered: None,
    }
}

/// One of a piece's messages.
pub(in crate::broker) fn entry_at(piece: &Piece, offset: Offset) -> Entry<'_> {
    let Source::Memory(entries) = &piece.source else { panic!("{piece:?}") };
    let mut rest = &entries[..];
    for _ in piece.run.base.0..offset.0 {
        rest = &rest[Entry::decode(rest).unwrap().1..];
    }
    Entry::decode(rest).unwrap().0
}

fn core_over(state: State, journal: Script, clock: &Clock, epoch: u64, now: LogTime) -> Core<Script> {
    let settings = CoreSettings {
        parked_polls: 100_000,
        pop_bytes: 1 << 20,
        pop_batch: 10_000,
        pop_partitions: 64,
        pages: crate::broker::protocol::settings::PageLimits::default(),
        name_bytes: 447,
        data_dir: "data".to_owned(),
        retention_sweep_us: SWEEP_US,
        traces_bytes: 1 << 20,
        trace_retention_seconds: 604_800,
        contracts: 1000,
    };
    let ids = IdSource::seeded(clock.clone(), epoch);
    let mut core = Core::new(state, journal, settings, clock.clone(), ids, Epoch(epoch), now);
    core.set_queue_defaults(crate::broker::protocol::settings::QueueDefaults::default());
    core
}

impl Bench {
    pub(in crate::broker) fn new() -> Bench {
        let (clock, hands) = Clock::manual(0, 1_800_000_000_000_000);
        let core = core_over(State::default(), Script::default(), &clock, 1, LogTime(1_000_000_000));
        Bench {
            core,
            index: MemoryIndex::default(),
            hands,
            clock,
            messages: 0,
            callers: 0,
            looked_up: 0,
            epoch: 1,
        }
    }

    /// Starts the daemon again over the same log, after so many seconds of log time.
    pub(in crate::broker) fn restart(self, seconds: u64) -> Bench {
        let now = self.core.now.plus_seconds(seconds);
        let epoch = self.epoch + 1;
        let core = core_over(self.core.state, self.core.journal, &self.clock, epoch, now);
        Bench { core, epoch, ..self }
    }

    /// Starts the daemon again with what its log says.
    pub(in crate::broker) fn recover(self) -> Bench {
        let (now, state) = (self.core.now, self.core.journal.inner.replay());
        let epoch = self.epoch + 1;
        let core = core_over(state, self.core.journal, &self.clock, epoch, now);
        Bench { core, index: MemoryIndex::default(), epoch, ..self }
    }

    pub(in crate::broker) fn pass_us(&mut self, us: u64) {
        self.hands.advance_us(us);
        self.core.now = self.core.now.plus_us(us);
        self.core.tick();
        self.look_up_wanted();
        self.sweep();
    }

    /// Sweeps until there is nothing more to do now, as the storage thread does step by step.
    pub(in crate::broker) fn sweep(&mut self) {
        self.index.seal(&mut self.core);
        loop {
            self.core.sweep();
            self.core.settle();
            self.look_up_wanted();
            if self.core.sweep_due().is_none_or(|due| due > self.core.now) {
                return;
            }
        }
    }

    pub(in crate::broker) fn pass_ms(&mut self, ms: u64) {
        self.pass_us(ms * 1000);
    }

    /// Lookups that were answered for commands so far.
    pub(in crate::broker) fn looked_up(&self) -> usize {
        self.looked_up
    }

    pub(in crate::broker) fn step(&mut self, work: Work) -> (Caller, Step) {
        self.callers += 1;
        let caller = Caller(self.callers);
        (caller, self.step_as(caller, work))
    }

    fn step_as(&mut self, caller: Caller, mut work: Work) -> Step {
        self.index.seal(&mut self.core);
        loop {
            let step = self.core.execute(caller, &mut work);
            self.core.settle();
            self.look_up_wanted();
            match step {
                Step::Blocked(Block::Index(lookups)) => {
                    self.looked_up += lookups.len();
                    self.index.answer(&mut self.core, &lookups);
                }
                Step::Blocked(Block::Yield) => {}
                Step::Blocked(Block::Room) if self.core.journal.full_every.is_some() => {}
                step => return step,
            }
        }
    }

    /// Repeats a step until it is no longer blocked.
    pub(in crate::broker) fn drive<T>(
        &mut self,
        mut step: impl FnMut(&mut Core<Script>) -> Result<T, Interrupt>,
    ) -> T {
        self.index.seal(&mut self.core);
        loop {
            let result = step(&mut self.core);
            self.core.settle();
            match result {
                Ok(output) => return output,
                Err(Interrupt::Blocked(Wait::Index(lookups))) => self.index.answer(&mut self.core, &lookups),
                Err(Interrupt::Blocked(Wait::Yield)) => {}
                Err(other) => panic!("{other:?}"),
            }
        }
    }

    pub(in crate::broker) fn run_task<T: Task>(&mut self, mut task: T) -> T::Output {
        self.drive(|core| core.run_step(&mut task))
    }

    pub(in crate::broker) fn run_spawned(&mut self) {
        while let Some(mut task) = self.core.take_spawned() {
            self.drive(|core| match core.step_task(&mut task) {
                Progress::Blocked(block) => Err(block.into()),
                _ => Ok(()),
            });
        }
    }

    /// Lets fetches that waited go on; those that are done, with what they found.
    pub(in crate::broker) fn resumed(&mut self) -> Vec<(Caller, Vec<Fetched>)> {
        let mut done = Vec::new();
        while let Some((caller, work)) = self.core.resumed.pop_front() {
            match self.step_as(caller, work) {
                Step::Done(Reply::Read(ReadReply::Fetch(found))) => done.push((caller, found)),
                Step::Parked => {}
                other => panic!("{other:?}"),
            }
        }
        done
    }

    fn look_up_wanted(&mut self) {
        while !self.core.wanted.is_empty() {
            let lookups = std::mem::take(&mut self.core.wanted);
            self.index.answer(&mut self.core, &lookups);
            self.core.settle();
        }
    }

    pub(in crate::broker) fn done(&mut self, command: Command) -> Reply {
        match self.step(Work::new(command)).1 {
            Step::Done(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::broker) fn silent(&mut self, command: Command) {
        assert!(matches!(self.step(Work::new(command)).1, Step::Silent));
    }

    /// A pop that is answered at once.
    pub(in crate::broker) fn pop(&mut self, pop: Pop) -> PopReply {
        match self.done(Command::Pop(pop)) {
            Reply::Pop(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::broker) fn spans(&mut self, pop: Pop) -> Spans {
        spans(&self.pop(pop))
    }

    /// A pop that parks.
    pub(in crate::broker) fn park(&mut self, mut pop: Pop) -> Caller {
        pop.ticket = PopTicket(self.callers + 1);
        match self.step(Work::new(Command::Pop(pop))) {
            (caller, Step::Parked) => caller,
            (_, other) => panic!("{other:?}"),
        }
    }

    /// Answers of parked polls since the last call.
    pub(in crate::broker) fn answers(&mut self) -> Vec<(Caller, PopReply)> {
        let answers = self.core.answers.drain(..);
        let pops = answers.map(|(caller, reply)| match reply {
            Reply::Pop(reply) => (caller, reply),
            other => panic!("{other:?}"),
        });
        pops.collect()
    }

    /// The same as spans.
    pub(in crate::broker) fn served(&mut self) -> Vec<(Caller, Spans)> {
        self.answers().iter().map(|(caller, reply)| (*caller, spans(reply))).collect()
    }

    /// Messages of one push to one partition, with payloads of so many bytes; the group and their transaction ids.
    pub(in crate::broker) fn group_of(
        &mut self,
        queue: &str,
        partition: &str,
        sizes: &[usize],
    ) -> (PushGroup, Vec<String>) {
        let names: Vec<String> =
            (self.messages + 1..).take(sizes.len()).map(|number| format!("t{number}")).collect();
        (self.group_named(queue, partition, sizes, &names), names)
    }

    pub(in crate::broker) fn group_named(
        &mut self,
        queue: &str,
        partition: &str,
        sizes: &[usize],
        names: &[impl AsRef<str>],
    ) -> PushGroup {
        let mut group =
            PushGroup { queue: queue.to_owned(), partition: partition.to_owned(), ..PushGroup::default() };
        for (size, name) in sizes.iter().zip(names) {
            self.messages += 1;
            let (name, id) = (name.as_ref(), MessageId(self.messages));
            let hash = id_hash(LOG, name);
            let payload = vec![b'1'; *size];
            let transaction_id = name.into();
            Entry { id, hash, transaction_id, trace: None, producer: None, payload: &payload }
                .encode(&mut group.entries);
            let end = u32::try_from(group.entries.len()).unwrap();
            group.items.push(PushItem { id, hash, minted: false, repeat_of: None, end });
        }
        group
    }

    /// One push of small messages with these transaction ids.
    pub(in crate::broker) fn push_named(&mut self, queue: &str, partition: &str, names: &[&str]) {
        let group = self.group_named(queue, partition, &vec![1; names.len()], names);
        assert!(matches!(self.done(Command::Push(vec![group])), Reply::Push(_)));
    }

    pub(in crate::broker) fn push_sized(
        &mut self,
        queue: &str,
        partition: &str,
        sizes: &[usize],
    ) -> Vec<String> {
        let (group, names) = self.group_of(queue, partition, sizes);
        assert!(matches!(self.done(Command::Push(vec![group])), Reply::Push(_)));
        names
    }

    /// One push of so many small messages; their transaction ids.
    pub(in crate::broker) fn push(&mut self, queue: &str, partition: &str, count: usize) -> Vec<String> {
        self.push_sized(queue, partition, &vec![1; count])
    }

    /// One acknowledgement that succeeds.
    pub(in crate::broker) fn ack_as(
        &mut self,
        group: &str,
        partition: PartitionId,
        id: &str,
        status: AckStatus,
        lease: Option<LeaseId>,
    ) -> AckVerdict {
        let verdict = self.try_ack(group, partition, id, status, lease);
        assert!(verdict.success(), "{verdict:?}");
        verdict
    }

    /// One acknowledgement.
    pub(in crate::broker) fn try_ack(
        &mut self,
        group: &str,
        partition: PartitionId,
        id: &str,
        status: AckStatus,
        lease: Option<LeaseId>,
    ) -> AckVerdict {
        self.try_acks(group, vec![ack_item(partition, id, status, lease)])[0]
    }

    /// Acknowledgements of one call.
    pub(in crate::broker) fn try_acks(&mut self, group: &str, items: Vec<AckItem>) -> Vec<AckVerdict> {
        match self.done(Command::Ack(AckCall { group: group.to_owned(), items })) {
            Reply::Ack(verdicts) => verdicts,
            other => panic!("{other:?}"),
        }
    }

    /// One acknowledgement of the group `g` under the lease of a pop of one partition.
    pub(in crate::broker) fn ack(&mut self, reply: &PopReply, id: &str, status: AckStatus) -> AckVerdict {
        self.ack_as(GROUP, reply.claims[0].partition, id, status, reply.lease)
    }

    /// Completes every claim of a pop of `group`.
    pub(in crate::broker) fn complete(&mut self, group: &str, reply: &PopReply) {
        for claim in &reply.claims {
            let piece = claim.pieces.last().unwrap();
            let hash = entry_at(piece, piece.last).hash;
            let item = AckItem {
                hash: Some(hash),
                partition: Reference::Id(claim.partition),
                status: AckStatus::Completed,
                lease: Reference::Id(reply.lease.unwrap()),
                error: None,
                evidence: None,
                delivered: None,
            };
            let call = AckCall { group: group.to_owned(), items: vec![item] };
            let Reply::Ack(verdicts) = self.done(Command::Ack(call)) else { panic!() };
            assert!(verdicts[0].success() && verdicts[0].lease_released, "{verdicts:?}");
        }
    }

    /// Says this about the first message of every claim of a pop of `group`.
    pub(in crate::broker) fn settle_first(&mut self, group: &str, reply: &PopReply, status: AckStatus) {
        for claim in &reply.claims {
            let hash = entry_at(&claim.pieces[0], claim.pieces[0].first).hash;
            let lease = Reference::Id(reply.lease.unwrap());
            let partition = Reference::Id(claim.partition);
            let item = AckItem {
                hash: Some(hash),
                partition,
                status,
                lease,
                error: None,
                evidence: None,
                delivered: None,
            };
            let call = AckCall { group: group.to_owned(), items: vec![item] };
            let Reply::Ack(verdicts) = self.done(Command::Ack(call)) else { panic!() };
            assert!(verdicts[0].success(), "{verdicts:?}");
        }
    }

    pub(in crate::broker) fn configure(&mut self, change: Configure) {
        assert!(matches!(self.done(Command::Configure(change)), Reply::Configure(_)));
    }

    /// Creates a queue, or changes it as an operator does.
    pub(in crate::broker) fn options(&mut self, queue: &str, change: impl FnOnce(&mut Configure)) {
        let mut configure = Configure { queue: queue.to_owned(), ..Configure::default() };
        change(&mut configure);
        self.configure(configure);
    }

    pub(in crate::broker) fn delete(&mut self, queue: &str) {
        assert!(matches!(
            self.done(Command::DeleteQueue { queue: queue.to_owned(), force: false }),
            Reply::DeleteQueue(true)
        ));
    }

    pub(in crate::broker) fn effective(&self, queue: &str) -> QueueOptions {
        self.core.state.queue_named(queue).unwrap().options.clone()
    }

    pub(in crate::broker) fn partition(&self, queue: &str, partition: &str) -> PartitionId {
        let state = &self.core.state;
        state.queue_named(queue).unwrap().partitions.get(&state.partitions, partition).unwrap()
    }

    pub(in crate::broker) fn registered(&self, queue: &str, group: &str) -> Option<GroupId> {
        self.core.state.queue_named(queue)?.groups.get(group).copied()
    }

    /// A queue and one of its groups, if they are there.
    pub(in crate::broker) fn registered_if(&self, queue: &str, group: &str) -> Option<(QueueId, GroupId)> {
        let queue = self.core.state.queue_named(queue)?;
        Some((queue.id, *queue.groups.get(group)?))
    }

    pub(in crate::broker) fn cursor(&self, queue: &str, partition: &str, group: &str) -> CursorState {
        let key = (self.partition(queue, partition), self.registered(queue, group).unwrap());
        self.core.state.cursors.get(&key).unwrap()
    }

    /// Records staged so far.
    pub(in crate::broker) fn records(&self) -> usize {
        self.core.journal.inner.records.len()
    }

    pub(in crate::broker) fn records_of(&self, kind: &str) -> usize {
        self.core.journal.inner.records.iter().filter(|record| record.starts_with(kind)).count()
    }
}
