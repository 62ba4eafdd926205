//! Checks that apply to every request before it is routed.

use comb_broker::config::Limits;
use hyper::header::{CONTENT_ENCODING, EXPECT, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Response, Version};

use crate::http::app::browser;
use crate::http::routes::console;
use crate::http::routing::{ApiError, Request};
use crate::http::wire::body::ResponseBody;

/// The facts about a request's headers that the checks need. Collecting them in one pass is cheaper than a lookup per
/// name.
#[derive(Default)]
pub(super) struct HeaderSummary<'a> {
    count: usize,
    bytes: usize,
    hosts: usize,
    transfer_encoding: Option<&'a HeaderValue>,
    is_compressed: bool,
    pub(super) expect: Option<&'a HeaderValue>,
    pub(super) may_be_browser: bool,
}

impl HeaderSummary<'_> {
    pub(super) fn of(headers: &HeaderMap) -> HeaderSummary<'_> {
        let mut summary = HeaderSummary { count: headers.len(), ..HeaderSummary::default() };
        for (name, value) in headers {
            // The 4 bytes are the colon, the space and the CR LF.
            summary.bytes += name.as_str().len() + value.len() + 4;
            match *name {
                HOST => summary.hosts += 1,
                TRANSFER_ENCODING => summary.transfer_encoding = summary.transfer_encoding.or(Some(value)),
                CONTENT_ENCODING => summary.is_compressed |= !is(value, "identity"),
                EXPECT => summary.expect = summary.expect.or(Some(value)),
                _ => summary.may_be_browser |= browser::is_sign_of_browser(name, value),
            }
        }
        summary
    }

    fn check(&self, parts: &Parts, limits: &Limits) -> Result<(), ApiError> {
        // hyper decodes only `chunked`, and would pass on a body that is still compressed with another coding.
        if self.transfer_encoding.is_some_and(|coding| !is(coding, "chunked")) {
            return Err(ApiError::bad_http(
                "the only supported Transfer-Encoding is chunked; send the body uncompressed",
            ));
        }
        if self.hosts > 1 || (self.hosts == 0 && parts.version == Version::HTTP_11) {
            return Err(ApiError::bad_http("a request needs exactly one Host header"));
        }
        if self.count > limits.headers as usize {
            return Err(ApiError::headers_too_large(format!(
                "the request has {} headers, the limit is {} (limits.headers)",
                self.count, limits.headers
            )));
        }
        let uri = parts.uri.path_and_query().map_or(0, |path| path.as_str().len());
        let bytes = self.bytes + uri + parts.method.as_str().len() + 12;
        if bytes > limits.header_bytes as usize {
            return Err(ApiError::headers_too_large(format!(
                "line and headers have {bytes} bytes, the limit is {} (limits.header_bytes)",
                limits.header_bytes
            )));
        }
        if self.expect.is_some_and(|expectation| !is(expectation, "100-continue")) {
            return Err(ApiError::expectation());
        }
        if self.is_compressed {
            return Err(ApiError::encoding());
        }
        Ok(())
    }
}

fn is(value: &HeaderValue, token: &str) -> bool {
    value.as_bytes().eq_ignore_ascii_case(token.as_bytes())
}

/// Checks the framing, the headers and the browser rules of a request. Returns the response if the request is for a
/// file of the console.
pub(super) fn screen(
    request: &Request,
    headers: &HeaderSummary<'_>,
    is_unambiguous: bool,
    is_probe: bool,
) -> Result<Option<Response<ResponseBody>>, ApiError> {
    if !is_unambiguous {
        return Err(ApiError::bad_http(
            "the request headers are ambiguous: send one Content-Length or one Transfer-Encoding, and end lines with CR LF",
        ));
    }
    headers.check(&request.parts, &request.app.config.limits)?;
    let file = console::files::serve(&request.parts);
    let browsers = &request.app.browsers;
    if file.is_none() && !is_probe && (headers.may_be_browser || browsers.checks_any_client(&request.parts)) {
        browsers.check(&request.parts)?;
    }
    Ok(file)
}
