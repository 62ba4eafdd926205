//! The endpoints. Each feature declares its routes beside its handlers, and is listed in its folder's `mod.rs`.

mod admin;
mod auth;
pub(crate) mod cluster;
pub(crate) mod console;
mod ephemeral;
mod evidence;
mod kv;
mod locks;
pub(crate) mod observe;
pub(crate) mod queue;
mod schedules;
mod shards;
mod streams;
mod targets;
mod timers;

use std::sync::LazyLock;

use super::routing::router::Router;
use super::routing::{Route, openapi};

pub(super) static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(all()));

fn all() -> Vec<Route> {
    [
        ("queue", queue::routes()),
        ("timers", timers::routes()),
        ("schedules", schedules::routes()),
        ("admin", admin::routes()),
        ("monitoring", observe::routes()),
        ("evidence", evidence::routes()),
        ("kv", kv::routes()),
        ("locks", locks::routes()),
        ("streams", streams::routes()),
        ("ephemeral", ephemeral::routes()),
        ("cluster", cluster::routes()),
        ("shards", shards::routes()),
        ("auth", auth::routes()),
        ("console", console::routes()),
        ("meta", openapi::routes()),
    ]
    .into_iter()
    .flat_map(|(tag, routes)| routes.into_iter().map(move |route| route.tag(tag)))
    .collect()
}
