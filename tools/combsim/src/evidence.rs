//! A contracted group beside the others: its worker, who leaves traces, a provider with books of its own, and what must be
//! true of all of them.
//!
//! The worker asks one thing at a time and tells the truth; power, disk and clocks do the rest. The provider suppresses no
//! repeats: a second call for one operation is a second effect, and a history that comes to that is guilty.
//!
//! Must not: touch the queues of the other clients.

use std::collections::{BTreeMap, BTreeSet};

use comb_broker::delivery::{ExtendLease, GroupWork};
use comb_broker::evidence::{DeleteContract, ListOperations, ReadOperation};
use comb_broker::operation::steps::Standing;
use comb_broker::operation::{Step, Subject};
use comb_broker::protocol::{
    AckCall, AckItem, AckRefusal, AckStatus, Admission, Admit, Admitted, BrokerError, GroupChange, Intent,
    OperationPage, OperationQuery, OperationView, OwnerProof, Pop, PopReply, PopTarget, PopTicket, PushGroup,
    PushItem, Reference, SeekTo, StepRequest,
};
use comb_broker::runtime::{DeliveryGuard, Handle};
use comb_broker::sim;
use comb_broker::state::State;
use comb_broker::traces::{NewTrace, TraceQuery, TracesOf};
use comb_server::http::evidence::full_record;
use comb_storage::format::contract::{Contract, Order};
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::format::ledger::Evidence;
use comb_storage::io::IdSource;
use comb_storage::types::{LeaseId, LogId, OperationId, PartitionId, TraceId, WallTime};

use crate::answers::read;
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};
use crate::requests::{Reply, Request};
use crate::world::{Asked, World};

const QUEUE: &str = "charges";
const GROUP: &str = "payer";

/// Seconds in which an attempt may call the provider.
const ATTEMPT_SECONDS: u32 = 20;

/// Longer than any history.
const HORIZON_SECONDS: u32 = 10_000_000;

/// Rounds in which everything is carried out in the end.
const ROUNDS: u32 = 100;

/// Something that the worker does, or wants to do.
#[derive(Clone, Debug)]
pub enum Deed {
    /// Give the group its contract.
    Contract,
    /// Push a message with this transaction id.
    Push(String),
    /// Take messages.
    Pop,
    /// Move the group back to the first message.
    Rewind,
    /// Enter what was claimed into the ledger; transaction ids beside it.
    Admit(Admit, Vec<String>),
    /// Announce an attempt.
    Attempt(Job),
    /// Call the provider, until then.
    Call(Job, u64),
    /// Say what came of it.
    Confirm(Job, String),
    /// Complete a message.
    Ack(Job),
    /// Keep a lease for longer.
    Extend(LeaseId),
    /// Leave the trace of this number.
    Trace(u64),
    /// End the contract; the worker lets go of everything before.
    Release,
    /// Look for operations whose effect is unknown.
    Look,
    /// Ask the provider about one, and say what is true.
    Reconcile(OperationId),
}

/// A message in the worker's hands.
#[derive(Clone, Debug)]
pub struct Job {
    operation: OperationId,
    proof: Option<OwnerProof>,
    partition: PartitionId,
    lease: LeaseId,
    transaction: String,
    /// Its handler causes the effect without announcing it, and acknowledges without evidence.
    is_careless: bool,
}

/// The worker's desk and the provider's books.
#[derive(Debug)]
pub struct Desk {
    /// Begins anew with every step.
    pub(crate) chance: Chance,
    /// The contract was answered.
    is_open: bool,
    todo: Vec<Deed>,
    number: u64,
    pushed: BTreeSet<String>,
    /// Traces that were answered, and when they were sent.
    traced: BTreeMap<u64, u64>,
    /// What happened, by operation.
    effects: BTreeMap<OperationId, String>,
    /// What was answered to be recorded.
    proven: BTreeMap<OperationId, String>,
    /// The attempt and fence that the reconciler last saw.
    subjects: BTreeMap<OperationId, Subject>,
    /// The reconcile request in flight.
    reconciling: Option<StepRequest>,
    /// Applied `did_not_happen` requests, which the network may deliver again.
    applied: Vec<StepRequest>,
    /// When operations were acknowledged, according to their first redelivery.
    acknowledged: BTreeMap<OperationId, WallTime>,
}

/// The operation that a transaction id asks for.
fn operation(transaction: &str) -> OperationId {
    OperationId(id_hash(LogId(1), transaction).0)
}

