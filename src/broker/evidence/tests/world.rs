//! What workers and relays do, at random.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::format::delta::CursorState;
use comb_storage::format::id_hash;
use comb_storage::format::ledger::Evidence;
use comb_storage::io::sim::Chance;
use comb_storage::types::{
    GroupId, LeaseId, LogId, Offset, OperationId, OwnerToken, PartitionId, QueueId, WallTime,
};

use super::provider::{Permit, Provider};
use super::rebuilt::Checkpoint;
use crate::delivery::tasks::ReturnLease;
use crate::evidence::perform::TakeSteps;
use crate::evidence::tasks::MoveToReview;
use crate::operation::step::Step as Taking;
use crate::protocol::evidence::{
    AckEvidence, Admission, Admit, Admitted, Intent, OwnerProof, StepRequest, StepVerdict,
};
use crate::protocol::pop::{Pop, PopReply, PopTicket};
use crate::protocol::step::Caller;
use crate::protocol::{AckItem, AckStatus, Reference, Transaction, TransactionAck, TransactionReply};
use crate::queue::push::PushWork;
use crate::queue::transaction::TransactionWork;
use crate::staging::Signal;
use crate::tests::bench::{Bench, entry_at, named, pop};

pub(super) const QUEUE: &str = "q";

pub(super) const GROUPS: [&str; 2] = ["g", "h"];

pub(super) const PARTITIONS: [&str; 2] = ["a", "b"];

pub(super) const SOURCE: &str = "provider";

pub(super) const LOG: LogId = LogId(77);

/// A message as its worker knows it.
#[derive(Clone, Debug)]
pub(super) struct Held {
    pub(super) group: &'static str,
    pub(super) lease: LeaseId,
    pub(super) partition: PartitionId,
    pub(super) transaction: String,
    pub(super) operation: OperationId,
    pub(super) proof: Option<OwnerProof>,
}

pub(super) struct World {
    pub(super) bench: Bench,
    pub(super) chance: Chance,
    pub(super) provider: Provider,
    /// What workers were given last, newest last.
    pub(super) held: Vec<Held>,
    /// Transaction id and size of messages by place.
    pub(super) texts: BTreeMap<(PartitionId, Offset), (String, usize)>,
    /// Where cursors were after the last action.
    pub(super) cursors: BTreeMap<(PartitionId, GroupId), CursorState>,
    /// Results that the ledger took in, and when it may forget them, in microseconds.
    pub(super) taken_in: BTreeMap<OperationId, (Vec<String>, u64)>,
    /// The last action moved cursors by an operator's word, or a lease ended that is older than the contract.
    pub(super) skips: bool,
    pub(super) checkpoint: Checkpoint,
    pub(super) attempts: usize,
    /// Messages that contracted groups have passed.
    pub(super) passed: BTreeSet<(PartitionId, GroupId, Offset)>,
    /// Messages that went elsewhere, to the dead letters or the lane.
    pub(super) aside: BTreeSet<(PartitionId, GroupId, Offset)>,
    /// Polls that wait, and whose they are.
    pub(super) parked: BTreeMap<Caller, &'static str>,
    polls: u64,
    is_calm: bool,
    told: bool,
}

