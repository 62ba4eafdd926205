//! Surveys queues, deletes queues and partitions, and requests the compaction and erasure of deleted data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::deletion::DeletePartition;
pub(crate) use comb_broker::deletion::{Contents, Mode};
pub(crate) use comb_broker::query::{Catalog, Counts, GroupRow, QueueRow, Survey, SurveyQuery};
use comb_broker::query::{ListCatalog, MeasureEvidence, TakeSurvey};
use comb_broker::queue::{DeleteQueue, FindQueueUsers, ListOwnOptions};
pub(crate) use comb_broker::queue::{OwnOptionsList, QueueUsers};
use comb_broker::reclaim::RequestCompaction;
use comb_storage::types::QueueId;

use super::error::ErrorKind;
use super::inflight::account::charge_read;
use super::names::check_names;
use super::surveys::{Subject, Surveys};
use super::{Error, Service};

fn note_if_partial(survey: &Survey) {
    if survey.is_partial {
        let text = "some partitions cannot be read, so the counts are a minimum; see `combctl status`";
        super::ignored::warn("counts_incomplete", text.to_owned());
    }
}

impl Service {
    pub(crate) async fn survey(&self, query: SurveyQuery) -> Result<Survey, Error> {
        let survey = self.run(TakeSurvey::new(query)).await?;
        note_if_partial(&survey);
        charge_rows(&survey).map(|()| survey)
    }

    /// The current queues and groups, with their latest survey. The caller must apply its queue scope.
    pub(crate) async fn catalog(
        &self,
        surveys: &Arc<Surveys>,
        subject: Subject,
    ) -> Result<(Catalog, Option<Arc<Survey>>), Error> {
        let (handle, list) = (self.handle()?, ListCatalog::new(subject.query().queue));
        let both = async { tokio::try_join!(handle.run(list), surveys.get(handle, subject)) };
        let (catalog, survey) = self.within(Duration::ZERO, both).await?;
        survey.as_deref().inspect(|survey| note_if_partial(survey));
        Ok((catalog, survey))
    }

    /// The latest survey of everything, or `None` while the first is in progress. The caller must apply its queue scope.
    pub(crate) async fn latest_survey(&self, surveys: &Arc<Surveys>) -> Result<Option<Arc<Survey>>, Error> {
        let survey = self.within(Duration::ZERO, surveys.get(self.handle()?, Subject::All)).await?;
        Ok(survey.inspect(|survey| note_if_partial(survey)))
    }

    /// The own options of every queue that the caller may see.
    pub(crate) async fn own_options(&self) -> Result<OwnOptionsList, Error> {
        self.run(ListOwnOptions::default()).await
    }

    /// The bytes of each queue's settled operations.
    pub(crate) async fn evidence_bytes(&self) -> Result<BTreeMap<QueueId, u64>, Error> {
        self.run(MeasureEvidence::default()).await
    }

    /// What would create a queue again after its deletion.
    pub(crate) async fn queue_users(&self, queue: &str) -> Result<QueueUsers, Error> {
        self.run(FindQueueUsers(queue.to_owned())).await
    }

    /// Returns whether the queue existed.
    pub(crate) async fn delete_queue(&self, queue: String, force: bool) -> Result<bool, Error> {
        self.change(DeleteQueue { queue, force }).await
    }

    pub(crate) async fn delete_partition(
        &self,
        queue: &str,
        name: &str,
        mode: Mode,
    ) -> Result<Contents, Error> {
        check_names(queue, name, "", self.config.limits.name_bytes)?;
        if mode == Mode::Force {
            self.check_override(Some(queue), None).await?;
        }
        self.change(DeletePartition::new(queue.to_owned(), name.to_owned(), mode)).await?.map_err(|found| {
            let (code, cause) = match found.open_operations {
                0 => ("skips_messages", format!("messages without evidence ({})", found.unproven_messages)),
                open => ("operations_open", format!("operations that are open or await review ({open})")),
            };
            let remedy = "let the consumers finish, or terminate the work with force=true";
            let text = format!(
                "the partition was not deleted, because a group has a contract and {cause}: {remedy}"
            );
            Error::new(ErrorKind::Conflict, code, text)
        })
    }

    /// Returns the id of the compaction, or the round of the erasure.
    /// With `accepts_loss`, it first reads every local segment, and the corrupt messages are given up.
    pub(crate) async fn request_compaction(&self, erase: bool, accepts_loss: bool) -> Result<u64, Error> {
        let mut corrupt = Vec::new();
        if accepts_loss {
            if self.status.member_log.get().is_some() {
                let text = "acceptLoss is for a single node; a member of a cluster repairs its files from the others";
                return Err(Error::conflict("not_repairable", text));
            }
            let found = comb_cluster::scrub::corrupt_segments(&self.config, self.handle()?.clone()).await;
            corrupt =
                found.map_err(|error| Error::internal(format!("cannot check the segments: {error}")))?;
            corrupt.extend(self.status.suspects.segments());
            corrupt.extend(self.meters().erasure.requests.lock().uncompressible);
            if corrupt.is_empty() {
                let text = "no local segment is corrupt; if `combctl verify` lists a loss in another file or in the archive, \
                            stop the daemon and run `combctl salvage`";
                return Err(Error::conflict("not_repairable", text));
            }
        }
        self.run(RequestCompaction { erase, corrupt }).await
    }
}

/// Only the storage thread knows the number of rows. Until they are charged, the limit on concurrent listings bounds them.
fn charge_rows(survey: &Survey) -> Result<(), Error> {
    /// A row with its names and sizes, and its share of what the handler sorts and groups.
    const ROW_BYTES: usize = 640;
    let rows = survey.queues.len() + survey.partitions.len() + survey.groups.len() + survey.pairs.len();
    charge_read(ROW_BYTES * rows)
}
