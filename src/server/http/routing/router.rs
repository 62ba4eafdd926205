//! Finds the route for a method and a path, and calls it.
//!
//! A path is split and matched raw; each matched segment is decoded afterwards, once.

use std::collections::BTreeSet;
use std::pin::pin;

use hashbrown::HashMap;
use hyper::Method;
use hyper::header::{ALLOW, HeaderValue};

use super::revision::{self, REVISION, TargetOf};
use super::{ApiError, Limit, Request, Route, Strictness, access, lists, mistakes, position, strict};
use crate::http::codec::query::decode;
use crate::http::codec::response::{Reply, no_content};
use crate::http::wire::conn::ConnState;

/// The routes of one path.
#[derive(Clone)]
struct Methods {
    /// Indexes into `Router::routes`.
    routes: Vec<usize>,
    /// The value of the `Allow` header.
    allow: String,
    allows_head_and_options: bool,
}

/// All routes, indexed by path.
pub(crate) struct Router {
    routes: Vec<Route>,
    paths: matchit::Router<Methods>,
    /// The paths without parameters, which are found faster here.
    literal: HashMap<&'static str, Methods>,
}

impl Router {
    pub(crate) fn new(routes: Vec<Route>) -> Router {
        let (mut paths, mut literal) = (matchit::Router::new(), HashMap::new());
        for path in routes.iter().map(|route| route.path).collect::<BTreeSet<_>>() {
            let (indexes, same_path): (Vec<_>, Vec<_>) =
                routes.iter().enumerate().filter(|(_, route)| route.path == path).unzip();
            let mut allow: Vec<&str> = same_path.iter().map(|route| route.method).collect();
            let allows_head_and_options = !same_path.iter().any(|route| route.limit == Limit::Claim);
            if allows_head_and_options {
                if allow.contains(&"GET") {
                    allow.push("HEAD");
                }
                allow.push("OPTIONS");
            }
            let methods = Methods { routes: indexes, allow: allow.join(", "), allows_head_and_options };
            if !path.contains('{') {
                literal.insert(path, methods.clone());
            }
            paths.insert(path, methods).expect("the paths of the routes do not conflict");
        }
        Router { routes, paths, literal }
    }

    pub(crate) fn routes(&self) -> &[Route] {
        &self.routes
    }

    fn find(&self, method: &Method, path: &str) -> Result<Found<'_>, ApiError> {
        let methods = match self.literal.get(path) {
            Some(methods) => methods,
            None => self.paths.at(path).map_err(|_| ApiError::no_such_route())?.value,
        };
        let wanted = match *method {
            Method::OPTIONS if methods.allows_head_and_options => return Ok(Found::Options(&methods.allow)),
            Method::HEAD if methods.allows_head_and_options => "GET",
            _ => method.as_str(),
        };
        let mut routes = methods.routes.iter().filter_map(|index| self.routes.get(*index));
        routes
            .find(|route| route.method == wanted)
            .map(Found::Route)
            .ok_or_else(|| ApiError::method_not_allowed(&methods.allow))
    }
}

