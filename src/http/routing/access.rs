//! Checks token, role and queue scope from the request head, before the body is read.
//!
//! The handler then gets an `App` that acts as the caller, so the layers below apply the same scope.

use std::sync::Arc;

use hyper::header::AUTHORIZATION;

use super::{ApiError, Level, Request, Scope};
use crate::auth::{Identity, Rejection, Role};
use crate::service::permissions::{check_queue, denied};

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
