//! Commits pushes, acks, evidence steps and riders atomically.

use super::ack::AckSource;
use super::batch::{Place, PushBatch};
use super::names::check_names;
use super::resend::{Outcome, result_bytes};
use super::{Error, Service};
pub(crate) use crate::broker::delivery::positions::PositionError;
use crate::broker::evidence::request::AnyStep;
use crate::broker::protocol::{Reference, RollbackReason, TransactionAck};
pub(crate) use crate::broker::protocol::{Transaction, TransactionReply};
pub(crate) use crate::broker::riders::{RiderRejection, RiderResults, Riders};
use crate::broker::riders::{RiderReply, RiderTransaction};
use crate::types::LeaseId;

/// Collects and validates the parts of a transaction.
pub(crate) struct TransactionBatch<'a> {
    service: &'a Service,
    pub(crate) pushes: PushBatch<'a>,
    pub(crate) steps: Vec<AnyStep>,
    /// Leases that must be live at the commit.
    pub(crate) required: Vec<Reference<LeaseId>>,
    acks: Vec<TransactionAck>,
    delays: Vec<Option<u32>>,
}

impl<'a> TransactionBatch<'a> {
    pub(crate) fn new(service: &'a Service) -> Result<TransactionBatch<'a>, Error> {
        let pushes = PushBatch::new(service.handle()?, &service.config.limits);
        Ok(TransactionBatch {
            service,
            pushes,
            steps: Vec::new(),
            required: Vec::new(),
            acks: Vec::new(),
            delays: Vec::new(),
        })
    }

    /// Adds an ack. `at` is the prefix of error messages.
    pub(crate) fn ack(
        &mut self,
        group: &str,
        ack: &impl AckSource,
        at: std::fmt::Arguments<'_>,
    ) -> Result<(), Error> {
        let limits = &self.service.config.limits;
        check_names("", "", group, limits.name_bytes)?;
        let (delay, item) = (ack.retry_after()?, ack.item(self.service, at)?);
        self.delays.push(delay);
        self.acks.push(TransactionAck { group: group.to_owned(), item });
        Ok(())
    }

    /// Like `commit_with`, without riders.
    pub(crate) async fn commit<I: AsRef<[u8]>>(
        self,
        identity: impl FnOnce() -> I,
    ) -> Result<(TransactionReply, Vec<Place<'a>>), Error> {
        let (Ok((reply, _)), places) = self.commit_with(Riders::default(), identity).await? else {
            unreachable!("there is no rider to reject it")
        };
        Ok((reply, places))
    }

    /// Runs the transaction, and returns its result and the places of its pushes.
    ///
    /// `identity` is equal for a transaction and its resend. If this one rolls back because an identical one timed out and then
    /// committed, the result and the ids are those of the earlier one.
    pub(crate) async fn commit_with<I: AsRef<[u8]>>(
        self,
        riders: Riders,
        identity: impl FnOnce() -> I,
    ) -> Result<(RiderReply, Vec<Place<'a>>), Error> {
        let TransactionBatch { service, pushes, mut steps, required, acks, delays } = self;
        service.check_decisions(&mut steps).await?;
        if !riders.timers.is_empty() {
            Box::pin(service.compare_delayed(&riders.timers)).await?;
        }
        // The result of a timed-out attempt goes only to a caller with the same scope.
        let scope = service.scope();
        let (pushes, mut places) = pushes.finish();
        let results = acks.len() + places.len() + steps.len() + riders.count();
        if results == 0 {
            return Err(Error::bad_request(
                "the transaction is empty: it needs a push, an ack, a step, or an entry in kv, timers or positions",
            ));
        }
        let result_bytes = result_bytes(results, &riders);
        let (handle, mut transaction) =
            (service.handle()?.clone(), Transaction { acks, pushes, required, steps: Vec::new() });
        let mut outcome: Outcome = if riders.count() == 0 && !riders.is_split {
            Box::pin(async move { Ok(Ok((handle.transact(transaction, steps, &delays).await?, None))) })
        } else {
            handle.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
            Box::pin(
                async move { handle.run(RiderTransaction::new(transaction, steps, &delays, riders)).await },
            )
        };
        let reply = match service.timed(&service.meters().requests.ack_us, &mut outcome).await {
            Err(error) if error.is_timeout() => {
                let push_ids = places.iter().map(|place| place.transaction_id.to_string()).collect();
                service.timed_out.keep(scope, identity().as_ref(), outcome, result_bytes, push_ids);
                return Err(error);
            }
            reply => reply?,
        };
        if !matches!(reply, Ok((TransactionReply::Committed { .. }, _)))
            && let Some((committed, push_ids)) =
                service.timed_out.take_committed(scope, identity().as_ref()).await
        {
            for (place, id) in places.iter_mut().zip(push_ids) {
                place.transaction_id = id.into();
            }
            return Ok((committed, places));
        }
        Ok((reply, places))
    }
}

/// The code that callers see for a rollback.
pub(crate) fn rollback_code(reason: RollbackReason) -> &'static str {
    match reason {
        RollbackReason::Duplicate => "duplicate",
        RollbackReason::RejectedAck => "rejected_ack",
        RollbackReason::RejectedStep => "rejected_step",
        RollbackReason::TooLarge => "too_large",
    }
}
