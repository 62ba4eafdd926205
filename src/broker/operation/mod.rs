//! The state machine of an operation. It is pure: it reads no broker state and stages nothing.

pub(super) mod budget;
pub(crate) mod history;
pub(crate) mod refusal;
pub(crate) mod steps;
pub(super) mod unproven;
pub(crate) mod verdict;
