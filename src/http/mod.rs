//! The HTTP server: bytes and JSON on one side, typed commands on the other.
//!
//! Purpose: speak the wire contract exactly; refuse what is malformed, too long, too much or too slow with an answer
//! that says so; do everything that needs no state (parsing, hashing, encoding) before a command reaches storage.
//!
//! Invariants:
//! - Nothing of a request that is refused here reaches the broker.
//! - Payload bytes are taken as they came and given back as they are.
//! - Claims whose answer did not leave are handed back: every way out of a pop drops an armed guard.
//! - Every buffer is bounded by `limits`.
//!
//! Must not: know files, leases, cursors or dedup; decide anything that depends on state.

mod ack;
mod analytics;
mod binary;
mod body;
mod browser;
mod configure;
mod conn;
mod consumer_groups;
mod damage;
mod dlq;
mod error;
pub mod evidence;
mod groups;
mod head;
mod health;
mod import;
mod json;
mod lease;
mod lists;
mod messages;
mod metrics;
mod names;
mod openapi;
mod page;
mod pop;
mod push;
mod query;
mod read;
mod reads;
mod resend;
mod resources;
mod router;
pub mod server;
mod strict;
mod subscription;
mod traces;
mod transaction;

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub use self::configure::{options_value, options_with_policy};
pub(crate) use self::configure::{queue_defaults, warn_about_defaults};
pub use self::json::wire_time;
#[cfg(feature = "sim")]
pub use self::{pop::render as render_pop, push::JsonPush};

use self::body::Answer;
use self::error::ApiError;
use crate::broker::command::BrokerError;
use crate::broker::handle::Handle;
use crate::broker::status::{Phase, Status};
use crate::config::{Config, Settings};
use crate::io::Clock;
use crate::meters::history::History;
use crate::meters::{Histogram, Meters};

/// What every request shares.
pub struct App {
    config: Config,
    status: Arc<Status>,
    handle: OnceLock<Handle>,
    inflight: Arc<Semaphore>,
    /// Seats for those who have a list made.
    lists: Arc<Semaphore>,
    /// The seat of the scrape that shows what storage counted.
    scrapes: Arc<Semaphore>,
    history: Arc<Mutex<History>>,
    browsers: browser::BrowserPolicy,
    timed_out: resend::TimedOutTransactions,
}

impl App {
    /// An application that answers health checks, and everything else with 503 until `ready`.
    #[must_use]
    pub fn new(config: Config, status: Arc<Status>) -> Arc<App> {
        App::with_settings(config.into(), status)
    }

