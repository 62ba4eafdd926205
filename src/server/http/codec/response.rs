//! Builds responses.

use std::io;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use serde::Serialize;

use crate::http::wire::ApiError;
use crate::http::wire::body::{FRAME_BYTES, ResponseBody};
use crate::service::Error;
use crate::service::inflight::account::charge_read;

/// What a handler returns.
pub(crate) type Reply = Result<Response<ResponseBody>, ApiError>;

/// A JSON answer.
pub(crate) fn json_response(status: StatusCode, body: impl Into<Bytes>) -> Response<ResponseBody> {
    json_response_in(HeaderMap::new(), status, body.into())
}

/// A JSON response that uses the memory of an empty header map.
pub(crate) fn json_response_in(
    mut headers: HeaderMap,
    status: StatusCode,
    body: Bytes,
) -> Response<ResponseBody> {
    headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    let mut response = Response::new(ResponseBody::new(body));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

/// A JSON answer with 200.
pub(crate) fn json_value(value: &impl Serialize) -> Response<ResponseBody> {
    json_status(StatusCode::OK, value)
}

/// A JSON response with another status. If the request only reads, a large one is charged while it is rendered.
pub(crate) fn json_status(status: StatusCode, value: &impl Serialize) -> Response<ResponseBody> {
    let mut out = Frames { full: Vec::new(), last: Vec::with_capacity(128) };
    let written = serde_json::to_writer(&mut out, value);
    rendered(status, out, written)
}

fn rendered(status: StatusCode, mut out: Frames, written: serde_json::Result<()>) -> Response<ResponseBody> {
    match written.map_err(io::Error::from) {
        Ok(()) => {
            out.last.shrink_to_fit(); // what a client does not read is in memory for long
            json_response(status, Bytes::new()).map(|_| ResponseBody::from_frames(out.full, out.last.into()))
        }
        Err(error) => {
            let error = error.downcast::<Error>().unwrap_or_else(|error| Error::internal(error.to_string()));
            ApiError::from(error).into_response()
        }
    }
}

/// Collects a body in frames. Unlike one buffer, they need no spare capacity and are never copied.
struct Frames {
    full: Vec<Bytes>,
    last: Vec<u8>,
}

impl Frames {
    #[cold]
    fn spill(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((head, rest @ [_, ..])) = bytes.split_at_checked(FRAME_BYTES - self.last.len()) {
            charge_read(FRAME_BYTES).map_err(io::Error::other)?;
            self.last.extend_from_slice(head);
            self.full.push(std::mem::replace(&mut self.last, Vec::with_capacity(FRAME_BYTES)).into());
            bytes = rest;
        }
        self.last.extend_from_slice(bytes);
        Ok(())
    }
}

impl io::Write for Frames {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.last.len() + bytes.len() > FRAME_BYTES {
            return self.spill(bytes);
        }
        self.last.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An answer without a body.
pub(crate) fn no_content() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
