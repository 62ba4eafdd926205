//! Admits requests that grow the state, while the memory budget allows it.

use super::{Staging, View};

/// What the storage thread last learned from the budget.
#[derive(Debug, Default)]
pub(in crate::broker) struct Admission {
    /// The state is near its share of `memory.limit`.
    pub(in crate::broker) pressure: bool,
}

impl View<'_> {
    /// Whether state that can be removed early should be removed now.
    pub(in crate::broker) fn memory_pressure(self) -> bool {
        self.memory.pressure
    }
}

impl<J> Staging<'_, J> {
    /// See [`View::memory_pressure`].
    pub(in crate::broker) fn memory_pressure(&self) -> bool {
        self.memory.pressure
    }
}
