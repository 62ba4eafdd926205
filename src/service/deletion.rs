//! Deletes partitions, and requests compaction and erasure.

use super::error::ErrorKind;
use super::names::check_names;
use super::{Error, Service};
use crate::broker::deletion::DeletePartition;
pub(crate) use crate::broker::deletion::{Contents, Mode};
use crate::broker::reclaim::rounds::RequestCompaction;

impl Service {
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
        self.run(DeletePartition::new(queue.to_owned(), name.to_owned(), mode)).await?.map_err(|found| {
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

    pub(crate) fn can_erase(&self) -> bool {
        self.status.format_version() >= crate::format::attribute::erasure::SINCE_FORMAT
    }

    /// Returns the id of the compaction, or the round of the erasure.
    pub(crate) async fn request_compaction(&self, erase: bool) -> Result<u64, Error> {
        self.run(RequestCompaction { erase }).await
    }
}
