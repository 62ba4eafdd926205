//! Answers that grow with what is stored: lists of queues, partitions and groups, and whatever is counted over them.
//!
//! Purpose: whoever lists a hundred thousand queues holds up nobody else, a health check least of all.
//!
//! Invariants:
//! - They are made away from HTTP's threads, `LISTS_AT_ONCE` of them. The broker is asked for no further one: who waits holds
//!   nothing.
//! - They count against `limits.inflight_bytes` until they have left.

use std::sync::Arc;

use comb_broker::tasks::spawn_blocking;
use serde::{Serialize, Serializer};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ApiError, Request, Route};
use crate::http::app::LISTS_AT_ONCE;
use crate::http::codec::response::Reply;
use crate::service::inflight::account;

/// Runs a handler on a blocking thread. If the client leaves, the handler stops at its next wait.
pub(super) async fn run(request: &mut Request, route: &'static Route) -> Reply {
    #[cfg(feature = "sim")]
    if crate::http::sim::HAS_INLINE_LISTS.get() {
        return (route.handler)(request).await;
    }
    // The body is read first, so that a slow client holds no permit.
    let body = if route.method == "GET" { None } else { Some(request.json_body().await?) };
    let (app, mut request) = (Arc::clone(&request.app), request.detach(body));
    let seat = timeout(app.patience(), Arc::clone(&app.lists).acquire_owned()).await;
    let Ok(Ok(seat)) = seat else { return Err(ApiError::too_many_lists(LISTS_AT_ONCE)) };
    let (mut answer, answered) = oneshot::channel();
    let account = account::detach().unwrap_or_else(|| request.open_account(Some(route)));
    let runtime = Handle::current();
    spawn_blocking(move || {
        runtime.block_on(async move {
            let making = async {
                let (reply, mut account) = account.run((route.handler)(&mut request)).await;
                let mut response =
                    reply.map_err(|error| account.take_rejection().map_or(error, ApiError::from))?;
                response.body_mut().settle(account);
                Ok(response)
            };
            let made = tokio::select! {
                biased;
                () = answer.closed() => return,
                made = making => made,
            };
            drop(seat); // before anybody hears of it
            let _ = answer.send(made);
        });
    });
    answered.await.unwrap_or_else(|_| Err(ApiError::internal("the list query failed; see the daemon's log")))
}

/// A list whose rows are made while it is written. All of them at once would take ten times their text.
pub(crate) struct Rows<F>(pub(crate) F);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for Rows<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq((self.0)())
    }
}
