//! Accepts HTTP connections and serves their requests.
//!
//! `accept` starts one Tokio task per connection. In that task, hyper parses HTTP/1.1 from a `WatchedSocket`, which
//! enforces the timeouts (`wire::conn`). Each request then passes through three stages:
//!
//! 1. `HttpExchange::begin` checks the headers (`screen`).
//! 2. `dispatch` finds the route, checks access and calls the handler. The handler calls the service layer, which sends
//!    a task to the storage thread and waits for its durable result (`broker::runtime`).
//! 3. `HttpExchange::finish` completes the audit record and the headers, and discards any unread request body.
//!
//! On a cluster node, `cluster` first decides whether the request runs here or on the leader.
//!
//! Invariants:
//! - At most `limits.connections` connections are open; further ones wait in the kernel's backlog.
//! - An error never ends the accept loop; it pauses and tries again.
//! - A request with ambiguous framing is rejected, and its connection is closed.

pub(crate) mod cluster;
mod screen;

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Limits;
use comb_broker::tasks;
use comb_cluster::peers::Socket;
use comb_storage::io::Clock;
use hyper::body::{Body, Incoming};
use hyper::header::{CACHE_CONTROL, CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tracing::{debug, warn};

use self::screen::{HeaderSummary, screen};
use super::App;
use super::routing::router::{dispatch, reject};
use super::routing::{ApiError, Request};
use crate::http::app::browser::Cors;
use crate::http::app::memory::{self, Connections};
use crate::http::app::security::Security;
use crate::http::app::tls::Tls;
use crate::http::routes::ROUTER;
use crate::http::routes::observe::metrics;
use crate::http::wire::body::{ResponseBody, discard};
use crate::http::wire::conn::{ConnState, WatchedSocket};
use crate::http::wire::pauses::Pauses;
use crate::http::wire::waker;

/// The lower bound for the size limit of hyper's read buffer. The limit is always above `limits.header_bytes`, so that
/// `screen` rejects large headers first, with an error that names the setting.
const BUFFER_BYTES: usize = 128 * 1024;
/// The lower bound for the number of headers that hyper accepts. Above 100, hyper allocates twice for every request.
const HEADERS_MIN: usize = 100;
/// hyper accepts this many headers more than `limits.headers`, so that `screen` can report that setting.
const HEADERS_MARGIN: usize = 32;
/// The initial and the maximum pause after a failed accept.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// The size and time limits for discarding an unread request body before responding, which keeps the connection usable.
const DISCARD_INLINE: (usize, Duration) = (64 * 1024, Duration::from_millis(500));
/// The size and time limits for discarding an unread request body while the response is sent. Closing a socket with
/// unread bytes resets the connection, and a client that is still sending could then lose the response.
const DISCARD_BACKGROUND: (usize, Duration) = (256 * 1024 * 1024, Duration::from_secs(30));
/// Time that connections get to finish at shutdown.
const DRAIN: Duration = Duration::from_secs(4);

/// Serves connections until `shutdown` resolves. It then stops accepting, lets the requests in progress finish, and
/// returns when all connections are closed or four seconds have passed.
pub async fn serve(listener: TcpListener, app: Arc<App>, shutdown: impl Future<Output = ()>) {
    let sampling = tasks::spawn(sample(Arc::clone(&app)));
    let open = accept(listener, Arc::clone(&app), Listening::of(&app), shutdown).await;
    sampling.abort();
    open.drain(DRAIN).await;
}

/// Runs the periodic monitoring of metrics, problems and memory until the future is dropped.
pub(crate) async fn sample(app: Arc<App>) {
    let metrics = metrics::sample(Arc::clone(&app), Clock::system());
    let problems = super::routes::observe::problems::watch(&app);
    tokio::join!(
        metrics,
        problems,
        memory::watch(Arc::clone(&app)),
        memory::follow_limit(&app),
        app.consumed_warning.log(&app.service)
    );
}

/// Produces the response to each request of a connection. A single node, a cluster's client port and its peer port each
/// have an implementation.
trait RequestHandler: Clone + Send + Sync + 'static {
    type Body: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static;

    fn pauses(&self) -> Arc<Pauses>;

    fn respond(
        &self,
        request: hyper::Request<Incoming>,
        peer: Option<SocketAddr>,
        conn: Arc<ConnState>,
    ) -> impl Future<Output = Result<Response<Self::Body>, Infallible>> + Send + use<Self>;
}

