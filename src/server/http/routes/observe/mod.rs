//! Health checks, metrics, analytics and traces.

pub(crate) mod analytics;
mod health;
mod memory;
pub(crate) mod metrics;
pub(crate) mod problems;
mod traces;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [
        health::routes(),
        problems::routes(),
        memory::routes(),
        metrics::routes(),
        analytics::routes(),
        traces::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
