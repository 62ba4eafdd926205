//! Stateless rules that several features share: ack decisions, retries, dead letters and queue creation.

pub(super) mod auto_partitions;
pub(super) mod create;
pub(crate) mod dead_letter;
pub(crate) mod decide;
pub(super) mod failures;
pub(super) mod long_retries;
pub(crate) mod option_checks;
pub(crate) mod own_options;
pub(super) mod policy;
pub(super) mod postponement;
pub(super) mod repeated_ids;
pub(super) mod retry;

pub use self::dead_letter::UNKNOWN_STATUS_NOTE;
pub use self::option_checks::{check_delay, check_retention};
