//! Stops a worker from taking messages, at a shutdown and while a suspect runs alone.
//!
//! A suspect is a batch whose lease has expired. If it kills the process, every lease of that process counts a failure,
//! so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Method;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::router::Target;
use crate::subscription::Session;
use crate::transport::Transport;

/// A suspect that has deliveries to spare waits this long for consumers, and they wait this long for it.
pub(crate) const BRIEF: Duration = Duration::from_secs(1);
/// The wait for effects, whose outcomes a crash would make unknown, and the first wait for an empty worker.
pub(crate) const DRAIN: Duration = Duration::from_secs(10);
/// The wait for effects grows with a suspect's deliveries, up to this many.
const MAX_DRAIN_FACTOR: u32 = 30;
/// The time for the daemon to notice closed connections, after which it sends nothing more to their polls.
const DISCONNECT: Duration = Duration::from_millis(50);
const RETURN_WITHIN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Intake {
    /// The ids of the polls whose response has not been read, and their shards.
    polls: Mutex<HashMap<Uuid, u8>>,
    closed: watch::Sender<bool>,
    /// Locked during the turn of a suspect.
    suspects: tokio::sync::Mutex<Suspects>,
    held: Hold,
    pub(crate) held_effects: Hold,
    has_effects: bool,
    /// Until then, a batch with one expired lease gets no head start, because the jobs are long.
    pub(crate) parallel_until: watch::Sender<Option<Instant>>,
}

#[derive(Default)]
struct Suspects {
    next_at: Option<Instant>,
    /// The last wait for an empty worker, if it was too short.
    failed_wait: Duration,
}

/// Keeps a suspect waiting. Each lease has one, and so has each request that can bring a lease.
#[derive(Clone, Default)]
pub(crate) struct Hold(Arc<()>);

impl Hold {
    pub(crate) fn clones(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[derive(Deserialize)]
struct AbandonedPoll {
    leases: usize,
}

impl Intake {
    pub(crate) fn new(has_effects: bool) -> Intake {
        Intake { has_effects, ..Intake::default() }
    }

    /// How long a consumer's suspect and the effects wait for each other. It grows until it covers the crash.
    pub(crate) fn separation(&self, deliveries: u32) -> Duration {
        if self.has_effects { DRAIN * deliveries.min(MAX_DRAIN_FACTOR) } else { BRIEF }
    }

    pub(crate) fn is_open(&self) -> bool {
        !*self.closed.borrow()
    }

    pub(crate) fn hold(&self) -> Hold {
        self.held.clone()
    }

    pub(crate) fn polls(&self) -> MutexGuard<'_, HashMap<Uuid, u8>> {
        self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a poll while the intake is open. Returns `None` if a suspect interrupts it.
    pub(crate) async fn while_open<T>(&self, poll: impl Future<Output = T>) -> Option<T> {
        let mut closed = self.closed.subscribe();
        drop(closed.wait_for(|closed| !closed).await);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => None,
            response = poll => Some(response),
        }
    }

    /// Returns the messages that were on their way to cancelled polls.
    pub(crate) async fn return_polls(&self, session: &Session) {
        sleep(DISCONNECT).await;
        let polls = std::mem::take(&mut *self.polls());
        join_all(polls.into_iter().map(|(id, shard)| return_poll(Arc::clone(&session.transport), shard, id)))
            .await;
    }
}

/// Returns the messages of a pop whose response was not read. If that fails, their lease expires.
pub(crate) async fn return_poll(transport: Arc<Transport>, shard: u8, id: Uuid) {
    let request = async |method, path: String| {
        transport.request::<AbandonedPoll>(Target::Shard(shard), method, &path, (), Duration::ZERO).await
    };
    let returned = async {
        if request(Method::GET, format!("/api/v1/polls/{id}")).await.is_ok_and(|poll| poll.leases > 0) {
            let _ = request(Method::POST, format!("/api/v1/polls/{id}/return")).await;
        }
    };
    let _ = timeout(RETURN_WITHIN, returned).await;
}

/// The turn of a suspect. Other messages then get as much time as they have lost, before the next suspect.
pub(crate) struct Turn<'a> {
    session: &'a Session,
    suspects: tokio::sync::MutexGuard<'a, Suspects>,
    closed_at: Instant,
}

impl<'a> Turn<'a> {
    /// Closes the intake, unless the suspect has to wait.
    pub(crate) async fn take(session: &'a Session) -> Option<Turn<'a>> {
        let closed_at = Instant::now();
        let suspects = session.intake.suspects.try_lock().ok().filter(|it| it.next_at <= Some(closed_at))?;
        let turn = Turn { session, suspects, closed_at };
        session.intake.closed.send_replace(true);
        session.intake.return_polls(session).await;
        Some(turn)
    }

    pub(crate) fn reopen(&self) {
        self.session.intake.closed.send_replace(false);
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.session.intake.held.clones() <= 1
    }

    async fn wait(&self, condition: impl Fn() -> bool, limit: Duration) -> bool {
        while !condition() && self.closed_at.elapsed() < limit && !self.session.is_stopping() {
            sleep(Duration::from_millis(10)).await;
        }
        condition()
    }

    /// Waits a limited time for the other batches.
    pub(crate) async fn drain(&self, own_effects: usize, limit: Duration) {
        self.wait(|| self.is_alone(), BRIEF).await;
        self.wait(|| self.session.intake.held_effects.clones() <= own_effects, limit).await;
    }

    /// Whether all other batches end in time. One may need another message, so the wait is limited, but grows.
    pub(crate) async fn empty(&mut self) -> bool {
        let limit = DRAIN.max(self.suspects.failed_wait.saturating_mul(2));
        let is_empty = self.wait(|| self.is_alone(), limit).await;
        self.suspects.failed_wait = if is_empty { Duration::ZERO } else { limit };
        is_empty
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let lost = self.closed_at.elapsed();
        self.suspects.next_at =
            (!self.session.intake.is_open() && lost >= BRIEF).then(|| Instant::now() + lost);
        self.reopen();
    }
}
