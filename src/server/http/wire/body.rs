//! Reads request bodies within their limits of size, time and memory, and sends response bodies.
//!
//! A request is *charged* against the memory budget for each buffer before the buffer is allocated
//! (`service::inflight`). A large response keeps its charge until it has been sent, so slow clients cannot exhaust the
//! memory.

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Limits;
use comb_broker::runtime::DeliveryGuard;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;

use super::conn::ConnState;
use super::waker;
use crate::http::wire::ApiError;
use crate::service::inflight::Charge;
use crate::service::inflight::account::{Account, charge, charge_upload, reallocate, refund};

/// Within each `limits.body_timeout_ms`, a request body must deliver this many bytes or end.
const PROGRESS_BYTES: usize = 1024;
/// Maximum size of one frame of a response body.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
/// A response up to this size is not charged against the memory budget while it is sent.
const UNCHARGED_BYTES: usize = 16 << 10;

/// A complete request body in memory, for which its request has been charged.
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    pub(crate) bytes: Bytes,
}

/// Reads a whole request body. After an error, `incoming` still holds the unread part.
///
/// # Errors
/// The body is too large (413), too slow (408) or incorrectly framed (400), or memory is short (429).
pub(crate) async fn receive(incoming: &mut Incoming, limits: &Limits) -> Result<ReceivedBody, ApiError> {
    // Reject a declared length above the limit before reading anything.
    let announced = incoming.size_hint().exact();
    if announced.is_some_and(|bytes| bytes > limits.body_bytes) {
        return Err(ApiError::body_too_large(limits.body_bytes));
    }
    let mut buffer = BodyBuffer { first: Bytes::new(), whole: Vec::new() };
    let mut total = 0_usize;
    'window: loop {
        let window = async {
            let mut progress = 0_usize;
            while progress < PROGRESS_BYTES {
                match poll_fn(|cx| waker::poll_frame(incoming, cx)).await {
                    None => return Ok(None),
                    Some(Err(error)) => {
                        return Err(ApiError::bad_body(format!(
                            "the body is incomplete or incorrectly framed: {error}"
                        ))
                        .closing());
                    }
                    Some(Ok(frame)) => {
                        let Ok(data) = frame.into_data() else { continue };
                        progress += data.len();
                        total += data.len();
                        if total as u64 > limits.body_bytes {
                            return Err(ApiError::body_too_large(limits.body_bytes));
                        }
                        buffer.push(data, announced, limits.body_bytes)?;
                    }
                }
            }
            Ok(Some(()))
        };
        // Poll once without a timer, because most bodies arrive together with their headers.
        let mut window = pin!(window);
        let read = match poll_fn(|cx| Poll::Ready(window.as_mut().poll(cx))).await {
            Poll::Ready(read) => Ok(read),
            Poll::Pending => Box::pin(timeout(limits.body_timeout(), window)).await,
        };
        match read {
            Ok(Ok(Some(()))) => continue 'window,
            Ok(Ok(None)) => break,
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(ApiError::body_timeout(limits.body_timeout_ms)),
        }
    }
    Ok(ReceivedBody { bytes: if buffer.whole.is_empty() { buffer.first } else { buffer.whole.into() } })
}

/// The part of a request body that has arrived. The first frame is kept without a copy; with a second frame, both move
/// to `whole`.
struct BodyBuffer {
    first: Bytes,
    whole: Vec<u8>,
}

impl BodyBuffer {
    /// Appends a frame. The buffer grows with the bytes received, so a slow client cannot reserve memory merely by
    /// declaring a large length.
    fn push(&mut self, data: Bytes, announced: Option<u64>, limit: u64) -> Result<(), ApiError> {
        let total = self.first.len() + self.whole.len() + data.len();
        let charge = if announced == Some(total as u64) { charge } else { charge_upload };
        if total == data.len() {
            charge(total)?;
            self.first = data;
            return Ok(());
        }
        if total > self.whole.capacity() {
            // Jump to the declared length once a quarter has arrived. The last growth is then at least a doubling, so
            // the old and the new buffer together take at most 1.5 times the size of the body.
            let capacity = match announced.map(|bytes| bytes as usize) {
                Some(announced) if announced / 4 <= total => announced,
                _ => (2 * total).min(limit as usize),
            };
            reallocate(&mut self.whole, capacity, charge)?;
        }
        if !self.first.is_empty() {
            self.whole.extend_from_slice(&self.first);
            refund(std::mem::take(&mut self.first).len());
        }
        self.whole.extend_from_slice(&data);
        Ok(())
    }
}