    /// Like [`App::new`], with the settings that `Config` does not hold.
    #[must_use]
    pub fn with_settings(settings: Settings, status: Arc<Status>) -> Arc<App> {
        let browsers = browser::BrowserPolicy::new(&settings);
        let config = settings.config;
        let bytes = usize::try_from(config.limits.inflight_bytes).unwrap_or(usize::MAX);
        let inflight = Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS)));
        let (minutes, bytes) = (config.metrics.history_minutes, config.metrics.history_bytes);
        let history = History::new(Arc::clone(status.meters()), Clock::system(), minutes, bytes);
        let history = Arc::new(Mutex::new(history));
        let lists = Arc::new(Semaphore::new(lists::AT_ONCE));
        let scrapes = Arc::new(Semaphore::new(1));
        Arc::new(App {
            config,
            status,
            handle: OnceLock::new(),
            inflight,
            lists,
            scrapes,
            browsers,
            timed_out: resend::TimedOutTransactions::default(),
            history,
        })
    }

    /// What is counted.
    fn meters(&self) -> &Meters {
        self.status.meters()
    }

    /// Does something with the history of the meters where it holds up nobody.
    async fn history<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut History) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let history = Arc::clone(&self.history);
        let work = move || work(&mut history.lock().unwrap_or_else(PoisonError::into_inner));
        tokio::task::spawn_blocking(work).await.map_err(|error| ApiError::internal(error.to_string()))
    }

    /// Recovery is done: requests go to this handle. A second call does nothing.
    pub fn ready(&self, handle: Handle) {
        let _ = self.handle.set(handle);
    }

    /// The broker, once there is one.
    fn handle(&self) -> Result<&Handle, ApiError> {
        self.handle.get().ok_or_else(|| {
            ApiError::from(match self.status.phase() {
                Phase::Stopping => BrokerError::Stopping,
                Phase::Poisoned => BrokerError::OutcomeUnknown(self.status.cause().unwrap_or_default()),
                _ => {
                    let (done, all) = self.status.progress();
                    BrokerError::Starting(format!("recovering, {done} of {all} bytes"))
                }
            })
        })
    }

    /// How long a request may wait for one thing: `limits.request_seconds`.
    fn patience(&self) -> Duration {
        Duration::from_secs(u64::from(self.config.limits.request_seconds))
    }

    /// Waits for the broker, at most `limits.request_seconds` and `beyond`.
    async fn within<T>(
        &self,
        beyond: Duration,
        call: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, ApiError> {
        match tokio::time::timeout(self.patience() + beyond, call).await {
            Ok(answer) => Ok(answer?),
            Err(_) => Err(BrokerError::Timeout { seconds: self.config.limits.request_seconds }.into()),
        }
    }

    /// As `within`, and notes how long it took.
    async fn timed<T>(
        &self,
        times: &Histogram,
        call: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, ApiError> {
        let began = Instant::now();
        let call = pin!(call); // else it is copied on the way, several times
        let answer = self.within(Duration::ZERO, call).await;
        self.took(times, began);
        answer
    }

    /// Notes how long something took that began then.
    fn took(&self, times: &Histogram, began: Instant) {
        let took = began.elapsed();
        times.note(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        if took > Duration::from_millis(u64::from(self.config.metrics.slow_ms)) {
            self.meters().requests.slow.add_shared(1);
        }
    }

    /// Waits for room for so many bytes of a request that has done something already, as consumed messages that nobody would get
    /// again: it is never too late for it.
    async fn room_for_done(&self, bytes: u64) -> Result<OwnedSemaphorePermit, ApiError> {
        let limit = self.config.limits.inflight_bytes;
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(limit);
        let acquire = Arc::clone(&self.inflight).acquire_many_owned(bytes);
        acquire.await.map_err(|_| ApiError::too_many_bytes(limit))
    }

    /// Waits for room for an answer of so many bytes.
    ///
    /// Waits rather than refusing, because what is to be read was claimed already.
    async fn room(&self, bytes: u64) -> Result<OwnedSemaphorePermit, ApiError> {
        let limit = self.config.limits.inflight_bytes;
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(limit);
        let acquire = Arc::clone(&self.inflight).acquire_many_owned(bytes);
        match tokio::time::timeout(self.patience(), acquire).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::too_many_bytes(limit)),
        }
    }
}

/// The published clients abandon a poll 5 s after its timeout, and the Python consumer then stops. They retry after a 503.
const POLL_GRACE: Duration = Duration::from_secs(4);

/// Fails a poll with 503 before a client that asked for this timeout abandons it.
async fn before_client_gives_up<T>(
    timeout: Duration,
    poll: Pin<&mut impl Future<Output = Result<T, ApiError>>>,
) -> Result<T, ApiError> {
    let limit = timeout + POLL_GRACE;
    tokio::time::timeout(limit, poll).await.unwrap_or_else(|_| {
        Err(BrokerError::Timeout { seconds: u32::try_from(limit.as_secs()).unwrap_or(u32::MAX) }.into())
    })
}

/// A JSON answer.
fn json_response(status: StatusCode, body: Vec<u8>) -> Response<Answer> {
    let mut response = Response::new(Answer::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A JSON answer with 200.
fn json_value(value: &impl Serialize) -> Response<Answer> {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.shrink_to_fit(); // what a client does not read is in memory for long
            json_response(StatusCode::OK, body)
        }
        Err(error) => ApiError::internal(error.to_string()).into_response(),
    }
}

/// An answer without a body.
fn no_content() -> Response<Answer> {
    let mut response = Response::new(Answer::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
