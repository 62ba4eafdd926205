//! A cycle: a transaction whose acks are given by position, with the state changes as its rider.

use std::collections::BTreeMap;

use comb_storage::format::attribute::Gate;
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::format::row::Space;
use comb_storage::format::stream::StateId;
use comb_storage::index::IdQuery;
use comb_storage::types::{GroupId, IdHash, LeaseId, Offset, PartitionId};

use super::gate::GateChange;
use super::queries::Stream;
use super::races::Races;
use super::{cipher_id, lease_of, source};
use crate::delivery::Dispatcher;
use crate::delivery::ack::{AckOutcome, AckOverlay, AckSet, plan_ack};
use crate::delivery::lease::expire_soon;
use crate::evidence::EvidenceKeeper;
use crate::protocol::evidence::StepVerdict;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{
    AckItem, AckStatus, DeliveredAt, PushVerdict, Reference, RollbackReason, Transaction, TransactionAck,
    TransactionReply,
};
use crate::queue::transaction::rider::{Rider, RiderFootprint};
use crate::queue::transaction::{TransactionWork, transaction};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::rows::TableFull;
use crate::staging::task::Task;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::rows::{Row, record_bytes};

/// What is left of a lease after a conflict. A runner that sends no versions does not repeat its cycle, so the batch
/// would otherwise wait for the whole lease time.
const CONFLICT_LEASE_SECONDS: u64 = 3;

/// How much of the leased batch a cycle has processed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    All,
    /// The first messages. The rest stays leased.
    First(u64),
    /// Nothing. The batch is delivered again.
    Failed,
}

pub struct SourceAck {
    pub lease: Option<LeaseId>,
    /// The transaction id of the last processed message.
    pub last: IdHash,
    pub progress: Progress,
    /// `last` must say how far the runner has got, because the ack is partial or has no count.
    pub relies_on_last: bool,
}

/// What a cycle does to one key.
#[derive(Default)]
pub struct Change {
    /// The new value. `None` deletes the key.
    pub value: Option<String>,
    /// The version that the row must have; 0 if it must not exist.
    pub expect: Option<u64>,
    /// The cycle starts by deleting the row, so its runner has read it.
    pub needs_row: bool,
}

pub type Changes = BTreeMap<String, Change>;

pub struct Committed {
    pub queue: String,
    pub pushes: Vec<Vec<PushVerdict>>,
    pub steps: Vec<StepVerdict>,
    pub completed: usize,
    pub is_released: bool,
    /// The ack has completed messages after the one that it relies on.
    pub passes_last: bool,
}

/// Why nothing of a cycle was committed.
pub enum Rejection {
    UnknownQuery,
    UnknownPartition,
    Lease,
    /// A partial ack was sent again.
    Repeated,
    /// A partial ack counts more than this number of leased messages.
    BeyondBatch(u64),
    /// The row with this key has changed since the runner read it.
    StateChanged {
        key: String,
        /// The runner named the version that it expected.
        is_explicit: bool,
    },
    RolledBack(RollbackReason, String),
    TableFull(TableFull),
}

pub struct Cycle {
    query: u128,
    partition: PartitionId,
    /// `None` is the query's default group.
    group: Option<String>,
    changes: Changes,
    ack: Option<SourceAck>,
    work: TransactionWork,
}

/// A positional ack, resolved against the cursor.
#[derive(Default)]
struct Resolved {
    acks: Vec<TransactionAck>,
    is_lease_lost: bool,
    /// The cursor of a claim that ends. It has no message that an ack could name.
    ended_claim: Option<CursorKey>,
    /// The group whose messages it completes, and whether it leaves others leased.
    progress: Option<(GroupId, bool)>,
    passes_last: bool,
}

