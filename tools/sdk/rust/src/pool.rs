//! Runs a subscription on all shards of its queue, with one [`Dispatcher`] each, under one concurrency limit.
//!
//! The shards that have messages get equal shares. One that is idle or does not respond is *quiet*: it keeps its long
//! poll, but has no share, and its requests reserve nothing. If that poll delivers while all slots are taken, the messages
//! wait briefly and then go back to the queue. If there are more shards than slots, the shards take turns.

use std::future::poll_fn;
use std::ops::{Add, Sub};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::registration::Registration;
use crate::router::Placement;
use crate::subscription::{Handler, Session, Subscription, Tasks};

/// A batch that has waited this long for its shard lets another one run.
const LEND_AFTER: Duration = Duration::from_millis(500);

/// The handler for one shard, and work that runs beside it until the worker stops.
pub(crate) type Prepared<H> = (Arc<H>, BoxFuture<'static, Result<(), Error>>);

/// One for each batch that may run.
pub(crate) struct Slots {
    free: Semaphore,
    total: usize,
    lent: Notify,
}

impl Slots {
    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }

    pub(crate) fn taken(&self) -> usize {
        self.total.saturating_sub(self.free())
    }

    pub(crate) fn give_back(&self) {
        self.free.add_permits(1);
    }
}

/// Lends the slots of one shard's batches while they wait for it, so that a shard that is down cannot keep them all.
pub(crate) struct Lender {
    pub(crate) slots: Arc<Slots>,
    pub(crate) lent: AtomicUsize,
}

impl Lender {
    pub(crate) async fn lend_during<F: Future>(&self, mut request: Pin<&mut F>) -> F::Output {
        if let Ok(result) = timeout(LEND_AFTER, &mut request).await {
            return result;
        }
        self.lent.fetch_add(1, Ordering::Relaxed);
        self.slots.give_back();
        self.slots.lent.notify_one();
        let result = request.await;
        self.slots.free.acquire().await.expect("the semaphore is never closed").forget();
        self.lent.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

/// What some shards use of the common capacity, apart from slots.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) partitions: usize,
    pub(crate) messages: usize,
    /// The shards that are not quiet.
    pub(crate) active: usize,
    /// Those of them that have neither messages nor a pop.
    pub(crate) starved: usize,
}

impl Load {
    fn combine(self, other: Load, operation: fn(usize, usize) -> usize) -> Load {
        Load {
            partitions: operation(self.partitions, other.partitions),
            messages: operation(self.messages, other.messages),
            active: operation(self.active, other.active),
            starved: operation(self.starved, other.starved),
        }
    }
}

/// `prepare` runs for each shard before its first pop, with the terms that the daemon has granted to an effect.
pub(crate) fn spawn<H: Handler, F: Future<Output = Result<Prepared<H>, Error>> + Send + 'static>(
    subscription: Subscription,
    prepare: impl Fn(Session, Value) -> F + Send + Sync + 'static,
    session: Session,
    tasks: &mut Tasks,
) {
    let (fail, failed) = oneshot::channel();
    tasks.spawn(async { failed.await.map_or(Ok(()), Err) });
    tasks.spawn(async move {
        let (Subscription { queue, options, .. }, mut fail) = (&subscription, Some(fail));
        let router = &session.transport.router;
        loop {
            let (shards, agreed) = (router.routes().map.shards_of(queue).to_vec(), Arc::default());
            let total = options.concurrency.min(Semaphore::MAX_PERMITS / 2);
            let slots = Arc::new(Slots { free: Semaphore::new(total), total, lent: Notify::new() });
            let join = async |shard| {
                let registration = Arc::new(Registration::new(subscription.clone(), Arc::clone(&agreed)));
                let placement = Arc::new(Placement { queue: queue.clone(), shard, shards: shards.clone() });
                let session = Session { placement, registration, ..session.clone() };
                let prepared =
                    prepare(session.clone(), session.registration.register(&session).await?).await?;
                session.await_others().await;
                Ok(Dispatcher::new(prepared, session, Arc::clone(&slots)))
            };
            let joining = shards.iter().copied().map(join).collect();
            tokio::select! {
                biased;
                // A queue gets its rule only while shard 0 has nothing of it, so this cancels only polls.
                () = router.until(|map| map.shards_of(queue) != shards) => {}
                () = run(joining, &session, &slots, &mut fail) => return Ok(()),
            }
        }
    });
}

/// `fail` stops the worker, while the other handlers still finish and report.
async fn run<H: Handler>(
    mut joining: FuturesUnordered<impl Future<Output = Result<Dispatcher<H>, Error>>>,
    session: &Session,
    slots: &Slots,
    fail: &mut Option<oneshot::Sender<Error>>,
) {
    let (mut dispatchers, mut stopping) = (Vec::new(), session.stopping.clone());
    let is_spread = joining.len() > 1;
    loop {
        let (now, is_stopping) = (Instant::now(), fail.is_none() || session.is_stopping());
        advance(&mut dispatchers, slots, now, is_stopping);
        let deadline = dispatchers.iter().filter_map(|each| each.deadline(now)).min();
        if is_stopping && deadline.is_none() && dispatchers.iter().all(Dispatcher::has_ended) {
            return;
        }
        let events = poll_fn(|cx| {
            let ready = dispatchers.iter_mut().filter_map(|each| each.apply_events(cx));
            ready.reduce(Result::and).map_or(Poll::Pending, Poll::Ready)
        });
        let result = tokio::select! {
            biased;
            Some(joined) = joining.next(), if !is_stopping => joined.map(|joined| dispatchers.push(joined)),
            result = events => result,
            () = slots.lent.notified(), if is_spread => Ok(()),
            () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => Ok(()),
            _ = stopping.wait_for(|stopping| *stopping), if !is_stopping => Ok(()),
        };
        if let Err(error) = result
            && let Some(fail) = fail.take()
        {
            let _ = fail.send(error);
        }
    }
}

fn advance<H: Handler>(dispatchers: &mut [Dispatcher<H>], slots: &Slots, now: Instant, is_stopping: bool) {
    while let Some((_, first)) =
        dispatchers.iter_mut().filter_map(|each| Some((each.start_by()?, each))).min_by_key(|(time, _)| *time)
        && let Ok(slot) = slots.free.try_acquire()
    {
        slot.forget();
        first.start_batch();
    }
    // Reports come before polls, and the shard that has gone longest without a pop is the first to poll.
    dispatchers.sort_by_key(|each| each.popped_at);
    let mut total = Load::default();
    for each in &mut *dispatchers {
        each.observe(is_stopping);
        total = total.combine(each.load(now), usize::add);
    }
    for step in [Dispatcher::report, Dispatcher::keep_polling] {
        for each in &mut *dispatchers {
            each.others = total.combine(each.load(now), usize::sub);
            step(each, now);
            total = each.others.combine(each.load(now), usize::add);
        }
    }
}
