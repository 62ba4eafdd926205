//! Declaring, resetting and deleting ephemeral queues, and deleting their consumer groups.

use comb_broker::ephemeral::Options;
use hyper::StatusCode;
use serde::Serialize;
use serde_json::value::RawValue;

use super::{checked_queue, invalid, parse_body};
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::routes::targets;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::Error;
#[cfg(test)]
use crate::service::json::Count;
use crate::service::json::{Text, envelope, given};
use crate::service::revisions::Target;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/ephemeral/configure", configure)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("ephemeral.configure"), Limit::Normal)
            .id("configureEphemeralQueue")
            .summary("Declare an ephemeral queue")
            .details(
                "It waits for an fsync, and gets 507 on a full disk, where the other ephemeral routes \
                 keep working. Declarations are part of backups and restores.",
            )
            .body::<EphemeralConfigureRequest>()
            .responds::<EphemeralDeclaration>(StatusCode::CREATED, "The declaration is durable.")
            .example_body(CONFIGURE_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/ephemeral/configure/preview", preview)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("previewEphemeralQueue")
            .summary("Validate a declaration, and fill in its defaults")
            .body::<EphemeralConfigureRequest>()
            .returns::<EphemeralDeclaration>()
            .example_body(CONFIGURE_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/ephemeral/reset", reset)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("ephemeral.reset"), Limit::Normal)
            .revises(reset_target)
            .id("resetEphemeralQueue")
            .summary("Drop the messages of an ephemeral queue")
            .body::<EphemeralResetRequest>()
            .returns::<EphemeralResetResponse>()
            .example_body(r#"{"queue":"orders"}"#)
            .strictness(Strictness::Query),
        Route::delete("/api/v1/ephemeral/queue/{queue}", delete)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("ephemeral.delete"), Limit::Drain)
            .revises(targets::ephemeral_queue)
            .id("deleteEphemeralQueue")
            .summary("Delete an ephemeral queue")
            .returns::<EphemeralDeleteResponse>(),
        Route::delete("/api/v1/ephemeral/queue/{queue}/groups/{group}", delete_group)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("ephemeral.unsubscribe"), Limit::Drain)
            .id("deleteEphemeralGroup")
            .summary("Delete a consumer group of an ephemeral queue")
            .returns::<EphemeralGroupDeleted>(),
    ]
}

const CONFIGURE_EXAMPLE: &str = r#"{"queue":"orders","options":{"maxBytes":1048576,"maxLength":1000,"policy":"dropOldest",
    "ttlSeconds":60,"leaseSeconds":30,"retryLimit":5,"subscriptionIdleSeconds":300,"windowBuffer":{"ms":20,"count":10}}}"#;

envelope!(
    /// Replaces the declaration of an ephemeral queue.
    strict EphemeralConfigureRequest {
        /// The queue.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
        /// An omitted option gets its default.
        "options" options: Option<EphemeralOptionsRequest<'a>>,
    }
);

envelope!(
    /// The options of an ephemeral queue.
    strict EphemeralOptionsRequest {
        /// Maximum payload bytes in all partitions.
        "maxBytes" max_bytes: &'a RawValue as Option<Count> => {"minimum": 1},
        /// Maximum messages in all partitions.
        "maxLength" max_length: &'a RawValue as Option<Count> => {"minimum": 1},
        /// What a push to a full queue does.
        "policy" policy: Option<Text<'a>> => {"enum": ["reject", "dropOldest", null]},
        /// Age at which a message is dropped, consumed or not. 0 disables it.
        "ttlSeconds" ttl_seconds: &'a RawValue as Option<Count>,
        /// Time to acknowledge a message.
        "leaseSeconds" lease_seconds: &'a RawValue as Option<Count> => {"minimum": 1},
        /// Maximum redeliveries of a message to one group.
        "retryLimit" retry_limit: &'a RawValue as Option<Count>,
        /// Time without a pop, a long poll or a lease after which a subscription is removed. 0 disables it.
        "subscriptionIdleSeconds" subscription_idle_seconds: &'a RawValue as Option<Count>,
        /// Lets a long poll wait for a larger batch.
        "windowBuffer" window_buffer: Option<EphemeralWindowRequest<'a>>,
    }
);

envelope!(
    /// A long poll returns when either limit is reached. 0 disables a limit.
    strict EphemeralWindowRequest {
        /// Age of the oldest available message, in milliseconds.
        "ms" ms: &'a RawValue as Option<Count>,
        /// Number of available messages.
        "count" count: &'a RawValue as Option<Count>,
    }
);

fn number(option: &str, value: Option<&RawValue>, minimum: u64, default: u64) -> Result<u64, Error> {
    let Some(text) = value.map(RawValue::get).filter(|text| *text != "null") else { return Ok(default) };
    let number = text.parse().ok().filter(|number| (minimum..=i64::MAX as u64).contains(number));
    number.ok_or_else(|| invalid(format!("{option} must be a whole number from {minimum} to {}", i64::MAX)))
}

