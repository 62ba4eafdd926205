//! The declaration of a route. It drives the router, the parameter check and `GET /openapi.json`.

use std::pin::Pin;

use super::revision::TargetOf;
use super::{Audit, Level, Limit, Request, Scope, Strictness};
use crate::http::codec::response::Reply;
use crate::http::wire::conn::HalfClosePolicy;
use crate::service::inflight::Priority;

/// Which node of a cluster runs a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The leader. A planned transfer waits for the request.
    Leader,
    /// The leader. The request may cause a transfer, so a transfer does not wait for it.
    Membership,
    /// The node that receives the request.
    AnyNode,
}

/// An `async fn(&mut Request) -> Reply`. The trait names its future, which borrows the request.
pub(crate) trait Handler<'a>: Fn(&'a mut Request) -> Self::Future + Send + Sync + 'static {
    type Future: Future<Output = Reply> + Send + 'a;
}

impl<'a, H, F> Handler<'a> for H
where
    H: Fn(&'a mut Request) -> F + Send + Sync + 'static,
    F: Future<Output = Reply> + Send + 'a,
{
    type Future = F;
}

/// Each route allocates only what its own handler needs.
type BoxedReply<'a> = Pin<Box<dyn Future<Output = Reply> + Send + 'a>>;
type BoxedHandler = Box<dyn Fn(&mut Request) -> BoxedReply<'_> + Send + Sync>;

/// An endpoint with its rules and its documentation.
pub(crate) struct Route {
    pub(crate) method: &'static str,
    /// `{name}` matches one segment, and a final `{*name}` matches the rest of the path.
    pub(crate) path: &'static str,
    pub(crate) level: Level,
    pub(super) scope: Scope,
    pub(crate) audit: Audit,
    pub(super) limit: Limit,
    pub(super) handler: BoxedHandler,
    #[cfg(test)]
    pub(super) signature: super::signature::Signature,
    pub(crate) example_query: &'static str,
    pub(crate) example_body: &'static str,
    /// The names of its query parameters.
    pub(super) parameters: Vec<&'static str>,
    pub(super) ignored_parameters: &'static [&'static str],
    pub(super) checks_own_query: bool,
    pub(super) strictness: Strictness,
    pub(crate) when_closed: HalfClosePolicy,
    pub(crate) placement: Placement,
    /// Set if it takes the header `Comb-Revision`.
    pub(super) target: Option<TargetOf>,
}

/// A handler with its method and path. Only [`Endpoint::rules`] makes it a route.
pub(crate) struct Endpoint {
    method: &'static str,
    path: &'static str,
    handler: BoxedHandler,
}

impl Endpoint {
    fn new(method: &'static str, path: &'static str, handler: impl for<'a> Handler<'a>) -> Endpoint {
        Endpoint { method, path, handler: Box::new(move |request| Box::pin(handler(request))) }
    }

    pub(crate) fn rules(self, level: Level, scope: Scope, audit: Audit, limit: Limit) -> Route {
        let Endpoint { method, path, handler } = self;
        Route {
            method,
            path,
            level,
            scope,
            audit,
            limit,
            handler,
            #[cfg(test)]
            signature: Default::default(),
            example_query: "",
            example_body: "",
            parameters: Vec::new(),
            ignored_parameters: &[],
            checks_own_query: false,
            strictness: if method == "GET" { Strictness::Lenient } else { Strictness::QueryAndBody },
            when_closed: match limit {
                Limit::Normal | Limit::Drain => HalfClosePolicy::Respond,
                Limit::Listing => HalfClosePolicy::RespondSoon,
                Limit::Claim => HalfClosePolicy::Cancel,
            },
            placement: Placement::Leader,
            target: None,
        }
    }
}

impl Route {
    pub(crate) fn get(path: &'static str, handler: impl for<'a> Handler<'a>) -> Endpoint {
        Endpoint::new("GET", path, handler)
    }

    pub(crate) fn post(path: &'static str, handler: impl for<'a> Handler<'a>) -> Endpoint {
        Endpoint::new("POST", path, handler)
    }

    pub(crate) fn put(path: &'static str, handler: impl for<'a> Handler<'a>) -> Endpoint {
        Endpoint::new("PUT", path, handler)
    }

    pub(crate) fn delete(path: &'static str, handler: impl for<'a> Handler<'a>) -> Endpoint {
        Endpoint::new("DELETE", path, handler)
    }

    /// A working query string with every parameter that the route accepts.
    pub(crate) fn example_query(self, example_query: &'static str) -> Route {
        Route { example_query, ..self }
    }

    /// A working JSON body with every field that the route accepts.
    pub(crate) fn example_body(self, example_body: &'static str) -> Route {
        Route { example_body, ..self }
    }

    /// Query parameters that clients send, and that have no effect on this route. They are never taken for mistakes.
    pub(crate) fn ignores(self, ignored_parameters: &'static [&'static str]) -> Route {
        Route { ignored_parameters, ..self }
    }

    /// The handler calls `mistakes::check_query` after it has read the query, so that the router need not parse it too,
    /// or it rejects every query.
    pub(crate) fn checks_own_query(self) -> Route {
        Route { checks_own_query: true, ..self }
    }

    /// Overrides the default, under which every method except GET accepts only the names in its examples.
    pub(crate) fn strictness(self, strictness: Strictness) -> Route {
        Route { strictness, ..self }
    }

    /// What happens if the client closes its side of the connection before the response.
    pub(crate) fn when_closed(self, when_closed: HalfClosePolicy) -> Route {
        Route { when_closed, ..self }
    }

    /// Overrides the default, under which the leader runs the route.
    pub(crate) fn placement(self, placement: Placement) -> Route {
        Route { placement, ..self }
    }

    /// The route reads or changes one object, and takes `Comb-Revision` for it. A change must use `Service::change`.
    pub(crate) fn revises(self, target: TargetOf) -> Route {
        Route { target: Some(target), ..self }
    }

    pub(super) fn priority(&self) -> Priority {
        match self.limit {
            Limit::Normal | Limit::Listing => Priority::Normal,
            Limit::Drain | Limit::Claim => Priority::Drain,
        }
    }
}
