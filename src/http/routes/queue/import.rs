//! `POST /api/v1/import`: stores one exported message, even if another message has its transaction id.

use hyper::StatusCode;
use serde_json::json;
use serde_json::value::RawValue;

use crate::http::codec::response::{Reply, json_response};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::batch::Item;
use crate::service::json::{Text, envelope, given, parse};
use crate::service::names::uuid;
use crate::types::MessageId;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/import", Level::WriteOnly, import)
            .summary("Store a message that reuses an id")
            .example_body(IMPORT_EXAMPLE)
            .strictness(Strictness::Query),
    ]
}

const IMPORT_EXAMPLE: &str = r#"{"queue":"orders","partition":"eu","payload":{"total":19.99},"transactionId":"order-4711",
    "messageId":"0193aaaa-0000-7000-8000-000000000002"}"#;

envelope!(
    /// The message.
    strict Body {
        "queue" queue: Option<Text<'a>>,
        "partition" partition: Option<Text<'a>>,
        "transactionId" transaction_id: Option<Text<'a>>,
        "messageId" message_id: Option<Text<'a>>,
        "payload" payload: &'a RawValue,
    }
);

/// Responds 201 with a one-element array, like a push.
async fn import(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: Body<'_> = parse(&received.bytes, limits.json_depth, "import")?;
    let required = |field: &str| ApiError::bad_body(format!("bad import body: {field} is required"));
    let id =
        MessageId(given(&body.message_id).and_then(uuid).ok_or_else(|| required("a UUID as messageId"))?);
    let item = Item {
        queue: given(&body.queue).ok_or_else(|| required("queue"))?,
        partition: given(&body.partition).unwrap_or_default(),
        transaction_id: given(&body.transaction_id).ok_or_else(|| required("transactionId"))?,
        id: Some(id),
        trace: None,
        payload: body.payload.ok_or_else(|| required("payload"))?.get(),
    };
    let imported = app.import(item).await?;
    let result = json!([{
        "index": 0,
        "message_id": id.text(),
        "transaction_id": item.transaction_id,
        "queueName": item.queue,
        "status": if imported.duplicate { "duplicate" } else { "queued" },
        "offset": imported.offset.0,
    }]);
    Ok(json_response(StatusCode::CREATED, result.to_string().into_bytes()))
}
