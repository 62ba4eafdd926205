//! The value that a handler receives.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri};

use super::router::{Router, find_route};
use super::{ApiError, Level, Limit, Route};
use crate::http::App;
use crate::http::codec::binary::{Kind, is_binary};
use crate::http::codec::query::{Query, decode_name, split_at_byte};
use crate::http::routing::audit::AuditState;
use crate::http::wire::body::{ReceivedBody, receive};
use crate::service::inflight::Priority;
use crate::service::inflight::account::Account;

/// A request in progress.
pub(crate) struct Request {
    pub(crate) app: Arc<App>,
    pub(super) router: &'static Router,
    pub(crate) parts: Parts,
    /// Set by the router before it calls the handler.
    pub(crate) route: Option<&'static Route>,
    pub(crate) audit: AuditState,
    /// The memory of the request, except while a handler runs inside it.
    pub(crate) account: Option<Account>,
    body: Option<Incoming>,
    peeked: Option<ReceivedBody>,
    /// The body as it arrived, if it was read for forwarding.
    held: Option<Box<ReceivedBody>>,
}

impl Request {
    pub(crate) fn new(app: Arc<App>, router: &'static Router, request: hyper::Request<Incoming>) -> Request {
        let (parts, body) = request.into_parts();
        Request {
            app,
            router,
            parts,
            route: None,
            audit: AuditState::default(),
            account: None,
            body: Some(body),
            peeked: None,
            held: None,
        }
    }

    /// A copy for a handler that runs on another thread, with the body if it has been read.
    pub(super) fn detach(&self, body: Option<ReceivedBody>) -> Request {
        Request {
            app: Arc::clone(&self.app),
            router: self.router,
            parts: self.parts.clone(),
            route: self.route,
            audit: AuditState::default(),
            account: None,
            body: None,
            peeked: body,
            held: None,
        }
    }

    /// Takes the account of the request, which is opened on first use.
    pub(super) fn open_account(&mut self, route: Option<&'static Route>) -> Account {
        self.account.take().unwrap_or_else(|| {
            let reads = |route: &Route| {
                route.limit != Limit::Claim && (route.method == "GET" || route.level == Level::ReadOnly)
            };
            let charge = self.app.inflight.charge(route.map_or(Priority::Normal, Route::priority));
            Account::new(charge, route.is_some_and(reads), route.map(|route| route as _))
        })
    }

