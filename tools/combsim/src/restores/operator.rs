//! What the operator does after a restore, and the checks that status and the lists name unfinished orders.

use serde_json::{Value, json};

use super::shop::{Effect, Status};
use super::worker::Batch;
use super::{Flaw, History};
use crate::effects::workers::{did_not_happen, is_indeterminate, merged};
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::at;
use crate::state::{rows, text};

fn decision() -> Value {
    json!({"by": "operator", "reason": "after a restore"})
}

fn is_held(record: &Value) -> bool {
    at(record, "/held") == true
}

fn names(value: &Value, effect: Effect) -> bool {
    let (queue, group) = effect.names();
    at(value, "/queue") == queue && at(value, "/group") == group
}

impl History {
    /// The operations of a group, and whether it has undelivered messages in doubt.
    fn indeterminate(&mut self, effect: Effect) -> Result<(Vec<Value>, bool), Failure> {
        let (queue, group) = effect.names();
        let route = format!("GET /api/v1/operations?queue={queue}&group={group}&state=effect_indeterminate");
        let list = self.call(&route, &Value::Null)?;
        Ok((rows(&list, "/operations").to_vec(), at(&list, "/undeliveredInDoubt").as_u64() > Some(0)))
    }

    /// The record of an order's charge, or null if the ledger has none.
    fn charge(&mut self, order: usize) -> Result<Value, Failure> {
        let Some(id) = self.order(order)?.operations.get(&Effect::Charge).cloned() else {
            return Ok(Value::Null);
        };
        let response = self.request(&format!("GET /api/v1/operations/{id}"), "", &Value::Null)?;
        Ok(if response.status == 200 { response.body } else { Value::Null })
    }

    pub(super) fn orders_with(&self, status: Status) -> Vec<usize> {
        self.orders
            .iter()
            .enumerate()
            .filter(|(_, order)| order.status == status)
            .map(|(number, _)| number)
            .collect()
    }

    pub(super) fn declare_restore(&mut self) -> Result<(), Failure> {
        self.call("POST /api/v1/lost-interval", &decision()).map(drop)
    }

    /// The producer resends every push, also those of cancelled orders, and the operator has them held before a worker runs.
    pub(super) fn resend_and_declare(&mut self) -> Result<(), Failure> {
        self.stop_workers();
        self.send(0..self.orders.len())?;
        self.declare_restore()
    }

    /// Terminates the held charges of cancelled orders. Returns whether none can be left in doubt.
    fn terminate_cancelled(&mut self) -> Result<bool, Failure> {
        let mut is_complete = true;
        for order in self.orders_with(Status::Cancelled) {
            let record = self.charge(order)?;
            if is_held(&record) {
                let terminate =
                    merged(json!({"operationId": at(&record, "/id"), "step": "terminate"}), decision());
                let body = json!({"steps": [did_not_happen(&record, None, self.random.bits()), terminate]});
                let is_accepted =
                    at(&self.request("POST /api/v1/transaction", "", &body)?.body, "/success") == true;
                self.count(if is_accepted {
                    "terminations of held operations"
                } else {
                    "rejected terminations"
                });
                is_complete &= is_accepted;
            } else if record.is_null() && self.pushed.contains(&order) {
                // Its message becomes an operation only when a worker pops it.
                is_complete &= !self.indeterminate(Effect::Charge)?.1;
            }
        }
        Ok(is_complete)
    }

    /// Allows one attempt of each held charge of an open order, without asking the provider.
    fn free_open_orders(&mut self) -> Result<(), Failure> {
        for record in self.indeterminate(Effect::Charge)?.0.iter().filter(|record| is_held(record)) {
            let Some((order, _)) = self.owner_of(record)? else { continue };
            if self.order(order)?.status == Status::Open {
                self.count("decisions on single held operations");
                let body = json!({"steps": [did_not_happen(record, None, self.random.bits())]});
                self.call("POST /api/v1/operations/batch", &body)?;
            }
        }
        Ok(())
    }