/// The request that finds an operation.
pub(crate) fn read_operation(id: OperationId) -> Request {
    Request::task(ReadOperation(id), |found| Reply::Operation(found.map(Box::new)))
}

fn evidence(result: &str) -> Evidence {
    let (observed, recorded) = (WallTime(0), WallTime(0));
    Evidence { result: result.into(), source: "".into(), observed, recorded }
}

#[track_caller]
fn guilty(text: String) -> Failure {
    Failure::new(Invariant::Evidence, text)
}

impl Desk {
    /// The desk of a seed, if its history has one.
    pub(crate) fn new(seed: u64) -> Option<Desk> {
        // A part of them, and none of the kept seeds, which mean what they meant.
        seed.is_multiple_of(5).then(|| Desk {
            chance: Chance::new(seed, 5),
            is_open: false,
            todo: Vec::new(),
            number: 0,
            pushed: BTreeSet::new(),
            traced: BTreeMap::new(),
            effects: BTreeMap::new(),
            proven: BTreeMap::new(),
            subjects: BTreeMap::new(),
            reconciling: None,
            applied: Vec::new(),
            acknowledged: BTreeMap::new(),
        })
    }

    /// What the worker does next.
    pub(crate) fn next(&mut self) -> Deed {
        if !self.is_open {
            return Deed::Contract;
        }
        if !self.todo.is_empty() && !self.chance.one_in(5) {
            // Mostly it goes on with what it has just done.
            let newest = self.todo.len() - 1;
            let index = if self.chance.one_in(4) { self.chance.index(newest) } else { newest };
            return self.todo.swap_remove(index);
        }
        match self.chance.below(15) {
            0..=3 => {
                self.number += 1;
                Deed::Push(format!("charge {}", self.number))
            }
            4..=8 => Deed::Pop,
            9 if self.chance.one_in(3) => Deed::Rewind,
            10 | 11 => {
                self.number += 1;
                Deed::Trace(self.number)
            }
            12 if self.chance.one_in(2) => {
                self.todo.clear();
                self.is_open = false;
                Deed::Release
            }
            _ => Deed::Look,
        }
    }

    /// The request of a deed; the provider needs none.
    pub(crate) fn prepare(
        &mut self,
        deed: &Deed,
        now: u64,
        ids: &IdSource,
        log: LogId,
    ) -> Result<Option<Request>, Failure> {
        match deed {
            Deed::Call(job, until) => {
                // It may have died, or be late; a response may be lost.
                if now <= *until && !self.chance.one_in(5) {
                    let result = self.call(job.operation)?;
                    if !self.chance.one_in(4) {
                        self.todo.push(Deed::Confirm(job.clone(), result));
                    }
                }
                Ok(None)
            }
            Deed::Push(transaction) => {
                let (id, hash) = (ids.message_id(), id_hash(log, transaction));
                let mut entries = Vec::new();
                let transaction_id = transaction.as_str().into();
                Entry { id, hash, transaction_id, trace: None, producer: None, payload: b"1" }
                    .encode(&mut entries);
                let end = u32::try_from(entries.len()).unwrap_or(u32::MAX);
                let items = vec![PushItem { id, hash, minted: false, repeat_of: None, end }];
                let partition = self.chance.pick(&["one", "two"]).to_owned();
                let group = PushGroup { queue: QUEUE.to_owned(), partition, items, entries, packed: None };
                Ok(Some(Request::Push(vec![group])))
            }
            deed => {
                let seconds = self.chance.pick(&[1, 10, 100]);
                let mut request = self.request(deed, seconds);
                if let (Request::Ack(call), Deed::Ack(job)) = (&mut request, deed) {
                    call.items.iter_mut().for_each(|item| item.hash = Some(id_hash(log, &job.transaction)));
                }
                Ok(Some(request))
            }
        }
    }

    /// Takes the response to a deed that was sent at `sent`.
    pub(crate) fn receive(
        &mut self,
        deed: Deed,
        reply: Reply,
        guard: Option<DeliveryGuard>,
        sent: u64,
    ) -> Result<(), Failure> {
        match (deed, reply) {
            (Deed::Pop, Reply::Pop(reply @ PopReply { lease: Some(_), .. })) => {
                // An answer that does not arrive gives its messages back.
                if !self.chance.one_in(8) {
                    guard.into_iter().for_each(DeliveryGuard::delivered);
                    self.todo.extend(admission(&reply));
                }
                Ok(())
            }
            (Deed::Pop, Reply::Pop(_)) => Ok(()),
            (deed, reply) => self.take(deed, reply, sent),
        }
    }

