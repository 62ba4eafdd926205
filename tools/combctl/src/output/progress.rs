//! Progress bars on standard error, shown only on a terminal.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

/// Work that finishes sooner shows no bar.
const DELAY: Duration = Duration::from_millis(200);

/// A bar that is cleared when it is dropped.
#[derive(Debug)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    #[must_use]
    pub(crate) fn new(what: &'static str) -> Progress {
        let style = ProgressStyle::with_template("{msg} [{bar:30}] {percent}%, {eta} left")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(5));
        Progress(
            bar.with_style(style.progress_chars("#."))
                .with_message(what)
                .with_finish(ProgressFinish::AndClear),
        )
    }

    /// For a command that prints while it works: the bar is hidden if the output goes to a terminal.
    #[must_use]
    pub(crate) fn beside_output(what: &'static str) -> Progress {
        if std::io::stdout().is_terminal() { Progress(ProgressBar::hidden()) } else { Progress::new(what) }
    }

    /// Updates the bar. A `total` of 0 means that it is unknown.
    pub(crate) fn set(&self, done: u64, total: u64) {
        if total == 0 || self.0.is_hidden() || self.0.elapsed() < DELAY {
            return;
        }
        self.0.update(|state| {
            state.set_len(total);
            state.set_pos(done.min(total));
        });
    }
}
