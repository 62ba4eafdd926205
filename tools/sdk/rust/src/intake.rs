//! Stops a worker from taking messages, at a shutdown and while a suspect runs alone.
//!
//! A suspect is a batch whose leases keep expiring. If it kills the process, every lease of that process counts a failure,
//! so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::error::Error;
use crate::subscription::{Response, Session};

/// A suspect waits this long for the other handlers, and they wait this long for it, so that a slow one stalls nothing.
const ALONE: Duration = Duration::from_secs(10);
/// After a suspect that ran at least this long, other messages get as much time before the next suspect.
const SLOW: Duration = Duration::from_secs(1);
/// The time for the daemon to notice closed connections, after which it sends nothing more to their polls.
const DISCONNECT: Duration = Duration::from_millis(50);
const RETURN_WITHIN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Intake {
    /// The ids of the polls whose response has not been read.
    polls: Mutex<HashSet<Uuid>>,
    closed: watch::Sender<bool>,
    /// Locked while a suspect runs. It holds the earliest start of the next one.
    pub(crate) suspect: tokio::sync::Mutex<Option<Instant>>,
    held: Hold,
}

/// Keeps a suspect waiting. Each lease has one, and so has each request that can bring a lease.
#[derive(Clone, Default)]
pub(crate) struct Hold(Arc<()>);

#[derive(Deserialize)]
struct AbandonedPoll {
    leases: usize,
}

impl Intake {
    pub(crate) fn is_open(&self) -> bool {
        !*self.closed.borrow()
    }

    pub(crate) fn hold(&self) -> Hold {
        self.held.clone()
    }

    fn polls(&self) -> MutexGuard<'_, HashSet<Uuid>> {
        self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for messages. The response is empty if a suspect interrupts it.
    pub(crate) async fn poll(&self, session: &Session, path: &str) -> Result<Response, Error> {
        let (mut closed, id) = (self.closed.subscribe(), Uuid::new_v4());
        drop(closed.wait_for(|closed| !closed).await);
        self.polls().insert(id);
        let path = format!("{path}&pollId={id}");
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => Ok(Response::default()),
            // If the id is gone, another thread is returning these messages.
            response = session.pop(&path, json!({})) => {
                if self.polls().remove(&id) { response } else { Ok(Response::default()) }
            }
        }
    }

    /// Returns the messages that were on their way to cancelled polls. If that fails, their leases expire.
    pub(crate) async fn return_polls(&self, session: &Session) {
        let request = |method, path: String| async move {
            session.transport.request::<AbandonedPoll>(method, &path, (), Duration::ZERO).await
        };
        sleep(DISCONNECT).await;
        let polls = std::mem::take(&mut *self.polls());
        let returns = polls.into_iter().map(|id| async move {
            if request(Method::GET, format!("/api/v1/polls/{id}")).await.is_ok_and(|poll| poll.leases > 0) {
                let _ = request(Method::POST, format!("/api/v1/polls/{id}/return")).await;
            }
        });
        let _ = timeout(RETURN_WITHIN, join_all(returns)).await;
    }

    /// Empties the worker for the caller's batch. The caller has locked `suspect`.
    pub(crate) async fn alone<T>(
        &self,
        session: &Session,
        next_at: &mut Option<Instant>,
        work: impl Future<Output = T>,
    ) -> T {
        self.closed.send_replace(true);
        let emptied = async {
            self.return_polls(session).await;
            // The two that remain are `held` itself and the suspect's.
            while Arc::strong_count(&self.held.0) > 2 && !session.is_stopping() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = timeout(ALONE, emptied).await;
        let (mut work, started) = (pin!(work), Instant::now());
        let result = timeout(ALONE, &mut work).await;
        self.closed.send_replace(false);
        let result = match result {
            Ok(result) => result,
            Err(_) => work.await,
        };
        let took = started.elapsed();
        *next_at = (took >= SLOW).then(|| Instant::now() + took.min(ALONE));
        result
    }
}