    /// The results that the broker has confirmed as recorded.
    pub(crate) fn proven(&self) -> &BTreeMap<OperationId, String> {
        &self.proven
    }

    /// The provider does what it is asked to.
    fn call(&mut self, operation: OperationId) -> Result<String, Failure> {
        let result = format!("result {}", self.effects.len());
        match self.effects.insert(operation, result.clone()) {
            None => Ok(result),
            Some(_) => Err(guilty(format!("operation {operation} has a second effect"))),
        }
    }

    fn step(operation: OperationId, step: Step, owner: Option<OwnerProof>) -> Request {
        Desk::send_step(StepRequest::new(operation, step, owner))
    }

    fn send_step(request: StepRequest) -> Request {
        Request::call(move |handle| sim::take_step(handle, request), Reply::Steps)
    }

    /// The request of a deed.
    fn request(&mut self, deed: &Deed, lease_seconds: u32) -> Request {
        match deed {
            Deed::Contract => {
                let unknown_order = if self.chance.one_in(2) { Order::Park } else { Order::Block };
                let contract = Contract {
                    attempt_max_seconds: ATTEMPT_SECONDS,
                    horizon_seconds: HORIZON_SECONDS,
                    terminal_after: u32::MAX,
                    unknown_order,
                    ..Contract::default()
                };
                Request::call(|handle| sim::put_contract(handle, (QUEUE, GROUP), contract), Reply::Contract)
            }
            Deed::Push(_) => unreachable!("a push needs the ids of a process"),
            Deed::Pop => Request::Pop(Pop {
                batch: self.chance.pick(&[1, 2, 5]),
                partitions: 3,
                lease_seconds: Some(lease_seconds),
                ..Pop::new(PopTicket(0), PopTarget::Queue(QUEUE.to_owned()), GROUP.to_owned())
            }),
            Deed::Rewind => Request::task(
                GroupWork::new(GroupChange::Seek {
                    group: GROUP.to_owned(),
                    queue: QUEUE.to_owned(),
                    partition: None,
                    to: SeekTo::Time(WallTime(0)),
                    skip: false,
                }),
                Reply::Group,
            ),
            Deed::Admit(admit, _) => {
                let admit = admit.clone();
                Request::task(admit, Reply::Admitted)
            }
            Deed::Attempt(job) => {
                let id = format!("attempt {}", self.chance.bits());
                Desk::step(job.operation, Step::Attempt { id }, job.proof)
            }
            Deed::Call(..) => unreachable!("the provider is no request"),
            Deed::Confirm(job, result) => {
                Desk::step(job.operation, Step::Confirm { evidence: evidence(result) }, job.proof)
            }
            Deed::Ack(job) => {
                let item = AckItem {
                    hash: None,
                    partition: Reference::Id(job.partition),
                    status: AckStatus::Completed,
                    lease: Reference::Id(job.lease),
                    error: None,
                    evidence: None,
                    delivered: None,
                };
                Request::Ack(AckCall { group: GROUP.to_owned(), items: vec![item] })
            }
            Deed::Extend(lease) => {
                Request::task(ExtendLease::new(Reference::Id(*lease), lease_seconds), Reply::Extend)
            }
            Deed::Trace(number) => Request::task(
                NewTrace {
                    id: TraceId(u128::from(*number)),
                    partition: PartitionId(1),
                    transaction_id: format!("charge {number}"),
                    group: GROUP.to_owned(),
                    event: "info".to_owned(),
                    names: vec![QUEUE.to_owned()],
                    data: number.to_string(),
                },
                |()| Reply::Trace,
            ),
            Deed::Release => {
                let (queue, group) = (QUEUE.to_owned(), GROUP.to_owned());
                Request::task(DeleteContract { queue, group }, Reply::ContractDeleted)
            }
            Deed::Look => {
                let standing = Some(Standing::Indeterminate);
                let query = OperationQuery { standing, limit: 100, ..OperationQuery::default() };
                Request::task(
                    ListOperations(query, Default::default(), OperationPage::default()),
                    Reply::Operations,
                )
            }
            Deed::Reconcile(operation) => {
                let request = self.reconcile(*operation);
                self.reconciling = Some(request.clone());
                Desk::send_step(request)
            }
        }
    }

