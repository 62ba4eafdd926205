//! The state machine of an operation. It is pure: it reads no broker state and stages nothing.

mod annotation;
pub(super) mod budget;
pub mod decisions;
pub(crate) mod failure_step;
pub(crate) mod held;
pub(crate) mod history;
pub(crate) mod local_commit;
pub(crate) mod lookup;
pub(crate) mod no_effect;
pub mod rejection;
pub(crate) mod result_id;
pub(crate) mod revision;
pub(super) mod stale_commit;
pub mod step;
pub mod steps;
pub(super) mod unproven;
pub(crate) mod unresolved;
pub(crate) mod verdict;
