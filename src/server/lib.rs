//! The top of Comb: it turns requests into tasks of the broker, and runs the process.
//!
//! ```text
//! daemon ─► http ─┐
//!                 ├─► service ─► comb_broker ─► comb_storage
//!       embedded ─┘
//! ```
//!
//! | module | owns |
//! |---|---|
//! | [`daemon`] | the life of `combd`: listening, recovery, the cluster and the archive, signals and the exit status |
//! | [`http`] | connections, routes, access checks, the OpenAPI document and the web console |
//! | [`embedded`] | the blocking API that the crate `comb` exports |
//! | [`service`] | all work off the storage thread: validation, encoding and reading messages, and workflows of several tasks |
//! | [`wiring`], [`telemetry`] | settings that depend on the machine or on key files; the diagnostic log |
//!
//! Invariants:
//! - Only the broker decides the state of a queue.
//! - A route and an embedded call share one method of the service, so both have the same validation.
//!
//! This crate's API can change in any release. Applications use the crate `comb`.

#![allow(
    missing_docs,
    reason = "only this workspace uses the API, and a comment that repeats a name adds nothing"
)]

pub mod daemon;
#[deny(missing_docs)]
pub mod embedded;
pub mod http;
pub mod service;
pub mod telemetry;
pub mod wiring;
