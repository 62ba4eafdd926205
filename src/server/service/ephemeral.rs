//! Runs ephemeral queues on the callers' threads: locking, time, long polls and message ids.
//!
//! Only a change of a declaration calls the broker. The lock is never held while waiting.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::ephemeral::{
    Ack, Delivery, Limits, Options, Outcome, Pop, Queue, Rejection, Signal, Slowest, Store,
};
use comb_broker::protocol::BrokerError;
use comb_broker::queue::Declare;
use comb_broker::runtime::Handle;
use comb_broker::tasks;
use comb_storage::sync::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::Instant;

use super::{Error, ErrorKind, Service};

/// Interval of background expiry. A request expires its own queue first, so this only delays long polls.
const TICK: Duration = Duration::from_millis(100);

/// Contents with more messages are freed on a blocking thread.
const FREE_INLINE: u64 = 1024;

/// A full queue is logged at most once in this time, and only if its slowest group has been idle for as long.
const WARNING_MS: u64 = 10_000;

/// Starts the ephemeral queues on first use.
pub(crate) struct LazyEphemeral {
    pub(crate) limits: Limits,
    started: OnceLock<Arc<Ephemeral>>,
    /// The last value of `allow_growth`, for a store that starts later.
    growth: AtomicU64,
}

impl LazyEphemeral {
    pub(crate) fn new(settings: &Config) -> LazyEphemeral {
        let defaults = Options {
            max_bytes: settings.number("ephemeral.queue_max_bytes"),
            max_length: settings.number("ephemeral.queue_max_length"),
            lease_seconds: settings.number("ephemeral.lease_seconds"),
            retry_limit: settings.number("ephemeral.retry_limit"),
            subscription_idle_seconds: settings.number("ephemeral.subscription_idle_seconds"),
            ..Options::default()
        };
        let limits = Limits {
            memory_bytes: settings.number("ephemeral.max_bytes"),
            idle_ms: settings.number("ephemeral.idle_seconds") * 1000,
            defaults,
        };
        LazyEphemeral { limits, started: OnceLock::new(), growth: AtomicU64::new(u64::MAX) }
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.started.get().map_or(0, |ephemeral| ephemeral.lock().memory())
    }

    /// Applies the memory budget of the process.
    pub(crate) fn allow_growth(&self, bytes: u64) {
        self.growth.store(bytes, Ordering::Relaxed);
        self.started.get().inspect(|ephemeral| ephemeral.lock().allow_growth(bytes));
    }

    /// Gives every long poll its empty response.
    pub(crate) fn end_polls(&self) {
        if let Some(ephemeral) = self.started.get() {
            ephemeral.poll_round.fetch_add(1, Ordering::AcqRel);
            ephemeral.lock().wake_all();
        }
    }

    /// Fails until recovery is complete.
    pub(crate) fn get(&self, service: &Service) -> Result<&Arc<Ephemeral>, Error> {
        let handle = service.handle()?;
        Ok(self.started.get_or_init(|| {
            let mut store = Store::new(self.limits);
            for declaration in service.status.recovered_ephemeral.get().into_iter().flatten() {
                store.declare(&declaration.queue, declaration.options, 0);
            }
            store.allow_growth(self.growth.load(Ordering::Relaxed));
            Arc::new(Ephemeral {
                store: Mutex::new(store),
                handle: handle.acting_as(None),
                epoch: format!("{:016x}", handle.ids().random_u64()),
                started_at: Instant::now(),
                polls: Semaphore::new(service.config.limits.parked_polls as usize),
                poll_round: AtomicU64::new(0),
                declaring: Arc::default(),
                expiry: std::sync::Once::new(),
                next_warning: AtomicU64::new(0),
            })
        }))
    }
}

/// The ephemeral queues of this process. The caller checks names and permissions.
pub(crate) struct Ephemeral {
    store: Mutex<Store>,
    handle: Handle,
    /// Distinguishes message ids from those of other processes.
    epoch: String,
    started_at: Instant,
    polls: Semaphore,
    /// A long poll ends when this changes.
    poll_round: AtomicU64,
    /// Keeps the declarations in memory in the order of the log.
    declaring: Arc<tokio::sync::Mutex<()>>,
    expiry: std::sync::Once,
    next_warning: AtomicU64,
}

