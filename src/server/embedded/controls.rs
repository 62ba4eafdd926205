//! Pauses and limits consumer groups; see `docs/features/CONTROLS.md`.

use super::Comb;
use crate::service::Error;
use crate::service::controls::{ControlChange, limits};

impl Comb {
    /// Makes a group's pops of a queue empty until [`Comb::resume`], also after a restart. Running leases can finish.
    ///
    /// # Errors
    /// The queue does not exist.
    pub fn pause(&self, queue: &str, group: &str) -> Result<(), Error> {
        self.control(queue, group, ControlChange::Pause { until: None, reason: String::new() })
    }

    /// Ends the pause of a group, if it has one.
    ///
    /// # Errors
    /// The queue does not exist.
    pub fn resume(&self, queue: &str, group: &str) -> Result<(), Error> {
        self.control(queue, group, ControlChange::Resume)
    }

    /// Limits the messages that a group gets per second, and the partitions that it leases at once. `None` is unlimited.
    ///
    /// # Errors
    /// The queue does not exist, or a limit is out of range.
    pub fn set_limits(
        &self,
        queue: &str,
        group: &str,
        rate: Option<f64>,
        concurrency: Option<u32>,
    ) -> Result<(), Error> {
        self.control(queue, group, limits(rate, concurrency.map(u64::from))?)
    }

    fn control(&self, queue: &str, group: &str, change: ControlChange) -> Result<(), Error> {
        self.executor.run(self.service.control_group(queue, group, Some(change))).map(drop)
    }
}
