//! Managing queues, consumer groups and dead letters.

mod configure;
mod consumer_groups;
mod dlq;
mod messages;
pub(crate) mod resources;

use crate::http::routing::Route;

/// `Allow` lists the methods of a path in this order, so reads come before deletions.
pub(super) fn routes() -> Vec<Route> {
    [resources::routes(), configure::routes(), consumer_groups::routes(), messages::routes(), dlq::routes()]
        .into_iter()
        .flatten()
        .collect()
}
