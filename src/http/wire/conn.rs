//! One connection: its timeouts, what is ambiguous in its requests, and whether an answer went out.
//!
//! hyper tells nobody when an idle time begins, when a header begins to arrive, or when an answer has left. All of
//! that shows in the reads and writes of the socket, so it is watched there.
//!
//! Invariants:
//! - An idle connection, a slow header and an answer that nobody reads end the connection; a request in work does not.
//! - A guard is disarmed only when every byte of its answer has been taken by the kernel.
//! - What hyper refuses by itself, before there is a request, is answered with a reason as every refusal is.
//! - Who has sent a request and closes that direction still gets the answer, within the bounds of `HalfClosePolicy`.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::head::HeadScanner;
use crate::broker::runtime::handle::DeliveryGuard;
use crate::config::Limits;
use crate::http::wire::ApiError;
use crate::service::inflight::Charge;
use crate::sync::Mutex;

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

/// How long something is looked up for a client that closed behind its request.
const READ_TIME: Duration = Duration::from_secs(1);

/// What becomes of a request whose client closes behind it. That may wait for the answer or have left: nothing tells before the
/// answer is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HalfClosePolicy {
    /// It is answered.
    Respond,
    /// It is answered within `READ_TIME` or not at all: nothing is lost, and others wait for its place.
    RespondSoon,
    /// It ends: messages might go to nobody.
    Cancel,
}

/// What the socket, the service and the answer of one connection share.
#[derive(Default)]
pub(crate) struct ConnState {
    phase: AtomicU8,
    /// The last frame of an answer was taken and waits for its flush.
    flush_state: AtomicU8,
    held: Mutex<Option<HeldUntilFlush>>,
    /// Heads that arrived and can be read in one way only, up to the first that cannot.
    valid_heads: AtomicU64,
    /// Requests that began.
    begun: AtomicU64,
    /// What becomes of the request in work when nothing more can come: a `HalfClosePolicy`.
    closed: AtomicU8,
    /// No further request is taken.
    ending: AtomicBool,
}

struct HeldUntilFlush {
    guard: Option<DeliveryGuard>,
    _permit: Option<Charge>,
}

impl ConnState {
    /// A request's head is complete; the service works on it. False when the head can be read in two ways.
    pub(crate) fn begin(&self) -> bool {
        self.when_closed(HalfClosePolicy::Respond);
        self.phase.store(BUSY, Ordering::Release);
        self.begun.fetch_add(1, Ordering::AcqRel) < self.valid_heads.load(Ordering::Acquire)
    }

    /// What the present request asks for is known. Must be said before anything is waited for.
    pub(crate) fn when_closed(&self, closed: HalfClosePolicy) {
        self.closed.store(closed as u8, Ordering::Release);
    }

    /// The answer is there. Whoever still reads gets all of it.
    pub(crate) fn response_ready(&self) {
        let (soon, respond) = (HalfClosePolicy::RespondSoon as u8, HalfClosePolicy::Respond as u8);
        let _ = self.closed.compare_exchange(soon, respond, Ordering::AcqRel, Ordering::Acquire);
    }

    /// The present request is the last; the time after its answer is not idle time, but for what is still unread.
    pub(crate) fn end(&self) {
        self.ending.store(true, Ordering::Release);
    }

    /// Nothing was received since the last answer.
    pub(crate) fn idle(&self) -> bool {
        self.phase.load(Ordering::Acquire) == IDLE
    }

    /// An answer's last frame was taken, or it has none.
    pub(crate) fn last_frame(&self, guard: Option<DeliveryGuard>, permit: Option<Charge>) {
        if guard.is_none() && permit.is_none() {
            // What an earlier response carries is still released by the next flush.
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

    /// Everything written so far was taken by the kernel. True when that includes a whole answer. `in_head`: the next
    /// request has begun to arrive.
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

/// A socket under watch.
pub(crate) struct WatchedSocket<S> {
    socket: S,
    conn: Arc<ConnState>,
    limits: Limits,
    /// When the present phase of reading began. For a head, the clock is read only if it is incomplete.
    since: Option<Instant>,
    reading: LazyTimer,
    /// When writing began to stall.
    stalled: Option<Instant>,
    writing: LazyTimer,
    scan: HeadScanner,
    /// When the other side was found to send nothing more.
    closed: Option<Instant>,
    /// A head arrived that can be read in two ways: nothing behind it counts.
    ambiguous: bool,
    /// What goes out in place of hyper's own refusal.
    rejection: Option<Bytes>,
    /// The first byte of a pipelined request, if `check_client` has read it.
    ahead: Option<u8>,
    /// The current request has had to wait. A response that is ready at once is sent without `check_client`.
    has_waited: bool,
}

impl<S> WatchedSocket<S> {
    pub(crate) fn new(socket: S, conn: Arc<ConnState>, limits: Limits) -> WatchedSocket<S> {
        WatchedSocket {
            socket,
            conn,
            limits,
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

    /// The other side sends nothing more. Whether hyper has to wait for that news: it would drop the request in work.
    fn defers_eof(&mut self, cx: &mut Context<'_>) -> bool {
        let since = *self.closed.get_or_insert_with(Instant::now);
        if !self.scan.is_between() {
            return false; // a body that broke off
        }
        if self.conn.begun.load(Ordering::Acquire) < self.conn.valid_heads.load(Ordering::Acquire) {
            // The service is about to begin, in this same task.
            cx.waker().wake_by_ref();
            return true;
        }
        let closed = self.conn.closed.load(Ordering::Acquire);
        self.conn.phase.load(Ordering::Acquire) == BUSY
            && closed != HalfClosePolicy::Cancel as u8
            && !(closed == HalfClosePolicy::RespondSoon as u8 && self.reading.passed(cx, since + READ_TIME))
    }

    /// Whether hyper answers by itself: there is no request.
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
    /// Fails if the client has closed its side and the current request ends with that. hyper does not read while the service
    /// works, but it flushes in every poll. A client that has pipelined another request counts as present.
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
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.socket).poll_read(cx, &mut buf)?.is_pending() {
            return Ok(());
        }
        self.ahead = buf.filled().first().copied();
        if self.ahead.is_none() && !self.defers_eof(cx) {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the client closed the connection"));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(byte) = this.ahead.take_if(|_| buf.remaining() > 0) {
            buf.put_slice(&[byte]);
            this.received(&[byte]);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        match Pin::new(&mut this.socket).poll_read(cx, buf) {
            Poll::Ready(result) => {
                let (_, new) = buf.filled().split_at(before);
                if !new.is_empty() {
                    this.received(new);
                } else if result.is_ok() && buf.remaining() > 0 && this.defers_eof(cx) {
                    return Poll::Pending; // hyper asks again when the answer is out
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
        // A response that has been written counts as delivered, whatever the client did next.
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

/// A timer that is set lazily: while its time only moves away it is left alone and set anew when it fires, so that a
/// busy connection does not touch the timer wheel for every request.
#[derive(Default)]
struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Whether the deadline has passed; if not, the task is woken when it has.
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
