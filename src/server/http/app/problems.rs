//! The latest problems of queues, so that frequent health checks cost the storage thread little.

use std::time::Duration;

use comb_storage::problems::List;
use comb_storage::sync::Mutex;
use tokio::time::Instant;

const MAX_AGE: Duration = Duration::from_secs(5);

pub(crate) struct QueueProblems(Mutex<(Instant, List)>);

impl Default for QueueProblems {
    fn default() -> QueueProblems {
        QueueProblems(Mutex::new((Instant::now(), List::default())))
    }
}

impl QueueProblems {
    pub(crate) fn latest(&self) -> List {
        self.0.lock().1.clone()
    }

    pub(crate) fn store(&self, list: List) {
        *self.0.lock() = (Instant::now(), list);
    }

    /// True for one caller when the list is out of date.
    pub(crate) fn begin_refresh(&self) -> bool {
        let (checked, _) = &mut *self.0.lock();
        let is_due = checked.elapsed() >= MAX_AGE;
        if is_due {
            *checked = Instant::now();
        }
        is_due
    }
}