enum Found<'a> {
    Route(&'a Route),
    /// An OPTIONS request, with the allowed methods.
    Options(&'a str),
}

/// Finds the route of a request, checks the request against it and calls its handler.
///
/// Every connection holds this future, so whatever it awaits is boxed.
pub(crate) async fn dispatch(request: &mut Request, conn: &ConnState) -> Reply {
    let found = request.router.find(&request.parts.method, request.parts.uri.path());
    if let Ok(Found::Route(route)) = found {
        request.route = Some(route);
        conn.when_closed(route.when_closed);
        request.begin_audit()?;
    }
    if request.app.security.authenticator.is_some() {
        Box::pin(access::check(request)).await?;
    }
    let route = match found? {
        Found::Route(route) => route,
        Found::Options(allow) => return options(allow),
    };
    // A broken escape is rejected even if the handler does not read that part of the URL.
    if request
        .parts
        .uri
        .path_and_query()
        .is_some_and(|target| memchr::memchr(b'%', target.as_str().as_bytes()).is_some())
    {
        request.query()?;
        decode(request.parts.uri.path())?;
    }
    if !access::passes_shard_check(request, route) {
        Box::pin(access::check_shard(request, route)).await?;
    }
    super::start_by::check(request)?;
    let has_position = position::is_sent(request, route);
    if has_position {
        Box::pin(position::check(request)).await?;
    }
    let mut reply = None;
    let ((), mut account) =
        request.open_account(Some(route)).run(pin!(call(request, route, &mut reply))).await;
    if let Some(Err(error)) = &mut reply
        && let Some(rejection) = account.take_rejection()
    {
        *error = rejection.into();
    }
    match &reply {
        Some(Err(error)) if error.is_timeout() => request.app.hold_until_storage_responds(account),
        _ => request.account = Some(account),
    }
    if has_position && let Some(reply) = &mut reply {
        position::add(request, reply);
    }
    reply.expect("every branch of `call` sets the reply")
}

/// Writes the result to `reply`, because each future that returned it would copy it.
async fn call(request: &mut Request, route: &'static Route, reply: &mut Option<Reply>) {
    if route.strictness != Strictness::Lenient
        && let Err(error) = Box::pin(strict::check(request, route)).await
    {
        *reply = Some(Err(error));
    } else if let Err(error) = mistakes::check(request, route) {
        *reply = Some(Err(error.into()));
    } else if let Some(target) = route.target.filter(|_| request.parts.headers.contains_key(REVISION)) {
        *reply = Some(Box::pin(call_with_revision(request, route, target)).await);
    } else if route.limit == Limit::Listing {
        *reply = Some(Box::pin(lists::run(request, route)).await);
    } else {
        *reply = Some((route.handler)(request).await);
    }
}

async fn call_with_revision(request: &mut Request, route: &'static Route, target: TargetOf) -> Reply {
    let revision = revision::check(request, target).await?;
    let mut response = match route.limit {
        Limit::Listing => lists::run(request, route).await?,
        _ => (route.handler)(request).await?,
    };
    response.headers_mut().extend(revision.map(|value| (REVISION, value)));
    Ok(response)
}

/// The route that `dispatch` will call.
pub(crate) fn find_route(request: &Request) -> Option<&'static Route> {
    match request.router.find(&request.parts.method, request.parts.uri.path()) {
        Ok(Found::Route(route)) => Some(route),
        _ => None,
    }
}

/// Audits a request that was rejected before routing, and returns its error.
pub(crate) fn reject(request: &mut Request, error: ApiError) -> ApiError {
    if let Some(route) = find_route(request) {
        request.route = Some(route);
        // If the audit log is full, the original error still applies.
        let _ = request.begin_audit();
    }
    error
}

fn options(allow: &str) -> Reply {
    let allow = HeaderValue::from_str(allow).map_err(|error| ApiError::internal(error.to_string()))?;
    let mut response = no_content();
    response.headers_mut().insert(ALLOW, allow);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::routes::ROUTER;

    fn pattern(method: &Method, path: &str) -> Option<&'static str> {
        match ROUTER.find(method, path) {
            Ok(Found::Route(route)) => Some(route.path),
            _ => None,
        }
    }

    #[test]
    fn every_route_is_declared_once_and_has_a_summary() {
        let mut seen = BTreeSet::new();
        for Route { method, path, signature, .. } in ROUTER.routes() {
            assert!(seen.insert((method, path)) && !signature.summary.is_empty(), "{method} {path}");
        }
    }

    #[test]
    fn a_slash_in_a_name_stays_in_its_segment() {
        assert_eq!(
            pattern(&Method::GET, "/api/v1/pop/queue/a%2Fb/partition/c%20d"),
            Some("/api/v1/pop/queue/{queue}/partition/{partition}")
        );
        for path in [
            "/api/v1/pop/queue/",
            "/api/v1/pop/queue/a/",
            "/api/v1/pop/queue//partition/p",
            "/api/v1/push/",
            "/",
        ] {
            assert!(ROUTER.paths.at(path).is_err(), "{path}");
        }
        for (method, path) in
            [(Method::POST, "/api/v1/ack/batch"), (Method::GET, "/api/v1/consumer-groups/lagging")]
        {
            assert_eq!(pattern(&method, path), Some(path), "a literal segment wins over a parameter");
        }
    }
}
