//! Starts and stops consumers and effects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Barrier, watch};
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::consumer::Consumer;
use crate::effect::Effect;
use crate::error::Error;
use crate::fault::TestRun;
use crate::host::{Host, WorkerThread};
use crate::intake::Intake;
use crate::recurring::Schedule;
use crate::runner::EffectRunner;
use crate::subscription::{Session, Subscription, Tasks};

/// A service manager or terminal signals every process, and a launcher forwards its own copy.
const DUPLICATE_SIGNALS: Duration = Duration::from_secs(2);
/// The time for the last reports after the shutdown timeout.
const LAST_REPORTS: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(366 * 24 * 3600);

/// Runs consumers and effects. It waits out daemon outages, and returns errors that a retry cannot fix.
///
/// Handlers run on the caller's runtime. Leases, acks and timeouts are handled by a thread of the worker.
#[must_use]
pub struct Worker {
    pub(crate) client: Client,
    pub(crate) consumers: Vec<Consumer>,
    pub(crate) effects: Vec<Effect>,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) test: Option<Arc<TestRun>>,
}

impl Worker {
    /// A worker without handlers.
    pub fn new(client: Client) -> Worker {
        Worker {
            client,
            consumers: Vec::new(),
            effects: Vec::new(),
            shutdown_timeout: Duration::from_secs(60),
            test: None,
        }
    }

    /// Adds a consumer.
    pub fn consume(mut self, consumer: Consumer) -> Worker {
        self.consumers.push(consumer);
        self
    }

    /// Adds a consumer. At its start, the worker declares a schedule that pushes a message to the consumer's queue at
    /// each occurrence.
    ///
    /// The schedule stays in the daemon until it is deleted there. The queue can have no other handler in this worker.
    pub fn schedule(self, schedule: Schedule, mut consumer: Consumer) -> Worker {
        consumer.schedule = Some(schedule);
        self.consume(consumer)
    }

    /// Adds an effect.
    pub fn effect(mut self, effect: Effect) -> Worker {
        self.effects.push(effect);
        self
    }

    /// Sets the time that running handlers have to finish and report after a stop; a minute by default.
    pub fn shutdown_timeout(self, shutdown_timeout: Duration) -> Worker {
        Worker { shutdown_timeout, ..self }
    }

    /// Runs until SIGINT or SIGTERM, then shuts down gracefully. Another signal, two seconds or more after the first,
    /// cancels the running handlers.
    ///
    /// If a handler still blocks its thread five seconds after the worker has ended, this ends the process with status 1.
    pub async fn run(self) -> Result<(), Error> {
        let (host, stopping) = (Host::current(), watch::Sender::new(false));
        let work = async move {
            let signals = async {
                signal().await?;
                tracing::info!(
                    "stopping; to exit immediately, send the signal again after {DUPLICATE_SIGNALS:?}"
                );
                stopping.send_replace(true);
                tokio::time::sleep(DUPLICATE_SIGNALS).await;
                signal().await
            };
            let result = tokio::select! {
                biased;
                result = signals => Err(match result {
                    Ok(()) => Error::Interrupted,
                    Err(error) => Error::Configuration(format!("cannot handle signals: {error}; use run_until")),
                }),
                result = self.serve(Arc::clone(&host), stopping.clone()) => result,
            };
            host.exit_if_stuck();
            result
        };
        WorkerThread::spawn(work)?.ended().await
    }

    /// Runs until `stop` completes, then shuts down gracefully. Dropping the future cancels the running handlers.
    pub async fn run_until(self, stop: impl Future) -> Result<(), Error> {
        let stopping = watch::Sender::new(false);
        let mut thread = WorkerThread::spawn(self.serve(Host::current(), stopping.clone()))?;
        tokio::select! {
            result = thread.ended() => return result,
            _ = stop => stopping.send_replace(true),
        };
        thread.ended().await
    }

