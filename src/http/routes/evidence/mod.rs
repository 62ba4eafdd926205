//! Contracts, operations and evidence steps.

mod contracts;
pub(crate) mod ended;
pub(crate) mod links;
mod list;
pub(crate) mod operations;
mod steps;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [contracts::routes(), operations::routes(), steps::routes()].into_iter().flatten().collect()
}