    /// A truthful reconcile request, with or without its attempt, or a delayed copy of an earlier one.
    fn reconcile(&mut self, operation: OperationId) -> StepRequest {
        if let Some(earlier) = self.applied.iter().find(|earlier| earlier.operation == operation)
            && self.chance.one_in(3)
        {
            return earlier.clone();
        }
        let happened = self.effects.get(&operation).map(|result| evidence(result));
        let (by, reason) = ("on-call".to_owned(), format!("lookup {}", self.chance.bits()));
        let subject =
            self.subjects.get(&operation).filter(|_| self.chance.one_in(2)).copied().unwrap_or_default();
        StepRequest { subject, ..StepRequest::new(operation, Step::Reconcile { happened, by, reason }, None) }
    }

    /// A redelivery never changes when an operation was acknowledged.
    fn check_redelivery(&mut self, admitted: &Admitted) -> Result<(), Failure> {
        let Some(view) = admitted.past.as_ref().filter(|_| admitted.standing == Standing::Acknowledged)
        else {
            return Ok(());
        };
        let settled = view.operation.times.settled;
        let first = *self.acknowledged.entry(admitted.operation).or_insert(settled);
        check(first == settled, Invariant::Evidence, || {
            format!("acknowledged at {first:?}, and now {view:?}")
        })
    }

    /// What an answer means to the worker. `sent`: when it asked.
    fn take(&mut self, deed: Deed, reply: Reply, sent: u64) -> Result<(), Failure> {
        match (deed, reply) {
            // Once the broker has rejected the ack it knows of the effect, and must not let it happen again.
            (Deed::Ack(job), Reply::Ack(verdicts))
                if job.is_careless
                    && verdicts.iter().any(|verdict| verdict.refusal == Some(AckRefusal::NoEvidence)) =>
            {
                self.call(job.operation)?;
            }
            // Storage may have failed, or its disk is full: the outcome is unknown, and it goes on.
            (_, Reply::Failed(_))
            | (Deed::Rewind, Reply::Group(_))
            | (Deed::Ack(_), Reply::Ack(_))
            | (Deed::Extend(_), Reply::Extend(_))
            | (Deed::Release, Reply::ContractDeleted(_)) => {}
            (Deed::Trace(number), Reply::Trace) => {
                self.traced.insert(number, sent);
            }
            (Deed::Contract, Reply::Contract(Ok(_))) => self.is_open = true,
            (Deed::Push(transaction), Reply::Push(_)) => {
                self.pushed.insert(transaction);
            }
            (Deed::Admit(admit, transactions), Reply::Admitted(admitted)) => {
                let messages = admit.messages.iter().zip(transactions).zip(admitted.into_iter().flatten());
                for ((message, transaction), admitted) in messages.filter(|(_, admitted)| !admitted.aside) {
                    self.check_redelivery(&admitted)?;
                    // Within one batch, only an announced attempt can stop a second message of the same operation.
                    let is_alone =
                        admit.messages.iter().filter(|it| it.intent.operation == admitted.operation).count()
                            == 1;
                    self.todo.extend(begin(admit.lease, message, transaction, &admitted).map(
                        |deed| match deed {
                            Deed::Attempt(job) if self.chance.one_in(6) && is_alone => {
                                Deed::Ack(Job { is_careless: true, ..job })
                            }
                            deed => deed,
                        },
                    ));
                }
            }
            (Deed::Look, Reply::Operations(page)) => {
                self.subjects.extend(
                    page.operations.iter().map(|view| (view.operation.id, Subject::of(&view.operation))),
                );
                let over = page.operations.iter().filter(|view| view.call_before.is_none());
                self.todo.extend(over.map(|view| Deed::Reconcile(view.operation.id)));
            }
            (deed, Reply::Steps(verdicts)) => {
                if verdicts.iter().all(|verdict| verdict.rejection.is_none() && verdict.view.is_some()) {
                    self.taken(deed, sent)?;
                }
            }
            (deed, reply) => return Err(guilty(format!("{deed:?} was answered {reply:?}"))),
        }
        Ok(())
    }

