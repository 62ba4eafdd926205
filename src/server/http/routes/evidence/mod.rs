//! Contracts, operations and evidence steps.

mod contracts;
pub(crate) mod ended;
pub(crate) mod links;
mod list;
mod lost_interval;
pub(crate) mod operations;
mod steps;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [contracts::routes(), lost_interval::routes(), operations::routes(), steps::routes()]
        .into_iter()
        .flatten()
        .collect()
}
