//! Work that runs off the storage thread, shared by the HTTP server and the embedded API.
//!
//! Purpose: validate input, encode and read messages, and run the workflows that take several broker commands.
//!
//! Invariants:
//! - Payloads are encrypted by `Encryptor::append` and decrypted by `read::entries`. Only runs that a client compressed are
//!   stored and delivered as they are (`PushBatch::pack`, `read::frame`).
//! - Claims that do not reach the caller are returned: every early exit from a pop drops an armed guard.
//! - Every wait for storage has a timeout, and message reads count against `limits.inflight_bytes`.
//!
//! Must not: know HTTP, or decide anything that depends on queue state.

pub(crate) mod ack;
pub(crate) mod batch;
pub(crate) mod configure;
pub(crate) mod controls;
pub(crate) mod copy;
mod corruption;
pub(crate) mod dead_letters;
pub(crate) mod disk_use;
pub(crate) mod duplicates;
pub(crate) mod ephemeral;
pub(crate) mod error;
pub(crate) mod evidence;
pub(crate) mod fate;
pub(crate) mod groups;
pub(crate) mod headers;
pub(crate) mod ignored;
pub(crate) mod inflight;
pub(crate) mod json;
pub(crate) mod kv;
pub(crate) mod locks;
pub(crate) mod messages;
pub(crate) mod names;
pub(crate) mod permissions;
pub(crate) mod pop;
pub(crate) mod push;
pub(crate) mod queues;
pub(crate) mod read;
pub(crate) mod replay_trail;
pub(crate) mod revisions;
pub(crate) mod schedules;
pub(crate) mod scrapes;
pub(crate) mod shards;
pub(crate) mod streams;
pub(crate) mod surveys;
pub(crate) mod time;
pub(crate) mod timers;
pub(crate) mod traces;
pub(crate) mod transaction;
pub(crate) mod workers;

pub use self::configure::options_value;
pub use self::error::{Error, ErrorKind};

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use comb_broker::auth::Identity;
use comb_broker::config::Config;
use comb_broker::encryption::Keyring;
use comb_broker::protocol::{BrokerError, ContractQuery};
use comb_broker::revisions::Precondition;
use comb_broker::runtime::Handle;
pub(crate) use comb_broker::runtime::{Phase, Status};
use comb_broker::staging::task::{AnyOutput, Prepared, Task, typed};
use comb_broker::tasks;
use comb_storage::format::id_hash;
use comb_storage::meters::{Histogram, Meters};
use comb_storage::types::{IdHash, MessageId};
use futures_util::FutureExt as _;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

use self::inflight::account::Account;
use self::inflight::{Charge, Pool, Priority};

/// The broker's handle, and the limits that apply to every caller.
#[derive(Clone)]
pub struct Service {
    pub(crate) config: Arc<Config>,
    caller: Option<Arc<Identity>>,
    /// What `change` requires, in the copy that serves one conditional request.
    precondition: Option<Arc<Precondition>>,
    pub(crate) status: Arc<Status>,
    /// The memory of requests and responses.
    pub(crate) inflight: Arc<Pool>,
    handle: OnceLock<Handle>,
    timed_out: Arc<transaction::TimedOutTransactions>,
    contract_versions: Arc<evidence::reader::VersionCache>,
}

impl Service {
    /// A service that is unavailable until [`Service::attach`].
    pub(crate) fn new(config: Config, status: Arc<Status>) -> Service {
        let inflight = Pool::new(config.limits.inflight_bytes.into());
        Service {
            config: Arc::new(config),
            caller: None,
            precondition: None,
            status,
            inflight,
            handle: OnceLock::new(),
            timed_out: Arc::default(),
            contract_versions: Arc::default(),
        }
    }

    /// Connects the recovered broker. A second call does nothing.
    pub(crate) fn attach(&self, handle: Handle) {
        let _ = self.handle.set(handle);
    }

    /// Restricts this service and its handle to the permissions of `caller`.
    pub(crate) fn act_as(&mut self, caller: Arc<Identity>) {
        if let Some(handle) = self.handle.get_mut() {
            *handle = handle.acting_as(Some(Arc::clone(&caller)));
        }
        self.caller = Some(caller);
    }

    /// The authenticated caller, if any.
    pub(crate) fn caller(&self) -> Option<&Arc<Identity>> {
        self.caller.as_ref()
    }