    /// Releases the held groups, as far as cancelled orders allow it. Returns whether that included the charges.
    pub(super) fn release(&mut self) -> Result<bool, Failure> {
        let (contracts, mut has_charges) = (self.call("GET /api/v1/contracts", &Value::Null)?, false);
        for effect in Effect::ALL {
            let is_marked = |it: &Value| {
                names(it, effect)
                    && (at(it, "/lostIntervalSince").is_string()
                        || at(it, "/heldOperations").as_u64() > Some(0))
            };
            if !rows(&contracts, "/contracts").iter().any(is_marked) {
                continue;
            }
            if effect == Effect::Charge && self.flaw != Some(Flaw::ReleasesCancelledOrders) {
                if self.batches.iter().any(Batch::will_cancel) {
                    continue;
                }
                // In an ordered partition, a held operation hides the messages after it.
                if !self.terminate_cancelled()? || self.is_fault(6) {
                    self.free_open_orders()?;
                    continue;
                }
            }
            let (queue, group) = effect.names();
            let response =
                self.request(&format!("POST /api/v1/contracts/{queue}/{group}/release"), "", &decision())?;
            if at(&response.body, "/code") == "provider_keys_changed" {
                self.count("releases that wait for an older group");
                continue;
            }
            check(response.status == 200, Invariant::Progress, || format!("a release fails: {response:?}"))?;
            self.count("releases");
            has_charges |= effect == Effect::Charge;
        }
        Ok(has_charges)
    }

    /// Gives an order another chance if its charge is terminated.
    pub(super) fn reopen(&mut self, order: usize) -> Result<(), Failure> {
        let record = self.charge(order)?;
        if at(&record, "/state") != "terminal_failure" || self.batches.iter().any(Batch::will_cancel) {
            return Ok(());
        }
        self.count("reopened orders");
        let reopened = self.order(order)?;
        reopened.was_reopened = true;
        if reopened.status == Status::Cancelled {
            reopened.status = Status::Open;
        }
        let body = json!({"by": "operator", "reason": self.random.bits().to_string(), "fence": at(&record, "/fence")});
        self.request(&format!("POST /api/v1/operations/{}/reopen", text(&record, "/id")), "", &body)?;
        self.replay()
    }

    pub(super) fn replay(&mut self) -> Result<(), Failure> {
        self.call("POST /api/v1/dlq/replay?queue=orders", &json!({"scope": "group"})).map(drop)
    }

    /// Repeats the reopening and the replay of unfinished orders, which a restore may have lost.
    pub(super) fn repeat_lost_decisions(&mut self) -> Result<(), Failure> {
        for (order, _) in self.unfinished() {
            if self.order(order)?.was_reopened {
                self.reopen(order)?;
                self.replay()?;
            }
        }
        Ok(())
    }

    /// The unfinished work that the operator cannot find through the problem list and the operation lists.
    pub(super) fn unnamed(&mut self) -> Result<Vec<(usize, Effect)>, Failure> {
        let mut unnamed = self.unfinished();
        if unnamed.is_empty() {
            return Ok(unnamed);
        }
        self.site.forget_counts();
        let problems = self.call("GET /api/v1/problems", &Value::Null)?;
        let all = self.call("GET /api/v1/operations", &Value::Null)?;
        for record in rows(&all, "/operations") {
            self.owner_of(record)?;
        }
        // The operator who reopened an order finds its charge terminated again, or waiting for the lost replay.
        for order in 0..self.orders.len() {
            if !self.order(order)?.was_reopened {
                continue;
            }
            let record = self.charge(order)?;
            let is_dead_letter = !rows(&record, "/deadLetters").is_empty();
            let state = text(&record, "/state");
            if matches!(&*state, "terminal_failure" | "pending_effect")
                || (state == "effect_confirmed" && is_dead_letter)
            {
                unnamed.retain(|(other, effect)| *other != order || *effect == Effect::Receipt);
            }
        }
        for effect in Effect::ALL {
            let is_problem = |it: &Value| at(it, "/code") == "work_held" && names(it, effect);
            let is_reported = rows(&problems, "/problems").iter().any(is_problem);
            let (listed, has_undelivered) =
                if is_reported { self.indeterminate(effect)? } else { Default::default() };
            let blocks = self.deployment.was_ordered && listed.iter().any(is_held);
            for (number, order) in self.orders.iter().enumerate() {
                let id = order.operations.get(&effect).map_or("", String::as_str);
                let find = |records: &[Value]| records.iter().find(|record| at(record, "/id") == id).cloned();
                let is_named = match find(rows(&all, "/operations")) {
                    Some(record) if is_indeterminate(&record) => find(&listed).is_some_and(|it| is_held(&it)),
                    Some(record) if at(&record, "/state") == "acknowledged" => false,
                    Some(_) => blocks,
                    None => blocks || has_undelivered,
                };
                // The payout and the reminder wait for the `confirmed` step of the charge.
                let covers =
                    |other| other == effect || (effect == Effect::Charge && other != Effect::Receipt);
                unnamed.retain(|(order, other)| !(is_named && *order == number && covers(*other)));
            }
        }
        Ok(unnamed)
    }
}
