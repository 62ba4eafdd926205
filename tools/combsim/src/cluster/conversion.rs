//! The life of the first host as a single node, before it founds the cluster.

use comb_storage::io::sim::Crash;

use super::{Host, commands};
use crate::failure::{Failure, Invariant};
use crate::process::Process;

impl Host {
    /// Pushes messages of these sizes, numbered from 0, and stops. The node is idle after each, so it writes no-op frames.
    ///
    /// # Errors
    /// It does not start.
    pub fn run_alone(&mut self, partition: (&str, &str), sizes: &[u64]) -> Result<(), Failure> {
        let mut process = Process::start(&self.disk, &self.clock, &self.hands, 1, &self.settings)
            .map_err(|error| Failure::new(Invariant::Recovery, error.to_string()))?;
        for (number, bytes) in (0..).zip(sizes) {
            let sent = commands::push(&process.handle, partition, number, *bytes).send(&process.handle);
            sent.map_err(|error| Failure::new(Invariant::Progress, error.to_string()))?;
            for _ in 0..20 {
                self.hands.advance_us(100_000);
                process.step_awake();
                while process.maintain() {}
            }
        }
        process.stop();
        while process.step().is_none() {
            while process.maintain() {}
        }
        drop(process);
        self.crash(Crash::Kill);
        Ok(())
    }
}
