//! Stores exported messages: a single one, or a batch together with the progress of its copy.

use comb_storage::types::MessageId;
use hyper::StatusCode;
use serde_json::value::RawValue;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::model::queue::PushResult;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::batch::Item;
use crate::service::copy::{CopyRequest, CopyResponse};
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::headers::{self};
use crate::service::json::{Text, envelope, given, parse_borrowed};
use crate::service::names::uuid;
use crate::service::push::PushVerdict;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/import", import)
            .rules(Level::WriteOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("importMessage")
            .summary("Store a message that reuses an id")
            .details("The message is a duplicate only if both its transaction id and its message id match.")
            .query::<ImportQuery>()
            .example_query("onlyForGroup=billing")
            .body::<ImportRequest>()
            .responds::<Vec<PushResult>>(StatusCode::CREATED, "The message is durable.")
            .example_body(IMPORT_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/copy", copy)
            .rules(Level::WriteOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("copyMessages")
            .summary("Store exported messages together with the progress of their copy")
            .details(
                "`combctl import` and `replay` use it. The new items, the cursors that pass them and the progress \
                 commit together or not at all. An item is skipped if a push of it would be a duplicate, or if its \
                 partition retains a message with its transaction id and the same or a later message id; with \
                 `repeatsId`, only the same message id counts. A repeat of the latest request stores nothing. A queue \
                 keeps the progress of its last 64 copies until it is deleted. 409 `copy_conflict` means that the \
                 queue's progress is not `previous`, or that a group of `finishedBy` is missing, has a contract or has \
                 yet to finish an earlier message. A cluster must have format version 7.",
            )
            .body::<CopyRequest>()
            .returns::<CopyResponse>()
            .example_body(COPY_EXAMPLE)
            .strictness(Strictness::Query),
    ]
}

const IMPORT_EXAMPLE: &str = r#"{"queue":"orders","partition":"eu","payload":{"total":19.99},"transactionId":"order-4711",
    "headers":{"tenant":"acme"},"messageId":"0193aaaa-0000-7000-8000-000000000002"}"#;

const COPY_EXAMPLE: &str = r#"{"queue":"orders","copyId":"0193aaaa-0000-7000-8000-000000000001","previous":null,
    "progress":"line 1","fresh":false,"dryRun":false,"items":[{"partition":"eu","transactionId":"order-4712",
    "messageId":"0193aaaa-0000-7000-8000-000000000003","repeatsId":false,"payload":{"total":19.99},
    "headers":{"tenant":"acme"},"onlyForGroup":"billing","finishedBy":[]}]}"#;

parameters!(ImportQuery<'a> {
    /// The only consumer group that receives the message, as after a replay to that group. A transaction id that starts
    /// with `dlq:` is then deduplicated as in a push.
    "onlyForGroup" only_for: Option<&'a str>,
});

envelope!(
    /// An exported message.
    strict ImportRequest {
        /// The queue, which is created if it does not exist.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
        /// Messages of one partition are delivered in order. The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// The exported transaction id.
        "transactionId" transaction_id: Option<Text<'a>> [required] => {"minLength": 1},
        /// The exported message id.
        "messageId" message_id: Option<Text<'a>> [required] => {"format": "uuid"},
        /// Any JSON value.
        "payload" payload: &'a RawValue [required],
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
    }
);

/// Responds 201 with a one-element array, like a push.
async fn import(request: &mut Request) -> Reply {
    let only_for =
        ImportQuery::read(&request.query()?)?.only_for.filter(|it| !it.is_empty()).map(str::to_owned);
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: ImportRequest<'_> = parse_borrowed(&received.bytes, limits.json_depth, "import")?;
    let required = |field: &str| ApiError::bad_body(format!("bad import body: {field} is required"));
    let id =
        MessageId(given(&body.message_id).and_then(uuid).ok_or_else(|| required("a UUID as messageId"))?);
    let item = Item {
        queue: given(&body.queue).ok_or_else(|| required("queue"))?,
        partition: given(&body.partition).unwrap_or_default(),
        transaction_id: given(&body.transaction_id).ok_or_else(|| required("transactionId"))?,
        id: Some(id),
        trace: None,
        headers: headers::sent(body.headers),
        payload: body.payload.ok_or_else(|| required("payload"))?.get(),
    };
    let imported = app.import(item, only_for.as_deref()).await?;
    let verdict = PushVerdict {
        id,
        offset: imported.offset,
        duplicate: imported.duplicate,
        original: Default::default(),
    };
    Ok(json_status(StatusCode::CREATED, &[PushResult::single(item.queue, item.transaction_id, verdict)]))
}

async fn copy(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    Ok(json_value(&request.app.copy(&received.bytes).await?))
}