    /// A step was taken, durably.
    fn taken(&mut self, deed: Deed, sent: u64) -> Result<(), Failure> {
        match deed {
            Deed::Attempt(job) => {
                let lease = job.lease;
                self.todo.push(Deed::Call(job, sent + u64::from(ATTEMPT_SECONDS) * 1_000_000));
                if self.chance.one_in(4) {
                    self.todo.push(Deed::Extend(lease));
                }
            }
            Deed::Confirm(job, result) => {
                self.proven.insert(job.operation, result);
                self.todo.push(Deed::Ack(job));
            }
            Deed::Reconcile(operation) => {
                let request = self.reconciling.take();
                let is_repeat = request.as_ref().is_some_and(|request| self.applied.contains(request));
                check(!is_repeat, Invariant::Evidence, || format!("{request:?} was applied twice"))?;
                if let Some(result) = self.effects.get(&operation) {
                    self.proven.insert(operation, result.clone());
                } else {
                    self.applied.extend(request);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// What a worker does with a message that it was handed.
fn begin(lease: LeaseId, message: &Admission, transaction: String, admitted: &Admitted) -> Option<Deed> {
    let proof = admitted.token.map(|token| OwnerProof { fence: admitted.fence, token });
    let (operation, partition) = (admitted.operation, message.partition);
    let job = Job { operation, proof, partition, lease, transaction, is_careless: false };
    match admitted.standing {
        Standing::Reserved | Standing::PendingEffect if proof.is_some() => Some(Deed::Attempt(job)),
        Standing::Confirmed | Standing::AckPending | Standing::Acknowledged => Some(Deed::Ack(job)),
        _ => None,
    }
}

/// The history lists every attempt, and the single effect is not reported as a double one.
fn check_history(view: &OperationView) -> Result<(), Failure> {
    let record = full_record(&State::default().operation_report(view.clone()));
    let events = record.get("history").and_then(|history| history.as_array()).into_iter().flatten();
    let attempts = events.filter(|event| event.get("event").is_some_and(|kind| kind == "attempted")).count();
    let is_whole = attempts == view.operation.attempts as usize || record.contains_key("historyOmitted");
    let is_single = record.get("verdict").is_some_and(|verdict| verdict != "double_effect");
    check(is_whole && is_single, Invariant::Evidence, || format!("wrong history or verdict: {record:?}"))
}

/// What claimed messages ask for, if all of them can be read.
fn admission(reply: &PopReply) -> Option<Deed> {
    let (mut messages, mut transactions) = (Vec::new(), Vec::new());
    for claim in &reply.claims {
        for piece in &claim.pieces {
            let bytes = read(piece).ok()?;
            let note = |offset, entry: &Entry<'_>| {
                let transaction = entry.transaction_id.to_string();
                let operation = operation(&transaction);
                let intent = Intent { operation, is_keyed: true, fingerprint: [1; 32] };
                messages.push(Admission::new(claim.partition, offset, intent));
                transactions.push(transaction);
            };
            piece.run.messages(&bytes, piece.first, piece.last, note).ok()?;
        }
    }
    let (lease, contracted) = (reply.lease?, reply.contracted());
    Some(Deed::Admit(Admit::new(lease, contracted, true, messages), transactions))
}

impl World {
    /// The worker does one thing, unless it waits for an answer.
    pub(crate) fn carry_out(&mut self) -> Result<(), Failure> {
        let is_busy = self.outstanding.iter().any(|one| matches!(one.asked, Asked::Evidence(_)));
        let Some(desk) = self.desk.as_mut().filter(|_| !is_busy) else { return Ok(()) };
        let deed = desk.next();
        if let Some(request) = self.begin_deed(&deed)? {
            let id = self.next_command();
            self.note(format_args!("{id}: {deed:?}"));
            self.send(request, Asked::Evidence(Box::new(deed)), id)?;
        }
        Ok(())
    }

    /// The request of a deed; the provider needs none.
    fn begin_deed(&mut self, deed: &Deed) -> Result<Option<Request>, Failure> {
        let (now, log) = (self.now(), self.log);
        let ids = self.process.as_ref().map(|process| process.handle.ids().clone());
        let (Some(desk), Some(ids)) = (&mut self.desk, ids) else { return Ok(None) };
        desk.prepare(deed, now, &ids, log)
    }

    /// The worker gets an answer.
    pub(crate) fn carried_out(
        &mut self,
        deed: Deed,
        reply: Reply,
        guard: Option<DeliveryGuard>,
        sent: u64,
    ) -> Result<(), Failure> {
        self.desk.as_mut().map_or(Ok(()), |desk| desk.receive(deed, reply, guard, sent))
    }

    /// Everything that was pushed is carried out, each effect happened once, and its evidence is there.
    pub(crate) fn judge_evidence(&mut self) -> Result<(), Failure> {
        if self.damaged || self.desk.is_none() {
            return Ok(());
        }
        self.judge_traces()?;
        let mut open = None;
        for _ in 0..ROUNDS {
            if let Some(desk) = &mut self.desk {
                desk.todo = vec![Deed::Pop, Deed::Look];
                desk.todo.extend((!desk.is_open).then_some(Deed::Contract));
            }
            let mut does = false;
            while let Some(deed) = self.desk.as_mut().and_then(|desk| desk.todo.pop()) {
                let sent = self.now();
                self.note(format_args!("final: {deed:?}"));
                does |= !matches!(deed, Deed::Pop | Deed::Look);
                if let Some(request) = self.begin_deed(&deed)? {
                    let (reply, guard) = self.call(request)?;
                    if let Reply::Failed(error @ BrokerError::StorageFull { .. }) = &reply {
                        return Err(guilty(format!("{deed:?} was answered {error}")));
                    }
                    self.carried_out(deed, reply, guard, sent)?;
                }
            }
            self.pass(150_000_000); // beyond every lease and attempt
            open = self.is_open()?;
            if !does && open.is_none() {
                return Ok(());
            }
        }
        let query = OperationQuery { limit: 100, ..OperationQuery::default() };
        let (known, _) = self.call(Request::task(
            ListOperations(query, Default::default(), OperationPage::default()),
            Reply::Operations,
        ))?;
        Err(guilty(format!("never carried out: {}; {known:?}", open.unwrap_or_default())))
    }

    /// The newest traces are there, in their order: of those that are not too old, only the oldest may have made room.
    fn judge_traces(&mut self) -> Result<(), Failure> {
        let mut found: Vec<u64> = Vec::new();
        loop {
            let query = TraceQuery { of: TracesOf::Name(QUEUE.to_owned()), limit: 100, offset: found.len() };
            let (reply, _) = self
                .call(Request::call(async |handle: Handle| handle.list_traces(query).await, Reply::Traces))?;
            let Reply::Traces(page) = reply else {
                return Err(guilty(format!("traces were answered {reply:?}")));
            };
            if page.rows.is_empty() {
                break;
            }
            found.extend(page.rows.iter().filter_map(|row| row.trace.def().data.parse::<u64>().ok()));
        }
        let kept_us = self.profile.settings.core.trace_retention_seconds * 1_000_000;
        let since = self.now().saturating_sub(kept_us);
        let traced = self.desk.iter().flat_map(|desk| &desk.traced);
        let young: Vec<u64> = traced.filter(|(_, sent)| **sent > since).map(|(number, _)| *number).collect();
        let oldest = found.first().or(young.last()).copied().unwrap_or_default();
        let is_missing = young.iter().any(|number| *number >= oldest && !found.contains(number));
        let newest_is_there = young.last() <= found.last();
        check(!is_missing && newest_is_there && found.is_sorted(), Invariant::Durable, || {
            format!("traces {young:?} were answered, and {found:?} are there")
        })
    }

    /// Something that is not carried out yet.
    fn is_open(&mut self) -> Result<Option<String>, Failure> {
        let Some(desk) = &self.desk else { return Ok(None) };
        let (effects, pushed, proven) = (desk.effects.clone(), desk.pushed.clone(), desk.proven.clone());
        if let Some(open) = pushed.into_iter().find(|name| !effects.contains_key(&operation(name))) {
            return Ok(Some(open));
        }
        for (id, result) in &effects {
            let (reply, _) = self.call(read_operation(*id))?;
            let Reply::Operation(Some(view)) = reply else {
                return Err(guilty(format!("the evidence {result:?} of {id} is gone: {reply:?}")));
            };
            check_history(&view)?;
            let known = view.operation.evidence.as_ref().map(|evidence| evidence.result.as_str());
            check(!proven.contains_key(id) || known == Some(result.as_str()), Invariant::Evidence, || {
                format!("{result:?} was recorded, and the ledger has {:?}", view.operation)
            })?;
            if known != Some(result.as_str()) || Standing::of(&view.operation) != Standing::Acknowledged {
                return Ok(Some(format!("{result:?} of {:?}", view.operation)));
            }
        }
        Ok(None)
    }
}
