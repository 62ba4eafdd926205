//! Wraps the socket of a connection to enforce timeouts, detect ambiguous requests, and notice when a response has been
//! sent.
//!
//! hyper does not report when a connection becomes idle, when headers begin to arrive, or when a response has been
//! written. `WatchedSocket` derives these events from the reads, writes and flushes of the socket. It shares them with
//! the request handler and the response body through `ConnState`. A connection is `IDLE` until a byte arrives, in
//! `HEAD` until the request's headers are complete, and `BUSY` until the response has been flushed.
//!
//! Invariants:
//! - A connection times out if it is idle, its headers arrive slowly, or the client does not read the response. It does
//!   not time out while a handler is running.
//! - A pop counts as delivered only when the kernel has accepted every byte of its response.
//! - If hyper rejects a request that it cannot parse, the client still gets a JSON error with the reason.
//! - A client that closes its sending side after a request still gets the response, if `HalfClosePolicy` allows it.
//!   The exception is a request that has waited through a pause of the process; see `pauses`.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use comb_broker::config::Limits;
use comb_broker::runtime::DeliveryGuard;
use comb_storage::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::head::HeadScanner;
use super::pauses::Pauses;
use crate::http::wire::ApiError;
use crate::service::inflight::Charge;

const IDLE: u8 = 0;
const HEAD: u8 = 1;
const BUSY: u8 = 2;

/// The values of `ConnState::flush_state`.
const FLUSHED: u8 = 0;
const UNFLUSHED: u8 = 1;
const UNFLUSHED_HOLDING: u8 = 2;

/// A response up to this size is copied into one buffer, because `send` is cheaper than `writev`.
const JOINED_BYTES: usize = 2048;

thread_local! {
    static JOINED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Maximum time that a `HalfClosePolicy::RespondSoon` request keeps running after the client has closed its side.
const READ_TIME: Duration = Duration::from_secs(1);

/// What happens to a request when the client closes its sending side. The client may still be waiting for the response,
/// or may be gone; the server cannot tell before it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HalfClosePolicy {
    /// The request runs to its end, and the response is sent.
    Respond,
    /// The request is cancelled unless its response is ready within `READ_TIME`. This suits reads, which change nothing
    /// and occupy a slot that other requests wait for.
    RespondSoon,
    /// The request is cancelled at once, because it could claim messages that no client receives.
    Cancel,
}

/// The state that the socket, the request handler and the response body of one connection share.
#[derive(Default)]
pub(crate) struct ConnState {
    phase: AtomicU8,
    /// Whether hyper has taken the last frame of a response and not flushed it yet, and whether `held` is set.
    flush_state: AtomicU8,
    held: Mutex<Option<HeldUntilFlush>>,
    /// The number of unambiguous request heads that have arrived before the first ambiguous one.
    valid_heads: AtomicU64,
    /// The number of requests whose handling has begun.
    begun: AtomicU64,
    /// The `HalfClosePolicy` of the current request.
    closed: AtomicU8,
    /// Whether the connection closes after the current request.
    ending: AtomicBool,
}

/// The delivery guard and the memory charge of a response, which are kept until the response has been flushed.
struct HeldUntilFlush {
    guard: Option<DeliveryGuard>,
    _permit: Option<Charge>,
}

impl ConnState {
    /// Marks the start of handling a request. Returns `false` if its head, or an earlier one, was ambiguous.
    pub(crate) fn begin(&self) -> bool {
        self.when_closed(HalfClosePolicy::Respond);
        self.phase.store(BUSY, Ordering::Release);
        self.begun.fetch_add(1, Ordering::AcqRel) < self.valid_heads.load(Ordering::Acquire)
    }

    /// Sets the policy of the current request. Call it before the handler awaits anything.
    pub(crate) fn when_closed(&self, closed: HalfClosePolicy) {
        self.closed.store(closed as u8, Ordering::Release);
    }

