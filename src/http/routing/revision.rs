//! The header `Comb-Revision`. With `?`, the response gets the revision of the route's object. With a revision, the
//! request is executed only if the object has not changed since.
//!
//! The revision is read before the handler runs. A response can therefore be newer than its revision, which makes a
//! change fail, but never older.

use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};

use super::{ApiError, Request};
use crate::service::revisions::Target;

pub(super) const REVISION: HeaderName = HeaderName::from_static("comb-revision");

/// Finds the object of a request, given its body.
pub(crate) type TargetOf = fn(&Request, &[u8]) -> Result<Target, ApiError>;

/// Returns the header for the response, if the request asks for it.
pub(super) async fn check(
    request: &mut Request,
    target_of: TargetOf,
) -> Result<Option<HeaderValue>, ApiError> {
    let body = request.peeked_body().await?;
    let target = target_of(request, &body)?;
    let current = request.app.revision(&target, &request.app.ephemeral).await?;
    match request.parts.headers.get(REVISION).and_then(|value| value.to_str().ok()).unwrap_or_default() {
        "?" => Ok(HeaderValue::try_from(current.to_string()).ok()),
        seen => {
            Arc::make_mut(&mut request.app).service.require(&target, &current, seen)?;
            Ok(None)
        }
    }
}
