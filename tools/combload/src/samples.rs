//! `push --samples`: the latency of every request, for a program that correlates it with other events.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::LoadError;

/// The sample file. It is unbuffered, so it can be read during the run.
pub(crate) struct Samples {
    path: PathBuf,
    file: File,
}

impl Samples {
    /// Opens the file for appending.
    ///
    /// # Errors
    /// `LoadError::Samples`.
    pub(crate) fn open(path: &Path) -> Result<Samples, LoadError> {
        match File::options().create(true).append(true).open(path) {
            Ok(file) => Ok(Samples { path: path.to_owned(), file }),
            Err(source) => Err(LoadError::Samples { path: path.to_owned(), source }),
        }
    }

    /// Records a request that has just completed.
    ///
    /// # Errors
    /// `LoadError::Samples`.
    pub(crate) fn record(&self, connection: u16, latency: Duration, stored: bool) -> Result<(), LoadError> {
        let due = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(latency);
        let outcome = if stored { "stored" } else { "unknown" };
        let line = format!("{connection} {} {} {outcome}\n", due.as_micros(), latency.as_micros());
        (&self.file)
            .write_all(line.as_bytes())
            .map_err(|source| LoadError::Samples { path: self.path.clone(), source })
    }
}