impl EphemeralOptionsRequest<'_> {
    fn resolve(self, defaults: Options) -> Result<Options, Error> {
        let window = self.window_buffer.flatten().unwrap_or_default();
        Ok(Options {
            drop_oldest: match self.policy.flatten().as_ref().map(Text::as_str) {
                None | Some("reject") => false,
                Some("dropOldest") => true,
                Some(_) => return Err(invalid("policy must be reject or dropOldest")),
            },
            max_bytes: number("maxBytes", self.max_bytes, 1, defaults.max_bytes)?,
            max_length: number("maxLength", self.max_length, 1, defaults.max_length)?,
            ttl_seconds: number("ttlSeconds", self.ttl_seconds, 0, 0)?,
            lease_seconds: number("leaseSeconds", self.lease_seconds, 1, defaults.lease_seconds)?,
            retry_limit: number("retryLimit", self.retry_limit, 0, defaults.retry_limit)?,
            window_ms: number("windowBuffer.ms", window.ms, 0, 0)?,
            window_count: number("windowBuffer.count", window.count, 0, 0)?,
            subscription_idle_seconds: number(
                "subscriptionIdleSeconds",
                self.subscription_idle_seconds,
                0,
                defaults.subscription_idle_seconds,
            )?,
        })
    }
}

/// The effective options of an ephemeral queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct EphemeralOptions {
    max_bytes: u64,
    max_length: u64,
    #[cfg_attr(test, schemars(extend("enum" = ["reject", "dropOldest"])))]
    policy: &'static str,
    ttl_seconds: u64,
    lease_seconds: u64,
    retry_limit: u64,
    window_buffer: EphemeralWindow,
    /// Absent if subscriptions do not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    subscription_idle_seconds: Option<u64>,
}

/// The window buffer of an ephemeral queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralWindow {
    ms: u64,
    count: u64,
}

impl From<Options> for EphemeralOptions {
    fn from(options: Options) -> EphemeralOptions {
        let Options { max_bytes, max_length, ttl_seconds, lease_seconds, retry_limit, .. } = options;
        let policy = if options.drop_oldest { "dropOldest" } else { "reject" };
        let window_buffer = EphemeralWindow { ms: options.window_ms, count: options.window_count };
        EphemeralOptions {
            max_bytes,
            max_length,
            policy,
            ttl_seconds,
            lease_seconds,
            retry_limit,
            window_buffer,
            subscription_idle_seconds: Some(options.subscription_idle_seconds).filter(|seconds| *seconds > 0),
        }
    }
}

/// The stored declaration.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralDeclaration<'a> {
    queue: &'a str,
    options: EphemeralOptions,
}

async fn configure(request: &mut Request) -> Reply {
    declare(request, false).await
}

async fn preview(request: &mut Request) -> Reply {
    declare(request, true).await
}

async fn declare(request: &mut Request, is_preview: bool) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: EphemeralConfigureRequest<'_> = parse_body(app, &received.bytes, "configure")?;
    let queue = checked_queue(app, given(&body.queue), None, None)?;
    let options = body.options.flatten().unwrap_or_default().resolve(app.ephemeral.limits.defaults)?;
    if is_preview {
        return Ok(json_value(&EphemeralDeclaration { queue, options: options.into() }));
    }
    app.ephemeral.get(app)?.configure(app, queue, options).await?;
    Ok(json_status(StatusCode::CREATED, &EphemeralDeclaration { queue, options: options.into() }))
}

envelope!(
    /// Drops all messages and leases, and keeps the options and groups.
    strict EphemeralResetRequest {
        /// The queue.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
    }
);

/// The result of a reset.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralResetResponse<'a> {
    queue: &'a str,
    dropped: u64,
}

fn queue_to_reset(request: &Request, body: &[u8]) -> Result<String, ApiError> {
    let body: EphemeralResetRequest<'_> = parse_body(&request.app, body, "reset")?;
    Ok(checked_queue(&request.app, given(&body.queue), None, None)?.to_owned())
}

fn reset_target(request: &Request, body: &[u8]) -> Result<Target, ApiError> {
    queue_to_reset(request, body).map(Target::Ephemeral)
}

async fn reset(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (app, queue) = (&*request.app, &queue_to_reset(request, &received.bytes)?);
    let dropped = app.ephemeral.get(app)?.reset(queue).await;
    Ok(json_value(&EphemeralResetResponse { queue, dropped }))
}

/// The result of a deletion.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralDeleteResponse {
    queue: String,
    /// Whether the queue existed.
    deleted: bool,
    /// Whether a declaration was removed.
    declared: bool,
}

async fn delete(request: &mut Request) -> Reply {
    let (app, queue) = (&*request.app, request.param("queue")?);
    let declared = app.ephemeral.get(app)?.delete(app, &queue).await?;
    Ok(json_value(&EphemeralDeleteResponse {
        queue,
        deleted: declared.is_some(),
        declared: declared == Some(true),
    }))
}

/// The result of deleting a consumer group.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralGroupDeleted {
    queue: String,
    group: String,
    /// Whether the group was subscribed.
    deleted: bool,
}

async fn delete_group(request: &mut Request) -> Reply {
    let (app, queue, group) = (&*request.app, request.param("queue")?, request.param("group")?);
    let deleted = app.ephemeral.get(app)?.with(&queue, |store, _| store.delete_group(&queue, &group)).await;
    Ok(json_value(&EphemeralGroupDeleted { queue, group, deleted }))
}
