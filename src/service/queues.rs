//! Surveys and deletes queues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::inflight::account::charge_read;
use super::surveys::{Subject, Surveys};
use super::{Error, Service};
pub(crate) use crate::broker::query::catalog::Catalog;
use crate::broker::query::catalog::ListCatalog;
use crate::broker::query::evidence_bytes::MeasureEvidence;
pub(crate) use crate::broker::query::survey::{Counts, GroupRow, QueueRow, Survey, SurveyQuery};
pub(crate) use crate::broker::query::survey_slice::FullSurvey;
use crate::broker::query::survey_slice::TakeSurvey;
use crate::broker::queue::recreation::FindQueueUsers;
pub(crate) use crate::broker::queue::recreation::QueueUsers;
use crate::broker::queue::tasks::{DeleteQueue, ReadPolicy};
use crate::format::attribute::policy::QueuePolicy;
use crate::types::QueueId;

impl Service {
    pub(crate) async fn survey(&self, query: SurveyQuery) -> Result<Survey, Error> {
        Ok(self.full_survey(query).await?.survey)
    }

    /// Like `survey`, with the parts of each queue's size.
    pub(crate) async fn full_survey(&self, query: SurveyQuery) -> Result<FullSurvey, Error> {
        let full = self.run(TakeSurvey::new(query)).await?;
        charge_rows(&full.survey).map(|()| full)
    }

    /// The current queues and groups, with their latest survey. The caller must apply its queue scope.
    pub(crate) async fn catalog(
        &self,
        surveys: &Arc<Surveys>,
        subject: Subject,
    ) -> Result<(Catalog, Option<Arc<FullSurvey>>), Error> {
        let (handle, list) = (self.handle()?, ListCatalog::new(subject.query().queue));
        let both = async { tokio::try_join!(handle.run(list), surveys.get(handle, subject)) };
        self.within(Duration::ZERO, both).await
    }

    /// The bytes of each queue's settled operations.
    pub(crate) async fn evidence_bytes(&self) -> Result<BTreeMap<QueueId, u64>, Error> {
        if !self.handle()?.runs_tasks() {
            return Ok(BTreeMap::new());
        }
        self.run(MeasureEvidence::default()).await
    }

    pub(crate) async fn policy(&self, queue: &str) -> Result<QueuePolicy, Error> {
        self.run(ReadPolicy(queue.to_string())).await
    }

    /// What would create a queue again after its deletion.
    pub(crate) async fn queue_users(&self, queue: &str) -> Result<QueueUsers, Error> {
        if !self.handle()?.runs_tasks() {
            return Ok(QueueUsers::default());
        }
        self.run(FindQueueUsers(queue.to_owned())).await
    }

    /// Returns whether the queue existed.
    pub(crate) async fn delete_queue(&self, queue: String, force: bool) -> Result<bool, Error> {
        self.run(DeleteQueue { queue, force }).await
    }
}

/// Only the storage thread knows the number of rows. Until they are charged, the limit on concurrent listings bounds them.
fn charge_rows(survey: &Survey) -> Result<(), Error> {
    /// A row with its names and sizes, and its share of what the handler sorts and groups.
    const ROW_BYTES: usize = 640;
    let rows = survey.queues.len() + survey.partitions.len() + survey.groups.len() + survey.pairs.len();
    charge_read(ROW_BYTES * rows)
}