    /// Records that the response is ready, so that `READ_TIME` no longer interrupts sending it.
    pub(crate) fn response_ready(&self) {
        let (soon, respond) = (HalfClosePolicy::RespondSoon as u8, HalfClosePolicy::Respond as u8);
        let _ = self.closed.compare_exchange(soon, respond, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Marks the current request as the last. The idle timeout does not start after its response, so that an unread
    /// body can still be discarded.
    pub(crate) fn end(&self) {
        self.ending.store(true, Ordering::Release);
    }

    /// Whether no byte has arrived since the last response was sent.
    pub(crate) fn idle(&self) -> bool {
        self.phase.load(Ordering::Acquire) == IDLE
    }

    /// Records that hyper has taken the last frame of a response, or that there is none. `guard` and `permit` are held
    /// until the next flush.
    pub(crate) fn last_frame(&self, guard: Option<DeliveryGuard>, permit: Option<Charge>) {
        if guard.is_none() && permit.is_none() {
            // Do not overwrite `UNFLUSHED_HOLDING`: the next flush must still release what an earlier response holds.
            self.flush_state.fetch_max(UNFLUSHED, Ordering::AcqRel);
        } else {
            let held = Some(HeldUntilFlush { guard, _permit: permit });
            *self.held.lock() = held;
            self.flush_state.store(UNFLUSHED_HOLDING, Ordering::Release);
        }
    }

    fn awaits_flush(&self) -> bool {
        self.flush_state.load(Ordering::Acquire) != FLUSHED
    }

    /// Records that the kernel has accepted everything written so far. If that completes a response, marks it as
    /// delivered and returns `true`. `in_head` says that the next request has begun to arrive.
    fn flushed(&self, in_head: bool) -> bool {
        if !self.awaits_flush() {
            return false;
        }
        if self.flush_state.swap(FLUSHED, Ordering::AcqRel) == UNFLUSHED_HOLDING {
            let held = self.held.lock().take();
            if let Some(HeldUntilFlush { guard: Some(guard), .. }) = held {
                guard.delivered();
            }
        }
        if !self.ending.load(Ordering::Acquire) {
            self.phase.store(if in_head { HEAD } else { IDLE }, Ordering::Release);
        }
        true
    }
}

/// A socket wrapper that observes hyper's reads and writes, and enforces the timeouts of the connection.
pub(crate) struct WatchedSocket<S> {
    socket: S,
    conn: Arc<ConnState>,
    limits: Limits,
    pauses: Arc<Pauses>,
    /// When the current read timeout began. For a request head, it is set only once a read has to wait.
    since: Option<Instant>,
    reading: LazyTimer,
    /// When the socket stopped accepting writes, if it has.
    stalled: Option<Instant>,
    writing: LazyTimer,
    scan: HeadScanner,
    /// When the client was first seen to have closed its sending side.
    closed: Option<Instant>,
    /// Whether an ambiguous head has arrived. No later request on this connection is valid.
    ambiguous: bool,
    /// The unsent part of the error response that replaces hyper's own.
    rejection: Option<Bytes>,
    /// The first byte of a pipelined request, if `is_closed` has read it.
    ahead: Option<u8>,
    /// Whether the current request has had to wait. A response that is ready at once is sent without calling
    /// `check_client`.
    has_waited: bool,
}

impl<S> WatchedSocket<S> {
    pub(crate) fn new(
        socket: S,
        conn: Arc<ConnState>,
        limits: Limits,
        pauses: Arc<Pauses>,
    ) -> WatchedSocket<S> {
        WatchedSocket {
            socket,
            conn,
            limits,
            pauses,
            since: None,
            reading: LazyTimer::default(),
            stalled: None,
            writing: LazyTimer::default(),
            scan: HeadScanner::default(),
            closed: None,
            ambiguous: false,
            rejection: None,
            ahead: None,
            has_waited: false,
        }
    }

    fn received(&mut self, bytes: &[u8]) {
        if self.conn.phase.load(Ordering::Acquire) == IDLE {
            self.conn.phase.store(HEAD, Ordering::Release);
            self.since = None;
        }
        let (conn, ambiguous) = (&self.conn, &mut self.ambiguous);
        self.scan.feed(bytes, |head| {
            *ambiguous |= head;
            if !*ambiguous {
                conn.valid_heads.fetch_add(1, Ordering::AcqRel);
            }
        });
    }

    /// Called when the client has closed its sending side. Returns whether to hide the end of the stream from hyper for
    /// now, because hyper would cancel the current request.
    fn defers_eof(&mut self, cx: &mut Context<'_>) -> bool {
        let since = *self.closed.get_or_insert_with(Instant::now);
        if !self.scan.is_between() {
            return false; // The request body is incomplete.
        }
        if self.conn.begun.load(Ordering::Acquire) < self.conn.valid_heads.load(Ordering::Acquire) {
            // A complete request has arrived but has not begun, so its policy is unknown. Check again after its handler
            // has been polled.
            cx.waker().wake_by_ref();
            return true;
        }
        let closed = self.conn.closed.load(Ordering::Acquire);
        self.conn.phase.load(Ordering::Acquire) == BUSY
            && closed != HalfClosePolicy::Cancel as u8
            && !(closed == HalfClosePolicy::RespondSoon as u8 && self.reading.passed(cx, since + READ_TIME))
    }

    /// Returns whether hyper is writing its own rejection, which is the case if it writes while no request is being
    /// handled. That output is discarded, and `poll_flush` sends a JSON error instead.
    fn replaces_rejection(&mut self, written: &[u8]) -> bool {
        if self.rejection.is_none() && self.conn.phase.load(Ordering::Acquire) != BUSY {
            self.rejection = Some(ApiError::of_head(written).into_bytes());
        }
        self.rejection.is_some()
    }

    fn written<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.stalled = None;
            return result;
        }
        let since = *self.stalled.get_or_insert_with(Instant::now);
        if self.writing.passed(cx, since + self.limits.body_timeout()) {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the client to read the response",
            )));
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> WatchedSocket<S> {
    /// Fails if the client has closed its side and the policy says to cancel the current request. This is called from
    /// writes and flushes, because hyper does not read while a handler runs but flushes in every poll. A client that
    /// has pipelined another request counts as connected.
    fn check_client(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let conn = &*self.conn;
        let is_watched = conn.closed.load(Ordering::Acquire) != HalfClosePolicy::Respond as u8
            && self.has_waited
            && conn.begun.load(Ordering::Acquire) == conn.valid_heads.load(Ordering::Acquire)
            && self.scan.is_between()
            && !self.scan.in_head()
            && !self.ambiguous
            && self.ahead.is_none();
        if !is_watched {
            return Ok(());
        }
        if self.is_closed(cx)? && !self.defers_eof(cx) {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the client closed the connection"));
        }
        Ok(())
    }

    /// Whether the end of the stream is next. A byte that comes instead is kept in `ahead`, which must be empty.
    fn is_closed(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.socket).poll_read(cx, &mut buf)?.is_pending() {
            return Ok(false);
        }
        self.ahead = buf.filled().first().copied();
        Ok(self.ahead.is_none())
    }

    /// Fails if the bytes that were just read have waited through a pause, and their client has closed the connection.
    /// hyper then never sees them, so their request does not start.
    fn check_abandoned(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.pauses.is_recent(Pauses::now_us()) && self.is_closed(cx)? {
            let text = "the client closed the connection while the daemon was paused";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        if let Some(byte) = this.ahead.take_if(|_| buf.remaining() > 0) {
            buf.put_slice(&[byte]);
        }
        let has_ahead = buf.filled().len() > before;
        let read = Pin::new(&mut this.socket).poll_read(cx, buf);
        match if has_ahead && read.is_pending() { Poll::Ready(Ok(())) } else { read } {
            Poll::Ready(result) => {
                let (_, new) = buf.filled().split_at(before);
                if !new.is_empty() {
                    this.check_abandoned(cx)?;
                    this.received(new);
                } else if result.is_ok() && buf.remaining() > 0 && this.defers_eof(cx) {
                    return Poll::Pending; // hyper reads again after it has sent the response.
                }
                Poll::Ready(result)
            }
            Poll::Pending => {
                let (limit, what) = match this.conn.phase.load(Ordering::Acquire) {
                    IDLE => (this.limits.idle_timeout(), "the idle connection timed out"),
                    HEAD => (this.limits.header_timeout(), "timed out reading the request headers"),
                    _ => return Poll::Pending,
                };
                if this.reading.passed(cx, *this.since.get_or_insert_with(Instant::now) + limit) {
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, what)));
                }
                Poll::Pending
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WatchedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.replaces_rejection(buf) {
            return Poll::Ready(Ok(buf.len()));
        }
        this.check_client(cx)?;
        let result = Pin::new(&mut this.socket).poll_write(cx, buf);
        this.written(cx, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.replaces_rejection(bufs.first().map_or(&[], |buf| buf)) {
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        this.check_client(cx)?;
        let socket = Pin::new(&mut this.socket);
        let result = match bufs {
            [head, body] if head.len() + body.len() <= JOINED_BYTES => JOINED.with_borrow_mut(|joined| {
                joined.clear();
                joined.extend_from_slice(head);
                joined.extend_from_slice(body);
                socket.poll_write(cx, joined)
            }),
            _ => socket.poll_write_vectored(cx, bufs),
        };
        this.written(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while let Some(rejection) = this.rejection.as_mut().filter(|rejection| !rejection.is_empty()) {
            let result =
                Pin::new(&mut this.socket).poll_write(cx, rejection).map_ok(|taken| rejection.advance(taken));
            ready!(this.written(cx, result))?;
        }
        // Stop checking the client once the whole response has been written. It counts as delivered even if the client
        // closes immediately afterwards.
        this.has_waited = this.conn.phase.load(Ordering::Acquire) == BUSY && !this.conn.awaits_flush();
        this.check_client(cx)?;
        let result = Pin::new(&mut this.socket).poll_flush(cx);
        // hyper flushes the socket only when its own buffer has been written in full.
        if matches!(result, Poll::Ready(Ok(()))) && this.conn.flushed(this.scan.in_head()) {
            this.since = Some(Instant::now());
        }
        // With TLS, flush and shutdown write buffered records, so they can stall too.
        this.written(cx, result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.socket).poll_shutdown(cx);
        this.written(cx, result)
    }
}

/// A timer that is reset lazily. If the deadline moves later, the timer is left alone and is set again only when it
/// fires. A busy connection thus avoids updating Tokio's timer wheel for every request.
#[derive(Default)]
struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Returns whether the deadline has passed. If it has not, the task is woken no later than the deadline.
    fn passed(&mut self, cx: &mut Context<'_>, deadline: Instant) -> bool {
        let sleep = self.0.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if sleep.deadline() > deadline {
            sleep.as_mut().reset(deadline);
        }
        while sleep.as_mut().poll(cx).is_ready() {
            if sleep.deadline() >= deadline {
                return true;
            }
            sleep.as_mut().reset(deadline);
        }
        false
    }
}