    /// Runs on the worker's thread.
    async fn serve(mut self, host: Arc<Host>, stopping: watch::Sender<bool>) -> Result<(), Error> {
        self.validate()?;
        self.name_other_groups();
        if !self.effects.is_empty() {
            self.client.transport.positions.enable();
        }
        let session = Session {
            transport: Arc::new(self.client.transport.fork()?),
            host: Arc::clone(&host),
            placement: Arc::default(),
            registration: Arc::default(),
            lender: None,
            prepared: Arc::new(Barrier::new(self.effects.len() + self.consumers.len())),
            stopping: stopping.subscribe(),
            intake: Arc::new(Intake::new(!self.effects.is_empty())),
            started_at: Instant::now(),
            test: self.test,
        };
        let mut tasks = Tasks::new();
        for effect in self.effects {
            EffectRunner::spawn(effect, session.clone(), &mut tasks);
        }
        for consumer in self.consumers {
            consumer.spawn(session.clone(), &mut tasks);
        }
        let mut failure = tokio::select! {
            error = next_error(&mut tasks) => error,
            () = host.watch() => host.stuck(),
            _ = session.until_stopped(std::future::pending::<()>()) => None,
        };
        // If one task failed, the others still finish and report their calls.
        stopping.send_replace(true);
        let drain = async {
            for limit in [self.shutdown_timeout, LAST_REPORTS] {
                let drained = timeout(limit, async {
                    while let Some(error) = next_error(&mut tasks).await {
                        failure.get_or_insert(error);
                    }
                });
                if drained.await.is_err() {
                    failure.get_or_insert(Error::Interrupted);
                    host.is_cancelled.send_replace(true);
                }
            }
        };
        tokio::join!(drain, session.intake.return_polls(&session));
        failure.or_else(|| host.stuck()).map_or(Ok(()), Err)
    }

    pub(crate) fn subscriptions(&mut self) -> impl Iterator<Item = &mut Subscription> {
        let consumers = self.consumers.iter_mut().map(|consumer| &mut consumer.subscription);
        consumers.chain(self.effects.iter_mut().map(|effect| &mut effect.subscription))
    }

    /// Groups that start together need no start, even if one of them finishes messages before another is registered.
    fn name_other_groups(&mut self) {
        let mut all = Vec::from_iter(self.subscriptions());
        while let Some(own) = all.pop() {
            for other in all.iter_mut().filter(|other| other.queue == own.queue) {
                own.other_groups.push(other.group_name().to_owned());
                other.other_groups.push(own.group_name().to_owned());
            }
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let invalid = |text: &str| Err(Error::Configuration(text.to_owned()));
        let (effects, consumers) = (self.effects.iter(), self.consumers.iter());
        let mut timeouts = effects.map(|it| it.requirements.timeout).chain(consumers.map(|it| it.timeout));
        if timeouts.any(|timeout| timeout.is_zero() || timeout > MAX_TIMEOUT) {
            return invalid("timeout must be above zero, and at most a year");
        }
        if self.effects.iter().any(|effect| effect.subscription.group.is_empty()) {
            return invalid("the group of an effect is empty; name one");
        }
        let mut seen = HashSet::new();
        let with_schedule = self.consumers.iter().filter(|consumer| consumer.schedule.is_some());
        let scheduled: HashSet<_> = with_schedule.map(|consumer| &consumer.subscription.queue).collect();
        let consumers = self.consumers.iter().map(|consumer| &consumer.subscription);
        for subscription in self.effects.iter().map(|effect| &effect.subscription).chain(consumers) {
            subscription.validate().or_else(invalid)?;
            let (queue, group) = (&subscription.queue, subscription.group_name());
            if scheduled.contains(queue) && seen.iter().any(|(other, _)| *other == queue) {
                return Err(Error::Configuration(format!(
                    "the handlers of {queue:?} would receive each other's messages; give each schedule its own queue"
                )));
            }
            if !seen.insert((queue, group)) {
                let text =
                    format!("the group {group:?} of {queue:?} already has a handler; use another group");
                return Err(Error::Configuration(text));
            }
        }
        if seen.is_empty() {
            return invalid("the worker has no handlers; add an effect or a consumer");
        }
        Ok(())
    }
}

/// Waits until a task fails, or all have ended.
async fn next_error(tasks: &mut Tasks) -> Option<Error> {
    loop {
        if let Err(error) = tasks.join_next().await?.unwrap_or(Err(Error::Interrupted)) {
            return Some(error);
        }
    }
}

#[cfg(unix)]
async fn signal() -> std::io::Result<()> {
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
use tokio::signal::ctrl_c as signal;
