//! Decides when keys and certificates are read again: on SIGHUP, and when one of their files changes.
//!
//! The files are polled by name, which also notices a swapped symbolic link anywhere in a path.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use comb_broker::auth::files::{FileVersion, version};
use comb_broker::config::Config;
use comb_broker::tasks;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::http::app::security::Security;

/// A failed reload is repeated after this many polls, because its cause may lie outside the files.
const POLLS_PER_RETRY: u64 = 30;

pub(super) struct KeyFiles {
    paths: Vec<PathBuf>,
    loaded: Vec<Option<FileVersion>>,
    interval: Duration,
}

fn versions(paths: &[PathBuf]) -> Vec<Option<FileVersion>> {
    paths.iter().map(|path| version(path)).collect()
}

impl KeyFiles {
    /// Call before the files are loaded, so that no change is missed.
    pub(super) fn new(settings: &Config) -> KeyFiles {
        let paths = settings.key_files();
        KeyFiles { loaded: versions(&paths), paths, interval: settings.reload_interval() }
    }

    /// The returned channel changes whenever a reload is due.
    pub(super) fn watch(self, security: &Security) -> io::Result<watch::Receiver<()>> {
        let (due, reloads) = watch::channel(());
        // A daemon that has no keys and runs in a terminal ends with that terminal.
        if security.is_configured() || !self.paths.is_empty() || !io::stdin().is_terminal() {
            let (mut hangups, due) = (signal(SignalKind::hangup())?, due.clone());
            tasks::spawn(async move { while hangups.recv().await.is_some() && due.send(()).is_ok() {} });
        }
        // A pipe cannot be read twice.
        if !self.paths.is_empty() && !self.interval.is_zero() && self.loaded.iter().all(Option::is_some) {
            tasks::spawn(self.poll(security.clone(), due));
        }
        Ok(reloads)
    }

    async fn poll(mut self, security: Security, due: watch::Sender<()>) {
        let mut previous = self.loaded.clone();
        for poll in 1_u64.. {
            tokio::time::sleep(self.interval).await;
            let paths = self.paths.clone();
            let Ok(current) = tasks::spawn_blocking(move || versions(&paths)).await else { return };
            let is_retry = poll.is_multiple_of(POLLS_PER_RETRY) && !security.failures.current().is_empty();
            // Waiting for one quiet interval avoids a half-written file, or a new certificate with the old key.
            if current == previous && (current != self.loaded || is_retry) {
                self.loaded.clone_from(&current);
                due.send_replace(());
            }
            previous = current;
        }
    }
}
