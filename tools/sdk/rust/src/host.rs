//! The boundary between a worker and the application's runtime.
//!
//! A worker makes all its requests on a thread of its own. Only handlers, lookups and steps run on the application's
//! runtime, so one that blocks delays no renewal, report or timeout. Tokio cancels a task only between two polls, so
//! a call outlives its cancellation exactly if it is in a poll that does not return.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::Error;
use crate::intake::Hold;

/// A runtime that starts no task for this long is blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// A call that still runs this long after its cancellation stops the worker.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The time that the application has to exit by itself after that.
const EXIT_AFTER: Duration = Duration::from_secs(5);

/// Why application code returned nothing.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Aborted {
    #[error("the handler timed out")]
    TimedOut,
    #[error("the handler panicked")]
    Panicked,
    #[error("the test injected a fault")]
    Injected,
    #[error("the handler was not started")]
    NotStarted,
    #[error("the handler was cancelled at shutdown")]
    Cancelled,
    #[error("the handler was still running at shutdown")]
    StillRunning,
}

#[derive(Default)]
struct Activity {
    has_started: AtomicBool,
    is_in_poll: AtomicBool,
}

/// The application's runtime.
pub(crate) struct Host {
    runtime: Handle,
    pub(crate) is_blocked: watch::Sender<bool>,
    /// The shutdown timeout has passed.
    pub(crate) is_cancelled: watch::Sender<bool>,
    /// The error for a call that has outlived its cancellation.
    stuck: watch::Sender<Option<String>>,
    /// One for each running call that is not stuck.
    calls: Hold,
    polls: Arc<AtomicUsize>,
}

impl Host {
    pub(crate) fn current() -> Arc<Host> {
        Arc::new(Host {
            runtime: Handle::current(),
            is_blocked: watch::Sender::default(),
            is_cancelled: watch::Sender::default(),
            stuck: watch::Sender::default(),
            calls: Hold::default(),
            polls: Arc::default(),
        })
    }

    pub(crate) fn stuck(&self) -> Option<Error> {
        self.stuck.borrow().clone().map(Error::Stuck)
    }

    /// Keeps `is_blocked` current, and returns when a call is stuck.
    pub(crate) async fn watch(&self) {
        let (mut stuck, probe) = (self.stuck.subscribe(), async {
            loop {
                let mut task = self.runtime.spawn(async {});
                if timeout(BLOCKED_AFTER, &mut task).await.is_err() {
                    self.is_blocked.send_replace(true);
                    let _ = task.await;
                    self.is_blocked.send_replace(false);
                }
                sleep(BLOCKED_AFTER / 4).await;
            }
        });
        tokio::select! {
            _ = stuck.wait_for(Option::is_some) => {}
            () = probe => {}
        }
    }

    /// Runs `work` there until `deadline`. It returns when the work can no longer run, unless the worker is ending.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        describe: impl FnOnce() -> String,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Aborted> {
        if *self.is_cancelled.borrow() {
            return Err(Aborted::NotStarted);
        }
        let (activity, polls) = (Arc::new(Activity::default()), Arc::clone(&self.polls));
        let (own, mut work) = (Arc::clone(&activity), Box::pin(AssertUnwindSafe(work).catch_unwind()));
        let observed = poll_fn(move |cx| {
            // A process that was suspended must not resume an expired call.
            if Instant::now() >= deadline {
                return Poll::Ready(Err(Aborted::TimedOut));
            }
            own.has_started.store(true, SeqCst);
            own.is_in_poll.store(true, SeqCst);
            polls.fetch_add(1, SeqCst);
            let poll = work.as_mut().poll(cx);
            polls.fetch_sub(1, SeqCst);
            own.is_in_poll.store(false, SeqCst);
            poll.map_err(|_| Aborted::Panicked)
        });
        let (mut task, running) = (JoinSet::new(), self.calls.clone());
        let handle = task.spawn_on(observed, &self.runtime);
        let supervise = async {
            let mut cancelled = self.is_cancelled.subscribe();
            let is_cancelled = timeout_at(deadline, cancelled.wait_for(|it| *it)).await.is_ok();
            handle.abort();
            sleep(BLOCKED_AFTER).await;
            let has_ended = || !activity.is_in_poll.load(SeqCst);
            match timeout(STUCK_AFTER - BLOCKED_AFTER, self.cancelled_or(has_ended)).await {
                _ if has_ended() => return if is_cancelled { Aborted::Cancelled } else { Aborted::TimedOut },
                Ok(()) => return Aborted::StillRunning,
                Err(_) => {}
            }
            let text = format!(
                "{} is still running {STUCK_AFTER:?} after its timeout, so the worker stops; move blocking work to \
                 spawn_blocking, or raise timeout",
                describe()
            );
            tracing::error!("{text}");
            self.stuck.send_replace(Some(text));
            // Its message stays leased for as long as the process has other work.
            drop(running);
            self.cancelled_or(|| self.calls.clones() == 0).await;
            Aborted::TimedOut
        };
        let result = tokio::select! {
            biased;
            Some(ended) = task.join_next() => ended.unwrap_or_else(|error| Err(match error.is_panic() {
                true => Aborted::Panicked,
                false if Instant::now() >= deadline => Aborted::TimedOut,
                false => Aborted::Cancelled,
            })),
            aborted = supervise => Err(aborted),
        };
        result
            .map_err(|aborted| if activity.has_started.load(SeqCst) { aborted } else { Aborted::NotStarted })
    }

    async fn cancelled_or(&self, condition: impl Fn() -> bool) {
        while !(condition() || *self.is_cancelled.borrow()) {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// A call that blocks a thread keeps its runtime from shutting down, and so the process from exiting.
    pub(crate) fn exit_if_stuck(&self) {
        let polls = Arc::clone(&self.polls);
        if polls.load(SeqCst) > 0 {
            std::thread::spawn(move || {
                std::thread::sleep(EXIT_AFTER);
                if polls.load(SeqCst) > 0 {
                    tracing::error!("ending the process, because a handler still blocks its thread");
                    std::process::exit(1);
                }
            });
        }
    }
}

/// The thread of a worker. Dropping it cancels the worker, and waits until its tasks are dropped.
pub(crate) struct WorkerThread {
    result: oneshot::Receiver<Result<(), Error>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl WorkerThread {
    pub(crate) fn spawn(
        work: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Result<WorkerThread, Error> {
        let ((mut sender, result), logs) =
            (oneshot::channel(), tracing::dispatcher::get_default(Clone::clone));
        let thread = std::thread::Builder::new().name("comb-worker".to_owned()).spawn(move || {
            let has_logs = !logs.is::<tracing::subscriber::NoSubscriber>();
            let _logs = has_logs.then(|| tracing::dispatcher::set_default(&logs));
            let result = Builder::new_current_thread().enable_all().build().map(|runtime| {
                let result = runtime.block_on(async {
                    tokio::select! {
                        biased;
                        () = sender.closed() => Err(Error::Interrupted),
                        result = work => result,
                    }
                });
                runtime.shutdown_background(); // a name lookup may hang
                result
            });
            let _ = sender.send(result.unwrap_or_else(|error| Err(cannot_start(error))));
        });
        Ok(WorkerThread { result, thread: Some(thread.map_err(cannot_start)?) })
    }

    pub(crate) async fn ended(&mut self) -> Result<(), Error> {
        (&mut self.result).await.unwrap_or(Err(Error::Interrupted))
    }
}

fn cannot_start(error: std::io::Error) -> Error {
    Error::Configuration(format!("cannot start the worker's thread: {error}; raise the process limits"))
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        self.result.close();
        let _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}
