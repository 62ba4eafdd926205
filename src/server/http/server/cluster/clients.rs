//! Serves the client port of a cluster node. It runs each request locally or forwards it to the leader, and retries it
//! across a change of leader if it was not executed. At shutdown, it lets requests in progress finish.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Response};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::upstream::{ForwardFailure, Relayed, Upstream};
use super::{CLIENT, END_POLLS, Gateway, NOT_EXECUTED, RequestTarget};
use crate::http::codec::response::Reply;
use crate::http::routes::ROUTER;
use crate::http::routes::cluster::unavailable_because;
use crate::http::routing::router::{dispatch, find_route};
use crate::http::routing::{ApiError, Level, Placement, Request};
use crate::http::server::{HttpExchange, Listening, RequestHandler, accept, close};
use crate::http::wire::SHARD;
use crate::http::wire::body::ResponseBody;
use crate::http::wire::conn::ConnState;
use crate::http::wire::pauses::Pauses;

/// How long a request waits for a leader.
const HOLD: Duration = Duration::from_secs(5);
/// The initial and the maximum pause before a request is sent to the same node again.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// Maximum size of a body that is read for forwarding before the client's token has been checked.
const ANONYMOUS_BYTES: u64 = 16 << 10;
/// At shutdown, idle connections stay open for this long. A client that is about to use one gets a response with
/// `Connection: close` instead of a broken connection.
const LINGER: Duration = Duration::from_millis(500);
/// Maximum time that a shutdown waits for requests in progress.
const DRAIN: Duration = Duration::from_secs(6);
const END_POLLS_INTERVAL: Duration = Duration::from_millis(250);

/// Headers that apply to a single connection, and are therefore not forwarded.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "expect",
];

/// Serves clients until `shutdown` resolves, and then waits for the requests in progress.
pub(crate) async fn serve_clients(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    shutdown: impl Future<Output = ()>,
) {
    let listening = Listening::of(&gateway.app());
    let open = accept(listener, FromClient(Arc::clone(&gateway)), listening, shutdown).await;
    gateway.is_draining.store(true, Ordering::Relaxed);
    let _ = timeout(LINGER, open.closed()).await;
    let end_polls = async {
        loop {
            // Let idle connections close first, so that long polls are ended only if requests remain.
            sleep(END_POLLS_INTERVAL / 10).await;
            gateway.end_polls().await;
            sleep(END_POLLS_INTERVAL).await;
        }
    };
    tokio::select! {
        () = open.drain(DRAIN) => {}
        () = end_polls => {}
    }
}

#[derive(Clone)]
struct FromClient(Arc<Gateway>);

impl RequestHandler for FromClient {
    type Body = Either<ResponseBody, Relayed>;

    fn pauses(&self) -> Arc<Pauses> {
        Arc::clone(&self.0.app().pauses)
    }

    fn respond(
        &self,
        request: hyper::Request<Incoming>,
        peer: Option<SocketAddr>,
        conn: Arc<ConnState>,
    ) -> impl Future<Output = Result<Response<Self::Body>, Infallible>> + Send + use<> {
        let mut request = Request::new(self.0.app(), &ROUTER, request);
        request.audit.peer = peer;
        respond(Arc::clone(&self.0), request, conn)
    }
}

enum RoutedResponse {
    Local(Reply),
    Remote(Response<Relayed>),
}

async fn respond(
    gateway: Arc<Gateway>,
    mut request: Request,
    conn: Arc<ConnState>,
) -> Result<Response<Either<ResponseBody, Relayed>>, Infallible> {
    let (exchange, early) = HttpExchange::begin(&mut request, &conn);
    let outcome = match early {
        Some(response) => RoutedResponse::Local(Ok(response)),
        None => place(&gateway, &mut request, &conn).await,
    };
    let mut response = match outcome {
        RoutedResponse::Local(reply) => {
            let mut response = reply.unwrap_or_else(ApiError::into_response);
            exchange.finish(&mut request, &mut response, conn).await;
            response.map(Either::Left)
        }
        RoutedResponse::Remote(mut response) => {
            gateway.cluster.meters.forwarded.add_shared(1);
            remove_hop_by_hop(response.headers_mut());
            if let Some(cors) = exchange.cors {
                cors.apply(response.headers_mut());
            }
            conn.response_ready();
            response.body_mut().client = Some(conn);
            response.map(Either::Right)
        }
    };
    if gateway.is_draining.load(Ordering::Relaxed) {
        close(&mut response);
    }
    Ok(response)
}

