//! `POST /api/v1/configure` and `DELETE /api/v1/resources/queues/{queue}`

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::broker::command::ConfigureReply;
use crate::broker::policy::QueuePolicy;
use crate::http::codec::response::{Reply, json_response, json_value};
use crate::http::routes::evidence::ended::EndingContracts;
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::configure::{Configured, options_with_policy};
use crate::service::names::check_names;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/configure", Level::ReadWrite, configure)
            .summary("Create or change a queue")
            .example_body(CONFIGURE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::delete("/api/v1/resources/queues/{queue}", Level::Admin, delete)
            .summary("Delete a queue")
            .example_query("force=false"),
    ]
}

const CONFIGURE_EXAMPLE: &str = r#"{"queue":"orders","namespace":"shop","task":"billing","mode":"merge","options":{"leaseTime":300,
    "retryLimit":3,"deadLetterQueue":true,"dlqAfterMaxRetries":true,"delayedProcessing":0,"windowBuffer":0,
    "dedupWindowSeconds":3600,"retentionEnabled":false,"retentionSeconds":0,"completedRetentionSeconds":0,
    "maxWaitTimeSeconds":0,"encryptionEnabled":false,"minPopWaitTime":0,"priority":0,"retryDelay":1000,
    "ttl":3600,"maxSize":0,"retentionSinkHold":"","retentionSinkHoldMaxSeconds":604800,"retryScope":"message",
    "retryBackoff":{"initialMs":1000,"maxMs":60000,"multiplier":2,"jitter":0.2},"maxDeliveries":10,
    "maxBacklog":{"messages":1000000,"bytes":"1GiB"}}}"#;

/// Creates or changes a queue.
async fn configure(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let Configured { queue, reply, policy, warnings } = app.configure(&received.bytes).await?;
    let mut body = answer(&queue, &reply, &policy);
    if let Some(body) = body.as_object_mut().filter(|_| !warnings.is_empty()) {
        body.insert("warnings".to_owned(), warnings.into());
    }
    Ok(json_value(&body))
}

fn answer(queue: &str, reply: &ConfigureReply, policy: &QueuePolicy) -> Value {
    json!({
        "configured": true,
        "queueId": reply.queue.to_string(),
        "partitionId": null,
        "queue": queue,
        "namespace": reply.namespace,
        "task": reply.task,
        "storage": "segments",
        "options": options_with_policy(&reply.namespace, &reply.task, &reply.options, policy),
    })
}

/// Deletes a queue: 200 whether or not it was there.
async fn delete(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let queue = request.param("queue")?;
    let handle = app.handle()?;
    check_names(&queue, "", "", app.config.limits.name_bytes)?;
    let force = query.flag("force").map_err(ApiError::bad_request)?;
    app.check_override(Some(&queue), None).await?;
    let ending = EndingContracts::find(app, Some(&queue), None).await?;
    let existed = app.within(Duration::ZERO, handle.delete_queue(queue.clone(), force)).await?;
    let mut body = json!({"deleted": true, "queue": queue, "existed": existed});
    ending.report(&mut body);
    if !existed && let Some(body) = body.as_object_mut() {
        body.insert("message".to_owned(), Value::from("there was no such queue"));
    }
    Ok(json_response(StatusCode::OK, body.to_string().into_bytes()))
}
