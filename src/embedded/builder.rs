//! Collects settings, and starts storage with them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Comb, Executor};
use crate::broker::runtime::origin;
use crate::broker::runtime::start::StartError;
use crate::broker::runtime::status::Status;
use crate::config::{ConfigError, Settings, Startup};
use crate::daemon::{Running, StartFailure};
use crate::io::origin::Renewal;
use crate::service::{Error, ErrorKind, Service};
use crate::sync::Mutex;
use crate::wiring::{broker_options, follow_memory_limit, start_storage_with};

/// Opens a [`Comb`] with the settings of `combd`. Environment variables are not read.
///
/// ```
/// # let directory = tempfile::tempdir()?;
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
    pub(super) fn new(directory: &Path) -> Builder {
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
        let options = broker_options(&settings).map_err(invalid_setting)?;
        let settings = follow_memory_limit(settings);
        let (config, status) = (settings.config.clone(), Arc::new(Status::default()));
        let executor = Executor::new().map_err(|error| open_failed(StartFailure(error.into())))?;
        let copy = origin::inspect(&config.data);
        let Running { handle, stop, join, .. } =
            start_storage_with(&config, options, Arc::clone(&status)).map_err(open_failed)?;
        crate::archive::start_tiering(&settings, None, &status);
        let settled = executor.run(origin::settle(&handle, &config.data, copy));
        let renewal = Renewal::start(&config.data);
        let service = Service::new(config, status);
        service.attach(handle);
        let shutdown = Box::new(move || {
            renewal.into_iter().for_each(Renewal::finish);
            stop();
            join()
        });
        let comb = Comb { service, executor, shutdown: Mutex::new(Some(shutdown)) };
        settled.map_err(|error| open_failed(StartFailure(error.into())))?;
        Ok(comb)
    }

    /// Validates the settings with the daemon's own parser.
    fn load(&self) -> Result<Settings, Error> {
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
        settings.config.data = std::path::absolute(&self.directory)
            .map_err(|error| invalid_setting(format!("invalid data directory: {error}")))?;
        Ok(settings)
    }
}

fn invalid_setting(cause: impl Display) -> Error {
    Error::new(ErrorKind::InvalidInput, "invalid_setting", cause.to_string())
}

fn open_failed(StartFailure(cause): StartFailure) -> Error {
    match cause.downcast_ref() {
        // A failure to start a thread has the same kind, but comes directly from the operating system.
        Some(StartError::Io(error))
            if error.kind() == io::ErrorKind::WouldBlock && error.raw_os_error().is_none() =>
        {
            Error::conflict("locked", cause.to_string())
        }
        _ => Error::new(ErrorKind::Unavailable, "open_failed", cause.to_string()),
    }
}
