//! The handle with which a handler reports progress and late results.

use std::sync::{Arc, Weak};

tokio::task_local! {
    pub(crate) static CURRENT: Call;
}

/// The running call of an effect's handler. Clones may be moved to other tasks and threads.
#[derive(Clone)]
pub struct Call {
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
    /// The call of the handler that this code runs in. Elsewhere, as in a unit test or a spawned task, the result
    /// records nothing.
    #[must_use]
    pub fn current() -> Call {
        CURRENT.try_with(Call::clone).unwrap_or_else(|_| Call {
            progress: Weak::<fn()>::new(),
            record: Arc::new(|result| {
                tracing::error!(result, "not recorded; use Call::current in the handler of a running worker");
            }),
        })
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
}
