//! Checks token, role, queue scope and shard from the request head, before the body is read.
//!
//! The handler then gets an `App` that acts as the caller, so the layers below apply the same scope.
//! Whether the names in a body belong to this shard is checked on the storage thread.

use std::sync::Arc;

use comb_broker::auth::{Identity, Rejection, Role};
use comb_storage::shards::shard_of_lease;
use hyper::header::AUTHORIZATION;

use super::{ApiError, Level, Limit, Placement, Request, Route, Scope};
use crate::http::wire::SHARD;
use crate::service::names::{Reference, lease_reference, partition_reference};
use crate::service::permissions::{check_queue, denied};
use crate::service::shards::{Membership, Parts, Verdict};

impl Level {
    /// The roles that may call a route of this level.
    fn roles(self) -> &'static [Role] {
        match self {
            Level::Public | Level::AnyRole => &Role::ALL,
            Level::ReadOnly => &[Role::ReadOnly, Role::ReadWrite, Role::Admin],
            Level::WriteOnly => &[Role::WriteOnly, Role::ReadWrite, Role::Admin],
            Level::ReadWrite => &[Role::ReadWrite, Role::Admin],
            Level::Admin => &[Role::Admin],
        }
    }
}

/// Admits a request to its route. A path without a route counts as read-write.
pub(super) async fn check(request: &mut Request) -> Result<(), ApiError> {
    let path = request.parts.uri.path();
    let level = match request.route {
        Some(route) => route.level,
        None if path == "/"
            || ["/assets/", "/favicon", "/auth/"].iter().any(|prefix| path.starts_with(prefix)) =>
        {
            Level::Public
        }
        None => Level::ReadWrite,
    };
    if level == Level::Public { Ok(()) } else { request.authorize(level).await }
}

impl Request {
    /// The caller. `None` if authentication is off, and on public routes.
    pub(crate) fn identity(&self) -> Option<&Arc<Identity>> {
        self.app.caller()
    }

    /// Verifies the token. Returns `None` if authentication is off.
    pub(crate) async fn authenticate(&self) -> Result<Option<Arc<Identity>>, Rejection> {
        let Some(authenticator) = &self.app.security.authenticator else { return Ok(None) };
        let mut headers = self.parts.headers.get_all(AUTHORIZATION).iter();
        match (headers.next(), headers.next()) {
            (Some(header), None) => authenticator.authenticate(header.as_bytes()).await.map(Some),
            (Some(_), Some(_)) => Err(Rejection::Header),
            (None, _) if authenticator.skips(self.parts.uri.path()) => {
                Ok(Some(Arc::new(Identity { roles: vec![Role::Admin], ..Identity::default() })))
            }
            (None, _) => Err(Rejection::Missing),
        }
    }

    /// Requires a token for `level`, and makes `self.app` act as its bearer.
    pub(crate) async fn authorize(&mut self, level: Level) -> Result<(), ApiError> {
        let identity =
            self.authenticate().await.map_err(|why| ApiError::unauthorized("unauthorized", &why))?;
        let Some(identity) = identity else { return Ok(()) };
        // Set first, so that a rejection can be attributed.
        self.app = self.app.acting_as(Arc::clone(&identity));
        self.audit_caller();
        if !level.roles().iter().any(|role| identity.roles.contains(role)) {
            let names: Vec<&str> = level.roles().iter().map(|role| role.name()).collect();
            return Err(denied("role", format!("this request needs the role {}", names.join(" or "))).into());
        }
        if identity.scope().is_some() { self.check_scope() } else { Ok(()) }
    }

    fn check_scope(&self) -> Result<(), ApiError> {
        if self.route.is_some_and(|route| route.scope == Scope::Denied) {
            return Err(
                denied("scope", "this request needs a token without a queues claim".to_owned()).into()
            );
        }
        let (in_path, query) = (self.optional_param("queue")?, self.query()?);
        for queue in in_path.as_deref().into_iter().chain(query.text("queue")) {
            check_queue(self.identity(), queue)?;
        }
        Ok(())
    }
}

/// Whether `check` can pass without waiting.
#[inline]
pub(super) fn passes_shard_check(request: &Request, route: &Route) -> bool {
    // For the few headers of a request, comparing names is cheaper than hashing one.
    let expects_shard =
        || request.parts.headers.iter().any(|(name, value)| *name == SHARD && value != "none");
    let status = &request.app.status.shard;
    match status.is_unsharded() {
        true => !expects_shard(),
        false => {
            status.verdict() != Verdict::Checking
                && decide_shard(request, route, status.membership().as_deref()).is_ok()
        }
    }
}

/// Decides again with the durable map, because the client adopts the one in a rejection.
pub(super) async fn check_shard(request: &Request, route: &Route) -> Result<(), ApiError> {
    if is_for_any_shard(route) {
        return Ok(());
    }
    decide_shard(request, route, request.app.shard_state().await?.membership.as_ref())
}

/// These routes concern the daemon and not its data.
fn is_for_any_shard(route: &Route) -> bool {
    route.placement != Placement::Leader || route.level == Level::Public || route.path == "/api/v1/shards"
}

fn decide_shard(request: &Request, route: &Route, own: Option<&Membership>) -> Result<(), ApiError> {
    if is_for_any_shard(route) {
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
