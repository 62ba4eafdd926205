//! Builds responses.

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use serde::Serialize;

use crate::http::routing::ApiError;
use crate::http::server::body::Answer;

/// What a handler returns.
pub(crate) type Reply = Result<Response<Answer>, ApiError>;

/// A JSON answer.
pub(crate) fn json_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Answer> {
    json_response_in(HeaderMap::new(), status, body.into())
}

/// A JSON response that uses the memory of an empty header map.
pub(crate) fn json_response_in(mut headers: HeaderMap, status: StatusCode, body: Bytes) -> Response<Answer> {
    headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    let mut response = Response::new(Answer::new(body));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

/// A JSON answer with 200.
pub(crate) fn json_value(value: &impl Serialize) -> Response<Answer> {
    json_status(StatusCode::OK, value)
}

/// A JSON response with another status.
pub(crate) fn json_status(status: StatusCode, value: &impl Serialize) -> Response<Answer> {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.shrink_to_fit(); // what a client does not read is in memory for long
            json_response(status, body)
        }
        Err(error) => ApiError::internal(error.to_string()).into_response(),
    }
}

/// An answer without a body.
pub(crate) fn no_content() -> Response<Answer> {
    let mut response = Response::new(Answer::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
