//! Exchanges the `Comb-Position` header with the workers that send it.

use hyper::header::{HeaderName, HeaderValue};

use super::{ApiError, Level, Placement, Request, Route};
use crate::http::codec::response::Reply;

const POSITION: HeaderName = HeaderName::from_static("comb-position");

/// Whether the request has the header, and goes to the broker.
#[inline]
pub(super) fn is_sent(request: &Request, route: &Route) -> bool {
    // For the few headers of a request, comparing names is cheaper than hashing one.
    request.parts.headers.keys().any(|name| *name == POSITION)
        && route.placement == Placement::Leader
        && route.level != Level::Public
}

/// A loss that the header reveals is handled before the request.
pub(super) async fn check(request: &Request) -> Result<(), ApiError> {
    let header = request.parts.headers.get(POSITION).and_then(|value| value.to_str().ok());
    Ok(request.app.check_position(header.unwrap_or_default()).await?)
}

#[cold]
pub(super) fn add(request: &Request, reply: &mut Reply) {
    if let Ok(response) = reply
        && let Some(value) = request.app.position().and_then(|text| HeaderValue::try_from(text).ok())
    {
        response.headers_mut().insert(POSITION, value);
    }
}