impl SourceAck {
    fn resolve(
        &self,
        cx: &Staging<'_>,
        keeper: &EvidenceKeeper,
        partition: PartitionId,
        group: &str,
    ) -> Result<Result<Resolved, Rejection>, Interrupt> {
        // `Absent` would move the cursor even under another worker's lease.
        let lease = self.lease.map_or(Reference::Malformed, Reference::Id);
        let item = |offset: Option<u64>| AckItem {
            hash: Some(self.last),
            partition: Reference::Id(partition),
            status: if self.progress == Progress::Failed { AckStatus::Retry } else { AckStatus::Completed },
            lease,
            error: None,
            evidence: None,
            delivered: offset.map(|offset| DeliveredAt::One(Offset(offset))),
        };
        let ack = |offset| TransactionAck { group: group.to_owned(), item: item(offset) };
        let held = lease_of(cx, partition, group).filter(|(_, live)| Some(live.id) == self.lease);
        let held = held.and_then(|(group, live)| {
            let cursor = cx.state.cursor((partition, group.id))?;
            let first = if group.conflating { cursor.next.max(live.end) } else { cursor.next };
            Some((group.id, first.0, live.end.next().0.saturating_sub(first.0)))
        });
        let Some((consumer, first, leased)) = held else {
            // The transaction still sees the ack, because a contract records late completions.
            return Ok(Ok(Resolved { acks: vec![ack(None)], is_lease_lost: true, ..Resolved::default() }));
        };
        let count = match self.progress {
            Progress::All | Progress::Failed if leased == 0 => {
                return Ok(Ok(Resolved { ended_claim: Some((partition, consumer)), ..Resolved::default() }));
            }
            Progress::All => leased,
            Progress::Failed => 1,
            Progress::First(0) => 0,
            Progress::First(count) => {
                // The lease outlives a partial ack, so its resend would skip messages that were never processed.
                let probe = AckSet::new(partition, lease, 0);
                match plan_ack(cx, keeper, group, &probe, &[&item(None)], &AckOverlay::default()) {
                    AckOutcome::Load(block) => return Err(block.into()),
                    AckOutcome::Plan(plan) if plan.verdicts().iter().any(|verdict| verdict.noop) => {
                        return Ok(Err(Rejection::Repeated));
                    }
                    _ if count > leased => return Ok(Err(Rejection::BeyondBatch(leased))),
                    _ => count,
                }
            }
        };
        let passes_last = self.relies_on_last
            && (count > 1 || self.progress == Progress::First(1))
            && !self.names(cx, partition, Offset(first + count - 1))?;
        // Naming every message makes a contract reject the cycle if any of them lacks evidence.
        let acks = (first..first + count).map(Some).map(ack).collect();
        let progress = (self.progress != Progress::Failed).then_some((consumer, count < leased));
        Ok(Ok(Resolved { acks, progress, passes_last, ..Resolved::default() }))
    }

    /// Whether `last` is the id of the message at this offset.
    fn names(&self, cx: &Staging<'_>, partition: PartitionId, offset: Offset) -> Result<bool, Wait> {
        let mut lookups = Vec::new();
        let query = IdQuery { offsets: offset..offset.next(), ..IdQuery::newest(partition, self.last) };
        let hits = cx.query_ids(&query, |hits| !hits.is_empty(), &mut lookups);
        if lookups.is_empty() { Ok(!hits.is_empty()) } else { Err(Wait::Index(lookups)) }
    }
}

impl Cycle {
    /// `output` has the pushes.
    pub fn new(
        query: u128,
        partition: PartitionId,
        group: Option<String>,
        changes: Changes,
        ack: Option<SourceAck>,
        output: Transaction,
    ) -> Cycle {
        let mut work = TransactionWork::new(output, &[]);
        work.skips_duplicates = true;
        Cycle { query, partition, group, changes, ack, work }
    }
}

impl Task for Cycle {
    type Output = Result<Committed, Rejection>;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper, &'a mut Retention, &'a mut Races);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (dispatcher, keeper, retention, races): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        cx.serve_consumer();
        cx.state.need([self.partition])?;
        let (partition, lease) = (self.partition, self.ack.as_ref().and_then(|ack| ack.lease));
        let Some(stream) = Stream::with_id(cx, self.query) else {
            lease.map_or(Ok(()), |lease| dispatcher.excuse_rejected(cx, lease, false))?;
            return Ok(Err(Rejection::UnknownQuery));
        };
        let Some((_, queue)) = source(cx, partition) else { return Ok(Err(Rejection::UnknownPartition)) };
        let (queue, query) = (queue.name.to_string(), stream.query());
        let (group, scope) = (&*self.group.get_or_insert_with(|| stream.group()), (self.query, partition));
        let resolved = match &self.ack {
            Some(ack) => ack.resolve(cx, keeper, partition, group)?,
            None => Ok(Resolved::default()),
        };
        let Resolved { acks, is_lease_lost, ended_claim, progress, passes_last } = match resolved {
            Ok(resolved) => resolved,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let completed = acks.iter().filter(|ack| ack.item.status == AckStatus::Completed).count();
        self.work.set_acks(acks);
        let is_source_encrypted = cx.encryption.applies_to(&queue);
        if is_source_encrypted {
            cx.encrypt_derived(&mut self.work.transaction.pushes)?;
        }
        let is_encrypted =
            is_source_encrypted || (!query.sink.is_empty() && cx.encryption.applies_to(query.sink));
        let gate = progress.and_then(|(group, is_partial)| {
            // The published gates keep their state under the partition's id, unless the query sets a key.
            let has_gate = is_partial || self.changes.contains_key(&partition.0.to_string());
            GateChange::after(cx, group, query.state, if has_gate { Gate::Present } else { Gate::Absent })
        });
        let rider = StateWrite {
            id: query.state,
            partition,
            changes: &self.changes,
            is_encrypted,
            is_lease_lost,
            ended_claim,
            gate,
            outdated: races.outdated(scope, lease, &self.changes),
        };
        let decided = transaction(cx, dispatcher, keeper, retention, &mut self.work, rider)?;
        match (&decided, lease) {
            (Ok((TransactionReply::Committed { .. }, _)), Some(_)) => races.note_cycle(scope, &self.changes),
            (Ok((TransactionReply::Committed { .. }, _)), None) => {
                races.note_flush(
                    scope,
                    lease_of(cx, partition, group).map(|(_, live)| live.id),
                    &self.changes,
                );
            }
            (Err(Rejection::StateChanged { is_explicit: false, .. }), Some(lease)) => {
                expire_soon(cx, lease, partition, CONFLICT_LEASE_SECONDS)?;
            }
            (Err(Rejection::StateChanged { .. }), None) => races.note_rejected_flush(scope),
            _ => {}
        }
        Ok(decided.and_then(|(reply, _)| match reply {
            TransactionReply::RolledBack { .. } if is_lease_lost => Err(Rejection::Lease),
            TransactionReply::RolledBack { reason, error } => Err(Rejection::RolledBack(reason, error)),
            TransactionReply::Committed { acks, pushes, steps } => {
                let is_released = ended_claim.is_some() || acks.iter().any(|verdict| verdict.lease_released);
                Ok(Committed { queue, pushes, steps, completed, is_released, passes_last })
            }
        }))
    }
}

