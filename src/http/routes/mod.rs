//! The endpoints. Each feature declares its routes beside its handlers, and is listed in its folder's `mod.rs`.

mod admin;
mod auth;
pub(crate) mod console;
mod evidence;
pub(crate) mod observe;
pub(crate) mod queue;

use super::routing::{Route, openapi};

pub(super) fn all() -> Vec<Route> {
    [
        queue::routes(),
        admin::routes(),
        observe::routes(),
        evidence::routes(),
        auth::routes(),
        console::routes(),
        openapi::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