/// A long poll's signal. Dropping it wakes the next poll, in case this one leaves messages behind.
struct Waiting(Signal);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Ephemeral {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Store> {
        self.store.lock()
    }

    /// Milliseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    fn is_serving(&self) -> bool {
        self.handle.status().phase().serves()
    }

    /// Runs a request after everything that is due in its queue has expired.
    pub(crate) async fn with<T>(
        self: &Arc<Self>,
        queue: &str,
        request: impl FnOnce(&mut Store, u64) -> T,
    ) -> T {
        self.expiry.call_once(|| drop(tasks::spawn(expire_in_background(Arc::downgrade(self)))));
        loop {
            {
                let mut store = self.lock();
                let now = self.now();
                if !store.expire(queue, now) {
                    return request(&mut store, now);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    pub(crate) async fn push(
        self: &Arc<Self>,
        queue: &str,
        partition: &str,
        payloads: Vec<Arc<str>>,
    ) -> Result<(), Error> {
        if !self.is_serving() {
            return Err(BrokerError::Stopping.into());
        }
        let pushed = self.with(queue, |store, now| store.push(queue, partition, payloads, now)).await;
        if let Err(Rejection::Full { slowest: Some(Slowest { group, idle_ms: WARNING_MS.. }), .. }) = &pushed
            && self.next_warning.load(Ordering::Relaxed) <= self.now()
        {
            self.next_warning.store(self.now() + WARNING_MS, Ordering::Relaxed);
            tracing::warn!(
                queue,
                group = &**group,
                "an ephemeral queue is full because a consumer group is idle; delete the group, or set subscriptionIdleSeconds"
            );
        }
        Ok(pushed?)
    }

    /// Waits for messages until the pop's deadline, or until the daemon stops.
    pub(crate) async fn pop(self: &Arc<Self>, queue: &str, pop: &Pop) -> Result<Vec<Delivery>, Error> {
        let (mut permit, mut waiting) = (None, None::<Waiting>);
        let round = self.poll_round.load(Ordering::Acquire);
        loop {
            let (popped, now) = self.with(queue, |store, now| (store.pop(queue, pop, now), now)).await;
            let popped = popped?;
            let is_ended = !self.is_serving() || self.poll_round.load(Ordering::Acquire) != round;
            if !popped.messages.is_empty() || pop.deadline <= now || is_ended {
                return Ok(popped.messages);
            }
            if permit.is_none() {
                let full = |_| {
                    Error::overloaded("too many ephemeral pops are waiting (limits.parked_polls)".to_owned())
                };
                permit = Some(self.polls.try_acquire().map_err(full)?);
            }
            // The signal changes if the queue was deleted meanwhile.
            waiting.take_if(|waiting| !Arc::ptr_eq(&waiting.0, &popped.signal));
            let Waiting(signal) = waiting.get_or_insert_with(|| Waiting(popped.signal));
            let retry_at = self.started_at + Duration::from_millis(popped.retry_at);
            let _ = tokio::time::timeout_at(retry_at, signal.notified()).await;
        }
    }

    pub(crate) fn message_id(&self, message: &Delivery) -> String {
        format!("e:{}:{}:{}", self.epoch, message.partition, message.seq)
    }

    fn parse_ack<'a>(&self, id: &'a str, completed: bool) -> Result<Ack<'a>, Outcome> {
        let parse = || {
            let (epoch, rest) = id.strip_prefix("e:")?.split_once(':')?;
            let (partition, seq) = rest.rsplit_once(':')?;
            Some((epoch, Ack { partition, seq: seq.parse().ok()?, completed }))
        };
        let (epoch, ack) = parse().ok_or(Outcome::Unknown)?;
        if epoch == self.epoch { Ok(ack) } else { Err(Outcome::Stale) }
    }

    /// Applies pairs of a message id and whether the message was completed.
    pub(crate) async fn ack(
        self: &Arc<Self>,
        queue: &str,
        group: &str,
        acks: &[(&str, bool)],
    ) -> Vec<Outcome> {
        let parsed: Vec<_> = acks.iter().map(|(id, completed)| self.parse_ack(id, *completed)).collect();
        let valid: Vec<_> = parsed.iter().flatten().copied().collect();
        let mut applied =
            self.with(queue, |store, now| store.ack(queue, &group.into(), &valid, now)).await.into_iter();
        parsed.into_iter().filter_map(|ack| ack.err().or_else(|| applied.next())).collect()
    }

    /// Returns the number of dropped messages.
    pub(crate) async fn reset(self: &Arc<Self>, queue: &str) -> u64 {
        let contents = self.with(queue, |store, _| store.reset(queue)).await.unwrap_or_default();
        let length = contents.length();
        free(length, contents);
        length
    }

    pub(crate) async fn configure(
        self: &Arc<Self>,
        service: &Service,
        queue: &str,
        options: Options,
    ) -> Result<(), Error> {
        let turn = self.declaration_turn(service).await?;
        self.with(queue, |store, _| store.admit(queue)).await?;
        let task = Declare { queue: queue.to_owned(), options: Some(options) };
        self.commit(service, turn, task, move |store, queue, now| store.declare(queue, options, now)).await
    }

    /// Returns whether the queue was declared, or `None` if it did not exist.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        service: &Service,
        queue: &str,
    ) -> Result<Option<bool>, Error> {
        let undeclared = |store: &mut Store, _| {
            (!store.get(queue).is_some_and(Queue::is_declared)).then(|| store.delete(queue))
        };
        let deleted = match self.with(queue, undeclared).await {
            Some(deleted) => deleted,
            None => {
                let turn = self.declaration_turn(service).await?;
                let task = Declare { queue: queue.to_owned(), options: None };
                self.commit(service, turn, task, |store, queue, _| store.delete(queue)).await?
            }
        };
        let Some(deleted) = deleted else { return Ok(None) };
        let was_declared = deleted.is_declared();
        free(deleted.contents().length(), deleted);
        Ok(Some(was_declared))
    }

    async fn declaration_turn(&self, service: &Service) -> Result<OwnedMutexGuard<()>, Error> {
        service
            .within(Duration::ZERO, async {
                Ok::<_, BrokerError>(Arc::clone(&self.declaring).lock_owned().await)
            })
            .await
    }

    /// Makes a declaration durable and then applies it, even if the request times out or its client disconnects.
    async fn commit<T: Send + 'static>(
        self: &Arc<Self>,
        service: &Service,
        turn: OwnedMutexGuard<()>,
        task: Declare,
        apply: impl FnOnce(&mut Store, &str, u64) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let this = Arc::clone(self);
        let committing = tasks::spawn(async move {
            let (_turn, queue) = (turn, task.queue.clone());
            this.handle.run(task).await?;
            Ok(apply(&mut this.lock(), &queue, this.now()))
        });
        service.within(Duration::ZERO, async { committing.await.unwrap_or(Err(BrokerError::Stopping)) }).await
    }
}

