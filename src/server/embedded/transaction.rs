//! Atomic combinations of pushes, acks and evidence steps.

use comb_broker::protocol::{Reference, RollbackReason, TransactionReply};
use comb_storage::types::LeaseId;
use serde_json::Value;

use super::{Ack, Acked, Comb, Message, Operation, Push, Pushed, Step, ack, push};
use crate::service::duplicates::{Differences, has_duplicates};
use crate::service::evidence::steps::{requests, told};
use crate::service::json::parse;
use crate::service::transaction::{TransactionBatch, rollback_code};
use crate::service::{Error, ErrorKind};

/// Changes that commit together or not at all.
///
/// ```
/// # use comb_server::embedded::{Ack, Comb, Pop, Push, Transaction};
/// # use serde_json::json;
/// # let directory = tempfile::tempdir()?;
/// # let comb = Comb::open(&directory)?;
/// # comb.push(Push::new("orders", json!({"total": 20})))?;
/// for order in comb.pop(Pop::new("orders"))? {
///     let invoice = Push::new("invoices", json!({"order": order.transaction_id}));
///     comb.transaction(Transaction::new().ack(Ack::completed(&order)).push(invoice))?;
/// }
/// assert_eq!(comb.pop(Pop::new("invoices"))?.len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "nothing happens until it is passed to Comb::transaction"]
pub struct Transaction {
    pushes: Vec<Push>,
    acks: Vec<Ack>,
    steps: Vec<Step>,
    required: Vec<Reference<LeaseId>>,
}

impl Transaction {
    /// An empty transaction.
    pub fn new() -> Transaction {
        Transaction::default()
    }

    /// Adds a push. A duplicate of a stored message rolls the transaction back.
    pub fn push(mut self, message: Push) -> Transaction {
        self.pushes.push(message);
        self
    }

    /// Adds an ack.
    pub fn ack(mut self, ack: Ack) -> Transaction {
        self.acks.push(ack);
        self
    }

    /// Adds an evidence step. Steps are taken before the acks are checked.
    pub fn step(mut self, step: Step) -> Transaction {
        self.steps.push(step);
        self
    }

    /// Commits only if the lease of this message is still live.
    pub fn require_lease(mut self, message: &Message) -> Transaction {
        self.required.push(Reference::Id(message.receipt.lease));
        self
    }
}

/// The results of a committed [`Transaction`], in the order in which its parts were added.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// One result per push.
    pub pushes: Vec<Pushed>,
    /// One result per ack.
    pub acks: Vec<Acked>,
    /// The operation after each step.
    pub steps: Vec<Operation>,
}

impl Comb {
    /// Commits a transaction.
    ///
    /// # Errors
    /// It is empty or invalid, or it rolled back with the code `duplicate`, `rejected_ack`, `rejected_step` or `too_large`.
    pub fn transaction(&self, transaction: Transaction) -> Result<Committed, Error> {
        let limits = &self.service.config.limits;
        let mut batch = TransactionBatch::new(&self.service)?;
        push::add_all(&mut batch.pushes, &transaction.pushes, limits)?;
        for (index, ack) in transaction.acks.iter().enumerate() {
            batch.ack(&ack.receipt.group, ack, format_args!("acks[{index}]: "))?;
        }
        let steps = transaction.steps.iter().map(Step::to_list_item).collect::<Value>().to_string();
        batch.steps = requests(&parse(steps.as_bytes(), limits.json_depth, "transaction")?, limits)?;
        batch.required.clone_from(&transaction.required);
        // The debug form has every field, so it identifies a retry after a timeout.
        let (reply, places) =
            self.executor.run(batch.commit(Default::default(), || format!("{transaction:?}")))?;
        let Ok((reply, _)) = reply else { unreachable!("there is no rider to reject it") };
        match reply {
            TransactionReply::Committed { acks, pushes, steps } => {
                let mut differences = Differences::default();
                if has_duplicates(&pushes) {
                    differences = self.executor.run(self.service.compare_pushes(
                        &places,
                        &pushes,
                        &push::payloads(&transaction.pushes),
                    ))?;
                }
                let steps = transaction.steps.iter().zip(&steps);
                Ok(Committed {
                    pushes: push::results(&places, &pushes, &differences)?,
                    acks: acks.iter().map(ack::result).collect::<Result<_, _>>()?,
                    steps: steps.filter_map(|(step, verdict)| Some(step.result(told(verdict)?))).collect(),
                })
            }
            TransactionReply::RolledBack { reason, error } => {
                let kind = if reason == RollbackReason::TooLarge {
                    ErrorKind::TooLarge
                } else {
                    ErrorKind::Conflict
                };
                Err(Error::new(kind, rollback_code(reason), error))
            }
        }
    }
}
