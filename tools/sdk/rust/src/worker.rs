//! Starts and stops consumers and effects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Barrier, watch};
use tokio::time::Instant;

use crate::client::Client;
use crate::consumer::Consumer;
use crate::effect::Effect;
use crate::error::Error;
use crate::fault::TestRun;
use crate::intake::Intake;
use crate::recurring::Schedule;
use crate::runner::EffectRunner;
use crate::subscription::{Session, Subscription, Tasks};

/// A service manager or terminal signals every process, and a launcher forwards its own copy.
const DUPLICATE_SIGNALS: Duration = Duration::from_secs(2);

/// Runs consumers and effects. It waits out daemon outages, and returns errors that a retry cannot fix.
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
    pub async fn run(self) -> Result<(), Error> {
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let signals = async {
            signal().await?;
            tracing::info!(
                "stopping; to exit immediately, send the signal again after {DUPLICATE_SIGNALS:?}"
            );
            let _ = stop.send(());
            tokio::time::sleep(DUPLICATE_SIGNALS).await;
            signal().await
        };
        tokio::select! {
            biased;
            result = signals => Err(match result {
                Ok(()) => Error::Interrupted,
                Err(error) => Error::Configuration(format!("cannot handle signals: {error}; use run_until")),
            }),
            result = self.run_until(stopped) => result,
        }
    }

    /// Runs until `stop` completes, then shuts down gracefully. Dropping the future cancels the running handlers.
    pub async fn run_until(self, stop: impl Future) -> Result<(), Error> {
        self.validate()?;
        if !self.effects.is_empty() {
            self.client.transport.positions.enable();
        }
        let stopping = watch::Sender::new(false);
        let session = Session {
            transport: self.client.transport,
            placement: Arc::default(),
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
            _ = stop => None,
        };
        // If one task failed, the others still finish and report their calls.
        stopping.send_replace(true);
        let drained = async {
            let drained = tokio::time::timeout(self.shutdown_timeout, async {
                while let Some(error) = next_error(&mut tasks).await {
                    failure.get_or_insert(error);
                }
            });
            drained.await.map_err(|_| Error::Interrupted).inspect_err(|_| tasks.abort_all())
        };
        let (drained, ()) = tokio::join!(drained, session.intake.return_polls(&session));
        failure.map_or(drained, Err)
    }

    fn validate(&self) -> Result<(), Error> {
        let mut seen = HashSet::new();
        let with_schedule = self.consumers.iter().filter(|consumer| consumer.schedule.is_some());
        let scheduled: HashSet<_> = with_schedule.map(|consumer| &consumer.subscription.queue).collect();
        let consumers = self.consumers.iter().map(|consumer| &consumer.subscription);
        for subscription in self.effects.iter().map(|effect| &effect.subscription).chain(consumers) {
            subscription.path()?;
            let Subscription { queue, group, .. } = subscription;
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
            return Err(Error::Configuration(
                "the worker has no handlers; add an effect or a consumer".to_owned(),
            ));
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