/// What a message asks for, as HTTP finds out: by its transaction id, unless that says that it has no key.
pub(super) fn identify(
    (queue, group): (QueueId, &str),
    (partition, offset): (PartitionId, Offset),
    (transaction, size): (&str, usize),
) -> Admission {
    let id = |text: String| OperationId(id_hash(LOG, &text).0);
    let is_keyed = !transaction.starts_with("keyless");
    let operation = match is_keyed {
        true => id(format!("{queue} {group} {transaction}")),
        false => id(format!("{queue} {group} {partition} {offset}")),
    };
    let fingerprint = [u8::try_from(size).unwrap(); 32];
    Admission::new(partition, offset, Intent { operation, is_keyed, fingerprint })
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let mut world = World::empty(seed);
        let every = [None, Some(7), Some(13), Some(31)];
        world.bench.core.journal.full_every = every[world.chance.index(every.len())];
        world.put_contract();
        world
    }

    fn empty(seed: u64) -> World {
        World {
            bench: Bench::new(),
            chance: Chance::new(seed, 7),
            provider: Provider::default(),
            held: Vec::new(),
            texts: BTreeMap::new(),
            cursors: BTreeMap::new(),
            taken_in: BTreeMap::new(),
            skips: false,
            checkpoint: Checkpoint::default(),
            attempts: 0,
            parked: BTreeMap::new(),
            polls: 0,
            passed: BTreeSet::new(),
            aside: BTreeSet::new(),
            is_calm: false,
            told: std::env::var_os("COMB_EVIDENCE_TOLD").is_some(),
        }
    }

    /// A world where only that happens which a test says.
    pub(super) fn calm() -> World {
        World { is_calm: true, ..World::empty(0) }
    }

    /// Says what happens, if somebody wants to know.
    pub(super) fn tell(&self, what: impl FnOnce() -> String) {
        if self.told {
            eprintln!("{} {}", self.bench.core.now.0 / 1_000_000, what());
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.chance.index(all.len())].clone())
    }

    pub(super) fn admit(&mut self, admit: Admit) -> Option<Vec<Admitted>> {
        self.bench.run_task(admit)
    }

    /// Something happens.
    pub(super) fn act(&mut self) {
        self.skips = false;
        match self.chance.below(100) {
            0..12 => self.push(),
            12..30 => self.pop(),
            30..45 => self.step(),
            45..53 => self.call_provider(),
            53..68 => self.ack(),
            68..72 => self.relay(),
            72..78 => self.reconcile(),
            78..86 => self.wait(),
            86..96 => self.operate(),
            _ => self.restart(),
        }
        self.run_resumed();
        self.slice();
    }

    /// Lets go on what the broker does by itself.
    pub(super) fn run_resumed(&mut self) {
        while self.bench.core.wants_room() {
            self.bench.core.tick();
        }
        while let Some(Signal::Park(key, offset)) =
            self.bench.core.take_signal(|signal| matches!(signal, Signal::Park(..)))
        {
            self.bench.run_task(MoveToReview(key, offset));
        }
        for (caller, reply) in self.bench.answers() {
            let group = self.parked.remove(&caller).unwrap();
            self.deliver(group, reply, true);
        }
    }

    fn push(&mut self) {
        let partition = PARTITIONS[self.chance.index(PARTITIONS.len())];
        let mut names: Vec<String> = Vec::new();
        for _ in 0..=self.chance.below(3) {
            let name = match self.chance.below(12) {
                0 => format!("keyless{}", self.chance.below(1000)),
                _ => format!("t{}", self.chance.below(25)),
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        let sizes: Vec<usize> = names.iter().map(|_| 1 + usize::from(self.chance.one_in(8))).collect();
        self.tell(|| format!("push {partition} {names:?} {sizes:?}"));
        self.push_all(partition, &names, &sizes);
    }

    pub(super) fn push_all(&mut self, partition: &str, names: &[String], sizes: &[usize]) {
        let group = self.bench.group_named(QUEUE, partition, sizes, names);
        let verdicts = self.bench.run_task(PushWork::new(vec![group])).verdicts;
        let id = self.bench.partition(QUEUE, partition);
        for (verdict, message) in verdicts[0].iter().zip(names.iter().cloned().zip(sizes.iter().copied())) {
            if !verdict.duplicate {
                self.texts.insert((id, verdict.offset), message);
            }
        }
    }

    pub(super) fn pop(&mut self) {
        let group = GROUPS[self.chance.index(GROUPS.len())];
        let wanted = Pop {
            batch: 1 + u32::try_from(self.chance.below(4)).unwrap(),
            partitions: 1 + u32::try_from(self.chance.below(3)).unwrap(),
            lease_seconds: Some(1 + u32::try_from(self.chance.below(15)).unwrap()),
            wait_us: if self.chance.one_in(8) { 10_000_000 } else { 0 },
            ..named(group, pop(QUEUE))
        };
        let reserve = !self.chance.one_in(6);
        self.pop_as(group, wanted, reserve);
    }

    /// Pops, and enters what comes into the ledger as HTTP does. How many messages were delivered at once.
    pub(super) fn pop_as(&mut self, group: &'static str, mut wanted: Pop, reserve: bool) -> usize {
        self.polls += 1;
        wanted.ticket = PopTicket(self.polls);
        match self.bench.start(wanted) {
            Ok(reply) => self.deliver(group, reply, reserve),
            Err(caller) => {
                self.parked.insert(caller, group);
                0
            }
        }
    }

    /// Enters what a pop claimed into the ledger, and hands it to a worker.
    fn deliver(&mut self, group: &'static str, reply: PopReply, reserve: bool) -> usize {
        let Some(lease) = reply.lease else { return 0 };
        let mut messages = Vec::new();
        let mut transactions = Vec::new();
        for claim in &reply.claims {
            for piece in &claim.pieces {
                for offset in (piece.first.0..=piece.last.0).map(Offset) {
                    let entry = entry_at(piece, offset);
                    let (transaction, size) = (entry.transaction_id.to_string(), entry.payload.len());
                    self.texts.insert((claim.partition, offset), (transaction.clone(), size));
                    if let Some(contracted) = &claim.contract {
                        let asker = (contracted.queue, group);
                        messages.push(identify(asker, (claim.partition, offset), (&transaction, size)));
                        transactions.push(transaction);
                    }
                }
            }
        }
        self.tell(|| format!("pop {group} {lease:?} {transactions:?} reserve {reserve}"));
        if messages.is_empty() {
            self.held.extend(reply.claims.iter().map(|claim| Held {
                group,
                lease,
                partition: claim.partition,
                transaction: self.texts[&(claim.partition, claim.pieces[0].first)].0.clone(),
                operation: OperationId(0),
                proof: None,
            }));
            return reply.claims.len();
        }
        match self.chance.below(30) {
            _ if self.is_calm => {}
            0 => return 0, // the daemon or the connection died in between
            1 => {
                self.bench.run_task(ReturnLease(lease, None));
                return 0;
            }
            _ => {}
        }
        let places: Vec<_> = messages.iter().map(|message| (message.partition, message.offset)).collect();
        let mut unknown = self.unknown_of(&messages);
        let contracted = reply.contracted();
        let admitted = self.admit(Admit::new(lease, contracted, reserve, messages));
        // A poll may be answered when its lease is over.
        let Some(admitted) = admitted else { return 0 };
        let mut delivered = 0;
        for ((admitted, place), transaction) in admitted.into_iter().zip(places).zip(transactions) {
            let partition = place.0;
            let operation = admitted.operation;
            if let Some(known) = self.bench.core.state.ledger().operations.get(&operation).cloned() {
                self.judge_admission(place, &known, &mut unknown);
            }
            if admitted.aside {
                continue;
            }
            self.tell(|| format!("  {transaction} {operation} {:?}", admitted.standing));
            delivered += 1;
            let proof = admitted.token.map(|token| OwnerProof { fence: admitted.fence, token });
            self.held.push(Held { group, lease, partition, transaction, operation, proof });
        }
        let surplus = self.held.len().saturating_sub(40);
        self.held.drain(..surplus);
        delivered
    }

    /// Somebody's message; mostly of those that were delivered last.
    fn any_held(&mut self) -> Option<Held> {
        let known = self.held.len();
        let from = if self.chance.one_in(4) { 0 } else { known.saturating_sub(6) };
        (known > 0).then(|| self.held[from + self.chance.index(known - from)].clone())
    }

    /// What a worker shows: mostly the truth.
    fn shown(&mut self, proof: Option<OwnerProof>) -> Option<OwnerProof> {
        match self.chance.below(20) {
            0 => None,
            1 => Some(OwnerProof { fence: 1 << 40, token: OwnerToken(7) }),
            2 => self.any_held().and_then(|other| other.proof),
            _ => proof,
        }
    }

    pub(super) fn evidence(result: &str) -> Evidence {
        Evidence {
            result: result.into(),
            source: SOURCE.into(),
            observed: WallTime(5),
            recorded: WallTime(0),
        }
    }

    /// Takes a step, and judges its answer.
    pub(super) fn take(&mut self, request: StepRequest) -> StepVerdict {
        let before = self.bench.core.state.ledger().operations.get(&request.operation).cloned();
        let verdict = self.bench.run_task(TakeSteps::new(vec![request.clone()])).remove(0);
        self.tell(|| format!("{request:?}: {:?}", verdict.rejection));
        self.judge_step(before.as_deref(), &request, &verdict);
        verdict
    }

    /// A worker says something about its operation.
    fn step(&mut self) {
        let Some(held) = self.any_held() else { return };
        let proof = self.shown(held.proof);
        let request = |step| StepRequest::new(held.operation, step, proof);
        if self.is_repeatable(held.operation) && self.chance.one_in(2) {
            // A transaction of the worker's own, with its evidence. Without the lease it knows that it is late.
            self.provider.let_repeat(held.operation);
            let result = self.provider.call(held.operation, self.bench.core.now);
            self.take(request(Taking::Confirm { evidence: World::evidence(&result) }));
            return;
        }
        match self.chance.below(6) {
            0 => {
                let reference = format!("outbox/{}", self.chance.below(2));
                self.take(request(Taking::Handoff { reference }));
            }
            1..4 => self.attempt(held.operation, proof),
            _ => {
                let mut permits =
                    self.provider.permits.iter().filter(|permit| permit.operation == held.operation);
                if let Some(permit) = permits.next_back().cloned() {
                    let proof = self.shown(Some(permit.proof));
                    self.report(&permit, proof);
                }
            }
        }
    }

    /// Whether the contract of an operation lets its effect happen without an attempt.
    fn is_repeatable(&self, operation: OperationId) -> bool {
        let ledger = self.bench.core.state.ledger();
        let known = ledger.operations.get(&operation);
        known
            .and_then(|known| ledger.contract_of(known))
            .is_some_and(|contract| contract.attempts == comb_storage::format::contract::Attempts::Optional)
    }

    /// Announces an attempt. Whoever is allowed to may call the provider from then on.
    pub(super) fn attempt(&mut self, operation: OperationId, proof: Option<OwnerProof>) {
        self.attempts += 1;
        let attempt = format!("attempt-{}", self.attempts);
        let repeatable = self.is_repeatable(operation);
        let step = Taking::Attempt { id: attempt.clone() };
        let verdict = self.take(StepRequest::new(operation, step, proof));
        if verdict.rejection.is_some() || verdict.view.is_none() {
            return;
        }
        if repeatable {
            self.provider.let_repeat(operation);
        }
        let until = verdict.view.unwrap().operation.attempt.clone().unwrap().call_before;
        let proof = proof.unwrap();
        self.provider.permits.push(Permit { operation, attempt, proof, until, result: None, called: false });
    }

    /// A worker calls the provider, whatever became of its lease meanwhile. The response may be lost.
    fn call_provider(&mut self) {
        let now = self.bench.core.now;
        let permits = &self.provider.permits;
        let open: Vec<usize> =
            (0..permits.len()).filter(|at| !permits[*at].called && permits[*at].until >= now).collect();
        let Some(at) = self.pick(&open) else { return };
        let operation = self.provider.permits[at].operation;
        let result = self.provider.call(operation, now);
        self.tell(|| format!("effect of {operation}: {result}"));
        let arrives = !self.chance.one_in(3);
        let permit = &mut self.provider.permits[at];
        (permit.called, permit.result) = (true, arrives.then_some(result));
    }

    /// A worker says what came of its attempt, as far as it knows.
    pub(super) fn report(&mut self, permit: &Permit, proof: Option<OwnerProof>) {
        let id = permit.attempt.clone();
        let step = match (&permit.result, permit.called) {
            (Some(result), _) => Taking::Confirm { evidence: World::evidence(result) },
            (None, true) => Taking::Unknown { id, reason: "timeout".to_owned() },
            (None, false) => {
                // It asks the provider, and gives up calling it.
                self.provider.permits.retain(|other| other.attempt != permit.attempt);
                match self.provider.find(permit.operation) {
                    Some(result) => Taking::Confirm { evidence: World::evidence(result) },
                    None => Taking::Deny { id, reason: "refused by the provider".to_owned() },
                }
            }
        };
        self.take(StepRequest::new(permit.operation, step, proof));
    }

    /// Acknowledges some messages of a lease, each with a status of its own; perhaps in a transaction.
    fn ack(&mut self) {
        let Some(first) = self.any_held() else { return };
        let all = self.held.iter().filter(|held| (held.lease, held.group) == (first.lease, first.group));
        let mut all: Vec<Held> = all.cloned().collect();
        let most = 1 + self.chance.index(all.len());
        while all.len() > most {
            all.remove(self.chance.index(all.len()));
        }
        let items: Vec<AckItem> = all.iter().map(|held| self.item(held)).collect();
        self.tell(|| format!("ack {items:?}"));
        if self.chance.one_in(4) {
            return self.transact(first.group, &all, items);
        }
        let sent = items.clone();
        let bound: Vec<bool> = all.iter().map(|held| self.is_bound(held)).collect();
        let verdicts = self.bench.try_acks(first.group, items);
        self.tell(|| format!("  {verdicts:?}"));
        self.judge_acks(&all, &sent, &verdicts, &bound);
    }

    fn item(&mut self, held: &Held) -> AckItem {
        let status = match self.chance.below(8) {
            0 => AckStatus::Failed,
            1 => AckStatus::Retry,
            2 if self.chance.one_in(2) => AckStatus::DeadLetter,
            _ => AckStatus::Completed,
        };
        let result = self.provider.find(held.operation).cloned().filter(|_| self.chance.one_in(2));
        let owner = self.shown(held.proof);
        let evidence = result.map(|result| {
            Box::new(AckEvidence {
                operation: self.chance.one_in(2).then_some(held.operation),
                evidence: World::evidence(&result),
                owner,
                local_commit: false,
            })
        });
        AckItem {
            hash: Some(id_hash(LOG, &held.transaction)),
            partition: Reference::Id(held.partition),
            status,
            lease: if self.chance.one_in(30) { Reference::Absent } else { Reference::Id(held.lease) },
            error: self.chance.one_in(2).then(|| "again".to_owned()),
            evidence,
            delivered: None,
        }
    }

    fn transact(&mut self, group: &str, all: &[Held], items: Vec<AckItem>) {
        let mut steps = Vec::new();
        for held in all {
            if let Some(result) = self.provider.find(held.operation) {
                let step = Taking::Confirm { evidence: World::evidence(result) };
                steps.push(StepRequest::new(held.operation, step, held.proof));
            }
        }
        let acks = items.into_iter().map(|item| TransactionAck { group: group.to_owned(), item });
        let acks = if self.chance.one_in(3) { Vec::new() } else { acks.collect() };
        let (name, partition) = (format!("t{}", self.chance.below(25)), PARTITIONS[self.chance.index(2)]);
        let pushes = match self.chance.one_in(3) {
            true => vec![self.bench.group_named(QUEUE, partition, &[1], &[name])],
            false => Vec::new(),
        };
        let transaction = Transaction { acks, pushes, required: Vec::new(), steps };
        let before = self.bench.records();
        let reply = self.bench.run_task(TransactionWork::new(transaction, &[]));
        self.tell(|| format!("  {reply:?}"));
        if let TransactionReply::RolledBack { .. } = reply {
            let records = &self.bench.core.journal.records[before..];
            // An ack without evidence is recorded although it is rejected.
            let allowed = ["LeaseEnded", "UnprovenAck", "ack_without_evidence"];
            let own =
                records.iter().filter(|record| !allowed.iter().any(|word| record.contains(word))).count();
            assert_eq!(own, 0, "a transaction that was rolled back left {records:?}");
        }
    }
}
