//! The format version that limits what may be written.

use super::State;

impl State {
    /// Whether the log and checkpoints may contain records of this format version. See `Staging::allows_format`.
    pub(crate) fn allows_format(&self, version: u16) -> bool {
        version <= self.format_version
    }

    /// Limits a cluster member to the version that the cluster has committed.
    pub(in crate::broker) fn set_format_version(&mut self, version: u16) {
        self.format_version = version;
    }
}
