//! The declaration of a route. It drives the router, the parameter check and `GET /openapi.json`.

use std::pin::Pin;

use super::scope_rules::ScopeRule;
use super::signature::Signature;
use super::{Request, Strictness};
use crate::http::audit;
use crate::http::codec::response::Reply;
use crate::http::server::conn::Closed;
use crate::service::inflight::Priority;

/// Who may call a route where authentication is on. Levels are sets of roles, not a ladder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    Public,
    ReadOnly,
    WriteOnly,
    ReadWrite,
    Admin,
}

impl Level {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Level::Public => "public",
            Level::ReadOnly => "read-only",
            Level::WriteOnly => "write-only",
            Level::ReadWrite => "read-write",
            Level::Admin => "admin",
        }
    }
}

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

/// An endpoint.
pub(crate) struct Route {
    pub(crate) method: &'static str,
    /// `{name}` matches one segment, and a final `{*name}` matches the rest of the path.
    pub(crate) path: &'static str,
    pub(crate) level: Level,
    pub(super) scope: ScopeRule,
    /// The action in the audit log; `None` if the route is not audited.
    pub(crate) audit_action: Option<String>,
    pub(super) handler: Box<dyn Fn(&mut Request) -> BoxedReply<'_> + Send + Sync>,
    pub(super) summary: &'static str,
    pub(super) signature: Signature,
    pub(crate) example_query: &'static str,
    pub(crate) example_body: &'static str,
    pub(super) strictness: Strictness,
    pub(crate) when_closed: Closed,
    pub(crate) placement: Placement,
    pub(super) is_listing: bool,
    pub(super) claims: bool,
    pub(super) priority: Priority,
}

impl Route {
    fn new(
        method: &'static str,
        path: &'static str,
        level: Level,
        handler: impl for<'a> Handler<'a>,
    ) -> Route {
        Route {
            method,
            path,
            level,
            scope: ScopeRule::of(method, path),
            audit_action: audit::rules::action(method, path, level),
            handler: Box::new(move |request| Box::pin(handler(request))),
            summary: "",
            signature: Signature::default(),
            example_query: "",
            example_body: "",
            strictness: if method == "GET" { Strictness::Lenient } else { Strictness::QueryAndBody },
            when_closed: Closed::Answered,
            placement: Placement::Leader,
            is_listing: false,
            claims: false,
            priority: if method == "DELETE" { Priority::Drain } else { Priority::Normal },
        }
    }

    pub(crate) fn get(path: &'static str, level: Level, handler: impl for<'a> Handler<'a>) -> Route {
        Route::new("GET", path, level, handler)
    }

    pub(crate) fn post(path: &'static str, level: Level, handler: impl for<'a> Handler<'a>) -> Route {
        Route::new("POST", path, level, handler)
    }

    pub(crate) fn put(path: &'static str, level: Level, handler: impl for<'a> Handler<'a>) -> Route {
        Route::new("PUT", path, level, handler)
    }

    pub(crate) fn delete(path: &'static str, level: Level, handler: impl for<'a> Handler<'a>) -> Route {
        Route::new("DELETE", path, level, handler)
    }

    /// One line for the OpenAPI document.
    pub(crate) fn summary(self, summary: &'static str) -> Route {
        Route { summary, ..self }
    }

    /// A working query string with every parameter that the route accepts.
    pub(crate) fn example_query(self, example_query: &'static str) -> Route {
        Route { example_query, ..self }
    }

    /// A working JSON body with every field that the route accepts.
    pub(crate) fn example_body(self, example_body: &'static str) -> Route {
        Route { example_body, ..self }
    }

    /// Overrides the default, under which every method except GET accepts only the names in its examples.
    pub(crate) fn strictness(self, strictness: Strictness) -> Route {
        Route { strictness, ..self }
    }

    /// What happens if the client closes its side of the connection before the response.
    pub(crate) fn when_closed(self, when_closed: Closed) -> Route {
        Route { when_closed, ..self }
    }

    /// Overrides the default, under which the leader runs the route.
    pub(crate) fn placement(self, placement: Placement) -> Route {
        Route { placement, ..self }
    }

    /// The response grows with the stored data, so the handler runs on a blocking thread; see `lists`.
    pub(crate) fn listing(self) -> Route {
        Route { is_listing: true, when_closed: Closed::Soon, ..self }
    }

    /// The route finishes work or frees memory, so its small requests may use the reserve of `limits.inflight_bytes`.
    /// This is the default for DELETE and for routes that claim messages.
    pub(crate) fn drains(self) -> Route {
        Route { priority: Priority::Drain, ..self }
    }

    /// The handler claims messages: HEAD and OPTIONS are rejected, and the request ends when its client leaves.
    pub(crate) fn claims(self) -> Route {
        Route { claims: true, when_closed: Closed::Ended, ..self.drains() }
    }
}