struct StateWrite<'a> {
    id: StateId,
    partition: PartitionId,
    changes: &'a Changes,
    /// State is derived from the source's payloads and becomes the sink's, so it is encrypted if either is.
    is_encrypted: bool,
    is_lease_lost: bool,
    ended_claim: Option<CursorKey>,
    gate: Option<GateChange>,
    /// A key that the runner read before another cycle changed it.
    outdated: Option<&'a String>,
}

enum Write {
    Put(Row),
    Remove(Row),
}

impl Rider for StateWrite<'_> {
    type Plan = Vec<Write>;
    type Output = ();
    type Rejection = Rejection;

    fn plan(
        &self,
        cx: &Staging<'_>,
        footprint: &mut RiderFootprint<'_>,
    ) -> Result<Result<Vec<Write>, Rejection>, Interrupt> {
        if self.is_lease_lost {
            return Ok(Err(Rejection::Lease));
        }
        let (mut writes, mut added, mut freed) = (Vec::with_capacity(self.changes.len()), 0, 0);
        for (name, Change { value, expect, needs_row }) in self.changes {
            let key = self.id.key(self.partition, name.as_bytes());
            let old = cx.state.rows(Space::Streams).get(&key);
            let has_changed = match expect {
                Some(version) => old.map_or(0, Row::version) != *version,
                None => (*needs_row && old.is_none()) || self.outdated == Some(name),
            };
            if has_changed {
                return Ok(Err(Rejection::StateChanged { key: name.clone(), is_explicit: expect.is_some() }));
            }
            freed += old.map_or(0, Row::memory_bytes);
            if let Some(value) = value.as_ref().map(String::as_bytes) {
                let encrypted =
                    self.is_encrypted.then(|| cx.encryption.keys().encrypt(cipher_id(&key), value));
                let encrypted = encrypted.transpose()?;
                let row = Row::new(&key, encrypted.as_deref().unwrap_or(value), cx.moment().0, None);
                added += row.memory_bytes();
                footprint.record_bytes += row.record_bytes();
                footprint.adds_data = true;
                writes.push(Write::Put(row));
            } else if let Some(old) = old {
                footprint.record_bytes += record_bytes(key.len(), 0);
                writes.push(Write::Remove(old.clone()));
            }
        }
        footprint.record_bytes +=
            self.ended_claim.map_or(0, |_| DELTA_BYTES) + self.gate.map_or(0, |_| DELTA_BYTES);
        Ok(cx.check_row_memory(Space::Streams, added, freed).map(|()| writes).map_err(Rejection::TableFull))
    }

    fn is_temporary(rejection: &Rejection) -> bool {
        matches!(rejection, Rejection::StateChanged { .. } | Rejection::TableFull(_))
    }

    fn stage(self, cx: &mut Staging<'_>, writes: Vec<Write>) {
        if let Some(gate) = self.gate {
            gate.stage(cx);
        }
        for write in writes {
            match write {
                Write::Put(row) => cx.put_row(Space::Streams, row),
                Write::Remove(row) => cx.remove_row(Space::Streams, row.key()),
            }
        }
        if let Some(key) = self.ended_claim
            && let Some(cursor) = cx.state.cursor(key)
        {
            cx.stage_cursor(key, Cause::Return, CursorState { lease: None, ..cursor });
        }
    }
}
