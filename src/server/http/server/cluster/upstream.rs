//! The pool of connections on which a node forwards requests to one leader.
//!
//! Each connection carries one request at a time. When the leader changes, the pool is *retired*: it takes no new
//! requests, and aborts those in progress if the former leader stops responding.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use comb_broker::tasks;
use comb_cluster::peers::socket::dial;
use comb_cluster::peers::{PeerTls, Protocol};
use comb_storage::sync::Mutex;
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HeaderValue;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::END_POLLS;
use super::dials::HandshakeLimiter;
use crate::http::wire::conn::ConnState;

/// An idle connection is closed after this time. The leader's timeout is longer, so it never closes a connection that
/// is about to be used.
pub(super) const IDLE: Duration = Duration::from_secs(15);
/// Minimum time between two warnings about timeouts.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Connecting has stalled if no handshake completes in this time.
const STALL: Duration = Duration::from_secs(1);
/// A former leader that does not complete a handshake in this time is considered paused or unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Replaces `PROBE_TIMEOUT` if the former leader responded just before the change. It has then probably transferred the
/// leadership on purpose, and may only be busy.
const HANDOVER_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// If the last response is more recent than this, the change of leader was a planned transfer, because an election
/// after a failure takes longer.
const HANDOVER_SILENCE: Duration = Duration::from_millis(700);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

type RequestSender = SendRequest<Full<Bytes>>;

pub(super) struct Upstream {
    pub(super) address: Arc<str>,
    tls: Arc<PeerTls>,
    /// The idle connections, each with the time at which it became idle, oldest first.
    idle: Mutex<Vec<(RequestSender, Instant)>>,
    dials: Arc<HandshakeLimiter>,
    warned: Mutex<Option<Instant>>,
    /// The number of completed handshakes.
    opened: AtomicUsize,
    /// The number of connections in use.
    busy: AtomicUsize,
    last_response: Mutex<Option<Instant>>,
    is_retired: AtomicBool,
    /// Sending `true` closes every connection.
    abort: watch::Sender<bool>,
}

/// Why a request got no response.
pub(super) enum ForwardFailure {
    NotSent,
    OutcomeUnknown,
}

impl Upstream {
    pub(super) fn new(address: Arc<str>, tls: Arc<PeerTls>) -> Arc<Upstream> {
        let upstream = Arc::new(Upstream {
            address,
            tls,
            idle: Mutex::default(),
            dials: HandshakeLimiter::new(),
            warned: Mutex::default(),
            opened: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            last_response: Mutex::default(),
            is_retired: AtomicBool::new(false),
            abort: watch::Sender::new(false),
        });
        tasks::spawn(close_unused(Arc::downgrade(&upstream)));
        upstream
    }

    /// Returns an idle or a new connection for one request. Cancelling this is safe, because no request has been sent.
    pub(super) async fn connect(self: &Arc<Self>) -> io::Result<LeaderConnection> {
        match self.reuse().await {
            Some(sender) => self.lend(sender),
            None => Box::pin(self.connect_in_turn()).await,
        }
    }

    async fn connect_in_turn(self: &Arc<Self>) -> io::Result<LeaderConnection> {
        let turn = self.dials.turn().await?;
        match self.reuse().await {
            Some(sender) => self.lend(sender),
            None => turn.run(Arc::clone(self).open()).await,
        }
    }

    /// Marks a connection as in use. If it is dropped before a request is sent, it returns to the pool.
    fn lend(self: &Arc<Self>, sender: RequestSender) -> io::Result<LeaderConnection> {
        // Increment before checking, so that either this sees the retirement or `retire` sees the connection.
        self.busy.fetch_add(1, Ordering::SeqCst);
        let connection =
            LeaderConnection { upstream: Arc::clone(self), sender: Some(sender), is_reusable: true };
        if self.is_retired.load(Ordering::SeqCst) {
            return Err(io::Error::other("the leader has changed"));
        }
        Ok(connection)
    }

