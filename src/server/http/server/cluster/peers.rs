//! Executes the requests that other nodes forward to this one.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Limits;
use comb_broker::tasks;
use comb_cluster::peers::ForwardConnection;
use hyper::Response;
use hyper::body::Incoming;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

use super::{CLIENT, END_POLLS, Gateway, NOT_EXECUTED, RequestTarget, upstream};
use crate::http::codec::response::no_content;
use crate::http::routes::ROUTER;
use crate::http::routing::{ApiError, Request};
use crate::http::server::{HttpExchange, RequestHandler, connection};
use crate::http::wire::body::{ResponseBody, discard};
use crate::http::wire::conn::ConnState;
use crate::http::wire::pauses::Pauses;

/// How long a forwarded request waits while no leader is known. This node has often just been elected and is about to
/// serve.
const HOLD: Duration = Duration::from_millis(250);

/// The server for forwarded requests.
pub(crate) struct Peers {
    permits: Arc<Semaphore>,
    connections: u32,
}

impl Peers {
    /// Serves forwarded requests until the process ends. The forwarding node closes idle connections first, so that it
    /// never sends a request on a connection that this node is closing.
    pub(crate) fn start(gateway: Arc<Gateway>, mut accepted: mpsc::Receiver<ForwardConnection>) -> Peers {
        let limits = gateway.app().config.limits;
        let idle_timeout_ms = u32::try_from(4 * upstream::IDLE.as_millis()).unwrap_or(u32::MAX);
        let limits = Limits { idle_timeout_ms, ..limits };
        let permits = Arc::new(Semaphore::new(limits.connections as usize));
        let peers = Peers { permits: Arc::clone(&permits), connections: limits.connections };
        tasks::spawn(async move {
            while let Some(forward) = accepted.recv().await {
                // Over the connection limit, close the connection before its handshake. The other node connects again.
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
                let handler = FromPeer(Arc::clone(&gateway));
                tasks::spawn(async move {
                    if let Some(stream) = forward.accept().await {
                        let (_stop, stopping) = watch::channel(false);
                        connection(Box::new(stream), None, handler, limits, stopping).await;
                    }
                    drop(permit);
                });
            }
        });
        peers
    }

    /// Waits until the other nodes have closed their connections, which they do when they notice the change of leader.
    pub(crate) async fn closed(&self) {
        while self.permits.available_permits() < self.connections as usize {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[derive(Clone)]
struct FromPeer(Arc<Gateway>);

impl RequestHandler for FromPeer {
    type Body = ResponseBody;

    fn pauses(&self) -> Arc<Pauses> {
        Arc::clone(&self.0.app().pauses)
    }

    fn respond(
        &self,
        request: hyper::Request<Incoming>,
        _: Option<SocketAddr>,
        conn: Arc<ConnState>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + Send + use<> {
        respond(Arc::clone(&self.0), Request::new(self.0.app(), &ROUTER, request), conn)
    }
}

async fn respond(
    gateway: Arc<Gateway>,
    mut request: Request,
    conn: Arc<ConnState>,
) -> Result<Response<ResponseBody>, Infallible> {
    conn.begin();
    let client = request.parts.headers.remove(&CLIENT);
    request.audit.peer = client.and_then(|client| client.to_str().ok()?.parse().ok());
    let mut response = no_content();
    match (serving_term(&gateway).await, request.parts.headers.contains_key(&END_POLLS)) {
        (Some(_), true) => gateway.end_polls().await,
        (Some(term), false) => {
            response = term.execute(&mut request, &conn).await.unwrap_or_else(ApiError::into_response);
            HttpExchange::default().finish(&mut request, &mut response, conn).await;
            return Ok(response);
        }
        (None, _) => {
            // Closing with unread bytes would reset the connection, and the other node would not learn that the request
            // was not executed.
            if let Some(mut body) = request.take_unread() {
                discard(&mut body, usize::MAX, request.app.config.limits.body_timeout()).await;
            }
            *response.status_mut() = NOT_EXECUTED;
        }
    }
    response.body_mut().attach(conn);
    Ok(response)
}

async fn serving_term(gateway: &Gateway) -> Option<super::term::TermPermit> {
    let mut targets = gateway.target.subscribe();
    let known = timeout(HOLD, targets.wait_for(|target| !matches!(target, RequestTarget::Unknown)));
    match known.await.ok()?.ok()?.clone() {
        RequestTarget::Local(term) => term.admit(),
        RequestTarget::Remote(_) | RequestTarget::Unknown => None,
    }
}