    /// Parses the query string.
    pub(crate) fn query(&self) -> Result<Query<'_>, ApiError> {
        Query::parse(self.parts.uri.query())
    }

    /// A decoded path parameter.
    pub(crate) fn param(&self, name: &str) -> Result<String, ApiError> {
        self.optional_param(name)?
            .ok_or_else(|| ApiError::internal(format!("the route has no parameter {name}")))
    }

    /// Like `param`, for a handler that serves paths with and without the parameter.
    pub(crate) fn optional_param(&self, name: &str) -> Result<Option<String>, ApiError> {
        let raw = self.route.and_then(|route| raw_param(route.path, self.parts.uri.path(), name));
        raw.map(decode_name).transpose()
    }

    /// Reads a body that must be JSON.
    pub(crate) async fn json_body(&mut self) -> Result<ReceivedBody, ApiError> {
        Ok(self.body(None).await?.1)
    }

    /// A body, and whether it is the binary form that the route takes.
    pub(crate) async fn body(&mut self, kind: Option<Kind>) -> Result<(bool, ReceivedBody), ApiError> {
        // Refused before the body is asked for when there is no broker yet.
        self.app.handle()?;
        let received = self.receive().await?;
        let content_type = self
            .parts
            .headers
            .get(hyper::header::CONTENT_TYPE)
            .map(HeaderValue::as_bytes)
            .unwrap_or_default();
        let binary = is_binary(content_type, &received.bytes, kind)?;
        Ok((binary, received))
    }

    /// Takes the part of the body that the handler did not read.
    pub(crate) fn take_unread(&mut self) -> Option<Incoming> {
        self.body.take().filter(|body| !body.is_end_stream())
    }

    /// The size of the unread body, if it is known.
    pub(crate) fn unread_bytes(&self) -> Option<u64> {
        self.body.as_ref().map_or(Some(0), |body| body.size_hint().exact())
    }

    /// Reads the body for forwarding. It stays available for another attempt, and for a local handler.
    pub(crate) async fn hold_body(&mut self) -> Result<Bytes, ApiError> {
        if let Some(mut incoming) = self.body.take() {
            let account = self.open_account(find_route(self));
            let (received, account) =
                account.run(pin!(receive(&mut incoming, &self.app.config.limits))).await;
            self.account = Some(account);
            self.held = Some(Box::new(received.inspect_err(|_| self.body = Some(incoming))?));
        }
        Ok(self.held.as_ref().map(|held| held.bytes.clone()).unwrap_or_default())
    }

    /// Makes a body that was read with `peek_body` available for another attempt.
    pub(crate) fn rewind(&mut self) {
        if let Some(received) = self.peeked.take() {
            self.held = Some(Box::new(received));
        }
    }

    /// Frees the request line and the headers before a long wait. Parameters cannot be read afterwards.
    pub(crate) fn forget_head(&mut self) {
        self.parts.uri = Uri::default();
        self.parts.headers = HeaderMap::new();
    }

    /// Like `forget_head`, but keeps the empty header map, which the response can reuse.
    pub(crate) fn clear_head(&mut self) {
        self.parts.uri = Uri::default();
        self.parts.headers.clear();
    }

    /// Reads the body and keeps it for `receive`.
    pub(crate) async fn peek_body(&mut self) -> Result<&[u8], ApiError> {
        let received = self.receive().await?;
        Ok(&self.peeked.insert(received).bytes)
    }

    /// Like `peek_body`, without borrowing the request.
    pub(super) async fn peeked_body(&mut self) -> Result<Bytes, ApiError> {
        let received = self.receive().await?;
        Ok(self.peeked.insert(received).bytes.clone())
    }

    /// The request's body, without a UTF-8 byte order mark. On an error the rest of it stays here and is discarded later.
    ///
    /// # Errors
    /// See `body::receive`.
    pub(crate) async fn receive(&mut self) -> Result<ReceivedBody, ApiError> {
        if let Some(received) = self.peeked.take() {
            return Ok(received);
        }
        let mut received = match self.body.as_mut() {
            Some(incoming) => receive(incoming, &self.app.config.limits).await?,
            None => *self.held.take().ok_or_else(|| ApiError::internal("the body was read twice"))?,
        };
        self.body = None;
        if let Some(rest) = received.bytes.strip_prefix("\u{feff}".as_bytes()) {
            received.bytes = received.bytes.slice_ref(rest);
        }
        self.audit_body(&received.bytes)?;
        Ok(received)
    }
}

/// The part of a matching `path` at the position where `pattern` has the parameter `name`.
fn raw_param<'a>(pattern: &str, path: &'a str, name: &str) -> Option<&'a str> {
    // The text before the first parameter is the same in both.
    let start = memchr::memchr(b'{', pattern.as_bytes())?;
    let (mut parts, mut rest) = (pattern.get(start..)?, path.get(start..)?);
    while parts.len() > name.len() {
        let ((part, later), (segment, after)) = (split_at_byte(parts, b'/'), split_at_byte(rest, b'/'));
        parts = later;
        match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
            Some(found) if found == name => return Some(segment),
            Some(found) if found.strip_prefix('*') == Some(name) => return Some(rest),
            _ => rest = after,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_found_by_position() {
        let find = |name| raw_param("/queue/{queue}/files/{*rest}", "/queue/a%2Fb/files/c/d", name);
        assert_eq!(["queue", "rest", "files"].map(find), [Some("a%2Fb"), Some("c/d"), None]);
    }

    /// A handler's future is copied to the heap for every request, and a long poll holds it while it waits.
    #[test]
    fn the_futures_of_push_pop_and_ack_stay_small() {
        let app = App::new(comb_broker::config::Config::defaults(), Arc::default());
        let (router, parts) = (&*crate::http::routes::ROUTER, hyper::Request::new(()).into_parts().0);
        let mut request = Request {
            app,
            router,
            parts,
            route: None,
            audit: AuditState::default(),
            account: None,
            body: None,
            peeked: None,
            held: None,
        };
        for path in ["/api/v1/push", "/api/v1/pop", "/api/v1/ack"] {
            let route = router.routes().iter().find(|route| route.path == path).expect("the route exists");
            let bytes = size_of_val(&*(route.handler)(&mut request));
            assert!(bytes <= 4096, "{path} takes {bytes} bytes; box its rare branches");
        }
    }
}
