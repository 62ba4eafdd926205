//! Counts the requests that run on the local broker during one term as leader, so that a planned transfer of the
//! leadership can wait for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use comb_broker::delivery::EndPolls;
use tokio::time::sleep;

use crate::http::App;
use crate::http::codec::response::Reply;
use crate::http::routing::router::{dispatch, find_route};
use crate::http::routing::{Placement, Request};
use crate::http::wire::conn::ConnState;

const DRAIN_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct Term {
    app: Arc<App>,
    requests: AtomicUsize,
    is_closed: AtomicBool,
}

/// Counts one request as in progress until it is dropped.
pub(super) struct TermPermit(Arc<Term>);

impl Term {
    /// Creates an open term. `app` must contain the broker of this term.
    pub(crate) fn new(app: Arc<App>) -> Arc<Term> {
        Arc::new(Term { app, requests: AtomicUsize::new(0), is_closed: AtomicBool::new(false) })
    }

    /// Registers a request. Returns `None` if the term has been closed.
    pub(super) fn admit(self: Arc<Self>) -> Option<TermPermit> {
        // Increment before checking, so that either this request sees the closed term or `drain` sees the request.
        self.requests.fetch_add(1, Ordering::SeqCst);
        Some(TermPermit(self)).filter(|TermPermit(term)| !term.is_closed.load(Ordering::SeqCst))
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Closes the term, and waits until its requests have finished.
    pub(crate) async fn drain(&self) {
        self.close();
        while self.requests.load(Ordering::SeqCst) > 0 {
            // End the polls repeatedly, because an admitted long poll may not have started waiting yet.
            self.end_polls().await;
            sleep(DRAIN_INTERVAL).await;
        }
    }

    pub(super) async fn end_polls(&self) {
        self.app.ephemeral.end_polls();
        if let Ok(handle) = self.app.handle() {
            // An error is ignored, because the callers call this function repeatedly.
            let _ = handle.run(EndPolls).await;
        }
    }
}

impl TermPermit {
    pub(super) async fn execute(self, request: &mut Request, conn: &ConnState) -> Reply {
        request.app = Arc::clone(&self.0.app);
        let is_awaited = find_route(request).is_none_or(|route| route.placement != Placement::Membership);
        let _admitted = is_awaited.then_some(self);
        dispatch(request, conn).await
    }
}

impl Drop for TermPermit {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::SeqCst);
    }
}
