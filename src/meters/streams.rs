//! Counters of locks and streams.

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct LockMeters {
    pub(crate) acquired: Number,
    pub(crate) held: Number,
    pub(crate) renewed: Number,
    pub(crate) released: Number,
    pub(crate) lost: Number,
}

#[derive(Debug, Default)]
pub(crate) struct StreamMeters {
    pub(crate) committed: Number,
    pub(crate) rejected: Number,
    pub(crate) claims: Number,
}
