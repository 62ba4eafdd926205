//! Managing queues, consumer groups and dead letters.

mod configure;
mod consumer_groups;
mod dlq;
mod messages;
pub(crate) mod resources;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [configure::routes(), resources::routes(), consumer_groups::routes(), messages::routes(), dlq::routes()]
        .into_iter()
        .flatten()
        .collect()
}
