//! HTTP error responses, and the mapping from each kind of service error to its status code.
//!
//! Every error body is produced by `serde_json` and its text is truncated, so client input that is quoted in it cannot
//! break the JSON or make it large.

use bytes::Bytes;
use comb_broker::auth::Rejection;
use hyper::StatusCode;
use hyper::header::{
    ALLOW, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use serde_json::Value;

use crate::http::model::error::ErrorResponse;
use crate::http::wire::body::ResponseBody;
use crate::service::error::{PRECONDITION_FAILED, WRONG_SHARD, clip};
use crate::service::json::schema::to_value;
use crate::service::{Error, ErrorKind};

/// Maximum length of an error text in bytes. The text may quote client input.
const TEXT_BYTES: usize = 1024;

/// In a request, this header names the shard that the client expects. In a 421 response, it tells a forwarding node
/// that the cause is a wrong shard and not a change of leader.
pub(crate) const SHARD: HeaderName = HeaderName::from_static("comb-shard");

/// The JSON format of an error body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorShape {
    /// The usual format: `{"error","code"}`.
    Plain,
    /// The format for invalid parameters of a pop: `{"success":false,"error","messages":[]}`.
    Pop,
    /// The format of key-value, timer and lock routes: `{"error","reason","detail"}`, with this identifier as `error`.
    State(&'static str),
}

/// An error response: a service error and how HTTP presents it.
#[derive(Debug)]
pub(crate) struct ApiError {
    error: Error,
    status: StatusCode,
    shape: ErrorShape,
    allow: Option<Box<str>>,
    close: bool,
}

impl ApiError {
    /// Creates an error that is specific to HTTP, with an explicit status.
    fn new(status: StatusCode, code: &'static str, text: impl Into<String>) -> ApiError {
        ApiError { status, ..Error::new(ErrorKind::InvalidInput, code, text).into() }
    }

    /// Adds a field to the error body.
    pub(crate) fn with(mut self, key: &'static str, value: impl Into<Value>) -> ApiError {
        self.error = self.error.with(key, value);
        self
    }

    /// The request has no valid token.
    pub(crate) fn unauthorized(code: &'static str, why: &Rejection) -> ApiError {
        match why {
            Rejection::KeysUnavailable => ApiError::internal(why.to_string()),
            _ => ApiError::new(StatusCode::UNAUTHORIZED, code, why.to_string()),
        }
    }

    /// See [`Error::bad_body`].
    pub(crate) fn bad_body(text: impl Into<String>) -> ApiError {
        Error::bad_body(text).into()
    }

    /// See [`Error::bad_request`].
    pub(crate) fn bad_request(text: impl Into<String>) -> ApiError {
        Error::bad_request(text).into()
    }

    /// The request is not valid HTTP. The connection is closed after the response.
    pub(crate) fn bad_http(text: impl Into<String>) -> ApiError {
        ApiError::bad_request(text).closing()
    }

    /// The error of a pop, which reports invalid parameters in a shape of its own.
    pub(crate) fn of_pop(error: Error) -> ApiError {
        let shape = if error.kind() == ErrorKind::InvalidInput { ErrorShape::Pop } else { ErrorShape::Plain };
        ApiError { shape, ..error.into() }
    }

    /// Converts to the format in which key-value, timer and lock routes reject invalid input and writes beyond a limit.
    /// Errors that any route can return keep their usual format.
    pub(crate) fn of_state(self, bad_request: &'static str) -> ApiError {
        let identifier = match self.status {
            StatusCode::BAD_REQUEST => bad_request,
            StatusCode::PAYLOAD_TOO_LARGE => "payload_too_large",
            StatusCode::FORBIDDEN if self.error.code() != "forbidden" => self.error.code(),
            _ => return self,
        };
        let (reason, detail) = (self.error.code(), self.error.to_string());
        ApiError { shape: ErrorShape::State(identifier), ..self }
            .with("reason", reason)
            .with("detail", clip(&detail, TEXT_BYTES))
    }

    /// No route matches the path.
    pub(crate) fn no_such_route() -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, "no_such_route", "Not Found")
    }

    /// See [`Error::not_found`].
    pub(crate) fn not_found(text: &str) -> ApiError {
        Error::not_found(text).into()
    }

    /// The path does not support the request's method. `allow` lists the supported methods.
    pub(crate) fn method_not_allowed(allow: &str) -> ApiError {
        let text = format!("this path allows {allow}");
        ApiError {
            allow: Some(allow.into()),
            ..ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", text)
        }
    }

    /// The body is longer than allowed.
    pub(crate) fn body_too_large(limit: u64) -> ApiError {
        let text = format!("the body is longer than {limit} bytes (limits.body_bytes)");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", text)
    }

    /// The decompressed body would exceed the limit.
    pub(crate) fn inflates_too_large(bytes: u64, limit: u32) -> ApiError {
        let text = format!(
            "the body decompresses to {bytes} bytes or more, the limit is {limit} (limits.inflate_bytes)"
        );
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", text)
    }

    /// A name or an id of a trace is longer than allowed.
    pub(crate) fn trace_key_too_long(field: &str, bytes: usize, limit: usize) -> ApiError {
        let text = format!("{field} of a trace takes {bytes} bytes, the limit is {limit}");
        ApiError::new(StatusCode::BAD_REQUEST, "name_too_long", text)
    }

    /// A trace is longer than allowed.
    pub(crate) fn trace_too_large(bytes: u64, limit: u32) -> ApiError {
        let text = format!("the trace takes {bytes} bytes, the limit is {limit} (limits.trace_bytes)");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "trace_too_large", text)
    }

    /// The request line and headers exceed the limit of size or number.
    pub(crate) fn headers_too_large(text: String) -> ApiError {
        ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "headers_too_large", text).closing()
    }

    /// The request body made no progress within the timeout.
    pub(crate) fn body_timeout(milliseconds: u32) -> ApiError {
        let text = format!("the body made no progress for {milliseconds} ms (limits.body_timeout_ms)");
        ApiError::new(StatusCode::REQUEST_TIMEOUT, "body_timeout", text).closing()
    }

    /// The `Expect` header has an unsupported value.
    pub(crate) fn expectation() -> ApiError {
        ApiError::new(
            StatusCode::EXPECTATION_FAILED,
            "bad_request",
            "the only supported Expect value is 100-continue",
        )
    }

    /// The request has an unsupported `Content-Encoding`.
    pub(crate) fn encoding() -> ApiError {
        let text = "encoded request bodies are not supported; send the body without Content-Encoding";
        ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "bad_request", text)
    }

    /// The request timed out waiting for a list-query slot.
    pub(crate) fn too_many_lists(at_once: usize) -> ApiError {
        let text =
            format!("timed out waiting for a list-query slot; at most {at_once} list queries run at a time");
        Error::overloaded(text).into()
    }

    /// No leader executed the request.
    pub(crate) fn no_leader(cause: &str) -> ApiError {
        let text = format!("the request was not executed: {cause}");
        Error::new(ErrorKind::Unavailable, "no_leader", text).retry_in(Some(1)).into()
    }

    /// The request arrived after its `Comb-Start-By`.
    pub(crate) fn too_late() -> ApiError {
        let text = "the request was not executed, because it arrived after its Comb-Start-By";
        Error::new(ErrorKind::Unavailable, "retry", text).retry_in(Some(1)).into()
    }

    /// This node is no longer the leader, and the request changed nothing. It is retried on the next leader, so no
    /// client sees this error.
    pub(crate) fn not_leader() -> ApiError {
        ApiError::new(StatusCode::MISDIRECTED_REQUEST, "not_leader", "this node is not the leader")
    }

    pub(crate) fn is_not_leader(&self) -> bool {
        self.error.code() == "not_leader"
    }

    /// See [`Error::is_timeout`].
    pub(crate) fn is_timeout(&self) -> bool {
        self.error.is_timeout()
    }

    /// The request may or may not have taken effect.
    pub(crate) fn outcome_unknown(text: String) -> ApiError {
        Error::new(ErrorKind::Unavailable, "outcome_unknown", text).retry_in(Some(1)).into()
    }

    /// See [`Error::internal`].
    pub(crate) fn internal(text: impl Into<String>) -> ApiError {
        Error::internal(text).into()
    }

    /// Makes the connection close after this error response.
    pub(crate) fn closing(self) -> ApiError {
        ApiError { close: true, ..self }
    }

    /// The error for a request head that hyper has rejected, derived from the status line of hyper's own response.
    pub(crate) fn of_head(answer: &[u8]) -> ApiError {
        match answer.get(9..12) {
            Some(b"431") => {
                ApiError::headers_too_large("the request headers are too many or too large".to_owned())
            }
            Some(b"414") => {
                ApiError::headers_too_large("the request's path and query are too long".to_owned())
            }
            _ => ApiError::bad_http(
                "malformed HTTP/1.1 request: invalid method, path, header or content length",
            ),
        }
    }

    fn body(&self) -> String {
        let mut text = clip(&self.error.to_string(), TEXT_BYTES).to_owned();
        if let Some(seconds) = self.error.retry_after().map(|delay| delay.as_secs()) {
            // The published client libraries retry an error only if its text contains the word "connection"; otherwise
            // their consumers stop.
            text += &format!("; try the connection again in {seconds} s");
        }
        let is_pop = self.shape == ErrorShape::Pop;
        let body = ErrorResponse {
            code: (self.shape == ErrorShape::Plain).then(|| self.error.code()),
            error: if let ErrorShape::State(identifier) = self.shape { identifier.to_owned() } else { text },
            messages: is_pop.then_some([]),
            success: is_pop.then_some(false),
            details: self.error.details().collect(),
        };
        to_value(&body).to_string()
    }

    /// Serializes a complete HTTP response, for writing directly to the socket when hyper has no request to respond to.
    pub(crate) fn into_bytes(self) -> Bytes {
        let (status, body) = (self.status, self.body());
        let head = format!(
            "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            body.len()
        );
        (head + &body).into()
    }

    /// Builds the HTTP response, with the headers that its status needs.
    pub(crate) fn into_response(self) -> hyper::Response<ResponseBody> {
        let mut response = hyper::Response::new(ResponseBody::new(self.body().into()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.error.retry_after().map(|delay| delay.as_secs()) {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Some(allow) = self.allow.and_then(|allow| HeaderValue::from_str(&allow).ok()) {
            headers.insert(ALLOW, allow);
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.error.code() == WRONG_SHARD {
            headers.insert(SHARD, HeaderValue::from_static("wrong"));
        }
        if self.close {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl<E: Into<Error>> From<E> for ApiError {
    fn from(error: E) -> ApiError {
        let error = error.into();
        let status = match error.kind() {
            ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
            ErrorKind::Unprocessable => StatusCode::UNPROCESSABLE_ENTITY,
            ErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Conflict if error.code() == WRONG_SHARD => StatusCode::MISDIRECTED_REQUEST,
            ErrorKind::Conflict if error.code() == PRECONDITION_FAILED => StatusCode::PRECONDITION_FAILED,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError { error, status, shape: ErrorShape::Plain, allow: None, close: false }
    }
}

#[cfg(test)]
mod tests {
    use comb_broker::protocol::BrokerError;

    use super::*;

    #[test]
    fn overload_says_when_to_come_back() {
        let response = ApiError::from(BrokerError::Overloaded { retry_seconds: 90 }).into_response();
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers().get(RETRY_AFTER).map(HeaderValue::as_bytes), Some(&b"5"[..]));
        let body = ApiError::from(BrokerError::Stopping).body();
        assert!(body.contains("the broker is shutting down; try the connection again in 1 s"), "{body}");
    }
}