fn free(messages: u64, contents: impl Send + 'static) {
    if messages > FREE_INLINE {
        tasks::spawn_blocking(move || drop(contents));
    }
}

async fn expire_in_background(ephemeral: Weak<Ephemeral>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(ephemeral) = ephemeral.upgrade() else { return };
        if !ephemeral.is_serving() {
            return ephemeral.lock().wake_all();
        }
        while ephemeral.lock().expire_next(ephemeral.now()) {
            tokio::task::yield_now().await;
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        match rejection {
            Rejection::Full { option, limit, slowest } => {
                let remedy = match &slowest {
                    Some(Slowest { group, idle_ms }) => format!(
                        "wait for its slowest consumer group, {group:?}, which has been idle for {} s; if that group \
                         has left, delete it or set subscriptionIdleSeconds; otherwise send less",
                        idle_ms / 1000
                    ),
                    None => "wait for a consumer, send less".to_owned(),
                };
                let text = format!(
                    "the push would exceed the ephemeral queue's {option} of {limit}, so nothing was stored: \
                     {remedy}, or raise {option}"
                );
                let error = Error::new(ErrorKind::Overloaded, "queue_full", text).retry_in(Some(1));
                slowest.into_iter().fold(error, |error, slowest| error.with("group", &*slowest.group))
            }
            Rejection::Quota { what, limit } => Error::forbidden(
                "ephemeral_quota_exceeded",
                format!("an ephemeral queue can have at most {limit} {what}: use several queues"),
            ),
            Rejection::Memory => {
                let text = "ephemeral queues have reached their memory limit: \
                            acknowledge messages, delete queues, or raise ephemeral.max_bytes or memory.limit";
                Error::new(ErrorKind::Unavailable, "ephemeral_unavailable", text).retry_in(Some(1))
            }
        }
    }
}
