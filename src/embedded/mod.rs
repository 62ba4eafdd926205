//! The embedded API: blocking calls on `service`, with owned argument and result types.
//!
//! Must not: implement a queue rule or a validation that the HTTP routes would then lack.

mod ack;
mod builder;
mod controls;
mod evidence;
mod executor;
mod kv;
mod pop;
mod push;
mod transaction;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

pub use self::ack::{Ack, Acked};
pub use self::builder::Builder;
#[cfg(feature = "unstable")]
pub use self::evidence::held_queues;
pub use self::evidence::{Contract, Evidence, Operation, Step};
use self::executor::Executor;
pub use self::kv::{Entry, Put};
#[cfg(feature = "unstable")]
pub use self::pop::register_group;
pub use self::pop::{Extended, Message, Pop, Start};
#[cfg(feature = "unstable")]
pub use self::push::retained;
pub use self::push::{Push, Pushed};
pub use self::transaction::{Committed, Transaction};
use crate::broker::protocol::BrokerError;
use crate::broker::runtime::storage::Ended;
use crate::service::configure::{Configured, options_with_policy};
use crate::service::{Error, Service};
use crate::sync::Mutex;

/// Stops storage and waits until it has released the directory.
type Shutdown = Box<dyn FnOnce() -> Ended + Send>;

/// An open data directory.
///
/// Every method blocks until its changes are durable. Share one `Comb` between threads, by reference or in an `Arc`:
/// concurrent calls share an fsync. Dropping it has the effect of [`Comb::close`].
pub struct Comb {
    service: Service,
    executor: Executor,
    shutdown: Mutex<Option<Shutdown>>,
}

/// A queue's options after [`Comb::configure`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueueConfig {
    /// The effective options, as a JSON object.
    pub options: Value,
    /// One sentence for each option that has no effect or defeats another one.
    pub warnings: Vec<String>,
}

impl Comb {
    /// Opens a data directory with the default settings, and creates it if it is missing.
    ///
    /// # Errors
    /// See [`Builder::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Comb, Error> {
        Comb::builder(directory).open()
    }

    /// Prepares to open a data directory with other settings.
    pub fn builder(directory: impl AsRef<Path>) -> Builder {
        Builder::new(directory.as_ref())
    }

    /// Creates a queue or changes its options, which `docs/QUEUE-OPTIONS.md` lists. An omitted option keeps its value,
    /// and `null` restores the default.
    ///
    /// # Errors
    /// An option is unknown or invalid. Nothing is changed then.
    pub fn configure(&self, queue: &str, options: Value) -> Result<QueueConfig, Error> {
        let document = json!({"queue": queue, "options": options}).to_string();
        let Configured { change, warnings, .. } =
            self.executor.run(self.service.configure(document.as_bytes()))?;
        let (reply, policy) = change.after;
        let options = options_with_policy(&reply.namespace, &reply.task, &reply.options, &policy);
        Ok(QueueConfig { options, warnings })
    }

    /// Stops the storage threads and unlocks the directory. Waiting pops return no messages, and later calls fail
    /// with [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). Closing again does nothing.
    ///
    /// # Errors
    /// Storage has failed. The changes of all successful calls are still durable.
    pub fn close(&self) -> Result<(), Error> {
        // The lock is held throughout, so that a concurrent close also waits for the directory to be released.
        let mut shutdown = self.shutdown.lock();
        match shutdown.take().map(|shutdown| shutdown()) {
            None | Some(Ended::Cleanly) => Ok(()),
            Some(Ended::Poisoned(cause)) => Err(BrokerError::OutcomeUnknown(cause).into()),
        }
    }
}

impl Drop for Comb {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, "storage did not close cleanly");
        }
    }
}

impl fmt::Debug for Comb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Comb").field("directory", &self.service.config.data).finish_non_exhaustive()
    }
}

/// The result of a batch of one.
fn only<T>(mut results: Vec<T>) -> Result<T, Error> {
    results.pop().ok_or_else(|| Error::internal("the broker did not return a result"))
}

/// Whole seconds, rounded up.
fn seconds(duration: Duration) -> i64 {
    duration.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(i64::MAX)
}

/// Whole milliseconds, rounded up.
fn milliseconds(duration: Duration) -> i64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(i64::MAX)
}
