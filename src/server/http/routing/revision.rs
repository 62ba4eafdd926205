//! The header `Comb-Revision`. With `?`, the response gets the revision of the route's object. With a revision, the
//! request is executed only if the object has not changed since.
//!
//! The revision is read before the handler runs. A response can therefore be newer than its revision, which makes a
//! change fail, but never older.

use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};

use super::{ApiError, Level, Request};
use crate::http::codec::parameters::parameters;
use crate::http::wire::SHARD;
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
    if !request.parts.headers.contains_key(SHARD) {
        request.app.check_whole(&target)?;
    }
    let current = request.app.revision(&target, &request.app.ephemeral).await?;
    match request.parts.headers.get(REVISION).and_then(|value| value.to_str().ok()).unwrap_or_default() {
        "?" if is_change(request)? => Err(ApiError::bad_request(
            "Comb-Revision: ? is for a read or a dry run, and a change needs the revision from its response; nothing was changed",
        )),
        "?" => Ok(HeaderValue::try_from(current.to_string()).ok()),
        seen => {
            Arc::make_mut(&mut request.app).service.require(&target, &current, seen)?;
            Ok(None)
        }
    }
}

parameters!(DryRunQuery {
    /// The routes without a dry run have already rejected this.
    "dryRun" dry_run: bool,
});

fn is_change(request: &Request) -> Result<bool, ApiError> {
    let reads = request.route.is_some_and(|route| route.level == Level::ReadOnly);
    Ok(!reads && !DryRunQuery::read(&request.query()?)?.dry_run)
}
