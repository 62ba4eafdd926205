//! Pages of stored messages: their parameters, the memory they take, their rows.
//!
//! A message that cannot be read does not take its page with it: its row says so, and the daemon's log says why.

use comb_broker::protocol::Piece;
use hyper::{Response, StatusCode};
use serde::Serialize;

use super::parameters::parameters;
use super::response::json_response;
use crate::http::wire::ApiError;
use crate::http::wire::body::ResponseBody;
use crate::service::headers::put_headers;
use crate::service::inflight::Charge;
use crate::service::inflight::account::grow;
use crate::service::json::{put_json, put_payload, put_text, text_bytes};
use crate::service::read::Loaded;
pub(crate) use crate::service::read::{Stored, rows};
use crate::service::{Service, read};

/// Most rows of a page.
pub(crate) const ROWS_MAX: u32 = 1000;

/// What a row takes beside its payload, about.
const ROW_BYTES: u64 = 1024;

parameters!(PageQuery {
    /// Maximum number of rows.
    "limit" limit: Option<u64>,
    /// Number of rows to skip.
    "offset" offset: Option<u64>,
});

parameters!(QueueFilter {
    /// Only this queue.
    "queue" queue: Option<String>,
    /// Only queues of this namespace.
    "namespace" namespace: Option<String>,
    /// Only queues of this task.
    "task" task: Option<String>,
});

/// Loads the messages of a page. The permit covers them and an answer that shows each payload `copies` times; it must
/// live until that has left.
pub(crate) async fn load(
    service: &Service,
    pieces: Vec<Piece>,
    copies: u64,
) -> Result<(Vec<Loaded>, Charge), ApiError> {
    let room = reserve(service, &pieces, copies, 0).await?;
    Ok((read::load(pieces).await?, room))
}

/// The permit of [`load`], for a page that also shows texts of this total size.
pub(crate) async fn reserve(
    service: &Service,
    pieces: &[Piece],
    copies: u64,
    text_bytes: u64,
) -> Result<Charge, ApiError> {
    let bytes = read::memory_bytes(service.keys(), pieces.iter())
        + page_bytes(pieces.iter(), copies)
        + text_bytes * (1 + copies);
    Ok(service.room(bytes).await?)
}

/// The expected size of a page that shows each payload `copies` times.
pub(crate) fn page_bytes<'a>(pieces: impl Iterator<Item = &'a Piece> + Clone, copies: u64) -> u64 {
    read::bytes(pieces.clone()).saturating_mul(copies) + read::messages(pieces) * ROW_BYTES
}

/// Makes sure that a message fits in a response, with `extra` bytes of fields. Escapes can make it exceed its estimate.
#[inline]
pub(crate) fn reserve_entry(out: &mut Vec<u8>, entry: &read::Message<'_>, extra: usize) {
    let (id, rest) = (
        &*entry.transaction_id,
        entry.payload.len() + entry.headers.len() + entry.original_id.len() + extra + 256,
    );
    if out.capacity() - out.len() < rest + 6 * id.len() {
        grow(out, rest + text_bytes(id));
    }
}

/// Appends an object with these fields, and the payload under each of these keys; null if it cannot be read.
pub(crate) fn put_row(out: &mut Vec<u8>, fields: &impl Serialize, keys: &[&str], payload: Option<&[u8]>) {
    let mut head = Vec::new();
    put_json(&mut head, fields);
    head.pop();
    grow(out, head.len() + 2 + keys.len() * (payload.unwrap_or_default().len() + 32));
    out.extend_from_slice(&head);
    for key in keys {
        out.push(b',');
        put_text(out, key);
        out.push(b':');
        put_payload(out, payload.unwrap_or_default());
    }
    out.push(b'}');
}

/// Like [`put_row`], with the payload and the headers of a message.
pub(crate) fn put_message(
    out: &mut Vec<u8>,
    fields: &impl Serialize,
    keys: &[&str],
    message: Option<&read::Message<'_>>,
) {
    put_row(out, fields, keys, message.map(|message| message.payload));
    if let Some(message) =
        message.filter(|message| !(message.headers.is_empty() && message.original_id.is_empty()))
    {
        out.pop();
        grow(out, message.headers.len() + message.original_id.len() + 48);
        put_headers(out, message);
        out.push(b'}');
    }
}

/// Closes the array of rows, and completes the page with these fields.
pub(crate) fn put_end(out: &mut Vec<u8>, fields: &impl Serialize) {
    out.push(b']');
    let brace = out.len();
    put_json(out, fields);
    out.splice(brace..=brace, *b",");
}

/// The answer with a page.
pub(crate) fn respond(body: Vec<u8>, room: Charge) -> Response<ResponseBody> {
    let mut response = json_response(StatusCode::OK, Vec::new());
    *response.body_mut() = ResponseBody::precharged(body, room);
    response
}
