//! Health checks, metrics, analytics and traces.

pub(crate) mod analytics;
mod health;
mod memory;
pub(crate) mod metrics;
mod traces;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [health::routes(), memory::routes(), metrics::routes(), analytics::routes(), traces::routes()]
        .into_iter()
        .flatten()
        .collect()
}
