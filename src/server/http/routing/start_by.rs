//! Rejects a request that arrives after the time in its `Comb-Start-By` header.
//!
//! A proxy or a frozen machine can hold a request while its client gives up, resends it elsewhere and undoes it there. The
//! worker libraries therefore bound its start. They count from `nowMs` of `GET /health`, so their own clock does not matter.

use comb_storage::io::Clock;
use hyper::header::HeaderName;

use super::{ApiError, Request};

const START_BY: HeaderName = HeaderName::from_static("comb-start-by");

/// The node's wall clock, in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    Clock::system().wall_us() / 1000
}

/// Removes the header, so that a leader does not compare it with another clock.
#[inline]
pub(crate) fn check(request: &mut Request) -> Result<(), ApiError> {
    // For the few headers of a request, comparing names is cheaper than hashing one.
    if !request.parts.headers.keys().any(|name| *name == START_BY) {
        return Ok(());
    }
    let header = request.parts.headers.remove(START_BY);
    match header.and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) {
        Some(time) if time < now_ms() => Err(ApiError::too_late()),
        Some(_) => Ok(()),
        None => Err(ApiError::bad_request("Comb-Start-By must be a number of milliseconds since 1970")),
    }
}