/// Runs a request on this node or on the leader. If it was certainly not executed, it is retried until `HOLD` has
/// passed, but not after a pause of this node, during which the client may have given up.
async fn place(gateway: &Gateway, request: &mut Request, conn: &ConnState) -> RoutedResponse {
    let route = find_route(request);
    route.inspect(|route| conn.when_closed(route.when_closed));
    if let Err(error) = crate::http::routing::start_by::check(request) {
        return RoutedResponse::Local(Err(error));
    }
    let mut targets = gateway.target.subscribe();
    let (deadline, mut pause) = (Instant::now() + HOLD, RETRY_PAUSE.0);
    let arrived_us = Pauses::now_us();
    let is_local = route.is_some_and(|route| route.placement == Placement::AnyNode);
    let is_public = route.is_some_and(|route| route.level == Level::Public);
    loop {
        let target = targets.borrow_and_update().clone();
        // This node does not require client certificates, and the leader cannot check them for a forwarded request.
        if !is_public && gateway.lacks_certificates.load(Ordering::Relaxed) {
            return unavailable(gateway);
        }
        // If this node cannot verify tokens, it also forwards a request for its own state. It serves the request only
        // if the leader accepts it.
        let needs_token = || !is_public || request.parts.uri.path() == "/auth/me";
        if is_local && !(gateway.lacks_tokens.load(Ordering::Relaxed) && needs_token()) {
            break;
        }
        let retry_at = if matches!(target, RequestTarget::Unknown) {
            deadline
        } else {
            deadline.min(Instant::now() + pause)
        };
        pause = RETRY_PAUSE.1.min(2 * pause);
        match target {
            RequestTarget::Unknown => {}
            RequestTarget::Local(term) => {
                if let Some(admitted) = term.admit() {
                    match admitted.execute(request, conn).await {
                        Err(error) if error.is_not_leader() => {
                            Box::pin(request.finish_audit(&error.into_response())).await;
                            request.rewind();
                        }
                        reply => return RoutedResponse::Local(reply),
                    }
                }
            }
            RequestTarget::Remote(_) if Box::pin(is_rejected_unread(request)).await => break,
            RequestTarget::Remote(upstream) => {
                match Box::pin(forward(gateway, request, &upstream, &targets, deadline)).await {
                    Ok(Some(response)) if is_local && !is_public && response.status().is_success() => break,
                    Ok(Some(response)) => return RoutedResponse::Remote(response),
                    Ok(None) => {}
                    Err(error) => return RoutedResponse::Local(Err(error)),
                }
            }
        }
        tokio::select! {
            biased;
            _ = targets.changed() => {}
            () = sleep_until(retry_at) => if Instant::now() >= deadline {
                return unavailable(gateway);
            },
        }
        if request.app.pauses.has_interrupted(arrived_us, Pauses::now_us()) {
            return unavailable(gateway);
        }
    }
    RoutedResponse::Local(dispatch(request, conn).await)
}

fn unavailable(gateway: &Gateway) -> RoutedResponse {
    gateway.cluster.meters.no_leader.add_shared(1);
    RoutedResponse::Local(Err(ApiError::no_leader(&unavailable_because(&gateway.cluster.node.status()))))
}

/// Whether the request has a large body, or one of unknown size, and no valid token. This node then rejects it without
/// reading the body, so that anonymous clients cannot fill its memory.
async fn is_rejected_unread(request: &Request) -> bool {
    request.unread_bytes().is_none_or(|bytes| bytes > ANONYMOUS_BYTES)
        && request.authenticate().await.is_err()
}

/// Sends the request to the leader once. `Ok(None)` means that it was not executed and may be sent again.
async fn forward(
    gateway: &Gateway,
    request: &mut Request,
    upstream: &Arc<Upstream>,
    targets: &watch::Receiver<RequestTarget>,
    deadline: Instant,
) -> Result<Option<Response<Relayed>>, ApiError> {
    let body = request.hold_body().await?;
    let mut changes = targets.clone();
    let connection = tokio::select! {
        biased;
        connected = upstream.connect() => connected.ok(),
        () = upstream.stalled_after(deadline) => None,
        _ = changes.changed() => None,
    };
    let Some(connection) = connection else { return Ok(None) };
    match connection.send(copy_for_leader(request, body)).await {
        Ok(response) => Ok(Some(response)
            .filter(|response| response.status() != NOT_EXECUTED || response.headers().contains_key(SHARD))),
        Err(ForwardFailure::NotSent) => Ok(None),
        Err(ForwardFailure::OutcomeUnknown) => {
            gateway.cluster.meters.forwarded_unknown.add_shared(1);
            Err(ApiError::outcome_unknown(format!(
                "the leader at {} stopped responding, so the request may or may not have taken effect",
                upstream.address
            )))
        }
    }
}

fn copy_for_leader(request: &Request, body: Bytes) -> hyper::Request<Full<Bytes>> {
    let mut copy = hyper::Request::new(Full::new(body));
    *copy.method_mut() = request.parts.method.clone();
    *copy.uri_mut() = request.parts.uri.path_and_query().cloned().map(Into::into).unwrap_or_default();
    let headers = copy.headers_mut();
    headers.clone_from(&request.parts.headers);
    remove_hop_by_hop(headers);
    for name in [&header::CONTENT_LENGTH, &CLIENT, &END_POLLS] {
        headers.remove(name);
    }
    if let Some(client) = request.audit.peer.and_then(|peer| HeaderValue::try_from(peer.to_string()).ok()) {
        headers.insert(&CLIENT, client);
    }
    copy
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}