    /// Returns when `deadline` has passed and no handshake has completed for `STALL`. After a change of leader,
    /// thousands of long polls need a handshake each, and they should not fail while the leader is making progress with
    /// them.
    pub(super) async fn stalled_after(&self, deadline: Instant) {
        loop {
            let before = self.opened.load(Ordering::Relaxed);
            sleep(STALL).await;
            if Instant::now() >= deadline && self.opened.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    async fn reuse(&self) -> Option<RequestSender> {
        loop {
            let (mut sender, _) = self.idle.lock().pop()?;
            if sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    async fn open(self: Arc<Self>) -> io::Result<LeaderConnection> {
        let stream = dial(&self.tls, &self.address, Protocol::Forward)
            .await
            .inspect_err(|error| self.report(error))?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        self.opened.fetch_add(1, Ordering::Relaxed);
        let mut abort = self.abort.subscribe();
        tasks::spawn(async move {
            tokio::select! {
                biased;
                ended = connection => debug!(?ended, "a connection to the leader ended"),
                _ = abort.wait_for(|abort| *abort) => {}
            }
        });
        self.lend(sender)
    }

    /// Logs a connection timeout. Other failures also affect the replication connections, which report them.
    fn report(&self, error: &io::Error) {
        let mut warned = self.warned.lock();
        if error.kind() == io::ErrorKind::TimedOut
            && warned.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL)
        {
            *warned = Some(Instant::now());
            warn!(leader = &*self.address, %error, "cannot connect to the leader to forward requests; check the network and the CPU load of both nodes");
        }
    }

    /// Retires the pool, because its node is no longer the leader. Requests in progress may finish as long as that node
    /// responds to probes, which it does after a planned transfer.
    pub(super) fn retire(self: Arc<Self>) {
        self.is_retired.store(true, Ordering::SeqCst);
        self.idle.lock().clear();
        let is_handover = self.last_response.lock().is_some_and(|time| time.elapsed() < HANDOVER_SILENCE);
        let limit = if is_handover { HANDOVER_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
        tasks::spawn(async move {
            while self.busy.load(Ordering::SeqCst) > 0 && self.will_respond(limit).await {
                sleep(PROBE_INTERVAL).await;
            }
            self.abort.send_replace(true);
        });
    }

    async fn will_respond(&self, limit: Duration) -> bool {
        match timeout(limit, dial(&self.tls, &self.address, Protocol::Forward)).await {
            Ok(Ok(_)) => true,
            // These errors mean that the process has exited. Its connections then end after their last responses, and
            // need not be aborted.
            Ok(Err(error)) => matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::ConnectionReset
                    | io::ErrorKind::UnexpectedEof
            ),
            Err(_) => false,
        }
    }

    /// Asks the leader to end long polls. The caller repeats this, so a failure does no harm.
    pub(super) async fn end_polls(self: &Arc<Self>) {
        let mut request = Request::new(Full::default());
        request.headers_mut().insert(&END_POLLS, HeaderValue::from_static("1"));
        if let Ok(connection) = self.connect().await {
            let _ = connection.send(request).await;
        }
    }
}

async fn close_unused(upstream: Weak<Upstream>) {
    loop {
        sleep(IDLE / 4).await;
        let Some(upstream) = upstream.upgrade() else { return };
        upstream.idle.lock().retain(|(_, since)| since.elapsed() < IDLE);
    }
}

/// A connection to the leader that is in use. Dropping it before the end of the response closes it, which tells the
/// leader that the client has disconnected.
pub(super) struct LeaderConnection {
    upstream: Arc<Upstream>,
    sender: Option<RequestSender>,
    is_reusable: bool,
}

impl LeaderConnection {
    pub(super) async fn send(
        mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Relayed>, ForwardFailure> {
        self.is_reusable = false;
        let sender = self.sender.as_mut().ok_or(ForwardFailure::NotSent)?;
        match sender.try_send_request(request).await {
            Ok(response) => {
                *self.upstream.last_response.lock() = Some(Instant::now());
                Ok(response.map(|body| Relayed { body, connection: self, client: None }))
            }
            Err(error) if error.message().is_some() => Err(ForwardFailure::NotSent),
            Err(_) => Err(ForwardFailure::OutcomeUnknown),
        }
    }
}

impl Drop for LeaderConnection {
    fn drop(&mut self) {
        let upstream = &self.upstream;
        upstream.busy.fetch_sub(1, Ordering::SeqCst);
        let mut idle = upstream.idle.lock();
        if self.is_reusable && !upstream.is_retired.load(Ordering::SeqCst) {
            idle.extend(self.sender.take().map(|sender| (sender, Instant::now())));
        }
    }
}

/// The body of the leader's response, which is streamed to the client.
pub(super) struct Relayed {
    body: Incoming,
    connection: LeaderConnection,
    /// The client's connection, which is notified when the body ends.
    pub(super) client: Option<Arc<ConnState>>,
}

impl Body for Relayed {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Relayed {
    fn drop(&mut self) {
        self.connection.is_reusable = self.body.is_end_stream();
        if let Some(client) = &self.client {
            client.last_frame(None, None);
        }
    }
}
