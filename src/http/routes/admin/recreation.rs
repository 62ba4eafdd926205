//! Reports what will create a deleted queue again, and whether it will be encrypted.

use crate::http::App;
use crate::http::model::resources::{RecreatedBy, Recreation};
use crate::service::Error;
use crate::service::queues::QueueUsers;

/// What was known about a queue just before its deletion.
pub(super) struct BeforeDeletion {
    users: RecreatedBy,
    was_encrypted: bool,
}

impl BeforeDeletion {
    pub(super) async fn read(app: &App, queue: &str) -> Result<BeforeDeletion, Error> {
        let QueueUsers { has_timers, streams, groups } = app.queue_users(queue).await?;
        let timers = if has_timers { app.count_timers(queue, "").await? } else { 0 };
        let users = RecreatedBy { timers, streams, consumer_groups: groups };
        Ok(BeforeDeletion { users, was_encrypted: app.encrypts(queue) })
    }

    /// Logs the warnings and returns them for the response. Call it after the deletion.
    pub(super) fn report(self, app: &App, queue: &str) -> Recreation {
        let BeforeDeletion { users, was_encrypted } = self;
        let RecreatedBy { timers, streams, consumer_groups } = &users;
        let encryption_kept = was_encrypted.then(|| app.encrypts(queue));
        let outcome = match encryption_kept {
            Some(true) => "with its encryption, but otherwise with default options and no contracts",
            _ => "with default options and no contracts",
        };
        let mut warnings = Vec::new();
        if *timers > 0 {
            warnings.push(format!(
                "pending timers ({timers}) will create the queue again, {outcome}; cancel them with `combctl timers purge`"
            ));
        }
        if !streams.is_empty() {
            warnings.push(format!(
                "running streams ({}) will create the queue again, {outcome}; stop their runners first",
                streams.join(", ")
            ));
        }
        if encryption_kept == Some(false) {
            warnings.push(
                "the queue will store plaintext if it is created again, because not every member of the cluster is \
                 upgraded; configure it with encryptionEnabled before it is used"
                    .to_owned(),
            );
        }
        if !warnings.is_empty() {
            tracing::warn!(queue, "a queue was deleted: {}", warnings.join(". "));
        }
        // Not logged, because most temporary queues have had a consumer.
        if !consumer_groups.is_empty() {
            warnings.push(format!(
                "running consumers (groups {}) will create the queue again with their next pop of its name, {outcome}; \
                 stop them first",
                consumer_groups.join(", ")
            ));
        }
        let has_users = *timers > 0 || !streams.is_empty() || !consumer_groups.is_empty();
        Recreation { recreated_by: has_users.then_some(users), encryption_kept, warnings }
    }
}