    /// The keys for encryption at rest.
    pub(crate) fn keys(&self) -> &Keyring {
        self.status.encryption.keys()
    }

    /// What is counted.
    pub(crate) fn meters(&self) -> &Meters {
        self.status.meters()
    }

    /// The broker, once there is one.
    pub(crate) fn handle(&self) -> Result<&Handle, Error> {
        self.handle.get().ok_or_else(|| {
            Error::from(match self.status.phase() {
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
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_secs(u64::from(self.config.limits.request_seconds))
    }

    /// Waits for the broker, at most `limits.request_seconds` and `beyond`.
    async fn within<T>(
        &self,
        beyond: Duration,
        call: impl Future<Output = Result<T, impl Into<Error>>>,
    ) -> Result<T, Error> {
        self.in_time(tokio::time::timeout(self.patience() + beyond, call).await)
    }

    fn in_time<T>(&self, result: Result<Result<T, impl Into<Error>>, Elapsed>) -> Result<T, Error> {
        let seconds = self.config.limits.request_seconds;
        result.map_err(|_| BrokerError::Timeout { seconds })?.map_err(Into::into)
    }

    /// As `within`, and records the latency. The caller pins the call, so that it is not copied into each nested future.
    async fn timed<T>(
        &self,
        times: &Histogram,
        call: impl Future<Output = Result<T, impl Into<Error>>> + Unpin,
    ) -> Result<T, Error> {
        let began = Instant::now();
        let answer = tokio::time::timeout_at(began + self.patience(), call).await;
        self.took(times, began);
        self.in_time(answer)
    }

    /// Notes how long something took that began then.
    pub(crate) fn took(&self, times: &Histogram, began: Instant) {
        self.note_latency(times, began.elapsed());
    }

    fn note_latency(&self, times: &Histogram, took: Duration) {
        times.note(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        if took > Duration::from_millis(u64::from(self.config.metrics.slow_ms)) {
            self.meters().requests.slow.add_shared(1);
        }
    }

    /// Keeps the charges of a large request that timed out, because its command is still queued. They are released when
    /// storage responds to a later read. On a stalled disk, resent requests therefore fill the pool and not the process.
    pub(crate) fn hold_until_storage_responds(&self, account: Account) {
        let Some(handle) = self.handle.get().filter(|_| account.bytes() > 64 << 10).cloned() else { return };
        tasks::spawn(async move {
            let _ = handle.run(ContractQuery { queue: Some(String::new()), group: None }).await;
            drop(account);
        });
    }

    /// Charges the response to a request that has already taken effect, such as consumed messages. It waits without a timeout.
    pub(crate) async fn room_for_done(&self, bytes: u64) -> Charge {
        self.inflight.wait_for(bytes, Priority::Drain).await
    }

    /// Charges a response that only reads. It waits for at most `limits.request_seconds`.
    pub(crate) async fn room(&self, bytes: u64) -> Result<Charge, Error> {
        self.room_as(bytes, Priority::Normal).await
    }

    /// Like `room`, with a priority.
    pub(crate) async fn room_as(&self, bytes: u64, priority: Priority) -> Result<Charge, Error> {
        if let Some(charge) = self.inflight.try_response(bytes, priority) {
            return Ok(charge);
        }
        let waiting = self.inflight.wait_for(bytes, priority);
        tokio::time::timeout(self.patience(), waiting).await.map_err(|_| self.inflight.full())
    }

    /// Fails until recovery is complete.
    pub(crate) fn check_ready(&self) -> Result<(), Error> {
        self.handle().map(drop)
    }

    /// A new id for a message, a trace or a transaction.
    pub(crate) fn new_id(&self) -> Result<MessageId, Error> {
        Ok(self.handle()?.ids().message_id())
    }

    /// The hash under which a transaction id is indexed.
    pub(crate) fn id_hash(&self, transaction_id: &str) -> Result<IdHash, Error> {
        Ok(id_hash(self.handle()?.log(), transaction_id))
    }

    /// Runs a task, and waits for at most `limits.request_seconds`.
    fn run<T: Task>(&self, task: T) -> impl Future<Output = Result<T::Output, Error>> {
        self.run_prepared(Prepared::new(task)).map(typed::<T::Output, _>)
    }

    async fn run_prepared(&self, prepared: Prepared) -> Result<AnyOutput, Error> {
        self.within(Duration::ZERO, self.handle()?.run_prepared(prepared)).await
    }
}
