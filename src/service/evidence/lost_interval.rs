//! Shows, declares and releases a lost interval, and ends its lookup period.

use super::steps;
use crate::broker::evidence::lost_interval::period::{EndPeriod, Loss, ReportLoss};
use crate::broker::evidence::lost_interval::report::ShowLoss;
pub(crate) use crate::broker::evidence::lost_interval::{period::LossCause, report::LossReport};
use crate::broker::evidence::release::Release;
pub(crate) use crate::broker::evidence::release::Released;
use crate::broker::protocol::evidence::ContractQuery;
use crate::service::{Error, Service};

impl Service {
    /// The lookup period, and the matching groups whose lost interval has not been released.
    pub(crate) async fn lost_interval(&self, query: ContractQuery) -> Result<LossReport, Error> {
        self.run(ShowLoss::new(query, true)).await
    }

    /// The messages of the matching groups that will be held when they are delivered.
    pub(crate) async fn undelivered_in_doubt(&self, query: ContractQuery) -> Result<u64, Error> {
        Ok(self.run(ShowLoss::new(query, false)).await?.groups.iter().map(|group| group.undelivered).sum())
    }

    /// Treats the present state as the result of a restore.
    pub(crate) async fn declare_lost_interval(&self, by: &str, reason: &str) -> Result<(), Error> {
        let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
        self.run(ReportLoss::new(Loss::certain(LossCause::Declared))).await?;
        tracing::warn!(?by, ?reason, "a lost interval was declared");
        Ok(())
    }

    /// Returns whether there was a period to end.
    pub(crate) async fn end_lookup_period(&self) -> Result<bool, Error> {
        self.check_reconciler("")?;
        let has_ended = self.run(EndPeriod).await?;
        if has_ended {
            tracing::warn!("the lookup period was ended");
        }
        Ok(has_ended)
    }

    /// Lets the held work of a group run.
    pub(crate) async fn release_lost_interval(
        &self,
        queue: String,
        group: String,
        by: &str,
        reason: &str,
    ) -> Result<Released, Error> {
        let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
        let view = self.contract(queue, group).await?;
        self.check_reconciler(&view.contract.reconciler)?;
        let task = Release::new(view.ids.1, by.to_owned(), reason.to_owned());
        let released = self.run(task).await?;
        let released = released.map_err(|refusal| steps::rejected(refusal.into()))?;
        tracing::warn!(queue = ?view.queue, group = ?view.group, ?by, ?reason, released = released.operations, "the lost interval of a restore was released");
        Ok(released)
    }
}
