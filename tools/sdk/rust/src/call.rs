//! Runs application code with its timeout, its context and its span.

use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::fault::FaultKind;
use crate::host::Aborted;
use crate::message::{Delivery, Headers, Message, Push};
use crate::subscription::Session;
use crate::telemetry::Span;

tokio::task_local! {
    static CURRENT: Call;
}

/// Marks the messages if the current call is in doubt. Returns `None` otherwise.
pub(crate) fn with_doubt<T>(items: &[Push<T>]) -> Option<Vec<Push<&T>>> {
    let is_in_doubt = CURRENT.try_with(|call| call.is_in_doubt).unwrap_or(false);
    is_in_doubt.then(|| items.iter().map(|item| item.borrowed().header("comb-in-doubt", "step")).collect())
}

/// The running call of a handler, a lookup, or a confirmed or failed step. Clones may be moved to other tasks and threads.
#[derive(Clone)]
pub struct Call {
    message: Option<Arc<Message<Box<RawValue>>>>,
    deadline: Option<Instant>,
    pub(crate) attempt: u32,
    /// It is a `confirmed` step that may already have run before a restore.
    pub(crate) is_in_doubt: bool,
    /// Gone when the handler has ended.
    pub(crate) progress: Weak<dyn Fn() + Send + Sync>,
    pub(crate) record: Arc<dyn Fn(String) + Send + Sync>,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}

impl Call {
    /// The timeout starts now. `Duration::MAX` means none.
    pub(crate) fn new(message: Option<&Delivery>, timeout: Duration) -> Call {
        Call {
            deadline: Instant::now().checked_add(timeout),
            message: message.map(|message| Arc::new(message.undecoded())),
            attempt: message.map_or(1, |message| message.delivery_attempt),
            is_in_doubt: false,
            progress: Weak::<fn()>::new(),
            record: Arc::new(|result| {
                tracing::error!(result, "not recorded; use Call::current in the handler of a running effect");
            }),
        }
    }

    /// The call that this code runs in. Elsewhere, as in a unit test or a spawned task, the result has no message and
    /// records nothing.
    #[must_use]
    pub fn current() -> Call {
        CURRENT.try_with(Call::clone).unwrap_or_else(|_| Call::new(None, Duration::MAX))
    }

    /// The delivered message, or the first of a list, with its payload as JSON text. A lookup has none if the daemon no
    /// longer retains it.
    #[must_use]
    pub fn message(&self) -> Option<&Message<Box<RawValue>>> {
        self.message.as_deref()
    }

    /// The headers of the message; empty without one.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        static EMPTY: Headers = Headers::new();
        self.message().map_or(&EMPTY, |message| &message.headers)
    }

    /// The number of this attempt, from 1: the ledger's count if this call is recorded there, and otherwise
    /// [`Message::delivery_attempt`].
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The time until the call is cancelled, if it has a timeout.
    #[must_use]
    pub fn remaining(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Reports that the work is advancing, which `lease.requireProgress` needs for each lease extension.
    pub fn progress(&self) {
        if let Some(progress) = self.progress.upgrade() {
            progress();
        }
    }

    /// Records a result in the background, even if the handler has been cancelled.
    pub fn record(&self, result_id: impl Into<String>) {
        (self.record)(result_id.into());
    }

    /// Runs `work` on the application's runtime. `role` names it in an error.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        session: &Session,
        role: &str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Aborted> {
        let (deadline, message) =
            (self.deadline.expect("a worker validates its timeouts"), self.message.clone());
        let describe = || {
            let id = message.map(|message| format!(" for {:?}", message.transaction_id)).unwrap_or_default();
            format!("the {role} of {:?}{id}", session.placement.queue)
        };
        session.host.run(deadline, describe, CURRENT.scope(self, work)).await
    }

    /// Runs `work` in `span`. A span gets only the type of an error, because its text may contain payload data.
    pub(crate) async fn run_in<T: Send + 'static, E: Send + 'static>(
        self,
        session: &Session,
        (role, span): (&str, Span),
        fault: Option<FaultKind>,
        error_type: fn(&E) -> &'static str,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<Result<T, E>, Aborted> {
        let result = match fault {
            Some(FaultKind::LoseRequest) => Err(Aborted::Injected),
            _ => self
                .run(session, role, span.around(work))
                .await
                .and_then(|result| fault.map_or(Ok(result), |_| Err(Aborted::Injected))),
        };
        match &result {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => span.fail(error_type(error)),
            Err(Aborted::TimedOut) => span.fail("timeout"),
            Err(Aborted::Panicked) => span.fail("panic"),
            Err(Aborted::Injected) => span.fail("fault"),
            Err(_) => span.fail("cancelled"),
        }
        result
    }
}
