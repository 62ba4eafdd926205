//! `POST /api/v1/import`: stores one exported message, even if another message has its transaction id.

use hyper::{Response, StatusCode};
use serde_json::json;
use serde_json::value::RawValue;

use super::App;
use super::body::{Answer, Received};
use super::error::ApiError;
use super::groups::{Groups, Item};
use super::json::{Text, envelope, given, parse};
use super::names::uuid;
use crate::broker::import::Import;
use crate::types::MessageId;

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
pub(crate) async fn import(app: &App, received: Received) -> Result<Response<Answer>, ApiError> {
    let (handle, limits) = (app.handle()?, &app.config.limits);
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
    let mut groups = Groups::new(handle, limits);
    groups.put(item, format_args!("message"))?;
    let task = groups.finish().0.pop().and_then(Import::new).expect("one item makes one group");
    let imported = app.timed(&app.meters().requests.push_us, handle.run(task)).await?;
    let result = json!([{
        "index": 0,
        "message_id": id.text(),
        "transaction_id": item.transaction_id,
        "queueName": item.queue,
        "status": if imported.duplicate { "duplicate" } else { "queued" },
        "offset": imported.offset.0,
    }]);
    Ok(super::json_response(StatusCode::CREATED, result.to_string().into_bytes()))
}
