//! What the ledger does after the log has lost an interval of its history (`docs/adr/0103`).
//!
//! Anything can have happened in that interval, also under keys, groups and contracts that the log has never seen. The loss is
//! therefore recorded for the whole log, and has two consequences:
//!
//! - Work that was open or waiting is held until a lookup finds its result or an operator releases it. `holding` marks the
//!   groups and their operations, `waiting` handles the messages that have no operation yet, and `super::release` ends the hold.
//! - For a while, workers are told to look up all other work before they run it. That is the `period`. For a worker
//!   without a lookup, that work is held too, until its group is released.
//!
//! `restore` records the loss offline. A running broker learns of it through `period::ReportLoss`, or from the position of a
//! worker (`runs`).

pub(crate) mod count;
pub(crate) mod holding;
pub(crate) mod period;
pub(crate) mod power_cut;
mod provider_keys;
pub(crate) mod report;
pub(crate) mod runs;
pub(crate) mod waiting;
