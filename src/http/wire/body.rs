//! Bodies: reading a request's within its bounds, writing an answer's and knowing that it went out.

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;

use super::conn::ConnState;
use super::waker;
use crate::broker::runtime::handle::DeliveryGuard;
use crate::config::Limits;
use crate::http::wire::ApiError;
use crate::service::inflight::Charge;
use crate::service::inflight::account::{Account, charge, charge_upload, reallocate, refund};

/// A body must bring so many bytes, or its end, within each progress timeout.
const PROGRESS_BYTES: usize = 1024;
/// Frames of an answer.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
/// A smaller response holds no charge while it is sent.
const UNCHARGED_BYTES: usize = 16 << 10;

/// A request's body in memory. Its request is charged for it.
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    pub(crate) bytes: Bytes,
}

/// Reads a body. On an error `incoming` still holds what was not read.
///
/// # Errors
/// 413, 408, 429, or 400 when the client's framing is broken.
pub(crate) async fn receive(incoming: &mut Incoming, limits: &Limits) -> Result<ReceivedBody, ApiError> {
    // Announced too long: refused before a byte is asked for.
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
        // Most bodies arrive with their head and need no timer.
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

/// A body so far. One that arrives in a single frame is not copied.
struct BodyBuffer {
    first: Bytes,
    whole: Vec<u8>,
}

impl BodyBuffer {
    /// Appends a frame. The buffer grows with what has arrived, so a slow client cannot hold memory by announcing it.
    fn push(&mut self, data: Bytes, announced: Option<u64>, limit: u64) -> Result<(), ApiError> {
        let total = self.first.len() + self.whole.len() + data.len();
        let charge = if announced == Some(total as u64) { charge } else { charge_upload };
        if total == data.len() {
            charge(total)?;
            self.first = data;
            return Ok(());
        }
        if total > self.whole.capacity() {
            // The last step is at least a doubling, so the old and the new buffer together take 1.5 times the body.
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

/// Reads the rest of a refused body and throws it away. True when it ended, and the connection can be used on; false
/// when it did not end within the bounds, or broke.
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

/// An answer's body.
///
/// Holds the guard of the claims it carries, and hands it to the connection with the last frame; the connection
/// disarms it when everything was flushed. Dropped before, it stays armed and the claims go back.
#[derive(Default)]
pub(crate) struct ResponseBody {
    /// Empty only if `later` is.
    rest: Bytes,
    /// The frames after `rest`, in reverse order.
    later: Vec<Bytes>,
    guard: Option<DeliveryGuard>,
    permit: Option<Charge>,
    conn: Option<Arc<ConnState>>,
}

impl ResponseBody {
    /// A body without claims.
    pub(crate) fn new(bytes: Bytes) -> ResponseBody {
        ResponseBody { rest: bytes, later: Vec::new(), guard: None, permit: None, conn: None }
    }

    /// A body of several frames, none of which is empty.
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

    /// Holds a charge of the body's size until it has been sent.
    pub(crate) fn hold(&mut self, permit: Charge) {
        permit.resize(self.len() as u64);
        self.permit = Some(permit);
    }

    /// A body that was charged in advance. The charge is set to its real size, and held until it has been sent.
    pub(crate) fn precharged(mut body: Vec<u8>, permit: Charge) -> ResponseBody {
        if body.capacity() > UNCHARGED_BYTES.max(4 * body.len()) {
            body.shrink_to_fit();
        }
        permit.resize(body.capacity() as u64);
        ResponseBody { rest: body.into(), later: Vec::new(), guard: None, permit: Some(permit), conn: None }
    }

    /// Like `precharged`, for a body that carries claims.
    pub(crate) fn with_claims(body: Vec<u8>, guard: DeliveryGuard, permit: Charge) -> ResponseBody {
        let mut answer = ResponseBody::precharged(body, permit);
        answer.guard = Some(guard);
        answer
    }

    /// Closes the account of the request. A large body without a charge of its own keeps its share until it has been sent.
    pub(crate) fn settle(&mut self, account: Account) {
        if self.permit.is_none() && self.len() > UNCHARGED_BYTES {
            self.hold(account.into_charge());
        }
    }

    /// What has not been sent yet.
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

    /// Names the connection it goes out on.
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
        // Splitting allocates a reference count.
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
        // Dropped without its last frame (no body, a HEAD, a connection that broke): the guard stays armed.
        if let Some(conn) = self.conn.take() {
            conn.last_frame(None, None);
        }
    }
}
