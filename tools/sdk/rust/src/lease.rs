//! Renews leases, and keeps a worker from repeating its own work after it has lost one.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::try_join_all;
use reqwest::Method;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::intake::Hold;
use crate::message::{Ack, Delivery, Step, Verdict};
use crate::subscription::{Response, Session, permit_due};

const MAX_REMEMBERED: usize = 10_000;
/// A message that returns later than this after it finished is taken for a replay.
const REMEMBER_FOR: Duration = Duration::from_secs(600);

/// The lease of one pop. It is renewed until it is dropped.
pub(crate) struct Lease {
    pub(crate) renewal: AbortHandle,
    pub(crate) is_suspect: bool,
    pub(crate) runs_alone: bool,
    pub(crate) has_finished_one: AtomicBool,
    pub(crate) permit_due: Option<Instant>,
    _hold: Option<Hold>,
}

impl Lease {
    pub(crate) fn keep(
        session: &Session,
        popped: &mut Response,
        message: &Delivery,
        heartbeats: Vec<watch::Sender<Option<Step>>>,
    ) -> Lease {
        let (session, lease) = (Session { lender: None, ..session.clone() }, message.lease_id.clone());
        let renewal = async move {
            let error = renew(&session, &lease, heartbeats).await.unwrap_or_else(|error| error.to_string());
            tracing::warn!(queue = session.placement.queue, lease, error, "cannot renew a lease");
        };
        Lease {
            renewal: tokio::spawn(renewal).abort_handle(),
            is_suspect: popped.alone || popped.expired,
            runs_alone: popped.alone,
            has_finished_one: AtomicBool::new(false),
            permit_due: permit_due(popped.limited),
            _hold: popped.hold.take(),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// Returns the reason when the lease can no longer be extended.
async fn renew(
    session: &Session,
    lease: &str,
    heartbeats: Vec<watch::Sender<Option<Step>>>,
) -> Result<String, Error> {
    let (options, mut stalled) = (&session.subscription().options, false);
    let (path, (deadline, _)) = (format!("/api/v1/lease/{lease}/extend"), options.deadlines());
    loop {
        sleep(options.lease / if stalled { 12 } else { 3 }).await;
        let steps: Vec<_> = heartbeats.iter().filter_map(|heartbeat| heartbeat.send_replace(None)).collect();
        try_join_all(steps.chunks(1).map(|step| session.steps(step))).await?;
        let body = json!({"seconds": options.lease.as_secs(), "acceptExpired": true});
        let result: Verdict =
            session.send(Method::POST, &path, body, Duration::MAX, (deadline, deadline)).await?;
        // The handler can still report progress before the lease ends.
        stalled = result.code == "no_progress";
        if !(result.success || stalled) {
            return Ok(result.error.unwrap_or_else(|| "it has ended".to_owned()));
        }
    }
}

/// What a subscription has in hand on one shard. After a stall, its own poll can receive the same messages again.
#[derive(Default)]
pub(crate) struct InHand {
    /// The ids of the partitions that are running.
    running: Mutex<HashSet<String>>,
    /// When a consumer finished each message whose ack has not been accepted, by id.
    finished: Mutex<BTreeMap<String, Instant>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn partitions(messages: &[Delivery]) -> impl Iterator<Item = &String> {
    let runs = messages.chunk_by(|earlier, later| earlier.partition_id == later.partition_id);
    runs.filter_map(|run| Some(&run.first()?.partition_id))
}

/// Keeps other batches of the same partitions from starting.
pub(crate) struct Running<'a>(&'a InHand, &'a [Delivery]);

impl InHand {
    /// Waits until no other batch runs in the partitions of these messages.
    pub(crate) async fn enter<'a>(&'a self, messages: &'a [Delivery]) -> Running<'a> {
        while partitions(messages).any(|id| lock(&self.running).contains(id)) {
            sleep(Duration::from_millis(20)).await;
        }
        // The worker has one thread, so nothing has entered since the check.
        lock(&self.running).extend(partitions(messages).cloned());
        Running(self, messages)
    }

    pub(crate) fn has_finished(&self, message: &Delivery) -> bool {
        lock(&self.finished).get(&message.id).is_some_and(|time| time.elapsed() < REMEMBER_FOR)
    }

    pub(crate) fn finish(&self, messages: &[Delivery]) {
        let (mut finished, now) = (lock(&self.finished), Instant::now());
        for message in messages {
            if finished.len() >= MAX_REMEMBERED {
                finished.pop_first();
            }
            finished.insert(message.id.clone(), now);
        }
    }

    pub(crate) fn forget_accepted<'a>(&self, acks: impl IntoIterator<Item = &'a Ack>, results: &[Verdict]) {
        let mut finished = lock(&self.finished);
        let accepted = acks.into_iter().zip(results).filter(|(_, result)| result.success);
        for id in accepted.flat_map(|(ack, _)| &ack.message_ids) {
            finished.remove(id);
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut running = lock(&self.0.running);
        for id in partitions(self.1) {
            running.remove(id);
        }
    }
}
