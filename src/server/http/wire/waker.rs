//! Suppresses a redundant wake-up of a connection's task after a request body has been read.
//!
//! hyper passes a body to the handler through a channel within one task. Taking a frame wakes that task to read the
//! next frame, even after the last one, which costs every request another poll of its connection. [`poll_frame`]
//! intercepts the wake-up, and passes it on only if the body has not ended, so no necessary wake-up is lost.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wakeups {
    Passed,
    Held { was_woken: bool },
}

thread_local! {
    /// Whether [`poll_frame`] is intercepting wake-ups. The value is per thread, so wake-ups from other threads are
    /// never intercepted.
    static WAKEUPS: Cell<Wakeups> = const { Cell::new(Wakeups::Passed) };
}

struct FilteringWaker {
    task: Waker,
}

impl Wake for FilteringWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        match WAKEUPS.get() {
            Wakeups::Passed => self.task.wake_by_ref(),
            Wakeups::Held { .. } => WAKEUPS.set(Wakeups::Held { was_woken: true }),
        }
    }
}

/// Polls a connection with a waker whose wake-ups [`poll_frame`] can intercept.
pub(crate) async fn filtered<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    let mut known: Option<(Arc<FilteringWaker>, Waker)> = None;
    std::future::poll_fn(|cx| {
        known.take_if(|(filter, _)| !filter.task.will_wake(cx.waker()));
        let (_, waker) = known.get_or_insert_with(|| {
            let filter = Arc::new(FilteringWaker { task: cx.waker().clone() });
            (Arc::clone(&filter), filter.into())
        });
        connection.as_mut().poll(&mut Context::from_waker(waker))
    })
    .await
}

/// Polls for the next frame of a request body. It must be called in the task of the body's connection.
pub(crate) fn poll_frame(
    body: &mut Incoming,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
    if body.is_end_stream() {
        return Poll::Ready(None);
    }
    WAKEUPS.set(Wakeups::Held { was_woken: false });
    let frame = Pin::new(&mut *body).poll_frame(cx);
    if WAKEUPS.replace(Wakeups::Passed) == (Wakeups::Held { was_woken: true }) && !body.is_end_stream() {
        cx.waker().wake_by_ref();
    }
    frame
}
