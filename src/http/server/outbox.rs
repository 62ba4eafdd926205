//! Sends the small responses of many connections in one system call (`docs/adr/0046`).
//!
//! While [`gather`] runs, a connection on its thread copies its response to the outbox and continues as if it was sent.
//!
//! Invariants:
//! - A connection's later writes and its shutdown wait for the queued response, so the order of bytes is kept.
//! - What the socket did not accept returns to the connection, which writes it under its usual timeout.
//! - A response that holds claims or a memory permit is never queued: its connection must know when it has left.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;

use super::conn::Conn;
use super::footprint::{Part, note};
use crate::io::prefetch::Region;
use crate::io::send_ring::{SENDS_MAX, SendRing};

/// Maximum size of a response that is queued.
const RESPONSE_BYTES_MAX: usize = 2048;

/// The states of a socket's last queued response.
const SENT: u8 = 0;
const QUEUED: u8 = 1;
/// Queued, and the connection waits for it.
const AWAITED: u8 = 2;
/// Its rest is in `Handover::unsent`.
const RETURNED: u8 = 3;

thread_local! {
    /// Shared, because a task that opens it may end on another thread.
    static OUTBOX: Arc<Mutex<Outbox>> = Arc::default();
    static RING: RefCell<SendRing> = RefCell::new(SendRing::new());
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct Outbox {
    /// Calls of `gather` in progress.
    gatherers: usize,
    responses: Vec<(Arc<Socket>, Range<usize>)>,
    bytes: Vec<u8>,
}

impl Outbox {
    fn send(&mut self) {
        if self.responses.is_empty() {
            return;
        }
        let bytes = |range: &Range<usize>| self.bytes.get(range.clone()).unwrap_or_default();
        let sends = self.responses.iter().map(|(socket, range)| (socket.stream().as_fd(), bytes(range)));
        let sent = RING.try_with(|ring| ring.borrow_mut().send(sends)).unwrap_or([0; SENDS_MAX]);
        for ((socket, range), sent) in self.responses.drain(..).zip(sent) {
            socket.finish(bytes(&range).get(sent..).unwrap_or_default());
        }
        self.bytes.clear();
    }
}

/// Keeps an outbox open, and sends its responses when it is dropped.
struct Gathering(Arc<Mutex<Outbox>>);

impl Gathering {
    fn start() -> Gathering {
        let outbox = OUTBOX.with(Arc::clone);
        lock(&outbox).gatherers += 1;
        Gathering(outbox)
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        let mut outbox = lock(&self.0);
        outbox.gatherers -= 1;
        outbox.send();
    }
}

/// Lets the connections that were just woken run, and then sends their responses together. Uses io_uring, if it is available.
pub(crate) async fn gather() {
    if !RING.with_borrow(SendRing::is_usable) {
        return;
    }
    let _gathering = Gathering::start();
    // Unlike `yield_now`, this goes to the end of the run queue without waiting for the sockets to be polled.
    let mut has_yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// What a connection shares with the outbox.
struct Socket {
    half: OwnedWriteHalf,
    state: AtomicU8,
    handover: Mutex<Handover>,
}

struct Handover {
    unsent: Vec<u8>,
    waker: Waker,
}

impl Socket {
    fn stream(&self) -> &TcpStream {
        self.half.as_ref()
    }

    fn finish(&self, unsent: &[u8]) {
        if !unsent.is_empty() {
            lock(&self.handover).unsent = unsent.to_vec();
        }
        let state = if unsent.is_empty() { SENT } else { RETURNED };
        if self.state.swap(state, Ordering::AcqRel) == AWAITED || state == RETURNED {
            lock(&self.handover).waker.wake_by_ref();
        }
    }

    fn poll_io(
        &self,
        cx: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream().poll_write_ready(cx))?;
            match write(self.stream()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn poll_write_returned(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let unsent = &mut lock(&self.handover).unsent;
        while !unsent.is_empty() {
            let written = ready!(self.poll_io(cx, |stream| stream.try_write(unsent)))?;
            unsent.drain(..written);
        }
        self.state.store(SENT, Ordering::Release);
        Poll::Ready(Ok(()))
    }
}

/// A connection's stream whose responses can go through the outbox.
pub(super) fn attach(stream: TcpStream, conn: Arc<Conn>) -> impl AsyncRead + AsyncWrite + Unpin {
    let (reader, half) = stream.into_split();
    let handover = Mutex::new(Handover { unsent: Vec::new(), waker: Waker::noop().clone() });
    let socket = Arc::new(Socket { half, state: AtomicU8::new(SENT), handover });
    note(Part::Socket, Region::of(&*socket));
    note(Part::Stream, Region::of(socket.stream()));
    tokio::io::join(reader, Writer { socket, conn, waker: Waker::noop().clone() })
}

struct Writer {
    socket: Arc<Socket>,
    conn: Arc<Conn>,
    /// A copy of the one in `Handover`, to compare it without the lock.
    waker: Waker,
}

impl Writer {
    fn register(&mut self, cx: &Context<'_>) {
        if !self.waker.will_wake(cx.waker()) {
            self.waker.clone_from(cx.waker());
            lock(&self.socket.handover).waker.clone_from(cx.waker());
        }
    }

    /// Waits until the kernel has accepted all of the last queued response.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.state.load(Ordering::Acquire) == SENT {
            return Poll::Ready(Ok(()));
        }
        self.register(cx);
        match self.socket.state.compare_exchange(QUEUED, AWAITED, Ordering::AcqRel, Ordering::Acquire) {
            Err(SENT) => Poll::Ready(Ok(())),
            Err(RETURNED) => self.socket.poll_write_returned(cx),
            _ => Poll::Pending,
        }
    }

    fn try_queue(&mut self, cx: &Context<'_>, response: &[u8]) -> bool {
        if response.len() > RESPONSE_BYTES_MAX || !self.conn.may_send_later() {
            return false;
        }
        OUTBOX.with(|outbox| {
            let mut outbox = lock(outbox);
            if outbox.gatherers == 0 {
                return false;
            }
            self.register(cx);
            self.socket.state.store(QUEUED, Ordering::Release);
            let start = outbox.bytes.len();
            outbox.bytes.extend_from_slice(response);
            outbox.responses.push((Arc::clone(&self.socket), start..start + response.len()));
            if outbox.responses.len() == SENDS_MAX {
                outbox.send();
            }
            true
        })
    }
}

impl AsyncWrite for Writer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(cx))?;
        match self.try_queue(cx, buf) {
            true => Poll::Ready(Ok(buf.len())),
            false => self.socket.poll_io(cx, |stream| stream.try_write(buf)),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(cx))?;
        self.socket.poll_io(cx, |stream| stream.try_write_vectored(bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does not wait for a queued response: that would cost another poll of the connection.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.socket.state.load(Ordering::Acquire) {
            RETURNED => self.socket.poll_write_returned(cx),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(cx))?;
        Poll::Ready(match socket2::SockRef::from(self.socket.stream()).shutdown(std::net::Shutdown::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
            result => result,
        })
    }
}
