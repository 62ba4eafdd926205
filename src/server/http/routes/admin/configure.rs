//! `POST /api/v1/configure`, its preview, and `DELETE /api/v1/resources/queues/{queue}`
//!
//! A deletion reports what will create the queue again, and whether it will be encrypted.

use serde::Serialize;

use crate::http::App;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::resources::{QueueConfigured, QueueDeleted, RecreatedBy, Recreation};
use crate::http::routes::evidence::ended::EndingContracts;
use crate::http::routes::targets;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::Error;
use crate::service::configure::effect::QueueEffect;
use crate::service::configure::{ConfigureRequest, Configured, QueueSettings};
use crate::service::names::check_names;
use crate::service::queues::QueueUsers;
use crate::service::revisions::Target;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/configure", configure)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("queue.configure"), Limit::Drain)
            .revises(options)
.id("configureQueue")
            .summary("Create or change a queue")
            .body::<ConfigureRequest>()
            .returns::<QueueConfigured>()
            .example_body(CONFIGURE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/configure/preview", preview)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Drain)
            .revises(options)
.id("previewConfigure")
            .summary("Validate a change of a queue, and show its effect")
            .body::<ConfigureRequest>()
            .returns::<QueuePreview>()
            .example_body(CONFIGURE_EXAMPLE)
            .strictness(Strictness::Query),
        Route::delete("/api/v1/resources/queues/{queue}", delete)
            .rules(Level::Admin, Scope::Named, Audit::As("queue.delete"), Limit::Drain)
            .revises(targets::queue)
.id("deleteQueue")
            .summary("Delete a queue")
            .details(
                "It also deletes the timers, delayed pushes and schedules with this queue name, even if the queue \
                 does not exist. `encryptionKept` says that the next queue of this name will be encrypted; its other \
                 options are the defaults.",
            )
            .query::<DeleteQuery>()
            .returns::<QueueDeleted>()
            .example_query("force=false"),
    ]
}

const CONFIGURE_EXAMPLE: &str = r#"{"queue":"orders","namespace":"shop","task":"billing","mode":"merge","options":{"leaseTime":300,
    "retryLimit":3,"deadLetterQueue":true,"dlqAfterMaxRetries":true,"delayedProcessing":0,"windowBuffer":0,
    "dedupWindowSeconds":3600,"retentionEnabled":false,"retentionSeconds":0,"completedRetentionSeconds":0,
    "maxWaitTimeSeconds":0,"encryptionEnabled":false,"minPopWaitTime":0,"priority":0,"retryDelay":1000,
    "ttl":3600,"maxSize":0,"retentionSinkHold":"","retentionSinkHoldMaxSeconds":604800,"retryScope":"message",
    "retryBackoff":{"initialMs":1000,"maxMs":60000,"multiplier":2,"jitter":0.2},"maxDeliveries":10,
    "maxBacklog":{"messages":1000000,"bytes":"1GiB"},"partitionIdleSeconds":3600,"autoPartitions":0,
    "windowBufferMax":0,"retryDelayEnforced":false}}"#;

fn options(request: &Request, body: &[u8]) -> Result<Target, ApiError> {
    Ok(Target::Stored(request.app.configured_object(body)?))
}

/// Creates or changes a queue.
async fn configure(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let configured = request.app.configure(&received.bytes).await?;
    if request.audit.is_open() {
        request.audit_changes(&configured.own_changes());
    }
    let Configured { queue, change, warnings } = configured;
    Ok(json_value(&QueueConfigured {
        configured: true,
        queue_id: change.queue.to_string(),
        partition_id: None,
        queue: &queue,
        namespace: &change.after.namespace,
        task: &change.after.task,
        storage: "segments",
        options: QueueSettings::of(&change.after),
        warnings,
    }))
}

/// What `POST /api/v1/configure` would do with the same body.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct QueuePreview<'a> {
    #[serde(flatten)]
    effect: QueueEffect,
    current: Option<QueueSettings<'a>>,
    /// The resulting options.
    options: QueueSettings<'a>,
    /// What a reset of every option would give.
    defaults: QueueSettings<'a>,
    /// The resulting options without any policy.
    own: QueueSettings<'a>,
    /// The defaults without any policy.
    own_defaults: QueueSettings<'a>,
    /// False if the daemon has no key, so that `encryptionEnabled` cannot be turned on.
    has_encryption_key: bool,
}

async fn preview(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let configured = request.app.preview_configure(&received.bytes).await?;
    let (change, effect) = (&configured.change, request.app.queue_effect(&configured).await);
    Ok(json_value(&QueuePreview {
        effect,
        current: change.before.as_ref().map(QueueSettings::of),
        options: QueueSettings::of(&change.after),
        defaults: QueueSettings::of(&change.defaults),
        own: QueueSettings::of(&change.own.after),
        own_defaults: QueueSettings::of(&change.own.defaults),
        has_encryption_key: !request.app.keys().is_empty(),
    }))
}

parameters!(DeleteQuery {
    /// Delete even if a contract has unsettled operations.
    "force" force: bool,
});

/// Deletes a queue: 200 whether or not it was there.
async fn delete(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let queue = request.param("queue")?;
    app.check_ready()?;
    check_names(&queue, "", "", app.config.limits.name_bytes)?;
    let DeleteQuery { force } = DeleteQuery::read(query)?;
    app.check_override(Some(&queue), None).await?;
    let ending = EndingContracts::find(app, Some(&queue), None).await?;
    let before = BeforeDeletion::read(app, &queue).await?;
    let existed = app.delete_queue(queue.clone(), force).await?;
    let message = (!existed).then_some("there was no such queue; any timers for it were deleted");
    let (contracts, recreation) = (ending.report(), before.report(app, &queue));
    Ok(json_value(&QueueDeleted { deleted: true, queue, existed, message, contracts, recreation }))
}

/// What was known about a queue just before its deletion.
pub(super) struct BeforeDeletion {
    users: RecreatedBy,
    was_encrypted: bool,
}

impl BeforeDeletion {
    pub(super) async fn read(app: &App, queue: &str) -> Result<BeforeDeletion, Error> {
        let QueueUsers { streams, groups } = app.queue_users(queue).await?;
        let users = RecreatedBy { streams, consumer_groups: groups };
        Ok(BeforeDeletion { users, was_encrypted: app.encrypts(queue) })
    }

    /// Logs the warnings and returns them for the response. Call it after the deletion.
    pub(super) fn report(self, app: &App, queue: &str) -> Recreation {
        let BeforeDeletion { users, was_encrypted } = self;
        let RecreatedBy { streams, consumer_groups } = &users;
        let encryption_kept = was_encrypted.then(|| app.encrypts(queue));
        let outcome = match encryption_kept {
            Some(true) => "with its encryption, but otherwise with default options and no contracts",
            _ => "with default options and no contracts",
        };
        let mut warnings = Vec::new();
        if !streams.is_empty() {
            warnings.push(format!(
                "running streams ({}) will create the queue again, {outcome}; stop their runners first",
                streams.join(", ")
            ));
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
        let has_users = !streams.is_empty() || !consumer_groups.is_empty();
        Recreation { recreated_by: has_users.then_some(users), encryption_kept, warnings }
    }
}
