//! Counters of locks and streams.

use super::Number;

#[derive(Debug, Default)]
pub struct LockMeters {
    pub acquired: Number,
    pub held: Number,
    pub renewed: Number,
    pub released: Number,
    pub lost: Number,
}

#[derive(Debug, Default)]
pub struct StreamMeters {
    pub committed: Number,
    pub rejected: Number,
    pub claims: Number,
}
