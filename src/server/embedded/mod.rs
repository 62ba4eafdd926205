//! The embedded API: blocking calls on `service`, with owned argument and result types.
//!
//! [`Builder`] collects settings, and starts storage with them.
//!
//! Must not: implement a queue rule or a validation that the HTTP routes would then lack.

mod ack;
mod controls;
mod copy;
mod evidence;
mod executor;
mod kv;
mod pop;
mod push;
mod transaction;

pub use self::ack::{Ack, Acked};
pub use self::copy::{copy, preview_options};
pub use self::evidence::{Contract, Evidence, Operation, Step, replay_letter};
pub use self::kv::{Entry, Put};
pub use self::pop::{Extended, Message, Pop, Start, register_group};
pub use self::push::{Push, Pushed};
pub use self::transaction::{Committed, Transaction};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::{self, Display};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::{Config, ConfigError, Startup};
use comb_broker::protocol::BrokerError;
use comb_broker::runtime::start::{Running, StartError};
use comb_broker::runtime::{Ended, Status, origin};
use comb_storage::io::origin::Renewal;
use comb_storage::sync::Mutex;
use serde_json::{Value, json};

use self::executor::Executor;
use crate::service::configure::{Configured, options_value};
use crate::service::{Error, ErrorKind, Service};
use crate::wiring::{follow_memory_limit, load_broker_settings, start_storage};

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
        let after = change.after;
        let options = options_value(&after.namespace, &after.task, &after.options);
        Ok(QueueConfig { options, warnings })
    }

    /// Stops the storage threads and unlocks the directory. Waiting pops return no messages, and later calls fail
    /// with [`ErrorKind::Unavailable`](crate::service::ErrorKind::Unavailable). Closing again does nothing.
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

/// Opens a [`Comb`] with the settings of `combd`. Environment variables are not read.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # use comb_server::embedded as comb;
/// let comb = comb::Comb::builder(&directory)
///     .set("log.tail_cache_bytes", "16MiB")
///     .set("queues.defaults", r#"{"retryLimit": 5}"#)
///     .open()?;
/// # assert_eq!(comb.configure("orders", serde_json::json!({}))?.options["retryLimit"], 5);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct Builder {
    directory: PathBuf,
    config_file: Option<PathBuf>,
    settings: BTreeMap<String, String>,
}

impl Builder {
    fn new(directory: &Path) -> Builder {
        Builder { directory: directory.to_owned(), config_file: None, settings: BTreeMap::new() }
    }

    /// Sets one of the settings in `docs/reference/SETTINGS.md`. It takes precedence over the configuration file.
    pub fn set(mut self, key: &str, value: impl Display) -> Builder {
        self.settings.insert(key.to_owned(), value.to_string());
        self
    }

    /// Reads settings from a TOML file for `combd`. Its `data` setting is not used.
    pub fn config_file(self, path: impl AsRef<Path>) -> Builder {
        Builder { config_file: Some(path.as_ref().to_owned()), ..self }
    }

    /// Creates or recovers the directory, and locks it.
    ///
    /// # Errors
    /// The code is `invalid_setting`, `locked` if a daemon or another `Comb` has the directory open, or `open_failed`.
    pub fn open(self) -> Result<Comb, Error> {
        let settings = self.load()?;
        let broker = load_broker_settings(&settings).map_err(invalid_setting)?;
        let settings = follow_memory_limit(settings);
        let (config, status) = (settings.clone(), Arc::new(Status::default()));
        let executor = Executor::new().map_err(open_failed)?;
        let copy = origin::inspect(&config.data);
        let Running { handle, stop, join } =
            start_storage(broker, Arc::clone(&status)).map_err(start_failed)?;
        comb_cluster::archive::start_tiering(&settings, None, &status);
        let settled = executor.run(origin::settle(&handle, &config.data, copy));
        let renewal = Renewal::start(&config.data, &status.meters().reservation);
        let service = Service::new(config, status);
        service.attach(handle);
        let shutdown = Box::new(move || {
            renewal.into_iter().for_each(Renewal::finish);
            stop();
            join()
        });
        let comb = Comb { service, executor, shutdown: Mutex::new(Some(shutdown)) };
        settled.map_err(open_failed)?;
        Ok(comb)
    }

    /// Validates the settings with the daemon's own parser.
    fn load(&self) -> Result<Config, Error> {
        if self.settings.contains_key("data") {
            return Err(invalid_setting("data cannot be set: pass the directory to Comb::builder"));
        }
        // This placeholder overrides the file. The directory itself need not be UTF-8, as a flag must be.
        let mut arguments: Vec<OsString> = vec!["combd".into(), "--data=.".into()];
        if let Some(path) = &self.config_file {
            arguments.extend(["--config".into(), path.into()]);
        }
        for (key, value) in &self.settings {
            arguments.push(format!("--{}={value}", key.replace(['.', '_'], "-")).into());
        }
        let Startup { mut settings, .. } =
            Startup::load(arguments.into_iter(), std::iter::empty()).map_err(|error| match error {
                ConfigError::Usage(usage) => {
                    let usage = usage.to_string();
                    let cause = usage.lines().next().unwrap_or_default().trim_start_matches("error: ");
                    invalid_setting(format!(
                        "invalid setting: {cause}; docs/reference/SETTINGS.md lists the settings"
                    ))
                }
                error => invalid_setting(error),
            })?;
        if settings.archive().is_some() {
            return Err(invalid_setting("archive.url cannot be set: only combd writes an archive"));
        }
        // The program may change its working directory while storage runs.
        settings.data = std::path::absolute(&self.directory)
            .map_err(|error| invalid_setting(format!("invalid data directory: {error}")))?;
        Ok(settings)
    }
}

fn invalid_setting(cause: impl Display) -> Error {
    Error::new(ErrorKind::InvalidInput, "invalid_setting", cause.to_string())
}

fn open_failed(cause: impl Display) -> Error {
    Error::new(ErrorKind::Unavailable, "open_failed", cause.to_string())
}

fn start_failed(cause: StartError) -> Error {
    match &cause {
        // A failure to start a thread has the same kind, but comes directly from the operating system.
        StartError::Io(error)
            if error.kind() == io::ErrorKind::WouldBlock && error.raw_os_error().is_none() =>
        {
            Error::conflict("locked", cause.to_string())
        }
        _ => open_failed(cause),
    }
}