impl RequestHandler for Arc<App> {
    type Body = ResponseBody;

    fn pauses(&self) -> Arc<Pauses> {
        Arc::clone(&self.pauses)
    }

    fn respond(
        &self,
        request: hyper::Request<Incoming>,
        peer: Option<SocketAddr>,
        conn: Arc<ConnState>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + Send + use<> {
        let mut request = Request::new(Arc::clone(self), &ROUTER, request);
        request.audit.peer = peer;
        // This is an async block, because the future of an async function would store the request twice.
        async move {
            let (exchange, early) = HttpExchange::begin(&mut request, &conn);
            let mut response = match early {
                Some(response) => response,
                None => dispatch(&mut request, &conn).await.unwrap_or_else(ApiError::into_response),
            };
            exchange.finish(&mut request, &mut response, conn).await;
            Ok(response)
        }
    }
}

/// The connections that remain after the listener was closed.
struct OpenConnections {
    permits: Arc<Semaphore>,
    limit: u32,
    stop: watch::Sender<bool>,
}

impl OpenConnections {
    async fn closed(&self) {
        let _ = self.permits.acquire_many(self.limit).await;
    }

    /// Closes each connection after its current request, and waits for that at most `within`.
    async fn drain(&self, within: Duration) {
        let _ = self.stop.send(true);
        if tokio::time::timeout(within, self.closed()).await.is_err() {
            warn!("connections were still open after {} s and are dropped", within.as_secs());
        }
    }
}

/// The parts of `App` that the accept loop needs. They are copied, because a cluster node replaces its `App` while it
/// keeps listening.
struct Listening {
    security: Security,
    limits: Limits,
    connections: Arc<Connections>,
}

impl Listening {
    fn of(app: &App) -> Listening {
        Listening {
            security: app.security.clone(),
            limits: app.config.limits,
            connections: Arc::clone(&app.connections),
        }
    }
}

/// Accepts connections until `shutdown` resolves, and returns those that are still open.
async fn accept(
    listener: TcpListener,
    handler: impl RequestHandler,
    Listening { security, limits, connections }: Listening,
    shutdown: impl Future<Output = ()>,
) -> OpenConnections {
    let permits = usize::try_from(limits.connections).unwrap_or(usize::MAX);
    let permits = Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
    let (stop, stopping) = watch::channel(false);
    let mut shutdown = pin!(shutdown);
    let mut pause = PAUSE.0;
    let refreshing = security.authenticator.clone().map(|keys| tasks::spawn(keys.refresh_periodically()));
    // It outlives this loop, because open connections would take its end for a pause.
    let pauses = handler.pauses();
    tasks::spawn(Arc::clone(&pauses).watch());
    let start = |socket: TcpStream, peer, permit: Option<OwnedSemaphorePermit>| {
        if pauses.is_abandoned(&socket) {
            return;
        }
        // Responses are written whole, so waiting for more data to fill a packet would only delay them.
        let _ = socket.set_nodelay(true);
        let (handler, stopping, permit) = (handler.clone(), stopping.clone(), (permit, connections.count()));
        // Plain and TLS connections use different futures, so that a plain connection does not allocate the TLS state.
        match security.tls.clone() {
            None => tokio::spawn(async move {
                // hyper has a read buffer of its own.
                connection(Socket::new(socket, 1), Some(peer), handler, limits, stopping).await;
                drop(permit);
            }),
            Some(tls) => tokio::spawn(async move {
                tls_connection(&tls, socket, handler, limits, stopping).await;
                drop(permit);
            }),
        };
    };
    loop {
        let accepted = async {
            // Acquiring fails only if the semaphore is closed, which never happens.
            let permit = Arc::clone(&permits).acquire_owned().await.ok();
            connections.wait_for_memory().await;
            (listener.accept().await, permit)
        };
        let (accepted, permit) = tokio::select! {
            biased;
            () = shutdown.as_mut() => break,
            accepted = accepted => accepted,
        };
        match accepted {
            Ok((socket, peer)) => {
                pause = PAUSE.0;
                start(socket, peer, permit);
            }
            Err(error) => {
                // The likely cause is a lack of file descriptors, which ends when other connections close.
                warn!(%error, pause_ms = pause.as_millis(), "cannot accept a connection");
                tokio::select! {
                    () = shutdown.as_mut() => break,
                    () = tokio::time::sleep(pause) => {}
                }
                pause = (pause * 2).min(PAUSE.1);
            }
        }
    }
    // Accept the remaining backlog. Closing the listener would reset those connections, whose clients may have sent a
    // request.
    if let Ok(listener) = listener.into_std() {
        while let Ok(permit) = Arc::clone(&permits).try_acquire_owned()
            && let Ok((socket, peer)) = listener.accept()
            && let Ok(socket) = socket.set_nonblocking(true).and_then(|()| TcpStream::from_std(socket))
        {
            start(socket, peer, Some(permit));
        }
    }
    refreshing.inspect(|task| task.abort());
    OpenConnections { permits, limit: limits.connections, stop }
}

/// Serves the requests of one connection until it is closed. The stream need not be a network socket.
pub async fn serve_one<S>(stream: S, app: Arc<App>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (_stop, stopping) = watch::channel(false);
    let limits = app.config.limits;
    connection(stream, None, app, limits, stopping).await;
}

async fn tls_connection(
    tls: &Tls,
    socket: TcpStream,
    handler: impl RequestHandler,
    limits: Limits,
    mut stopping: watch::Receiver<bool>,
) {
    let peer = socket.peer_addr().ok();
    let stream = tokio::select! {
        stream = tls.accept(socket) => stream.map(Box::new),
        _ = stopping.changed() => return,
    };
    match stream {
        Ok(stream) => connection(stream, peer, handler, limits, stopping).await,
        Err(error) => debug!(%error, ?peer, "a TLS handshake failed"),
    }
}

/// Runs hyper on one connection, until the connection ends or a shutdown closes it.
async fn connection<S>(
    socket: S,
    peer: Option<SocketAddr>,
    handler: impl RequestHandler,
    limits: Limits,
    stopping: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let conn = Arc::new(ConnState::default());
    let service = service_fn(|request| handler.respond(request, peer, Arc::clone(&conn)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // `WatchedSocket` enforces the timeouts, because it can tell an idle connection from slowly arriving headers.
        .header_read_timeout(None)
        // `WatchedSocket` also detects a disconnected client. To do that itself, hyper would allocate a read buffer for
        // every request.
        .half_close(true)
        .max_buf_size(BUFFER_BYTES.max(2 * limits.header_bytes as usize))
        .max_headers(HEADERS_MIN.max(limits.headers as usize + HEADERS_MARGIN))
        .serve_connection(
            TokioIo::new(WatchedSocket::new(socket, Arc::clone(&conn), limits, handler.pauses())),
            service,
        );
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        biased;
        ended = waker::filtered(connection.as_mut()) => ended,
        () = stopped(stopping) => {
            if conn.idle() {
                return;
            }
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(%error, "a connection ended early");
    }
}

/// Waits for the shutdown signal. A connection polls this future for every request, and each poll of `changed` takes a
/// shared lock. `changed` is therefore polled only to register the task, and again once the signal has been sent.
async fn stopped(mut stopping: watch::Receiver<bool>) {
    let observer = stopping.clone();
    let mut changed = pin!(tokio::task::unconstrained(stopping.changed()));
    let mut is_registered = false;
    poll_fn(|cx| match (std::mem::replace(&mut is_registered, true), observer.has_changed()) {
        (true, Ok(false)) => Poll::Pending,
        _ => changed.as_mut().poll(cx).map(drop),
    })
    .await;
}

/// The facts about a request's headers that are needed to finish its response. They are saved because a handler may
/// free the headers.
#[derive(Default)]
struct HttpExchange {
    /// Whether the client waits for `100 Continue` before it sends the body.
    expects: bool,
    is_probe: bool,
    cors: Option<Cors>,
}

impl HttpExchange {
    /// Checks a request before routing. Also returns the response if no route is needed: for a rejected request, a file
    /// of the console, or a CORS preflight.
    fn begin(request: &mut Request, conn: &ConnState) -> (HttpExchange, Option<Response<ResponseBody>>) {
        let is_unambiguous = conn.begin();
        let headers = HeaderSummary::of(&request.parts.headers);
        let expects = headers.expect.is_some();
        let is_probe = request.parts.uri.path().starts_with("/health");
        let cors = if headers.may_be_browser { request.app.browsers.cors(&request.parts) } else { None };
        let early = match screen(request, &headers, is_unambiguous, is_probe) {
            Ok(file) => file.or_else(|| cors.as_ref().and_then(|_| Cors::preflight(&request.parts))),
            Err(error) => Some(reject(request, error).into_response()),
        };
        (HttpExchange { expects, is_probe, cors }, early)
    }

    /// Does what every response needs before it is sent: auditing, common headers, metrics, and handling an unread
    /// body.
    async fn finish(
        self,
        request: &mut Request,
        response: &mut Response<ResponseBody>,
        conn: Arc<ConnState>,
    ) {
        if request.audit.is_open() {
            Box::pin(request.finish_audit(response)).await;
        }
        if let Some(cors) = self.cors {
            cors.apply(response.headers_mut());
        }
        if matches!(request.parts.method, Method::GET | Method::HEAD) {
            // Forbid caching. A cached pop would deliver its messages again, and every other GET reports live state.
            response
                .headers_mut()
                .entry(CACHE_CONTROL)
                .or_insert(const { HeaderValue::from_static("no-store") });
        }
        // Health probes are not counted, because an error status is their normal result during startup.
        if !self.is_probe {
            request.app.meters().requests.answered(response.status().as_u16());
        }
        if let Some(body) = request.take_unread() {
            Box::pin(discard_unread_body(body, self.expects, response)).await;
        }
        if response.headers().contains_key(CONNECTION) {
            conn.end();
        }
        if let Some(account) = request.account.take() {
            if let Some(remarks) = account.remarks() {
                super::routing::warnings::report(remarks, response);
            }
            response.body_mut().settle(account);
        }
        conn.response_ready();
        response.body_mut().attach(conn);
    }
}

/// Discards a request body that the handler did not read, in a way that still lets the response reach the client.
async fn discard_unread_body(mut body: Incoming, expected: bool, response: &mut Response<ResponseBody>) {
    if response.headers().contains_key(CONNECTION) {
        return;
    }
    if expected {
        // The client is waiting for `100 Continue`, so it has not sent the body. Close the connection instead of
        // requesting it.
        close(response);
        return;
    }
    let small = body.size_hint().exact().is_some_and(|bytes| bytes <= DISCARD_INLINE.0 as u64);
    if !(small && discard(&mut body, DISCARD_INLINE.0, DISCARD_INLINE.1).await) {
        close(response);
        tasks::spawn(async move { discard(&mut body, DISCARD_BACKGROUND.0, DISCARD_BACKGROUND.1).await });
    }
}

fn close<B>(response: &mut Response<B>) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
}
