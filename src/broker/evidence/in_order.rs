//! The usual ack under a contract: the owner completes the next messages of its lease in order, each with valid evidence.
//!
//! What they share is checked once. Anything else is left to `acks`, and debug builds assert that both agree.

use std::ops::Range;
use std::sync::Arc;

use comb_storage::format::alike::{AlikeMember, Batch};
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::format::ledger::{Evidence, Operation, Place};
use comb_storage::types::Offset;

use super::judge::requires_local_commit;
use super::judged::{Addressed, Judged, commit_report};
use super::keeper::EvidenceKeeper;
use super::owners::contract_for;
use super::privacy;
use super::stage::Ahead;
use super::tokens::proved_fence;
use super::view::batch_bytes;
use crate::operation::steps::{self, Context, Standing};
use crate::operation::{history, local_commit, result_id};
use crate::protocol::{AckItem, AckStatus, AckVerdict, Reference};
use crate::rules::decide::{Decision, Fate, Found, Item};
use crate::staging::Staging;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};

impl EvidenceKeeper {
    /// Decides the acks if all of them confirm their operation and move the cursor.
    pub(super) fn judge_in_order<'a>(
        &self,
        cx: &Staging<'_>,
        &Addressed { key: (partition, group), ref cursor, lease, is_alone }: &Addressed,
        items: &[Item<'_>],
        calls: &[&AckItem],
    ) -> Option<Judged<'a>> {
        let live = live_lease(cursor, cx.now).filter(|live| lease == Reference::Id(live.id))?;
        let (ledger, stored) = (cx.state.ledger(), cx.state.loaded(partition)?);
        let completes = |(item, offset): (&Item<'_>, u64)| {
            item.status == AckStatus::Completed && item.found == Found::In(Offset(offset))
        };
        if stored.lane_of().is_some()
            || cursor.next < stored.start
            || ledger.last_intended(group, partition).is_some()
            || !items.iter().zip(cursor.next.0..).all(completes)
            || !calls.iter().all(|call| call.evidence.as_ref().is_some_and(|sent| sent.owner.is_some()))
        {
            return None;
        }
        let next = Offset(cursor.next.0 + items.len() as u64);
        let batch =
            is_alone.then(|| self.confirm_batch(cx, (partition, group), cursor.next, calls)).flatten();
        let operations = match batch {
            Some(_) => Ahead::default(),
            None => self.confirm_each(cx, (partition, group), cursor.next..next, calls)?,
        };
        let lease_released = next > live.end;
        let state = match lease_released {
            true => CursorState { next, settled: Some(live.id), ..CursorState::default() },
            false => CursorState { next, ..*cursor },
        };
        let verdicts = items.iter().map(|_| AckVerdict { lease_released, ..AckVerdict::default() }).collect();
        Some(Judged {
            operations,
            batch,
            ..Judged::plain(Decision { state, cause: Cause::Ack, fate: Fate::Kept, verdicts })
        })
    }

    /// The operations of a span of messages, each with the evidence of its ack.
    fn confirm_each(
        &self,
        cx: &Staging<'_>,
        (partition, group): CursorKey,
        span: Range<Offset>,
        calls: &[&AckItem],
    ) -> Option<Ahead> {
        let mut known = Vec::with_capacity(calls.len());
        known.extend(cx.state.ledger().within(group, partition, span).map(|(_, known)| &**known));
        let first = known.first().filter(|_| known.len() == calls.len())?;
        let context = self.step_context(cx, contract_for(cx.state, first), first, None);
        let mut operations = Ahead::default();
        operations.reserve(known.len());
        for (known, call) in known.iter().zip(calls) {
            if (known.version, known.owner) != (first.version, first.owner) {
                return None;
            }
            operations.insert(known.id, confirmed(cx, known, call, &context)?);
        }
        Some(operations)
    }

    /// Like `confirm_each`, if the acks are those of one complete batch and leave its operations alike. The first operation
    /// takes the step. For the others, everything that the step reads of an ack is checked.
    fn confirm_batch(
        &self,
        cx: &Staging<'_>,
        (partition, group): CursorKey,
        start: Offset,
        calls: &[&AckItem],
    ) -> Option<Box<Batch>> {
        let known = cx.state.ledger().batch_at(group, partition, start)?;
        if !known.members().iter().map(|member| member.offset.0).eq((start.0..).take(calls.len())) {
            return None;
        }
        let context = self.step_context(cx, contract_for(cx.state, &known.first), &known.first, None);
        let first = Arc::unwrap_or_clone(confirmed(cx, &known.first, calls.first()?, &context)?);
        // A stored history names the result.
        let (shared, fence) =
            (first.evidence.clone().filter(|_| !first.trail.history.is_stored())?, first.fence);
        let has_local_commit = calls.first()?.evidence.as_ref()?.local_commit;
        let mut batch = Box::new(Batch::new(first, calls.len()));
        for (&AlikeMember { id, fingerprint, offset, .. }, call) in known.members().iter().zip(calls).skip(1)
        {
            let sent =
                call.evidence.as_ref().filter(|sent| sent.operation.is_none_or(|named| named == id))?;
            proved_fence(cx.state.log(), id, sent.owner.as_ref()?).filter(|proved| *proved == fence)?;
            let Evidence { result, source, observed, recorded: _ } = &sent.evidence;
            if (source, *observed, sent.local_commit) != (&shared.source, shared.observed, has_local_commit) {
                return None;
            }
            if !is_storable(&context, &sent.evidence) {
                return None;
            }
            steps::check_attested(&sent.evidence, context.contract).ok()?;
            batch.push(id, fingerprint, offset, result);
        }
        // Evidence that exceeds a group commit is staged in parts.
        let fit = cx.journal.fits(0, batch_bytes(&batch) + 2 * DELTA_BYTES);
        (!matches!(fit, Fit::TooLarge { .. })).then_some(batch)
    }
}

fn is_storable(context: &Context<'_>, evidence: &Evidence) -> bool {
    privacy::check_evidence(context.contract, evidence).is_ok()
        && !result_id::is_unusable_result(&evidence.result)
}

/// The operation with the ack's evidence, if it has only this message accepts the evidence and awaits no local commit.
fn confirmed(
    cx: &Staging<'_>,
    known: &Operation,
    call: &AckItem,
    context: &Context<'_>,
) -> Option<Arc<Operation>> {
    let sent = call.evidence.as_ref().filter(|sent| sent.operation.is_none_or(|id| id == known.id))?;
    let standing = Standing::of(known);
    let [only] = known.deliveries.as_slice() else { return None };
    if !matches!(standing, Standing::Reserved | Standing::AttemptOpen)
        || only.place != Place::Waiting
        || !is_storable(context, &sent.evidence)
    {
        return None;
    }
    let mut next = Arc::new(known.copy_with(*only, known.evidence.clone()));
    let proved = proved_fence(cx.state.log(), known.id, sent.owner.as_ref()?);
    steps::confirm(&mut next, standing, &sent.evidence, &Context { proved, ..*context }).ok()?;
    if requires_local_commit(cx.state, known) {
        local_commit::require(&mut next);
    }
    if cx.subject().is_some() || next.trail.history.worker().is_some() {
        history::attribute(known, Arc::make_mut(&mut next), cx.subject());
    }
    if sent.local_commit {
        local_commit::record(&mut next, &commit_report(sent), context).ok()?;
    }
    (!local_commit::is_missing(&next)).then_some(next)
}