/// Reads and discards the rest of a request body. Returns whether it ended within `bytes` and `within`; only then can
/// the connection be reused.
pub(crate) async fn discard(incoming: &mut Incoming, bytes: usize, within: Duration) -> bool {
    let ended = async {
        let mut total = 0;
        while total <= bytes {
            match incoming.frame().await {
                None => return true,
                Some(Ok(frame)) => total += frame.data_ref().map_or(0, Bytes::len),
                Some(Err(_)) => return false,
            }
        }
        false
    };
    timeout(within, ended).await.unwrap_or(false)
}

/// The body of a response.
///
/// The response to a pop holds the `DeliveryGuard` of its claims. The guard moves to the connection with the last
/// frame, and the connection marks it as delivered once the socket has been flushed. If the body is dropped earlier,
/// the guard returns the claims to their consumer group.
#[derive(Default)]
pub(crate) struct ResponseBody {
    /// The unsent part of the current frame. It is empty only if `later` is empty too.
    rest: Bytes,
    /// The frames after `rest`, in reverse order.
    later: Vec<Bytes>,
    guard: Option<DeliveryGuard>,
    permit: Option<Charge>,
    conn: Option<Arc<ConnState>>,
}

impl ResponseBody {
    /// Creates a body without claims or a memory charge.
    pub(crate) fn new(bytes: Bytes) -> ResponseBody {
        ResponseBody { rest: bytes, later: Vec::new(), guard: None, permit: None, conn: None }
    }

    /// Creates a body from several frames, none of which may be empty.
    pub(crate) fn from_frames(mut frames: Vec<Bytes>, last: Bytes) -> ResponseBody {
        if frames.is_empty() {
            return ResponseBody::new(last);
        }
        frames.push(last);
        frames.reverse();
        let mut answer = ResponseBody::new(frames.pop().unwrap_or_default());
        answer.later = frames;
        answer
    }

    fn len(&self) -> usize {
        self.rest.len() + self.later.iter().map(Bytes::len).sum::<usize>()
    }

    /// Resizes a memory charge to the size of the body, and holds it until the body has been sent.
    pub(crate) fn hold(&mut self, permit: Charge) {
        self.permit = Some(permit.for_sending(self.len() as u64));
    }

    /// Creates a body whose memory was charged in advance. The charge is adjusted to the actual size, and held until
    /// the body has been sent.
    pub(crate) fn precharged(mut body: Vec<u8>, permit: Charge) -> ResponseBody {
        if body.capacity() > UNCHARGED_BYTES.max(4 * body.len()) {
            body.shrink_to_fit();
        }
        let permit = permit.for_sending(body.capacity() as u64);
        ResponseBody { rest: body.into(), later: Vec::new(), guard: None, permit: Some(permit), conn: None }
    }

    /// Like `precharged`, for a body that delivers claimed messages.
    pub(crate) fn with_claims(body: Vec<u8>, guard: DeliveryGuard, permit: Charge) -> ResponseBody {
        let mut answer = ResponseBody::precharged(body, permit);
        answer.guard = Some(guard);
        answer
    }

    /// Closes the request's memory account. If the body is large and has no charge yet, the account becomes its charge.
    pub(crate) fn settle(&mut self, account: Account) {
        if self.permit.is_none() && self.len() > UNCHARGED_BYTES {
            self.hold(account.into_charge());
        }
    }

    /// The bytes that have not been sent yet.
    pub(crate) fn bytes(&self) -> Cow<'_, [u8]> {
        if self.later.is_empty() {
            return Cow::Borrowed(&self.rest);
        }
        let mut whole = Vec::with_capacity(self.len());
        std::iter::once(&self.rest)
            .chain(self.later.iter().rev())
            .for_each(|frame| whole.extend_from_slice(frame));
        Cow::Owned(whole)
    }

    /// Sets the connection that is notified when the body ends.
    pub(crate) fn attach(&mut self, conn: Arc<ConnState>) {
        self.conn = Some(conn);
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            return Poll::Ready(None);
        }
        // Avoid `split_to` if possible, because it allocates a reference count.
        let frame = match this.rest.len() {
            ..=FRAME_BYTES => std::mem::replace(&mut this.rest, this.later.pop().unwrap_or_default()),
            _ => this.rest.split_to(FRAME_BYTES),
        };
        if this.rest.is_empty()
            && let Some(conn) = this.conn.take()
        {
            conn.last_frame(this.guard.take(), this.permit.take());
        }
        Poll::Ready(Some(Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.len() as u64)
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        // The last frame was never taken: the body is empty, the request was a HEAD, or the connection failed. The
        // guard is dropped with the body, which returns any claims.
        if let Some(conn) = self.conn.take() {
            conn.last_frame(None, None);
        }
    }
}
