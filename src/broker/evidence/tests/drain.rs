//! The end of a history: everything is reconciled and drained.

use comb_storage::format::id_hash;
use comb_storage::format::ledger::Place;
use comb_storage::types::OperationId;

use super::operators::RECONCILER;
use super::world::{GROUPS, QUEUE, World};
use crate::operation::step::Step;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{OwnerProof, StepRequest};
use crate::protocol::pop::Pop;
use crate::protocol::{AckItem, AckStatus, Reference};
use crate::tests::bench::{named, pop};

/// Rounds in which everything must be done: one per message that stands behind another is more than enough.
const ROUNDS: usize = 400;

impl World {
    /// Lets workers, reconcilers and relays finish. Nothing may be left open.
    pub(super) fn drain(&mut self) {
        self.tell(|| "everything is drained".to_owned());
        for _ in 0..ROUNDS {
            if self.is_drained() {
                self.compare();
                return;
            }
            self.skips = false;
            self.bench.pass_us(20_000_000); // beyond leases and attempts
            self.run_resumed();
            for operation in self.standing_in(&[Standing::Indeterminate]) {
                self.reconcile_one(operation);
            }
            self.finish_without_messages();
            for group in GROUPS {
                self.finish(group);
            }
            self.run_resumed();
            self.judge();
        }
        let ledger = self.bench.core.state.ledger();
        let open = ledger.operations.values().filter(|known| !Standing::of(known).is_settled());
        let open: Vec<String> = open.map(|known| format!("{:?} {known:?}", Standing::of(known))).collect();
        panic!("never drained:\n{}", open.join("\n"));
    }

    /// Attempts an operation until it is confirmed.
    fn carry_out(&mut self, operation: OperationId, proof: Option<OwnerProof>) {
        let before = self.provider.permits.len();
        self.attempt(operation, proof);
        if self.provider.permits.len() > before {
            let at = self.provider.permits.len() - 1;
            let result = self.provider.call(operation, self.bench.core.now);
            (self.provider.permits[at].called, self.provider.permits[at].result) = (true, Some(result));
            let permit = self.provider.permits[at].clone();
            self.report(&permit, proof);
        }
    }

    /// Whether a message will be delivered that asks for an operation. Without a contract cursors pass them in silence.
    fn is_asked_for(&self, operation: OperationId) -> bool {
        let state = &self.bench.core.state;
        let known = state.ledger().operations.get(&operation).unwrap();
        let mut waiting = known.deliveries.iter().filter(|known| known.place == Place::Waiting);
        waiting.any(|place| {
            let cursor = state.cursors().get(&(place.partition, known.group)).unwrap_or_default();
            state.partitions().contains_key(&place.partition) && cursor.next <= place.offset
        })
    }

    /// A relay takes what can be resumed and has no message any more.
    fn finish_without_messages(&mut self) {
        for operation in self.standing_in(&[Standing::PendingEffect]) {
            if self.is_asked_for(operation) {
                continue;
            }
            let request = StepRequest::new(operation, Step::Claim { seconds: 15 }, None);
            let verdict = self.take(request);
            if let (Some(token), Some(view)) = (verdict.token, verdict.view) {
                self.carry_out(operation, Some(OwnerProof { fence: view.operation.fence, token }));
            }
        }
        // What nobody carried out and no message asks for can be given up only.
        for operation in self.standing_in(&[Standing::Received, Standing::Reserved, Standing::Conflicting]) {
            if !self.is_asked_for(operation) {
                let step = Step::Terminate { reason: "nobody asks for it".into(), by: RECONCILER.into() };
                self.take(StepRequest::new(operation, step, None));
            }
        }
    }

    /// A worker that makes no mistakes does everything that there is to do now.
    fn finish(&mut self, group: &'static str) {
        loop {
            let from = self.held.len();
            self.held.clear();
            let wanted = Pop { partitions: 10, lease_seconds: Some(15), ..named(group, pop(QUEUE)) };
            if self.pop_as(group, wanted, true) == 0 {
                return;
            }
            let _ = from;
            for held in self.held.clone() {
                let known = self.bench.core.state.ledger().operations.get(&held.operation).cloned();
                let standing = known.as_deref().map(Standing::of);
                if matches!(standing, Some(Standing::Reserved | Standing::PendingEffect))
                    && held.proof.is_some()
                {
                    self.carry_out(held.operation, held.proof);
                }
                let known = self.bench.core.state.ledger().operations.get(&held.operation).cloned();
                let standing = known.as_deref().map(Standing::of);
                let status = match standing {
                    Some(Standing::Conflicting | Standing::Terminal) => AckStatus::DeadLetter,
                    Some(Standing::Indeterminate | Standing::AttemptOpen) => continue,
                    _ => AckStatus::Completed,
                };
                let item = AckItem {
                    hash: Some(id_hash(crate::evidence::tests::world::LOG, &held.transaction)),
                    partition: Reference::Id(held.partition),
                    status,
                    lease: Reference::Id(held.lease),
                    error: None,
                    evidence: None,
                    delivered: None,
                };
                self.tell(|| format!("ack {item:?}"));
                let verdicts = self.bench.try_acks(group, vec![item]);
                self.tell(|| format!("  {verdicts:?}"));
            }
            self.run_resumed();
            self.judge();
        }
    }
}
