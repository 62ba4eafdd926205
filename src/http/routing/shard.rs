//! Checks from the request head that this is the right shard. Names in a body are checked on the storage thread.

use super::{ApiError, Level, Limit, Placement, Request, Route};
use crate::http::wire::SHARD;
use crate::service::names::{Reference, lease_reference, partition_reference};
use crate::service::shards::{Membership, Parts, Verdict};
use crate::shards::shard_of_lease;

/// Whether `check` can pass without waiting.
#[inline]
pub(super) fn passes(request: &Request, route: &Route) -> bool {
    // For the few headers of a request, comparing names is cheaper than hashing one.
    let expects_shard =
        || request.parts.headers.iter().any(|(name, value)| *name == SHARD && value != "none");
    let status = &request.app.status.shard;
    match status.is_unsharded() {
        true => !expects_shard(),
        false => {
            status.verdict() != Verdict::Checking
                && decide(request, route, status.membership().as_deref()).is_ok()
        }
    }
}

/// Decides again with the durable map, because the client adopts the one in a rejection.
pub(super) async fn check(request: &Request, route: &Route) -> Result<(), ApiError> {
    if is_exempt(route) {
        return Ok(());
    }
    decide(request, route, request.app.shard_state().await?.membership.as_ref())
}

/// These routes concern the daemon and not its data.
fn is_exempt(route: &Route) -> bool {
    route.placement != Placement::Leader || route.level == Level::Public || route.path == "/api/v1/shards"
}

fn decide(request: &Request, route: &Route, own: Option<&Membership>) -> Result<(), ApiError> {
    if is_exempt(route) {
        return Ok(());
    }
    let reads = route.limit != Limit::Claim && (route.method == "GET" || route.level == Level::ReadOnly);
    // An operator may have to delete a queue before a restored shard 0 can take a newer rule.
    let writes = !reads && (route.method, route.level) != ("DELETE", Level::Admin);
    request.app.check_addressee(
        own,
        request.parts.headers.get(SHARD).map(|value| value.as_bytes()),
        writes,
    )?;
    let Some(own) = own else { return Ok(()) };
    let (query, param) = (request.query()?, |name| request.optional_param(name));
    let (in_path, partition, timer, id) =
        (param("queue")?, param("partition")?, param("timerKey")?, param("id")?);
    let queue = in_path.as_deref().or(query.text("queue")).filter(|queue| !queue.is_empty());
    Ok(Parts::check(&own.assignment, |parts| {
        match (queue, &partition, &timer) {
            (Some(queue), Some(partition), _) => parts.partition(queue, partition),
            (Some(queue), _, Some(key)) => parts.timer_key(queue, key),
            (Some(queue), ..) => parts.shared(queue),
            _ => {}
        }
        if let (None, Reference::Id(id)) = (queue, partition_reference(partition.as_deref())) {
            parts.partition_id(id);
        }
        if let (true, Reference::Id(lease)) =
            (route.path.starts_with("/api/v1/lease/"), lease_reference(id.as_deref()))
        {
            parts.issued(shard_of_lease(lease), "lease");
        }
    })?)
}
