//! Managing queues, consumer groups and dead letters.

pub(crate) mod compaction;
mod configure;
mod consumer_groups;
mod controls;
mod dlq;
mod messages;
mod partitions;
mod policies;
mod rename;
pub(crate) mod resources;
mod search;
mod seek;
mod subscriptions;

use crate::http::routing::Route;

/// `Allow` lists the methods of a path in this order, so reads come before deletions.
pub(super) fn routes() -> Vec<Route> {
    [
        resources::routes(),
        configure::routes(),
        partitions::routes(),
        compaction::routes(),
        policies::routes(),
        consumer_groups::routes(),
        seek::routes(),
        controls::routes(),
        rename::routes(),
        subscriptions::routes(),
        messages::routes(),
        dlq::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
